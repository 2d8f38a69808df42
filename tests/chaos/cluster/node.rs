//! A weir node on its own machine: a process in its own network namespace, with an adjustable wall
//! clock. Its admin interface is a Unix socket, reachable whatever the network does.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use weir_state::Status;

use crate::clock::Clock;
use crate::network::Place;
use crate::support::api::{Api, Reply};
use crate::support::{PATIENCE, eventually_within, inside};

/// The timeout of admin requests.
const RESPONSES_WITHIN: Duration = Duration::from_secs(5);

/// The timeout of admin requests to a node that may be paused.
const RESPONSES_AT_ONCE: Duration = Duration::from_millis(200);

/// The port for client requests.
pub const HTTP_PORT: u16 = 8080;

/// The port for HTTPS, HTTP/2 and HTTP/3.
pub const TLS_PORT: u16 = 8443;

/// The port of the `tcp` listener.
pub const TCP_PORT: u16 = 8090;

/// The port for cluster messages.
pub const GOSSIP_PORT: u16 = 7946;

/// A node. Its address, clock and folder stay the same across restarts.
pub struct Node {
    pub place: Place,
    clock: Clock,
    folder: PathBuf,
    child: Mutex<Option<Child>>,
    /// Incremented when a disturbance of the process begins and again when it ends. An odd number
    /// means that one is in progress.
    trouble: AtomicU64,
    /// Incremented when an upgrade begins and again when its old process has exited.
    upgrades: AtomicU64,
    /// The newest epoch in any of its responses.
    pub newest: AtomicU64,
}

/// The second process of an upgrade, which must not outlive a test that fails.
struct Leaving(Child);

impl Drop for Leaving {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Node {
    /// Creates a node with this configuration without starting it.
    pub fn new(place: Place, clock: Clock, folder: PathBuf, toml: &str) -> Node {
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("weir.toml"), toml).unwrap();
        Node {
            place,
            clock,
            folder,
            child: Mutex::default(),
            trouble: AtomicU64::new(1),
            upgrades: AtomicU64::new(0),
            newest: AtomicU64::new(0),
        }
    }

    /// Returns the node's name.
    pub fn name(&self) -> &str {
        &self.place.name
    }

