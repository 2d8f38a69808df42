//! Which requests are retried, on which backend, and how the retry budget limits them.

use std::time::{Duration, Instant};

use crate::support::{ServerResponse, Settings, Upstream, closed_port, eventually, full_backlog};

/// Starts an upstream that reads a request and resets the connection.
fn resetting() -> Upstream {
    Upstream::scripted(|mut connection| {
        if connection.try_request().is_ok() {
            connection.into_wire().reset();
        }
    })
}

/// Starts an upstream that accepts every request and never responds.
fn black_hole() -> Upstream {
    Upstream::scripted(|mut connection| {
        connection.patient_for(Duration::from_secs(900));
        while connection.try_request().is_ok() {}
    })
}

fn saying(status: u16, text: &'static str) -> Upstream {
    Upstream::http(move |_| ServerResponse::new(status, "", text.as_bytes()))
}

fn attempts(upstreams: &[&Upstream]) -> usize {
    upstreams
        .iter()
        .map(|upstream| upstream.request_count())
        .sum()
}

#[test]
fn reset_get_is_retried_on_another_backend() {
    let (one, two, good) = (resetting(), resetting(), Upstream::named("good"));
    let proxy = Settings::http_to(&[&one, &two, &good])
        .group_with("retry", "{ after_reset_max = 2 }")
        .ejecting_nobody()
        .start();
    let mut client = proxy.client();
    for _ in 0..30 {
        assert_eq!(client.get("/").text(), "good");
    }
    assert_eq!(good.request_count(), 30);
    let failed = attempts(&[&one, &two]);
    assert!((20..=60).contains(&failed), "{failed}");
}

#[test]
fn reset_post_is_not_retried() {
    let (bad, good) = (resetting(), Upstream::named("good"));
    let proxy = Settings::http_to(&[&bad, &good]).ejecting_nobody().start();
    let mut client = proxy.client();
    let statuses: Vec<u16> = (0..20).map(|_| client.post("/", b"pay").status()).collect();
    let rejected = statuses.iter().filter(|status| **status == 502).count();
    assert_eq!(attempts(&[&bad, &good]), 20);
    assert_eq!((rejected, bad.request_count()), (10, 10));
}

#[test]
fn request_is_retried_if_the_connection_is_reset_before_sending() {
    let (bad, good) = (
        Upstream::scripted(|wire| wire.into_wire().reset()),
        Upstream::named("good"),
    );
    let proxy = Settings::http_to(&[&bad, &good])
        .ejecting_nobody()
        .group_with("retry", "{ budget_percent = 100, budget_floor = 1000 }")
        .start();
    // The reset only sometimes arrives before the request is sent; concurrent requests make that
    // more likely.
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut client = proxy.client();
                for _ in 0..250 {
                    assert_eq!(client.get("/").text(), "good");
                }
            });
        }
    });
    assert!(bad.accepted() > 500, "{}", bad.accepted());
}

#[test]
fn reset_is_not_retried_if_the_group_disables_it() {
    let (bad, good) = (resetting(), Upstream::named("good"));
    let proxy = Settings::http_to(&[&bad, &good])
        .ejecting_nobody()
        .group_with("retry", "{ on = [] }")
        .start();
    let mut client = proxy.client();
    let rejected = (0..20).filter(|_| client.get("/").status() == 502).count();
    assert_eq!((rejected, attempts(&[&bad, &good])), (10, 20));
}

#[test]
fn configured_status_is_retried_for_get_but_not_for_post() {
    let (busy, good) = (saying(503, "busy"), Upstream::named("good"));
    let proxy = Settings::http_to(&[&busy, &good])
        .ejecting_nobody()
        .group_with("retry", "{ on = [\"503\"] }")
        .start();
    let mut client = proxy.client();
    for _ in 0..20 {
        assert_eq!(client.get("/").text(), "good");
    }
    assert_eq!(busy.request_count(), 10);
    let statuses: Vec<u16> = (0..10).map(|_| client.post("/", b"x").status()).collect();
    let rejected = statuses.iter().filter(|status| **status == 503).count();
    assert_eq!(rejected, 5, "a POST is not retried");
}

