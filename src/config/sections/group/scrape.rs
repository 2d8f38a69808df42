//! `[group.scrape]`: load figures from the metrics endpoints of backends.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::reader::fields::{DAY, MILLISECOND, SECOND};
use crate::reader::macros::{section, strings};
use crate::reader::secrets::sensitive::Sensitive;
use crate::reader::text::{checked, request_path};
use crate::reader::units::Complaint;

section! {
    /// Scrapes backend metrics in the Prometheus text format, for /v1/monitor and the policies. Use
    /// "none" for a metric that does not exist.
    pub struct Scrape {
        /// The path of the metrics.
        path: Sensitive = "/metrics".into(), as request_path;
        /// Port of the metrics. Default: the backend's port.
        port: Option<u16>, in 1..=u16::MAX, like 9100;
        /// Time between two scrapes of a backend.
        interval: Duration = 5 * SECOND, in 100 * MILLISECOND..=DAY;
        /// Timeout of a scrape. Default: the interval.
        timeout: Duration = interval;
        /// The metric of requests in flight, a gauge.
        active: Option<Metric>, like "http_requests_in_flight";
        /// The metric of the maximum number of concurrent requests, a gauge.
        capacity: Option<Metric>, like "http_requests_max";
        /// The metric of CPU time: seconds (a counter) or a share from 0 to 1.
        cpu: Option<Metric> = Some(Metric("process_cpu_seconds_total".into()));
        /// The metric of memory: bytes, or a share.
        memory: Option<Metric> = Some(Metric("process_resident_memory_bytes".into()));
        /// The metric of response times: a histogram or a summary in seconds.
        latency: Option<Metric>, like "http_request_duration_seconds";
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metric(Arc<str>);

impl Deref for Metric {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

strings! {
    Metric, or "none": metric, |metric| metric.to_string(), Metric::default();
}

fn metric(text: &str) -> Result<Metric, Complaint> {
    let sound = !text.is_empty()
        && !text.starts_with(|first: char| first.is_ascii_digit())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_:".contains(&byte));
    let fix = "write a name without labels, such as \"http_requests_in_flight\", or \"none\"";
    checked(text, sound, "is not a valid metric name", fix).map(Metric)
}
