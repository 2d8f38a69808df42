//! Sessions against clients of rustls, in memory.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::{TLS12, TLS13};
use rustls::{DigitallySignedStruct, Error, HandshakeKind, SignatureScheme};
use weir_base::tls_suite::TlsSuite;
use weir_config::{ClientAuth, ClientAuthMode, ListenerTls, TlsVersion};
use weir_fixtures::certificates::{
    Ca, CertificateParams, Issued, TlsClient, client, date_time_ymd, key,
};

use super::*;

mod detached;
mod listeners;
mod others;

const NOW: Duration = Duration::from_secs(1_800_000_000);

/// The results of a session.
#[derive(Default)]
struct Collected {
    plain: Vec<u8>,
    records: Vec<u8>,
}

impl Output for Collected {
    fn plain(&mut self, bytes: &[u8]) {
        self.plain.extend_from_slice(bytes);
    }

    fn records(&mut self, room: usize, write: &mut dyn FnMut(&mut [u8]) -> usize) {
        let mut buffer = vec![0; room];
        let count = write(&mut buffer);
        self.records.extend_from_slice(&buffer[..count]);
    }
}

fn read(issued: &Issued) -> Arc<Certificate> {
    let found = Certificate::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes());
    Arc::new(found.unwrap())
}

fn server(issued: &[&Issued], options: &ListenerTls) -> ServerTls {
    ServerTls::new(options, &shared(issued, &Ca::new()))
}

/// Returns files with these certificates, and a client CA in "ca.pem".
fn shared(issued: &[&Issued], clients: &Ca) -> SharedTls {
    let source = |issued: &&Issued| CertificateSource {
        place: "test.pem".into(),
        name: None,
        certificate: Some(read(issued)),
        error: None,
        origin: CertificateOrigin::Configured,
        hosts: Arc::default(),
    };
    let set = CertificateSet::new(issued.iter().map(source).collect());
    let ca_bundles = CaBundle::from_pem(clients.pem.as_bytes()).unwrap();
    let files = TlsFiles {
        certificates: set,
        ca_bundles: [(Some("ca.pem".into()), ca_bundles)].into(),
        ..TlsFiles::default()
    };
    SharedTls {
        files: Arc::new(files),
        ..SharedTls::default()
    }
}

/// Exchanges bytes in pieces of `cut` until neither side has more.
fn settle(client: &mut TlsClient, session: &mut Session, cut: usize) -> Result<Collected, String> {
    let mut collected = Collected::default();
    loop {
        let mut sent = client.output();
        if sent.is_empty() && collected.records.is_empty() {
            return Ok(collected);
        }
        for piece in sent.chunks_mut(cut) {
            let received = session.receive(piece, NOW, &mut collected);
            received.map_err(|error| format!("server: {error}"))?;
        }
        for piece in std::mem::take(&mut collected.records).chunks(cut) {
            let received = client.input(piece);
            let plain = received.map_err(|error| format!("client: {error}"))?;
            assert!(plain.is_empty(), "the session has sent nothing");
        }
    }
}

fn send(session: &mut Session, plain: &[u8]) -> Vec<u8> {
    let mut collected = Collected::default();
    session.send(plain, &mut collected).unwrap();
    collected.records
}

#[test]
fn data_arrives_unchanged_wherever_it_is_cut() {
    let own_ca = Ca::new();
    let server = server(&[&own_ca.issue(&["a.test"])], &ListenerTls::default());
    let long: Vec<u8> = (0..100_000_u32)
        .map(|number| (number % 251) as u8)
        .collect();
    for version in [&TLS12, &TLS13] {
        for cut in [1, 2, 7, 1_000, 16_384, usize::MAX] {
            let mut client = client(own_ca.clients_of(&[version]), "a.test");
            let mut session = server.accept(None).unwrap();
            settle(&mut client, &mut session, cut).unwrap();
            assert!(session.is_established());
            client.write(&long);
            assert_eq!(settle(&mut client, &mut session, cut).unwrap().plain, long);
            let records = send(&mut session, &long);
            let mut received = Vec::new();
            for piece in records.chunks(cut) {
                received.extend(client.input(piece).unwrap());
            }
            assert_eq!(received, long, "{version:?} in pieces of {cut}");
            assert!(!session.is_closed());
            client.connection.send_close_notify();
            settle(&mut client, &mut session, cut).unwrap();
            assert!(session.is_closed());
            // The other direction is still open.
            let records = send(&mut session, b"last");
            assert_eq!(client.input(&records).unwrap(), b"last");
        }
    }
}

