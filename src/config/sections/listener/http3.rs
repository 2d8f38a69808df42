//! HTTP/3 with the clients of a listener.

use super::ListenerConfig;
use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::value::Value;

section! {
    /// HTTP/3. With this section, a listener with TLS also accepts QUIC on the UDP ports of its
    /// addresses; `http3 = {}` is enough. Firewalls must let these ports in, and the kernel should
    /// permit socket buffers of 4 MiB (`weir check --machine`).
    #[derive(Copy)]
    pub struct Http3 {
        /// Maximum number of requests in progress on one connection; the client holds further ones
        /// back.
        concurrent_streams_max: u32 = 100, in 1..=10_000;
        /// The flow-control window of a connection: the bytes of all request bodies that a client
        /// may send before the backends have read them. It grows while bodies are taken as fast as
        /// they come, and to make room beside uploads that are not read.
        connection_window: Bytes = Bytes(MIB), in 64 * KIB..=64 * MIB;
        /// The part of that window that one request may use. An upload moves at most this much in
        /// each round trip, and a stalled upload holds at most this much memory.
        stream_window: Bytes = Bytes(2 * MIB), in 16 * KIB..=16 * MIB;
        /// The algorithm that adapts the sending rate to the network.
        congestion_control: CongestionControl = CongestionControl::Tolerant;
        /// The Alt-Svc header, from which browsers learn of HTTP/3. It replaces that of a backend,
        /// and remove_header does not remove it. With "off", that of the backend passes.
        alt_svc: AltSvc = AltSvc::H3;
    }
}

choices! {
    pub enum CongestionControl {
        /// Cubic, but it ignores up to 2 % of lost packets while no queue builds up on the path.
        Tolerant = "tolerant",
        /// Slow down after every lost packet, as TCP does by default on Linux.
        Cubic = "cubic",
    }
}

choices! {
    pub enum AltSvc {
        /// Announce HTTP/3; clients remember it for a day.
        H3 = "h3",
        /// Make clients forget the announcement. Use it for a day before you remove the section.
        Clear = "clear",
        /// Add no header, for example because a DNS record of type HTTPS announces HTTP/3.
        Off = "off",
    }
}

impl Http3 {
    /// Returns the value of Alt-Svc (RFC 7838) for a listener with this public port.
    #[must_use]
    pub fn alt_svc_value(&self, port: u16) -> Option<Box<str>> {
        match self.alt_svc {
            AltSvc::H3 => Some(format!("h3=\":{port}\"; ma=86400").into()),
            AltSvc::Clear => Some("clear".into()),
            AltSvc::Off => None,
        }
    }
}

/// Checks that nothing else in a listener rules out HTTP/3.
pub(super) fn check(listener: &ListenerConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    // The check of a udp listener rejects the section.
    if listener.http3.is_none() || listener.protocol.is_udp() {
        return;
    }
    let Some(written) = keys.get("http3") else {
        return;
    };
    let has_unix_socket = listener
        .addresses
        .iter()
        .any(|address| address.socket_addr().is_none());
    let (what, fix) = if listener.protocol.is_relayed() {
        (
            "does not apply to a tcp listener",
            "remove it, or write protocol = \"http\"",
        )
    } else if listener.tls.is_none() {
        ("needs TLS", "add [listener.tls], or remove it")
    } else if has_unix_socket {
        (
            "needs a UDP port, which a unix socket does not have",
            "move the unix socket to a listener of its own",
        )
    } else if !listener.proxy_protocol_from.is_empty() {
        (
            "cannot be used with proxy_protocol_from: QUIC has no PROXY header",
            "remove one of them; the proxy in front can offer HTTP/3 itself",
        )
    } else if listener.share_port {
        (
            "cannot be used with share_port: packets would reach the wrong process",
            "remove one of them; an upgrade needs no share_port",
        )
    } else {
        return;
    };
    reader.error(written.place, what, fix);
}
