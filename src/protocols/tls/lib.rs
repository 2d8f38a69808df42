//! TLS without sockets: bytes in, plain bytes and bytes to send out.
#![doc = include_str!("README.md")]

mod acme;
mod ca_bundles;
mod call;
mod certificate;
mod certificates;
mod client;
mod client_certificate;
mod client_handshake;
mod files;
mod quic_session;
mod record_layer;
mod self_signed;
mod server;
mod session;
#[cfg(test)]
mod tests;
mod tickets;
mod verifiers;

pub use acme::{Challenge, Challenges, certificate_request, new_private_key};
pub use ca_bundles::{CaBundle, Revocations};
pub use certificate::{Certificate, KeyKind};
pub use certificates::{CertificateOrigin, CertificateSet, CertificateSource};
pub use client::{ClientTls, VerifiedName};
pub use client_certificate::{ClientCertificate, hex};
pub use client_handshake::{ClientHandshake, ClientVerdict};
pub use files::{SharedTls, TlsFiles};
pub use quic_session::QuicSession;
pub use record_layer::{SessionState, TRAFFIC_SECRET_BYTES};
pub use self_signed::{SelfSigned, self_signed, self_signed_until};
pub use server::{ServerTls, Verification};
pub use session::{HANDSHAKE_BYTES_MAX, Output, PeerError, RECORD_BYTES_MAX, Session, TlsError};
pub use tickets::TicketKeys;