/// Returns the server certificate that a client gets when it asks for `name`.
fn served(server: &ServerTls, own_ca: &Ca, name: &str) -> Result<Vec<u8>, String> {
    let mut client = client(own_ca.clients(), name);
    settle(&mut client, &mut server.accept(None).unwrap(), usize::MAX)?;
    let chain = client.connection.peer_certificates().unwrap();
    Ok(chain[0].to_vec())
}

fn der(issued: &Issued) -> Vec<u8> {
    let der = CertificateDer::from_pem_slice(issued.certificate.as_bytes());
    der.unwrap().to_vec()
}

#[test]
fn client_gets_the_certificate_for_the_name_it_asks_for() {
    let own_ca = Ca::new();
    let first = own_ca.issue(&["first.test", "other.test"]);
    let wildcard = own_ca.issue(&["*.wild.test"]);
    let exact = own_ca.issue(&["a.wild.test"]);
    let all = [&first, &wildcard, &exact];
    let relaxed = server(&all, &ListenerTls::default());
    let strict = ListenerTls {
        strict_sni: true,
        ..ListenerTls::default()
    };
    let strict = server(&all, &strict);
    for (name, expected) in [
        ("first.test", &first),
        ("OTHER.test", &first),
        ("b.wild.test", &wildcard),
        ("a.wild.test", &exact),
    ] {
        for server in [&relaxed, &strict] {
            assert_eq!(
                served(server, &own_ca, name).unwrap(),
                der(expected),
                "{name}"
            );
        }
    }
    // A wildcard matches only one label.
    for name in ["a.b.wild.test", "wild.test", "unknown.test"] {
        let rejected = served(&relaxed, &own_ca, name).unwrap_err();
        assert!(
            rejected.contains("not valid for name"),
            "{name}: {rejected}"
        );
        let rejected = served(&strict, &own_ca, name).unwrap_err();
        assert!(
            rejected.contains("no server certificate"),
            "{name}: {rejected}"
        );
    }
}

#[test]
fn default_certificate_is_the_configured_one() {
    let own_ca = Ca::new();
    let (first, second) = (
        own_ca.issue(&["a.test"]),
        own_ca.issue(&["b.test", "127.0.0.1"]),
    );
    let options = ListenerTls {
        default_certificate: Some("b.test".into()),
        ..ListenerTls::default()
    };
    let server = server(&[&first, &second], &options);
    // A client that connects to an address sends no name.
    assert_eq!(served(&server, &own_ca, "127.0.0.1").unwrap(), der(&second));
}

#[test]
fn client_without_ecdsa_gets_the_rsa_certificate_of_the_same_name() {
    let own_ca = Ca::new();
    let (ecdsa, rsa) = (own_ca.issue(&["a.test"]), own_ca.issue_rsa(&["a.test"]));
    let server = server(&[&rsa, &ecdsa], &ListenerTls::default());
    assert_eq!(served(&server, &own_ca, "a.test").unwrap(), der(&ecdsa));
    let mut config = own_ca.clients_of(&[&TLS12]);
    let mut provider = (**config.crypto_provider()).clone();
    let is_rsa = |suite: &rustls::SupportedCipherSuite| format!("{suite:?}").contains("ECDHE_RSA");
    provider.cipher_suites.retain(is_rsa);
    config = own_ca.clients_over(provider, &[&TLS12]);
    let mut client = client(config, "a.test");
    settle(&mut client, &mut server.accept(None).unwrap(), usize::MAX).unwrap();
    assert_eq!(
        client.connection.peer_certificates().unwrap()[0].to_vec(),
        der(&rsa)
    );
}

#[test]
fn expired_certificate_is_used_only_if_there_is_no_other() {
    let own_ca = Ca::new();
    let expired = |names: &[&str]| {
        let end = |params: &mut CertificateParams| params.not_after = date_time_ymd(2021, 1, 1);
        own_ca.issue_for(names, &key(), end)
    };
    let (ecdsa, rsa) = (expired(&["a.test"]), own_ca.issue_rsa(&["a.test"]));
    let (exact, wildcard) = (expired(&["b.wild.test"]), own_ca.issue(&["*.wild.test"]));
    let server = server(&[&ecdsa, &rsa, &exact, &wildcard], &ListenerTls::default());
    for (name, expected) in [("a.test", &rsa), ("b.wild.test", &wildcard)] {
        assert_eq!(served(&server, &own_ca, name).unwrap(), der(expected));
    }
}

