//! Timeouts and limits of relayed connections.

use std::time::{Duration, Instant};

use crate::support::{Settings, Upstream, eventually};

fn greeter() -> Upstream {
    Upstream::scripted(move |mut connection| {
        connection.send("hello");
        while connection.read_some().is_ok_and(|bytes| !bytes.is_empty()) {
            if !connection.try_send("more") {
                return;
            }
        }
    })
}

#[test]
fn connection_with_traffic_outlives_the_idle_timeout() {
    let upstream = greeter();
    let settings = Settings::tcp_to(&[&upstream]).timeout("idle", "1500ms");
    let proxy = settings.group_timeout("response", "1500ms").start();
    let mut client = proxy.connect();
    assert_eq!(client.read_exactly(5), b"hello");
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(3) {
        client.send("x");
        assert_eq!(client.read_exactly(4), b"more");
        client.stays_silent(Duration::from_millis(100));
    }
}

#[test]
fn client_over_the_connection_limit_waits_until_another_leaves() {
    let upstream = greeter();
    let proxy = Settings::tcp_to(&[&upstream])
        .with("connections_max", "3")
        .start();
    let mut admitted: Vec<_> = (0..3).map(|_| proxy.connect()).collect();
    for client in &mut admitted {
        assert_eq!(client.read_exactly(5), b"hello");
    }
    let mut waiting = proxy.connect();
    waiting.stays_silent(Duration::from_millis(300));
    assert_eq!(upstream.accepted(), 3);
    drop(admitted.pop());
    assert_eq!(waiting.read_exactly(5), b"hello");
    assert_eq!(upstream.accepted(), 4);
    drop(admitted);
    drop(waiting);
    eventually("all connections are closed", || upstream.open() == 0);
    assert_eq!(proxy.connect().read_exactly(5), b"hello");
}
