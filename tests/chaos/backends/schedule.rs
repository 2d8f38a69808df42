//! A long random schedule of faults and configuration changes, and the requests it costs.
//!
//! Two lanes inject faults, each into its half of the backends, so two may fail at once. A third
//! lane runs operations through the API: deploys (each backend in turn is drained, stopped, started
//! and set ready) and scaling up and down. The schedule is computed in advance: a seed always gives
//! the same schedule, whatever the machine does.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::between::{Between, Fault};
use crate::fleet::{BACKENDS, Fleet};
use crate::server::Server;
use crate::support::bulk::Dice;
use crate::support::{Settings, eventually, from_env};
use crate::tally::Tally;

/// A fault or an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum What {
    /// Every response is delayed by two seconds.
    Delay,
    /// Every backend in turn is drained, stopped and restarted.
    Deploy,
    /// Nothing passes between weir and the backend.
    Drop,
    /// The backend responds with 500.
    Errors,
    /// The backend is killed (kill -9).
    Kill,
    /// Every connection is reset.
    Reset,
    /// Two backends are added.
    ScaleUp,
    /// The added backends are removed.
    ScaleDown,
    /// The backend is paused (SIGSTOP).
    Stop,
}

const FAULTS: [What; 6] = [
    What::Delay,
    What::Drop,
    What::Errors,
    What::Kill,
    What::Reset,
    What::Stop,
];

const OPERATIONS: [What; 3] = [What::ScaleUp, What::Deploy, What::ScaleDown];

/// A scheduled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Event {
    at: Duration,
    what: What,
    /// The number of the backend, for a fault.
    backend: usize,
    lasts: Duration,
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:7.1} s  {:?}", self.at.as_secs_f64(), self.what)?;
        if FAULTS.contains(&self.what) {
            write!(
                out,
                " b{} for {:.1} s",
                self.backend,
                self.lasts.as_secs_f64()
            )?;
        }
        Ok(())
    }
}

/// Returns the lanes of a schedule: two of faults, one of operations.
fn plan(seed: u64, span: Duration) -> [Vec<Event>; 3] {
    let mut dice = Dice::new(seed);
    let half = BACKENDS / 2;
    [
        faults(&mut dice, span, 0..half),
        faults(&mut dice, span, half..BACKENDS),
        operations(&mut dice, span),
    ]
}

/// Returns a random duration in milliseconds.
fn millis(dice: &mut Dice, from: u64, to: u64) -> Duration {
    Duration::from_millis(from + dice.below(to - from))
}

/// Schedules each kind of fault in turn, reshuffling the order after each pass.
fn faults(dice: &mut Dice, span: Duration, backends: std::ops::Range<usize>) -> Vec<Event> {
    let (mut events, mut deck) = (Vec::new(), Vec::new());
    let mut at = Duration::ZERO;
    loop {
        if deck.is_empty() {
            deck = FAULTS.to_vec();
            for last in (1..deck.len()).rev() {
                deck.swap(last, dice.below(last as u64 + 1) as usize);
            }
        }
        at += millis(dice, 500, 2500);
        let lasts = millis(dice, 1000, 4000);
        if at + lasts > span {
            return events;
        }
        events.push(Event {
            at,
            what: deck.pop().expect("it was filled"),
            backend: backends.start + dice.below(backends.len() as u64) as usize,
            lasts,
        });
        at += lasts;
    }
}

fn operations(dice: &mut Dice, span: Duration) -> Vec<Event> {
    let mut events = Vec::new();
    let mut at = Duration::ZERO;
    for what in OPERATIONS.into_iter().cycle() {
        at += millis(dice, 2000, 9000);
        if at > span {
            break;
        }
        events.push(Event {
            at,
            what,
            backend: 0,
            lasts: Duration::ZERO,
        });
    }
    events
}

