//! Starts the log thread with the configured outputs: access log and trace spans.

use std::io;

use tokio::sync::mpsc;
use weir_access_log::{LogHandle, LogOutputs, SpanTarget};
use weir_base::limits::SPANS_WAITING_MAX;
use weir_config::Config;
use weir_control::interfaces::collector::SpanExporter;
use weir_telemetry::access_log::AccessLogSender;

/// The parts of logging that are running.
pub(super) struct Logs {
    pub(super) handle: LogHandle,
    /// One sender per worker.
    pub(super) senders: Vec<AccessLogSender>,
    /// The exporter that sends spans to the collector.
    pub(super) collecting: Option<SpanExporter>,
    /// One of this many new traces is recorded.
    pub(super) traces: Option<u32>,
}

/// Opens the configured logs and starts the thread. It runs without logs, too, because a reload or
/// a new site may bring one.
pub(super) fn start(config: &Config, workers: usize) -> io::Result<Logs> {
    let tracing = config.tracing.as_ref();
    let (batches, spans) = mpsc::channel(SPANS_WAITING_MAX);
    let wanted = LogOutputs {
        lines: config.access_log.as_ref().map(Into::into),
        spans: tracing.map(|tracing| SpanTarget {
            service: tracing.service.to_string(),
            batches,
        }),
        site_directory: config.log.site_directory.clone(),
    };
    let (handle, senders) = weir_access_log::start(wanted, workers)?;
    Ok(Logs {
        collecting: tracing.map(|tracing| SpanExporter {
            url: tracing.otlp.clone(),
            ca_file: tracing.ca_file.clone(),
            batches: spans,
            stats: handle.stats().clone(),
        }),
        handle,
        senders,
        traces: tracing.map(|tracing| tracing.sample),
    })
}
