//! A backend in its own process, so that kill -9 and SIGSTOP behave as in production.
//!
//! The process is this test binary, started as a [`Backend`] through an environment variable. It
//! reads commands from standard input and exits at end of file, so no backend outlives its test. If
//! it received invalid requests, the test fails at its end.

use std::io::{BufRead, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::backend::{Backend, Orders};
use crate::support::port::{Port, listens};
use crate::support::{PATIENCE, eventually_within};

const ADDRESS: &str = "WEIR_FAULT_BACKEND_ADDRESS";
const ID: &str = "WEIR_FAULT_BACKEND_ID";

/// A backend process, running or not.
pub struct Server {
    id: String,
    port: Port,
    running: Mutex<Option<Running>>,
}

struct Running {
    child: Child,
    orders: ChildStdin,
}

impl Server {
    /// Starts a backend on its own port.
    pub fn start(id: &str) -> Server {
        let server = Server {
            id: id.to_owned(),
            port: Port::fresh(),
            running: Mutex::default(),
        };
        server.revive();
        server
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Restarts the backend on the same address unless it is running; returns once it listens.
    pub fn revive(&self) {
        let mut place = self.running.lock().unwrap();
        if place.is_some() {
            return;
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "server::backend_process"])
            .arg("--nocapture")
            .env(ADDRESS, self.address().to_string())
            .env(ID, &self.id)
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        let mut child = command.spawn().unwrap();
        let orders = child.stdin.take().unwrap();
        *place = Some(Running { child, orders });
        // A busy machine starts processes slowly.
        eventually_within(4 * PATIENCE, "the backend listens", || {
            listens(self.address())
        });
    }

    /// Kills the process (kill -9).
    pub fn kill(&self) {
        if let Some(mut running) = self.take() {
            running.child.kill().unwrap();
            running.child.wait().unwrap();
        }
    }

    /// Stops the backend gracefully, as a deploy does.
    pub fn end(&self) {
        if let Some(Running { mut child, orders }) = self.take() {
            drop(orders);
            let status = child.wait().unwrap();
            assert!(status.success(), "{}: {status}", self.id);
        }
    }

    /// Pauses the process (SIGSTOP): the kernel still accepts connections, but no response follows.
    pub fn stop(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process (SIGCONT).
    pub fn go_on(&self) {
        self.signal(Signal::CONT);
    }

    /// Sets the status of all further responses.
    pub fn respond_with(&self, status: u16) {
        self.order(&format!("status {status}"));
    }

    /// Sets the delay of all further responses.
    pub fn take_time(&self, delay: Duration) {
        self.order(&format!("delay {}", delay.as_millis()));
    }

    fn take(&self) -> Option<Running> {
        // The lock is poisoned if starting the backend has panicked. The test has failed then
        // anyway.
        let running = self.running.lock();
        running.unwrap_or_else(PoisonError::into_inner).take()
    }

    fn order(&self, order: &str) {
        let mut place = self.running.lock().unwrap();
        let running = place.as_mut().expect("it runs");
        writeln!(running.orders, "{order}").unwrap();
    }

    fn signal(&self, signal: Signal) {
        let place = self.running.lock().unwrap();
        let running = place.as_ref().expect("it runs");
        kill_process(Pid::from_child(&running.child), signal).unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.kill()
        } else {
            self.end()
        }
    }
}

#[test]
fn backend_process() {
    // Only set when another test starts this one as a backend process.
    let Ok(address) = std::env::var(ADDRESS) else {
        return;
    };
    let id = std::env::var(ID).unwrap();
    let address = address.parse().unwrap();
    let _kept = Port::at(address).expect("its port is reserved");
    let orders = Orders {
        status: AtomicU64::new(200),
        delay: AtomicU64::new(0),
        end: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        scope.spawn(|| obey(&orders));
        Backend::at(address, &id, &orders).run();
    });
}

/// Executes commands until standard input closes, then stops the backend.
fn obey(orders: &Orders) {
    for order in std::io::stdin().lock().lines().map_while(Result::ok) {
        let (what, value) = order.split_once(' ').unwrap();
        let value = value.parse().unwrap();
        match what {
            "status" => orders.status.store(value, Relaxed),
            "delay" => orders.delay.store(value, Relaxed),
            other => panic!("no such order: {other}"),
        }
    }
    orders.end.store(true, Relaxed);
}
