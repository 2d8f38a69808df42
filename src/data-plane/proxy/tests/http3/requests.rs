//! Requests and responses, and what the settings of a listener do to them.

use std::sync::Arc;

use weir_fixtures::certificates::Ca;
use weir_http::h3::Http3Code;
use weir_http::h3::client::{data_frame, headers_frame};
use weir_tls::CaBundle;

use super::interop::files_with;
use super::*;
use crate::tests::peers::Act;
use crate::tests::site::{request, send};

#[test]
fn request_reaches_the_backend_as_http1_and_leaves_nothing_behind() {
    let mut world = world_with(1, 1, &format!("{HTTP3}\nvia = \"weir\""));
    let caller = QuicCaller::connect(&mut world);
    let response = caller.get(&mut world, "/page");
    assert_eq!(
        (response.status(), &*response.body),
        (Some(200), &b"/page 0"[..])
    );
    let backend = world.backends.values().next().unwrap().clone();
    let seen = backend.borrow().requests().next().unwrap().clone();
    assert_eq!(seen.start, "GET /page HTTP/1.1");
    assert_eq!(seen.field("via"), Some("3 weir"));
    assert_eq!(seen.field("x-forwarded-for"), Some("198.51.100.7"));
    assert_eq!(seen.field("x-forwarded-proto"), Some("https"));
    assert_eq!(seen.field("transfer-encoding"), None);
    assert_eq!(stats(&world).connections.read(), 1);
    let now = world.network().clock.instant();
    caller.act(&world, |client| client.close(now));
    world.run_for(millis(1000));
    assert_eq!((stats(&world).connections.read(), world.buffers()), (0, 0));
    assert_eq!(world.requests_with(200), 1);
}

#[test]
fn uploads_larger_than_all_windows_arrive() {
    let mut world = world();
    let caller = QuicCaller::connect(&mut world);
    let body = data_frame(content(1_200_000).as_bytes());
    for fields in [&[("content-length", "1200000")][..], &[]] {
        let head = request_frame("POST", "a.test", "/up", fields);
        let response = caller.fetch(&mut world, &[&head[..], &body].concat());
        assert_eq!(response.body, b"/up 1200000");
    }
}

#[test]
fn upload_over_a_round_trip_of_50_ms_is_not_held_back_by_the_default_window() {
    let mut world = world();
    world.network().udp.rule.delay = 25_000;
    let caller = QuicCaller::connect(&mut world);
    let head = request_frame("POST", "a.test", "/up", &[]);
    let upload = [head, data_frame(&vec![b'x'; 1_500_000])].concat();
    let started = world.micros();
    assert_eq!(caller.fetch(&mut world, &upload).body, b"/up 1500000");
    // A window of 64 KiB needs more than 23 round trips.
    let round_trips = (world.micros() - started) / 50_000;
    assert!(round_trips < 20, "{round_trips}");
}

#[test]
fn chunks_trailers_and_interim_responses_pass_in_both_directions() {
    let mut world = world();
    world.backend(1, |request, _| {
        let body = content(100_000);
        vec![send(&format!(
            "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n\
             HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
             186a0\r\n{body}\r\n0\r\nX-Seen: {}\r\n\r\n",
            request.body.len()
        ))]
    });
    let caller = QuicCaller::connect(&mut world);
    let frames = [
        request_frame("POST", "a.test", "/", &[]),
        data_frame(b"hello"),
        headers_frame(&[("x-sum", "1")]),
    ];
    let response = caller.fetch(&mut world, &frames.concat());
    assert_eq!(response.fields[0], (":status".into(), "103".into()));
    assert_eq!(response.field("x-seen"), Some("5"));
    assert!(response.body == content(100_000).as_bytes());
}

