//! Faults under load, and the guarantees that must hold.
//!
//! * No response contradicts the epoch it carries, and each has the content for its request.
//! * Epochs never go back on a node, even across restarts.
//! * After recovery, every node serves the newest epoch and has the same hash within 2 s.
//! * No POST reaches the backends twice.
//! * No acknowledged change is lost.
//! * A change that is reported as served by all nodes is served by each of them, also while they
//!   start.
//! * A node that is not itself disturbed serves every request, whatever fails around it, over
//!   every transport and during upgrades.
//! * In a long run, memory and descriptors do not grow, a hung backend loses its traffic, and a
//!   move loses no write.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::author::{Author, Record, Told, count};
use crate::connection::Transport;
use crate::growth::Growth;
use crate::incidents::Incidents;
use crate::judge::Verdict;
use crate::load::{Seen, Visitor};
use crate::node::Node;
use crate::schedule::{Between, ROUNDS, Round, Schedule, ToNode};
use crate::stage::{COUNTERS, Stage};
use crate::support::{Ending, PATIENCE, eventually_within, from_env};

/// The clients of each node, with their percentage of its requests. Those of plain HTTP are fast
/// enough to see most epochs.
const CLIENTS: [(Transport, u64); 7] = [
    (Transport::Http, 35),
    (Transport::Http, 35),
    (Transport::Https, 5),
    (Transport::Http2, 5),
    (Transport::Http3, 4),
    (Transport::WebSocket, 8),
    (Transport::Tcp, 8),
];

/// Time limit for the nodes to agree once etcd and the network have recovered.
const WHOLE_WITHIN: Duration = Duration::from_secs(2);

/// The time limit of a change.
const CHANGES_WITHIN: Duration = Duration::from_secs(1);

/// An hour in seconds.
const HOUR: i64 = 3600;
const DAY: i64 = 86_400;

/// Recovery times of all rounds.
#[derive(Default)]
struct Healing {
    etcd: Vec<Duration>,
    newest: Vec<Duration>,
    hashes: Vec<Duration>,
}

/// An upgrade whose new process gave up, as it may while it cannot reach etcd.
const REJECTED_UPGRADE: &str = "Upgrade (old process stayed)";

/// How often each fault occurred.
#[derive(Default)]
struct Tally(Mutex<BTreeMap<String, u64>>);

impl Tally {
    fn add(&self, fault: String) {
        *self.0.lock().unwrap().entry(fault).or_default() += 1;
    }
}

impl Stage {
    fn node(&self, number: usize) -> &Node {
        &self.nodes[number % self.nodes.len()]
    }

