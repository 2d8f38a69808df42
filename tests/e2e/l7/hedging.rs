//! Hedged requests: the first response wins, and the other attempt leaves no trace.

use std::time::Duration;

use crate::support::bulk::Dice;
use crate::support::{Message, Proxy, ServerResponse, Settings, Upstream, eventually};

/// Long enough to send and respond to a second attempt, on a busy machine too.
const SLOW: Duration = Duration::from_millis(1500);

/// Returns settings with a group of these backends that hedges requests after 50 ms.
fn hedged(upstreams: &[&Upstream]) -> Settings {
    let mut settings = Settings::http_to(&[]).ejecting_nobody();
    for upstream in upstreams {
        settings = settings.member(*upstream, "requests_max = 50");
    }
    settings.group_with("hedge", "\"50ms\"")
}

/// Starts a backend that never responds and keeps its connections until the proxy closes them.
fn black_hole() -> Upstream {
    Upstream::scripted(|mut connection| {
        connection.patient_for(Duration::from_secs(900));
        while connection.try_request().is_ok() {}
    })
}

/// Starts a backend that responds with its name and the request target after a delay.
fn naming(name: &'static str, delay: Duration) -> Upstream {
    Upstream::http(move |request: &Message| {
        ServerResponse::text(format!("{name} {}", request.target())).after(delay)
    })
}

fn counts(proxy: &Proxy) -> (f64, f64) {
    let metrics = proxy.metrics();
    let count = |name| metrics.count(name, &[]);
    (
        count("weir_backend_hedges_total"),
        count("weir_backend_hedges_won_total"),
    )
}

/// Waits until no request is in flight.
fn comes_to_rest(proxy: &Proxy) {
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn hedges_serve_requests_that_are_stuck_at_one_backend() {
    let (hole, fast) = (black_hole(), Upstream::named("fast"));
    let proxy = hedged(&[&hole, &fast]).access_log("json").start();
    let mut client = proxy.client();
    assert!((0..10).all(|_| client.get("/").text() == "fast"));
    let (hedges, won) = counts(&proxy);
    assert!(
        won >= 5.0 && hedges >= won,
        "half of the requests start at the slow backend: {hedges} hedges, {won} won"
    );
    assert!(hole.request_count() >= 5);
    let lines = proxy.wait_for_log_lines(10);
    let is_hedge = |line: &&String| line.contains("\"chosen_by\":\"hedge\"");
    assert_eq!(lines.iter().filter(is_hedge).count() as f64, won);
    comes_to_rest(&proxy);
    hole.wait_until_idle();
    let thought = proxy.metrics();
    assert_eq!(
        thought.sum("weir_backend_faults_total", &[]).unwrap_or(0.0),
        0.0
    );
    assert_eq!(thought.count("weir_backend_retries_total", &[]), 0.0);
}

#[test]
fn request_with_a_sticky_cookie_is_not_hedged() {
    let (slow, fast) = (naming("slow", SLOW), naming("fast", Duration::ZERO));
    let cookie = "{ cookie = \"weir\", secret = \"0123456789abcdef\" }";
    let proxy = hedged(&[&slow, &fast]).group_with("sticky", cookie).start();
    // A POST is not hedged, so the slow backend can respond to it and set a cookie.
    let ask = |line: &str| proxy.client().ask(line);
    let mut first = (0..4).map(|_| ask("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"));
    let slow_one = first
        .find(|response| response.text() == "slow /")
        .expect("one of two");
    let given = slow_one.field("set-cookie").expect("a cookie");
    let pair = given.split(';').next().unwrap();
    let again = ask(&format!(
        "GET / HTTP/1.1\r\nHost: a\r\nCookie: {pair}\r\n\r\n"
    ));
    assert_eq!(again.text(), "slow /");
    assert_eq!(counts(&proxy), (0.0, 0.0));
}

#[test]
#[ignore = "takes a while"]
fn hedges_count_against_the_retry_budget() {
    let (slow, fast) = (naming("slow", SLOW), naming("fast", Duration::ZERO));
    let proxy = hedged(&[&slow, &fast])
        .group_with("retry", "{ budget_percent = 20, budget_floor = 0 }")
        .start();
    let mut client = proxy.client();
    let waited = (0..30)
        .filter(|_| client.get("/").text().starts_with("slow"))
        .count();
    let (hedges, won) = counts(&proxy);
    assert!(
        (1.0..=6.0).contains(&hedges),
        "at most a fifth of 30 requests: {hedges}"
    );
    assert!(won <= hedges);
    assert!(waited >= 9, "without budget, requests wait: {waited} of 15");
    let metrics = proxy.metrics();
    assert!(metrics.count("weir_backend_retries_rejected_total", &[]) >= 1.0);
}

#[test]
fn last_response_is_forwarded_if_both_attempts_fail() {
    let slow = Upstream::http(|_| ServerResponse::new(500, "", b"slow").after(SLOW));
    let quick = Upstream::http(|_| ServerResponse::new(503, "", b"quick"));
    let proxy = hedged(&[&slow, &quick]).start();
    let mut client = proxy.client();
    let statuses: Vec<u16> = (0..6).map(|_| client.get("/").status()).collect();
    // If the slow backend is tried first, the hedged attempt at the fast one fails earlier, but the
    // client gets the response of the slow one.
    assert!(statuses.contains(&500), "{statuses:?}");
    assert!(
        statuses.iter().all(|status| [500, 503].contains(status)),
        "{statuses:?}"
    );
    assert!(counts(&proxy).0 >= 1.0);
    comes_to_rest(&proxy);
}

#[test]
fn client_gets_one_502_if_both_attempts_break() {
    let breaking = || {
        Upstream::scripted(|mut connection| {
            if connection.try_request().is_ok() {
                std::thread::sleep(SLOW);
                connection.into_wire().reset();
            }
        })
    };
    let (one, two) = (breaking(), breaking());
    let proxy = hedged(&[&one, &two]).group_with("retries", "0").start();
    let mut client = proxy.client();
    for _ in 0..3 {
        assert_eq!(client.get("/").status(), 502);
    }
    assert_eq!(one.request_count() + two.request_count(), 6);
    comes_to_rest(&proxy);
}

#[test]
fn both_attempts_are_closed_if_the_client_disconnects() {
    let (one, two) = (black_hole(), black_hole());
    let proxy = hedged(&[&one, &two]).start();
    for asked in 1..=3 {
        let mut wire = proxy.connect();
        wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        one.wait_for_requests(asked);
        two.wait_for_requests(asked);
        wire.reset();
        one.wait_until_idle();
        two.wait_until_idle();
    }
    comes_to_rest(&proxy);
    assert_eq!(counts(&proxy), (3.0, 0.0));
}

/// Starts a backend that responds with the request target after a random delay, or fails in a
/// random way.
fn moody() -> Upstream {
    Upstream::scripted(|mut connection| {
        connection.patient_for(Duration::from_secs(900));
        let mut dice = Dice::new(connection.number as u64);
        while let Ok(request) = connection.try_request() {
            let text = request.target();
            let response = format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{text}",
                text.len()
            );
            std::thread::sleep(Duration::from_millis(dice.below(80)));
            let sent = match dice.below(8) {
                0 => return connection.into_wire().reset(),
                1 => return,
                2 => connection.try_send("HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n"),
                3 => connection.try_send("HTTP/1.1 200 OK\r\nCont"),
                4 => connection.try_send("what\r\n\r\n"),
                _ => connection.try_send(response),
            };
            if !sent {
                return;
            }
        }
    })
}

