//! `weir ctl` shows hanging requests, the busiest clients, rate limits and rejected messages, and
//! changes the logs of a running node.

use std::time::Duration;

use crate::support::{ServerResponse, Settings, Upstream, eventually, eventually_within};

#[test]
fn hanging_request_is_listed_with_its_backend_and_closed() {
    let upstream = Upstream::scripted(|mut connection| while connection.try_request().is_ok() {});
    let proxy = Settings::http_to(&[])
        .member(&upstream, "id = \"b1\"")
        .start();
    let (ctl, mut wire) = (proxy.ctl(), proxy.connect());
    wire.send("GET /report?year=2026 HTTP/1.1\r\nHost: shop\r\n\r\n");
    upstream.wait_for_requests(1);
    let list = ctl.run("request list --backend app/b1 --client 127.0.0.0/8");
    let row: Vec<&str> = list.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[2], "wait", "{list}");
    assert_eq!(row[5..].join(" "), "app/b1 0 GET shop/report?<9 bytes>");
    assert_eq!(
        ctl.run("request list --older 1h"),
        "no matching request in progress\n"
    );
    let other = ctl.run("connection close --client 192.0.2.1");
    assert_eq!(other, "no connection matches\n");
    let closed = ctl.run(&format!("connection close {}", row[0]));
    assert_eq!(closed, "closed 1 connection\n");
    wire.expect_closed();
}

#[test]
fn client_that_is_limited_by_its_key_is_found_by_its_address_cleared_and_given_more() {
    let upstream = Upstream::named("ok");
    let limit = "[{ requests = 2, per = \"1h\", key = { header = \"x-key\" } }]";
    let proxy = Settings::http_to(&[&upstream])
        .with("rate_limit", limit)
        .start();
    let (ctl, mut client) = (proxy.ctl(), proxy.client());
    let mut passed = || {
        let requests =
            (0..8).map(|id| format!("GET /a/{id} HTTP/1.1\r\nHost: h\r\nX-Key: k\r\n\r\n"));
        requests.filter(|it| client.ask(it).status() == 200).count()
    };
    assert_eq!(passed(), 2);
    let top = ctl.json("top client");
    assert_eq!(top["clients"][0]["name"], "127.0.0.1");
    assert_eq!(top["clients"][0]["counted"]["errors"], 6);
    assert!(
        ctl.run("top path --by mean")
            .contains("\n/a/*  100.0 %  8 ")
    );
    let state = &ctl.json("rate-limit show 127.0.0.1")["items"][0];
    assert_eq!(
        (&state["rejected"], &state["remaining"]),
        (&6.into(), &0.into())
    );
    assert!(ctl.run("rate-limit list").contains("2 requests per 1h"));
    ctl.run("rate-limit set 127.0.0.1 --requests 5 --per 1h");
    assert_eq!(passed(), 5);
    ctl.run("rate-limit clear --key k");
    assert_eq!(passed(), 2);
}

#[test]
fn rejected_request_is_shown_without_its_secrets() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    let request = "GET /?secret HTTP/1.1\r\nHost: h\r\nCookie: secret\x01secret\r\n\r\n";
    assert_eq!(proxy.client().ask(request).status(), 400);
    let shown = proxy.ctl().run("errors");
    assert!(
        shown.contains("field-value") && shown.contains("| Cookie: <6 bytes>\\x01"),
        "{shown}"
    );
    assert!(!shown.contains("secret"), "{shown}");
}

