//! Sessions that leave rustls and go to another process, against rustls at the other end.

use std::io::{Read as _, Write as _};

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::pki_types::PrivateKeyDer;
use rustls::{
    ClientConfig, Connection, ConnectionTrafficSecrets, RootCertStore, ServerConfig,
    ServerConnection, SupportedCipherSuite,
};
use weir_config::GroupTls;
use weir_fixtures::fuzz::fuzz;

use super::*;

static SITE: std::sync::LazyLock<(Ca, Issued)> = std::sync::LazyLock::new(|| {
    let ca = Ca::new();
    let issued = ca.issue(&["a.test"]);
    (ca, issued)
});

fn suites() -> [SupportedCipherSuite; 3] {
    [
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ]
}

/// A session with rustls at its other end, and what is on its way between them.
struct Pair {
    session: Session,
    peer: Connection,
    to_session: Vec<u8>,
    output: Collected,
}

impl Pair {
    fn new(suite: SupportedCipherSuite, has_backend: bool) -> Pair {
        let (ca, issued) = &*SITE;
        let mut provider = default_provider();
        provider.cipher_suites = vec![suite];
        let (session, peer) = if has_backend {
            let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
            let builder = ServerConfig::builder_with_provider(provider.into());
            let builder = builder.with_protocol_versions(&[&TLS13]).unwrap();
            let builder = builder.with_no_client_auth();
            let mut config = builder.with_single_cert(vec![issued.der()], key).unwrap();
            config.enable_secret_extraction = true;
            let roots = CaBundle::from_pem(ca.pem.as_bytes()).unwrap();
            let mut tls = ClientTls::new(&GroupTls::default(), Some(&roots), None);
            tls.keep_secrets();
            let session = tls.connect("a.test".try_into().unwrap(), NOW).unwrap();
            (
                session,
                ServerConnection::new(config.into()).unwrap().into(),
            )
        } else {
            let mut roots = RootCertStore::empty();
            let root = CertificateDer::from_pem_slice(ca.pem.as_bytes()).unwrap();
            roots.add(root).unwrap();
            let builder = ClientConfig::builder_with_provider(provider.into());
            let builder = builder.with_protocol_versions(&[&TLS13]).unwrap();
            let mut config = builder.with_root_certificates(roots).with_no_client_auth();
            config.enable_secret_extraction = true;
            let session = keeping_server().accept(None).unwrap();
            (session, client(config, "a.test").connection.into())
        };
        let mut pair = Pair {
            session,
            peer,
            to_session: Vec::new(),
            output: Collected::default(),
        };
        pair.session
            .receive(&mut [], NOW, &mut pair.output)
            .unwrap();
        while !pair.session.is_established() {
            pair.deliver_to_peer();
            pair.deliver_to_session(usize::MAX);
        }
        // The tickets of a backend are still on their way.
        pair.deliver_to_peer();
        pair
    }

    fn collect(&mut self) {
        while self.peer.wants_write() {
            self.peer.write_tls(&mut self.to_session).unwrap();
        }
    }

    fn deliver_to_session(&mut self, most: usize) {
        self.collect();
        let count = most.min(self.to_session.len());
        let mut bytes: Vec<u8> = self.to_session.drain(..count).collect();
        self.session
            .receive(&mut bytes, NOW, &mut self.output)
            .unwrap();
    }

    /// Returns the plain bytes that the peer gets.
    fn deliver_to_peer(&mut self) -> Vec<u8> {
        let records = std::mem::take(&mut self.output.records);
        let mut rest = &records[..];
        let mut plain = Vec::new();
        while !rest.is_empty() {
            self.peer.read_tls(&mut rest).unwrap();
            self.peer.process_new_packets().unwrap();
            let _ = self.peer.reader().read_to_end(&mut plain);
        }
        plain
    }

    fn peer_sends(&mut self, plain: &[u8]) {
        self.peer.writer().write_all(plain).unwrap();
        self.collect();
    }

    fn move_to_another_process(&mut self) {
        self.session.detach(&mut self.output);
        let state = self.session.state().expect("a state");
        self.session = Session::resume(&state, self.session.handshake().cloned()).unwrap();
    }

    fn talk(&mut self) {
        self.peer_sends(b"question");
        self.deliver_to_session(usize::MAX);
        assert!(std::mem::take(&mut self.output.plain).ends_with(b"question"));
        self.session.send(&[7; 20_000], &mut self.output).unwrap();
        assert!(self.deliver_to_peer().ends_with(&[7; 20_000]));
    }

