//! Sends spans to a trace collector: OTLP over HTTP in JSON, one POST for each batch.
//!
//! It runs on the control thread. A batch that the collector does not accept in time is dropped
//! and counted, not retried: traces do not justify a queue that grows while the collector is
//! unavailable.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Request, header};
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;
use weir_access_log::{OutageLog, SpanBatch};
use weir_config::HttpUrl;
use weir_telemetry::stats::LogStats;

use super::connector::{RequestError, UrlConnector};

/// Time limit for one batch.
const WITHIN: Duration = Duration::from_secs(10);

/// The collector and the spans to send.
pub struct SpanExporter {
    pub url: HttpUrl,
    pub ca_file: Option<PathBuf>,
    /// Batches to send.
    pub batches: Receiver<SpanBatch>,
    /// Counters of sent and dropped spans.
    pub stats: Arc<LogStats>,
}

/// Sends batches until every sender is dropped.
pub(crate) async fn collect(mut collecting: SpanExporter) {
    let mut outages = OutageLog::default();
    let mut connector = UrlConnector::new(collecting.ca_file);
    while let Some(batch) = collecting.batches.recv().await {
        let spans = batch.spans;
        let sent = timeout(WITHIN, post(&mut connector, &collecting.url, batch.body));
        let problem = match sent.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("timed out".to_owned()),
        };
        let to = &*collecting.url.authority;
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

async fn post(
    connector: &mut UrlConnector,
    url: &HttpUrl,
    body: Vec<u8>,
) -> Result<(), RequestError> {
    let request = Request::post(&*url.path)
        .header(header::HOST, &*url.authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "close")
        .body(Body::from(body))?;
    let mut connection = connector.connect(url).await?;
    let status = connection.send(request).await?.status();
    if status.is_success() {
        Ok(())
    } else {
        Err(format!("status {}", status.as_u16()).into())
    }
}
