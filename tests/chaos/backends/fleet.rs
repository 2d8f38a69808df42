//! Ten backends behind one weir.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::between::Between;
use crate::load::{FULL_RATE, Load, Running};
use crate::server::Server;
use crate::support::{Proxy, Settings, eventually, from_env};

/// The scale of a scenario and its time limits.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Requests per second.
    pub rate: u64,
    /// The timeout of one attempt in milliseconds.
    pub per_try: u64,
    /// Limit for passive detection of a failed backend. A busy machine is late with everything, and
    /// at a low request rate three failures take a while.
    pub noticed: Duration,
    /// Tolerance for late health checks; none at full scale.
    pub late_check: Duration,
    /// Tolerance for any other delay of the machine.
    pub late: Duration,
    /// Duration of the load before, between and after faults.
    pub pause: Duration,
}

impl Size {
    /// Reads the scale from the environment.
    pub fn wanted() -> Size {
        let rate = from_env("WEIR_FAULT_RATE", 300);
        if rate >= FULL_RATE {
            Size {
                rate,
                per_try: 50,
                noticed: Duration::from_millis(100),
                late_check: Duration::ZERO,
                late: Duration::from_millis(100),
                pause: Duration::from_secs(2),
            }
        } else {
            Size {
                rate,
                per_try: 500,
                noticed: Duration::from_secs(3),
                late_check: Duration::from_secs(3),
                late: Duration::from_secs(3),
                pause: Duration::from_millis(500),
            }
        }
    }
}

/// The number of backends.
pub const BACKENDS: usize = 10;

/// Concurrent requests per backend; the rest queue. With a timeout of 50 ms per attempt, a backend
/// must not get more than it can serve in that time: after a stall of the machine, the whole
/// backlog would time out, be retried on new connections, and never clear.
const UNDER_WAY_MAX: usize = 50;

/// The backends and the proxy in front of them.
pub struct Fleet {
    /// The backends, named `b0`, `b1` and so on.
    pub servers: Vec<Server>,
    /// The fault proxies, by backend number.
    pub between: BTreeMap<usize, Between>,
    /// The weir process.
    pub proxy: Proxy,
}

impl Fleet {
    /// Starts ten backends, some of them behind fault proxies, and a weir with additional keys in
    /// their group.
    pub fn start(settings: Settings, keys: &[(&str, impl AsRef<str>)], behind: &[usize]) -> Fleet {
        let servers: Vec<_> = (0..BACKENDS)
            .map(|number| Server::start(&format!("b{number}")))
            .collect();
        let before = |number: &usize| (*number, Between::before(servers[*number].address()));
        let between: BTreeMap<_, _> = behind.iter().map(before).collect();
        let mut settings = settings.workers("2");
        if keys.iter().all(|(key, _)| *key != "queue") {
            settings = settings.group_with("queue", "{ length_max = 16384, timeout = \"5s\" }");
        }
        for (key, value) in keys {
            settings = settings.group_with(key, value.as_ref());
        }
        for (number, server) in servers.iter().enumerate() {
            let proxied = between.get(&number).map(Between::address);
            let address = proxied.unwrap_or(server.address());
            let keys = format!("id = \"b{number}\"\nrequests_max = {UNDER_WAY_MAX}");
            settings = settings.member(&address, &keys);
        }
        Fleet {
            proxy: settings.start(),
            servers,
            between,
        }
    }

    /// Sends this many requests per second, each on a new connection if `fresh`; returns once
    /// responses arrive.
    pub fn load(&self, rate: u64, fresh: bool) -> Running {
        let load = Load {
            address: self.proxy.address(),
            rate,
            fresh,
        };
        let running = load.start();
        running.run_for(Duration::from_millis(100));
        running
    }

    /// Restarts all dead backends at once.
    pub fn revive_all(&self) {
        std::thread::scope(|scope| {
            for server in &self.servers {
                scope.spawn(|| server.revive());
            }
        });
    }

    /// Returns the state of a backend as weir reports it.
    pub fn thought_of(&self, number: usize) -> Value {
        let shown = self.proxy.api().get(&format!("/v1/backends/b{number}"));
        shown.expect(200)["items"][0].clone()
    }

    /// Waits until weir reports this state for a backend.
    #[track_caller]
    pub fn becomes(&self, number: usize, status: &str) {
        let what = format!("b{number} is {status}");
        eventually(&what, || self.thought_of(number)["status"] == status);
    }

    /// Returns the state changes of a backend since a time in Unix milliseconds.
    pub fn transitions(&self, number: usize, since: u64) -> Vec<Transition> {
        let history = self.thought_of(number)["history"].clone();
        let text = |was: &Value, key: &str| was[key].as_str().unwrap().to_owned();
        let read = |was: &Value| Transition {
            after: Duration::from_millis(was["at_ms"].as_u64().unwrap().saturating_sub(since)),
            to: text(was, "to"),
            source: text(was, "source"),
            reason: text(was, "reason"),
        };
        let history = history.as_array().unwrap().iter().rev();
        let since = history.filter(|was| was["at_ms"].as_u64().unwrap() >= since);
        since.map(read).collect()
    }

    /// Returns the sum of a metric over all backends.
    pub fn sum(&self, name: &str) -> f64 {
        self.proxy.metrics().count(name, &[])
    }

    /// Returns the number of attempts at backends, whatever their outcome.
    pub fn attempts(&self) -> f64 {
        let metrics = self.proxy.metrics();
        let ways = ["connects", "connect_failures", "reuses"];
        let counts = ways.map(|way| metrics.count(&format!("weir_backend_{way}_total"), &[]));
        counts.iter().sum()
    }
}

/// A change of a backend's state.
#[derive(Clone, Debug)]
pub struct Transition {
    /// Time between the start of the requested period and the change.
    pub after: Duration,
    /// `up` or `down`.
    pub to: String,
    /// The source of the change.
    pub source: String,
    /// The reason.
    pub reason: String,
}

/// Returns the Unix time in milliseconds, as weir reports times.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since.as_millis()).unwrap()
}