    /// Lets the session receive records with any content. The suite must be the first one.
    fn receive_forged(mut self, inner_plaintexts: &[&[u8]]) -> (Result<(), TlsError>, Collected) {
        self.deliver_to_session(usize::MAX);
        let secrets = self.peer.dangerous_extract_secrets().unwrap();
        let (first, ConnectionTrafficSecrets::Aes128Gcm { key, iv }) = secrets.tx else {
            panic!("another suite");
        };
        let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key.as_ref()).unwrap());
        let mut records = Vec::new();
        for (sequence, inner) in (first..).zip(inner_plaintexts) {
            let [high, low] = (inner.len() as u16 + 16).to_be_bytes();
            let header = [23, 3, 3, high, low];
            let mut nonce: [u8; 12] = iv.as_ref().try_into().unwrap();
            nonce[11] ^= u8::try_from(sequence).unwrap();
            let mut body = inner.to_vec();
            let nonce = Nonce::assume_unique_for_key(nonce);
            key.seal_in_place_append_tag(nonce, Aad::from(header), &mut body)
                .unwrap();
            records.extend(header.into_iter().chain(body));
        }
        let result = self.session.receive(&mut records, NOW, &mut self.output);
        (result, self.output)
    }
}

fn keeping_server() -> ServerTls {
    let (ca, issued) = &*SITE;
    let shared = SharedTls {
        keeps_secrets: true,
        ..shared(&[issued], ca)
    };
    ServerTls::new(&ListenerTls::default(), &shared)
}

fn all_pairs() -> impl Iterator<Item = Pair> {
    let kinds = suites()
        .into_iter()
        .flat_map(|suite| [(suite, false), (suite, true)]);
    kinds.map(|(suite, has_backend)| Pair::new(suite, has_backend))
}

#[test]
fn keys_are_updated_before_during_and_after_a_move() {
    for mut pair in all_pairs() {
        for _ in 0..3 {
            pair.peer.refresh_traffic_keys().unwrap();
            pair.talk();
        }
        for _ in 0..2 {
            // The reply to the first is held back, and the second is cut in two.
            pair.peer.refresh_traffic_keys().unwrap();
            pair.deliver_to_session(usize::MAX);
            pair.peer.refresh_traffic_keys().unwrap();
            pair.deliver_to_session(10);
            pair.move_to_another_process();
            pair.talk();
        }
        pair.peer.refresh_traffic_keys().unwrap();
        pair.talk();
        assert_eq!(pair.session.state().unwrap().records_sent, 2);
    }
}

#[test]
fn move_may_come_at_any_byte() {
    for mut pair in all_pairs() {
        pair.peer_sends(b"first");
        pair.peer.refresh_traffic_keys().unwrap();
        pair.peer_sends(b"second");
        while !pair.to_session.is_empty() {
            pair.move_to_another_process();
            pair.deliver_to_session(1);
        }
        assert_eq!(pair.output.plain, b"firstsecond");
        pair.talk();
    }
}

#[test]
fn each_direction_ends_with_close_notify() {
    for mut pair in all_pairs() {
        pair.move_to_another_process();
        pair.peer.send_close_notify();
        pair.deliver_to_session(usize::MAX);
        assert!(pair.session.is_closed());
        pair.session.send(b"last", &mut pair.output).unwrap();
        pair.session.close(&mut pair.output);
        assert_eq!(pair.deliver_to_peer(), b"last");
        assert!(pair.peer.process_new_packets().unwrap().peer_has_closed());
    }
}

#[test]
fn key_is_updated_before_it_has_encrypted_too_many_records() {
    let mut pair = Pair::new(suites()[0], false);
    pair.move_to_another_process();
    let state = pair.session.state().unwrap();
    let near_limit = SessionState {
        records_sent: (1 << 24) - 2,
        ..state
    };
    let mut sender = Session::resume(&near_limit, None).unwrap();
    let opposite = SessionState {
        receiving_secret: near_limit.sending_secret,
        records_received: near_limit.records_sent,
        ..near_limit
    };
    let mut receiver = Session::resume(&opposite, None).unwrap();
    let mut records = [send(&mut sender, b"a"), send(&mut sender, b"b")].concat();
    assert_eq!(sender.state().unwrap().records_sent, 1);
    let mut output = Collected::default();
    receiver.receive(&mut records, NOW, &mut output).unwrap();
    assert_eq!(output.plain, b"ab");
}

#[test]
fn changed_or_repeated_record_ends_the_session() {
    for is_repeated in [false, true] {
        let mut pair = Pair::new(suites()[0], false);
        pair.move_to_another_process();
        pair.peer_sends(b"once");
        let mut record = pair.to_session.clone();
        if is_repeated {
            pair.deliver_to_session(usize::MAX);
        } else {
            record[6] ^= 1;
        }
        let result = pair.session.receive(&mut record, NOW, &mut pair.output);
        assert_eq!(result, Err(Error::DecryptError.into()));
        pair.peer.read_tls(&mut &pair.output.records[..]).unwrap();
        let alert = Error::AlertReceived(rustls::AlertDescription::BadRecordMac);
        assert_eq!(pair.peer.process_new_packets().unwrap_err(), alert);
        assert!(pair.session.send(b"more", &mut pair.output).is_err());
    }
}

