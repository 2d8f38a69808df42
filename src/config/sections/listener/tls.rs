//! `[listener.tls]`: TLS with clients.

use std::sync::Arc;

use weir_base::time::ticks::Timeout;

use super::{ListenerConfig, Protocol};
use crate::reader::fields::SECOND;
use crate::reader::macros::section;
use crate::reader::text::checked;
use crate::reader::units::Complaint;
use crate::sections::certificate::certificate_name;
use crate::sections::tls::{ClientAuth, ClientAuthMode, TlsVersion, server_name};

section! {
    /// TLS with the clients of this listener. Without this section an http listener is unencrypted,
    /// and a tcp listener passes TLS through.
    pub struct ListenerTls {
        /// The lowest version that is accepted.
        min_version: TlsVersion = TlsVersion::Tls12;
        /// Protocols that are offered to the clients (ALPN), the preferred one first. The default
        /// is "h2" and "http/1.1" for an http listener, "postgresql" for one of that protocol, and
        /// none for others.
        alpn: Vec<Arc<str>>, as protocol_name, distinct 8, like ["h2", "http/1.1"];
        /// The only certificates that this listener uses, like crt-list in HAProxy; the first is
        /// the default. None is ordered for its sites. Without this key, it uses all certificates.
        certificates: Vec<ListenerCertificate>, distinct 100000, like [{ name = "site" }];
        /// Clients that ask for no name, or for an unknown one, get the certificate for this name.
        /// The default is the first certificate.
        default_certificate: Option<Arc<str>>, as server_name, like "www.example.org";
        /// Reject clients that ask for no name, or for an unknown one.
        strict_sni: bool = false;
        /// Let clients resume a session without verifying the certificate again. This works on
        /// every listener with the same settings, after a reload, and on all nodes of a cluster.
        /// With [cluster], sessions of TLS 1.2 are not resumed.
        session_tickets: bool = true;
        /// Maximum time for the handshake.
        handshake_timeout: Timeout = (10 * SECOND).into();
        client_auth: Option<ClientAuth>;
    }
}

section! {
    /// A certificate of a listener.
    pub struct ListenerCertificate (inline) {
        /// The name of a [[certificate]].
        name: Arc<str>, as certificate_name, like "site";
        /// Hosts that get it, even if another certificate has their names, or this one has not; "*"
        /// stands for the default.
        hosts: Vec<Arc<str>>, as server_name, distinct 4096, like ["shop.example.org"];
    }
}

/// Checks the name of a protocol (RFC 7301).
fn protocol_name(text: &str) -> Result<Arc<str>, Complaint> {
    let fix = "write for example \"http/1.1\"";
    checked(
        text,
        (1..=255).contains(&text.len()),
        "is not the name of a protocol",
        fix,
    )
}

/// Sets the protocols that a listener offers over TLS (ALPN), if none are configured.
pub(super) fn complete(listener: &mut ListenerConfig) {
    if let Some(tls) = &mut listener.tls
        && tls.alpn.is_empty()
    {
        tls.alpn = match listener.protocol {
            Protocol::Http => vec!["h2".into(), "http/1.1".into()],
            Protocol::Postgresql => vec!["postgresql".into()],
            Protocol::Mqtt | Protocol::Tcp | Protocol::Udp => Vec::new(),
        };
    }
}

impl ListenerConfig {
    /// Reports whether this listener can respond to ACME HTTP challenges without a redirect.
    #[must_use]
    pub fn serves_http_challenges(&self) -> bool {
        self.protocol == Protocol::Http && self.tls.is_none()
    }

    /// Reports whether this listener can respond to ACME challenges over TLS.
    #[must_use]
    pub fn serves_tls_challenges(&self) -> bool {
        self.protocol == Protocol::Http
            && self.tls.as_ref().is_some_and(|tls| {
                let auth = tls.client_auth.as_ref();
                auth.is_none_or(|auth| auth.mode != ClientAuthMode::Required)
            })
    }
}