/// The fleet that a schedule runs against.
struct Stage {
    fleet: Fleet,
    /// One lock per backend, held while an event affects it.
    held: Vec<Mutex<()>>,
    /// Backends added by scaling up.
    added: Mutex<Vec<(usize, Server, Between)>>,
}

impl Stage {
    fn start(per_try: u64) -> Stage {
        let on = r#"["connect-failure", "reset", "5xx"]"#;
        let retry = format!("{{ on = {on}, per_try_timeout = \"{per_try}ms\" }}");
        let keys = [
            // Two backends may fail at once, and a request that started earlier may try a third
            // that a deploy is stopping.
            ("retries", "3"),
            ("retry", &*retry),
            ("outlier", "{ max_ejection_time = \"2s\" }"),
            (
                "check",
                "{ kind = \"http\", interval = \"1s\", interval_down_max = \"1s\" }",
            ),
        ];
        let all: Vec<usize> = (0..BACKENDS).collect();
        Stage {
            fleet: Fleet::start(Settings::http_to(&[]), &keys, &all),
            held: all.iter().map(|_| Mutex::default()).collect(),
            added: Mutex::default(),
        }
    }

    /// Runs a lane: starts each event at its time, or after the previous event if that takes
    /// longer.
    fn play(&self, lane: &[Event], start: Instant) {
        for event in lane {
            std::thread::sleep(event.at.saturating_sub(start.elapsed()));
            match event.what {
                What::Deploy => (0..BACKENDS).for_each(|number| self.redeploy(number)),
                What::ScaleUp => (0..2).for_each(|more| self.add(BACKENDS + more)),
                What::ScaleDown => self.remove_added(),
                _ => self.fail(event),
            }
        }
    }

    fn fail(&self, event: &Event) {
        let _held = self.held[event.backend].lock().unwrap();
        let (server, between) = (
            &self.fleet.servers[event.backend],
            &self.fleet.between[&event.backend],
        );
        match event.what {
            What::Delay => between.set(Fault::Delay(Duration::from_secs(2))),
            What::Drop => between.set(Fault::Drop),
            What::Errors => server.respond_with(500),
            What::Kill => server.kill(),
            What::Reset => between.set(Fault::Reset),
            What::Stop => server.stop(),
            other => panic!("{other:?} is not a fault"),
        }
        std::thread::sleep(event.lasts);
        match event.what {
            What::Errors => server.respond_with(200),
            What::Kill => server.revive(),
            What::Stop => server.go_on(),
            _ => between.set(Fault::None),
        }
    }

    fn ask(&self, method: &str, path: &str, body: Option<serde_json::Value>) {
        let target = format!("/v1/groups/app/backends/{path}?wait=node");
        let body = body.map(|body| body.to_string());
        let reply = self.fleet.proxy.api().ask(method, &target, body);
        // 504: the change was made, but a stalled machine did not confirm it in time.
        assert!(
            matches!(reply.status(), 200 | 201 | 504),
            "{method} {target}: {reply:?}"
        );
        let epoch = || self.fleet.proxy.epoch().is_some();
        eventually("every worker has applied the change", epoch);
    }

    /// Drains a backend and waits until its requests have finished.
    fn drain(&self, number: usize) {
        self.ask("POST", &format!("b{number}/drain"), None);
        eventually("it has no requests in flight", || {
            self.fleet.thought_of(number)["in_flight"] == 0
        });
    }

    fn redeploy(&self, number: usize) {
        let _held = self.held[number].lock().unwrap();
        self.drain(number);
        self.fleet.servers[number].end();
        self.fleet.servers[number].revive();
        self.ask("POST", &format!("b{number}/ready"), None);
    }

    fn add(&self, number: usize) {
        let server = Server::start(&format!("b{number}"));
        let between = Between::before(server.address());
        let value = json!({"address": between.address().to_string()});
        self.ask("PUT", &format!("b{number}"), Some(value));
        self.added.lock().unwrap().push((number, server, between));
    }