#[test]
fn unusual_records_are_judged_as_by_rustls() {
    let too_long = [&[1; 16_385][..], b"\x17"].concat();
    let cases: [(&[&[u8]], bool); 15] = [
        (&[b"padded\x17\0\0\0"], true),
        (&[b"\x17", b"after an empty one\x17"], true),
        (&[&b"\x17"[..]; 32], true),
        (&[&b"\x17"[..]; 33], false),
        (&[b"\x01\x5a\x15", b"after user_canceled\x17"], true),
        (&[b"\x01\0\x15", b"after close_notify\x17"], true),
        (&[b"\x18\0\x16", b"\0\x01\x01\x16"], true),
        (&[b"\x18\0\x16", b"within a message\x17"], false),
        (&[b"\x18\0\0\x01\x02\x16"], false),
        (&[b"\x18\0\0\x01\0\x18\x16"], false),
        (&[b"\x04\0\0\0\x16"], false),
        (&[b"\x02\x28\x15"], false),
        (&[b"\x01\x14"], false),
        (&[b"\0\0"], false),
        (&[&too_long], false),
    ];
    for (records, is_valid) in cases {
        let (expected, by_rustls) = Pair::new(suites()[0], false).receive_forged(records);
        let mut pair = Pair::new(suites()[0], false);
        pair.move_to_another_process();
        let (result, output) = pair.receive_forged(records);
        let first = records[0].escape_ascii();
        assert_eq!(
            (result.is_ok(), expected.is_ok()),
            (is_valid, is_valid),
            "{first}"
        );
        assert_eq!(output.plain, by_rustls.plain, "{first}");
    }
}

#[test]
fn secrets_are_kept_only_on_request_and_for_a_bounded_number_of_updates() {
    let (ca, issued) = &*SITE;
    let usual = server(&[issued], &ListenerTls::default());
    for (server, version) in [(usual, &TLS13), (keeping_server(), &TLS12)] {
        let mut session = server.accept(None).unwrap();
        let mut client = client(ca.clients_of(&[version]), "a.test");
        settle(&mut client, &mut session, usize::MAX).unwrap();
        assert!(session.is_established() && !session.has_secrets());
    }
    let mut pair = Pair::new(suites()[0], false);
    for _ in 0..2_000 {
        pair.peer_sends(b"x");
    }
    pair.deliver_to_session(usize::MAX);
    assert!(pair.session.has_secrets());
    for _ in 0..1_025 {
        pair.peer.refresh_traffic_keys().unwrap();
        pair.peer_sends(b"x");
    }
    pair.deliver_to_session(usize::MAX);
    assert!(!pair.session.has_secrets());
    pair.session.detach(&mut pair.output);
    pair.talk();
}

/// The first byte chooses the side. Up to the first 0x1e, each further one is something that either
/// end does. The rest are the contents of records with a valid tag, separated by 0x1e. What the
/// record layer delivers of those, rustls must deliver too, unless it is stricter.
#[test]
fn fuzz_target_record_layer() {
    fuzz("record_layer", |input| {
        let Some((side, input)) = input.split_first() else {
            return;
        };
        let mut parts = input.split(|byte| *byte == 0x1e);
        let mut pair = Pair::new(suites()[0], side & 1 == 1);
        let mut sent = Vec::new();
        for &step in parts.next().unwrap_or_default().iter().take(24) {
            match step % 5 {
                0 => pair.move_to_another_process(),
                1 => pair.peer.refresh_traffic_keys().unwrap(),
                2 => pair.deliver_to_session(step.into()),
                3 => {
                    sent.push(step);
                    pair.peer_sends(&[step]);
                }
                _ => {
                    pair.session.send(&[step], &mut pair.output).unwrap();
                    assert_eq!(pair.deliver_to_peer(), [step]);
                }
            }
        }
        pair.move_to_another_process();
        pair.deliver_to_session(usize::MAX);
        assert_eq!(std::mem::take(&mut pair.output.plain), sent);
        let records: Vec<&[u8]> = parts.take(8).filter(|part| part.len() < 20_000).collect();
        let (_, output) = pair.receive_forged(&records);
        let (expected, by_rustls) = Pair::new(suites()[0], side & 1 == 1).receive_forged(&records);
        assert!(expected.is_err() || by_rustls.plain.starts_with(&output.plain));
    });
}
