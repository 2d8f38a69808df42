//! Failed requests that the worker reports for the log.

use weir_balance::failure::{FailedRequests, FailurePlace};
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;

use crate::tests::peers::Act;
use crate::tests::rule::Fate;
use crate::tests::site::{millis, request, respond, send};
use crate::tests::world::World;

/// Sends a request and returns the failures that follow it: fault, reason and number.
fn failures(world: &mut World) -> Vec<(&'static str, &'static str, u64)> {
    let client = world.connect();
    world.ask(&client, &request("GET", "/"));
    world.run_for(millis(1_100));
    let failed = world.failed_requests().into_iter();
    let told = failed.map(|it: FailedRequests| (it.fault.name(), it.reason.text, it.count));
    told.collect()
}

#[test]
fn each_kind_of_failure_has_its_reason() {
    let half = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    let timeout = "timeouts = { response = \"100ms\" }";
    for (group, acts, expected) in [
        (
            "",
            vec![Act::Reset],
            ("upstream_aborted", "connection reset"),
        ),
        (
            "",
            vec![Act::Close],
            ("upstream_aborted", "connection closed without a response"),
        ),
        (
            "",
            vec![send(half), Act::Close],
            ("upstream_aborted", "connection closed during a response"),
        ),
        (
            "",
            vec![send("HTTP/1.1 200 OK\n\n")],
            ("upstream_bad_response", "bare-lf"),
        ),
        (timeout, vec![], ("upstream_timeout", "no response in time")),
        (
            timeout,
            vec![send(half)],
            ("upstream_timeout", "a response stopped"),
        ),
    ] {
        let mut world = World::site(1, "", &format!("retries = 0\n{group}"));
        world.backend(1, move |_, _| acts.clone());
        let (fault, reason) = expected;
        assert_eq!(failures(&mut world), [(fault, reason, 1)]);
    }
}

#[test]
fn rejected_response_has_advice_only_if_that_helps() {
    let long = format!("HTTP/1.1 200 OK\r\nX: {}\r\n\r\n", "x".repeat(20_000));
    let legacy = "legacy_responses = true in its group accepts what old servers send";
    for (response, fix) in [
        ("HTTP/1.1 200 OK\n\n", legacy),
        ("HTTP/1.1 200 OK\r\nno field\r\n\r\n", ""),
        (&*long, "raise limits.head_bytes of its group"),
    ] {
        let mut world = World::site(1, "", "");
        let response = response.to_owned();
        world.backend(1, move |_, _| vec![send(&response)]);
        world.get("/");
        world.run_for(millis(1_100));
        assert_eq!(world.failed_requests()[0].reason.fix, fix);
    }
}

#[test]
fn connection_failure_is_reported_even_if_a_retry_succeeds() {
    for (fate, expected) in [
        (Fate::Refused, ("connect_failed", "connection refused", 1)),
        (
            Fate::NoResponse,
            ("connect_timeout", "no connection in time", 1),
        ),
    ] {
        let group = "policy = \"round_robin\"\ntimeouts = { connect = \"100ms\" }";
        let mut world = World::site(2, "", group);
        world.decide(1, fate);
        let all = [failures(&mut world), failures(&mut world)].concat();
        assert_eq!(all, [expected]);
        assert_eq!(world.requests_with(200), 2);
    }
}

#[test]
fn group_without_a_place_for_a_request_is_reported_without_a_backend() {
    let mut world = World::site(
        0,
        "",
        "backend = [{ address = \"10.0.0.1:80\", state = \"maint\" }]",
    );
    assert_eq!(
        failures(&mut world),
        [("no_backend", "no backend is available", 1)]
    );
}

#[test]
fn rejected_client_is_reported_with_the_reason_and_what_it_has_sent() {
    let listener = "limits.body_bytes = 10";
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(5_000));
    let cut = format!("(GET /{})", "x".repeat(95));
    for (sent, reason, asked) in [
        ("GET /a HTTP/1.1\r\n\r\n", "host-missing", "(GET /a)"),
        (
            "GET /a HTTP/1.1\r\nHost: h\r\nHost: i\r\n\r\n",
            "host-repeated",
            "(GET h/a)",
        ),
        (
            "\x16\x03\x01 \"\r\n\r\n",
            "request-line",
            r#"(\x16\x03\x01 \")"#,
        ),
        (&long, "host-missing", &cut),
        (
            "PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET / HTTP/1.1\r\nHost: h\r\n\r\n",
            "PROXY header from an address that is not in proxy_protocol_from",
            "(PROXY TCP4 192.0.2.1 192.0.2.2 1 2)",
        ),
        (
            "POST / HTTP/1.1\r\nHost: h\r\nContent-Length: 11\r\n\r\n",
            "body-too-large: limits.body_bytes",
            "",
        ),
    ] {
        let mut world = World::site(1, listener, "");
        let client = world.connect();
        world.ask(&client, sent);
        world.run_for(millis(1_100));
        let failed = world.failed_requests();
        assert_eq!(failed.len(), 1, "{sent:?}");
        let FailedRequests {
            place,
            fault,
            reason: told,
            count,
            example,
        } = &failed[0];
        assert_eq!(*place, FailurePlace::Listener(ListenerSlot(0)));
        assert_eq!(
            (*fault, told.text, *count),
            (Fault::ClientBadRequest, reason, 1)
        );
        let is_example = example.starts_with("198.51.100.7:") && example.ends_with(asked);
        assert!(is_example, "{example}");
    }
}

#[test]
fn connection_without_the_required_proxy_header_is_reported() {
    let mut world = World::site(1, "proxy_protocol_from = \"198.51.100.7\"", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/"));
    world.run_for(millis(1_100));
    let failed = world.failed_requests();
    assert_eq!(failed.len(), 1);
    assert_eq!(failed[0].place, FailurePlace::Listener(ListenerSlot(0)));
    assert_eq!(failed[0].reason.text, "no PROXY header");
}

#[test]
fn errors_of_the_application_and_of_clients_are_no_failures() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![respond(500, "")]);
    assert_eq!(failures(&mut world), []);
    world.backend(1, |_, _| Vec::new());
    let client = world.connect();
    world.go_on(
        &client,
        vec![send(&request("GET", "/")), Act::Wait(1_000), Act::Close],
    );
    world.run_for(millis(1_100));
    assert_eq!(world.failed_requests(), []);
}
