//! The TLS settings of a listener, or of a site.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    ALL_VERSIONS, Error, NamedGroup, ProtocolVersion, ServerConfig, SupportedProtocolVersion, quic,
    version,
};
use sha2::{Digest as _, Sha256};
use weir_base::time::ticks::Timeout;
use weir_config::{ClientAuth, ClientAuthMode, ListenerTls, TlsVersion};

use crate::acme::CHALLENGE_PROTOCOL;
use crate::ca_bundles::CaBundle;
use crate::call::{self, CallSecrets, CallTime};
use crate::certificates::Resolver;
use crate::client_handshake::{ClientHandshake, ClientVerdict};
use crate::files::{SharedTls, TlsFiles};
use crate::quic_session::QuicSession;
use crate::session::{Session, TlsError};
use crate::tickets::Ticketer;
use crate::verifiers::VerifyLater;

/// The TLS settings of a listener, ready for its connections.
#[derive(Clone)]
pub struct ServerTls {
    /// `None` if the `ca_file` or `crl_file` of `client_auth` is missing; every connection is then
    /// refused.
    config: Option<Arc<ServerConfig>>,
    /// Verifies the certificates of clients, if they are asked for one.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// `None` if clients are not asked for a certificate.
    mode: Option<ClientAuthMode>,
    verification: Verification,
    min_version: TlsVersion,
    /// Maximum duration of a handshake.
    pub handshake_timeout: Timeout,
    /// True if backends get the certificates of clients.
    pub forwards_certificate: bool,
}

/// A digest of the settings that decide about client certificates: the mode, the CAs and the
/// revocation lists. Settings with the same digest accept the same clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verification([u8; 32]);

