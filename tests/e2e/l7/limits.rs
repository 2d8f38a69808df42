//! Hard limits of a backend: never exceeded across all workers, and no permit is lost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use crate::support::{Client, PATIENCE, Proxy, ServerResponse, Settings, Upstream, eventually};

/// A backend that counts its concurrent requests and their maximum.
fn counting(pause: Duration) -> (Upstream, Arc<AtomicUsize>) {
    let (now, most) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let seen = Arc::clone(&most);
    let upstream = Upstream::http(move |_| {
        let inside = now.fetch_add(1, Ordering::SeqCst) + 1;
        seen.fetch_max(inside, Ordering::SeqCst);
        std::thread::sleep(pause);
        now.fetch_sub(1, Ordering::SeqCst);
        ServerResponse::text("ok")
    });
    (upstream, most)
}

fn limited(upstream: &Upstream, limits: &str) -> Settings {
    Settings::http_to(&[])
        .member(upstream, limits)
        .group_with("queue", "{ length_max = 0 }")
        .workers("2")
}

/// Sends requests from `count` concurrent clients until each was served `rounds` times, and returns
/// the number of 503 responses. Clients reconnect now and then, so that both workers get some.
fn hammer(proxy: &Proxy, count: usize, rounds: usize) -> usize {
    let rejected = AtomicUsize::new(0);
    let address = proxy.address();
    std::thread::scope(|scope| {
        for _ in 0..count {
            scope.spawn(|| {
                let mut client = Client::connect(address);
                let mut served = 0;
                while served < rounds {
                    let response = client.get("/");
                    match response.status() {
                        200 => served += 1,
                        503 => {
                            assert!(response.text().contains("group_full"), "{response:?}");
                            rejected.fetch_add(1, Ordering::Relaxed);
                            std::thread::sleep(Duration::from_millis(1));
                        }
                        status => panic!("{status}: {response:?}"),
                    }
                    if served % 7 == 6 {
                        client = Client::connect(address);
                    }
                }
            });
        }
    });
    rejected.into_inner()
}

#[test]
fn requests_max_is_never_exceeded_and_all_permits_return() {
    let (upstream, most) = counting(Duration::from_millis(3));
    let proxy = limited(&upstream, "requests_max = 3").start();
    let rejected = hammer(&proxy, 12, 25);
    assert!(rejected > 0, "twelve clients must exceed a limit of three");
    assert_eq!(
        most.load(Ordering::SeqCst),
        3,
        "the limit is reached, never exceeded"
    );
    let full = [("fault", "group_full")];
    proxy.wait_for_metric("weir_listener_faults_total", &full, rejected as f64);
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
    // All three permits are available again.
    most.store(0, Ordering::SeqCst);
    hammer(&proxy, 8, 10);
    assert_eq!(most.load(Ordering::SeqCst), 3);
}

#[test]
fn permits_of_failed_requests_return() {
    let upstream = Upstream::http(|request| match request.target() {
        "/dies" => {
            ServerResponse::raw("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nshort").then_close()
        }
        "/broken" => ServerResponse::raw("nonsense\r\n\r\n").then_close(),
        "/stays" => ServerResponse::text("late").after(Duration::from_secs(60)),
        _ => ServerResponse::text("ok"),
    });
    let settings = limited(&upstream, "requests_max = 1\nconnections_max = 2");
    let proxy = settings.group_timeout("response", "200ms").start();
    for target in ["/dies", "/broken", "/stays", "/dies", "/broken"] {
        let mut client = proxy.client();
        client.send(format!("GET {target} HTTP/1.1\r\nHost: test\r\n\r\n"));
        let _ = client.try_response();
        eventually("the permit is free again", || {
            proxy.client().get("/").status() == 200
        });
        let mut leaving = proxy.client();
        leaving.send("GET /stays HTTP/1.1\r\nHost: test\r\n\r\n");
        leaving.into_wire().reset();
        eventually("the permit is free again", || {
            proxy.client().get("/").status() == 200
        });
    }
    proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
}

#[test]
fn requests_over_the_limit_of_one_backend_go_to_another() {
    let (small, most) = counting(Duration::from_millis(5));
    let (large, _) = counting(Duration::ZERO);
    let proxy = limited(&small, "requests_max = 1")
        .member(&large, "")
        .start();
    assert_eq!(hammer(&proxy, 8, 20), 0);
    assert_eq!(most.load(Ordering::SeqCst), 1);
    assert!(small.request_count() > 0 && large.request_count() > 80);
}

#[test]
fn connections_max_holds_and_no_worker_keeps_all_connections() {
    let (upstream, most) = counting(Duration::from_millis(1));
    let proxy = limited(&upstream, "connections_max = 2").start();
    let open = || {
        let metrics = proxy.metrics();
        metrics.sum("weir_backend_connections", &[]).unwrap_or(0.0)
    };
    std::thread::scope(|scope| {
        let hammering = scope.spawn(|| hammer(&proxy, 6, 30));
        while !hammering.is_finished() {
            assert!(open() <= 2.0);
        }
    });
    assert!(most.load(Ordering::SeqCst) <= 2);
    // Every client is served soon, on any worker, even if another worker holds idle connections.
    for _ in 0..12 {
        let mut client = proxy.client();
        eventually("a connection is available", || {
            client.get("/").status() == 200
        });
    }
}

#[test]
fn limit_added_by_a_reload_counts_requests_in_flight() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let upstream = Upstream::http(move |_| {
        // Returns on a message, or once the sender is dropped.
        let _ = released.lock().unwrap().recv_timeout(PATIENCE);
        ServerResponse::text("ok")
    });
    let settings = limited(&upstream, "");
    let mut proxy = settings.start();
    let mut running: Vec<Client> = (0..2).map(|_| proxy.client()).collect();
    for client in &mut running {
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    }
    proxy.wait_for_metric("weir_backend_in_flight", &[], 2.0);
    let mut changed = settings.clone();
    changed.groups[0].members[0].push_str("requests_max = 2");
    proxy.reload(changed);
    assert_eq!(proxy.client().get("/").status(), 503);
    drop(release);
    for client in &mut running {
        assert_eq!(client.response().status(), 200);
    }
    assert_eq!(proxy.client().get("/").status(), 200);
}
