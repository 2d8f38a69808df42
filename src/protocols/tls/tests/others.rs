//! Certificates, curves and protocols that others have.

use rcgen::{BasicConstraints, DnType, IsCa};
use rustls::AlertDescription;
use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519};
use weir_config::GroupTls;

use super::*;

/// A certificate of version 1 with its key, as `openssl x509 -req` makes it without `-extfile`.
const OLD: &str = "\
-----BEGIN CERTIFICATE-----
MIIBBzCBrgIBATAKBggqhkjOPQQDAjANMQswCQYDVQQDDAJjYTAgFw0yNjEyMjMw
MDI3NDJaGA8yMTA5MDIxMTAwMjc0MlowETEPMA0GA1UEAwwGYS50ZXN0MFkwEwYH
KoZIzj0CAQYIKoZIzj0DAQcDQgAEOBpNSBtI+9MgnZz//o5IIwtABUbYJce3p4rV
0C3XY7QTTcI+QwE9jToicHPiQL9atJtuQiSXhdojF+li29cXSTAKBggqhkjOPQQD
AgNIADBFAiEAuWdRKhuvnOfQ+f7C6IaQSr9qmYPwaqshbqeHzstyME0CIARocBfa
mcuKEKMTz6zVEyZdsirf2QEdJEIICpstIh81
-----END CERTIFICATE-----
";

const OLD_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgDLLME9lqZRVngl0D
aN8PWNm8QiLAn5AVY5zIAk0KgoGhRANCAAQ4Gk1IG0j70yCdnP/+jkgjC0AFRtgl
x7enitXQLddjtBNNwj5DAT2NOiJwc+JAv1q0m25CJJeF2iMX6WLb1xdJ
-----END PRIVATE KEY-----
";

/// Lets weir connect to itself. Returns why it does not accept the server.
fn connect(client: &GroupTls, ca_bundles: &str, server: &ServerTls) -> Result<(), TlsError> {
    let ca_bundles = CaBundle::from_pem(ca_bundles.as_bytes()).ok();
    let client = ClientTls::new(client, ca_bundles.as_ref(), None);
    let mut client = client.connect("a.test".try_into().unwrap(), NOW).unwrap();
    let mut server = server.accept(None).unwrap();
    let (mut sent, mut responded) = (Collected::default(), Collected::default());
    client.receive(&mut [], NOW, &mut sent)?;
    while !sent.records.is_empty() {
        let mut records = std::mem::take(&mut sent.records);
        server.receive(&mut records, NOW, &mut responded)?;
        let mut records = std::mem::take(&mut responded.records);
        client.receive(&mut records, NOW, &mut sent)?;
    }
    assert!(client.is_established() && server.is_established());
    Ok(())
}

#[test]
fn backend_needs_one_of_the_alternative_names_instead_of_the_server_name() {
    let own_ca = Ca::new();
    let named = |names: &[&str]| GroupTls {
        subject_alt_names: names.iter().map(|name| Arc::from(*name)).collect(),
        ca: Some(own_ca.pem.as_str().into()),
        ..GroupTls::default()
    };
    for (issuer, name, expected) in [
        (&own_ca, "b.test", None),
        (&own_ca, "a.test", Some(PeerError::CertificateName)),
        (&Ca::new(), "b.test", Some(PeerError::CertificateUntrusted)),
    ] {
        let server = server(&[&issuer.issue(&[name])], &ListenerTls::default());
        let rejected = connect(&named(&["spiffe://c.test/x", "b.test"]), "", &server).err();
        assert_eq!(rejected.and_then(|it| it.peer_error()), expected);
    }
}

fn any_certificate() -> GroupTls {
    GroupTls {
        insecure_skip_verify: true,
        ..GroupTls::default()
    }
}

#[test]
fn p384_is_only_for_clients_that_prefer_it() {
    let own_ca = Ca::new();
    let server = server(&[&own_ca.issue(&["a.test"])], &ListenerTls::default());
    let groups = [
        (vec![SECP384R1], "secp384r1"),
        (vec![SECP384R1, X25519], "secp384r1"),
        (vec![X25519, SECP256R1, SECP384R1], "X25519"),
        (vec![SECP256R1, SECP384R1, X25519], "secp256r1"),
    ];
    for (groups, expected) in groups {
        for version in [&TLS12, &TLS13] {
            let mut provider = server::provider().clone();
            provider.kx_groups.clone_from(&groups);
            let mut client = client(own_ca.clients_over(provider, &[version]), "a.test");
            settle(&mut client, &mut server.accept(None).unwrap(), usize::MAX).unwrap();
            let connection = &client.connection;
            let group = connection.negotiated_key_exchange_group().unwrap();
            assert_eq!(format!("{:?}", group.name()), expected, "{version:?}");
            assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
        }
    }
    let for_backends = server::provider().kx_groups.last().unwrap();
    assert_eq!(for_backends.name(), SECP384R1.name());
}