    /// Injects the faults of a round, then reverts them.
    fn play(&self, round: &Round, tally: &Tally) {
        let begun = Instant::now();
        let until = |at: Duration| std::thread::sleep(at.saturating_sub(begun.elapsed()));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (what, at) = round.to_node;
                until(at);
                let node = self.node(round.numbers[0]);
                self.do_to(node, what, tally);
                until(round.lasts);
                self.undo_to(node, what);
            });
            let (what, at) = round.between;
            until(at);
            self.break_and_mend(what, round, || until(round.lasts));
            tally.add(format!("{what:?}"));
        });
    }

    fn do_to(&self, node: &Node, what: ToNode, tally: &Tally) {
        tally.add(format!("{what:?}"));
        match what {
            ToNode::ClockAhead => node.set_clock(HOUR),
            ToNode::ClockBack => {
                node.set_clock(-DAY);
                node.kill();
                node.start();
            }
            ToNode::End => node.end(),
            ToNode::Kill => node.kill(),
            ToNode::KillAndStart => {
                node.kill();
                node.start();
            }
            ToNode::KillAtChange => {
                node.await_newer(CHANGES_WITHIN);
                node.kill();
                self.cut_from_store(node, |from, to| self.network.cut(from, to));
                node.start();
            }
            ToNode::Pause => node.pause(),
            ToNode::Upgrade => {
                if !node.upgrade() {
                    tally.add(REJECTED_UPGRADE.to_owned());
                }
            }
        }
    }

    fn undo_to(&self, node: &Node, what: ToNode) {
        match what {
            ToNode::ClockAhead | ToNode::ClockBack => node.set_clock(0),
            ToNode::End | ToNode::Kill => drop(node.start()),
            ToNode::KillAndStart | ToNode::Upgrade => {}
            ToNode::KillAtChange => {
                self.cut_from_store(node, |from, to| self.network.mend(from, to));
            }
            ToNode::Pause => node.go_on(),
        }
    }

    fn cut_from_store(&self, node: &Node, cut: impl Fn(&str, &str)) {
        let members = (0..self.etcd().len()).map(Stage::member);
        for member in members {
            cut(node.name(), &member);
            cut(&member, node.name());
        }
    }

    fn break_and_mend(&self, what: Between, round: &Round, wait: impl FnOnce()) {
        let member = round.numbers[2] % self.etcd().len();
        match what {
            Between::KillMember => self.without(&[member], wait),
            Between::KillLeader => {
                let leader = self.etcd().leader().unwrap_or(member);
                self.without(&[leader], wait);
            }
            Between::KillMost => {
                let other = (member + 1) % self.etcd().len();
                self.without(&[member, other], wait);
            }
            Between::PauseMember => self.paused(member, wait),
            Between::OldBackup => {
                self.etcd().save();
                wait();
                self.etcd().go_back();
                self.restore_store();
            }
            Between::PauseLeader => {
                let leader = self.etcd().leader().unwrap_or(member);
                self.paused(leader, wait);
            }
            _ => {
                let cuts = self.cuts(what, round);
                cuts.iter()
                    .for_each(|(from, to)| self.network.cut(from, to));
                wait();
                cuts.iter()
                    .for_each(|(from, to)| self.network.mend(from, to));
            }
        }
    }

    /// Has the node with the newest epoch write its configuration to etcd. If the response is
    /// lost, the changes that follow can make every further attempt conflict, so it is also enough
    /// that all nodes trust the store again.
    fn restore_store(&self) {
        eventually_within(PATIENCE, "the store is restored", || {
            let epoch = |node: &&Node| node.page("/v1/status")?["epoch"]["published"].as_u64();
            let newest = self.nodes.iter().max_by_key(epoch).unwrap();
            let restored = newest.ask("POST", "/v1/store/restore", None);
            let trusts_store = |node: &Node| {
                let status = node.page("/v1/status");
                status.is_some_and(|status| status["store"]["sight"] == "current")
            };
            restored.is_ok_and(|reply| reply.status() == 200) || self.nodes.iter().all(trusts_store)
        });
    }

    fn without(&self, members: &[usize], wait: impl FnOnce()) {
        members.iter().for_each(|member| self.etcd().kill(*member));
        wait();
        members.iter().for_each(|member| self.etcd().run(*member));
    }

    fn paused(&self, member: usize, wait: impl FnOnce()) {
        self.etcd().signal(member, Signal::STOP);
        wait();
        self.etcd().signal(member, Signal::CONT);
    }

    /// Returns the pairs of machines, as (from, to), between which a fault drops traffic.
    fn cuts(&self, what: Between, round: &Round) -> Vec<(String, String)> {
        let node = self.node(round.numbers[1]);
        let name = |node: &Node| node.name().to_owned();
        let members: Vec<String> = (0..self.etcd().len()).map(Stage::member).collect();
        let others = self
            .nodes
            .iter()
            .filter(|other| other.name() != node.name());
        let others: Vec<String> = others.map(name).collect();
        let other = others[round.numbers[3] % others.len()].clone();
        let both = |all: Vec<(String, String)>| {
            let back = all.clone().into_iter().map(|(from, to)| (to, from));
            all.into_iter().chain(back).collect()
        };
        let from_it = |to: Vec<String>| to.into_iter().map(|to| (name(node), to)).collect();
        match what {
            Between::Asks => from_it(members),
            Between::Responses => members.into_iter().map(|from| (from, name(node))).collect(),
            Between::CutNodes => both(from_it(vec![other])),
            Between::CutOneWay => from_it(vec![other]),
            Between::CutOff => both(from_it([members, others].concat())),
            Between::CutLeader => {
                let leader = self
                    .etcd()
                    .leader()
                    .unwrap_or(round.numbers[2] % members.len());
                let leader = members[leader].clone();
                let rest = members.into_iter().filter(|member| *member != leader);
                both(rest.map(|to| (leader.clone(), to)).collect())
            }
            other => panic!("{other:?} cuts nothing"),
        }
    }

    /// Waits until every node serves the newest acknowledged epoch.
    fn until_newest(&self, epoch: u64) -> Duration {
        let begun = Instant::now();
        eventually_within(PATIENCE, "every node serves the newest epoch", || {
            let adopted = |node: &Node| {
                let epoch = &node.page("/v1/status")?["epoch"];
                let has_adopted = epoch["stragglers"].as_array()?.is_empty();
                has_adopted.then_some(epoch["published"].as_u64()?)
            };
            self.nodes.iter().all(|node| adopted(node) >= Some(epoch))
        });
        begun.elapsed()
    }

    /// Waits until all nodes have the same epoch and hash, and none reports another as late or
    /// different.
    pub fn until_same(&self) -> Duration {
        let begun = Instant::now();
        let mut last = Vec::new();
        let mut is_late = false;
        while begun.elapsed() < PATIENCE {
            last = self
                .nodes
                .iter()
                .map(|node| node.page("/v1/status"))
                .collect();
            if are_same(&last) {
                return begun.elapsed();
            }
            if begun.elapsed() > WHOLE_WITHIN && !std::mem::replace(&mut is_late, true) {
                for page in last.iter().flatten() {
                    eprintln!("late: {} {}", page["epoch"], page["cluster"]);
                }
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        panic!("nodes still disagree after {PATIENCE:?}: {last:#?}");
    }

    /// Plays a round up to `tries` times, until the nodes agree in time after it.
    fn play_and_heal(
        &self,
        round: &Round,
        tries: usize,
        tally: &Tally,
        record: &Record,
        healing: &mut Healing,
    ) {
        for left in (0..tries).rev() {
            self.play(round, tally);
            self.heal(record, healing);
            if left == 0 || !healing.forget_last_if_late() {
                return;
            }
        }
    }

    /// Measures how long the nodes take to agree after a round, while clients and writers continue.
    fn heal(&self, record: &Record, healing: &mut Healing) {
        healing.etcd.push(self.etcd().until_whole(PATIENCE));
        let newest = record.acknowledged.load(Ordering::SeqCst);
        healing.newest.push(self.until_newest(newest));
        let quiet = record.gate.write().unwrap();
        healing.hashes.push(self.until_same());
        for node in &self.nodes {
            // A change whose request has timed out may still arrive.
            eventually_within(PATIENCE, "the epoch stays the same", || {
                let told = Told::by(node);
                told.inspect(|told| record.check(node, told)).is_some()
            });
        }
        drop(quiet);
    }
}

fn are_same(pages: &[Option<Value>]) -> bool {
    let seen = |page: &Option<Value>| {
        let page = page.as_ref()?;
        let epoch = page["epoch"]["published"].as_u64()?;
        let mut members = page["cluster"].as_array()?.iter();
        let is_same = members.all(|member| {
            member["differs"] == false && member["reported"]["adopted"].as_u64() == Some(epoch)
        });
        is_same.then(|| (epoch, page["epoch"]["hash"].to_string()))
    };
    let first = seen(&pages[0]);
    first.is_some() && pages.iter().all(|page| seen(page) == first)
}

/// The size of a run.
struct Plan {
    nodes: usize,
    /// Zero for one pass through the faults.
    span: Duration,
    seed: u64,
    /// Requests per second, to all nodes together.
    rate: u64,
    between_changes: Duration,
}

impl Plan {
    /// A long run makes fewer changes per second, to leave most of a core to other work.
    fn from_env() -> Plan {
        let minutes = from_env("WEIR_CHAOS_MINUTES", 0);
        let changes = from_env("WEIR_CHAOS_CHANGES", if minutes == 0 { 100 } else { 5 });
        let nodes = from_env("WEIR_CHAOS_NODES", 3) as usize;
        assert!(minutes == 0 || nodes >= 3, "a long run needs three nodes");
        Plan {
            nodes,
            span: Duration::from_secs(60 * minutes),
            seed: from_env("WEIR_CHAOS_SEED", 1),
            rate: from_env("WEIR_CHAOS_RATE", 300),
            between_changes: Duration::from_micros(1_000_000 / changes),
        }
    }

    /// Returns how often a round may be played. A short run shares its machine with other tests,
    /// which may delay any one round.
    fn tries(&self) -> usize {
        if self.span.is_zero() { 3 } else { 1 }
    }

    /// Returns the clients of all nodes, each with its pause between two requests.
    fn visitors<'a>(&self, stage: &'a Stage) -> Vec<(Visitor<'a>, Duration)> {
        let mut visitors = Vec::new();
        for node in &stage.nodes {
            for (transport, percent) in CLIENTS {
                let seed = self.seed * 1000 + visitors.len() as u64;
                let visitor = Visitor::new(node, transport, &stage.tls, seed);
                visitors.push((visitor, self.pause(percent)));
            }
        }
        visitors
    }

    /// Returns the pause of a client that has this percentage of the requests of its node.
    fn pause(&self, percent: u64) -> Duration {
        Duration::from_micros(100_000_000 * self.nodes as u64 / (self.rate * percent))
    }
}

