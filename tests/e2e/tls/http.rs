//! HTTPS.

use std::time::Duration;

use weir_fixtures::certificates::{Ca, client};

use super::Certificates;
use crate::support::bulk::{Pattern, bulk_bytes, send_pattern};
use crate::support::observe::cpu_time;
use crate::support::wire::find;
use crate::support::{Broken, ServerResponse, Settings, Upstream, eventually};

#[test]
fn requests_are_served_and_their_scheme_is_known() {
    let upstream = Upstream::http(|request| ServerResponse::text(request.target()));
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut client = certificates.client(&proxy, "a.test");
    for target in ["/1", "/2", "/3"] {
        assert_eq!(client.get(target).text(), target);
    }
    for request in upstream.requests() {
        assert_eq!(request.field("x-forwarded-proto"), Some("https"));
    }
    assert_eq!(upstream.accepted(), 1);
}

/// Seeding the random generator takes 60 to 80 ms.
#[test]
fn first_handshake_does_not_seed_the_random_generator_on_the_worker() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let settings = Settings::http_to(&[&upstream]).workers("1");
    let proxy = certificates.secure(settings).start();
    let before = cpu_time(proxy.pid(), "weir-0");
    assert_eq!(certificates.client(&proxy, "a.test").get("/").text(), "a");
    let used = cpu_time(proxy.pid(), "weir-0") - before;
    assert!(!used.is_zero() && used.as_millis() < 35, "{used:?}");
}

#[test]
fn long_bodies_arrive_unchanged_in_both_directions() {
    let total = bulk_bytes();
    let upstream = Upstream::scripted(move |mut connection| {
        let head = connection.request_head();
        let mut pattern = Pattern::new(1);
        let framing = head.request_framing();
        let read = connection.read_body(framing, |bytes| pattern.check(bytes));
        assert_eq!((read, pattern.offset()), (Ok(Vec::new()), total));
        connection.send("HTTP/1.1 200 OK\r\n\r\n");
        send_pattern(&mut connection.writer(), 2, total).unwrap();
    });
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut client = certificates.client(&proxy, "a.test");
    client.send(format!(
        "PUT / HTTP/1.1\r\nHost: test\r\nConnection: close\r\nContent-Length: {total}\r\n\r\n"
    ));
    send_pattern(&mut *client, 1, total).unwrap();
    let framing = client.read_head().unwrap().response_framing("PUT").unwrap();
    let mut pattern = Pattern::new(2);
    let read = client.read_body(framing, |bytes| pattern.check(bytes));
    assert_eq!((read, pattern.offset()), (Ok(Vec::new()), total));
}

#[test]
fn response_that_was_cut_short_does_not_look_complete() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.request();
        connection.send("HTTP/1.0 200 OK\r\n\r\nsome of it");
        connection.into_wire().reset();
    });
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut client = certificates.client(&proxy, "a.test");
    client.send("GET / HTTP/1.0\r\nHost: test\r\n\r\n");
    let (_, end) = client.read_to_end();
    assert_eq!(end, Err(Broken::Reset), "no close_notify");
}

#[test]
fn reload_tells_which_certificates_of_the_directory_cannot_be_used() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::http_to(&[&upstream]));
    let proxy = settings.start();
    assert!(!proxy.ctl().run("reload").contains("warning"));
    certificates.file("a.test.pem", "nonsense");
    let told = proxy.ctl().run("reload");
    assert!(
        told.contains("warning") && told.contains("a.test.pem: "),
        "{told}"
    );
}

#[test]
fn clients_without_a_handshake_are_closed_and_counted() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let settings = Settings::http_to(&[&upstream]).with("tls", "{ handshake_timeout = \"2s\" }");
    let path = certificates.directory.path().display();
    let section = format!("[tls]\ncertificate_directory = \"{path}\"\n");
    let proxy = settings.section(&section).start();
    // Silent; the start of a hello; another protocol.
    for bytes in [&b""[..], &[22, 3, 1, 2, 0, 1], b"SSH-2.0-OpenSSH_9.2\r\n"] {
        let mut wire = proxy.connect();
        wire.send(bytes);
        wire.patient_for(Duration::from_secs(10));
        let (told, end) = wire.read_to_end();
        assert!(!matches!(end, Err(Broken::TimedOut)), "{end:?}");
        assert!(told.len() < 10, "at most an alert: {told:?}");
    }
    proxy.wait_for_metric(
        "weir_listener_faults_total",
        &[("fault", "tls_failed")],
        3.0,
    );
    let mut client = certificates.client(&proxy, "a.test");
    assert_eq!(client.get("/").status(), 200);
}