#[test]
fn client_of_http_1_0_is_served_and_others_learn_that_no_protocol_fits() {
    let own_ca = Ca::new();
    let options = ListenerTls {
        alpn: vec!["h2".into(), "http/1.1".into()],
        ..ListenerTls::default()
    };
    let server = server(&[&own_ca.issue(&["a.test"])], &options);
    for version in [&TLS12, &TLS13] {
        let alpn_client = |protocol: &[u8]| {
            let mut config = own_ca.clients_of(&[version]);
            config.alpn_protocols = vec![protocol.to_vec()];
            client(config, "a.test")
        };
        let mut session = server.accept(None).unwrap();
        settle(&mut alpn_client(b"http/1.0"), &mut session, usize::MAX).unwrap();
        assert!(session.is_established() && !session.is_http2());

        let (mut client, mut output) = (alpn_client(b"foo"), Collected::default());
        let mut session = server.accept(None).unwrap();
        let rejected = session.receive(&mut client.output(), NOW, &mut output);
        assert_eq!(rejected, Err(Error::NoApplicationProtocol.into()));
        let alert = Error::AlertReceived(AlertDescription::NoApplicationProtocol);
        assert_eq!(client.input(&output.records), Err(alert), "{version:?}");
    }
}

#[test]
fn certificate_of_version_1_works_where_nobody_verifies_it() {
    let old = Issued {
        certificate: OLD.to_owned(),
        key: OLD_KEY.to_owned(),
    };
    assert_eq!(read(&old).names, ["a.test".into()]);
    for min_version in [TlsVersion::Tls12, TlsVersion::Tls13] {
        let server = server(&[&old], &ListenerTls::default());
        let client = GroupTls {
            min_version,
            ..any_certificate()
        };
        assert_eq!(connect(&client, "", &server), Ok(()));
    }
}

#[test]
fn certificate_of_a_client_is_recognized_as_no_ca() {
    let ca = Ca::new();
    let leaf = ca.issue_for(&["a.test"], &key(), |params| {
        params.distinguished_name.push(DnType::CommonName, "client");
    });
    assert!(CaBundle::has_only_leaves(leaf.certificate.as_bytes()));
    assert!(!CaBundle::has_only_leaves(
        (leaf.certificate + &ca.pem).as_bytes()
    ));
}

#[test]
fn rejected_backend_is_explained() {
    let own_ca = Ca::new();
    let mut params = CertificateParams::new(["a.test".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let own_key = key();
    let own = Issued {
        certificate: params.self_signed(&own_key).unwrap().pem(),
        key: own_key.serialize_pem(),
    };
    let old = Issued {
        certificate: OLD.to_owned(),
        key: OLD_KEY.to_owned(),
    };
    let other = own_ca.issue(&["b.test"]);
    for (issued, trusted, expected) in [
        (&own, &own.certificate, PeerError::CaCertificate),
        (&old, &own_ca.pem, PeerError::CertificateVersion),
        (&other, &own_ca.pem, PeerError::CertificateName),
        (&other, &own.certificate, PeerError::CertificateUntrusted),
    ] {
        let server = server(&[issued], &ListenerTls::default());
        let rejected = connect(&GroupTls::default(), trusted, &server).unwrap_err();
        assert_eq!(rejected.peer_error(), Some(expected), "{rejected}");
    }
    let alert = TlsError::from(Error::AlertReceived(AlertDescription::HandshakeFailure));
    let explained = alert.peer_error().unwrap().backend_problem();
    assert!(explained.contains("ECDHE") && explained.contains("P-384"));
}

#[test]
fn certificate_with_two_cns_names_no_client() {
    let ca = Ca::new();
    for (second_oid, expected) in [(10, "alice"), (3, "")] {
        let issued = ca.issue_for(&[], &key(), |params| {
            let subject = &mut params.distinguished_name;
            subject.push(DnType::CommonName, "alice");
            subject.push(DnType::CustomDnType(vec![2, 5, 4, second_oid]), "Users");
        });
        let certificate = ClientCertificate::new(&issued.der());
        assert_eq!(&*certificate.common_name, expected);
    }
}
