//! Clients cannot take healthy backends out of service, and broken ones are still ejected.
//!
//! An adversary with two addresses sticks to any backend, asks for URLs that fail in any way, and
//! sends as much as it wants. It also sees the state of the workers.

use weir_balance::backends::availability::{BreakerState, ClientMark};
use weir_base::fault::Fault;
use weir_base::id::BackendIndex;
use weir_fixtures::simulated::{SeededRng, for_seeds};

use super::*;

const STEP: Duration = Duration::from_millis(10);

/// Number of honest clients.
const CLIENTS: u64 = 200;

const FAILURES: [ExchangeResult; 3] = [
    ExchangeResult::BrokeOff,
    ExchangeResult::NoResponse,
    ExchangeResult::ServerFailed,
];

/// Returns a group of `count` backends with these settings.
fn backends(count: usize, settings: &str) -> String {
    let addresses: Vec<_> = (1..=count)
        .map(|at| format!("\"127.0.0.1:{}\"", 9000 + at))
        .collect();
    format!(
        "backends = [{}]\ncheck = false\n{settings}",
        addresses.join(", ")
    )
}

impl World {
    /// Records the result of a request.
    pub(super) fn serve(&mut self, at: usize, result: ExchangeResult, client: u64) {
        let group = &self.table.as_ref().unwrap().groups[0];
        let backend = &group.backends()[at];
        let now = self.micros();
        let (index, worker) = (BackendIndex(at as u32), WorkerId(0));
        let stats = backend.stats.for_worker(worker);
        let mark = || ClientMark::from(client);
        let mut record = |result| {
            let report = group
                .judge()
                .record_result(index, worker, result, mark, now);
            if let Some(report) = report {
                self.tracker.reported(report, self.now);
            }
        };
        match result {
            ExchangeResult::NoResponse => stats.faults[Fault::UpstreamTimeout as usize].inc(),
            ExchangeResult::ServerFailed => stats.requests.inc(500),
            _ => stats.requests.inc(200),
        }
        match result {
            ExchangeResult::Responded => {
                record(result);
                group.judge().succeeded(index, ExchangeResult::Whole);
            }
            ExchangeResult::BrokeOff => {
                stats.faults[Fault::UpstreamAborted as usize].inc();
                record(ExchangeResult::Responded);
                record(result);
            }
            _ => record(result),
        }
    }

    /// Lets a hundred honest requests a second pass for `time`. `result` returns a backend's
    /// response. Returns the number of failed requests.
    fn serve_honestly(
        &mut self,
        time: Duration,
        clients: u64,
        rng: &mut SeededRng,
        result: impl Fn(usize) -> ExchangeResult,
    ) -> usize {
        let until = self.now + time;
        let (mut turn, mut failed) = (0, 0);
        while self.now < until {
            self.pass(STEP, |_| true);
            let count = self.group().backends().len();
            let in_rotation = |at: &usize| !self.is_ejected(*at);
            let at = (turn..turn + count).map(|at| at % count).find(in_rotation);
            turn += 1;
            if let Some(at) = at {
                let result = result(at);
                failed += usize::from(!result.is_success());
                self.serve(at, result, rng.below(clients));
            }
        }
        failed
    }
}

/// The plan of an adversary, which changes every few seconds.
struct Plan {
    target: usize,
    kind: Option<ExchangeResult>,
    /// Number of failing requests, and of good ones to other backends, in each step.
    bad: u64,
    good: u64,
}

impl Plan {
    fn draw(rng: &mut SeededRng, backends: usize) -> Plan {
        let kind = FAILURES.get(rng.below(FAILURES.len() as u64 + 1) as usize);
        Plan {
            target: rng.below(backends as u64) as usize,
            kind: kind.copied(),
            bad: 1 << rng.below(6),
            good: (1 << rng.below(6)) - 1,
        }
    }

    fn attack(&self, world: &mut World, rng: &mut SeededRng) {
        let count = world.group().backends().len();
        for _ in 0..self.good {
            let at = (self.target + 1 + rng.below(count as u64 - 1) as usize) % count;
            world.serve(at, ExchangeResult::Responded, CLIENTS);
        }
        for _ in 0..self.bad {
            let any = FAILURES[rng.below(3) as usize];
            let client = CLIENTS + rng.below(2);
            world.serve(self.target, self.kind.unwrap_or(any), client);
        }
    }
}

#[test]
fn simulated_adversary_with_two_addresses_ejects_no_backend() {
    let breaker = "breaker.group_error_percent = 50\n";
    for_seeds("strangers", 8, |seed| {
        let mut rng = SeededRng::new(seed);
        let (count, settings) = match seed % 4 {
            0 | 1 => (4, ""),
            2 => (8, ""),
            _ => (4, breaker),
        };
        let mut world = World::new(&backends(count, settings));
        let mut plan = Plan::draw(&mut rng, count);
        for step in 0..6_000 {
            world.pass(STEP, |_| true);
            // One of a hundred honest requests fails, too.
            let result = if rng.percent(1) {
                ExchangeResult::ServerFailed
            } else {
                ExchangeResult::Responded
            };
            let client = rng.below(CLIENTS);
            world.serve(rng.below(count as u64) as usize, result, client);
            if step % 300 == 0 {
                plan = Plan::draw(&mut rng, count);
            }
            plan.attack(&mut world, &mut rng);
            assert!(
                !(0..count).any(|at| world.is_ejected(at)),
                "after {:?}",
                world.now
            );
            let breaker = world.group().standing().breaker();
            assert_eq!(breaker, BreakerState::Closed, "after {:?}", world.now);
        }
    });
}

#[test]
fn backend_that_fails_for_everybody_is_ejected_quickly() {
    let alone = "[group.outlier]\nclients_min = 1\n";
    for (clients, settings, most) in [(CLIENTS, "", 12), (3, "", 25), (1, alone, 12)] {
        for kind in FAILURES {
            let mut world = World::new(&backends(4, settings));
            let rng = &mut SeededRng::new(clients);
            let result = |at| {
                if at == 1 {
                    kind
                } else {
                    ExchangeResult::Responded
                }
            };
            let failed = world.serve_honestly(10 * SECOND, clients, rng, result);
            let ejected = [0, 1, 2, 3].map(|at| world.is_ejected(at));
            assert_eq!(ejected, [false, true, false, false], "{clients}, {kind:?}");
            assert!(failed <= most, "{clients}, {kind:?}: {failed} failed");
        }
    }
}

#[test]
fn backend_that_fails_for_one_address_only_is_not_ejected() {
    let mut world = World::new(&backends(4, ""));
    let result = |at| match at {
        1 => ExchangeResult::NoResponse,
        _ => ExchangeResult::Responded,
    };
    let failed = world.serve_honestly(10 * SECOND, 1, &mut SeededRng::new(1), result);
    assert!(!world.is_ejected(1));
    assert!((240..=260).contains(&failed), "{failed}");
}
