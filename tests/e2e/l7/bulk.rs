//! Large transfers over HTTP in pieces of random size, compared byte for byte. WEIR_TEST_BULK_MB
//! sets the size of a transfer.

use std::io::Write;
use std::time::Duration;

use crate::support::bulk::{
    Dice, Pattern, bulk_bytes, pause_of_a_slow_reader, send_pattern, send_pattern_chunked,
};
use crate::support::message::Head;
use crate::support::{Framing, ServerResponse, Settings, Upstream, Wire, eventually, observe};

/// Reads a body and checks it against the pattern.
fn receive_body(wire: &mut Wire, framing: Framing, seed: u64, total: u64, slow: bool) {
    let (mut pattern, mut dice) = (Pattern::new(seed), Dice::new(seed));
    let read = wire.read_body(framing, |bytes| {
        pattern.check(bytes);
        pause_of_a_slow_reader(slow, &mut dice);
    });
    assert_eq!(read, Ok(Vec::new()));
    assert_eq!(pattern.offset(), total);
}

/// A backend that checks the upload and confirms it.
fn upload_checker(total: u64, slow: bool) -> Upstream {
    Upstream::scripted(move |mut connection| {
        for _ in 0..2 {
            let head: Head = connection.request_head();
            let framing = head.request_framing();
            receive_body(&mut connection, framing, 11, total, slow);
            connection.send("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nall");
        }
    })
}

#[test]
fn uploads_of_both_framings_arrive_unchanged_on_one_connection() {
    let total = bulk_bytes();
    let upstream = upload_checker(total, true);
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    client.send(format!(
        "PUT / HTTP/1.1\r\nHost: test\r\nContent-Length: {total}\r\n\r\n"
    ));
    send_pattern(&mut client.writer(), 11, total).unwrap();
    assert_eq!(client.response().text(), "all");
    client.send("PUT / HTTP/1.1\r\nHost: test\r\nTransfer-Encoding: chunked\r\n\r\n");
    send_pattern_chunked(&mut client.writer(), 11, total).unwrap();
    client.send("0\r\n\r\n");
    assert_eq!(client.response().text(), "all");
    assert_eq!(upstream.accepted(), 1);
}

