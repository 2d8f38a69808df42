//! Failed requests in weir's own log, without any setting.

use std::time::Duration;

use crate::support::{ServerResponse, Settings, Upstream, closed_port, eventually};

#[test]
fn failures_of_a_group_are_one_warning_with_backend_and_reason() {
    let (closed, broken) = (
        closed_port(),
        Upstream::scripted(|mut connection| {
            connection.request();
            connection.send("HTTP/1.1 200 OK\n\n");
        }),
    );
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .route("path_prefix = \"/old\"\ngroup = \"old\"")
        .group("app", &[])
        .member(&closed, "id = \"b1\"")
        .without_queue()
        .ejecting_nobody()
        .group_with("check", "false")
        .group("old", &[])
        .member(&broken, "id = \"b2\"")
        .group_with("check", "false")
        .start();
    for _ in 0..50 {
        assert_eq!(proxy.client().get("/").status(), 502);
    }
    assert_eq!(proxy.client().get("/old").status(), 502);
    let refused = "WARN backend app/b1: connection refused (connect_failed)";
    eventually("both failures are in the log", || {
        let log = proxy.stderr();
        log.contains(refused) && log.contains("backend old/b2: response rejected: bare-lf")
    });
    // Further ones wait for their minute.
    proxy.client().get("/");
    std::thread::sleep(Duration::from_millis(1_500));
    assert_eq!(
        proxy.stderr().matches(refused).count(),
        1,
        "{}",
        proxy.stderr()
    );
}

#[test]
fn rejected_client_is_in_both_logs_with_the_reason_that_it_is_told() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).access_log("json").start();
    let mut client = proxy.client();
    let me = client.stream().local_addr().unwrap();
    let response = client.ask(
        "POST /\"old\"?a=b HTTP/1.1\r\nHost: shop\r\nContent-Length: 1\r\n\
         Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    );
    assert!(response.text().contains("length-and-chunked"));
    let line = &proxy.wait_for_log_lines(1)[0];
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    for (key, value) in [
        ("rejection", "length-and-chunked"),
        ("method", "POST"),
        ("target", "/\"old\"?a=b"),
        ("host", "shop"),
        ("request_id", response.field("x-request-id").unwrap()),
    ] {
        assert_eq!(line[key], value, "{line}");
    }
    let warning = format!(
        "WARN listener web: client rejected: length-and-chunked (client_bad_request), for example \
         {me} (POST shop/\\\"old\\\"?<3 bytes>)"
    );
    eventually(&warning, || proxy.stderr().contains(&warning));
    proxy
        .client()
        .ask("GET http://user:secret@shop/ HTTP/1.1\r\nHost: shop\r\n\r\n");
    eventually("the password is masked", || {
        proxy.stderr().contains("(GET <18 bytes>@shop/)")
    });
}

#[test]
fn failures_that_led_to_an_ejection_are_not_logged_again() {
    let (closed, fine) = (
        closed_port(),
        Upstream::http(|_| ServerResponse::text("fine")),
    );
    let proxy = Settings::http_to(&[&fine])
        .member(&closed, "id = \"b1\"")
        .group_with("policy", "\"round_robin\"")
        .group_with("outlier", "{ consecutive_connect_failures = 1 }")
        .start();
    for _ in 0..50 {
        assert_eq!(proxy.client().get("/").text(), "fine");
    }
    eventually("the backend is down", || {
        proxy.stderr().contains("backend app/b1 is down")
    });
    std::thread::sleep(Duration::from_millis(1_500));
    assert!(
        !proxy.stderr().contains("backend app/b1: "),
        "{}",
        proxy.stderr()
    );
}