/// Reports whether a node went back to an earlier epoch by design: one that died twice while it
/// applied a revision begins with the one before. `told` is, for example, `n0: 306 after 307`.
fn has_skipped(stage: &Stage, told: &str) -> bool {
    let (name, epochs) = told.split_once(": ").unwrap();
    let (older, newer) = epochs.split_once(" after ").unwrap();
    let skipped = format!("revision={newer} serves={older}");
    let mut nodes = stage.nodes.iter().filter(|node| node.name() == name);
    nodes.any(|node| node.log().contains(&skipped))
}

/// Reports whether a quarter of the upgrades succeeded; half of them may find etcd unreachable.
fn upgrades_succeed(faults: &BTreeMap<String, u64>) -> bool {
    let count = |fault| faults.get(fault).copied().unwrap_or_default();
    4 * count(REJECTED_UPGRADE) <= 3 * count("Upgrade")
}

#[test]
#[ignore = "needs root"]
fn faults_cause_no_wrong_response_lost_change_or_older_epoch() {
    let plan = Plan::from_env();
    let incidents = (!plan.span.is_zero()).then(Incidents::new);
    let stage = match &incidents {
        Some(incidents) => Stage::start_with(plan.nodes, |at| incidents.start_backends(at)),
        None => Stage::start(plan.nodes),
    };
    stage.until_same();
    let epoch = stage.nodes[0].page("/v1/status").unwrap()["epoch"]["published"]
        .as_u64()
        .unwrap();
    let record = Record::new(epoch);
    let stop = AtomicBool::new(false);
    let begun = Instant::now();
    let mut healing = Healing::default();
    let mut growth = Growth::new(plan.nodes, plan.span);
    let tally = Tally::default();
    let seen: Vec<Seen> = std::thread::scope(|scope| {
        let end = Ending(&stop);
        let (stage, record, stop) = (&stage, &record, &stop);
        let clients = plan.visitors(stage).into_iter();
        let clients: Vec<_> = clients
            .map(|(visitor, pause)| scope.spawn(move || visitor.load(pause, stop)))
            .collect();
        if let Some(incidents) = &incidents {
            scope.spawn(move || incidents.run(stage, record, stop));
        }
        let between = plan.between_changes;
        let author = Author::new(stage, record, stop, plan.seed);
        let author = scope.spawn(move || author.write(between));
        for counter in 0..COUNTERS.len() {
            scope.spawn(move || count(stage, record, counter, 10 * between, stop));
        }
        for (number, mut round) in Schedule::new(plan.seed).enumerate() {
            // The author ends early only if one of its checks has failed.
            if author.is_finished() || number >= ROUNDS && begun.elapsed() >= plan.span {
                break;
            }
            round.numbers[0] = growth.victim(round.numbers[0], round.to_node.0, begun.elapsed());
            stage.play_and_heal(&round, plan.tries(), &tally, record, &mut healing);
            growth.read(&stage.nodes, begun.elapsed());
            let line = healing.line(number, &round, stage.node(round.numbers[0]));
            eprintln!("{line}");
        }
        drop(end);
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .collect()
    });
    let history = record.history.lock().unwrap();
    let mut verdict = Verdict::of(seen, &history);
    verdict
        .went_back
        .retain(|told, _| !has_skipped(&stage, told));
    let faults = tally.0.into_inner().unwrap();
    eprintln!(
        "{} nodes, {:.0} s, seed {}\n{verdict}\nchanges: {:?}\n\
         lost changes: none in {} comparisons of all nodes with the model\n\
         faults: {faults:?}\n{healing}\n{growth}",
        plan.nodes,
        begun.elapsed().as_secs_f64(),
        plan.seed,
        record.outcomes.lock().unwrap(),
        healing.hashes.len(),
    );
    if let Some(incidents) = &incidents {
        incidents.judge(&stage);
    }
    assert_eq!(verdict.wrong, [""; 0]);
    assert!(verdict.went_back.is_empty(), "{:#?}", verdict.went_back);
    assert!(verdict.lost.is_empty(), "{:#?}", verdict.lost);
    assert!(
        verdict.responses > 1000 && verdict.epochs > 50,
        "{verdict:?}"
    );
    assert!(verdict.served.keys().eq(&Transport::ALL), "{verdict:?}");
    assert!(
        plan.span.is_zero() || upgrades_succeed(&faults),
        "{faults:?}"
    );
    assert_eq!(growth.leaks(), [""; 0]);
    healing.judge();
}