#[test]
fn status_names_a_high_share_of_errors_and_a_removed_backend_is_gone_at_once() {
    let upstream = Upstream::http(|_| ServerResponse::new(500, "", b""));
    let settings = Settings::http_to(&[]).member(&upstream, "id = \"b1\"");
    let other = Upstream::named("ok");
    let proxy = settings
        .member(&other, "id = \"b2\"")
        .ejecting_nobody()
        .start();
    let (ctl, mut client) = (proxy.ctl(), proxy.client());
    assert!(!ctl.run("status").contains("needs attention"));
    eventually("errors are reported", || {
        (0..10).for_each(|_| drop(client.get("/")));
        ctl.run("status").contains(" s were not served (")
    });
    assert_eq!(
        ctl.json("backend list --down")["items"]
            .as_array()
            .map(Vec::len),
        Some(0)
    );
    let pages = ["/metrics", "/v1/status?backends", "/v1/backends", "/v1/top"];
    let has_b1 = || pages.map(|page| proxy.admin(page).text().contains("b1\""));
    assert_eq!(has_b1(), [true; 4]);
    let busiest = proxy.api().get("/v1/traffic/busiest").expect(200);
    assert!(busiest["clients"][0].is_object() && busiest["backends"].is_null());
    ctl.run("backend remove app b1");
    assert_eq!([has_b1()[0], has_b1()[2], has_b1()[3]], [false; 3]);
    assert_eq!(
        proxy.api().get("/v1/status?backends").json()["backends"][0]["id"],
        "b2"
    );
}

#[test]
fn status_lists_what_needs_attention_with_commands_that_work() {
    let stuck = Upstream::scripted(|mut connection| while connection.try_request().is_ok() {});
    let proxy = Settings::http_to(&[])
        .member(&stuck, "id = \"b1\"")
        .section(
            "[[site]]\nname = \"broken\"\nhosts = \"broken\"\nreturn = { status = 500 }\n\
             [[group]]\nname = \"dead\"\nbackends = [\"127.0.0.1:1\"]\n",
        )
        .start();
    let ctl = proxy.ctl();
    let mut client = proxy.client();
    let mut wire = proxy.connect();
    wire.send("GET / HTTP/1.1\r\nHost: shop\r\n\r\n");
    let expected = [
        "[critical] group dead: no backend is up",
        "[critical] site broken: 100.0 % of ",
        "[warning] backend app/b1 hangs: 1 request",
    ];
    eventually_within(Duration::from_secs(60), "all are listed", || {
        for _ in 0..5 {
            client.ask("GET / HTTP/1.1\r\nHost: broken\r\n\r\n");
        }
        std::thread::sleep(Duration::from_millis(500));
        let shown = ctl.run("status");
        let places = expected.map(|line| shown.find(line));
        places[0].is_some() && places.is_sorted()
    });
    for item in proxy.status()["attention"].as_array().unwrap() {
        let advice = item["advice"].as_str().unwrap();
        assert!(
            !ctl.run(advice.strip_prefix("weir ctl ").unwrap())
                .is_empty()
        );
    }
}

#[test]
fn failed_reload_needs_attention_until_one_succeeds() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    let is_listed = || proxy.ctl().run("status").contains("the last reload of");
    proxy.reload_text("nonsense");
    eventually("the reload is listed", is_listed);
    proxy.reload_text(&proxy.text());
    eventually("the reload is no longer listed", || !is_listed());
}

#[test]
fn log_level_and_access_log_change_without_a_restart() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]).with("request_id", "true");
    let mut proxy = settings.start();
    let (ctl, mut client) = (proxy.ctl(), proxy.client());
    client.get("/before");
    assert_eq!(ctl.run("log-level debug"), "debug\n");
    proxy.rewrite(
        settings
            .clone()
            .access_log("json")
            .section("[log]\nlevel = \"error\""),
    );
    ctl.run("reload");
    assert_eq!(ctl.run("log-level"), "error\n");
    client.get("/during");
    let line: serde_json::Value = serde_json::from_str(&proxy.wait_for_log_lines(1)[0]).unwrap();
    let id = line["request_id"].as_str().unwrap();
    assert!(
        ctl.run(&format!("log --request-id {id}"))
            .contains("/during")
    );
    assert!(ctl.run("log --summary").contains("\n/during  1 "));
    assert!(!proxy.stderr().contains("configuration reloaded"));
    proxy.rewrite(settings.clone());
    ctl.run("reload");
    client.get("/unlogged");
    proxy.rewrite(settings.clone().access_log("combined"));
    ctl.run("reload");
    client.get("/after");
    let lines = proxy.wait_for_log_lines(2);
    assert!(
        lines.len() == 2 && lines[1].contains("\"GET /after HTTP/1.1\""),
        "{lines:?}"
    );
}
