//! The key of each source, and the ambiguous cases that are rejected.

use proptest::prelude::*;

use super::*;
use crate::route::shard::body::BodyPlace;
use crate::route::shard::pointer::Pointer;

/// A request in parts.
struct Asked {
    host: &'static str,
    target: String,
    fields: Vec<(&'static str, String)>,
    /// `None` if it has not been read.
    body: Option<Vec<u8>>,
}

impl Default for Asked {
    fn default() -> Self {
        Asked {
            host: "a.org",
            target: "/".to_owned(),
            fields: Vec::new(),
            body: None,
        }
    }
}

impl RequestView for Asked {
    fn client(&self) -> Option<IpAddr> {
        "::ffff:10.0.0.1".parse().ok()
    }

    fn fields_named<'r>(&'r self, name: &str) -> impl Iterator<Item = &'r [u8]> {
        let named = move |field: &&(&'static str, String)| field.0.eq_ignore_ascii_case(name);
        self.fields
            .iter()
            .filter(named)
            .map(|field| field.1.as_bytes())
    }

    fn host(&self) -> &[u8] {
        self.host.as_bytes()
    }

    fn method(&self) -> &[u8] {
        b"GET"
    }

    fn path(&self) -> &[u8] {
        self.target.as_bytes()
    }

    fn target(&self) -> &[u8] {
        self.target.as_bytes()
    }

    fn in_body<'k>(&self, key: &BodyKey, bytes_max: usize, room: &'k mut KeyRoom) -> Extracted<'k> {
        let body = self.body.as_ref();
        body.map_or(Extracted::Unread, |body| key.find(body, bytes_max, room))
    }
}

fn request(target: &str) -> Asked {
    Asked {
        target: target.to_owned(),
        ..Asked::default()
    }
}