impl Verification {
    /// Clients are not asked for a certificate.
    pub(crate) const NONE: Verification = Verification([0; 32]);
    /// A file is missing, so no client is accepted.
    const IMPOSSIBLE: Verification = Verification([0xff; 32]);
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Prepares the settings of a listener. If it cannot authenticate its clients, for lack of a
    /// file, it refuses them all.
    ///
    /// # Panics
    /// If the library supports no version with our algorithms, which a test excludes.
    #[must_use]
    pub fn new(options: &ListenerTls, shared: &SharedTls) -> ServerTls {
        let builder =
            ServerConfig::builder_with_details(Arc::clone(&SERVER_PROVIDER), Arc::new(CallTime))
                .with_protocol_versions(versions(options.min_version))
                .expect("each version has cipher suites and groups");
        let mut settings = Sha256::new();
        let files = &shared.files;
        let names = &options.certificates;
        let own = (!names.is_empty()).then(|| files.certificates.subset(names));
        let certificates = own.as_ref().unwrap_or(&files.certificates);
        settings.update(certificates.digest());
        settings.update(options.min_version.name());
        settings.update(options.default_certificate.as_deref().unwrap_or(""));
        let mut verifying = None;
        let mut verification = Verification::NONE;
        let builder = match &options.client_auth {
            None => builder.with_no_client_auth(),
            Some(auth) => match verifier(auth, &shared.files) {
                Some((verifier, digest)) => {
                    verification = digest;
                    verifying = Some(Arc::clone(&verifier));
                    builder.with_client_cert_verifier(match auth.mode {
                        ClientAuthMode::Requested => Arc::new(VerifyLater(verifier)),
                        ClientAuthMode::Required | ClientAuthMode::Optional => verifier,
                    })
                }
                None => {
                    return ServerTls::from_parts(options, None, None, Verification::IMPOSSIBLE);
                }
            },
        };
        let mut config = builder.with_cert_resolver(Arc::new(Resolver {
            certificates: certificates.names.clone(),
            self_signed: match own {
                Some(_) => Arc::default(),
                None => Arc::clone(&shared.self_signed),
            },
            challenges: Arc::clone(&shared.files.challenges),
            default: options.default_certificate.clone(),
            strict: options.strict_sni,
        }));
        let protocols = options.alpn.iter();
        config.alpn_protocols = protocols.map(|name| name.as_bytes().to_vec()).collect();
        // A server of HTTP/1.1 serves such a client, too (`curl --http1.0`).
        if options.alpn.iter().any(|name| &**name == "http/1.1") {
            config.alpn_protocols.push(b"http/1.0".to_vec());
        }
        // A listener without protocols accepts clients with any protocol. With only the protocol of
        // challenges, it would reject all clients that offer others.
        if !config.alpn_protocols.is_empty() && !shared.files.challenges.is_empty() {
            config.alpn_protocols.push(CHALLENGE_PROTOCOL.to_vec());
        }
        // The session store of rustls has a lock, and is not needed: sessions are resumed by
        // tickets.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if shared.keeps_secrets {
            config.enable_secret_extraction = true;
            config.key_log = Arc::new(CallSecrets);
        }
        // A resumed session does not prove that the certificate of the client is still valid.
        if options.session_tickets && options.client_auth.is_none() {
            config.ticketer = Arc::new(Ticketer {
                keys: shared.tickets.clone(),
                settings: settings.finalize().into(),
            });
        } else {
            config.send_tls13_tickets = 0;
        }
        ServerTls::from_parts(options, Some(Arc::new(config)), verifying, verification)
    }

    fn from_parts(
        options: &ListenerTls,
        config: Option<Arc<ServerConfig>>,
        verifier: Option<Arc<dyn ClientCertVerifier>>,
        verification: Verification,
    ) -> ServerTls {
        let auth = options.client_auth.as_ref();
        ServerTls {
            config,
            verifier,
            mode: auth.map(|auth| auth.mode),
            verification,
            min_version: options.min_version,
            handshake_timeout: options.handshake_timeout,
            forwards_certificate: auth.is_some_and(|auth| auth.forward),
        }
    }

    /// Begins a connection from a client. `server_name` is the name in its ClientHello, by which
    /// these settings were chosen.
    ///
    /// # Errors
    /// If clients cannot be authenticated.
    pub fn accept(&self, server_name: Option<&str>) -> Result<Session, TlsError> {
        let config = self.config.clone().ok_or(TlsError::NoCaBundle)?;
        Session::server(config, ClientHandshake::begin(self, server_name))
    }

    /// Does the same as [`ServerTls::accept`] for a client of HTTP/3, which gets these encoded
    /// transport parameters.
    ///
    /// # Errors
    /// If clients cannot be authenticated.
    pub fn accept_quic(
        &self,
        server_name: Option<&str>,
        parameters: Vec<u8>,
    ) -> Result<QuicSession, TlsError> {
        let shared = self.config.as_deref().ok_or(TlsError::NoCaBundle)?;
        let mut config = shared.clone();
        config.alpn_protocols = vec![b"h3".to_vec()];
        let connection =
            quic::ServerConnection::new(Arc::new(config), quic::Version::V1, parameters)?;
        let handshake = ClientHandshake::begin(self, server_name);
        Ok(QuicSession::new(connection, handshake))
    }

    #[inline]
    #[must_use]
    pub fn verification(&self) -> Verification {
        self.verification
    }

    #[inline]
    #[must_use]
    pub fn asks_for_certificate(&self) -> bool {
        self.mode.is_some()
    }

    /// Reports whether a client that has presented no certificate is accepted.
    #[must_use]
    pub fn accepts_anonymous(&self) -> bool {
        self.verify(&[], Duration::ZERO) != ClientVerdict::Rejected
    }

    #[inline]
    pub(crate) fn min_version(&self) -> TlsVersion {
        self.min_version
    }

    /// Reports whether an invalid certificate ends the handshake.
    pub(crate) fn verifies_in_handshake(&self) -> bool {
        matches!(
            self.mode,
            Some(ClientAuthMode::Required | ClientAuthMode::Optional)
        )
    }

    /// Verifies the certificates that a client has presented. `now` is the time since 1970.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>], now: Duration) -> ClientVerdict {
        let Some(mode) = self.mode else {
            return ClientVerdict::Anonymous;
        };
        let Some(verifier) = &self.verifier else {
            return ClientVerdict::Rejected;
        };
        let now = UnixTime::since_unix_epoch(now);
        if let [first, others @ ..] = chain
            && verifier.verify_client_cert(first, others, now).is_ok()
        {
            return ClientVerdict::Authenticated;
        }
        match mode {
            ClientAuthMode::Requested => ClientVerdict::Anonymous,
            ClientAuthMode::Optional if chain.is_empty() => ClientVerdict::Anonymous,
            ClientAuthMode::Optional | ClientAuthMode::Required => ClientVerdict::Rejected,
        }
    }
}

