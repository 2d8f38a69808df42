//! One backend of ten fails in every possible way under load: no request without side effects is
//! lost, and weir detects the failure in time, by passive detection alone and by health checks
//! alone.
//!
//! Faults of the process are tested on a backend that weir connects to directly, network faults on
//! a backend behind the fault proxy.

use std::time::Duration;

use crate::between::Fault;
use crate::fleet::{Fleet, Size, now_ms};
use crate::support::{Settings, eventually};
use crate::tally::Tally;

/// Returns the default group settings, with which traffic shows a failure first.
fn by_traffic(size: Size) -> [(&'static str, String); 1] {
    [("retry", retry(size))]
}

const INTERVAL: Duration = Duration::from_millis(200);
/// A backend behind a fault proxy.
const BEHIND: usize = 0;
/// A backend without a fault proxy.
const DIRECT: usize = 4;

const FALL: u32 = 3;
const TIMEOUT: Duration = Duration::from_millis(200);

/// Returns group settings for detection by health checks only.
fn by_checks(size: Size) -> [(&'static str, String); 3] {
    let off = "{ max_ejection_percent = 0 }";
    let check = format!(
        "{{ kind = \"http\", interval = \"{INTERVAL:?}\", interval_fast = \"{INTERVAL:?}\", \
         timeout = \"{TIMEOUT:?}\", fall = {FALL}, interval_down_max = \"{INTERVAL:?}\" }}"
    );
    [
        ("outlier", off.to_owned()),
        ("retry", retry(size)),
        ("check", check),
    ]
}

fn retry(size: Size) -> String {
    let per_try = size.per_try;
    format!(
        "{{ on = [\"connect-failure\", \"reset\", \"5xx\"], per_try_timeout = \"{per_try}ms\" }}"
    )
}

/// A way for a backend to fail and recover.
struct Case {
    what: &'static str,
    victim: usize,
    begin: fn(&Fleet),
    end: fn(&Fleet),
}

/// The expected source of the detection, and its time limit.
struct Expected {
    source: &'static str,
    within: Duration,
}

impl Case {
    /// Runs the case with passive detection alone, then with health checks alone.
    #[track_caller]
    fn is_seen(&self) {
        let size = Size::wanted();
        let expected = Expected {
            source: "ejection",
            within: size.noticed.max(Duration::from_millis(2 * size.per_try)),
        };
        self.run(&by_traffic(size), &expected);
        let expected = Expected {
            source: "check",
            within: INTERVAL * FALL + TIMEOUT + size.late_check,
        };
        self.run(&by_checks(size), &expected);
    }

    #[track_caller]
    fn run(&self, keys: &[(&str, String)], expected: &Expected) {
        let (what, source) = (self.what, expected.source);
        let size = Size::wanted();
        let number = u16::try_from(self.victim).unwrap();
        let fleet = Fleet::start(Settings::http_to(&[]), keys, &[BEHIND]);
        let load = fleet.load(size.rate, false);
        load.run_for(size.pause);
        let began = load.elapsed();
        let since = now_ms();
        (self.begin)(&fleet);
        fleet.becomes(self.victim, "down");
        let out = load.elapsed();
        load.run_for(size.pause);
        let found = fleet.transitions(self.victim, since)[0].clone();
        // Read before the backend recovers, because a health check may pass before `end` returns.
        let healed = load.elapsed();
        (self.end)(&fleet);
        fleet.becomes(self.victim, "up");
        // If it is still ejected for some requests, its next probe may be seconds away.
        let served = || fleet.thought_of(self.victim)["requests"]["200"].as_u64();
        let served_before = served();
        eventually("it serves a request", || served() > served_before);
        load.run_for(size.pause);
        let span = load.elapsed();
        let tally = Tally::of(load.stop());
        let readmitted = began + fleet.transitions(self.victim, since)[1].after;
        let retries = fleet.sum("weir_backend_retries_total");
        eprintln!(
            "{what}, by {source}: down after {:?} ({}); {tally}; {retries} retries",
            found.after, found.reason
        );
        assert!(tally.lost().is_empty(), "{what}: lost {:?}", tally.lost());
        assert_eq!((&*found.to, &*found.source), ("down", source), "{what}");
        assert!(
            found.after <= expected.within,
            "{what}: {:?} > {:?}",
            found.after,
            expected.within
        );
        let allowed = tally.count() as f64 * 0.2 + 10.0 * (span.as_secs_f64() + 10.0);
        assert!(retries <= allowed, "{what}: {retries} retries");
        // Requests in flight at the ejection may still be served, and so may those after its end.
        let quiet = tally.between(out + Duration::from_millis(50), healed);
        assert_eq!(
            quiet.over_by(readmitted).by(number),
            0,
            "{what}: requests went to a backend that is down"
        );
        let before = tally.between(Duration::ZERO, began);
        assert!(before.by(number) > 0, "{what}");
        let after = tally.between(healed, Duration::MAX);
        assert!(after.by(number) > 0, "{what}: it is used again");
    }
}

#[test]
fn killed_backend_is_detected_without_loss() {
    let case = Case {
        what: "kill -9",
        victim: DIRECT,
        begin: |fleet| fleet.servers[DIRECT].kill(),
        end: |fleet| fleet.servers[DIRECT].revive(),
    };
    case.is_seen();
}

#[test]
#[ignore = "takes a while"]
fn suspended_backend_is_detected_without_loss() {
    let case = Case {
        what: "SIGSTOP",
        victim: DIRECT,
        begin: |fleet| fleet.servers[DIRECT].stop(),
        end: |fleet| fleet.servers[DIRECT].go_on(),
    };
    case.is_seen();
}

#[test]
#[ignore = "takes a while"]
fn backend_that_resets_connections_is_detected_without_loss() {
    let case = Case {
        what: "RST on every accept",
        victim: BEHIND,
        begin: |fleet| fleet.between[&BEHIND].set(Fault::Reset),
        end: |fleet| fleet.between[&BEHIND].set(Fault::None),
    };
    case.is_seen();
}

#[test]
fn backend_that_returns_500_is_detected_without_loss() {
    let case = Case {
        what: "500 for every request",
        victim: DIRECT,
        begin: |fleet| fleet.servers[DIRECT].respond_with(500),
        end: |fleet| fleet.servers[DIRECT].respond_with(200),
    };
    case.is_seen();
}

#[test]
#[ignore = "takes a while"]
fn slow_backend_is_detected_without_loss() {
    let case = Case {
        what: "2 s late",
        victim: DIRECT,
        begin: |fleet| fleet.servers[DIRECT].take_time(Duration::from_secs(2)),
        end: |fleet| fleet.servers[DIRECT].take_time(Duration::ZERO),
    };
    case.is_seen();
}

#[test]
#[ignore = "takes a while"]
fn unreachable_backend_is_detected_without_loss() {
    let case = Case {
        what: "black hole",
        victim: BEHIND,
        begin: |fleet| fleet.between[&BEHIND].set(Fault::Drop),
        end: |fleet| fleet.between[&BEHIND].set(Fault::None),
    };
    case.is_seen();
}
