//! gRPC calls, with HTTP/2 on both sides.

use std::sync::Arc;

use weir_base::fault::Fault;
use weir_base::id::WorkerId;
use weir_http::h2::Http2Settings;

use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Service};
use crate::tests::site::send;
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::World;

fn world(count: u8) -> World {
    let world = World::site(
        count,
        HTTP2,
        "protocol = \"h2\"\noutlier = { clients_min = 1 }",
    );
    world.network().http2_backends = Some(Http2Backends::default());
    world
}

/// Returns a call with one message, and with these fields.
fn call(fields: &str) -> String {
    format!(
        "POST /shop.Orders/Get HTTP/1.1\r\nHost: h\r\nContent-Type: application/grpc\r\n{fields}\
         Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
    )
}

/// Sends a message and the result of the call.
fn result(status: u8) -> Act {
    send(&format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n\
         5\r\nworld\r\n0\r\ngrpc-status: {status}\r\n\r\n"
    ))
}

#[test]
fn result_in_the_trailers_reaches_the_client() {
    let mut world = world(1);
    world.backend(1, |_, _| vec![result(5)]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &call(""));
    browser.run(&mut world, 20, true);
    let text = browser.text(id);
    assert!(
        text.ends_with("5\r\nworld\r\n0\r\ngrpc-status: 5\r\n\r\n"),
        "{text}"
    );
}

#[test]
fn trailers_have_the_limit_of_a_head_and_fail_only_their_own_call() {
    for (length, status) in [(12_000, 3), (17_000, 13), (100_000, 13)] {
        let mut world = world(1);
        world.backend(1, move |request, _| {
            if request.field("x-slow").is_some() {
                return vec![Act::Wait(30_000), result(0)];
            }
            vec![send(&format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                 0\r\ngrpc-status: 3\r\ngrpc-message: {}\r\n\r\n",
                "x".repeat(length)
            ))]
        });
        let mut browser = Browser::connect(&mut world, Http2Settings::default());
        let other = browser.ask(&world, &call("X-Slow: 1\r\n"));
        let own = browser.ask(&world, &call(""));
        browser.run(&mut world, 60, true);
        assert!(
            browser
                .text(own)
                .contains(&format!("grpc-status: {status}\r\n"))
        );
        assert!(browser.text(other).contains("grpc-status: 0\r\n"));
        assert_eq!(world.attempts_at(1), 1);
    }
}

#[test]
fn errors_of_weir_are_results_of_the_call() {
    let mut world = world(1);
    world.refuse(1);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &call(""));
    browser.run(&mut world, 30_100, true);
    let text = browser.text(id);
    assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
    assert!(
        text.contains("content-type: application/grpc\r\n"),
        "{text}"
    );
    assert!(text.contains("grpc-status: 14\r\n"), "{text}");
}

/// Clients repeat a call that was unavailable, but not one whose stream was reset.
#[test]
fn call_that_breaks_off_has_a_result() {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\n\
                Transfer-Encoding: chunked\r\n\r\n5\r\nworld\r\n";
    for (status, ends) in [(14, true), (4, false)] {
        let mut world = world(1);
        world.backend(1, move |_, _| {
            if ends {
                vec![send(head), Act::Wait(5_000), Act::Reset]
            } else {
                vec![send(head)]
            }
        });
        let mut browser = Browser::connect(&mut world, Http2Settings::default());
        let id = browser.ask(&world, &call("grpc-timeout: 100m\r\n"));
        browser.run(&mut world, 140, true);
        let end = format!("5\r\nworld\r\n0\r\ngrpc-status: {status}\r\ngrpc-message: ");
        let text = browser.text(id);
        assert!(text.contains(&end), "{text}");
    }
}

#[test]
fn quiet_bidirectional_call_ends_with_a_result() {
    let settings = format!("timeouts.body = '100ms'\n{HTTP2}");
    let mut world = World::site(1, &settings, "protocol = 'h2'\ntimeouts.response = '100ms'");
    world.network().http2_backends = Some(Http2Backends::default());
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\n\
                Transfer-Encoding: chunked\r\n\r\n5\r\nworld\r\n";
    let respond = Box::new(move |_: &mut _, _: &_, _| vec![send(head)]);
    world.serve("10.0.0.1:80", Service::Early, respond);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, call("").strip_suffix("0\r\n\r\n").unwrap());
    browser.run(&mut world, 140, true);
    let text = browser.text(id);
    assert!(text.contains("world\r\n0\r\ngrpc-status: 4\r\n"), "{text}");
}

#[test]
fn call_ends_when_its_client_stops_waiting() {
    let mut world = world(1);
    let backend = world.backend(1, |_, _| vec![]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let id = browser.ask(&world, &call("grpc-timeout: 100m\r\n"));
    browser.run(&mut world, 80, true);
    assert!(
        backend
            .borrow()
            .talks
            .values()
            .all(|talk| talk.ending.is_none())
    );
    browser.run(&mut world, 60, true);
    let text = browser.text(id);
    assert!(text.contains("grpc-status: 4\r\n"), "{text}");
    assert!(
        backend
            .borrow()
            .talks
            .values()
            .all(|talk| talk.ending.is_some())
    );
}

#[test]
fn deadline_of_a_client_is_no_failure_of_its_backend_or_group() {
    // Some backends reset the stream themselves when the deadline has passed.
    for resets in [false, true] {
        let mut world = world(1);
        world.backend(
            1,
            move |_, _| if resets { vec![Act::Reset] } else { vec![] },
        );
        let table = Arc::clone(&world.tables[0].1);
        let group = &table.groups[0];
        let mut browser = Browser::connect(&mut world, Http2Settings::default());
        let id = browser.ask(&world, &call("grpc-timeout: 1n\r\n"));
        browser.run(&mut world, 60, true);
        let text = browser.text(id);
        assert!(text.contains("grpc-status: 4\r\n"), "{resets}: {text}");
        assert_eq!(group.standing().results().no_response, 0, "{resets}");
        let faults = &group.backends()[0].stats.for_worker(WorkerId(0)).faults;
        let counted = [
            Fault::DeadlineExceeded,
            Fault::UpstreamTimeout,
            Fault::UpstreamAborted,
        ];
        let counted = counted.map(|fault| faults[fault as usize].read());
        assert_eq!(counted, [1, 0, 0], "{resets}");
    }
}

#[test]
fn backend_whose_calls_fail_is_ejected() {
    let mut world = world(2);
    world.backend(1, |_, _| vec![result(14)]);
    world.backend(2, |_, _| vec![result(5)]);
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    for _ in 0..100 {
        browser.ask(&world, &call(""));
        browser.run(&mut world, 2, true);
    }
    let seen = [1, 2].map(|number| world.seen_by(number).len());
    assert_eq!(seen.iter().sum::<usize>(), 100);
    assert!((5..30).contains(&seen[0]), "{seen:?}");
}
