//! Rules for headers and paths: whatever they are, backends get canonical requests.

use std::cell::RefCell;
use std::rc::Rc;

use proptest::prelude::*;
use weir_balance::rules::{MessageRules, Variables, edit_request};
use weir_config::load;
use weir_http::{FieldStorage, Forwarding, HeadLimits, RequestEdits, parse_request, write_request};

use crate::tests::message::Message;
use crate::tests::site::{reply, request};
use crate::tests::world::World;

#[path = "../../../protocols/http/fuzz/canon.rs"]
#[allow(dead_code, reason = "this test needs only the verdict")]
pub(super) mod canon;

/// Generates a header name: a framing header in some spelling, a header of the request, or any
/// other.
fn name() -> impl Strategy<Value = String> {
    let framing =
        "Content[-_]Length|transfer[-_]encoding|HOST|Connection|TE|Upgrade|Trailer|Expect";
    prop_oneof![
        framing,
        "X[-_]A|Cookie|x-forwarded-for|X-Request-Id",
        "[!-~]{1,6}"
    ]
}

/// Generates the rules of one level as TOML. Many are rejected by the configuration.
fn rules() -> impl Strategy<Value = String> {
    let value = "(\\{[a-z_]{1,15}\\}|\\{host\\}|\\{request_id\\}|[ -~]|\r\n| ){0,4}";
    let line = || (name(), value).prop_map(|(name, value)| format!("{name}: {value}"));
    let path = prop_oneof![
        Just("/"),
        Just("/a"),
        Just("/a/"),
        Just("/b/c/"),
        Just("/?x="),
        Just("/..")
    ];
    let regex = prop_oneof![Just("/(.*)"), Just("/a(.*)/(.)"), Just("(/.*)x(.*)")];
    let with = prop_oneof![Just("/$1"), Just("/$1$2"), Just("/$2?q=$1"), Just("/b$1")];
    // In ASCII text, TOML has the same escapes as Rust.
    let quoted = |text: String| format!("{text:?}");
    prop_oneof![
        line().prop_map(move |line| format!("request.set_header = {}\n", quoted(line))),
        line().prop_map(move |line| format!("request.add_header = {}\n", quoted(line))),
        name().prop_map(move |name| format!("request.remove_header = {}\n", quoted(name))),
        "[ -~]{0,8}".prop_map(move |host| format!("request.host = {}\n", quoted(host))),
        (path.clone(), path).prop_map(|(prefix, with)| format!(
            "request.replace_path = {{ prefix = \"{prefix}\", with = \"{with}\" }}\n"
        )),
        (regex, with).prop_map(|(regex, with)| format!(
            "request.replace_path = {{ regex = \"{regex}\", with = \"{with}\" }}\n"
        )),
    ]
}

fn compiled(rules: &str) -> Option<std::sync::Arc<MessageRules>> {
    let text = format!(
        "[[site]]\ngroup = \"g\"\n[[listener]]\nname = \"l\"\naddress = \"[::]:1\"\n{rules}\n\
         [[group]]\nname = \"g\"\nbackends = \"[::1]:2\"\n"
    );
    let config = load(&text, "test").ok()?;
    MessageRules::new(&config.sites[0].request, &config.sites[0].response)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_rules_make_a_request_that_backends_could_read_differently(
        levels in proptest::collection::vec(rules(), 1..6),
        target in "/([ab./?]|%2[eEfF]|%61|%0[aAdD]|%25|x){0,12}",
        fields in proptest::collection::vec((name(), "[!-~]{0,5}"), 0..4),
    ) {
        let levels: Vec<_> = levels.iter().filter_map(|rules| compiled(rules)).collect();
        let levels: Vec<_> = levels.iter().map(|rules| &rules.request).collect();
        let fields: String =
            fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let sent = format!(
            "POST {target} HTTP/1.1\r\nHost: h\r\nContent-Length: 4\r\n{fields}\r\n"
        );
        let mut storage = FieldStorage::new();
        let head = parse_request(sent.as_bytes(), &HeadLimits::default(), &mut storage);
        prop_assume!(head.is_ok());
        let Ok(head) = head else { return Ok(()) };
        let mut written = Vec::new();
        write_request(&mut written, &head, &RequestEdits {
            host: "",
            forwarding: Forwarding::XForwarded,
            trust_forwarded: true,
            client_header: None,
            client: "192.0.2.1",
            named_client: "",
            proto: "http",
            client_certificate: None,
            via: None,
            request_id: None,
            trace: None,
        });
        let variables = Variables {
            client: Some(([192, 0, 2, 1], 80).into()),
            scheme: "http",
            host: head.host(),
            request_id: b"a\r\nContent-Length: 9\r\n\r\n",
            group: "g",
            ..Variables::default()
        };
        let Ok(mut stream) = edit_request(&written, &levels, &variables) else { return Ok(()) };
        stream.extend_from_slice(b"body");
        let verdict = canon::judge(&stream);
        prop_assert_eq!(&verdict.violations, &[""; 0], "{}", String::from_utf8_lossy(&stream));
        prop_assert_eq!(verdict.messages.len(), 1);
        prop_assert_eq!(&verdict.messages[0].body, b"body");
        prop_assert!(verdict.tail.is_empty() && verdict.messages[0].target.starts_with(b"/"));
    }
}

#[test]
fn rules_of_listener_and_group_change_requests_and_responses() {
    let listener = "request.set_header = \"X-Client: {client_address}\"\n\
                    response.remove_header = \"server\"\n\
                    response.set_header = \"X-Served: {backend} {host}\"";
    let group = "request.replace_path = { prefix = \"/api/\" }\nrequest.host = \"app\"\n\
                 response.set_header = \"Server: {group}\"";
    let mut world = World::site(1, listener, group);
    let seen = Rc::new(RefCell::new(Message::default()));
    let copy = Rc::clone(&seen);
    world.backend(1, move |request, _| {
        copy.replace(request.clone());
        vec![reply("")]
    });
    let client = world.connect();
    let response = world.ask(&client, &request("GET", "/%61pi/x?y")).unwrap();
    let request = seen.take();
    assert_eq!(request.start, "GET /x?y HTTP/1.1");
    assert_eq!(request.field("host"), Some("app"));
    assert_eq!(request.field("x-client"), Some("198.51.100.7"));
    assert_eq!(response.field("server"), None);
    assert_eq!(response.field("x-served"), Some("10.0.0.1:80 h"));
}
