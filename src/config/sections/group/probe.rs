//! `[group.probe]`: requests that ask backends for their load.

use std::time::Duration;

use crate::reader::fields::MILLISECOND;
use crate::reader::macros::section;
use crate::reader::secrets::sensitive::Sensitive;
use crate::reader::text::request_path;

section! {
    /// Load probes, for policy = "adaptive": they query the total requests in flight of a backend,
    /// which a single node of many cannot see. A probe is a GET of `path`; the backend reports its
    /// load in an ORCA header, "endpoint-load-metrics: TEXT
    /// named_metrics.requests_in_flight=7,named_metrics.latency_ms=31" (or JSON), or in such a line
    /// in the body. The policy uses the reports if less than a 25th of the requests in flight are
    /// this node's own. Otherwise, and without reports, it uses what the node itself sees, which is
    /// more current.
    pub struct LoadProbe {
        /// The path of the probe request.
        path: Sensitive = "/load".into(), as request_path;
        /// Port for the probes. Default: the backend's port.
        port: Option<u16>, in 1..=u16::MAX, like 9100;
        /// Number of probes for each request of this node.
        rate: f64 = 3.0, in 0.01..=10.0;
        /// Maximum number of probes per second, all backends of the group together.
        rate_max: u32 = 2000, in 1..=20_000;
        /// Timeout of a probe.
        timeout: Duration = 100 * MILLISECOND;
    }
}
