//! The TLS part of the ACME protocol (RFC 8555): requests for certificates, and responses to the
//! challenges by which a CA verifies that a name points to this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use rcgen::{
    CertificateParams, CustomExtension, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};

use crate::server::provider;

/// The ALPN protocol that a CA uses to request a challenge certificate (RFC 8737).
pub(crate) const CHALLENGE_PROTOCOL: &[u8] = b"acme-tls/1";

/// The path of the response to a challenge over HTTP, up to the token.
const CHALLENGE_PATH: &[u8] = b"/.well-known/acme-challenge/";

/// A challenge to prove that a name leads to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    pub name: Arc<str>,
    /// Identifies the challenge.
    pub token: Arc<str>,
    /// The response that the CA expects.
    pub response: Arc<str>,
}

/// The open challenges. Each is served over HTTP and over TLS.
#[derive(Debug, Default)]
pub struct Challenges {
    all: Vec<Challenge>,
    certificates: BTreeMap<Arc<str>, Arc<CertifiedKey>>,
}

/// Compares the challenges without their certificates, which are random.
impl PartialEq for Challenges {
    fn eq(&self, other: &Challenges) -> bool {
        self.all == other.all
    }
}

impl Eq for Challenges {}

impl Challenges {
    /// Prepares the responses.
    #[must_use]
    pub fn new(all: Vec<Challenge>) -> Challenges {
        let certificates = all.iter().filter_map(|challenge| {
            let certificate = certificate_for(challenge).ok()?;
            Some((Arc::clone(&challenge.name), Arc::new(certificate)))
        });
        Challenges {
            certificates: certificates.collect(),
            all,
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the response to a request for this path, if the path belongs to an open challenge.
    #[must_use]
    pub fn response(&self, path: &[u8]) -> Option<&str> {
        let token = path.strip_prefix(CHALLENGE_PATH)?;
        let mut all = self.all.iter();
        let challenge = all.find(|challenge| challenge.token.as_bytes() == token)?;
        Some(&challenge.response)
    }

    /// Returns the certificate that serves the challenge for a name.
    pub(crate) fn certificate(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        self.certificates.get(name).cloned()
    }
}

/// Reports whether the client is a CA requesting a challenge certificate.
pub(crate) fn is_challenge(hello: &ClientHello<'_>) -> bool {
    let protocols = hello.alpn();
    protocols.is_some_and(|mut protocols| protocols.any(|name| name == CHALLENGE_PROTOCOL))
}

/// Creates the certificate for a challenge. It is self-signed and contains a digest of the
/// response.
fn certificate_for(challenge: &Challenge) -> Result<CertifiedKey, String> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())?;
    let mut params =
        CertificateParams::new([challenge.name.to_string()]).map_err(|error| error.to_string())?;
    let digest = Sha256::digest(challenge.response.as_bytes());
    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
    let certificate = params
        .self_signed(&key)
        .map_err(|error| error.to_string())?;
    let key = provider()
        .key_provider
        .load_private_key(PrivatePkcs8KeyDer::from(key.serialize_der()).into())
        .map_err(|error| error.to_string())?;
    // `CertifiedKey::from_der` would reject the critical extension that contains the digest.
    Ok(CertifiedKey::new(vec![certificate.der().clone()], key))
}

/// Creates an ECDSA key (P-256, the fastest) for a certificate; returns it as PEM.
///
/// # Errors
/// If there is no randomness.
pub fn new_private_key() -> Result<String, String> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())?;
    Ok(key.serialize_pem())
}

/// Returns a request for a certificate with these names (PKCS #10, DER), signed with the private
/// key.
///
/// # Errors
///
/// If the key cannot be read, or a name is invalid.
pub fn certificate_request(names: &[Arc<str>], private_key: &str) -> Result<Vec<u8>, String> {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).map_err(|error| error.to_string())?;
    params.distinguished_name = DistinguishedName::new();
    let key = KeyPair::from_pem(private_key).map_err(|error| error.to_string())?;
    let request = params
        .serialize_request(&key)
        .map_err(|error| error.to_string())?;
    Ok(request.der().to_vec())
}
