//! The admin interface, and the address for heartbeats.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use crate::reader::address::listen;
use crate::reader::fields::Secret;
use crate::reader::macros::{choices, one_of, section};
use crate::reader::problem::Reader;
use crate::reader::text::{host, refuse, token};
use crate::reader::units::Refusal;
use crate::reader::value::Value;

section! {
    /// The admin interface: the dashboard at /, /metrics, /ready, and the API under /v1. Without
    /// this section there is no admin interface.
    pub struct Admin {
        /// A unix socket that only the owner of the process (and root) may use. Default:
        /// /run/weir/admin.sock, or for a user other than root and outside of systemd,
        /// $XDG_RUNTIME_DIR/weir/admin.sock. Of several nodes on a machine, the first one gets the
        /// default socket.
        unix: Option<PathBuf>, like "/run/weir/admin.sock";
        /// A TCP address, which a browser needs. Everything under /v1 requires a token there, even
        /// on loopback.
        address: Option<SocketAddr>, as tcp_address, like "127.0.0.1:9901";
        token: Option<TokenSource>;
        /// Host names by which browsers and scrapers reach the admin interface. IP addresses and
        /// localhost always work. Requests for any other name are rejected, to prevent DNS
        /// rebinding.
        host_names: Vec<Arc<str>>, as host, like ["weir1.example.org"];
        /// An address for supervisors and Prometheus. It serves only /live, /ready and /metrics,
        /// without a token.
        health_address: Option<SocketAddr>, like "127.0.0.1:9903";
        /// Detail of the backend metrics in /metrics. With "backend" and ten thousand backends, the
        /// page has a size of 23 MB.
        metrics_detail: MetricsDetail = MetricsDetail::Backend;
    }
}

/// Checks a TCP address. A path, which other programs and weir ctl take in its place, has a key of
/// its own.
fn tcp_address(text: &str) -> Result<SocketAddr, Refusal> {
    let path = text.strip_prefix("unix:").unwrap_or(text);
    if path.starts_with('/') {
        refuse("is a unix socket", format!("write unix = {path:?} instead"))
    } else {
        listen(text)
    }
}

one_of! {
    /// The source of the admin token.
    #[derive(Eq)]
    pub enum TokenSource {
        /// The token itself: 16 to 512 visible ASCII characters. Without a token weir generates one
        /// at each start and writes it to /run/weir/ADDRESS.token, where weir ctl finds it.
        Text(Secret) = "token", as token, like "a-long-random-text";
        /// Instead of token: a file with the token in its first line.
        File(PathBuf) = "token_file", like "/etc/weir/token";
    }
}

choices! {
    /// The granularity of metrics about backends.
    pub enum MetricsDetail {
        /// One series per backend.
        Backend = "backend",
        /// Sums per group.
        Group = "group",
        /// No metrics about backends.
        Listener = "listener",
    }
}

section! {
    /// Heartbeats from backends by UDP: one JSON object per datagram, with the same fields as POST
    /// /v1/heartbeat of the admin interface. Required: server_id, incarnation (rises with each
    /// start), sequence (rises with each report), active (requests in flight). Optional: node (the
    /// node that gets the heartbeat), group, address, capacity (requests the backend can handle at
    /// once), latency_ms, cpu and memory (shares from 0 to 1), sent_ms (since 1970), healthy
    /// (false: send no traffic). incarnation may be a counter that rises by at most 1000 at once,
    /// or a time that is not in the future. A backend at its capacity gets no new requests, even if
    /// its load comes from elsewhere. In a cluster, each backend reports to one node, which informs
    /// all others.
    pub struct HeartbeatConfig {
        /// The address to listen on.
        udp: SocketAddr, like "127.0.0.1:9902";
        /// Each backend signs its heartbeats with its own key, which is derived from this secret;
        /// docs/changes.md shows how. Signed heartbeats need group, node and sent_ms, and clocks
        /// that agree within 5 s.
        secret: Option<Secret>, as token, like "what-openssl-rand--hex-32-prints";
        /// Accept heartbeats without signatures. Everyone who can send to this address (on
        /// 127.0.0.1, every user of the machine) can then take backends out of service.
        allow_unsigned: bool = false;
    }
    then check_heartbeat
}

fn check_heartbeat(heartbeat: &mut HeartbeatConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    match (keys.get("secret"), keys.get("udp")) {
        (None, Some(udp)) if !heartbeat.allow_unsigned => reader.error(
            udp.place,
            "without a secret, whoever can send to this address can take backends out of service",
            "add a secret from `openssl rand -hex 32`, or allow_unsigned = true",
        ),
        (Some(secret), _) if heartbeat.allow_unsigned => {
            let fix = "remove one of them";
            reader.error(secret.place, "contradicts allow_unsigned", fix);
        }
        _ => {}
    }
}
