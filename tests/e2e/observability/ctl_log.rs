//! `weir ctl log` reads and filters the access log of a running node.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::support::{Proxy, ServerResponse, Settings, TOKEN, Upstream, eventually};

/// The only logging setting of these tests.
const LOG: &str = "[access_log]\npath = \"DIRECTORY/access.log\"";

/// Starts a proxy that has served two requests, with its backend.
fn site(log: &str) -> (Proxy, Upstream) {
    let upstream = Upstream::http(|request| match request.target() {
        "/missing" => ServerResponse::new(404, "", b""),
        _ => ServerResponse::text("fine"),
    });
    let proxy = Settings::http_to(&[])
        .member(&upstream, "id = \"b1\"")
        .section(log)
        .start();
    let mut client = proxy.client();
    client.get("/a");
    client.get("/missing");
    (proxy, upstream)
}

#[test]
fn one_key_logs_each_request_with_its_backend_and_ctl_log_filters_them() {
    let (proxy, _upstream) = site(LOG);
    proxy.wait_for_log_lines(2);
    let ctl = proxy.ctl();
    let shown = ctl.run("log");
    let lines: Vec<&str> = shown.lines().collect();
    assert!(lines.len() == 3 && lines[0].starts_with("TIME"), "{shown}");
    assert!(
        lines[1].contains(" 200 ") && lines[1].contains(" app/b1 "),
        "{shown}"
    );
    let missing = ctl.run("log --status 4xx --group app --since 1h --client 127.0.0.0/8");
    assert_eq!(missing.lines().nth(1), Some(lines[2]));
    assert_eq!(ctl.run("log --path /a --slower 1h"), "");
    let json = ctl.run("log --json --path /a");
    assert_eq!(json.trim_end(), proxy.log_lines()[0]);
    assert_eq!(ctl.run("log -n 1 --json").trim_end(), proxy.log_lines()[1]);
}

#[test]
fn following_goes_on_after_a_rotation() {
    let (proxy, _upstream) = site(LOG);
    proxy.wait_for_log_lines(2);
    let mut follower = Command::new(env!("CARGO_BIN_EXE_weir"))
        .args(["ctl", "log", "--follow", "--json"])
        .env("WEIR_ADMIN", proxy.admin_address().to_string())
        .env("WEIR_TOKEN", TOKEN)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut next = || lines.next().unwrap().unwrap();
    assert!(next().contains("\"/a\"") && next().contains("\"/missing\""));
    let path = proxy.directory().join("access.log");
    fs::rename(&path, proxy.directory().join("access.log.1")).unwrap();
    proxy.client().get("/before-reopening");
    assert!(next().contains("/before-reopening"));
    proxy.signal(Signal::USR1);
    eventually("the log is reopened", || path.exists());
    proxy.client().get("/after");
    assert!(next().contains("/after"));
    follower.kill().unwrap();
    follower.wait().unwrap();
    let all = proxy.ctl().run("log --json");
    assert_eq!(
        all.lines().count(),
        4,
        "also those of the former file: {all}"
    );
}

#[test]
fn node_without_a_log_file_says_what_to_do() {
    let rejected = site("").0.ctl().rejected("log");
    assert!(rejected.contains("[access_log]\npath = "), "{rejected}");
    let (combined, _upstream) = site(&format!("{LOG}\nformat = \"combined\""));
    combined.wait_for_log_lines(2);
    assert!(
        combined
            .ctl()
            .run("log")
            .contains("\"GET /a HTTP/1.1\" 200")
    );
    let missing = combined.ctl().run("log --status 404 --since 1h");
    assert!(
        missing.lines().count() == 1 && missing.contains("/missing"),
        "{missing}"
    );
    let rejected = combined.ctl().rejected("log --slower 1s");
    assert!(rejected.contains("format = \"json\""), "{rejected}");
}

#[test]
fn ctl_log_reads_the_log_of_one_site() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream])
        .section("[log]\nsite_directory = \"DIRECTORY\"")
        .access_log("json")
        .start();
    let ctl = proxy.ctl();
    ctl.run("site add shop hosts=shop.example group=app access_log.path=shop.log");
    ctl.run("site add wiki hosts=*.wiki.example group=app --wait");
    let mut client = proxy.client();
    for (host, target) in [
        ("shop.example", "/b"),
        ("en.wiki.example", "/c"),
        ("h", "/d"),
    ] {
        client.ask(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    }
    proxy.wait_for_log_lines(2);
    for (site, target) in [("shop", "/b"), ("wiki", "/c")] {
        eventually("the line of the site", || {
            let shown = ctl.run(&format!("log --json --site {site}"));
            shown.lines().count() == 1 && shown.contains(&format!("\"target\":\"{target}\""))
        });
    }
    assert!(ctl.rejected("log --site blog").contains("no site blog"));
}
