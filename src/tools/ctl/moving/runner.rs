//! Runs the program of a move, and makes sure that it does not outlive the move.
//!
//! A program that went on copying could overwrite what clients write after a later move. So a move
//! takes two processes: the command, and a copy of it that does the work. Both adopt orphans, and
//! whichever is left ends the program with all that it has started, even after SIGKILL.
//!
//! Rejected: a process group for the program. It could not ask for a password on the terminal, and
//! any of its processes could leave the group.

use std::collections::HashSet;
use std::future::poll_fn;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;
use std::{env, fs, io};

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_child_subreaper,
    set_parent_process_death_signal, wait,
};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Sleep, sleep, timeout};

use crate::complain;

/// Marks the copy that does the work, with the id of the process that has started it.
const PARENT_VARIABLE: &str = "WEIR_MOVE_PARENT";

const POLL_EVERY: Duration = Duration::from_millis(5);

/// Time between SIGTERM and SIGKILL, if the key is still held.
const GRACE: Duration = Duration::from_secs(1);

/// Maximum wait for killed processes. One that belongs to another user may never end.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ProgramRunner {
    runtime: Runtime,
    signals: EndSignals,
}

/// The signals that end a move.
struct EndSignals(Vec<(Signal, unix::Signal)>);

/// The reason why a program has not done its work.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProgramError {
    #[error("the command has failed ({0})")]
    Failed(#[from] io::Error),
    #[error("the move was interrupted")]
    Interrupted,
    #[error("the command was ended, because it took longer than --for")]
    Expired,
    #[error("the command was ended, because the hold was released")]
    Released,
}

impl ProgramRunner {
    pub(super) fn new() -> io::Result<ProgramRunner> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let signals = runtime.block_on(async { EndSignals::listen() })?;
        set_child_subreaper(Some(getpid()))?;
        Ok(ProgramRunner { runtime, signals })
    }

    /// Does the move in a copy of this process, and returns how that has exited. Returns `None` in
    /// the copy, which gets SIGTERM when the original ends.
    pub(super) fn delegate(&mut self) -> io::Result<Option<ExitStatus>> {
        if let Ok(parent) = env::var(PARENT_VARIABLE) {
            set_parent_process_death_signal(Some(Signal::TERM))?;
            if parent.parse() != Ok(Pid::as_raw(getppid())) {
                return Err(io::Error::other(ProgramError::Interrupted));
            }
            // Ctrl-Z must not suspend the copy, or the program could be resumed after its hold. The
            // handler stays, and unlike an ignored signal it is not passed on to the program.
            let _context = self.runtime.enter();
            drop(unix::signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?);
            return Ok(None);
        }
        let mut words = env::args_os();
        let mut copy = Command::new("/proc/self/exe")
            .arg0(words.next().unwrap_or_default())
            .args(words)
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .spawn()?;
        self.runtime.block_on(async {
            let signal = tokio::select! {
                status = exit(&mut copy) => {
                    let status = status?;
                    if status.code().is_none() {
                        end_descendants(Duration::ZERO).await;
                    }
                    return Ok(Some(status));
                }
                signal = self.signals.next() => signal,
            };
            kill_process(Pid::from_child(&copy), Signal::TERM)?;
            // After a second signal, the copy cleans up alone.
            tokio::select! {
                _ = exit(&mut copy) => {}
                _ = self.signals.next() => {}
            }
            // A shell leaves a loop only if the command has died of the signal, and only a new
            // program gets the default action back. Process 1 of a container survives it.
            let number = signal.as_raw();
            let script = format!("kill -{number} $$; exit {}", 128 + number);
            Err(Command::new("/bin/sh").args(["-c", &script]).exec())
        })
    }

    /// Starts a timer.
    pub(super) fn timer(&self, duration: Duration) -> Sleep {
        let _context = self.runtime.enter();
        sleep(duration)
    }

    /// Fails if a signal has arrived.
    pub(super) fn check_signals(&mut self) -> Result<(), ProgramError> {
        let signal = async { timeout(POLL_EVERY, self.signals.next()).await };
        match self.runtime.block_on(signal) {
            Ok(_) => Err(ProgramError::Interrupted),
            Err(_) => Ok(()),
        }
    }

    /// Runs a program until it exits, a signal arrives, or `hold_end` completes. Unless the program
    /// succeeds, none of its processes is left afterwards.
    pub(super) fn run(
        &mut self,
        program: &mut Command,
        hold_end: impl Future<Output = ProgramError>,
    ) -> Result<(), ProgramError> {
        let mut child = program.env_remove(PARENT_VARIABLE).spawn()?;
        let status = self.runtime.block_on(async {
            tokio::select! {
                status = exit(&mut child) => Ok(status?),
                _ = self.signals.next() => Err(ProgramError::Interrupted),
                error = hold_end => Err(error),
            }
        });
        let error = match status {
            // The terminal signals the program too, which may then exit with 0 half-way.
            Ok(status) if status.success() => match self.check_signals() {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            Ok(status) => io::Error::other(status.to_string()).into(),
            Err(error) => error,
        };
        let grace = match error {
            ProgramError::Failed(_) | ProgramError::Interrupted => GRACE,
            ProgramError::Expired | ProgramError::Released => Duration::ZERO,
        };
        self.runtime.block_on(end_descendants(grace));
        Err(error)
    }
}

impl EndSignals {
    /// Leaves out those that the caller ignores, as `nohup` does, except for SIGTERM.
    fn listen() -> io::Result<EndSignals> {
        let ignored = status_field("self", "SigIgn:")
            .and_then(|mask| u64::from_str_radix(&mask, 16).ok())
            .unwrap_or(0);
        let mut streams = Vec::new();
        for signal in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM] {
            let number = signal.as_raw();
            if signal == Signal::TERM || ignored & (1 << (number - 1)) == 0 {
                streams.push((signal, unix::signal(SignalKind::from_raw(number))?));
            }
        }
        Ok(EndSignals(streams))
    }

    async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

async fn exit(child: &mut Child) -> io::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        sleep(POLL_EVERY).await;
    }
}

async fn end_descendants(grace: Duration) {
    if !grace.is_zero() && timeout(grace, signal_all(Signal::TERM)).await.is_ok() {
        return;
    }
    if timeout(KILL_TIMEOUT, signal_all(Signal::KILL))
        .await
        .is_err()
    {
        for child in children() {
            complain(&format!(
                "process {} of the command is still running; end it before the next move",
                child.as_raw_nonzero()
            ));
        }
    }
}

/// Signals each child once, until none is left. The children of one that ends become ours, so a
/// shell ends before its command, and cannot begin the next.
async fn signal_all(signal: Signal) {
    let mut signalled = HashSet::new();
    loop {
        for child in children() {
            if signalled.insert(child) {
                let _ = kill_process(child, signal);
            }
        }
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => sleep(POLL_EVERY).await,
            Err(_) => return,
        }
    }
}

fn children() -> impl Iterator<Item = Pid> {
    let own = std::process::id().to_string();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(move |entry| {
        let name = entry.file_name().into_string().ok()?;
        let process = Pid::from_raw(name.parse().ok()?)?;
        (status_field(&name, "PPid:")? == own).then_some(process)
    })
}

/// Returns a field of `/proc/PROCESS/status`. The name of a process need not be UTF-8.
fn status_field(process: &str, name: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{process}/status")).ok()?;
    String::from_utf8_lossy(&status)
        .lines()
        .find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}