#[test]
fn revocation_list_that_cannot_be_applied_is_rejected_when_it_is_read() {
    // This list has an unknown critical extension.
    let list = "-----BEGIN X509 CRL-----\n\
                MIGWMEoCAQEwBQYDK2VwMAwxCjAIBgNVBAMMAWEXDTI2MTIyMjA5Mjg1NFoYDzIx\n\
                MDkwMjEwMDkyODU0WqAQMA4wDAYDKgMEAQH/BAIFADAFBgMrZXADQQDbCmjGV47l\n\
                f/ZZ9tfoqBopz/bgFY+FsZRWu/I1MizPWnbd3Sx2xywvep2k9oM36+/cWfaCvv4F\n\
                bS/Mjs0yJO4J\n-----END X509 CRL-----\n";
    let rejected = Revocations::from_pem(list.as_bytes()).unwrap_err();
    assert!(rejected.contains("Critical"), "{rejected}");
    // This one has version 1.
    let list = "-----BEGIN X509 CRL-----\n\
                MIGUMDswCgYIKoZIzj0EAwIwDTELMAkGA1UEAwwCY2EXDTI2MTIyMzAwMjc0M1oY\n\
                DzIxMDkwMjExMDAyNzQzWjAKBggqhkjOPQQDAgNJADBGAiEA2kHDYD5ZaXB+jWBg\n\
                hIyfh8o7HDwlyQOaf8W3XB+Lv7sCIQCwlWh4ATR1lwnh7ox1PZXg6BewGzkZdqJl\n\
                dH+Hau3N8g==\n\
                -----END X509 CRL-----\n";
    let rejected = Revocations::from_pem(list.as_bytes()).unwrap_err();
    assert!(rejected.contains("set crlnumber"), "{rejected}");
    Revocations::from_pem(Ca::new().revoke(&[&[7]]).as_bytes()).unwrap();
}

#[test]
fn client_below_the_minimum_version_is_rejected() {
    let own_ca = Ca::new();
    let options = ListenerTls {
        min_version: TlsVersion::Tls13,
        ..ListenerTls::default()
    };
    let server = server(&[&own_ca.issue(&["a.test"])], &options);
    let mut client = client(own_ca.clients_of(&[&TLS12]), "a.test");
    let mut session = server.accept(None).unwrap();
    let mut collected = Collected::default();
    let rejected = session.receive(&mut client.output(), NOW, &mut collected);
    assert!(rejected.is_err());
    let error = client.input(&collected.records).unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
}

#[test]
fn broken_and_truncated_bytes_end_in_an_error_or_wait() {
    let own_ca = Ca::new();
    let server = server(&[&own_ca.issue(&["a.test"])], &ListenerTls::default());
    let hello = client(own_ca.clients(), "a.test").output();
    for at in 0..hello.len() {
        for flipped in [0x01, 0x80, 0xff] {
            let mut broken = hello.clone();
            broken[at] ^= flipped;
            let mut session = server.accept(None).unwrap();
            let _ = session.receive(&mut broken, NOW, &mut Collected::default());
            assert!(!session.is_established());
        }
    }
    let mut peer = client(own_ca.clients(), "a.test");
    let mut session = server.accept(None).unwrap();
    settle(&mut peer, &mut session, usize::MAX).unwrap();
    peer.write(b"a whole record");
    let mut record = peer.output();
    let mut collected = Collected::default();
    let (first, last) = record.split_at_mut(10);
    session.receive(first, NOW, &mut collected).unwrap();
    assert!(
        collected.plain.is_empty() && !session.is_closed(),
        "it waits for the rest"
    );
    last[0] ^= 1;
    session.receive(last, NOW, &mut collected).unwrap_err();
    assert!(collected.plain.is_empty() && !session.is_closed());
    assert!(!collected.records.is_empty(), "an alert");
}

