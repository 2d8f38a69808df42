//! Tests all state machines of one backend together: runs random events against a model that knows
//! only the last report of each source.
//!
//! Invariants: the workers never see a backend as available while a source reports it as down. And
//! whatever has happened, once every source reports it as healthy, it returns to its full share
//! within a bounded time.

use proptest::prelude::*;
use weir_balance::backends::availability::AvailabilityBits;
use weir_balance::backends::judgement::{AttemptProgress, RequestProfile};
use weir_base::decision::SelectionReason;
use weir_base::id::BackendIndex;
use weir_document::{ObjectPath, Operation, Section};
use weir_fixtures::simulated::sweep_size;
use weir_telemetry::outcome::Outcome;

use super::*;

/// An event at the second of three backends.
#[derive(Clone, Copy, Debug)]
enum Step {
    Agent(&'static str),
    /// Result of all checks from now on.
    Alive(bool),
    Beat {
        healthy: bool,
    },
    /// A number of attempts, and how many of them fail.
    Errors(u32, u32),
    Operator(&'static str),
    Pass(u64),
    Passed,
    Ejected(EjectionCause),
    Verdict(bool),
}

fn step() -> impl Strategy<Value = Step> {
    let lines = [
        "up",
        "down",
        "ready",
        "drain",
        "maint",
        "0%",
        "60%",
        "maxconn:5",
        "?",
    ];
    let causes = [
        EjectionCause::ConnectFailures,
        EjectionCause::ServerFailures,
    ];
    prop_oneof![
        2 => prop::sample::select(lines.to_vec()).prop_map(Step::Agent),
        2 => any::<bool>().prop_map(Step::Alive),
        2 => any::<bool>().prop_map(|healthy| Step::Beat { healthy }),
        2 => (1_u32..60, 0_u32..60).prop_map(|(tries, bad)| Step::Errors(tries, bad.min(tries))),
        1 => prop::sample::select(vec!["ready", "drain", "maint"]).prop_map(Step::Operator),
        6 => (1_u64..20_000).prop_map(Step::Pass),
        1 => Just(Step::Passed),
        2 => prop::sample::select(causes.to_vec()).prop_map(Step::Ejected),
        1 => any::<bool>().prop_map(Step::Verdict),
    ]
}

const MEMBER: usize = 1;

/// Returns the settings of the tested group.
fn lines(check: &str) -> String {
    format!(
        "[group.check]\nkind = {check:?}\ninterval = \"1s\"\nslow_start = \"5s\"\n\
         heartbeat_timeout = \"4s\"\n[group.agent]\nport = 9777\ninterval = \"1s\"\n\
         [group.breaker]\nerror_volume = 10\nopen_time = \"2s\"\nopen_max = \"30s\"\n\
         group_error_percent = 0\n"
    )
}

/// The last report of each source, as far as it is known without the source's state machine.
struct Model {
    world: World,
    group: String,
    alive: bool,
    sequence: u64,
    healthy: Option<(bool, Moment)>,
    down_by_agent: bool,
    wish_of_agent: &'static str,
    zero: bool,
    operator: &'static str,
    failed: bool,
}

impl Model {
    fn new(group: String) -> Model {
        let mut model = Model {
            world: World::new(&format!("{THREE}{group}")),
            group,
            alive: true,
            sequence: 0,
            healthy: None,
            down_by_agent: false,
            wish_of_agent: "ready",
            zero: false,
            operator: "ready",
            failed: false,
        };
        model.publish();
        model
    }

    fn publish(&mut self) {
        let member = |port: u16, state: &str| {
            format!(
                "[[group.backend]]\nid = \"b{port}\"\naddress = \"127.0.0.1:{port}\"\n\
                 state = {state:?}\n"
            )
        };
        let text = |state| {
            let members = [
                member(9001, "ready"),
                member(9002, state),
                member(9003, "ready"),
            ];
            format!(
                "{LISTENER}[[group]]\nname = \"app\"\n{}{}",
                self.group,
                members.concat()
            )
        };
        // In the table, a backend that failed externally is in maintenance.
        let seen = if self.failed { "maint" } else { self.operator };
        let config = weir_config::load(&text(seen), "weir.toml").unwrap();
        let mut document = split(&text(self.operator)).unwrap().document;
        if self.failed {
            let (group, id) = ("app".into(), "b9002".into());
            let op = Operation::Patch {
                path: ObjectPath::Backend { group, id },
                value: Section::from_iter([(HEALTH_KEY.to_owned(), "failed".into())]),
            };
            document = document.apply(&[op]).unwrap();
        }
        let said =
            |group: &Group, backend: &Backend| declared::in_document(&document, group, backend);
        let world = &mut self.world;
        world.epoch += 1;
        let planned = plan(
            &config,
            &Resolved::default(),
            Epoch(world.epoch),
            &mut world.registry,
        );
        world
            .tracker
            .adopt(&planned.table, &said, world.now, &mut || ());
        world.tracker.withdraw(world.now);
        world.table = Some(planned.table);
    }

    fn word(&self) -> AvailabilityBits {
        self.world.group().backends()[MEMBER].standing.word()
    }

    fn act(&mut self, step: Step) {
        match step {
            Step::Agent(line) => self.agent_says(line),
            Step::Alive(alive) => self.alive = alive,
            Step::Beat { healthy } => self.beat(healthy),
            Step::Errors(tries, bad) => {
                self.world.count(MEMBER, 500, bad);
                self.world.count(MEMBER, 200, tries - bad);
            }
            Step::Operator(state) => {
                self.operator = state;
                self.publish();
            }
            Step::Pass(millis) => self.pass(Duration::from_millis(millis)),
            Step::Passed => {
                let now = self.world.now;
                let source = HealthSource::Verdict;
                self.world.tracker.readmit("app", "b9002", source, now);
            }
            Step::Ejected(cause) => {
                if !self.word().is_ejected() {
                    self.world.eject(MEMBER, cause);
                }
            }
            Step::Verdict(failed) => {
                self.failed = failed;
                self.publish();
            }
        }
    }

    fn agent_says(&mut self, line: &'static str) {
        match line {
            "up" => self.down_by_agent = false,
            "down" => self.down_by_agent = true,
            "0%" => self.zero = true,
            "60%" => self.zero = false,
            "ready" | "drain" | "maint" => self.wish_of_agent = line,
            _ => {}
        }
        let world = &mut self.world;
        let backend = &world.table.as_ref().unwrap().groups[0].backends()[MEMBER];
        let (slot, address) = (backend.slot, backend.address.clone());
        // Begin a poll, because a reply without one is ignored. If a poll is in flight already, the
        // reply ends that.
        let place = CheckPlace::default();
        world
            .tracker
            .begin(CheckTarget::Agent(slot), place, world.now);
        let response = Ok(line.as_bytes().to_vec());
        world
            .tracker
            .responded(slot, address, 9777, response, world.now);
    }

    fn beat(&mut self, healthy: bool) {
        self.sequence += 1;
        let claim = Heartbeat {
            server_id: "b9002".into(),
            healthy,
            ..claim(self.sequence, 1000.0)
        };
        let now = self.world.now;
        self.world
            .tracker
            .accept_heartbeat(&claim, None, now, now)
            .unwrap();
        self.healthy = Some((healthy, now));
    }

    /// Lets the backend serve a request.
    fn serve_probe(&self) {
        let group = self.world.group();
        let index = BackendIndex(MEMBER as u32);
        let now = self.world.micros();
        let profile = RequestProfile {
            class: 0.into(),
            client: 1.into(),
            is_repeatable: true,
        };
        let reason = SelectionReason::Policy;
        let mut attempt = AttemptProgress::begin(group, index, WorkerId(0), profile, reason, now);
        attempt.responded(group, index, Outcome::Served, 0, now);
        attempt.completed(group, index, 0, now);
        attempt.end(group, index);
    }

    fn pass(&mut self, time: Duration) {
        let alive = self.alive;
        self.world
            .pass(time, |address| alive || address.port() != 9002);
    }

    /// Reports whether the model knows of a source that reports the backend as down.
    fn is_spoken_against(&self) -> bool {
        let silent = self.healthy.is_some_and(|(healthy, at)| {
            // Missing heartbeats are detected five times a second.
            !healthy || at + 4 * SECOND + TICK < self.world.now
        });
        silent || self.down_by_agent || self.failed
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let word = self.word();
        if self.is_spoken_against() {
            prop_assert!(
                !word.standing().available,
                "in, although somebody says down"
            );
        }
        let wishes = [self.operator, self.wish_of_agent];
        let wished = if wishes.contains(&"maint") {
            BackendState::Maint
        } else if wishes.contains(&"drain") || self.zero {
            BackendState::Drain
        } else {
            BackendState::Ready
        };
        prop_assert_eq!(word.state(), wished);
        let member =
            &self.world.tracker.table.backends[&self.world.group().backends()[MEMBER].slot];
        let up = word.is_up() && wished == BackendState::Ready;
        prop_assert_eq!(
            member.status() == HealthStatus::Up,
            up && !self.failed,
            "pages and workers agree"
        );
        prop_assert_eq!(word.is_ejected(), member.passive.cause().is_some());
        Ok(())
    }

    /// Makes every source report the backend as healthy, and sends requests when permitted.
    fn recover(&mut self) {
        self.alive = true;
        for line in ["up", "ready", "100%", "maxconn:0"] {
            self.agent_says(line);
        }
        self.zero = false;
        self.operator = "ready";
        self.failed = false;
        self.publish();
        // Long enough for the longest open time of a breaker, twice the longest check interval,
        // probes and slow start.
        for _ in 0..130 {
            self.beat(true);
            self.serve_probe();
            self.pass(SECOND);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(96)))]
    #[test]
    fn no_backend_stays_out_for_ever_or_in_against_a_source(
        check in prop::sample::select(vec!["none", "tcp", "http"]),
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut model = Model::new(lines(check));
        for step in steps {
            model.act(step);
            model.check()?;
        }
        model.recover();
        model.check()?;
        let standing = model.word().standing();
        prop_assert_eq!(standing, Availability { capacity: Some(1000), ..Availability::default() });
        prop_assert!(!model.word().is_ejected());
    }
}
