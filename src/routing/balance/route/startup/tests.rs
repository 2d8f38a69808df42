//! First messages in pieces and with every kind of damage, and the sessions that can be cancelled.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weir_fixtures::fuzz::fuzz;

use super::cancel::{CancelTarget, OpenSessions};
use super::*;

const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";

#[test]
fn connect_of_every_version_has_its_keys() {
    let will = [&block(b"topic")[..], &block(&[7; 300])].concat();
    let id = block(b"device");
    let user = block(b"acme");
    for body in [
        [&b"\0\x06MQIsdp\x03\x82\0\x3c"[..], &id, &user].concat(),
        [&b"\0\x04MQTT\x84\x82\0\x3c"[..], &id, &user].concat(),
        [&b"\0\x04MQTT\x04\xc6\0\x3c"[..], &id, &will, &user, &id].concat(),
        [
            &b"\0\x04MQTT\x05\x86\0\x3c\x03\x21\0\x14"[..],
            &id,
            b"\x02\x01\x01",
            &will,
            &user,
        ]
        .concat(),
    ] {
        let keys = Startup::new(Protocol::Mqtt, b"device", b"acme");
        assert_read_only_when_whole(Dialect::Mqtt3, &connect(&body), keys);
    }
}

#[test]
fn connect_that_brokers_could_read_differently_is_invalid() {
    for packet in [
        &b"GET / HTTP/1.1\r\n"[..],
        b"\x10\xff\xff\xff\xff\x01",
        &connect(b"\0\x04MQTT\x06\x02\0\0\0\x01a"),
        &connect(b"\0\x04MQTT\x04\x03\0\0\0\x01a"),
        &connect(b"\0\x04MQTT\x04\x02\0\0\0\x03a\0b"),
        &connect(b"\0\x04MQTT\x04\x02\0\0\0\x01\xff"),
        &[&connect(b"\0\x04MQTT\x04\x02\0\0\0\x02a")[..], b"b"].concat(),
        &connect(b"\0\x04MQTT\x04\x82\0\0\0\x01a"),
    ] {
        assert_eq!(
            Dialect::Mqtt3.read(packet),
            FirstMessage::Invalid,
            "{packet:?}"
        );
    }
}

#[test]
fn long_will_hides_only_the_user() {
    let will = [block(b"topic"), block(&vec![7; 30_000])].concat();
    let body = [&b"\0\x04MQTT\x04\x86\0\0\0\x01a"[..], &will, &block(b"u")];
    let packet = connect(&body.concat());
    let FirstMessage::Startup(startup) = Dialect::Mqtt3.read(&packet[..STARTUP_BYTES_MAX]) else {
        panic!("no keys");
    };
    let key = |field| startup.key(Protocol::Mqtt, field);
    assert_eq!(key(StartupField::Id), Extracted::Key(b"a"));
    assert_eq!(key(StartupField::User), Extracted::Oversized);
}

#[test]
fn database_defaults_to_the_user_and_is_never_ambiguous() {
    for (list, database) in [
        ("user\0ann\0options\0\0database\0shop\0\0", "shop"),
        ("user\0ann\0\0", "ann"),
        ("database\0\0user\0ann\0\0", "ann"),
    ] {
        let keys = Startup::new(Protocol::Postgresql, database.as_bytes(), b"ann");
        assert_read_only_when_whole(Dialect::Postgresql, &startup(list), keys);
    }
    for list in [
        "database\0a\0database\0b\0\0",
        "user\0ann\0\0database\0b\0\0",
        "user\0ann\0",
        "user\0ann",
    ] {
        assert_eq!(
            Dialect::Postgresql.read(&startup(list)),
            FirstMessage::Invalid
        );
    }
    let long = Startup::new(Protocol::Postgresql, &[b'a'; 64], b"ann");
    let key = long.key(Protocol::Postgresql, StartupField::Id);
    assert_eq!(key, Extracted::Oversized);
}

