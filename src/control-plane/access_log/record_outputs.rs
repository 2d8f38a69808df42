//! Converts each record to the configured outputs: a log line, and spans.

use std::io;
use std::sync::Arc;

use weir_base::limits::LOG_BATCH_BYTES;
use weir_telemetry::access_log::batch::Batch;
use weir_telemetry::access_log::format::LineWriter;
use weir_telemetry::access_log::frame::RecordStrings;
use weir_telemetry::access_log::names::LogNames;
use weir_telemetry::access_log::{AccessRecord, SiteLog};
use weir_telemetry::stats::LogStats;

use super::sink::Sink;
use super::site_files::{SiteFiles, SiteLogs};
use super::span_batches::SpanBatches;
use super::{AccessLogOutput, LogOutputs};

/// Formats the lines of the access log, and writes them.
pub(super) struct OpenLines {
    writer: LineWriter,
    sink: Sink,
}

pub(super) fn open_lines(lines: &AccessLogOutput, stats: &Arc<LogStats>) -> io::Result<OpenLines> {
    let sink = Sink::open(&lines.target, Arc::clone(stats)).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("access log {}: {error}", lines.target),
        )
    })?;
    let writer = LineWriter::new(lines.format.clone());
    Ok(OpenLines { writer, sink })
}

pub(super) struct RecordOutputs {
    pub(super) lines: Option<OpenLines>,
    batch: Batch,
    site_files: SiteFiles,
    spans: Option<SpanBatches>,
    stats: Arc<LogStats>,
}

impl RecordOutputs {
    pub(super) fn open(wanted: LogOutputs, stats: &Arc<LogStats>) -> io::Result<RecordOutputs> {
        let mut outputs = RecordOutputs {
            lines: None,
            batch: Batch::new(LOG_BATCH_BYTES + LOG_BATCH_BYTES / 4),
            site_files: SiteFiles::new(&wanted.site_directory, stats),
            spans: None,
            stats: Arc::clone(stats),
        };
        if let Some(lines) = &wanted.lines {
            outputs.lines = Some(open_lines(lines, stats)?);
        }
        outputs.spans = wanted
            .spans
            .map(|target| SpanBatches::new(target, Arc::clone(stats)));
        Ok(outputs)
    }

    /// Reports whether there is no output, so that no record can arrive.
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_none() && self.spans.is_none() && self.site_files.is_empty()
    }

    /// Opens the logs of sites that are new, and closes those that are no longer used.
    pub(super) fn update(&mut self, logs: &Arc<SiteLogs>) {
        self.site_files.update(logs);
    }

    /// Adds a record to the configured outputs. Returns false when the batch of lines is full.
    #[inline]
    pub(super) fn add(
        &mut self,
        names: &LogNames,
        record: &AccessRecord,
        strings: &RecordStrings<'_>,
    ) -> bool {
        let is_written = match record.readers.log {
            // A site that was removed before the request ended has no file any more.
            SiteLog::Own(site) => self.site_files.add(site, names, record, strings),
            SiteLog::Shared | SiteLog::Off => false,
        };
        if record.readers.line && !is_written {
            match &mut self.lines {
                Some(lines) => lines.writer.write(&mut self.batch, names, record, strings),
                None => self.stats.lost.inc(),
            }
        }
        if record.readers.spans
            && let Some(spans) = &mut self.spans
        {
            spans.add(names, record, strings);
        }
        !self.is_full()
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch.bytes().len() >= LOG_BATCH_BYTES
    }

    /// Writes the collected lines.
    pub(super) fn write(&mut self) {
        if let Some(lines) = &mut self.lines {
            lines.sink.write(&mut self.batch);
        }
        self.site_files.write();
    }

    /// Sends the collected spans if it is time.
    pub(super) fn send_spans(&mut self) {
        if let Some(spans) = &mut self.spans {
            spans.send_when_due();
        }
    }

    pub(super) fn reopen(&mut self) {
        if let Some(lines) = &mut self.lines {
            lines.sink.reopen();
        }
        self.site_files.reopen();
    }

    /// Sends the remaining spans before the thread stops.
    pub(super) fn finish(&mut self) {
        if let Some(spans) = &mut self.spans {
            spans.send();
        }
    }
}
