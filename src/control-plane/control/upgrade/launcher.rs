//! Starts the new process of an upgrade.
//!
//! A process inherits the priority of the thread that starts it, and needs a privilege to raise it.
//! The priority of the control thread is too low for workers, so another thread does this.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;

use weir_runtime::cpu::control_cpu;
use weir_runtime::process::user::Permission;

use super::channel::UpgradeChannel;

/// The environment variable that declares standard input to be the channel.
pub(super) const VARIABLE: &str = "WEIR_TAKEOVER";

/// The value of [`VARIABLE`] if standard input is the channel.
pub(super) const STDIN: &str = "stdin";

/// The variable with the id of the process that a supervisor expects keep-alives from. It is
/// removed from the environment of the new process, which has another id.
const WATCHDOG_PID: &str = "WATCHDOG_PID";

/// The thread that starts new processes. It ends when this handle is dropped.
pub struct Launcher {
    requests: mpsc::Sender<()>,
    started: mpsc::Receiver<io::Result<(Child, UpgradeChannel)>>,
}

impl Launcher {
    /// Starts the thread, with the priority of the calling one.
    ///
    /// # Errors
    /// If the process is out of threads.
    pub fn start() -> io::Result<Launcher> {
        let (requests, requested) = mpsc::channel();
        let (reply, started) = mpsc::channel();
        let thread = thread::Builder::new().name("weir-launcher".to_owned());
        thread.spawn(move || while requested.recv().is_ok() && reply.send(spawn()).is_ok() {})?;
        Ok(Launcher { requests, started })
    }

    /// Starts the program again with the same arguments. The executable is looked up by the name in
    /// the first argument, so that a replaced file or link takes effect.
    ///
    /// # Errors
    /// If it cannot be started.
    pub(crate) fn launch(&self) -> io::Result<(Child, UpgradeChannel)> {
        self.requests.send(()).map_err(io::Error::other)?;
        self.started.recv().map_err(io::Error::other)?
    }
}

fn spawn() -> io::Result<(Child, UpgradeChannel)> {
    let mut words = std::env::args_os();
    let program: OsString = words.next().unwrap_or_else(|| "weir".into());
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new(&program);
    command
        .args(words)
        .env(VARIABLE, STDIN)
        .env_remove(WATCHDOG_PID)
        .stdin(Stdio::from(OwnedFd::from(theirs)));
    let child = control_cpu::unpinned(|| command.spawn()).map_err(|error| {
        let error = Permission::Execute.explain(error);
        let text = format!("{} cannot be started: {error}", program.display());
        io::Error::new(error.kind(), text)
    })?;
    Ok((child, UpgradeChannel::new(ours)))
}
