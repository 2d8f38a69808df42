//! The TLS settings of connections to backends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::DefaultTimeProvider;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use sha2::{Digest as _, Sha256};
use weir_config::GroupTls;

use crate::ca_bundles::CaBundle;
use crate::call::{CallSecrets, CallTime};
use crate::certificate::Certificate;
use crate::server::{PROVIDER, provider, versions};
use crate::session::{Session, TlsError};
use crate::verifiers::AlternativeNames;

/// Maximum number of sessions that are remembered for each group, to be resumed.
const SESSIONS_MAX: usize = 1024;

/// The TLS settings of a group, ready for connections to its backends.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
    /// A digest of the settings.
    settings: [u8; 32],
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").finish_non_exhaustive()
    }
}

/// Settings are equal if connections made with one may be used with the other.
impl PartialEq for ClientTls {
    fn eq(&self, other: &ClientTls) -> bool {
        self.settings == other.settings
    }
}

impl Eq for ClientTls {}

/// The name that the certificate of a backend must contain: a host name or an address.
pub type VerifiedName = ServerName<'static>;

impl ClientTls {
    /// Prepares the settings of a group. Without CAs, no backend can be verified, so every
    /// connection fails. CAs and a certificate in the settings themselves take precedence over the
    /// arguments.
    ///
    /// # Panics
    /// If the library supports no version with our algorithms, which a test excludes.
    #[must_use]
    pub fn new(
        options: &GroupTls,
        ca_bundles: Option<&CaBundle>,
        certificate: Option<&Certificate>,
    ) -> ClientTls {
        let mut settings = Sha256::new();
        settings.update(format!("{options:?}"));
        let builder = ClientConfig::builder_with_details(Arc::clone(&PROVIDER), Arc::new(CallTime))
            .with_protocol_versions(versions(options.min_version))
            .expect("each version has cipher suites and groups");
        let roots = match &options.ca {
            Some(text) => CaBundle::from_pem(text.as_bytes()).unwrap_or_default(),
            None => ca_bundles.cloned().unwrap_or_default(),
        };
        let strings = options
            .certificate
            .as_ref()
            .zip(options.private_key.as_ref());
        let own = strings.and_then(|(chain, key)| {
            Certificate::from_pem(chain.as_bytes(), key.0.as_bytes()).ok()
        });
        settings.update(roots.digest());
        let builder = if options.insecure_skip_verify {
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyBackend))
        } else if options.subject_alt_names.is_empty() {
            builder.with_root_certificates(roots.store())
        } else {
            let roots = roots.store();
            let names = options.subject_alt_names.clone();
            let verifier = Arc::new(AlternativeNames { roots, names });
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        };
        let mut config = match own.as_ref().or(certificate) {
            Some(certificate) => {
                settings.update(&certificate.key.cert[0]);
                let key = SingleCertAndKey::from(Arc::clone(&certificate.key));
                builder.with_client_cert_resolver(Arc::new(key))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::in_memory_sessions(SESSIONS_MAX);
        ClientTls {
            config: Arc::new(config),
            settings: settings.finalize().into(),
        }
    }

    /// Lets sessions keep their secrets, so that they can go to another process.
    pub fn keep_secrets(&mut self) {
        let config = Arc::make_mut(&mut self.config);
        config.enable_secret_extraction = true;
        config.key_log = Arc::new(CallSecrets);
    }

    /// Asks the backends to speak this protocol (ALPN).
    #[must_use]
    pub fn with_protocol(&self, protocol: &[u8]) -> ClientTls {
        let mut config = (*self.config).clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        let settings = Sha256::new().chain_update(self.settings);
        ClientTls {
            config: Arc::new(config),
            settings: settings.chain_update(protocol).finalize().into(),
        }
    }

    /// Returns the settings for a connection that is not a [`Session`]. rustls then reads the
    /// system's clock itself.
    #[must_use]
    pub fn config_with_system_time(&self) -> Arc<ClientConfig> {
        let mut config = (*self.config).clone();
        config.time_provider = Arc::new(DefaultTimeProvider);
        Arc::new(config)
    }

    /// Begins a connection to a backend. `now` is the time since 1970.
    ///
    /// # Errors
    /// If no connection can be created.
    pub fn connect(&self, name: VerifiedName, now: Duration) -> Result<Session, TlsError> {
        Session::client(Arc::clone(&self.config), name, now)
    }
}

/// Accepts the certificate of any backend, also one that rustls cannot read, such as those of
/// version 1. The connection is encrypted, but the other end may be anyone. So there is no need to
/// verify that it has the private key of a certificate that it can choose.
#[derive(Debug)]
struct AnyBackend;

impl ServerCertVerifier for AnyBackend {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