#[test]
fn response_that_breaks_off_resets_only_its_stream() {
    let mut world = world();
    world.backend(1, |request, _| match request.target() {
        "/cut" => vec![
            send("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf"),
            Act::Close,
        ],
        _ => vec![reply("whole")],
    });
    let caller = QuicCaller::connect(&mut world);
    let id = caller.request(&mut world, "/cut");
    assert_eq!(
        caller.outcome(&mut world, id),
        Err(Http3Code::InternalError as u64)
    );
    assert_eq!(caller.get(&mut world, "/").body, b"whole");
}

#[test]
fn slow_backend_outlasts_the_idle_timeout_of_the_client() {
    let mut world = world();
    world.backend(1, |_, _| vec![Act::Wait(50_000_000), reply("late")]);
    let caller = QuicCaller::connect(&mut world);
    assert_eq!(caller.get(&mut world, "/").body, b"late");
}

#[test]
fn alt_svc_is_added_as_configured_in_place_of_that_of_the_backend() {
    for (keys, expected) in [
        ("http3 = {}", Some("h3=\":80\"; ma=86400")),
        (
            "http3 = {}\npublic_port = 443",
            Some("h3=\":443\"; ma=86400"),
        ),
        (
            "http3 = {}\nresponse.remove_header = 'alt-svc'",
            Some("h3=\":80\"; ma=86400"),
        ),
        (
            "http3 = {}\nresponse.set_header = 'Alt-Svc: clear'",
            Some("clear"),
        ),
        ("http3.alt_svc = \"clear\"", Some("clear")),
        ("http3.alt_svc = \"off\"", None),
        ("", None),
    ] {
        let mut world = world_with(1, 1, &format!("tls = {{}}\n{keys}"));
        world.backend(1, |request, _| match request.target() {
            "/own" => vec![send("HTTP/1.1 204 X\r\nAlt-Svc: own\r\n\r\n")],
            _ => vec![reply("")],
        });
        let client = world.connect();
        for (target, expected) in [("/", expected), ("/own", expected.or(Some("own")))] {
            let response = world.ask(&client, &request("GET", target)).unwrap();
            let fields = response.fields.iter();
            let values = fields.filter(|it| it.0.eq_ignore_ascii_case("alt-svc"));
            assert!(
                values.map(|it| &*it.1).eq(expected),
                "{keys}: {:?}",
                response.fields
            );
        }
    }
}

#[test]
fn site_with_client_auth_gets_its_own_handshake() {
    let (ca, mut world) = (Ca::new(), world());
    let mut files = files_with(&ca, 0);
    let trusted = CaBundle::from_pem(ca.pem.as_bytes()).unwrap();
    files.ca_bundles.insert(Some("/ca.pem".into()), trusted);
    world.tls = Some(weir_tls::SharedTls {
        files: Arc::new(files),
        ..SITE.0.clone()
    });
    let own =
        "[[site]]\nhosts = \"a.test\"\ngroup = \"app\"\ntls.client_auth.ca_file = \"/ca.pem\"";
    world.publish(&load(&site(1, &format!("{HTTP3}\n{own}"), "")));
    world.run_for(millis(1));
    let anonymous = client_config(ca.clients()).unwrap();
    let stranger = QuicCaller::dial(&mut world, anonymous, "a.test");
    // The alert certificate_required.
    assert_eq!(stranger.closing_code(&mut world), 0x100 + 116);
    let tls = ca.clients_with(&ca.issue(&["member"]));
    let caller = QuicCaller::connect_with(&mut world, client_config(tls).unwrap());
    assert_eq!(caller.get(&mut world, "/").status(), Some(200));
    let backend = world.backends.values().next().unwrap().clone();
    assert!(
        backend
            .borrow()
            .requests()
            .all(|it| it.field("client-cert").is_some())
    );
    let other = caller.fetch(&mut world, &request_frame("GET", "b.test", "/", &[]));
    assert_eq!(other.status(), Some(421));
    world.run_for(millis(1100));
    let logged = world.failed_requests();
    assert!(
        logged
            .iter()
            .any(|it| it.reason.text == "the client has no certificate")
    );
}
