//! The certificates of all runs. Every persona has one of its own, so that the table notices
//! if a backend gets that of another client.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ServerConfig};
use weir_fixtures::certificates::{Ca, Issued, key_ed25519, rustls, self_signed_ed25519};
use weir_tls::{
    CaBundle, Certificate, CertificateOrigin, CertificateSet, CertificateSource, Revocations,
    SharedTls, TlsFiles,
};

use super::personas::{HONEST, HOSTILE, Persona};

/// The issuer of a client's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Issuer {
    First,
    Second,
    /// The first CA, which has revoked it.
    Revoked,
    Itself,
}

pub(super) struct Certificates {
    /// The files of weir: `/First.pem`, `/First.crl`, the same for `Second`, and `/backends.pem`.
    pub(super) files: SharedTls,
    clients: BTreeMap<&'static str, (ClientConfig, Option<Issued>)>,
    backends: ServerConfig,
}

pub(super) static CERTIFICATES: LazyLock<Certificates> = LazyLock::new(Certificates::new);

const REVOKED_SERIAL: &[u8] = &[7];

impl Certificates {
    fn new() -> Certificates {
        let servers = Ca::new();
        let first = Ca::new();
        let second = Ca::new();
        let server = servers.issue_ed25519(&["a.test", "b.test", "192.0.2.1", "app.internal"]);
        let certificate =
            Certificate::from_pem(server.certificate.as_bytes(), server.key.as_bytes());
        let mut files = TlsFiles {
            certificates: CertificateSet::new(vec![CertificateSource {
                place: "a.pem".into(),
                name: None,
                certificate: Some(Arc::new(certificate.unwrap())),
                error: None,
                origin: CertificateOrigin::Configured,
                hosts: Arc::default(),
            }]),
            ..TlsFiles::default()
        };
        for (name, ca) in [
            ("First", &first),
            ("Second", &second),
            ("backends", &servers),
        ] {
            let roots = CaBundle::from_pem(ca.pem.as_bytes()).unwrap();
            files
                .ca_bundles
                .insert(Some(format!("/{name}.pem").into()), roots);
            let list = Revocations::from_pem(ca.revoke(&[REVOKED_SERIAL]).as_bytes());
            files
                .revocations
                .insert(format!("/{name}.crl").into(), list.unwrap());
        }

        let clients = HONEST.iter().chain(&HOSTILE).map(|persona| {
            let issued = persona.certificate.map(|issuer| match issuer {
                Issuer::First => first.issue_ed25519(&["client"]),
                Issuer::Second => second.issue_ed25519(&["client"]),
                Issuer::Revoked => first.issue_for(&["client"], &key_ed25519(), |params| {
                    params.serial_number = Some(REVOKED_SERIAL.to_vec().into());
                }),
                Issuer::Itself => self_signed_ed25519("client"),
            });
            let mut config = if persona.lacks_tls13 {
                servers.clients_of(&[&rustls::version::TLS12])
            } else {
                servers.clients()
            };
            if let Some(issued) = &issued {
                config.client_auth_cert_resolver =
                    servers.clients_with(issued).client_auth_cert_resolver;
            }
            (persona.name, (config, issued))
        });

        let key = PrivateKeyDer::from_pem_slice(server.key.as_bytes()).unwrap();
        let mut backends = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![server.der()], key)
            .unwrap();
        // A session of one run must not be resumed in the next.
        backends.send_tls13_tickets = 0;
        backends.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        Certificates {
            files: SharedTls {
                files: Arc::new(files),
                ..SharedTls::default()
            },
            clients: clients.collect(),
            backends,
        }
    }

    /// Returns the settings of a new client, which resumes its own sessions.
    pub(super) fn client(&self, persona: &Persona) -> ClientConfig {
        let mut config = self.clients[persona.name].0.clone();
        config.resumption = Resumption::in_memory_sessions(32);
        config
    }

    pub(super) fn backend(&self, is_http2: bool) -> Arc<ServerConfig> {
        let mut config = self.backends.clone();
        if is_http2 {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        Arc::new(config)
    }

    /// Returns the certificate of a persona as the header Client-Cert has it.
    pub(super) fn client_cert_header(&self, persona: &Persona) -> Option<String> {
        let issued = self.clients[persona.name].1.as_ref()?;
        Some(format!(":{}:", issued.base64()))
    }
}
