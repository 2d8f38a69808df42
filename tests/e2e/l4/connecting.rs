//! Connecting to backends: which one is chosen, and what happens if it is unreachable.

use std::time::{Duration, Instant};

use crate::support::{Settings, Upstream, Wire, closed_port, full_backlog};

fn greeter(text: &'static str) -> Upstream {
    Upstream::scripted(move |mut connection| {
        connection.send(text);
        let _ = connection.read_to_end();
    })
}

#[test]
fn connection_refused_by_one_backend_goes_to_another() {
    let (closed, upstream) = (closed_port(), greeter("here"));
    let proxy = Settings::tcp_to(&[&closed, &upstream]).start();
    for _ in 0..10 {
        assert_eq!(proxy.connect().read_exactly(4), b"here");
    }
}

#[test]
fn client_is_disconnected_if_every_backend_refuses() {
    let (one, two) = (closed_port(), closed_port());
    let proxy = Settings::tcp_to(&[&one, &two]).start();
    for _ in 0..10 {
        // The reset may arrive before `connect` returns.
        match Wire::try_connect(proxy.address()) {
            Ok(mut client) => client.expect_closed(),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
        }
    }
}

#[test]
fn connecting_to_an_unresponsive_backend_times_out() {
    let full = full_backlog();
    let settings = Settings::tcp_to(&[&full]).group_with("retries", "0");
    let proxy = settings.group_timeout("connect", "400ms").start();
    let start = Instant::now();
    proxy.connect().expect_closed();
    let took = start.elapsed();
    assert!(took >= Duration::from_millis(350), "gave up after {took:?}");
}

#[test]
fn after_a_connect_timeout_the_next_backend_is_tried() {
    let (full, upstream) = (full_backlog(), greeter("here"));
    let settings = Settings::tcp_to(&[&full, &upstream]).group_with("retries", "1");
    let proxy = settings.group_timeout("connect", "200ms").start();
    for _ in 0..4 {
        assert_eq!(proxy.connect().read_exactly(4), b"here");
    }
}

#[test]
fn connections_are_spread_over_the_group() {
    let (one, two, three) = (greeter("1"), greeter("2"), greeter("3"));
    let proxy = Settings::tcp_to(&[&one, &two, &three]).start();
    let mut clients: Vec<_> = (0..30).map(|_| proxy.connect()).collect();
    for client in &mut clients {
        client.read_exactly(1);
    }
    assert_eq!(
        [one.accepted(), two.accepted(), three.accepted()],
        [10, 10, 10]
    );
}

#[test]
fn the_backend_with_the_fewest_connections_is_chosen() {
    let (one, two) = (greeter("1"), greeter("2"));
    let settings = Settings::tcp_to(&[&one, &two]);
    let proxy = settings
        .group_with("policy", "\"least_connections\"")
        .start();
    let mut open: Vec<_> = (0..20).map(|_| proxy.connect()).collect();
    let names: Vec<u8> = open
        .iter_mut()
        .map(|client| client.read_exactly(1)[0])
        .collect();
    assert_eq!([one.open(), two.open()], [10, 10]);
    // Close all connections to one backend; the next ten must all go there.
    let mut kept = Vec::new();
    for (client, name) in open.into_iter().zip(names) {
        if name == b'2' {
            kept.push(client);
        }
    }
    crate::support::eventually("the first backend has no connections", || one.open() == 0);
    for _ in 0..10 {
        let mut client = proxy.connect();
        assert_eq!(client.read_exactly(1), b"1");
        kept.push(client);
    }
}