#[test]
fn endless_handshake_is_rejected() {
    let own_ca = Ca::new();
    let server = server(&[&own_ca.issue(&["a.test"])], &ListenerTls::default());
    let mut session = server.accept(None).unwrap();
    // A ClientHello in records of 1,000 bytes. Its declared length exceeds the limit.
    let mut record = vec![22, 3, 1, 3, 232];
    record.extend([1, 0, 255, 255]);
    record.resize(1_005, 0);
    let mut received = 0;
    let error = loop {
        if let Err(error) = session.receive(&mut record.clone(), NOW, &mut Collected::default()) {
            break error;
        }
        received += record.len();
        assert!(received <= HANDSHAKE_BYTES_MAX);
        record[5..9].fill(0);
    };
    assert!(received > 0, "{error}");
}

#[test]
fn changed_set_finds_what_a_new_one_would_find() {
    let own_ca = Ca::new();
    let source = |names: &[&str]| CertificateSource {
        place: names[0].into(),
        name: None,
        certificate: Some(read(&own_ca.issue(names))),
        error: None,
        origin: CertificateOrigin::Configured,
        hosts: Arc::default(),
    };
    let one = source(&["a.test"]);
    let other = source(&["b.test"]);
    let shared = source(&["a.test", "c.test"]);
    let replaced = source(&["b.test"]);
    let mut set = CertificateSet::default();
    for sources in [
        vec![&one, &other],
        vec![&one, &replaced],
        vec![&one, &shared, &replaced],
        vec![&shared, &replaced],
        vec![&other, &one],
        vec![],
    ] {
        let sources: Vec<CertificateSource> = sources.into_iter().cloned().collect();
        set = set.with_sources(sources.clone());
        let new = CertificateSet::new(sources);
        assert_eq!(set.names, new.names);
        assert_eq!(set.digest(), new.digest());
    }
}

#[test]
fn certificates_of_the_operator_come_before_ordered_ones_and_those_of_a_directory() {
    let own_ca = Ca::new();
    let source = |names: &[&str], origin| CertificateSource {
        place: names[0].into(),
        name: None,
        certificate: Some(read(&own_ca.issue(names))),
        error: None,
        origin,
        hosts: Arc::default(),
    };
    let configured = source(&["*.a.test", "b.test"], CertificateOrigin::Configured);
    let ordered = source(
        &["b.test", "new.a.test", "d.test"],
        CertificateOrigin::Ordered,
    );
    let names = ["www.a.test", "b.test", "c.test", "d.test"];
    let found = source(&names, CertificateOrigin::Found);
    let chosen = CertificateSource {
        hosts: ["e.test".into(), "new.a.test".into()].into(),
        ..source(&["other.test"], CertificateOrigin::Configured)
    };
    let all = [&found, &ordered, &configured, &chosen].map(Clone::clone);
    let set = CertificateSet::new(all.to_vec());
    for (name, expected) in [
        ("www.a.test", &configured),
        ("b.test", &configured),
        ("new.a.test", &chosen),
        ("e.test", &chosen),
        ("d.test", &ordered),
        ("c.test", &found),
    ] {
        let named = set.names.find(name).unwrap();
        let expected = expected.certificate.as_ref().unwrap();
        assert_eq!(named.all().next(), Some(expected), "{name}");
    }
}

#[test]
fn certificates_that_cannot_be_used_are_explained() {
    let own_ca = Ca::new();
    let (one, other) = (own_ca.issue(&["a.test"]), own_ca.issue(&["b.test"]));
    for (chain, key, expected) in [
        (&*one.certificate, &*other.key, "does not belong"),
        (&one.certificate, "", "no private key"),
        ("", &one.key, "no certificate found"),
        (&one.key, &one.key, "no certificate found"),
    ] {
        let rejected = Certificate::from_pem(chain.as_bytes(), key.as_bytes()).unwrap_err();
        assert!(rejected.contains(expected), "{rejected}");
    }
    let found = read(&one);
    assert_eq!(found.names, ["a.test".into()]);
    assert!(found.not_before < NOW && NOW < found.not_after);
}

/// Accepts every certificate: those of challenges have an extension that rustls does not know.
#[derive(Debug)]
struct Unverified;

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &server::provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