/// Returns the verifier of client certificates, and a digest of its settings.
fn verifier(
    auth: &ClientAuth,
    files: &TlsFiles,
) -> Option<(Arc<dyn ClientCertVerifier>, Verification)> {
    let ca_bundles = match &auth.ca {
        Some(text) => CaBundle::from_pem(text.as_bytes()).ok()?,
        None => files.ca_bundles.get(&Some(auth.ca_file.clone()?))?.clone(),
    };
    let mut settings = Sha256::new();
    settings.update(auth.mode.name());
    settings.update(ca_bundles.digest());
    let provider = Arc::clone(&PROVIDER);
    let mut builder = WebPkiClientVerifier::builder_with_provider(ca_bundles.store(), provider);
    if let Some(file) = &auth.crl_file {
        let revocations = files.revocations.get(file)?;
        settings.update(revocations.digest());
        builder = builder
            .with_crls(revocations.lists.iter().cloned())
            .only_check_end_entity_revocation()
            .enforce_revocation_expiration();
    }
    if auth.mode != ClientAuthMode::Required {
        builder = builder.allow_unauthenticated();
    }
    let verification = Verification(settings.finalize().into());
    Some((builder.build().ok()?, verification))
}

pub(crate) fn versions(lowest: TlsVersion) -> &'static [&'static SupportedProtocolVersion] {
    static NEWEST: [&SupportedProtocolVersion; 1] = [&version::TLS13];
    match lowest {
        TlsVersion::Tls12 => ALL_VERSIONS,
        TlsVersion::Tls13 => &NEWEST,
    }
}

/// The algorithms of rustls, with our choice of key exchange groups, the preferred ones first.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| provider_with(kx_group::SECP384R1));

/// The same for connections from clients.
static SERVER_PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| provider_with(&PreferredP384));

fn provider_with(p384: &'static dyn SupportedKxGroup) -> Arc<CryptoProvider> {
    let defaults = aws_lc_rs::default_provider();
    // The first random byte of a process takes about 70 ms, in which aws-lc collects CPU jitter.
    // Without this, a worker would draw it in its first handshake, where an error shows again.
    let _ = defaults.secure_random.fill(&mut [0]);
    Arc::new(CryptoProvider {
        kx_groups: vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
            p384,
        ],
        ..defaults
    })
}

pub(crate) fn provider() -> &'static CryptoProvider {
    &PROVIDER
}

/// P-384 for clients that prefer it to our other groups. rustls itself prefers it to X25519 and
/// P-256: clients that send key shares for these would be asked for another key share.
#[derive(Debug)]
struct PreferredP384;

/// Whether a client with these groups, its preferred one first, prefers P-384 to our other groups.
pub(crate) fn prefers_p384(groups: &[NamedGroup]) -> bool {
    let ours = &provider().kx_groups;
    let mut common = groups
        .iter()
        .filter(|group| ours.iter().any(|our| our.name() == **group));
    common.next() == Some(&NamedGroup::secp384r1)
}

impl SupportedKxGroup for PreferredP384 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        kx_group::SECP384R1.start()
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp384r1
    }

    fn usable_for_version(&self, _version: ProtocolVersion) -> bool {
        call::prefers_p384()
    }
}
