//! The proxy under test: a process of the real binary with its own directory and ports.
//!
//! Dropping it kills the process and, unless the test is failing already, asserts that it logged no
//! panic. If the test fails, its standard error is shown.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::message::Message;
use super::metrics::Metrics;
use super::peer::Peer;
use super::{Client, PATIENCE, Settings, TOKEN, Wire, eventually, observe, port};

/// A running proxy.
pub struct Proxy {
    child: Child,
    /// The process that replaced the child in an upgrade.
    heir: Option<Pid>,
    settings: Settings,
    directory: tempfile::TempDir,
    peer: Peer,
}

impl Settings {
    /// Starts the proxy with these settings and waits until it serves.
    #[track_caller]
    pub fn start(&self) -> Proxy {
        let proxy = self.launch();
        proxy.wait_until_ready();
        proxy
    }

    /// Starts the proxy with these settings without waiting.
    pub fn launch(&self) -> Proxy {
        let peer = Peer::chosen();
        let directory = tempfile::Builder::new()
            .prefix("weir-test-")
            .tempdir()
            .unwrap();
        peer.write(self, directory.path());
        let child = spawn(&mut peer.command(directory.path()), directory.path());
        Proxy {
            child,
            heir: None,
            settings: self.clone(),
            directory,
            peer,
        }
    }
}

