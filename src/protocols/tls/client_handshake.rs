//! The record of a client's handshake, which is the same for TCP and QUIC.
//!
//! Whatever decides about a client reads this record and nothing else. It names the settings that
//! have verified the client, so a verdict never counts for other settings: those of another site,
//! or those that a reload has brought.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::{CommonState, ProtocolVersion};
use weir_base::tls_suite::TlsSuite;
use weir_config::TlsVersion;

use crate::client_certificate::ClientCertificate;
use crate::server::{ServerTls, Verification};

/// The parameters that a client requested and presented in its TLS handshake.
#[derive(Clone, Debug)]
pub struct ClientHandshake {
    server_name: Option<Box<str>>,
    /// The settings with which the handshake began.
    verification: Verification,
    /// True if rustls verifies the certificate during the handshake.
    is_verified_at_once: bool,
    suite: Option<TlsSuite>,
    is_tls13: bool,
    /// The certificate whose key the client has, and those sent with it. They may be invalid.
    chain: Box<[CertificateDer<'static>]>,
    /// The first certificate of `chain`, parsed when it is first needed.
    certificate: OnceLock<Arc<ClientCertificate>>,
    stage: HandshakeStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandshakeStage {
    InProgress,
    Unverified,
    /// These settings were the last to verify the client.
    Verified(Verification, ClientVerdict),
}

/// The result of verifying a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientVerdict {
    /// The client has a valid certificate.
    Authenticated,
    /// The client is accepted without a certificate.
    Anonymous,
    Rejected,
}

impl ClientHandshake {
    pub(crate) fn begin(settings: &ServerTls, server_name: Option<&str>) -> ClientHandshake {
        ClientHandshake {
            server_name: server_name.map(Box::from),
            verification: settings.verification(),
            is_verified_at_once: settings.verifies_in_handshake(),
            suite: None,
            is_tls13: false,
            chain: Box::default(),
            certificate: OnceLock::new(),
            stage: HandshakeStage::InProgress,
        }
    }

    /// Returns the record of a handshake of TLS 1.3 that another process has made. No settings have
    /// verified its `chain` yet.
    #[must_use]
    pub fn carried(server_name: Option<&str>, suite: u16, chain: &[Vec<u8>]) -> ClientHandshake {
        ClientHandshake {
            server_name: server_name.map(Box::from),
            verification: Verification::NONE,
            is_verified_at_once: false,
            suite: TlsSuite::from_number(suite),
            is_tls13: true,
            chain: chain.iter().cloned().map(CertificateDer::from).collect(),
            certificate: OnceLock::new(),
            stage: HandshakeStage::Unverified,
        }
    }

    /// Returns the certificates that the client has sent, which may be invalid.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.chain.iter().map(|certificate| &**certificate)
    }

    /// Takes the results of the handshake, unless it is still in progress.
    pub(crate) fn complete(&mut self, connection: &CommonState) {
        if self.stage != HandshakeStage::InProgress || connection.is_handshaking() {
            return;
        }
        let suite = connection.negotiated_cipher_suite();
        self.suite = suite.and_then(|suite| TlsSuite::from_number(suite.suite().into()));
        self.is_tls13 = connection.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        self.chain = connection.peer_certificates().unwrap_or_default().into();
        self.stage = if self.chain.is_empty() {
            HandshakeStage::Verified(self.verification, ClientVerdict::Anonymous)
        } else if self.is_verified_at_once {
            HandshakeStage::Verified(self.verification, ClientVerdict::Authenticated)
        } else {
            HandshakeStage::Unverified
        };
    }

    /// Verifies the client with these settings, unless they were the last to do so. `now` is the
    /// time since 1970. A client whose handshake is in progress is rejected.
    #[inline]
    pub fn verify(&mut self, settings: &ServerTls, now: Duration) -> ClientVerdict {
        if let Some(verdict) = self.cached_verdict(settings) {
            return verdict;
        }
        if self.stage == HandshakeStage::InProgress {
            return ClientVerdict::Rejected;
        }
        let verdict = settings.verify(&self.chain, now);
        self.stage = HandshakeStage::Verified(settings.verification(), verdict);
        verdict
    }

    /// Returns the verdict of these settings; `None` if they have to verify the client first.
    #[inline]
    #[must_use]
    pub fn cached_verdict(&self, settings: &ServerTls) -> Option<ClientVerdict> {
        match self.stage {
            HandshakeStage::Verified(by, verdict) if by == settings.verification() => Some(verdict),
            _ => None,
        }
    }

    /// Reports whether these settings have accepted the client, and permit its version of TLS.
    #[inline]
    #[must_use]
    pub fn is_accepted_by(&self, settings: &ServerTls) -> bool {
        let verdict = self.cached_verdict(settings);
        verdict.is_some_and(|verdict| verdict != ClientVerdict::Rejected)
            && (self.is_tls13 || settings.min_version() == TlsVersion::Tls12)
    }

    /// Reports whether these settings would ask the client for a certificate, and would do so
    /// differently than its handshake did. The client might then present a different certificate.
    #[inline]
    #[must_use]
    pub fn is_outdated_by(&self, settings: &ServerTls) -> bool {
        settings.asks_for_certificate() && self.verification != settings.verification()
    }

    /// Reports whether the last verification has found a valid certificate.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        matches!(
            self.stage,
            HandshakeStage::Verified(_, ClientVerdict::Authenticated)
        )
    }

    /// Returns the certificate of the client, if the last verification has found it valid.
    #[must_use]
    pub fn certificate(&self) -> Option<&Arc<ClientCertificate>> {
        let first = self.chain.first()?;
        if !self.is_authenticated() {
            return None;
        }
        Some(
            self.certificate
                .get_or_init(|| Arc::new(ClientCertificate::new(first))),
        )
    }

    /// Returns the name that the client asked for, in lower case and without a final dot.
    #[must_use]
    pub fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    /// Returns the version of TLS, as OpenSSL names it.
    #[must_use]
    pub fn version_name(&self) -> &'static str {
        if self.is_tls13 { "TLSv1.3" } else { "TLSv1.2" }
    }

    /// Returns the cipher suite; `None` while the handshake is in progress.
    #[must_use]
    pub fn suite(&self) -> Option<TlsSuite> {
        self.suite
    }
}