#[test]
fn last_response_is_forwarded_if_every_attempt_fails() {
    let (one, two) = (saying(503, "one"), saying(503, "two"));
    let proxy = Settings::http_to(&[&one, &two])
        .ejecting_nobody()
        .group_with("retry", "{ on = [\"5xx\"] }")
        .start();
    let mut client = proxy.client();
    for _ in 0..10 {
        let response = client.get("/");
        assert_eq!(response.status(), 503);
        assert!(["one", "two"].contains(&&*response.text()));
    }
    assert_eq!((one.request_count(), two.request_count()), (10, 10));
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn request_is_not_retried_once_a_response_has_begun() {
    let stuttering = || {
        Upstream::scripted(|mut connection| {
            if connection.try_request().is_ok() {
                connection.send("HTTP/1.1 200 OK\r\nContent-Le");
            }
        })
    };
    let (one, two) = (stuttering(), stuttering());
    let proxy = Settings::http_to(&[&one, &two]).ejecting_nobody().start();
    assert_eq!(proxy.client().get("/").status(), 502);
    assert_eq!(attempts(&[&one, &two]), 1);
}

#[test]
#[ignore = "takes a while"]
fn silent_backend_is_abandoned_after_per_try_timeout() {
    let (hole, good) = (black_hole(), Upstream::named("good"));
    // The timeout applies to the good backend, too.
    let proxy = Settings::http_to(&[&hole, &good])
        .group_with("retry", "{ per_try_timeout = \"1s\" }")
        .start();
    let mut client = proxy.client();
    let started = Instant::now();
    for _ in 0..40 {
        assert_eq!(client.get("/").text(), "good");
    }
    let failures = hole.request_count();
    assert!(
        (5..=12).contains(&failures),
        "then it is ejected: {failures}"
    );
    let took = started.elapsed();
    assert!(took > Duration::from_secs(5), "{took:?}");
    eventually("the backend is reported", || {
        proxy.stderr().contains("ejected: it does not respond")
    });
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn connection_attempt_is_abandoned_after_per_try_timeout() {
    let (full, good) = (full_backlog(), Upstream::named("good"));
    let proxy = Settings::http_to(&[&good])
        .member(&full.address(), "id = \"full\"")
        .group_timeout("connect", "1m")
        .group_with("retry", "{ per_try_timeout = \"200ms\" }")
        .ejecting_nobody()
        .start();
    let mut client = proxy.client();
    // Nothing was sent, so any request may be retried. On a busy machine the timeout may also end
    // an attempt at the good backend.
    eventually("four successive requests are served", || {
        (0..4).all(|_| client.post("/", b"x").text() == "good")
    });
    let metrics = proxy.metrics();
    let failures = [("backend", "full")];
    assert!(metrics.count("weir_backend_connect_failures_total", &failures) >= 2.0);
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn post_to_a_silent_backend_gets_504_after_per_try_timeout() {
    let hole = black_hole();
    let proxy = Settings::http_to(&[&hole])
        .ejecting_nobody()
        .group_timeout("response", "10m")
        .group_with("retry", "{ per_try_timeout = \"200ms\" }")
        .start();
    assert_eq!(proxy.client().post("/", b"x").status(), 504);
    hole.wait_for_requests(1);
    assert_eq!(hole.request_count(), 1);
}

#[test]
#[ignore = "takes a while"]
fn total_outage_retries_at_most_a_fifth_of_the_requests() {
    const REQUESTS: usize = 2000;
    let (one, two) = (resetting(), resetting());
    let proxy = Settings::http_to(&[&one, &two])
        .ejecting_nobody()
        .group_with("retry", "{ budget_floor = 0 }")
        .start();
    let mut client = proxy.client();
    for _ in 0..REQUESTS {
        assert_eq!(client.get("/").status(), 502);
    }
    let attempts = attempts(&[&one, &two]);
    let most = REQUESTS * 12 / 10;
    assert!(
        (REQUESTS * 11 / 10..=most).contains(&attempts),
        "{attempts}"
    );
    let rejected = proxy
        .metrics()
        .count("weir_backend_retries_rejected_total", &[]);
    assert_eq!(rejected, (2 * REQUESTS - attempts) as f64);
}

#[test]
fn budget_floor_allows_retries_in_a_quiet_group() {
    let (bad, good) = (resetting(), Upstream::named("good"));
    let proxy = Settings::http_to(&[&bad, &good])
        .ejecting_nobody()
        .group_with("retry", "{ budget_percent = 0, budget_floor = 1 }")
        .start();
    let mut client = proxy.client();
    let lost = (0..40).filter(|_| client.get("/").status() == 502).count();
    // Ten retries in ten seconds; the remaining requests to the bad backend had no retry left.
    assert!((5..=10).contains(&lost), "{lost}");
}

#[test]
fn refused_connection_without_another_backend_is_not_counted_as_a_retry() {
    let closed = closed_port();
    let proxy = Settings::http_to(&[&closed])
        .without_queue()
        .ejecting_nobody()
        .start();
    let mut client = proxy.client();
    for _ in 0..4 {
        assert_eq!(client.get("/").status(), 502);
    }
    proxy.wait_for_metric("weir_backend_connect_failures_total", &[], 4.0);
    let retries = proxy.metrics().count("weir_backend_retries_total", &[]);
    assert_eq!(retries, 0.0);
}