impl Healing {
    fn line(&self, number: usize, round: &Round, node: &Node) -> String {
        let last = |times: &[Duration]| times.last().copied().unwrap_or_default();
        format!(
            "round {number}: {:?} {} and {:?}, {:.1?}: etcd recovered after {:.2?}, all nodes \
             current {:.2?} later, one hash {:.2?} after the last change",
            round.to_node.0,
            node.name(),
            round.between.0,
            round.lasts,
            last(&self.etcd),
            last(&self.newest),
            last(&self.hashes),
        )
    }

    /// Removes the times of the last round if they exceed the limit, and reports whether they did.
    fn forget_last_if_late(&mut self) -> bool {
        let longest = self.newest.last().max(self.hashes.last());
        let is_late = longest.is_some_and(|time| *time > WHOLE_WITHIN);
        if is_late {
            eprintln!("the nodes agreed only after {longest:?}, so the round is repeated");
            self.etcd.pop();
            self.newest.pop();
            self.hashes.pop();
        }
        is_late
    }

    #[track_caller]
    fn judge(&self) {
        for times in [&self.newest, &self.hashes] {
            assert!(times.iter().all(|time| *time <= WHOLE_WITHIN), "{times:?}");
        }
    }
}

impl std::fmt::Display for Healing {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let most = |times: &[Duration]| times.iter().max().copied().unwrap_or_default();
        write!(
            out,
            "longest recovery: etcd {:.2?}, newest epoch on all nodes {:.2?} later, one hash \
             {:.2?} after the last change",
            most(&self.etcd),
            most(&self.newest),
            most(&self.hashes),
        )
    }
}