#[test]
fn downloads_of_every_framing_arrive_unchanged() {
    let total = bulk_bytes();
    let upstream = Upstream::scripted(move |mut connection| {
        while let Ok(request) = connection.try_request() {
            let mut writer = connection.writer();
            match request.target() {
                "/length" => {
                    connection.send(format!(
                        "HTTP/1.1 200 OK\r\nContent-Length: {total}\r\n\r\n"
                    ));
                    send_pattern(&mut writer, 12, total).unwrap();
                }
                "/chunked" => {
                    connection.send("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
                    send_pattern_chunked(&mut writer, 12, total).unwrap();
                    connection.send("0\r\n\r\n");
                }
                _ => {
                    connection.send("HTTP/1.1 200 OK\r\n\r\n");
                    send_pattern(&mut writer, 12, total).unwrap();
                    return;
                }
            }
        }
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for target in ["/length", "/chunked", "/close"] {
        client.send(format!("GET {target} HTTP/1.1\r\nHost: test\r\n\r\n"));
        let head = client.read_head().unwrap();
        let framing = head.response_framing("GET").unwrap();
        receive_body(&mut client, framing, 12, total, true);
    }
}

/// Short bodies are copied and long ones spliced, in any order on one connection. Requests are
/// pipelined, so reading a byte too many corrupts the next one.
#[test]
fn bodies_of_all_lengths_share_connections_both_ways() {
    const REQUESTS: u64 = 60;
    let upstream = Upstream::http(|request| ServerResponse::new(200, "", &request.body));
    let proxy = Settings::http_to(&[&upstream]).start();
    let ask = |client: u64| {
        let mut wire = proxy.connect();
        let mut writer = wire.writer();
        let bodies = move || (0..REQUESTS).map(move |count| body(client * REQUESTS + count));
        let sender = std::thread::spawn(move || {
            for body in bodies() {
                let length = format!("Content-Length: {}\r\n\r\n", body.len());
                let head = ["PUT / HTTP/1.1\r\nHost: test\r\n", &length].concat();
                let request = [head.as_bytes(), &body].concat();
                writer.write_all(&request).unwrap();
            }
        });
        for (count, body) in bodies().enumerate() {
            let response = wire.read_response("PUT").unwrap();
            assert!(response.body == body, "answer {count}: {}", body.len());
        }
        sender.join().unwrap();
    };
    std::thread::scope(|scope| {
        (0..4).for_each(|client| drop(scope.spawn(move || ask(client))));
    });
}

/// A unique body, with a length around one of the thresholds between copying and splicing.
fn body(seed: u64) -> Vec<u8> {
    const EDGES: [u64; 6] = [0, 16_384, 32_768, 65_536, 131_072, 600_000];
    let mut dice = Dice::new(seed);
    let edge = EDGES[dice.below(6) as usize];
    let length = (edge + dice.below(600)).saturating_sub(300);
    Pattern::new(seed).bytes(length as usize)
}

#[test]
fn client_that_does_not_read_takes_little_memory() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n");
        while connection.try_send(vec![0; 1 << 20]) {}
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    assert!(proxy.connect().stream().peer_addr().is_ok());
    let before = observe::resident_bytes(proxy.pid());
    let stuck: Vec<_> = (0..16)
        .map(|_| {
            let mut wire = Wire::connect_narrow(proxy.address(), 32 * 1024);
            wire.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
            assert_eq!(wire.read_head().unwrap().status(), 200);
            wire
        })
        .collect();
    let mut steady = 0;
    let mut last = 0;
    eventually("memory no longer grows", || {
        let now = observe::resident_bytes(proxy.pid());
        steady = if now <= last { steady + 1 } else { 0 };
        last = last.max(now);
        steady > 100
    });
    // For each connection the proxy holds at most the result of one receive and what is queued
    // behind it, far less than a megabyte. The rest is socket buffers and the buffers posted to the
    // kernel.
    let growth = last.saturating_sub(before);
    assert!(
        growth < 16 << 20,
        "memory grew by {growth} bytes for 16 stuck clients"
    );
    drop(stuck);
}

/// Slow clients may take all pipes. A transfer without a pipe falls back to copying with
/// backpressure.
#[test]
fn client_that_does_not_read_takes_little_memory_without_a_pipe() {
    const PIPES: usize = 128;
    let upstream = Upstream::scripted(|mut connection| {
        let floods = connection.request().target() == "/flood";
        connection.send("HTTP/1.1 200 OK\r\nContent-Length: 1000000000\r\n\r\n");
        // More than the kernel buffers for a client, so that the rest stays in a pipe.
        let mut pieces = if floods { usize::MAX } else { 80 };
        while pieces > 0 && connection.try_send([0; 1 << 16]) {
            pieces -= 1;
        }
        let _ = connection.read_some();
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let ask = |target: &str| {
        let mut wire = Wire::connect_narrow(proxy.address(), 32 * 1024);
        wire.send(format!("GET {target} HTTP/1.1\r\nHost: test\r\n\r\n"));
        assert_eq!(wire.read_head().unwrap().status(), 200);
        wire
    };
    let _slow: Vec<Wire> = (0..PIPES).map(|_| ask("/some")).collect();
    eventually("all slow clients have a pipe", || {
        observe::descriptors(proxy.pid()) >= 4 * PIPES
    });
    let before = observe::resident_bytes(proxy.pid());
    let _stuck: Vec<Wire> = (0..8).map(|_| ask("/flood")).collect();
    std::thread::sleep(Duration::from_secs(2));
    let growth = observe::resident_bytes(proxy.pid()).saturating_sub(before);
    assert!(
        growth < 8 << 20,
        "memory grew by {growth} bytes for 8 stuck clients"
    );
}
