//! SIGHUP applies a new configuration without a failed request.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::Signal;

use crate::support::{Client, Proxy, ServerResponse, Settings, Upstream, eventually, port};

#[test]
fn requests_after_a_reload_go_to_the_new_backend() {
    let (old, new) = (Upstream::named("old"), Upstream::named("new"));
    let settings = Settings::http_to(&[&old]);
    let mut proxy = settings.start();
    let mut client = proxy.client();
    assert_eq!(client.get("/").text(), "old");
    let mut changed = settings.clone();
    changed.groups[0].backends = vec![new.address()];
    proxy.reload(changed);
    // The connection is the same; only the destination of its requests has changed.
    assert_eq!(client.get("/").text(), "new");
    assert_eq!(proxy.client().get("/").text(), "new");
    eventually("idle connections to the removed backend end", || {
        old.open() == 0
    });
}

#[test]
fn reload_adds_and_removes_routes() {
    let (app, api) = (Upstream::named("app"), Upstream::named("api"));
    let plain = Settings::http_to(&[&app]).group("api", &[&api]);
    let routed = plain
        .clone()
        .route("path_prefix = \"/api\"\ngroup = \"api\"");
    let mut proxy = plain.start();
    let mut client = proxy.client();
    for _ in 0..3 {
        assert_eq!(client.get("/api").text(), "app");
        proxy.reload(routed.clone());
        assert_eq!(client.get("/api").text(), "api");
        proxy.reload(plain.clone());
    }
}

#[test]
fn log_says_what_a_reload_has_changed() {
    let upstream = Upstream::named("a");
    let settings = Settings::http_to(&[&upstream]);
    let proxy = settings.start();
    let text = proxy.text();
    let (old, free) = (proxy.address(), port::Port::fresh());
    let new = free.address();
    proxy.reload_text(&text.replace(&old.to_string(), &new.to_string()));
    for line in [
        format!("listener web no longer serves {old}"),
        format!("listener web serves {new}"),
        format!("configuration reloaded: listeners/web (address \"{old}\" -> \"{new}\")"),
    ] {
        eventually(&line, || proxy.stderr().contains(&line));
    }
    proxy.signal(Signal::HUP);
    eventually("a reload without changes is logged", || {
        let line = "configuration reloaded: nothing has changed";
        proxy.stderr().contains(line)
    });
}

#[test]
#[ignore = "takes a while"]
fn no_request_fails_while_the_file_changes_under_traffic() {
    let (one, two) = (Upstream::named("1"), Upstream::named("2"));
    let settings = Settings::http_to(&[&one]).workers("2");
    let mut proxy = settings.start();
    let served = twenty_reloads_under_traffic(&mut proxy, |proxy, round| {
        let mut changed = settings.clone();
        changed.groups[0].backends = match round % 3 {
            0 => vec![two.address()],
            1 => vec![one.address(), two.address()],
            _ => vec![one.address()],
        };
        proxy.reload(changed);
    });
    let total = one.request_count() + two.request_count();
    assert_eq!(total, served, "each request was served exactly once");
}

#[test]
fn no_request_fails_while_a_listener_and_a_group_are_renamed() {
    let upstream = Upstream::named("1");
    let mut proxy = Settings::http_to(&[&upstream]).workers("2").start();
    let text = proxy.text();
    let served = twenty_reloads_under_traffic(&mut proxy, |proxy, round| {
        let renamed = text
            .replace("\"web\"", &format!("\"web-{round}\""))
            .replace("\"app\"", &format!("\"app-{round}\""));
        proxy.reload_text(&renamed);
        for line in [
            format!("groups/app-{round} added"),
            format!("listener web-{round} serves"),
        ] {
            eventually(&line, || proxy.stderr().contains(&line));
        }
    });
    assert_eq!(upstream.request_count(), served);
}

