//! Shutdown: SIGTERM lets running requests finish until a deadline; SIGINT does not.

use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::support::{
    Client, PATIENCE, Proxy, ServerResponse, Settings, Upstream, Wire, eventually, port,
};

/// Starts a proxy and a client whose request has reached the backend but has no response yet.
fn under_way(upstream: &Upstream, settings: &Settings) -> (Proxy, Client) {
    let proxy = settings.start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    upstream.wait_for_requests(1);
    (proxy, client)
}

/// A backend that never responds.
fn silent() -> Upstream {
    Upstream::scripted(|mut connection| {
        connection.patient_for(Duration::from_secs(900));
        connection.request();
        let _ = connection.read_to_end();
    })
}

/// A backend that responds only after a message on the returned channel.
fn held() -> (Upstream, mpsc::Sender<()>) {
    let (release, released) = mpsc::channel();
    let released = Mutex::new(released);
    let upstream = Upstream::http(move |_| {
        let _ = released.lock().unwrap().recv();
        ServerResponse::text("done")
    });
    (upstream, release)
}

#[test]
fn drain_finishes_requests_in_flight_and_exits_with_0() {
    let (upstream, release) = held();
    let (mut proxy, mut client) = under_way(&upstream, &Settings::http_to(&[&upstream]));
    proxy.signal(Signal::TERM);
    eventually("the listener is closed", || !port::listens(proxy.address()));
    release.send(()).unwrap();
    let response = client.response();
    assert_eq!(response.text(), "done");
    client.expect_closed();
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn drain_closes_idle_connections_after_drain_idle_timeout() {
    let upstream = Upstream::named("ok");
    // They are closed one by one in the second half of the time.
    for (grace, expected) in [("0s", Duration::ZERO), ("2s", Duration::from_secs(1))] {
        let mut proxy = Settings::http_to(&[&upstream])
            .drain_timeout("60s")
            .drain_idle_timeout(grace)
            .start();
        let mut clients: Vec<_> = (0..20).map(|_| proxy.client()).collect();
        for client in &mut clients {
            client.get("/");
        }
        let start = Instant::now();
        proxy.signal(Signal::TERM);
        for client in &mut clients {
            client.expect_closed();
        }
        assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
        let took = start.elapsed();
        assert!(took >= expected, "{took:?}");
    }
}

#[test]
fn idle_client_may_send_one_more_request_during_a_drain() {
    let upstream = Upstream::named("ok");
    let mut proxy = Settings::http_to(&[&upstream])
        .drain_timeout("10m")
        .drain_idle_timeout("5m")
        .start();
    let (mut used, mut fresh) = (proxy.client(), proxy.client());
    used.get("/");
    proxy.signal(Signal::TERM);
    eventually("the listener is closed", || !port::listens(proxy.address()));
    for client in [&mut used, &mut fresh] {
        let response = client.get("/");
        assert!(response.connection("close"), "{response:?}");
        client.expect_closed();
    }
    // No connection is left, so the drain ends before its timeout.
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

/// Sends requests on one connection until a response has `Connection: close`; returns their number.
/// A client that finds its connection closed before it sends a request has lost nothing.
fn ask_until_told(mut wire: Wire, pause: Duration) -> usize {
    let mut responded = 0;
    loop {
        if wire.closes_within(pause) {
            return responded;
        }
        assert!(
            wire.try_send("GET / HTTP/1.1\r\nHost: a\r\n\r\n"),
            "closed without a response with Connection: close"
        );
        let response = wire
            .read_response("GET")
            .expect("a response to every request sent");
        assert_eq!(response.text(), "ok");
        responded += 1;
        if response.connection("close") {
            return responded;
        }
    }
}

#[test]
fn drain_under_load_loses_no_request_on_a_kept_alive_connection() {
    let upstream = Upstream::named("ok");
    for _ in 0..3 {
        let mut proxy = Settings::http_to(&[&upstream])
            .drain_timeout("60s")
            .drain_idle_timeout("10s")
            .start();
        let before = upstream.request_count();
        std::thread::scope(|scope| {
            // All are connected before the signal may arrive.
            let wires: Vec<Wire> = (0..16).map(|_| proxy.connect()).collect();
            let clients: Vec<_> = wires
                .into_iter()
                .zip((1..).map(Duration::from_millis))
                .map(|(wire, pause)| scope.spawn(move || ask_until_told(wire, pause)))
                .collect();
            upstream.wait_for_requests(before + 300);
            proxy.signal(Signal::TERM);
            for client in clients {
                assert!(client.join().unwrap() > 0);
            }
        });
        assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
    }
}

#[test]
fn response_during_a_drain_has_connection_close() {
    let upstream =
        Upstream::http(|_| ServerResponse::text("done").after(Duration::from_millis(1000)));
    let (mut proxy, mut client) = under_way(&upstream, &Settings::http_to(&[&upstream]));
    proxy.signal(Signal::TERM);
    let response = client.response();
    assert!(response.connection("close"), "{response:?}");
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn a_drain_lets_an_upload_finish() {
    let upstream = Upstream::named("stored");
    let mut proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send("PUT / HTTP/1.1\r\nHost: test\r\nContent-Length: 20\r\n\r\n0123456789");
    eventually("the upload has reached the backend", || {
        upstream.accepted() == 1
    });
    proxy.signal(Signal::TERM);
    eventually("the listener is closed", || !port::listens(proxy.address()));
    client.send("0123456789");
    assert_eq!(client.response().text(), "stored");
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn a_drain_lets_a_relayed_connection_finish() {
    let upstream = Upstream::scripted(|mut connection| {
        assert_eq!(connection.read_exactly(3), b"one");
        connection.send("two");
        assert_eq!(connection.read_exactly(5), b"three");
    });
    let mut proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    client.send("one");
    assert_eq!(client.read_exactly(3), b"two");
    proxy.signal(Signal::TERM);
    eventually("the listener is closed", || !port::listens(proxy.address()));
    client.send("three").expect_closed();
    // The backend's half is closed; the pair ends when the client's half is closed too.
    drop(client);
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn drain_ends_at_drain_timeout_despite_requests_in_flight() {
    let upstream = silent();
    let (mut proxy, mut client) = under_way(
        &upstream,
        &Settings::http_to(&[&upstream]).drain_timeout("1s"),
    );
    let start = Instant::now();
    proxy.signal(Signal::TERM);
    let status = proxy.wait_for_exit(PATIENCE);
    assert!(status.code().is_some(), "{status:?}");
    let took = start.elapsed();
    assert!(
        took >= Duration::from_millis(900) && took < Duration::from_secs(15),
        "{took:?}"
    );
    let (rest, _) = client.read_to_end();
    assert!(
        rest.is_empty() || rest.starts_with(b"HTTP/1.1 503"),
        "{rest:?}"
    );
}

#[test]
fn sigint_stops_the_process_at_once() {
    let upstream = silent();
    let (mut proxy, _client) = under_way(
        &upstream,
        &Settings::http_to(&[&upstream]).drain_timeout("60s"),
    );
    proxy.signal(Signal::INT);
    let status = proxy.wait_for_exit(PATIENCE);
    assert!(status.code().is_some(), "{status:?}");
}

#[test]
fn sigint_ends_a_drain_at_once() {
    let upstream = silent();
    let (mut proxy, _client) = under_way(
        &upstream,
        &Settings::http_to(&[&upstream]).drain_timeout("60s"),
    );
    proxy.signal(Signal::TERM);
    eventually("the listener is closed", || !port::listens(proxy.address()));
    proxy.signal(Signal::INT);
    proxy.wait_for_exit(PATIENCE);
}

#[test]
fn ready_returns_503_during_a_drain() {
    let (upstream, release) = held();
    let (mut proxy, mut client) = under_way(&upstream, &Settings::http_to(&[&upstream]));
    proxy.signal(Signal::TERM);
    eventually("/ready returns 503", || {
        proxy.admin("/ready").status() == 503
    });
    release.send(()).unwrap();
    assert_eq!(client.response().text(), "done");
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn delay_fails_readiness_and_keeps_serving() {
    let upstream = Upstream::named("ok");
    // The first further section follows the keys of [shutdown].
    let settings = Settings::http_to(&[&upstream]).with("monitor_path", "\"/up\"");
    let mut proxy = settings.clone().section("delay = \"1h\"").start();
    proxy.signal(Signal::TERM);
    eventually("the monitor fails", || {
        proxy.client().get("/up").status() == 503
    });
    assert_eq!(proxy.admin("/ready").status(), 503);
    assert_eq!(proxy.client().get("/").text(), "ok");
    proxy.signal(Signal::TERM);
    assert!(proxy.wait_for_exit(PATIENCE).success());

    let mut proxy = settings.section("delay = \"100ms\"").start();
    proxy.signal(Signal::TERM);
    assert!(proxy.wait_for_exit(PATIENCE).success());
}