fn with(fields: &[(&'static str, &str)]) -> Asked {
    let fields = fields
        .iter()
        .map(|(name, value)| (*name, (*value).to_owned()));
    Asked {
        fields: fields.collect(),
        ..Asked::default()
    }
}

/// Returns the extracted key or its error as text.
fn word(source: &KeySource, request: &Asked) -> String {
    let mut room = KeyRoom::default();
    match source.extract(request, 8, &mut room) {
        Extracted::Key(key) => format!("={}", String::from_utf8_lossy(key)),
        other => format!("{other:?}").to_lowercase(),
    }
}

#[test]
fn header_with_two_different_values_is_malformed() {
    let source = KeySource::Header("x-tenant".into());
    for (fields, expected) in [
        (&[][..], "missing"),
        (&[("X-Tenant", "")], "missing"),
        (&[("X-Tenant", "a")], "=a"),
        (&[("X-Tenant", "a"), ("x-tenant", "a")], "=a"),
        (&[("X-Tenant", "a"), ("x-tenant", "b")], "malformed"),
        (&[("X-Tenant", "a"), ("x-tenant", "")], "malformed"),
        (&[("X-Tenant", "12345678")], "=12345678"),
        (&[("X-Tenant", "123456789")], "oversized"),
        (&[("X-Tenants", "a")], "missing"),
    ] {
        assert_eq!(word(&source, &with(fields)), expected, "{fields:?}");
    }
}

#[test]
fn cookie_is_found_in_any_cookie_header() {
    let source = KeySource::Cookie("sid".into());
    for (lines, expected) in [
        (&["sid=a"][..], "=a"),
        (&["x=1; sid=a;y=2"], "=a"),
        (&["x=1", "y=2;  sid=a=b "], "=a=b"),
        (&["sid=\"a\""], "=\"a\""),
        (&["sid=a; sid=a"], "=a"),
        (&["sid=a; sid=b"], "malformed"),
        (&["sid=a", "sid=b"], "malformed"),
        (&["SID=a"], "missing"),
        (&["xsid=a; sidx=b"], "missing"),
        (&["sid"], "missing"),
        (&["sid=%61"], "=%61"),
        (&["sid=123456789"], "oversized"),
    ] {
        let fields: Vec<(&str, &str)> = lines.iter().map(|line| ("Cookie", *line)).collect();
        assert_eq!(word(&source, &with(&fields)), expected, "{lines:?}");
    }
}

#[test]
fn query_parameter_is_decoded_as_form_parsers_do() {
    let source = KeySource::Query("id".into());
    for (target, expected) in [
        ("/", "missing"),
        ("/?", "missing"),
        ("/?id", "missing"),
        ("/?id=", "missing"),
        ("/?id=a", "=a"),
        ("/?x=1&id=a&y", "=a"),
        ("/?id=a+b%2B", "=a b+"),
        ("/?%69d=a", "=a"),
        ("/?id=a&%69d=%61", "=a"),
        ("/?id=a&id=b", "malformed"),
        ("/?id=a&%69d=b", "malformed"),
        ("/?id=a&id", "malformed"),
        ("/?id=%6", "malformed"),
        ("/?id=%zz", "malformed"),
        ("/?ID=a", "missing"),
        ("/?id=%31%32%33%34%35%36%37%38", "=12345678"),
        ("/?id=%31%32%33%34%35%36%37%38%39", "oversized"),
        ("/id=a", "missing"),
    ] {
        assert_eq!(word(&source, &request(target)), expected, "{target}");
    }
}

#[test]
fn path_segment_is_taken_from_the_normalised_path() {
    let source = KeySource::PathSegment(2);
    for (target, expected) in [
        ("/", "missing"),
        ("/a", "missing"),
        ("/a/", "missing"),
        ("/a/b", "=b"),
        ("/a/b/", "=b"),
        ("/a/b?c/d", "=b"),
        ("/a//b", "=b"),
        ("/x/../a/b", "=b"),
        ("/a/%62", "=b"),
        ("/a%2Fb", "=b"),
        ("/a/x/%2e%2e/b", "=b"),
        ("/a/b%", "malformed"),
        ("/a/b%4", "malformed"),
        ("/%zz/b", "malformed"),
        ("/a/123456789", "oversized"),
        ("*", "missing"),
    ] {
        assert_eq!(word(&source, &request(target)), expected, "{target}");
    }
    for padding in [2_000, 10_000] {
        let long = format!("/x/{}/../../a/b", "y".repeat(padding));
        assert_eq!(word(&source, &request(&long)), "=b");
    }
    let long = format!("/x/../{}", "y".repeat(70_000));
    assert_eq!(word(&source, &request(&long)), "oversized");
}

#[test]
fn path_is_normalised_and_url_is_not() {
    for (target, path, url) in [
        ("/a/b", "=/a/b", "=/a/b"),
        ("/a?b", "=/a", "=/a?b"),
        ("/x/../a", "=/a", "=/x/../a"),
        ("/%61", "=/a", "=/%61"),
        ("/%6", "malformed", "=/%6"),
        ("/12345678", "oversized", "oversized"),
    ] {
        assert_eq!(word(&KeySource::Path, &request(target)), path, "{target}");
        assert_eq!(word(&KeySource::Url, &request(target)), url, "{target}");
    }
}

#[test]
fn host_method_and_client_address_can_be_keys() {
    for (host, expected) in [
        ("a.org", "=a.org"),
        ("A.Org.:80", "=a.org"),
        ("[2001:DB8::0:1]:80", "oversized"),
        ("[::1]", "=::1"),
        ("", "missing"),
    ] {
        let request = Asked {
            host,
            ..Asked::default()
        };
        assert_eq!(word(&KeySource::Host, &request), expected, "{host}");
    }
    assert_eq!(word(&KeySource::Method, &Asked::default()), "=GET");
    assert_eq!(
        word(&KeySource::ClientAddress, &Asked::default()),
        "=10.0.0.1"
    );
    assert_eq!(word(&KeySource::Sni, &Asked::default()), "missing");
    assert_eq!(word(&KeySource::Random, &Asked::default()), "=0");
}

#[test]
fn body_with_a_content_coding_is_not_read() {
    let json = in_body(BodyPlace::Json(Pointer::new("/a")));
    for (fields, expected) in [
        (&[][..], "unread"),
        (&[("Content-Encoding", "identity")], "unread"),
        (&[("Content-Encoding", "")], "unread"),
        (&[("Content-Encoding", "gzip")], "compressed"),
        (&[("Content-Encoding", "identity, br")], "compressed"),
        (
            &[
                ("Content-Encoding", "identity"),
                ("content-encoding", "gzip"),
            ],
            "compressed",
        ),
    ] {
        assert_eq!(word(&json, &with(fields)), expected, "{fields:?}");
    }
}

fn in_body(place: BodyPlace) -> KeySource {
    KeySource::Body(BodyKey {
        place,
        body_bytes_max: 64,
    })
}

#[test]
fn field_of_a_form_is_a_key_if_the_request_is_a_form() {
    let form = in_body(BodyPlace::Form("id".into()));
    let kind = "application/x-www-form-urlencoded";
    for (target, fields, expected) in [
        ("/", &[("Content-Type", kind)][..], "=a b"),
        (
            "/",
            &[(
                "Content-Type",
                "Application/X-WWW-Form-Urlencoded ; charset=utf-8",
            )],
            "=a b",
        ),
        ("/", &[], "missing"),
        ("/", &[("Content-Type", "application/json")], "missing"),
        (
            "/",
            &[("Content-Type", "application/x-www-form-urlencoded2")],
            "missing",
        ),
        (
            "/",
            &[("Content-Type", kind), ("Content-Type", "text/plain")],
            "malformed",
        ),
        (
            "/",
            &[("Content-Type", kind), ("Content-Encoding", "gzip")],
            "compressed",
        ),
        ("/?id=a%20b&x=1", &[("Content-Type", kind)], "=a b"),
        ("/?id=x", &[("Content-Type", kind)], "malformed"),
    ] {
        let request = Asked {
            target: target.to_owned(),
            body: Some(b"x=1&id=a+b".to_vec()),
            ..with(fields)
        };
        assert_eq!(word(&form, &request), expected, "{target} {fields:?}");
    }
}

#[test]
fn binary_grpc_metadata_is_compared_decoded() {
    let binary = KeySource::GrpcMetadata("id-bin".into());
    for (values, expected) in [
        (&["YWI="][..], "=ab"),
        (&["YWI"], "=ab"),
        (&["YWJj"], "=abc"),
        (&["YWI=,YWI="], "=ab"),
        (&["YWI=", "YWI="], "=ab"),
        (&["YWI=, YWJj"], "malformed"),
        (&["YWI=", "YWJj"], "malformed"),
        (&["Y"], "malformed"),
        (&["YW I="], "malformed"),
        (&["-_-_"], "malformed"),
        (&[""], "missing"),
        (&[], "missing"),
        (&["MTIzNDU2Nzg="], "=12345678"),
        (&["MTIzNDU2Nzg5"], "oversized"),
    ] {
        let fields: Vec<_> = values.iter().map(|value| ("id-bin", *value)).collect();
        assert_eq!(word(&binary, &with(&fields)), expected, "{values:?}");
    }
    let long = "A".repeat(8000);
    assert_eq!(word(&binary, &with(&[("id-bin", &long)])), "oversized");
    let text = KeySource::GrpcMetadata("id".into());
    assert_eq!(word(&text, &with(&[("id", "YWI=")])), "=YWI=");
}

#[test]
fn joined_key_needs_all_of_its_values() {
    let header = |name: &str| KeySource::Header(name.into());
    let joined = KeySource::Joined([header("a"), header("b")].into());
    for (fields, expected) in [
        (&[("a", "eu"), ("b", "acme")][..], "=eu|acme"),
        (&[("a", "x|"), ("b", "%")], "=x%7C|%25"),
        (&[("a", "eu")], "missing"),
        (&[("b", "acme")], "missing"),
        (&[("a", ""), ("b", "acme")], "missing"),
        (&[("a", "1"), ("a", "2")], "malformed"),
        (&[("b", "1"), ("b", "2")], "missing"),
        (&[("a", "1234"), ("b", "123")], "=1234|123"),
        (&[("a", "1234"), ("b", "1234")], "oversized"),
        (&[("a", "123456789"), ("b", "1")], "oversized"),
    ] {
        assert_eq!(word(&joined, &with(fields)), expected, "{fields:?}");
    }
    let body = in_body(BodyPlace::Json(Pointer::new("/b")));
    let joined = KeySource::Joined([header("a"), body].into());
    let mut request = with(&[("a", "eu")]);
    assert_eq!(word(&joined, &request), "unread");
    request.body = Some(b"{\"b\": 7}".to_vec());
    assert_eq!(word(&joined, &request), "=eu|7");
    assert_eq!(
        [header("a"), joined].map(|key| key.reads_body()),
        [false, true]
    );
}

/// Returns values that are likely to be confused when they are joined.
fn values() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let byte = prop::sample::select(b"|%7C25a".to_vec());
    prop::collection::vec(prop::collection::vec(byte, 1..6), 2..4)
}

/// Returns the joined key of these values.
fn joined(values: &[Vec<u8>]) -> Vec<u8> {
    const NAMES: [&str; 3] = ["a", "b", "c"];
    let sources = NAMES.map(|name| KeySource::Header(name.into()));
    let strings = values
        .iter()
        .map(|value| String::from_utf8_lossy(value).into_owned());
    let request = Asked {
        fields: NAMES.into_iter().zip(strings).collect(),
        ..Asked::default()
    };
    let mut room = KeyRoom::default();
    let source = KeySource::Joined(sources[..values.len()].into());
    match source.extract(&request, SHARD_KEY_BYTES_MAX, &mut room) {
        Extracted::Key(key) => key.to_vec(),
        other => panic!("{other:?}"),
    }
}

proptest! {
    #[test]
    fn different_values_never_give_the_same_joined_key(one in values(), other in values()) {
        let is_same = one == other;
        // Rules with different numbers of sources have nothing in common.
        prop_assume!(one.len() == other.len());
        prop_assert_eq!(joined(&one) == joined(&other), is_same);
        let parts = joined(&one).split(|byte| *byte == KEY_SEPARATOR).count();
        prop_assert_eq!(parts, one.len());
    }

    #[test]
    fn percent_encoding_does_not_change_a_parameter(key in "[ -~]{1,8}", plus in any::<bool>()) {
        let encoded: String = key
            .bytes()
            .map(|byte| match byte {
                b' ' if plus => "+".to_owned(),
                byte if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
                byte => format!("%{byte:02x}"),
            })
            .collect();
        let target = format!("/?a=1&id={encoded}&b");
        prop_assert_eq!(word(&KeySource::Query("id".into()), &request(&target)), format!("={key}"));
    }

    #[test]
    fn key_extraction_does_not_panic_on_any_target(target in "[/a.%+&=?;2Ff]{0,40}") {
        for source in [KeySource::Query("a".into()), KeySource::PathSegment(1)] {
            let found = word(&source, &request(&target));
            prop_assert!(!found.is_empty());
        }
    }
}
