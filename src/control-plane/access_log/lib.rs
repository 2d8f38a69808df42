//! The log thread: takes records out of every worker's ring, formats them and appends them to a
//! file or to standard output, or sends each as a datagram. It also makes the spans of
//! traces from the same records.
//!
//! It polls instead of being woken, because a wake-up per record would cost a worker more than the
//! record itself. The pause between polls depends on how full the rings are, within the two bounds
//! below. The log thread never blocks a worker: while a disk is full or slow, records are lost and
//! counted, and the process keeps serving. If a log cannot be reopened, the old file stays in use.

mod datagrams;
mod outage_log;
mod record_outputs;
mod sink;
mod site_files;
mod span_batches;
mod switch;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver as Commands, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use rtrb::RingBuffer;
use weir_base::limits::LOG_RING_BYTES;
use weir_config::AccessLogFormat;
use weir_telemetry::access_log::format::LineFormat;
use weir_telemetry::access_log::frame::RecordReader;
use weir_telemetry::access_log::names::LogNames;
use weir_telemetry::access_log::{AccessLogSender, SenderSettings};
use weir_telemetry::stats::LogStats;

pub use self::outage_log::OutageLog;
use self::record_outputs::{OpenLines, RecordOutputs};
pub use self::sink::{LogTarget, Syslog};
pub use self::site_files::SiteLogs;
pub use self::span_batches::{SpanBatch, SpanTarget};
pub use self::switch::AccessLogSwitch;

/// Shortest and longest pause between two polls. If load rises suddenly, the rings must not
/// overflow during the longest pause. The shortest one keeps batches large enough for efficient
/// writes.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Maximum number of batches written at shutdown. The rings hold less than this, even as JSON with
/// every byte escaped. The bound matters only if a worker is still running.
const FINAL_BATCHES_MAX: usize = 4096;

enum WriterCommand {
    Finish,
    Reopen,
    /// Replaces the access log.
    Replace(Option<Box<OpenLines>>),
    /// Wakes the thread, because sites have other logs.
    Update,
}

/// A handle to the log thread.
pub struct LogHandle {
    commands: Arc<SyncSender<WriterCommand>>,
    finished: Commands<()>,
    names: Arc<ArcSwap<LogNames>>,
    site_logs: Arc<ArcSwap<SiteLogs>>,
    stats: Arc<LogStats>,
    switch: AccessLogSwitch,
}

impl LogHandle {
    /// Reopens the log files by name, for log rotation.
    pub fn reopen(&self) {
        // A full queue already contains a request to reopen.
        let _ = self.commands.try_send(WriterCommand::Reopen);
    }

    /// Replaces the names of listeners, groups and backends. Call it before publishing a table that
    /// needs new ones.
    pub fn rename(&self, names: LogNames) {
        self.names.store(Arc::new(names));
    }

    /// Replaces the files of sites. Call it before publishing a table that needs new ones.
    pub fn set_site_logs(&self, logs: SiteLogs) {
        if **self.site_logs.load() != logs {
            self.site_logs.store(Arc::new(logs));
            // If the queue is full, the thread is about to wake up anyway.
            let _ = self.commands.try_send(WriterCommand::Update);
        }
    }

    /// Returns the switch that shows and replaces the settings of the access log.
    #[must_use]
    pub fn switch(&self) -> AccessLogSwitch {
        self.switch.clone()
    }

    /// Returns the counters of written and lost records.
    #[must_use]
    pub fn stats(&self) -> &Arc<LogStats> {
        &self.stats
    }

    /// Writes the remaining records and stops the thread. Gives up after `within`, so that a dead
    /// disk cannot delay process exit. Returns whether everything was handled.
    #[must_use]
    pub fn finish(self, within: Duration) -> bool {
        let _ = self.commands.try_send(WriterCommand::Finish);
        // Dropping the sender also stops the thread, in case the queue was full.
        drop(self.commands);
        self.finished.recv_timeout(within) != Err(RecvTimeoutError::Timeout)
    }
}

/// Outputs of the log thread.
#[derive(Clone, Debug, Default)]
pub struct LogOutputs {
    pub lines: Option<AccessLogOutput>,
    pub spans: Option<SpanTarget>,
    /// The directory of the access logs of sites.
    pub site_directory: PathBuf,
}

/// Settings of the access log.
#[derive(Clone, Debug)]
pub struct AccessLogOutput {
    pub target: LogTarget,
    pub format: LineFormat,
    /// One in `sample` successful requests is logged, and every failed one.
    pub sample: u32,
}

/// Returns the format of lines for a word in the configuration.
#[must_use]
pub fn line_format(format: AccessLogFormat) -> LineFormat {
    match format {
        AccessLogFormat::Combined => LineFormat::Combined,
        AccessLogFormat::Httplog => LineFormat::Httplog,
        AccessLogFormat::Json => LineFormat::Json,
    }
}