    /// Returns the folder with the node's files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the address for client requests.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from((self.place.address, HTTP_PORT))
    }

    /// Starts the process and returns how long it took until it served requests.
    #[track_caller]
    pub fn start(&self) -> Duration {
        let begun = Instant::now();
        *self.child.lock().unwrap() = Some(self.spawn(&[]));
        eventually_within(
            PATIENCE,
            &format!("{} serves; {}", self.name(), self.log()),
            || {
                let ready = self.ask("GET", "/ready", None);
                // A node that is cut off from the store may serve without being ready.
                ready.is_ok_and(|ready| {
                    ready.status() == 200 || ready.text.starts_with("this node serves revision")
                })
            },
        );
        self.trouble.fetch_add(1, Ordering::SeqCst);
        begun.elapsed()
    }

    fn spawn(&self, options: &[&str]) -> Child {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.folder.join("log"));
        let log = log.unwrap();
        let mut command = inside(&self.place.space, &binary());
        self.clock.of(&mut command);
        command
            .args(["run", "-c"])
            .arg(self.folder.join("weir.toml"))
            .args(options)
            .env("RUNTIME_DIRECTORY", &self.folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        command.spawn().expect("ip is installed (Debian: iproute2)")
    }

    /// Starts a process that takes over, and waits until only one is left. Returns false if that is
    /// the old one.
    #[track_caller]
    pub fn upgrade(&self) -> bool {
        self.upgrades.fetch_add(1, Ordering::SeqCst);
        let mut leaving = Leaving(self.spawn(&["--takeover"]));
        let mut has_taken_over = false;
        // The old process keeps each tunnel until its client reconnects.
        eventually_within(10 * PATIENCE, "one of the two processes exits", || {
            let mut child = self.child.lock().unwrap();
            let serving = child.as_mut().expect("it runs");
            if let Some(status) = serving.try_wait().unwrap() {
                assert!(status.success(), "the old process: {status}");
                std::mem::swap(serving, &mut leaving.0);
                has_taken_over = true;
            }
            leaving.0.try_wait().unwrap().is_some()
        });
        let status = leaving.0.wait().unwrap();
        assert!(status.code().is_some(), "the new process: {status}");
        self.upgrades.fetch_add(1, Ordering::SeqCst);
        has_taken_over
    }

    /// Returns a number that changes with every upgrade, or `None` during one.
    pub fn alone(&self) -> Option<u64> {
        let upgrades = self.upgrades.load(Ordering::SeqCst);
        upgrades.is_multiple_of(2).then_some(upgrades)
    }

    /// Returns the id of the process.
    pub fn pid(&self) -> u32 {
        self.child.lock().unwrap().as_ref().expect("it runs").id()
    }

    /// Kills the process (kill -9).
    pub fn kill(&self) {
        self.trouble.fetch_add(1, Ordering::SeqCst);
        if let Some(mut child) = self.child.lock().unwrap().take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Sends SIGTERM and waits for the process to exit.
    #[track_caller]
    pub fn end(&self) {
        self.trouble.fetch_add(1, Ordering::SeqCst);
        self.signal(Signal::TERM);
        let mut child = self.child.lock().unwrap().take().expect("it runs");
        eventually_within(PATIENCE, "the process exits", || {
            child.try_wait().unwrap().is_some()
        });
    }

    /// Pauses the process (SIGSTOP).
    pub fn pause(&self) {
        self.trouble.fetch_add(1, Ordering::SeqCst);
        self.signal(Signal::STOP);
    }

    /// Resumes the process (SIGCONT).
    pub fn go_on(&self) {
        self.signal(Signal::CONT);
        self.trouble.fetch_add(1, Ordering::SeqCst);
    }

    fn signal(&self, signal: Signal) {
        let child = self.child.lock().unwrap();
        kill_process(Pid::from_child(child.as_ref().expect("it runs")), signal).unwrap();
    }

    /// Returns a number that changes with every disturbance of the process, or `None` during one.
    pub fn undisturbed(&self) -> Option<u64> {
        let trouble = self.trouble.load(Ordering::SeqCst);
        trouble.is_multiple_of(2).then_some(trouble)
    }

    /// Waits until a client has seen a newer epoch from this node, or until the timeout.
    pub fn await_newer(&self, within: Duration) {
        let (begun, before) = (Instant::now(), self.newest.load(Ordering::SeqCst));
        while self.newest.load(Ordering::SeqCst) == before && begun.elapsed() < within {
            std::thread::sleep(Duration::from_micros(100));
        }
    }

    /// Sets the node's wall clock this many seconds ahead and checks that the node uses it. The
    /// clock of a static binary cannot be set.
    #[track_caller]
    pub fn set_clock(&self, seconds: i64) {
        if !Clock::can_reach(self.pid()) {
            return eprintln!("the clock of a static binary stays as it is");
        }
        self.clock.set(seconds);
        let what = format!("{} is {seconds} s ahead", self.name());
        eventually_within(PATIENCE, &what, || {
            let told = self.page("/v1/status");
            let ours = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            told.is_some_and(|told| {
                let ahead = told["at_ms"].as_i64().unwrap() / 1000 - ours.as_secs() as i64;
                (ahead - seconds).abs() < 10
            })
        });
    }

    /// Sends a request to the admin interface.
    pub fn ask(&self, method: &str, target: &str, body: Option<String>) -> std::io::Result<Reply> {
        self.api().try_ask(method, target, body, RESPONSES_WITHIN)
    }

    /// Returns the oldest epoch that a worker serves, or `None` if the node does not serve or does
    /// not respond at once.
    pub fn served(&self) -> Option<u64> {
        let asked = self
            .api()
            .try_ask("GET", "/v1/status", None, RESPONSES_AT_ONCE);
        let status: Status = serde_json::from_value(asked.ok()?.json()).unwrap();
        let adopted = status.workers.iter().map(|worker| worker.epoch).min()?;
        (adopted > 0 && status.node.phase == weir_state::LifecyclePhase::Serving).then_some(adopted)
    }

    /// Sends an admin request that is rejected if `epoch` is out of date (`If-Match`).
    pub fn ask_at(
        &self,
        epoch: u64,
        (method, target, body): (&str, &str, Option<String>),
    ) -> std::io::Result<Reply> {
        let api = self.api().with("If-Match", format!("\"{epoch}\""));
        api.try_ask(method, target, body, RESPONSES_WITHIN)
    }

    /// Runs `weir ctl` with these words. Returns its output, or prints its error.
    pub fn ctl(&self, words: &str) -> Option<String> {
        let socket = self.folder.join("admin.sock");
        let output = Command::new(binary())
            .arg("ctl")
            .args(words.split(' '))
            .env("WEIR_ADMIN", format!("unix:{}", socket.display()))
            .output()
            .unwrap();
        if !output.status.success() {
            eprint!("{words}: {}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        String::from_utf8(output.stdout).ok()
    }

    fn api(&self) -> Api {
        Api::at_socket(&self.folder.join("admin.sock"))
    }

    /// Returns an admin page as JSON, or `None` if the request fails.
    pub fn page(&self, target: &str) -> Option<Value> {
        let reply = self.ask("GET", target, None).ok()?;
        (reply.status() == 200).then(|| reply.json())
    }

    /// Returns the node's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }
}

fn binary() -> String {
    std::env::var("WEIR_CHAOS_BINARY").unwrap_or_else(|_| env!("CARGO_BIN_EXE_weir").to_owned())
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let log = self.log();
        if std::thread::panicking() {
            let lines: Vec<&str> = log.lines().rev().take(40).collect();
            eprintln!("--- last log lines of {} ---", self.name());
            lines.iter().rev().for_each(|line| eprintln!("{line}"));
        } else {
            assert!(
                !log.contains("panicked at"),
                "{} panicked: {log}",
                self.name()
            );
        }
    }
}
