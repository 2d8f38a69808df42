//! Closing connections: each side sees how the other one closed.

use std::time::{Duration, Instant};

use crate::support::wire::Broken;
use crate::support::{Settings, Upstream, eventually};

fn echo() -> Upstream {
    Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(&bytes) {
                return;
            }
        }
    })
}

#[test]
fn bytes_are_relayed_unchanged() {
    let upstream = echo();
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    for text in ["hello", "\0\r\n\x7f", "again"] {
        client.send(text);
        assert_eq!(client.read_exactly(text.len()), text.as_bytes());
    }
}

#[test]
fn many_connections_do_not_mix() {
    let upstream = echo();
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut clients: Vec<_> = (0..50).map(|_| proxy.connect()).collect();
    for round in 0..3 {
        for (number, client) in clients.iter_mut().enumerate() {
            client.send(format!("{number:04}{round:04}"));
        }
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(
                client.read_exactly(8),
                format!("{number:04}{round:04}").as_bytes()
            );
        }
    }
}

#[test]
fn backend_may_send_before_the_client() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.send("220 ready\r\n");
        assert_eq!(connection.read_exactly(4), b"QUIT");
    });
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    assert_eq!(client.read_exactly(11), b"220 ready\r\n");
    client.send("QUIT");
    client.expect_closed();
}

#[test]
fn a_client_that_finished_sending_still_receives() {
    let upstream = Upstream::scripted(|mut connection| {
        let (question, end) = connection.read_to_end();
        assert_eq!((question.as_slice(), end), (&b"question"[..], Ok(())));
        connection.send("answer after your FIN");
    });
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    client.send("question").finish();
    let (response, end) = client.read_to_end();
    assert_eq!(response, b"answer after your FIN");
    assert_eq!(end, Ok(()));
}

#[test]
fn a_backend_that_finished_sending_still_receives() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.send("all I have").finish();
        let (rest, end) = connection.read_to_end();
        assert_eq!((rest.as_slice(), end), (&b"thank you"[..], Ok(())));
    });
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    let (bytes, end) = client.read_to_end();
    assert_eq!((bytes.as_slice(), end), (&b"all I have"[..], Ok(())));
    client.send("thank you").finish();
    upstream.wait_until_idle();
}

/// Sizes around the thresholds at which the proxy changes how it transfers bytes.
const SIZES: [usize; 11] = [
    1, 15_000, 70_000, 140_000, 200_000, 250_000, 300_000, 350_000, 450_000, 600_000, 2_000_000,
];

#[test]
fn last_bytes_and_fin_of_the_backend_reach_the_client() {
    for size in SIZES {
        let upstream = Upstream::scripted(move |mut connection| {
            connection.send(vec![7; size]);
        });
        let proxy = Settings::tcp_to(&[&upstream]).start();
        for round in 0..20 {
            let (bytes, end) = proxy.connect().read_to_end();
            assert_eq!((bytes.len(), end), (size, Ok(())), "round {round}");
        }
    }
}

#[test]
fn last_bytes_and_fin_of_the_client_reach_the_backend() {
    for size in SIZES {
        let upstream = Upstream::scripted(move |mut connection| {
            let (bytes, end) = connection.read_to_end();
            assert_eq!((bytes.len(), end), (size, Ok(())));
            connection.send("all");
        });
        let proxy = Settings::tcp_to(&[&upstream]).start();
        for _ in 0..10 {
            let mut client = proxy.connect();
            client.send(vec![7; size]).finish();
            assert_eq!(client.read_to_end(), (b"all".to_vec(), Ok(())));
        }
    }
}

#[test]
fn a_reset_by_the_client_reaches_the_backend() {
    let upstream = Upstream::scripted(|mut connection| {
        assert_eq!(connection.read_exactly(2), b"hi");
        connection.send("ho");
        let (_, end) = connection.read_to_end();
        assert_eq!(end, Err(Broken::Reset));
    });
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    client.send("hi");
    assert_eq!(client.read_exactly(2), b"ho");
    client.reset();
    upstream.wait_until_idle();
}

#[test]
fn a_reset_by_the_backend_reaches_the_client() {
    let upstream = Upstream::scripted(|mut connection| {
        assert_eq!(connection.read_exactly(2), b"hi");
        connection.into_wire().reset();
    });
    let proxy = Settings::tcp_to(&[&upstream]).start();
    let mut client = proxy.connect();
    client.send("hi").expect_reset();
}

#[test]
fn clients_that_disconnect_at_once_leave_no_backend_connection() {
    let upstream = echo();
    let proxy = Settings::tcp_to(&[&upstream]).start();
    for _ in 0..50 {
        drop(proxy.connect());
    }
    let mut client = proxy.connect();
    client.send("x");
    assert_eq!(client.read_exactly(1), b"x");
    drop(client);
    eventually("the backend's connections end", || upstream.open() == 0);
}

/// Returns the time until the kernel next probes the proxy's connections with this port at one end,
/// in hundredths of a second.
fn keepalive_of(sockets: &str, port: u16, column: usize) -> Vec<u64> {
    let end = format!(":{port:04X}");
    let rows = sockets
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let connected = rows.filter(|row| row[column].ends_with(&end) && row[3] == "01");
    let timer =
        connected.filter_map(|row| u64::from_str_radix(row[5].strip_prefix("02:")?, 16).ok());
    timer.collect()
}

#[test]
fn silent_connections_are_probed_on_both_sides() {
    let upstream = echo();
    let proxy = Settings::tcp_to(&[&upstream])
        .with("timeouts.tcp_keepalive", "{ idle = \"100s\" }")
        .group_with("timeouts.tcp_keepalive", "{ idle = \"200s\" }")
        .start();
    let start = Instant::now();
    let mut client = proxy.connect();
    client.send("x");
    assert_eq!(client.read_exactly(1), b"x");
    // The timers count down, but not for longer than the connections have existed. A socket shows
    // another timer until its last bytes are acknowledged.
    let is_set = |timers: &[u64], idle: Duration| {
        let earliest = idle.saturating_sub(start.elapsed() + Duration::from_secs(1));
        let mut timers = timers.iter().map(|left| Duration::from_millis(left * 10));
        timers.any(|left| (earliest..=idle).contains(&left))
    };
    eventually("both sides are probed after their idle time", || {
        // Other tests add thousands of sockets, so reading the list can take seconds, and a socket
        // may appear in it twice.
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        let clients = keepalive_of(&sockets, proxy.address().port(), 1);
        let backends = keepalive_of(&sockets, upstream.address().port(), 2);
        is_set(&clients, Duration::from_secs(100)) && is_set(&backends, Duration::from_secs(200))
    });
}