#[test]
fn a_ca_gets_the_certificate_of_its_challenge_and_nothing_else() {
    let own_ca = Ca::new();
    let mut shared = shared(&[&own_ca.issue(&["a.test"])], &own_ca);
    let challenge = Challenge {
        name: "b.test".into(),
        token: "token".into(),
        response: "token.key".into(),
    };
    let challenges = Arc::new(Challenges::new(vec![challenge]));
    let path = |token: &str| format!("/.well-known/acme-challenge/{token}").into_bytes();
    assert_eq!(challenges.response(&path("token")), Some("token.key"));
    assert_eq!(challenges.response(&path("toke")), None);
    Arc::get_mut(&mut shared.files).unwrap().challenges = challenges;
    let options = ListenerTls {
        alpn: vec!["h2".into(), "http/1.1".into()],
        ..ListenerTls::default()
    };
    let server = ServerTls::new(&options, &shared);
    for version in [&TLS12, &TLS13] {
        let connect = |protocol: &[u8], name: &str| {
            let mut config = own_ca.clients_of(&[version]);
            config
                .dangerous()
                .set_certificate_verifier(Arc::new(Unverified));
            config.alpn_protocols = vec![protocol.to_vec()];
            let mut client = client(config, name);
            let mut session = server.accept(None).unwrap();
            settle(&mut client, &mut session, usize::MAX)?;
            let chain = client.connection.peer_certificates().unwrap();
            Ok::<_, String>((chain[0].to_vec(), session.is_closed()))
        };
        let (certificate, is_closed) = connect(b"acme-tls/1", "b.test").unwrap();
        // The identifier of the extension that contains the digest: 1.3.6.1.5.5.7.1.31.
        let identifier = [0x2b, 6, 1, 5, 5, 7, 1, 31];
        assert!(certificate.windows(8).any(|it| it == identifier));
        assert!(is_closed, "{version:?}");
        assert!(connect(b"acme-tls/1", "a.test").is_err());
        assert!(!connect(b"http/1.1", "a.test").unwrap().1);
    }
}

#[test]
fn session_is_not_resumed_where_clients_are_authenticated() {
    let own_ca = Ca::new();
    let issued = own_ca.issue(&["a.test"]);
    let shared = shared(&[&issued], &own_ca);
    let options = ListenerTls {
        client_auth: Some(ClientAuth {
            mode: ClientAuthMode::Optional,
            ca_file: Some("ca.pem".into()),
            ..ClientAuth::default()
        }),
        ..ListenerTls::default()
    };
    for version in [&TLS12, &TLS13] {
        let mut config = own_ca.clients_of(&[version]);
        config.resumption = Resumption::in_memory_sessions(8);
        for _ in 0..2 {
            let mut client = client(config.clone(), "a.test");
            let mut session = ServerTls::new(&options, &shared).accept(None).unwrap();
            settle(&mut client, &mut session, usize::MAX).unwrap();
            let kind = client.connection.handshake_kind();
            assert_eq!(kind, Some(HandshakeKind::Full), "{version:?}");
        }
    }
}

#[test]
fn certificate_counts_only_for_settings_that_have_verified_it() {
    use ClientVerdict::{Anonymous, Authenticated, Rejected};
    let own_ca = Ca::new();
    let other = Ca::new();
    let shared = shared(&[&own_ca.issue(&["a.test"])], &Ca::new());
    let settings = |mode, issuer: &Ca| {
        let client_auth = Some(ClientAuth {
            mode,
            ca: Some(issuer.pem.as_str().into()),
            ..ClientAuth::default()
        });
        let options = ListenerTls {
            client_auth,
            ..ListenerTls::default()
        };
        ServerTls::new(&options, &shared)
    };
    let first = settings(ClientAuthMode::Requested, &other);
    let config = own_ca.clients_with(&own_ca.issue(&["client.test"]));
    let mut session = first.accept(None).unwrap();
    assert_eq!(
        session.handshake_mut().unwrap().verify(&first, NOW),
        Rejected
    );
    settle(&mut client(config, "a.test"), &mut session, 100).unwrap();
    let handshake = session.handshake_mut().unwrap();
    assert!(handshake.certificate().is_none());
    for (settings, verdict) in [
        (first, Anonymous),
        (settings(ClientAuthMode::Requested, &own_ca), Authenticated),
        (settings(ClientAuthMode::Optional, &other), Rejected),
        (settings(ClientAuthMode::Required, &own_ca), Authenticated),
        (ServerTls::new(&ListenerTls::default(), &shared), Anonymous),
        (settings(ClientAuthMode::Required, &other), Rejected),
    ] {
        assert!(!handshake.is_accepted_by(&settings));
        assert_eq!(handshake.verify(&settings, NOW), verdict);
        assert_eq!(handshake.is_accepted_by(&settings), verdict != Rejected);
        assert_eq!(handshake.certificate().is_some(), verdict == Authenticated);
    }
}

