//! `[tracing]`: the export of traces.

use std::path::PathBuf;
use std::sync::Arc;

use crate::reader::address::HttpUrl;
use crate::reader::macros::section;

section! {
    /// Tracing: weir continues or starts a `traceparent` (W3C) and forwards it. Without this
    /// section the header is forwarded unchanged.
    pub struct Tracing {
        /// The collector that receives spans, by OTLP over HTTP or HTTPS in JSON.
        otlp: HttpUrl, like "http://127.0.0.1:4318/v1/traces";
        /// PEM file with the CA certificates for a collector with https. Default: those that the
        /// system trusts.
        ca_file: Option<PathBuf>, like "/etc/weir/ca.pem";
        /// Record one in this many of the traces that weir starts. If a request already belongs to
        /// a trace, its sender decides whether that is recorded. On a listener with trusted_proxies
        /// only these proxies decide; of the traces that other clients want recorded, one in this
        /// many is.
        sample: u32 = 100, in 1..=1_000_000_000;
        /// Service name in the traces.
        service: Arc<str> = "weir".into();
    }
}
