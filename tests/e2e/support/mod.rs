//! Building blocks of the whole-proxy tests: a proxy process, upstream servers in threads and raw
//! clients, so that each test controls every byte on the wire.
//!
//! Tests always wait for a condition with a generous deadline ([`eventually`]), never for a fixed
//! time, except to assert that nothing happens ([`Wire::stays_silent`]).

pub mod agent;
pub mod api;
pub mod bulk;
/// The checker of forwarded requests, shared with the unit tests and the fuzz targets.
#[allow(dead_code, reason = "they use more of it")]
#[path = "../../../src/protocols/http/fuzz/canon.rs"]
pub mod canon;
pub mod client;
pub mod ctl;
pub mod dns;
#[allow(dead_code, reason = "tests/chaos/cluster uses more of it")]
pub mod etcd;
pub mod handover;
pub mod message;
pub mod metrics;
pub mod nodes;
pub mod observe;
pub mod peer;
pub mod port;
pub mod proxy;
pub mod settings;
pub mod tool;
pub mod unix;
pub mod upstream;
pub mod websocket;
pub mod wire;

pub use agent::Agent;
pub use api::{Api, Reply};
pub use client::Client;
pub use dns::Dns;
pub use etcd::Etcd;
pub use message::{Framing, Message};
pub use nodes::Nodes;
pub use port::{closed_port, full_backlog};
pub use proxy::Proxy;
pub use settings::{Backend, Settings, TOKEN};
pub use upstream::{ServerResponse, Upstream};
pub use wire::{Broken, Wire};

use std::process::Command;
use std::time::{Duration, Instant};

/// The longest any single step of a test may take on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Polls `condition` until it holds; panics with `what` after [`PATIENCE`].
#[track_caller]
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    eventually_within(PATIENCE, what, condition);
}

/// Asserts that an action completes at once, and does not wait until an idle worker wakes up by
/// itself after 10 ms. The machine may be busy, so the action is repeated until one run is fast.
pub fn promptly(what: &str, mut step: impl FnMut()) {
    let mut timed = || {
        let began = Instant::now();
        step();
        began.elapsed()
    };
    let mut times: Vec<Duration> = (0..30).map(|_| timed()).collect();
    times.sort_unstable();
    let median = times[times.len() / 2];
    assert!(median < Duration::from_millis(50), "{what}: {median:?}");
    let fast = Duration::from_millis(8);
    eventually(what, || times[0] < fast || timed() < fast);
}

/// Polls `condition` until it holds; panics with `what` after `deadline`.
#[track_caller]
pub fn eventually_within(deadline: Duration, what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < deadline,
            "not within {deadline:?}: {what}"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Sets its flag when dropped, even by a panic. Threads that run until the flag is set therefore
/// end if the test fails, too.
pub struct Ending<'a>(pub &'a std::sync::atomic::AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

/// Returns a command that runs a program in a network namespace. `ip` replaces itself with the
/// program, so signals reach the program.
pub fn inside(space: &str, program: &str) -> Command {
    tool::needs("root");
    let mut command = Command::new("ip");
    command.args(["netns", "exec", space, program]);
    command
}

/// Reads a number from the environment, for sizes that CI keeps small.
pub fn from_env(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}
