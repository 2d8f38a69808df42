//! Sends spans to a trace collector: OTLP over HTTP in JSON, one POST for each batch.
//!
//! It runs on the control thread. A batch that the collector does not accept in time is dropped
//! and counted, not retried: traces do not justify a queue that grows while the collector is
//! unavailable.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Request, header};
use tokio::net::TcpStream;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;
use weir_access_log::{OutageLog, SpanBatch};
use weir_host::http_client::HttpConnection;
use weir_telemetry::stats::LogStats;

/// Time limit for one batch.
const WITHIN: Duration = Duration::from_secs(10);

/// The collector and the spans to send.
pub struct SpanExporter {
    /// Host and port of the collector.
    pub authority: String,
    /// The path of the request.
    pub path: String,
    /// Batches to send.
    pub batches: Receiver<SpanBatch>,
    /// Counters of sent and dropped spans.
    pub stats: Arc<LogStats>,
}

/// Sends batches until every sender is dropped.
pub(crate) async fn collect(mut collecting: SpanExporter) {
    let mut outages = OutageLog::default();
    while let Some(batch) = collecting.batches.recv().await {
        let spans = batch.spans;
        let sent = timeout(
            WITHIN,
            post(&collecting.authority, &collecting.path, batch.body),
        );
        let problem = match sent.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("timed out".to_owned()),
        };
        let to = &collecting.authority;
        match problem {
            None => {
                collecting.stats.spans_exported.add(spans);
                if outages.succeeded() {
                    tracing::info!(collector = to, "trace collector reachable again");
                }
            }
            Some(problem) => {
                collecting.stats.spans_rejected.add(spans);
                if outages.failed(Instant::now()) {
                    tracing::warn!(collector = to, problem, spans, "trace spans dropped");
                }
            }
        }
    }
}

async fn post(authority: &str, path: &str, body: Vec<u8>) -> Result<(), Box<dyn Error>> {
    let stream = TcpStream::connect(authority).await?;
    let request = Request::post(path)
        .header(header::HOST, authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "close")
        .body(Body::from(body))?;
    let mut connection = HttpConnection::http1(stream).await?;
    let status = connection.send(request).await?.status();
    if status.is_success() {
        Ok(())
    } else {
        Err(format!("status {}", status.as_u16()).into())
    }
}