/// Opens the configured outputs and starts the log thread. Returns one sender per worker, in the
/// order of the workers.
///
/// # Errors
/// When a target cannot be opened or the thread cannot be started; the message names it.
pub fn start(wanted: LogOutputs, workers: usize) -> io::Result<(LogHandle, Vec<AccessLogSender>)> {
    let stats = Arc::new(LogStats::default());
    let lines = wanted.lines.as_ref();
    let sample = lines.map(|lines| lines.sample);
    let captured = lines.map(AccessLogOutput::captured).unwrap_or_default();
    let settings = Arc::<SenderSettings>::default();
    let (senders, readers): (Vec<_>, Vec<_>) = (0..workers)
        .map(|_| RingBuffer::new(LOG_RING_BYTES))
        .map(|(producer, consumer)| {
            let sender = AccessLogSender::new(producer, sample).with_captured(captured.clone());
            (
                sender.following(Arc::clone(&settings)),
                RecordReader::new(consumer),
            )
        })
        .unzip();
    let (commands, receiver) = sync_channel(4);
    let commands = Arc::new(commands);
    let switch = AccessLogSwitch {
        commands: Arc::downgrade(&commands),
        senders: settings,
        output: Arc::new(ArcSwapOption::from_pointee(wanted.lines.clone())),
        stats: Arc::clone(&stats),
    };
    let (done, finished) = sync_channel(1);
    let names = Arc::new(ArcSwap::from_pointee(LogNames::default()));
    let site_logs = Arc::new(ArcSwap::from_pointee(SiteLogs::default()));
    let mut log = LogThread {
        readers,
        outputs: RecordOutputs::open(wanted, &stats)?,
        names: Arc::clone(&names),
        site_logs: Arc::clone(&site_logs),
        stats: Arc::clone(&stats),
    };
    std::thread::Builder::new()
        .name("weir-log".into())
        .spawn(move || {
            log.run(&receiver);
            let _ = done.try_send(());
        })?;
    Ok((
        LogHandle {
            commands,
            finished,
            names,
            site_logs,
            stats,
            switch,
        },
        senders,
    ))
}

struct LogThread {
    readers: Vec<RecordReader>,
    names: Arc<ArcSwap<LogNames>>,
    site_logs: Arc<ArcSwap<SiteLogs>>,
    outputs: RecordOutputs,
    stats: Arc<LogStats>,
}

impl LogThread {
    fn run(&mut self, commands: &Commands<WriterCommand>) {
        let mut pause = PAUSE_MAX;
        loop {
            let command = if self.outputs.is_empty() {
                commands.recv().map_err(|_| RecvTimeoutError::Disconnected)
            } else {
                commands.recv_timeout(pause)
            };
            match command {
                Ok(WriterCommand::Update) => self.poll(usize::MAX),
                Ok(WriterCommand::Reopen) => {
                    self.poll(usize::MAX);
                    self.outputs.reopen();
                }
                Ok(WriterCommand::Replace(lines)) => {
                    if self.outputs.lines.is_some() {
                        self.poll(FINAL_BATCHES_MAX);
                    }
                    self.outputs.lines = lines.map(|lines| *lines);
                }
                Ok(WriterCommand::Finish) | Err(RecvTimeoutError::Disconnected) => {
                    self.poll(FINAL_BATCHES_MAX);
                    self.outputs.finish();
                    return;
                }
                Err(RecvTimeoutError::Timeout) => {
                    pause = next_pause(pause, self.fullest_percent());
                    self.poll(usize::MAX);
                }
            }
        }
    }

    fn fullest_percent(&self) -> usize {
        self.readers
            .iter()
            .map(|reader| {
                let (waiting, capacity) = reader.fill();
                waiting * 100 / capacity
            })
            .max()
            .unwrap_or(0)
    }

    /// Writes the records of all rings, one ring after the other. Stops early after `batches_max`
    /// full batches; the remaining records stay in their rings.
    fn poll(&mut self, batches_max: usize) {
        self.outputs.update(&self.site_logs.load());
        let names = self.names.load_full();
        let mut batches = 0;
        for index in 0..self.readers.len() {
            while batches < batches_max && self.fill_batch(index, &names) {
                self.outputs.write();
                batches += 1;
            }
        }
        self.outputs.write();
        self.outputs.send_spans();
    }

    /// Reads one ring until the batch is full or the ring is empty. Returns whether the batch is
    /// full.
    fn fill_batch(&mut self, reader: usize, names: &LogNames) -> bool {
        let outputs = &mut self.outputs;
        let unreadable =
            self.readers[reader].drain(|record, strings| outputs.add(names, record, strings));
        if unreadable > 0 {
            self.stats.lost.add(unreadable as u64);
            tracing::error!(worker = reader, unreadable, "access log records unreadable");
        }
        self.outputs.is_full()
    }
}

fn next_pause(pause: Duration, fullest_percent: usize) -> Duration {
    let next = match fullest_percent {
        0..=8 => pause * 2,
        9..=25 => pause,
        _ => pause / 2,
    };
    next.clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests;
