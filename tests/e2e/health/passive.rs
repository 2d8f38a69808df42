//! Backends that fail under traffic are ejected immediately, and no request fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::support::{Proxy, ServerResponse, Settings, Upstream, eventually};

fn ejections(proxy: &Proxy) -> f64 {
    let metrics = proxy.metrics();
    metrics.count("weir_backend_ejections_total", &[])
}

/// A worker ejects a backend at once, but the control plane counts that a moment later.
fn wait_for_one_ejection(proxy: &Proxy) {
    eventually("one ejection is counted", || ejections(proxy) == 1.0);
}

/// Returns the most probes that a backend can have got since `began`.
fn probes_max(began: Instant) -> usize {
    began.elapsed().as_secs() as usize
}

/// Runs clients during `during`; returns the number of responses and the statuses of failed ones.
fn under_load(proxy: &Proxy, clients: usize, during: impl FnOnce()) -> (usize, Vec<u16>) {
    let (stop, responses) = (AtomicBool::new(false), AtomicUsize::new(0));
    let bad = std::thread::scope(|scope| {
        let client = || {
            let (mut client, mut bad) = (proxy.client(), Vec::new());
            while !stop.load(Relaxed) {
                let status = client.get("/").status();
                responses.fetch_add(1, Relaxed);
                if status != 200 {
                    bad.push(status);
                }
            }
            bad
        };
        let clients: Vec<_> = (0..clients).map(|_| scope.spawn(client)).collect();
        eventually("the load runs", || responses.load(Relaxed) > 200);
        during();
        stop.store(true, Relaxed);
        let bad = clients
            .into_iter()
            .flat_map(|client| client.join().unwrap());
        bad.collect()
    });
    (responses.into_inner(), bad)
}

#[test]
fn backend_that_dies_under_load_fails_no_get() {
    const CLIENTS: usize = 8;
    let [one, two, dying] = ["one", "two", "three"].map(Upstream::named);
    let address = dying.address();
    let proxy = Settings::http_to(&[&one, &two, &dying]).start();
    let began = Instant::now();
    let (responses, bad) = under_load(&proxy, CLIENTS, || {
        dying.drop_by_reset();
        wait_for_one_ejection(&proxy);
        std::thread::sleep(Duration::from_millis(200));
    });
    assert!(bad.is_empty(), "{bad:?} of {responses}");
    let failures = proxy.metrics().count(
        "weir_backend_connect_failures_total",
        &[("address", &address.to_string())],
    );
    // Three failures in a row eject the backend. More are possible, because every client may
    // already have had a request in flight.
    let most = (3 + CLIENTS + probes_max(began)) as f64;
    assert!((3.0..=most).contains(&failures), "{failures}");
}

#[test]
fn backend_that_responds_with_500_is_ejected_if_others_succeed() {
    let (one, two) = (Upstream::named("ok"), Upstream::named("ok"));
    let broken = Upstream::http(|_| ServerResponse::new(500, "", b"broken"));
    let proxy = Settings::http_to(&[&one, &broken, &two]).start();
    let mut client = proxy.client();
    let began = Instant::now();
    let errors = (0..60).filter(|_| client.get("/").status() == 500).count();
    assert_eq!(errors, 10);
    assert!(broken.request_count() <= 10 + probes_max(began));
    wait_for_one_ejection(&proxy);
}

#[test]
fn ejection_is_listed_with_its_next_probe_and_ends_when_an_operator_sets_the_backend_ready() {
    let one = Upstream::named("ok");
    let broken = Upstream::http(|_| ServerResponse::new(500, "", b"broken"));
    let proxy = Settings::http_to(&[&one, &broken]).start();
    let mut client = proxy.client();
    (0..40).for_each(|_| drop(client.get("/")));
    let listed = || proxy.ctl().run("backend list app");
    let told = listed();
    assert!(
        told.contains("down, ejected: ") && told.contains(", next probe 2"),
        "{told}"
    );
    assert_eq!(proxy.metrics().sum("weir_backend_ejected", &[]), Some(1.0));
    let ready = format!("backend enable app {}", broken.address());
    proxy.ctl().run(&ready);
    assert!(!listed().contains("ejected"), "{}", listed());
    let before = broken.request_count();
    (0..4).for_each(|_| drop(client.get("/")));
    assert!(broken.request_count() > before);
}

#[test]
fn url_that_fails_on_all_backends_ejects_none() {
    let server = || {
        Upstream::http(|request| match request.target() {
            "/broken" => ServerResponse::new(500, "", b""),
            _ => ServerResponse::text("ok"),
        })
    };
    let (one, two, three) = (server(), server(), server());
    for settings in [
        Settings::http_to(&[&one]),
        Settings::http_to(&[&one, &two, &three]),
    ] {
        let proxy = settings.start();
        let mut client = proxy.client();
        (0..60).for_each(|_| assert_eq!(client.get("/").status(), 200));
        (0..60).for_each(|_| assert_eq!(client.get("/broken").status(), 500));
        (0..60).for_each(|_| assert_eq!(client.get("/").status(), 200));
        assert_eq!(ejections(&proxy), 0.0);
    }
}

