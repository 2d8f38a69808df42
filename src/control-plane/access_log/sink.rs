//! Writes the lines of a batch to their target and counts written and lost lines.

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use weir_config::LogReceiver;
use weir_telemetry::access_log::batch::Batch;
use weir_telemetry::stats::LogStats;

use super::datagrams::Datagrams;
pub use super::datagrams::Syslog;
use crate::outage_log::OutageLog;
use weir_runtime::fs::files::open_log;

/// Destination of the access log.
#[derive(Clone, Debug)]
pub enum LogTarget {
    /// One datagram per line, with a syslog header if one is configured.
    Datagrams(LogReceiver, Option<Syslog>),
    /// Appended to this file; `-` is standard output.
    File(PathBuf),
}

impl fmt::Display for LogTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogTarget::Datagrams(receiver, _) => receiver.fmt(f),
            LogTarget::File(path) => path.display().fmt(f),
        }
    }
}

/// Result of writing a batch.
#[derive(Default)]
pub(super) struct WriteResult {
    /// Lines written completely.
    pub(super) lines: u64,
    /// Bytes written.
    pub(super) bytes: u64,
    /// Lines not written, or only in part.
    pub(super) lost: u64,
    /// Error of the last lost line.
    pub(super) error: Option<io::Error>,
}

enum OpenTarget {
    Datagrams(Datagrams),
    File {
        file: File,
        /// True if the last line in the file is incomplete.
        torn: bool,
    },
}

pub(super) struct Sink {
    target: LogTarget,
    out: OpenTarget,
    outages: OutageLog,
    pub(super) stats: Arc<LogStats>,
}

impl Sink {
    pub(super) fn open(target: &LogTarget, stats: Arc<LogStats>) -> io::Result<Sink> {
        Ok(Sink {
            target: target.clone(),
            out: OpenTarget::open(target)?,
            outages: OutageLog::default(),
            stats,
        })
    }

    /// Writes the lines of the batch, then clears it even if writing failed.
    pub(super) fn write(&mut self, batch: &mut Batch) {
        if batch.lines() == 0 {
            return;
        }
        let written = match &mut self.out {
            OpenTarget::Datagrams(datagrams) => datagrams.write(batch.bytes()),
            OpenTarget::File { file, torn } => append(file, torn, batch),
        };
        batch.clear();
        self.stats.lines.add(written.lines);
        self.stats.bytes.add(written.bytes);
        self.stats.lost.add(written.lost);
        if written.lost > 0 {
            self.stats.write_errors.inc();
            if self.outages.failed(Instant::now()) {
                let error = written.error.map(|error| error.to_string());
                let lost = written.lost;
                tracing::warn!(to = %self.target, error, lost, "cannot write the access log");
            }
        } else if self.outages.succeeded() {
            tracing::info!(
                to = %self.target,
                lost_total = self.stats.lost.read(),
                "access log writable again"
            );
        }
    }

    pub(super) fn reopen(&mut self) {
        match OpenTarget::open(&self.target) {
            Ok(out) => {
                self.out = out;
                tracing::info!(to = %self.target, "access log reopened");
            }
            Err(error) => {
                tracing::error!(to = %self.target, %error, "cannot reopen the access log");
            }
        }
    }
}

impl OpenTarget {
    fn open(target: &LogTarget) -> io::Result<OpenTarget> {
        Ok(match target {
            LogTarget::Datagrams(receiver, syslog) => {
                OpenTarget::Datagrams(Datagrams::open(receiver.clone(), syslog.clone())?)
            }
            LogTarget::File(path) => OpenTarget::File {
                file: open_file(path)?,
                torn: false,
            },
        })
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    if path == Path::new("-") {
        return Ok(File::from(io::stdout().as_fd().try_clone_to_owned()?));
    }
    open_log(path)
}

fn append(file: &mut File, torn: &mut bool, batch: &Batch) -> WriteResult {
    let bytes = batch.bytes();
    if *torn {
        *torn = file.write_all(b"\n").is_err();
    }
    let (written, result) = if *torn {
        (0, Ok(()))
    } else {
        write_most(file, bytes)
    };
    *torn |= written > 0 && bytes[written - 1] != b'\n';
    let lost = lines_in(&bytes[written..]);
    WriteResult {
        lines: batch.lines() - lost,
        bytes: written as u64,
        lost,
        error: result.err(),
    }
}

fn lines_in(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Returns the number of bytes written, and the error that stopped the rest.
fn write_most(file: &mut File, bytes: &[u8]) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < bytes.len() {
        match file.write(&bytes[written..]) {
            Ok(0) => return (written, Err(io::ErrorKind::WriteZero.into())),
            Ok(n) => written += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error)),
        }
    }
    (written, Ok(()))
}