fn spawn(command: &mut Command, directory: &Path) -> Child {
    // Keeps the node out of the directory of a real one.
    command.env("RUNTIME_DIRECTORY", directory.join("run"));
    let path = directory.join("stderr");
    let stderr = std::fs::File::options()
        .create(true)
        .append(true)
        .open(path);
    let stderr = stderr.unwrap();
    command
        .stdin(Stdio::null())
        .stdout(stderr.try_clone().unwrap())
        .stderr(stderr);
    command
        .spawn()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

/// Kills a process, and waits until the kernel has closed its listening sockets.
#[track_caller]
pub fn kill(child: &mut Child) {
    let sockets = observe::listening_of(child.id());
    child.kill().unwrap();
    child.wait().unwrap();
    eventually("the sockets of the killed process are closed", || {
        observe::listening().is_disjoint(&sockets)
    });
}

/// Waits until a process that was replaced has closed its listening sockets. Until then it shares
/// them with the new one, and either may get the next connection, also to the admin interface.
#[track_caller]
fn wait_until_not_accepting(pid: u32) {
    eventually("the old process has stopped accepting", || {
        observe::listening_of(pid).is_empty()
    });
}

impl Proxy {
    /// Kills the process and restarts it with the configuration file and the store it left. The new
    /// process starts only when the kernel has closed the old sockets, which get connections until
    /// then.
    #[track_caller]
    pub fn kill_and_start(&mut self) {
        self.kill_and_launch(|| {});
        self.wait_until_ready();
    }

    /// Kills the process, and waits until its sockets get no more connections.
    #[track_caller]
    pub fn kill(&mut self) {
        kill(&mut self.child);
    }

    /// Kills the process, calls `meanwhile`, and restarts the process without waiting for it.
    #[track_caller]
    pub fn kill_and_launch(&mut self, meanwhile: impl FnOnce()) {
        self.kill();
        meanwhile();
        let mut command = self.peer.command(self.directory.path());
        self.child = spawn(&mut command, self.directory.path());
    }

    /// Stops the process with SIGTERM, and restarts it with the configuration file and the store it
    /// left.
    #[track_caller]
    pub fn stop_and_start(&mut self) {
        let pid = self.pid();
        self.signal(Signal::TERM);
        eventually("the process ends", || {
            let _ = self.child.try_wait();
            matches!(observe::state(pid), None | Some('Z'))
        });
        let _ = self.child.wait();
        self.heir = None;
        let mut command = self.peer.command(self.directory.path());
        self.child = spawn(&mut command, self.directory.path());
        self.wait_until_ready();
    }

    /// The directory with the files of the proxy.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The address of its admin interface.
    pub fn admin_address(&self) -> SocketAddr {
        self.settings.admin.address()
    }

    /// Waits until `/ready` reports that all workers serve.
    #[track_caller]
    pub fn wait_until_ready(&self) {
        let admin = self.settings.admin.address();
        let listeners: Vec<_> = self
            .settings
            .listeners
            .iter()
            .map(|l| l.port.address())
            .collect();
        eventually(
            &format!("the proxy is ready; it said: {}", self.stderr()),
            || {
                self.assert_running();
                match self.peer {
                    Peer::Haproxy | Peer::Nginx => listeners.iter().all(|at| port::listens(*at)),
                    Peer::Weir => port::listens(admin) && self.admin("/ready").status() == 200,
                }
            },
        );
    }

    #[track_caller]
    fn assert_running(&self) {
        let state = observe::state(self.pid());
        assert!(
            !matches!(state, None | Some('Z')),
            "the proxy ended: {}",
            self.stderr()
        );
    }

    /// The address of its first listener.
    pub fn address(&self) -> SocketAddr {
        self.settings.listeners[0].port.address()
    }

    /// The address of a listener.
    #[track_caller]
    pub fn address_of(&self, name: &str) -> SocketAddr {
        let listener = self
            .settings
            .listeners
            .iter()
            .find(|listener| listener.name == name);
        listener.expect("a listener of that name").port.address()
    }

    /// Connects a client to the first listener.
    #[track_caller]
    pub fn client(&self) -> Client {
        Client::connect(self.address())
    }

    /// Opens a bare connection to the first listener.
    #[track_caller]
    pub fn connect(&self) -> Wire {
        Wire::connect(self.address())
    }

    /// Asserts that a new connection to the first listener is reset, possibly while it is still
    /// connecting.
    #[track_caller]
    pub fn expect_refusal(&self) {
        match Wire::try_connect(self.address()) {
            Ok(mut wire) => wire.expect_reset(),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
        }
    }

    /// Returns the admin API's response to a GET.
    #[track_caller]
    pub fn admin(&self, target: &str) -> Message {
        let mut client = Client::connect(self.settings.admin.address());
        client.ask(format!(
            "GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Authorization: Bearer {TOKEN}\r\n\r\n"
        ))
    }

    /// Returns the current metrics.
    #[track_caller]
    pub fn metrics(&self) -> Metrics {
        let response = self.admin("/metrics");
        assert_eq!(response.status(), 200, "{}", response.text());
        Metrics::parse(&response.text())
    }

    /// Waits until a sum of metrics has a value.
    #[track_caller]
    pub fn wait_for_metric(&self, name: &str, labels: &[(&str, &str)], value: f64) {
        let mut last = None;
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            last = self.metrics().sum(name, labels);
            if last == Some(value) {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let text = self.metrics().text().to_owned();
        let near: Vec<_> = text.lines().filter(|line| line.starts_with(name)).collect();
        panic!("{name}{labels:?} is {last:?}, not {value}: {near:#?}");
    }

    /// Returns the response of `/v1/status`.
    #[track_caller]
    pub fn status(&self) -> serde_json::Value {
        let response = self.admin("/v1/status");
        assert_eq!(response.status(), 200, "{}", response.text());
        serde_json::from_slice(&response.body).unwrap()
    }

    /// Returns the epoch that every worker serves, or `None` while a worker is behind.
    #[track_caller]
    pub fn epoch(&self) -> Option<u64> {
        let epoch = &self.status()["epoch"];
        let published = epoch["published"]
            .as_u64()
            .unwrap_or_else(|| panic!("{epoch}"));
        epoch["stragglers"]
            .as_array()
            .unwrap()
            .is_empty()
            .then_some(published)
    }

    /// Returns the lines of the access log so far.
    pub fn log_lines(&self) -> Vec<String> {
        let path = self.directory.path().join("access.log");
        let bytes = std::fs::read(path).unwrap_or_default();
        let text = String::from_utf8(bytes).expect("the access log is UTF-8");
        text.lines().map(str::to_owned).collect()
    }

    /// Returns the access log once it has `count` lines; fails if there are more.
    #[track_caller]
    pub fn wait_for_log_lines(&self, count: usize) -> Vec<String> {
        eventually(&format!("{count} log lines"), || {
            self.log_lines().len() >= count
        });
        let lines = self.log_lines();
        assert_eq!(lines.len(), count, "{lines:#?}");
        lines
    }

    /// Returns the standard error and output of the process.
    pub fn stderr(&self) -> String {
        let bytes = std::fs::read(self.directory.path().join("stderr")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        let heir = self
            .heir
            .map(|heir| heir.as_raw_nonzero().get().unsigned_abs());
        heir.unwrap_or_else(|| self.child.id())
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        let pid = self.heir.unwrap_or_else(|| Pid::from_child(&self.child));
        kill_process(pid, signal).unwrap();
    }

    /// Starts a proxy with the command that `program` returns for its directory, and waits until it
    /// serves.
    #[track_caller]
    pub fn started_as(settings: &Settings, program: &dyn Fn(&Path) -> Command) -> Proxy {
        let directory = tempfile::Builder::new().prefix("weir-test-").tempdir();
        let directory = directory.unwrap();
        let peer = Peer::Weir;
        peer.write(settings, directory.path());
        let proxy = Proxy {
            child: spawn(&mut program(directory.path()), directory.path()),
            heir: None,
            settings: settings.clone(),
            directory,
            peer,
        };
        proxy.wait_until_ready();
        proxy
    }

    /// Writes new settings without notifying the process.
    pub fn rewrite(&mut self, settings: Settings) {
        self.peer.write(&settings, self.directory.path());
        self.settings = settings;
    }

    /// Returns the id of the process that serves the admin interface.
    #[track_caller]
    pub fn serving_pid(&self) -> u32 {
        let pid = self.status()["node"]["pid"].as_u64();
        u32::try_from(pid.expect("a process")).unwrap()
    }

    /// Starts an upgrade and waits until the new process has taken over.
    #[track_caller]
    pub fn upgrade(&mut self) {
        let before = self.pid();
        self.signal(Signal::USR2);
        let mut serving = before;
        eventually("another process has taken over", || {
            serving = self.serving_pid();
            serving != before
        });
        self.heir = Pid::from_raw(serving.cast_signed());
        wait_until_not_accepting(before);
    }

    /// Starts a process that takes over, waits until it has, and returns the previous one.
    #[track_caller]
    pub fn take_over(&mut self) -> Child {
        let mut command = self.peer.command(self.directory.path());
        let child = spawn(command.arg("--takeover"), self.directory.path());
        let (old_pid, pid) = (self.pid(), child.id());
        let before = std::mem::replace(&mut self.child, child);
        self.heir = None;
        eventually("the other process has taken over", || {
            self.serving_pid() == pid
        });
        wait_until_not_accepting(old_pid);
        before
    }

    /// Writes new settings and asks for a reload; returns once every worker serves them.
    #[track_caller]
    pub fn reload(&mut self, settings: Settings) {
        let before = self.epoch().expect("no reload is in progress");
        self.peer.write(&settings, self.directory.path());
        self.settings = settings;
        self.signal(Signal::HUP);
        eventually("a newer epoch on every worker", || {
            self.epoch() > Some(before)
        });
        self.wait_until_ready();
    }

    /// Replaces the file by any text and requests a reload, which may be rejected.
    pub fn reload_text(&self, text: &str) {
        std::fs::write(self.directory.path().join("weir.toml"), text).unwrap();
        self.signal(Signal::HUP);
    }

    /// Returns the configuration file as text, for a test to modify.
    pub fn text(&self) -> String {
        self.settings.toml(self.directory.path())
    }

    /// Waits for the process to exit by itself.
    #[track_caller]
    pub fn wait_for_exit(&mut self, deadline: Duration) -> ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(
                start.elapsed() < deadline,
                "still running; it said: {}",
                self.stderr()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the process still runs.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        match self.peer {
            // nginx's worker is a separate process that only the master can stop.
            Peer::Nginx => self.signal(Signal::TERM),
            Peer::Haproxy | Peer::Weir => drop(self.child.kill()),
        }
        if let Some(heir) = self.heir {
            let _ = kill_process(heir, Signal::KILL);
        }
        let _ = self.child.wait();
        let said = self.stderr();
        if std::thread::panicking() {
            eprintln!("--- log of the proxy ---\n{said}----------------------");
        } else {
            let injected = said.matches("WEIR_PANIC_ON").count();
            assert!(
                said.matches("panicked at").count() == injected,
                "the proxy panicked: {said}"
            );
        }
    }
}
