//! Pipelining clients and messages in tiny parts: bounded memory, a fair share of the worker, and
//! correct responses.

use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;

use crate::support::{
    Client, Proxy, ServerResponse, Settings, Upstream, Wire, eventually, full_backlog, observe,
};

const GET: &str = "GET / HTTP/1.1\r\nHost: test\r\n\r\n";

/// Upper limit on the growth of resident memory caused by a single client.
const GROWTH_MAX: u64 = 4 << 20;

#[test]
fn pipelining_client_takes_little_memory() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    proxy.client().get("/");
    let before = observe::resident_bytes(proxy.pid());
    let mut client = proxy.client();
    let mut writer = client.writer();
    std::thread::scope(|scope| {
        // Sends requests faster than they are served.
        scope.spawn(move || {
            let many = GET.repeat(5000);
            while writer.write_all(many.as_bytes()).is_ok() {}
        });
        let responded = (0..300).all(|_| client.try_response().is_ok());
        let after = observe::resident_bytes(proxy.pid());
        client.stream().shutdown(Shutdown::Both).unwrap();
        assert!(responded);
        assert!(after < before + GROWTH_MAX, "{before} bytes became {after}");
    });
}

#[test]
fn pipelined_requests_are_spread_over_loop_iterations() {
    // weir generates these responses itself, so it could send all of them in one loop iteration.
    let upstream = Upstream::named("reached");
    let proxy = Settings::new()
        .listener("web", "http")
        .route("path_prefix = \"/api\"\ngroup = \"app\"")
        .group("app", &[&upstream])
        .start();
    let turns = || {
        proxy
            .metrics()
            .count("weir_worker_loop_iterations_total", &[])
    };
    let before = turns();
    let mut client = proxy.client();
    client.send(GET.repeat(2000));
    for _ in 0..2000 {
        assert_eq!(client.response().status(), 404);
    }
    assert!(turns() >= before + 200.0);
}

#[test]
fn pipelined_bodies_of_every_framing_reach_their_requests() {
    let upstream = Upstream::http(|request| ServerResponse::text(request.text()));
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    let body = |number: usize| match number % 50 {
        0 => number.to_string().repeat(100_000),
        _ => number.to_string().repeat(number * 7),
    };
    let ask = |number| {
        let (body, head) = (body(number), "POST / HTTP/1.1\r\nHost: test\r\n");
        match number % 2 {
            0 => format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()),
            _ => format!(
                "{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
                body.len()
            ),
        }
    };
    let all: String = (1..200).map(ask).collect();
    std::thread::scope(|scope| {
        let mut writer = client.writer();
        scope.spawn(move || writer.write_all(all.as_bytes()).unwrap());
        for number in 1..200 {
            assert_eq!(client.response().text(), body(number));
        }
    });
}

/// Sends `count` single bytes, each in a packet of its own.
fn trickle(wire: &mut Wire, count: usize) {
    for _ in 0..count {
        wire.send("x");
        std::thread::sleep(Duration::from_micros(500));
    }
}

/// Returns the number of buffers in use, after the next update of the metric.
fn buffers_held(proxy: &Proxy) -> f64 {
    std::thread::sleep(Duration::from_millis(1500));
    proxy.metrics().count("weir_worker_buffers_held", &[])
}

#[test]
fn body_in_single_bytes_takes_few_buffers_while_its_backend_connects() {
    let full = full_backlog();
    let proxy = Settings::http_to(&[&full])
        .group_timeout("connect", "30s")
        .start();
    let mut client = proxy.client();
    client.send("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 9000\r\n\r\n");
    trickle(&mut client, 1000);
    let held = buffers_held(&proxy);
    assert!(held < 20.0, "{held} buffers for 1000 bytes");
}

#[test]
fn relayed_single_bytes_take_few_buffers_while_their_backend_connects() {
    let full = full_backlog();
    let proxy = Settings::tcp_to(&[&full])
        .group_timeout("connect", "30s")
        .start();
    let mut client = proxy.connect();
    trickle(&mut client, 1000);
    let held = buffers_held(&proxy);
    assert!(held < 20.0, "{held} buffers for 1000 bytes");
}

#[test]
fn heads_in_single_bytes_are_understood() {
    let upstream = Upstream::scripted(|mut connection| {
        while connection.try_request().is_ok() {
            for byte in
                b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
            {
                connection.send([*byte]);
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut client = proxy.client();
    for _ in 0..3 {
        for byte in GET.bytes() {
            client.send([byte]);
            std::thread::sleep(Duration::from_micros(200));
        }
        let response = client.response();
        assert_eq!(
            (response.interim.len(), response.text()),
            (1, "ok".to_owned())
        );
    }
}

#[test]
fn head_without_an_end_of_line_is_rejected_at_its_limit() {
    let upstream = Upstream::named("reached");
    let proxy = Settings::http_to(&[&upstream])
        .limit("head_bytes", "\"2KiB\"")
        .limit("target_bytes", "\"1KiB\"")
        .start();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: ");
    for _ in 0..210 {
        client.send("xxxxxxxxxx");
        std::thread::sleep(Duration::from_micros(200));
    }
    assert_eq!(client.response().status(), 431);
}

#[test]
fn interim_responses_for_a_client_that_does_not_read_are_held_back() {
    // Each interim response has almost the maximum size.
    let hint = format!(
        "HTTP/1.1 103 Early Hints\r\nLink: {}\r\n\r\n",
        "x".repeat(15_000)
    );
    let upstream = Upstream::scripted(move |mut connection| {
        while connection.try_request().is_ok() {
            connection.try_send(hint.repeat(31));
            connection.try_send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let mut clients: Vec<Client> = Vec::new();
    for _ in 0..20 {
        let mut client = Client::on(Wire::connect_narrow(proxy.address(), 4096));
        client.send(GET.repeat(20));
        clients.push(client);
    }
    eventually("every client has a backend connection", || {
        upstream.accepted() >= 20
    });
    let held = buffers_held(&proxy);
    assert!(held < 20.0 * 12.0, "{held} buffers for 20 clients");
    for client in &mut clients {
        let response = client.response();
        assert_eq!((response.interim.len(), response.status()), (31, 200));
    }
}