#[test]
fn listeners_with_their_own_certificates_differ_for_the_same_name() {
    let own_ca = Ca::new();
    let issued = [own_ca.issue(&["a.test"]), own_ca.issue(&["a.test"])];
    let all = shared(&[&issued[0], &issued[1]], &own_ca);
    let mut sources = all.files.certificates.sources().to_vec();
    (sources[0].name, sources[1].name) = (Some("0".into()), Some("1".into()));
    let files = Arc::new(all.files.with_sources(sources));
    let shared = SharedTls { files, ..all };
    for (number, expected) in issued.iter().enumerate() {
        let options = ListenerTls {
            certificates: vec![weir_config::ListenerCertificate {
                name: number.to_string().into(),
                hosts: Vec::new(),
            }],
            ..ListenerTls::default()
        };
        let server = ServerTls::new(&options, &shared);
        assert_eq!(served(&server, &own_ca, "a.test"), Ok(der(expected)));
    }
}

#[test]
fn session_is_resumed_after_a_reload_but_not_under_other_settings() {
    let own_ca = Ca::new();
    let issued = own_ca.issue(&["a.test"]);
    let other = shared(&[&own_ca.issue(&["a.test"])], &own_ca);
    let shared = shared(&[&issued], &own_ca);
    let other = SharedTls {
        tickets: shared.tickets.clone(),
        ..other
    };
    let relaxed = ListenerTls::default();
    let strict = ListenerTls {
        client_auth: Some(ClientAuth {
            ca_file: Some("ca.pem".into()),
            ..ClientAuth::default()
        }),
        ..ListenerTls::default()
    };
    for version in [&TLS12, &TLS13] {
        let mut config = own_ca.clients_of(&[version]);
        config.resumption = Resumption::in_memory_sessions(8);
        let connect_to = |options: &ListenerTls, shared: &SharedTls| {
            let mut client = client(config.clone(), "a.test");
            // As after a reload: the settings are rebuilt, but the ticket keys are kept.
            let mut session = ServerTls::new(options, shared).accept(None).unwrap();
            settle(&mut client, &mut session, usize::MAX)?;
            Ok::<_, String>(client.connection.handshake_kind().unwrap())
        };
        let connect = |options| connect_to(options, &shared);
        assert_eq!(connect(&relaxed), Ok(HandshakeKind::Full));
        assert_eq!(connect(&relaxed), Ok(HandshakeKind::Resumed), "{version:?}");
        let elsewhere = connect_to(&relaxed, &other);
        assert_eq!(elsewhere, Ok(HandshakeKind::Full), "other certificates");
        let rejected = connect(&strict).unwrap_err();
        assert!(
            rejected.contains("no certificates"),
            "{version:?}: {rejected}"
        );
    }
}

#[test]
fn nodes_of_a_cluster_resume_only_sessions_of_tls_1_3() {
    let own_ca = Ca::new();
    let shared = SharedTls {
        tickets: TicketKeys::derived_from(vec![[1; 32]]),
        ..shared(&[&own_ca.issue(&["a.test"])], &own_ca)
    };
    for (version, expected) in [
        (&TLS12, HandshakeKind::Full),
        (&TLS13, HandshakeKind::Resumed),
    ] {
        let mut config = own_ca.clients_of(&[version]);
        config.resumption = Resumption::in_memory_sessions(8);
        for expected in [HandshakeKind::Full, expected] {
            let mut client = client(config.clone(), "a.test");
            let server = ServerTls::new(&ListenerTls::default(), &shared);
            settle(&mut client, &mut server.accept(None).unwrap(), usize::MAX).unwrap();
            assert_eq!(client.connection.handshake_kind(), Some(expected));
        }
    }
}

#[test]
fn log_knows_every_cipher_suite_that_may_be_negotiated() {
    let mut suites: Vec<u16> = Vec::new();
    for suite in &server::PROVIDER.cipher_suites {
        let number = suite.suite().into();
        assert!(TlsSuite::from_number(number).is_some(), "{suite:?}");
        suites.push(number);
    }
    assert_eq!(suites.len(), TlsSuite::all().count());
}
