//! TLS without sockets: bytes in, plain bytes and bytes to send out.
#![doc = include_str!("README.md")]

mod acme;
mod authorities;
mod certificate;
mod certificates;
mod client;
mod client_certificate;
mod clock;
mod files;
mod self_signed;
mod server;
mod session;
#[cfg(test)]
mod tests;
mod tickets;
mod verifiers;

pub use acme::{Challenge, Challenges, certificate_request, new_private_key};
pub use authorities::{Authorities, Revocations};
pub use certificate::{Certificate, KeyKind};
pub use certificates::{CertificateOrigin, CertificateSet, CertificateSource};
pub use client::{ClientTls, VerifiedName};
pub use client_certificate::{ClientCertificate, hex};
pub use clock::{now as call_time, set as set_call_time};
pub use files::{SharedTls, TlsFiles};
pub use self_signed::{SelfSigned, self_signed};
pub use server::ServerTls;
pub use session::{HANDSHAKE_BYTES_MAX, Output, PeerMistake, RECORD_BYTES_MAX, Session, TlsError};
pub use tickets::TicketKeys;
