//! Proxies as child processes.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The longest that any step may take on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A process that is killed when this is dropped.
pub struct Running(Child);

impl Running {
    /// Starts a proxy and waits until it listens. `context` is shown if it does not.
    pub fn start(
        mut command: Command,
        listen: SocketAddr,
        directory: &Path,
        context: &str,
    ) -> Running {
        let log = directory.join("stderr");
        command
            .current_dir(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap());
        let child = command.spawn();
        let mut running = Running(child.unwrap_or_else(|error| panic!("{command:?}: {error}")));
        let start = Instant::now();
        while TcpStream::connect(listen).is_err() {
            assert!(
                running.0.try_wait().unwrap().is_none() && start.elapsed() < PATIENCE,
                "{context}\n{command:?} does not listen:\n{}",
                fs::read_to_string(&log).unwrap()
            );
            thread::sleep(Duration::from_millis(2));
        }
        running
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command for the binary that `variable` specifies, or else for `default`.
pub fn binary(variable: &str, default: &str) -> Command {
    Command::new(std::env::var_os(variable).unwrap_or_else(|| default.into()))
}
