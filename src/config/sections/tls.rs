//! The TLS settings that listeners, sites and groups have in common: versions and `client_auth`.

use std::path::PathBuf;
use std::sync::Arc;

use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::{checked, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;

choices! {
    pub enum TlsVersion {
        /// TLS 1.2, with ECDHE and AEAD only.
        Tls12 = "1.2",
        /// TLS 1.3.
        Tls13 = "1.3",
    }
}

choices! {
    /// Whether clients must have a certificate.
    pub enum ClientAuthMode {
        /// A client without a valid certificate is rejected.
        Required = "required",
        /// A client may have no certificate, but one with an invalid certificate is rejected.
        Optional = "optional",
        /// Every client is admitted. An invalid certificate counts as none: routes and backends do
        /// not see it.
        Requested = "requested",
    }
}

choices! {
    /// A part of a client's certificate.
    pub enum CertificateField {
        /// Its subject as in RFC 4514, such as "CN=billing,O=Example".
        Subject = "subject",
        /// Its SHA-256 digest: 64 hexadecimal digits in lower case.
        Fingerprint = "fingerprint",
    }
}

section! {
    /// Certificates of clients (mTLS), verified before a request is read. When these settings or
    /// files change, the clients of open connections are verified again. An http connection ends
    /// with its next request, which gets 421 if the client is no longer accepted. The tcp
    /// connections and WebSockets of such a client are reset at once.
    pub struct ClientAuth {
        /// Whether a client needs a valid certificate.
        mode: ClientAuthMode = ClientAuthMode::Required;
        /// PEM file with the CAs that issue the certificates of clients.
        ca_file: Option<PathBuf>, like "/etc/weir/clients.pem";
        /// Instead of ca_file: the CA certificates themselves, as PEM.
        ca: Option<Arc<str>>, as pem_ca_bundle, like "${file:/etc/weir/clients.pem}";
        /// PEM file with the revocation lists of all these CAs. When a list has expired,
        /// the clients of its CA are rejected; weir warns before that.
        crl_file: Option<PathBuf>, like "/etc/weir/clients.crl";
        /// Send the certificate to the backend in the header Client-Cert (RFC 9440). Such a header
        /// from the client is always removed.
        forward: bool = true;
    }
    then check_client_auth
}

fn check_client_auth(_: &mut ClientAuth, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if keys.get("ca_file").or(keys.get("ca")).is_none() {
        let fix = "add ca_file = \"/etc/weir/clients.pem\"";
        reader.missing(keys.place, "ca_file", fix);
    }
    reject_both("ca", "ca_file", keys, reader);
}

pub(super) fn reject_both(text: &str, file: &str, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(written) = keys.get(text)
        && keys.get(file).is_some()
    {
        let what = format!("cannot be combined with {file}");
        reader.error(written.place, what, "remove one of the two");
    }
}

/// Checks a PEM certificate. It is visible to anyone who can read the configuration, so it must not
/// contain a private key.
pub(super) fn pem_certificate(text: &str) -> Result<Arc<str>, Complaint> {
    if text.contains("PRIVATE KEY-----") {
        return reject("contains a private key", "move that into private_key");
    }
    if text.contains("-----BEGIN CERTIFICATE-----") {
        Ok(text.into())
    } else {
        reject(
            "is not a certificate in PEM",
            "write \"${file:/etc/weir/site.pem}\"",
        )
    }
}

pub(super) fn pem_ca_bundle(text: &str) -> Result<Arc<str>, Complaint> {
    if text.contains("PRIVATE KEY-----") {
        return reject("contains a private key", "remove that");
    }
    pem_certificate(text)
}

pub(super) fn server_name(text: &str) -> Result<Arc<str>, Complaint> {
    let is_sound = (1..=253).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.*:".contains(&byte));
    let fix = "write for example \"www.example.org\"";
    checked(
        &text.to_ascii_lowercase(),
        is_sound,
        "is not a host name",
        fix,
    )
}