#[test]
fn success_between_errors_resets_the_consecutive_count() {
    let ok = Upstream::named("ok");
    let served = Arc::new(AtomicUsize::new(0));
    let flaky = Upstream::http(move |_| match served.fetch_add(1, Relaxed) % 5 {
        4 => ServerResponse::text("for once"),
        _ => ServerResponse::new(503, "", b""),
    });
    let proxy = Settings::http_to(&[&ok, &flaky]).start();
    let mut client = proxy.client();
    (0..100).for_each(|_| drop(client.get("/")));
    assert_eq!(flaky.request_count(), 50);
    assert_eq!(ejections(&proxy), 0.0);
}

#[test]
fn backend_with_truncated_or_malformed_responses_is_ejected() {
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n";
    let nonsense = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhello\r\n";
    let short = "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhello";
    for (text, reset) in [
        (chunked, false),
        (nonsense, false),
        (short, false),
        (short, true),
    ] {
        let good = Upstream::named("good");
        let cutting = Upstream::scripted(move |mut connection| {
            if connection.try_request().is_ok() {
                connection.send(text);
                if reset {
                    connection.into_wire().reset();
                }
            }
        });
        let proxy = Settings::http_to(&[&cutting, &good]).start();
        let began = Instant::now();
        for _ in 0..30 {
            let mut wire = proxy.connect();
            wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
            let response = wire.read_response("GET");
            assert!(
                response.is_err() || response.unwrap().text() == "good",
                "{text}"
            );
        }
        let failures = cutting.request_count();
        assert!(
            (5..=12 + probes_max(began)).contains(&failures),
            "{failures}: {text}"
        );
        wait_for_one_ejection(&proxy);
        let metrics = proxy.metrics();
        let cause = [("cause", "consecutive_broken_responses")];
        assert_eq!(metrics.count("weir_backend_ejections_total", &cause), 1.0);
    }
}

#[test]
fn complete_response_resets_the_count_of_truncated_ones() {
    let asked = AtomicUsize::new(0);
    let moody = Upstream::scripted(move |mut connection| {
        if connection.try_request().is_ok() {
            // Every fifth response is complete.
            let length = if asked.fetch_add(1, Relaxed) % 5 == 4 {
                5
            } else {
                10
            };
            connection.send(format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\nhello"
            ));
        }
    });
    let good = Upstream::named("good");
    let proxy = Settings::http_to(&[&moody, &good]).start();
    for _ in 0..40 {
        let mut wire = proxy.connect();
        wire.send("GET / HTTP/1.1\r\nHost: a\r\n\r\n");
        let _ = wire.read_response("GET");
    }
    assert_eq!((moody.request_count(), ejections(&proxy)), (20, 0.0));
}

#[test]
fn response_has_retry_after_if_no_backend_passes_its_check() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one, &two])
        .without_queue()
        .group_with(
            "check",
            "{ path = \"/\", interval = \"100ms\", timeout = \"10s\" }",
        )
        .start();
    assert_eq!(proxy.client().get("/").status(), 200);
    one.drop_by_reset();
    two.drop_by_reset();
    eventually("the 503 has a Retry-After", || {
        let response = proxy.client().get("/");
        let wait = response
            .field("retry-after")
            .and_then(|wait| wait.parse::<u32>().ok());
        response.text().contains("no_backend") && wait.is_some_and(|wait| (1..=60).contains(&wait))
    });
}

#[test]
fn sticky_client_leaves_a_backend_that_does_not_respond() {
    let broken = Arc::new(AtomicUsize::new(usize::MAX));
    let servers = [0, 1].map(|number| {
        let broken = Arc::clone(&broken);
        Upstream::http(move |_| {
            if broken.load(Relaxed) == number {
                ServerResponse::raw("").then_close()
            } else {
                ServerResponse::text(number.to_string())
            }
        })
    });
    let proxy = Settings::http_to(&[&servers[0], &servers[1]])
        .group_with("sticky", "{ source = true, spill_over = true }")
        .start();
    let mut client = proxy.client();
    let home: usize = client.get("/").text().parse().unwrap();
    let began = Instant::now();
    broken.store(home, Relaxed);
    let other = (1 - home).to_string();
    (0..20).for_each(|_| assert_eq!(client.get("/").text(), other));
    wait_for_one_ejection(&proxy);
    let asked = servers[home].request_count();
    (0..20).for_each(|_| assert_eq!(client.get("/").text(), other));
    assert!(servers[home].request_count() <= asked + probes_max(began));
}