/// Returns the hello of a client that supports only TLS 1.1 and asks for `a.test`.
fn old_hello() -> Vec<u8> {
    let name = [&[0, 0, 0, 11, 0, 9, 0, 0, 6][..], b"a.test"].concat();
    let body = [
        &[3, 2][..],
        &[7; 32],
        &[0, 0, 2, 0, 0x2f, 1, 0, 0, name.len() as u8],
        &name,
    ]
    .concat();
    let message = [&[1, 0, 0, body.len() as u8][..], &body].concat();
    [&[22, 3, 1, 0, message.len() as u8][..], &message].concat()
}

#[test]
fn failed_handshake_is_logged_with_its_client_name_and_reason() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    for settings in [
        Settings::http_to(&[&upstream]),
        Settings::tcp_to(&[&upstream]),
    ] {
        let proxy = certificates
            .secure(settings)
            .with("tls", "{ handshake_timeout = \"1s\" }")
            .access_log("json")
            .start();
        let mut clients = Vec::new();
        let mut distrustful = proxy
            .connect()
            .over_tls(client(Ca::new().clients(), "a.test"));
        clients.push(distrustful.stream().local_addr().unwrap());
        assert!(distrustful.read_to_end().1.is_err());
        proxy.wait_for_log_lines(1);
        for (number, bytes) in (2..).zip([
            &old_hello()[..],
            b"SSH-2.0-OpenSSH_9.2\r\n",
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n",
            b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n",
            b"",
        ]) {
            let mut wire = proxy.connect();
            clients.push(wire.stream().local_addr().unwrap());
            let _ = wire.send(bytes).read_to_end();
            proxy.wait_for_log_lines(number);
        }
        let mut leaves = proxy.connect();
        clients.push(leaves.stream().local_addr().unwrap());
        leaves.send([22, 3, 1, 2, 0, 1]).finish();
        let lines = proxy.wait_for_log_lines(7);
        let expected = [
            ("the client does not accept the certificate", Some("a.test")),
            ("no common version of TLS", Some("a.test")),
            ("the client does not speak TLS", None),
            (
                "PROXY header from an address that is not in proxy_protocol_from",
                None,
            ),
            ("the client sends HTTP without TLS", None),
            (
                "the client did not complete its handshake within handshake_timeout",
                None,
            ),
            ("the client has closed the connection", None),
        ];
        for ((line, (reason, name)), client) in lines.iter().zip(expected).zip(&clients) {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            assert_eq!(line["rejection"], reason, "{line}");
            assert_eq!(line["fault"], "tls_failed");
            assert_eq!(line["client"], client.to_string());
            assert_eq!(line["host"].as_str(), name, "{line}");
            let name = name.map_or(String::new(), |name| format!(" ({name})"));
            let warning = format!("TLS failed: {reason} (tls_failed), for example {client}{name}");
            eventually(&warning, || proxy.stderr().contains(&warning));
        }
        let fault = [("fault", "tls_failed")];
        proxy.wait_for_metric("weir_listener_faults_total", &fault, 7.0);
    }
}

#[test]
fn invalid_server_names_do_not_flood_the_log_before_or_after_a_change_of_its_level() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut hello = client(certificates.ca.clients(), "a.test-443").output();
    let name = find(&hello, b"a.test-443").unwrap();
    hello[name..][..10].copy_from_slice(b"a.test:443");
    for number in 0..20 {
        if number == 10 {
            proxy.ctl().run("log-level warn");
        }
        let _ = proxy.connect().send(&hello).read_to_end();
    }
    eventually("the failure is logged", || {
        proxy.stderr().contains("TLS failed")
    });
    let log = proxy.stderr();
    assert!(!log.contains("Illegal SNI"), "{log}");
    assert!(log.matches("TLS failed").count() < 10, "{log}");
}

#[test]
fn plain_http_request_gets_400_in_plain_text() {
    let upstream = Upstream::named("a");
    let certificates = Certificates::of(&["a.test"]);
    let proxy = certificates.secure(Settings::http_to(&[&upstream])).start();
    let mut client = proxy.client();
    let response = client.get("/");
    assert_eq!(response.status(), 400);
    assert_eq!(response.field("connection"), Some("close"));
    let text = "400 The plain HTTP request was sent to HTTPS port\n";
    assert_eq!(response.text(), text);
    client.expect_closed();
    assert!(upstream.requests().is_empty());
}