    fn remove_added(&self) {
        for (number, server, _between) in std::mem::take(&mut *self.added.lock().unwrap()) {
            self.drain(number);
            self.ask("DELETE", &format!("b{number}"), None);
            server.end();
        }
    }
}

/// Returns the seed, the duration in seconds, and the requests per second.
fn wanted() -> (u64, Duration, u64) {
    let seed = from_env("WEIR_FAULT_SEED", 1);
    let minutes = from_env("WEIR_FAULT_MINUTES", 0);
    let seconds = if minutes == 0 { 30 } else { minutes * 60 };
    let rate = from_env("WEIR_FAULT_RATE", 300);
    (seed, Duration::from_secs(seconds), rate)
}

#[test]
#[ignore = "takes a while"]
fn a_schedule_of_faults_leaves_four_nines_of_availability() {
    let (seed, span, rate) = wanted();
    let lanes = plan(seed, span);
    let stage = Stage::start(500);
    let load = stage.fleet.load(rate, false);
    let start = Instant::now();
    std::thread::scope(|scope| {
        let stage = &stage;
        for lane in &lanes {
            scope.spawn(move || stage.play(lane, start));
        }
    });
    (0..BACKENDS).for_each(|number| stage.fleet.becomes(number, "up"));
    let span = load.elapsed();
    let tally = Tally::of(load.stop());
    let attempts = stage.fleet.attempts();
    report(seed, &lanes, &tally);
    eprintln!(
        "schedule: seed {seed}, {:.0} s at {rate}/s: {tally}; {:.3} attempts per request, {} state \
         changes",
        span.as_secs_f64(),
        attempts / tally.count() as f64,
        stage.fleet.sum("weir_backend_transitions_total"),
    );
    assert!(tally.availability() >= 0.9999, "{:?}", tally.lost());
    let most = tally.count() as f64 * 1.2 + 10.0 * (span.as_secs_f64() + 10.0);
    assert!(attempts <= most, "{attempts}");
}

/// Prints the events and the requests lost around them.
fn report(seed: u64, lanes: &[Vec<Event>; 3], tally: &Tally) {
    let mut counts = BTreeMap::new();
    let mut events: Vec<Event> = lanes.iter().flatten().copied().collect();
    events.sort_by_key(|event| event.at);
    for event in &events {
        *counts.entry(event.what).or_insert(0) += 1;
    }
    let lost = tally.lost();
    if !lost.is_empty() {
        events.iter().for_each(|event| eprintln!("{event}"));
        for record in lost {
            let due = record.due.as_secs_f64();
            eprintln!(
                "lost: due at {due:.2} s, {}, {:?}: {}",
                record.status,
                record.done - record.due,
                record.why
            );
        }
    }
    eprintln!("schedule of seed {seed}: {counts:?}");
}

#[test]
fn same_seed_gives_the_same_schedule() {
    let span = Duration::from_secs(1800);
    let schedule = plan(7, span);
    assert_eq!(schedule, plan(7, span));
    assert_ne!(schedule, plan(8, span));
    // The schedule of a seed must never change, so that a seed that found a bug can reproduce it
    // later.
    let first = |lane: usize| schedule[lane][0].to_string();
    assert_eq!(
        [first(0), first(1), first(2)],
        [
            "    0.8 s  Kill b2 for 2.8 s",
            "    0.8 s  Drop b8 for 3.6 s",
            "    2.3 s  ScaleUp",
        ]
    );
    for lane in &schedule[..2] {
        for pair in lane.windows(2) {
            assert!(pair[0].at + pair[0].lasts < pair[1].at);
        }
    }
}

#[test]
fn short_schedule_contains_every_fault_and_operation() {
    let lanes = plan(1, Duration::from_secs(30));
    for what in FAULTS.iter().chain(&OPERATIONS) {
        let happens = |lane: &Vec<Event>| lane.iter().any(|event| event.what == *what);
        assert!(lanes.iter().any(happens), "{what:?} in {lanes:?}");
    }
}
