//! The table of failures. Its rows cover every pair of values that can occur together, and each is
//! checked against the guarantees of the manual about outages, bad backends, defaults and sessions.
//!
//! A seed selects a row. Seeds beyond the table draw further rows: `WEIR_SEEDS=1000` runs that
//! many.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use strum::VariantArray;
use weir_config::{Config, PolicyKind};
use weir_fixtures::simulated::{SeededRng, for_seeds};

use super::clients::{Call, Shape, Visit};
use super::node::{NAMED_SESSIONS, Node, STICKY, around, backends};
use super::servers::{Failure, POISON};
use super::{MILLI, SECOND};
use crate::tests::site::site;
use crate::tests::world::load;

/// When the first backend fails.
const ONSET: u64 = 8 * SECOND;

/// The response timeout of the group, which is longer than a backend has to lose its traffic.
const TIMEOUT: u64 = 20 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum Extent {
    OneBackend,
    OneAfterTheOther,
    AllBackends,
    OneUrl,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    Policy(PolicyKind),
    Sticky,
    /// Sessions that the application names, at backends with a limit.
    NamedSessions,
    Rebalance,
    Backups,
    /// Three tiers, each of which helps when those before it are full.
    Tiers,
    Trial,
    Limit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum Traffic {
    Http,
    Grpc,
    WebSockets,
    /// Pages, and among them long polls.
    LongPolls,
    Tcp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
enum Patience {
    Wait,
    GiveUp,
    Retry,
}

#[derive(Clone, Copy, Debug)]
struct Row {
    failure: Failure,
    extent: Extent,
    choice: Choice,
    traffic: Traffic,
    patience: Patience,
    is_busy: bool,
    has_one_address: bool,
}

/// Rows that were chosen one by one, each to cover as many missing pairs as possible.
static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| {
    let mut rng = SeededRng::new(0);
    // The rarest pair is expected in 17 of these.
    let candidates: Vec<_> = (0..5000).map(|_| Row::draw(&mut rng)).collect();
    let mut covered = BTreeSet::new();
    let mut rows = Vec::new();
    for least in [12, 6, 3, 2, 1] {
        for (row, values) in &candidates {
            let pairs =
                (0..values.len()).flat_map(|a| (0..a).map(move |b| [a, values[a], b, values[b]]));
            if pairs.clone().filter(|pair| !covered.contains(pair)).count() >= least {
                covered.extend(pairs);
                rows.push(*row);
            }
        }
    }
    rows
});

#[test]
fn simulated_hung_backend_loses_its_traffic() {
    let row = Row {
        failure: Failure::Hangs,
        extent: Extent::OneBackend,
        choice: Choice::Policy(PolicyKind::Maglev),
        traffic: Traffic::Http,
        patience: Patience::GiveUp,
        is_busy: true,
        has_one_address: true,
    };
    assert_eq!(row.run(1), [""; 0]);
}

#[test]
fn request_crashes_one_backend_without_retries_after_a_reset() {
    // The second call finds a pooled connection.
    for poisoned_at in [0, 2 * SECOND] {
        let backends = backends(vec![String::new(); 3]);
        let config = load(&site(
            0,
            "",
            &format!("retry.after_reset_max = 0\n{backends}"),
        ));
        let mut node = Node::new(0, &config, &[16; 3]);
        for number in 0..3 {
            node.fail(number, Failure::Crashes, "");
        }
        node.plan(30, 0..poisoned_at, |_| Call::page(1));
        let poison = Call {
            path: POISON,
            ..Call::page(2)
        };
        node.plan_call(poisoned_at + MILLI, poison);
        node.plan(30, 3 * SECOND..4 * SECOND, |_| Call::page(1));
        node.run_until(9 * SECOND);
        let crashes = node.servers.iter().map(|server| server.borrow().crashes);
        assert_eq!(crashes.sum::<usize>(), 1);
        assert_eq!(node.percent(3 * SECOND..u64::MAX, Visit::is_served), 100.0);
    }
}

#[test]
#[ignore = "takes minutes"]
fn simulated_failures_keep_the_guarantees() {
    check_rows("simulated_failures", ROWS.len(), |seed| {
        let row = ROWS.get(seed as usize).copied();
        row.unwrap_or_else(|| Row::draw(&mut SeededRng::new(seed)).0)
    });
}

/// Each round of seeds takes every policy through a further combination of the rest.
#[test]
#[ignore = "takes a while"]
fn simulated_policies_all_avoid_one_bad_backend() {
    let policies = Vec::from_iter(PolicyKind::balancing());
    check_rows("simulated_policies", policies.len(), |seed| {
        let policy = seed as usize % policies.len();
        let variant = policy + seed as usize / policies.len();
        Row {
            failure: [Failure::Hangs, Failure::DropsPackets, Failure::Throws][variant % 3],
            extent: Extent::OneBackend,
            choice: Choice::Policy(policies[policy]),
            traffic: [Traffic::Http, Traffic::Grpc][variant / 12 % 2],
            patience: [Patience::GiveUp, Patience::Wait][variant / 6 % 2],
            is_busy: true,
            has_one_address: variant % 2 == 1,
        }
    });
}

/// Runs the rows of `count` seeds, and reports all violations together.
fn check_rows(test: &str, count: usize, row_for: impl Fn(u64) -> Row) {
    let report = RefCell::new(String::new());
    for_seeds(test, count as u64, |seed| {
        let row = row_for(seed);
        let violations = row.run(seed);
        if !violations.is_empty() {
            *report.borrow_mut() += &format!("\nWEIR_SEED={seed}: {row:?}: {violations:?}");
        }
    });
    let report = report.take();
    assert!(report.is_empty(), "of {count} rows:{report}");
}

impl Row {
    /// Draws a row, and returns it with the position of each value.
    fn draw(rng: &mut SeededRng) -> (Row, [usize; 7]) {
        let mut choices = Vec::from_iter(PolicyKind::ALL.iter().copied().map(Choice::Policy));
        choices.extend([
            Choice::Sticky,
            Choice::NamedSessions,
            Choice::Tiers,
            Choice::Rebalance,
            Choice::Backups,
            Choice::Trial,
            Choice::Limit,
        ]);
        let counts = [
            Failure::VARIANTS.len(),
            Extent::VARIANTS.len(),
            choices.len(),
            Traffic::VARIANTS.len(),
            Patience::VARIANTS.len(),
            2,
            2,
        ];
        loop {
            let values = counts.map(|count| rng.below(count as u64) as usize);
            let row = Row {
                failure: Failure::VARIANTS[values[0]],
                extent: Extent::VARIANTS[values[1]],
                choice: choices[values[2]],
                traffic: Traffic::VARIANTS[values[3]],
                patience: Patience::VARIANTS[values[4]],
                is_busy: values[5] == 0,
                has_one_address: values[6] == 0,
            };
            if row.is_possible() {
                return (row, values);
            }
        }
    }

    fn is_possible(&self) -> bool {
        let precedes_request = self.is_unreachable() || self.failure == Failure::AcceptsAndCloses;
        let needs_http = matches!(
            self.choice,
            Choice::NamedSessions | Choice::Trial | Choice::Policy(PolicyKind::Prefix)
        );
        !(precedes_request && self.extent == Extent::OneUrl
            || needs_http && self.traffic == Traffic::Tcp)
    }

    fn is_unreachable(&self) -> bool {
        matches!(self.failure, Failure::Refuses | Failure::DropsPackets)
    }

    fn has_limit(&self) -> bool {
        matches!(
            self.choice,
            Choice::Limit | Choice::NamedSessions | Choice::Tiers
        )
    }

    fn config(&self) -> Config {
        let (listener, protocol) = match self.traffic {
            Traffic::Tcp => ("protocol = \"tcp\"", ""),
            Traffic::Grpc => ("http2 = {}", "protocol = \"h2\""),
            Traffic::Http | Traffic::WebSockets | Traffic::LongPolls => ("", ""),
        };
        let policy = match self.choice {
            Choice::Policy(policy) => policy.name(),
            _ => "adaptive",
        };
        let keys = match self.choice {
            Choice::Sticky if self.traffic == Traffic::Tcp => "sticky = { source = true }",
            Choice::Sticky => STICKY,
            Choice::NamedSessions => NAMED_SESSIONS,
            Choice::Tiers => "backup_when = \"full\"",
            Choice::Policy(PolicyKind::Failover) => {
                "check = { interval = \"1s\", timeout = \"1s\" }\nfailback = \"1h\""
            }
            Choice::Rebalance => "rebalance_connections = \"1m\"",
            _ => "",
        };
        let backends = backends((0..3).map(|number| match self.choice {
            Choice::Backups if number > 0 => "backup = true,".to_owned(),
            Choice::Tiers => format!("tier = {number}, requests_max = {},", 2 + 40 * number),
            Choice::Limit | Choice::NamedSessions => "requests_max = 40,".to_owned(),
            _ => String::new(),
        }));
        let timeout = format!("timeouts.response = \"{}s\"", TIMEOUT / SECOND);
        let group = format!("policy = \"{policy}\"\n{protocol}\n{keys}\n{timeout}\n{backends}");
        let text = site(0, listener, &group);
        if self.choice != Choice::Trial {
            return load(&text);
        }
        let changed = load(&text.replace("adaptive", "round_robin"));
        load(&text).with_trial(&changed, 7, 50).unwrap()
    }

    fn call(&self, rng: &mut SeededRng) -> Call {
        let user = 1 + rng.below(if self.is_busy { 100 } else { 20 }) as u8;
        let posts = match self.choice {
            Choice::Policy(PolicyKind::Prefix) => 90,
            _ => 20,
        };
        let mut call = Call {
            shape: match self.traffic {
                Traffic::Grpc => Shape::Grpc,
                Traffic::WebSockets => Shape::WebSocket,
                Traffic::Http if rng.percent(posts) => Shape::Post(0),
                Traffic::Http | Traffic::LongPolls | Traffic::Tcp => Shape::Get,
            },
            path: ["/", "/cart", "/api/items"][rng.below(3) as usize],
            address: if self.has_one_address { 1 } else { user },
            work: 10 * MILLI + around(rng, 40 * MILLI),
            retries: u8::from(self.patience == Patience::Retry),
            ..Call::page(user)
        };
        if self.traffic == Traffic::LongPolls && rng.percent(20) {
            call.path = "/poll";
            call.wait = rng.below(4 * SECOND);
            call.patience += 4 * SECOND;
        }
        if self.patience == Patience::Wait {
            call.patience = 1000 * SECOND;
        }
        call
    }

    /// Runs the row, and returns the violations of guarantees.
    fn run(&self, seed: u64) -> Vec<String> {
        let mut node = Node::new(seed, &self.config(), &[16; 3]);
        let last_onset = match self.extent {
            Extent::OneAfterTheOther => ONSET + 10 * SECOND,
            _ => ONSET,
        };
        // A quiet site needs longer for the same number of requests.
        let (rate, settled) = if self.is_busy {
            (30, last_onset + 10 * SECOND..last_onset + 30 * SECOND)
        } else {
            (3, last_onset + 40 * SECOND..last_onset + 80 * SECOND)
        };
        node.plan(rate, 0..settled.end, |rng| self.call(rng));
        if self.failure == Failure::Crashes {
            let call = self.call(&mut SeededRng::new(seed));
            node.plan_call(
                ONSET + SECOND,
                Call {
                    path: POISON,
                    retries: 0,
                    ..call
                },
            );
        }
        node.run_until(ONSET);
        let before = node.reading();
        let first = node.by_requests()[0];
        self.begin_failure(&mut node, last_onset);
        node.run_until(settled.end + 2 * TIMEOUT);

        let mut violations = Vec::new();
        if self.traffic != Traffic::Tcp {
            let reported = node.reading().since(&before).volume().availability();
            self.check_reports(&node, 100.0 * reported.unwrap(), &mut violations);
            self.check_timeouts(&node, &mut violations);
        }
        self.check_service(&node, settled, &mut violations);
        if matches!(self.choice, Choice::Sticky | Choice::NamedSessions) {
            self.check_sessions(&node, first, &mut violations);
        }
        violations
    }

    /// Checks that no request leaves a backend that is as good as any other.
    fn check_sessions(&self, node: &Node, first_to_fail: usize, violations: &mut Vec<String>) {
        let failed = match (self.failure, self.extent) {
            (Failure::None | Failure::NotFound, _) => None,
            (_, Extent::OneBackend) => Some(first_to_fail),
            (Failure::Crashes, _) | (_, Extent::OneAfterTheOther | Extent::AllBackends) => return,
            (_, Extent::OneUrl) => None,
        };
        let clients = node.clients();
        let mut visits = Vec::from_iter(
            clients
                .visits
                .iter()
                .filter(|visit| visit.backend.is_some()),
        );
        visits.sort_by_key(|visit| visit.ended);
        // A user's session is the last one that a request without a cookie has begun.
        let mut has_cookie_since = BTreeMap::new();
        let mut sessions = BTreeMap::new();
        for visit in &visits {
            if Some(visit.sent)
                <= *has_cookie_since
                    .entry(visit.call.user)
                    .or_insert(visit.ended)
            {
                sessions.insert(visit.call.user, *visit);
            }
        }
        let stray = visits.iter().find(|visit| {
            let session = sessions[&visit.call.user];
            session.ended < Some(ONSET.min(visit.sent))
                && ![failed, visit.backend].contains(&session.backend)
        });
        violations.extend(stray.map(|visit| format!("a session has moved: {visit:?}")));
    }

    fn begin_failure(&self, node: &mut Node, last_onset: u64) {
        // With one address, a hash sends everything to one backend.
        let first = node.by_requests()[0];
        match self.extent {
            Extent::OneBackend => node.fail(first, self.failure, ""),
            Extent::OneAfterTheOther => {
                node.fail(first, self.failure, "");
                node.run_until(last_onset - SECOND);
                node.fail(first, Failure::None, "");
                node.run_until(last_onset);
                let second = node
                    .by_requests()
                    .into_iter()
                    .find(|number| *number != first);
                node.fail(second.unwrap(), self.failure, "");
            }
            Extent::OneUrl if self.failure != Failure::Crashes => {
                (0..3).for_each(|number| node.fail(number, self.failure, "/cart"));
            }
            Extent::AllBackends | Extent::OneUrl => {
                (0..3).for_each(|number| node.fail(number, self.failure, ""));
            }
        }
    }

    /// Checks that weir knows when clients are not served.
    fn check_reports(&self, node: &Node, reported: f64, violations: &mut Vec<String>) {
        let seen = node.percent(ONSET..u64::MAX, Visit::is_served);
        if (reported - seen).abs() > 5.0 {
            violations.push(format!("{seen:.1} % served, but {reported:.1} % reported"));
        }
        let clients = node.clients();
        let mut unserved = clients.visits.iter().filter(|visit| !visit.is_served());
        let early = ONSET..ONSET + 8 * SECOND;
        let begins = node.percent(early.clone(), Visit::is_served) < 80.0
            && unserved.nth(7).is_some_and(|visit| visit.sent < early.end);
        // A quiet site can fall below one failure a second again.
        let lasts = unserved
            .nth(6)
            .is_some_and(|visit| visit.sent < ONSET + 15 * SECOND);
        let is_outage = begins && (self.is_busy || lasts);
        if is_outage && node.alarm.is_none_or(|at| at > ONSET + 15 * SECOND) {
            violations.push(format!("the outage is reported at {:?}", node.alarm));
        }
        if self.failure == Failure::None && (node.alarm.is_some() || !node.impaired.is_empty()) {
            violations.push(format!(
                "a false alarm: {:?}, {:?}",
                node.alarm, node.impaired
            ));
        }
    }

    fn check_timeouts(&self, node: &Node, violations: &mut Vec<String>) {
        // These requests may first wait for a place in the group, or for connections.
        let may_wait =
            self.has_limit() || self.is_unreachable() || self.failure == Failure::AcceptsAndCloses;
        let longest = TIMEOUT + if may_wait { 16 * SECOND } else { SECOND };
        let is_late = |visit: &&Visit| visit.ended.is_none_or(|ended| ended > visit.sent + longest);
        if let Some(visit) = node.clients().visits.iter().find(is_late) {
            violations.push(format!("a timeout is late: {visit:?}"));
        }
    }

    /// Checks that the requests are served for which a backend works.
    fn check_service(&self, node: &Node, settled: Range<u64>, violations: &mut Vec<String>) {
        let crashes: usize = node
            .servers
            .iter()
            .map(|server| server.borrow().crashes)
            .sum();
        if crashes > 2 {
            violations.push(format!("one request has caused {crashes} crashes"));
        }
        // weir cannot see whether a backend that accepts a TCP connection also serves it, and
        // `failover` goes by the same evidence.
        let is_judged =
            self.traffic != Traffic::Tcp && self.choice != Choice::Policy(PolicyKind::Failover);
        let is_visible = is_judged || self.is_unreachable();
        let (served, least) = match (self.failure, self.extent) {
            (Failure::None, _) => (node.percent(0..settled.end, Visit::is_served), 100.0),
            (Failure::Crashes, _) => (node.percent(settled, Visit::is_served), 100.0),
            (_, Extent::AllBackends) => return,
            // Requests that hang may fill a fixed limit at first (guarantee 4).
            (Failure::Hangs, Extent::OneUrl) if self.has_limit() => {
                let is_spared = |visit: &Visit| visit.is_served() || visit.call.path == "/cart";
                (node.percent(settled, is_spared), 100.0)
            }
            (_, Extent::OneUrl) => {
                let is_spared = |visit: &Visit| visit.is_served() || visit.call.path == "/cart";
                (node.percent(0..settled.end, is_spared), 100.0)
            }
            (Failure::NotFound, _) if is_visible && self.ranks_by_load() => {
                let is_found = |visit: &Visit| visit.is_served() && visit.status != Some(404);
                (node.percent(settled, is_found), 94.0)
            }
            _ => {
                if !is_visible {
                    return;
                }
                // Probes that cannot be repeated are a larger part of few requests.
                let least = if self.is_busy { 99.0 } else { 93.0 };
                // A poll that takes three seconds longer is not unusual for its class.
                let is_usual = |visit: &Visit| self.failure == Failure::Slow && visit.call.wait > 0;
                (
                    node.percent(settled, |visit| visit.is_served() || is_usual(visit)),
                    least,
                )
            }
        };
        if served < least {
            violations.push(format!("{served:.1} % served, instead of {least}"));
        }
    }

    fn ranks_by_load(&self) -> bool {
        match self.choice {
            Choice::Policy(PolicyKind::RoundRobin | PolicyKind::Random) => false,
            Choice::Policy(policy) => !policy.needs_key(),
            Choice::Rebalance | Choice::Limit => true,
            Choice::Sticky
            | Choice::NamedSessions
            | Choice::Backups
            | Choice::Tiers
            | Choice::Trial => false,
        }
    }
}