#[test]
fn only_a_handshake_may_follow_the_request_for_tls() {
    let read = |rest: &[u8]| Dialect::Postgresql.read(&[SSL_REQUEST, rest].concat());
    assert_eq!(read(b""), FirstMessage::TlsRequest);
    assert_eq!(read(b"\x16"), FirstMessage::Tls(8));
    assert_eq!(read(&startup("user\0ann\0\0")), FirstMessage::Invalid);
}

#[test]
fn cancel_goes_to_the_backends_of_open_sessions_at_a_limited_rate() {
    let sessions = Arc::new(OpenSessions::default());
    let target = |port| CancelTarget {
        address: SocketAddr::from(([10, 0, 0, 1], port)).into(),
        proxy_protocol: None,
    };
    let client = IpAddr::from([192, 0, 2, 1]);
    let mut open = Vec::from([1, 2, 2].map(|port| sessions.add(client, target(port))));
    let _other = sessions.add([192, 0, 2, 2].into(), target(3));
    open.pop();
    let served = (0..1000).map_while(|_| sessions.cancel(client, 0));
    assert_eq!(
        served.collect::<Vec<_>>(),
        vec![[target(1), target(2)]; 100]
    );
    open.pop();
    assert_eq!(sessions.cancel(client, 1_000_000), Some(vec![target(1)]));
    open.pop();
    assert_eq!(sessions.cancel(client, 1_000_000), Some(Vec::new()));
}

#[test]
fn login_ends_unless_the_backend_has_a_question_or_more_to_say() {
    use LoginReply::{Challenge, Final, Partial};
    for (bytes, expected) in [
        (&b"R\0\0\0\x08\0\0\0\x03"[..], Challenge),
        (b"N", Challenge),
        (b"S", Final),
        (b"R\0\0\0\x09\0\0\0\x0cvR\0\0\0\x08\0\0\0\0", Partial),
        (b"S\0\0\0\x06\0\0Z\0\0\0\x05I", Final),
        (b"E\0\0\0\x05\0", Final),
        (b"S\0\0\0\0", Final),
    ] {
        let reply = LoginReply::read(Protocol::Postgresql, bytes);
        assert_eq!(reply, expected, "{bytes:?}");
    }
    assert_eq!(LoginReply::read(Protocol::Mqtt, b"\xf0\0"), Challenge);
    assert_eq!(LoginReply::read(Protocol::Mqtt, b"\x20\x02\0\x05"), Final);
}

#[test]
fn fuzz_target_mqtt() {
    fuzz("mqtt", |data| assert_final(Dialect::Mqtt3, data));
}

#[test]
fn fuzz_target_postgresql() {
    fuzz("postgresql", |data| {
        assert_final(Dialect::Postgresql, data);
        _ = LoginReply::read(Protocol::Postgresql, data);
    });
}

/// Checks that later bytes never change a result, unless the client had to wait for a reply.
fn assert_final(dialect: Dialect, data: &[u8]) {
    let whole = dialect.read(data);
    for end in 0..data.len() {
        match dialect.read(&data[..end]) {
            FirstMessage::Incomplete | FirstMessage::TlsRequest | FirstMessage::GssRequest => {}
            early => assert_eq!(early, whole, "{data:?}"),
        }
    }
}

fn assert_read_only_when_whole(dialect: Dialect, message: &[u8], keys: Startup) {
    for end in 0..message.len() {
        assert_eq!(dialect.read(&message[..end]), FirstMessage::Incomplete);
    }
    let followed = [message, b"more"].concat();
    assert_eq!(dialect.read(&followed), FirstMessage::Startup(keys));
}

fn connect(body: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x10];
    let mut length = body.len();
    while length >= 0x80 {
        packet.push(length as u8 | 0x80);
        length >>= 7;
    }
    packet.push(length as u8);
    [&packet, body].concat()
}

fn block(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u16).to_be_bytes(), bytes].concat()
}

fn startup(list: &str) -> Vec<u8> {
    let length = (8 + list.len() as u32).to_be_bytes();
    [&length, b"\0\x03\0\0", list.as_bytes()].concat()
}
