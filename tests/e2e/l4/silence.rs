//! Peers that go silent, with the real kernel: some are gone, and others only take their time.

use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::thread;
use std::time::{Duration, Instant};

use socket2::{SockFilter, SockRef};

use crate::support::{Proxy, Settings, Wire, eventually, tool};

const KEEPALIVE: &str = "{ idle = '1s', interval = '1s', count = 1 }";
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A relayed connection whose ends have exchanged a byte.
struct Session {
    proxy: Proxy,
    listener: TcpListener,
    client: Wire,
    backend: Wire,
}

impl Session {
    fn open() -> Session {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Settings::tcp_to(&[&listener.local_addr().unwrap()])
            .with("timeouts.tcp_keepalive", KEEPALIVE)
            .group_with("timeouts.tcp_keepalive", KEEPALIVE)
            .group_with("check", "{}")
            .start();
        let mut client = proxy.connect();
        client.send("x");
        let mut backend = Wire::new(listener.accept().unwrap().0);
        assert_eq!(backend.read_exactly(1), b"x");
        Session {
            proxy,
            listener,
            client,
            backend,
        }
    }
}

/// Drops every packet for a socket, by a filter whose only instruction is "return 0". Recent
/// kernels let only root attach one to a TCP socket.
fn lose_power(stream: &TcpStream) {
    tool::needs("root");
    SockRef::from(stream)
        .attach_filter(&[SockFilter::new(6, 0, 0, 0)])
        .unwrap();
}

#[test]
#[ignore = "needs root"]
fn query_to_a_dead_backend_ends_the_session_and_starts_a_check() {
    let mut session = Session::open();
    lose_power(session.backend.stream());
    session.client.send("query");
    assert!(session.client.closes_within(3 * KEEPALIVE_TIMEOUT));
    session.listener.set_nonblocking(true).unwrap();
    eventually("the backend is checked", || {
        session.listener.accept().is_ok()
    });
}

#[test]
#[ignore = "needs root"]
fn heartbeats_for_a_dead_client_do_not_keep_its_session() {
    let mut session = Session::open();
    lose_power(session.client.stream());
    eventually("the session ends", || !session.backend.try_send("."));
}

#[test]
fn client_may_keep_its_window_closed_for_longer_than_the_keepalive_timeout() {
    const LENGTH: usize = 16 << 20;
    let mut session = Session::open();
    thread::scope(|scope| {
        scope.spawn(|| session.backend.try_send(vec![0; LENGTH]));
        thread::sleep(3 * KEEPALIVE_TIMEOUT);
        assert_eq!(session.client.read_exactly(LENGTH).len(), LENGTH);
    });
}

#[test]
#[ignore = "needs root"]
fn half_closed_client_keeps_its_session_for_as_long_as_it_exists() {
    const OPEN: &str = "weir_backend_connections";
    let mut session = Session::open();
    session.client.finish();
    session.client.stays_silent(2 * KEEPALIVE_TIMEOUT);
    session.proxy.wait_for_metric(OPEN, &[], 1.0);
    lose_power(session.client.stream());
    session.proxy.wait_for_metric(OPEN, &[], 0.0);
}

#[test]
fn unix_backend_that_reads_nothing_gets_its_timeout_once() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("backend");
    let _listener = UnixListener::bind(&path).unwrap();
    let proxy = Settings::tcp_to(&[])
        .backend(&format!("address = 'unix:{}'", path.display()))
        .timeout("idle", "4s")
        .start();
    let mut client = proxy.connect();
    let began = Instant::now();
    client.send(vec![0; 50_000]);
    assert!(client.closes_within(Duration::from_secs(7)));
    assert!(began.elapsed() >= Duration::from_secs(4));
}