#[test]
fn random_failures_leak_no_request_permit_or_connection() {
    let upstreams = [moody(), moody(), moody()];
    let mut settings = Settings::http_to(&[]).ejecting_nobody();
    for upstream in &upstreams {
        settings = settings.member(upstream, "requests_max = 2");
    }
    let proxy = settings
        .group_with("hedge", "\"20ms\"")
        .group_with("retry", "{ budget_percent = 100, budget_floor = 1000 }")
        .group_with("breaker", "{}")
        .group_timeout("response", "200ms")
        .start();
    std::thread::scope(|scope| {
        for seed in 0..6 {
            let proxy = &proxy;
            scope.spawn(move || {
                let mut dice = Dice::new(seed);
                for number in 0..25 {
                    let target = format!("/{seed}/{number}");
                    let mut wire = proxy.connect();
                    wire.send(format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n"));
                    if dice.below(4) == 0 {
                        std::thread::sleep(Duration::from_millis(dice.below(60)));
                        wire.reset();
                    } else if let Ok(response) = wire.read_response("GET")
                        && response.status() == 200
                    {
                        assert_eq!(response.text(), target);
                    }
                }
            });
        }
    });
    assert!(counts(&proxy).0 > 0.0);
    comes_to_rest(&proxy);
    // A backend whose permits have leaked never gets another request. Those of clients that have
    // left are returned only after the usual time of their requests.
    let before = upstreams.each_ref().map(Upstream::request_count);
    eventually("each backend gets another request", || {
        let mut wire = proxy.connect();
        wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        let _ = wire.read_response("GET");
        let mut counts = upstreams.iter().map(Upstream::request_count).zip(before);
        counts.all(|(now, before)| now > before)
    });
    comes_to_rest(&proxy);
    drop(upstreams);
    proxy.wait_for_metric("weir_backend_connections", &[], 0.0);
}
