//! The PROXY protocol: the vectors, whole and in fragments, and headers written here.

use std::net::SocketAddr;

use base64::Engine;
use proptest::prelude::*;

use super::super::proxy_protocol::*;
use super::vectors::read_vectors;

/// Reads a header from a connection that receives `bytes` in two pieces.
fn read_in_pieces(bytes: &[u8], cut: usize) -> Result<Option<ProxyHeader>, &'static str> {
    match read_proxy_header(&bytes[..cut])? {
        None => read_proxy_header(bytes),
        Some(header) => Ok(Some(header)),
    }
}

#[test]
fn proxy_vectors_are_read_as_required_when_cut_at_every_byte() {
    let text = read_vectors("weir-proxyproto-vectors.jsonl");
    assert_eq!(text.lines().count(), 41);
    for line in text.lines() {
        let case: serde_json::Value = serde_json::from_str(line).expect("a JSON line");
        let bytes = case["bytes_b64"].as_str().expect("base64 text");
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(bytes)
            .expect("base64");
        let source = case["src"].as_str();
        let source = source.map(|it| it.parse::<SocketAddr>().expect("an address"));
        for cut in 0..=bytes.len() {
            let read = read_in_pieces(&bytes, cut);
            let Some(true) = case["accept"].as_bool() else {
                assert!(read.is_err(), "{} cut at {cut}: {read:?}", case["id"]);
                continue;
            };
            let header = read.expect("valid").expect("complete");
            assert_eq!(header.endpoints.map(|it| it.client), source, "{case}");
            assert!(bytes[header.length..].starts_with(b"GET / "), "{case}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn written_header_is_read_back_whatever_its_addresses(
        client: SocketAddr,
        destination: SocketAddr,
        named: bool,
        rest in "[ -~\r\n]{0,20}",
    ) {
        for version in [ProxyVersion::V1, ProxyVersion::V2] {
            let endpoints = named.then_some(Endpoints { client, destination });
            let header = write_proxy_header(version, endpoints);
            let read = read_proxy_header(&[&header, rest.as_bytes()].concat());
            let read = read.expect("valid").expect("complete");
            prop_assert_eq!(read.length, header.len());
            let plain = |it: SocketAddr| (it.ip().to_canonical(), it.port());
            let ends = |it: Endpoints| (plain(it.client), plain(it.destination));
            prop_assert_eq!(read.endpoints.map(ends), endpoints.map(ends));
        }
    }

    #[test]
    fn any_bytes_are_read_within_the_limits(
        start in prop_oneof![
            Just(&b""[..]),
            Just(&b"PROXY TCP4 "[..]),
            Just(&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x20"[..]),
        ],
        rest in proptest::collection::vec(any::<u8>(), 0..1200),
    ) {
        let bytes = [start, &rest].concat();
        match read_proxy_header(&bytes) {
            Ok(Some(header)) => prop_assert!(header.length <= bytes.len().min(HEADER_BYTES_MAX)),
            Ok(None) => prop_assert!(bytes.len() < HEADER_BYTES_MAX),
            Err(_) => {}
        }
    }
}
