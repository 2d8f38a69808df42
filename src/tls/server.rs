//! The TLS settings of a listener, or of a site.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    ALL_VERSIONS, Error, NamedGroup, ProtocolVersion, ServerConfig, SupportedProtocolVersion, quic,
    version,
};
use sha2::{Digest as _, Sha256};
use weir_base::ticks::Timeout;
use weir_config::{ClientAuth, ClientAuthMode, ListenerTls, TlsVersion};

use crate::acme::CHALLENGE_PROTOCOL;
use crate::authorities::Authorities;
use crate::certificates::Resolver;
use crate::clock::{self, CallTime};
use crate::files::{SharedTls, TlsFiles};
use crate::session::{Session, TlsError};
use crate::tickets::Ticketer;
use crate::verifiers::InvalidAsAbsent;

/// The TLS settings of a listener, ready for its connections.
#[derive(Clone)]
pub struct ServerTls {
    /// `None` if the `ca_file` or `crl_file` of `client_auth` is missing; every connection is then
    /// refused.
    config: Option<Arc<ServerConfig>>,
    /// Verifies the certificates of clients, if they are asked for one.
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// Maximum duration of a handshake.
    pub handshake_timeout: Timeout,
    /// Identifies the settings by which client certificates are verified; `None` if clients are not
    /// asked for a certificate.
    pub verification: Option<[u8; 32]>,
    /// True if clients must have certificates.
    pub requires_certificate: bool,
    /// True if backends get the certificates of clients.
    pub forwards_certificate: bool,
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
        let (files, own) = (&shared.files, &options.certificates);
        let own = (!own.is_empty()).then(|| files.certificates.subset(own));
        let certificates = own.as_ref().unwrap_or(&files.certificates);
        settings.update(certificates.digest());
        settings.update(options.min_version.name());
        settings.update(options.default_certificate.as_deref().unwrap_or(""));
        let (mut verifying, mut verification) = (None, [0; 32]);
        let builder = match &options.client_auth {
            None => builder.with_no_client_auth(),
            Some(auth) => match verifier(auth, &shared.files) {
                Some((verifier, digest)) => {
                    verification = digest;
                    verifying = Some(Arc::clone(&verifier));
                    builder.with_client_cert_verifier(match auth.mode {
                        ClientAuthMode::Requested => Arc::new(InvalidAsAbsent(verifier)),
                        ClientAuthMode::Required | ClientAuthMode::Optional => verifier,
                    })
                }
                None => return ServerTls::of(options, None, None, verification),
            },
        };
        let mut config = builder.with_cert_resolver(Arc::new(Resolver {
            certificates: certificates.names.clone(),
            self_signed: match own {
                Some(_) => Arc::default(),
                None => Arc::clone(&files.self_signed),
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
        // A resumed session does not prove that the certificate of the client is still valid.
        if options.session_tickets && options.client_auth.is_none() {
            config.ticketer = Arc::new(Ticketer {
                keys: shared.tickets.clone(),
                settings: settings.finalize().into(),
            });
        } else {
            config.send_tls13_tickets = 0;
        }
        ServerTls::of(options, Some(Arc::new(config)), verifying, verification)
    }

    fn of(
        options: &ListenerTls,
        config: Option<Arc<ServerConfig>>,
        verifier: Option<Arc<dyn ClientCertVerifier>>,
        verification: [u8; 32],
    ) -> ServerTls {
        let auth = options.client_auth.as_ref();
        ServerTls {
            config,
            verifier,
            handshake_timeout: options.handshake_timeout,
            verification: auth.map(|_| verification),
            requires_certificate: auth.is_some_and(|auth| auth.mode == ClientAuthMode::Required),
            forwards_certificate: auth.is_some_and(|auth| auth.forward),
        }
    }

    /// Whether these settings accept the client of an established connection. `now` is the time
    /// since 1970.
    #[must_use]
    pub fn accepts(&self, session: &Session, now: Duration) -> bool {
        let Some(verifier) = &self.verifier else {
            return self.verification.is_none();
        };
        let now = UnixTime::since_unix_epoch(now);
        match session.client_chain() {
            [first, others @ ..] => verifier.verify_client_cert(first, others, now).is_ok(),
            [] => !self.requires_certificate,
        }
    }

    /// Begins a connection from a client.
    ///
    /// # Errors
    /// If clients cannot be authenticated.
    pub fn accept(&self) -> Result<Session, TlsError> {
        Session::server(self.config.clone().ok_or(TlsError::NoAuthorities)?)
    }

    /// Begins the handshake of a client of HTTP/3, with our encoded transport parameters. The time
    /// for each of its steps comes from [`set_call_time`](crate::set_call_time).
    ///
    /// # Errors
    /// If clients cannot be authenticated.
    pub fn accept_quic(&self, parameters: Vec<u8>) -> Result<quic::ServerConnection, TlsError> {
        let shared = self.config.as_deref().ok_or(TlsError::NoAuthorities)?;
        let mut config = shared.clone();
        config.alpn_protocols = vec![b"h3".to_vec()];
        quic::ServerConnection::new(Arc::new(config), quic::Version::V1, parameters)
            .map_err(TlsError::Protocol)
    }
}

/// Returns the verifier of client certificates, and a digest of its settings.
fn verifier(
    auth: &ClientAuth,
    files: &TlsFiles,
) -> Option<(Arc<dyn ClientCertVerifier>, [u8; 32])> {
    let authorities = match &auth.ca {
        Some(text) => Authorities::from_pem(text.as_bytes()).ok()?,
        None => files.authorities.get(&Some(auth.ca_file.clone()?))?.clone(),
    };
    let mut settings = Sha256::new();
    settings.update(auth.mode.name());
    settings.update(authorities.digest());
    let provider = Arc::clone(&PROVIDER);
    let mut builder = WebPkiClientVerifier::builder_with_provider(authorities.store(), provider);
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
    Some((builder.build().ok()?, settings.finalize().into()))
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
    Arc::new(CryptoProvider {
        kx_groups: vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
            p384,
        ],
        ..aws_lc_rs::default_provider()
    })
}

pub(crate) fn provider() -> &'static CryptoProvider {
    &PROVIDER
}

/// P-384 for clients that prefer it to our other groups. rustls itself prefers it to X25519 and
/// P-256: clients that send key shares for these would be asked for another one.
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
        clock::prefers_p384()
    }
}
