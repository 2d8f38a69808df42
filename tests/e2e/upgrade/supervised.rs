//! Notifications to a supervisor, received on a socket in place of systemd's.

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::{PATIENCE, Proxy, Settings, Upstream};

/// The socket that weir sends its status to.
struct Supervisor {
    messages: mpsc::Receiver<Vec<String>>,
    directory: tempfile::TempDir,
}

impl Supervisor {
    fn new() -> Supervisor {
        let directory = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(directory.path().join("notify")).unwrap();
        // Like systemd, it reads all the time. The socket takes only ten messages, and then blocks
        // the sender.
        let (sender, messages) = mpsc::channel();
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length) = socket.recv(&mut buffer) {
                let text = std::str::from_utf8(&buffer[..length]).unwrap();
                _ = sender.send(text.lines().map(str::to_owned).collect());
            }
        });
        Supervisor {
            messages,
            directory,
        }
    }

    /// Starts weir under this supervisor, with a watchdog interval if `watchdog` is given.
    fn start(&self, settings: &Settings, watchdog: Option<Duration>) -> Proxy {
        let notify = self.directory.path().join("notify");
        Proxy::started_as(settings, &move |directory: &Path| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
            command
                .arg("run")
                .arg("-c")
                .arg(directory.join("weir.toml"));
            command.env("NOTIFY_SOCKET", &notify);
            if let Some(watchdog) = watchdog {
                command.env("WATCHDOG_USEC", watchdog.as_micros().to_string());
            }
            command
        })
    }

    /// Returns the lines of the next message.
    fn next(&self) -> Vec<String> {
        self.messages
            .recv_timeout(PATIENCE)
            .expect("a message in time")
    }

    /// Discards all messages received so far.
    fn forget(&self) {
        while self.messages.try_recv().is_ok() {}
    }
}

#[test]
fn supervisor_is_notified_of_start_reload_upgrade_and_stop() {
    let supervisor = Supervisor::new();
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream]);
    let mut proxy = supervisor.start(&settings, None);
    assert_eq!(supervisor.next(), ["READY=1", "STATUS=serving, epoch 1"]);

    proxy.signal(Signal::HUP);
    let reloading = supervisor.next();
    assert_eq!(reloading[0], "RELOADING=1");
    let monotonic = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let told: i64 = reloading[1]
        .strip_prefix("MONOTONIC_USEC=")
        .unwrap()
        .parse()
        .unwrap();
    let now = monotonic.tv_sec * 1_000_000 + monotonic.tv_nsec / 1000;
    assert!((now - 60_000_000..=now).contains(&told), "{told} at {now}");
    assert_eq!(supervisor.next()[0], "READY=1");
    proxy.reload_text("nonsense");
    assert_eq!(supervisor.next()[0], "RELOADING=1");
    assert_eq!(
        supervisor.next()[0],
        "READY=1",
        "the old configuration serves"
    );

    let first = proxy.pid();
    proxy.rewrite(settings);
    proxy.upgrade();
    assert_ne!(proxy.pid(), first);
    assert_eq!(supervisor.next(), [format!("MAINPID={}", proxy.pid())]);
    assert_eq!(supervisor.next()[0], "READY=1");
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));

    proxy.signal(Signal::TERM);
    assert_eq!(
        supervisor.next()[0],
        "STOPPING=1",
        "the first process must not report its own stop"
    );
}

#[test]
fn watchdog_messages_continue_after_an_upgrade() {
    let limit = Duration::from_millis(1500);
    let supervisor = Supervisor::new();
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let mut proxy = supervisor.start(&settings, Some(limit));
    let signs = || {
        // Discards messages that are already queued, so that only those sent from now on count.
        let start = Instant::now();
        supervisor.forget();
        let mut signs = 0;
        while signs < 4 {
            if supervisor.next() == ["WATCHDOG=1"] {
                signs += 1;
            }
        }
        // On a busy machine the messages may be late, but they keep coming, and not all at once.
        assert!(start.elapsed() > limit / 3, "{:?}", start.elapsed());
    };
    signs();
    proxy.upgrade();
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
    signs();
}