/// Sends requests on new and kept-alive connections, none of which may fail or be closed. Returns
/// their number.
fn twenty_reloads_under_traffic(proxy: &mut Proxy, reload: impl Fn(&mut Proxy, usize)) -> usize {
    let (stop, served) = (AtomicBool::new(false), AtomicUsize::new(0));
    let address = proxy.address();
    std::thread::scope(|scope| {
        for kept_alive in [true, true, true, false] {
            let (stop, served) = (&stop, &served);
            scope.spawn(move || {
                let mut client = Client::connect(address);
                while !stop.load(Ordering::Relaxed) {
                    if !kept_alive {
                        client = Client::connect(address);
                    }
                    let response = client.post("/", b"body");
                    assert_eq!(response.status(), 200, "{response:?}");
                    assert!(!response.connection("close"), "a reload closes nothing");
                    served.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for round in 0..20_usize {
                reload(proxy, round);
                let more = served.load(Ordering::Relaxed) + 20;
                eventually("traffic goes on", || served.load(Ordering::Relaxed) >= more);
            }
        }));
        stop.store(true, Ordering::Relaxed);
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    });
    served.into_inner()
}

#[test]
fn request_in_flight_finishes_at_its_old_backend_after_a_reload() {
    let old = Upstream::http(|_| ServerResponse::text("old").after(Duration::from_millis(800)));
    let new = Upstream::named("new");
    let settings = Settings::http_to(&[&old]);
    let mut proxy = settings.start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    old.wait_for_requests(1);
    let mut changed = settings.clone();
    changed.groups[0].backends = vec![new.address()];
    proxy.reload(changed);
    assert_eq!(client.response().text(), "old");
    assert_eq!(client.get("/").text(), "new");
}

#[test]
fn relayed_connection_survives_the_removal_of_its_backend() {
    let old = Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(&bytes) {
                return;
            }
        }
    });
    let new = Upstream::scripted(|mut connection| {
        connection.send("new");
        let _ = connection.read_to_end();
    });
    let settings = Settings::tcp_to(&[&old]);
    let mut proxy = settings.start();
    let mut client = proxy.connect();
    client.send("a");
    assert_eq!(client.read_exactly(1), b"a");
    let mut changed = settings.clone();
    changed.groups[0].backends = vec![new.address()];
    proxy.reload(changed);
    client.send("b");
    assert_eq!(client.read_exactly(1), b"b");
    assert_eq!(proxy.connect().read_exactly(3), b"new");
}

#[test]
fn reload_opens_and_closes_listeners() {
    let upstream = Upstream::named("ok");
    let one = Settings::http_to(&[&upstream]);
    let mut two = one.clone().listener("second", "http").to("app");
    two.listeners.swap(0, 1);
    let second = two.listeners[0].port.address();
    let mut proxy = one.start();
    assert!(!port::listens(second));
    proxy.reload(two);
    let mut kept = Client::connect(second);
    assert_eq!(kept.get("/").text(), "ok");
    proxy.reload(one);
    eventually("the removed listener is closed", || !port::listens(second));
    assert_eq!(proxy.client().get("/").text(), "ok");
    // Existing connections to the removed listener may finish or be closed, but must not hang.
    kept.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    let _ = kept.try_response();
    drop(kept);
    eventually("workers free the tables with that listener", || {
        has_one_table(&proxy)
    });
}

/// Whether every worker has freed all routing tables but the current one.
fn has_one_table(proxy: &Proxy) -> bool {
    let status = proxy.status();
    let workers = status["workers"].as_array().unwrap();
    workers
        .iter()
        .all(|worker| worker["tables_held"].as_array().unwrap().len() <= 1)
}

#[test]
fn every_worker_adopts_each_reloaded_epoch() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let mut proxy = settings.start();
    let first = proxy.epoch().unwrap();
    for round in 1..=5 {
        proxy.reload(
            settings
                .clone()
                .group("extra", &[&upstream])
                .limit("fields", &(50 + round).to_string()),
        );
        let status = proxy.status();
        assert!(proxy.epoch() > Some(first));
        for worker in status["workers"].as_array().unwrap() {
            assert_eq!(worker["epoch"], status["epoch"]["published"], "{status}");
        }
    }
    eventually("workers free old tables", || has_one_table(&proxy));
}

#[test]
fn counters_survive_a_reload() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]);
    let mut proxy = settings.start();
    let mut client = proxy.client();
    for _ in 0..7 {
        client.get("/");
    }
    proxy.reload(settings.clone().with("via", "\"weir\""));
    for _ in 0..5 {
        client.get("/");
    }
    proxy.wait_for_metric("weir_listener_requests_total", &[("code", "200")], 12.0);
    proxy.wait_for_metric("weir_backend_requests_total", &[("code", "200")], 12.0);
}
