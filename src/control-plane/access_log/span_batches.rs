//! Collects spans for the trace collector. A batch is sent when it is full or one second old. The
//! log thread never waits for the collector: while the queue is full, batches are dropped and
//! counted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Sender;
use weir_base::limits::SPANS_BATCH_BYTES;
use weir_telemetry::access_log::AccessRecord;
use weir_telemetry::access_log::frame::RecordStrings;
use weir_telemetry::access_log::names::LogNames;
use weir_telemetry::spans;
use weir_telemetry::stats::LogStats;

/// Age at which a batch is sent although it is not full.
const AGE: Duration = Duration::from_secs(1);

/// A batch of spans, ready to be sent.
#[derive(Debug)]
pub struct SpanBatch {
    /// OTLP in JSON.
    pub body: Vec<u8>,
    /// Number of spans.
    pub spans: u64,
}

/// Destination of span batches.
#[derive(Clone, Debug)]
pub struct SpanTarget {
    /// Service name of the spans.
    pub service: String,
    /// Queue to the task that sends batches to the collector.
    pub batches: Sender<SpanBatch>,
}

pub(super) struct SpanBatches {
    target: SpanTarget,
    body: Vec<u8>,
    spans: u64,
    began: Instant,
    stats: Arc<LogStats>,
}

impl SpanBatches {
    pub(super) fn new(target: SpanTarget, stats: Arc<LogStats>) -> SpanBatches {
        SpanBatches {
            target,
            body: Vec::new(),
            spans: 0,
            began: Instant::now(),
            stats,
        }
    }

    pub(super) fn add(
        &mut self,
        names: &LogNames,
        record: &AccessRecord,
        strings: &RecordStrings<'_>,
    ) {
        if self.spans == 0 {
            self.body = spans::begin(&self.target.service, env!("CARGO_PKG_VERSION"));
            self.began = Instant::now();
        }
        self.spans += spans::write(&mut self.body, names, record, strings);
        if self.body.len() >= SPANS_BATCH_BYTES {
            self.send();
        }
    }

    /// Sends the batch if it is old enough.
    pub(super) fn send_when_due(&mut self) {
        if self.began.elapsed() >= AGE {
            self.send();
        }
    }

    pub(super) fn send(&mut self) {
        let spans = std::mem::take(&mut self.spans);
        if spans == 0 {
            return;
        }
        let mut body = std::mem::take(&mut self.body);
        // Remove the comma after the last span.
        body.pop();
        body.extend_from_slice(spans::END);
        if self
            .target
            .batches
            .try_send(SpanBatch { body, spans })
            .is_err()
        {
            self.stats.spans_dropped.add(spans);
        }
    }
}
