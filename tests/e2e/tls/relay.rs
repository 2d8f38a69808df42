//! TLS that ends at a tcp listener.

use std::net::Shutdown;
use std::time::Duration;

use super::Certificates;
use crate::support::{Settings, Upstream, eventually};

fn echo(name: &'static str) -> Upstream {
    Upstream::scripted(move |mut connection| {
        connection.send(name);
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(&bytes) {
                return;
            }
        }
    })
}

#[test]
fn plain_bytes_are_relayed_and_ends_are_passed_on() {
    let upstream = echo("a");
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::tcp_to(&[&upstream]));
    let proxy = settings.start();
    let mut client = certificates.connect(proxy.address(), "a.test");
    client.send("hello");
    assert_eq!(client.read_exactly(6), b"ahello");
    client.send("last").finish();
    assert_eq!(client.read_to_end(), (b"last".to_vec(), Ok(())));
}

#[test]
fn client_that_ends_without_close_notify_loses_nothing() {
    const LENGTH: usize = 200_000;
    let upstream = Upstream::scripted(|connection| {
        std::thread::sleep(Duration::from_millis(300));
        let (bytes, end) = connection.into_wire().read_to_end();
        assert_eq!((bytes.len(), end), (LENGTH, Ok(())));
    });
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::tcp_to(&[&upstream])).start();
    let mut client = certificates.connect(proxy.address(), "a.test");
    client.send(vec![b'x'; LENGTH]);
    client.stream().shutdown(Shutdown::Write).unwrap();
    eventually("the backend is connected", || upstream.accepted() == 1);
    upstream.wait_until_idle();
    let note = "INFO listener relay: TLS ended without close_notify";
    eventually(note, || proxy.stderr().contains(note));
}

#[test]
fn backend_is_chosen_by_the_server_name() {
    let upstreams = [echo("a"), echo("b")];
    let certificates = Certificates::of(&["a.test", "b.test"]);
    let rule = "name = \"s\"\nkey = { sni = true }\nmap = [{ key = \"a.test\", group = \"a\" }, \
                { key = \"b.test\", group = \"b\" }]";
    let settings = Settings::new()
        .listener("relay", "tcp")
        .with("shard", "\"s\"")
        .shard(rule)
        .group("a", &[&upstreams[0]])
        .group("b", &[&upstreams[1]]);
    let proxy = certificates.secure(settings).start();
    for (name, expected) in [("a.test", b"a"), ("b.test", b"b")] {
        let mut client = certificates.connect(proxy.address(), name);
        client.send("x");
        assert_eq!(client.read_exactly(1), expected);
    }
}
