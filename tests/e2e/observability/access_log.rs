//! The access log: one line per request, whatever the request contains.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::support::{PATIENCE, ServerResponse, Settings, Upstream, closed_port};

fn json(line: &str) -> Value {
    serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line:?}"))
}

#[test]
fn json_line_has_all_fields_of_the_request() {
    let upstream = Upstream::http(|_| ServerResponse::new(201, "", &[b'b'; 500]));
    let proxy = Settings::http_to(&[&upstream]).access_log("json").start();
    let mut client = proxy.client();
    let request = "POST /things?q=1 HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: probe/1\r\n\
                   Referer: http://a/\r\nContent-Length: 4\r\n\r\nbody";
    let response = client.ask(request);
    let line = json(&proxy.wait_for_log_lines(1)[0]);
    assert_eq!(line["method"], "POST");
    assert_eq!(line["target"], "/things?q=1");
    assert_eq!(line["host"], "shop.example");
    assert_eq!(line["status"], 201);
    assert_eq!(line["listener"], "web");
    assert_eq!(line["group"], "app");
    assert_eq!(line["backend"], upstream.address().to_string());
    assert_eq!(line["user_agent"], "probe/1");
    assert_eq!(line["referer"], "http://a/");
    assert_eq!(line["bytes_received"], request.len());
    assert_eq!(line["bytes_sent"], response.head.raw.len() + 500);
    assert_eq!(line["retries"], 0);
    let me = client.stream().local_addr().unwrap().to_string();
    assert_eq!(line["client"], me);
    assert_eq!(line["request_id"], response.field("x-request-id").unwrap());
    assert!(line["duration_ms"].as_f64().unwrap() >= line["upstream_ms"].as_f64().unwrap());
    assert!(line["time"].as_str().unwrap().ends_with('Z'));
}

#[test]
fn simulator_replays_the_json_log() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).access_log("json").start();
    let mut client = proxy.client();
    for _ in 0..40 {
        client.get("/");
    }
    proxy.wait_for_log_lines(40);
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/scenarios/replay.toml");
    let sim = Command::new(env!("CARGO_BIN_EXE_weir"))
        .args(["sim", scenario, "--policy", "round_robin", "--seeds", "1"])
        .arg("--replay")
        .arg(proxy.directory().join("access.log"))
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&sim.stderr);
    let expected = "group app: 40 requests in the log, 0 lines skipped";
    assert!(
        sim.status.success() && stderr.contains(expected),
        "{stderr}"
    );
}

#[test]
fn line_names_the_route_and_shard_rule_of_the_request() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[])
        .member(&upstream, "id = \"first\"")
        .access_log("json")
        .route("name = \"plain\"\npath = \"/plain\"\ngroup = \"app\"")
        .route("path = \"/rule\"\nshard = \"s\"")
        .route("name = \"json\"\npath = \"/json\"\nshard = \"body\"")
        .shard("name = \"s\"\nkey = { header = \"x-t\" }\nmap = [{ key = \"a\", group = \"app\" }]")
        .shard("name = \"body\"\nkey = { json = \"/t\" }\nmap = [{ key = \"a\", group = \"app\" }]")
        .start();
    let mut client = proxy.client();
    client.get("/plain");
    client.get("/");
    client.ask("GET /rule HTTP/1.1\r\nHost: h\r\nX-T: a\r\n\r\n");
    client.ask("GET /rule HTTP/1.1\r\nHost: h\r\n\r\n");
    let mut client = proxy.client();
    client.send("POST /json HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\n");
    std::thread::sleep(Duration::from_millis(50));
    client.send("{\"t\":\"a\"}");
    client.response();
    let lines: Vec<Value> = proxy
        .wait_for_log_lines(5)
        .iter()
        .map(|line| json(line))
        .collect();
    let named = |line: &Value| ["route", "shard"].map(|key| line[key].as_str().map(str::to_owned));
    let expected = [
        (200, [Some("plain"), None]),
        (200, [None, None]),
        (200, [Some("route-2"), Some("s")]),
        (400, [Some("route-2"), Some("s")]),
        (200, [Some("json"), Some("body")]),
    ];
    for (line, (status, names)) in lines.iter().zip(expected) {
        assert_eq!(line["status"], status, "{line}");
        assert_eq!(
            named(line),
            names.map(|name| name.map(str::to_owned)),
            "{line}"
        );
        assert_eq!(line["epoch"], 1);
        let backend = (status == 200).then_some("first");
        assert_eq!(line["backend"].as_str(), backend, "{line}");
    }
}

#[test]
fn template_has_headers_of_request_and_response() {
    let upstream = Upstream::http(|request| match request.target() {
        "/cached" => ServerResponse::new(200, "X-Cache: hit\r\n", b""),
        _ => ServerResponse::new(404, "", b""),
    });
    let template = r#"{method} {target} {status} \"{http_x_user}\" {sent_http_x_cache} {backend}"#;
    let section =
        format!("[access_log]\npath = \"DIRECTORY/access.log\"\ntemplate = \"{template}\"");
    let proxy = Settings::http_to(&[])
        .member(&upstream, "id = \"b\"")
        .section(&section)
        .start();
    let mut client = proxy.client();
    client.ask("GET /cached HTTP/1.1\r\nHost: h\r\nX-User: a \"b\"\r\n\r\n");
    client.get("/");
    let lines = proxy.wait_for_log_lines(2);
    assert_eq!(lines[0], r#"GET /cached 200 "a \"b\"" hit app/b"#);
    assert_eq!(lines[1], r#"GET / 404 "-" - app/b"#);
}

#[test]
fn every_request_has_exactly_one_line() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream])
        .workers("2")
        .access_log("json")
        .start();
    std::thread::scope(|scope| {
        for client_number in 0..4 {
            let proxy = &proxy;
            scope.spawn(move || {
                let mut client = proxy.client();
                for number in 0..250 {
                    client.get(&format!("/{client_number}/{number}"));
                }
            });
        }
    });
    let lines = proxy.wait_for_log_lines(1000);
    let mut targets: Vec<_> = lines
        .iter()
        .map(|line| json(line)["target"].as_str().unwrap().to_owned())
        .collect();
    targets.sort_unstable();
    targets.dedup();
    assert_eq!(targets.len(), 1000);
    let metrics = proxy.metrics();
    assert_eq!(
        metrics.sum("weir_access_log_lines_total", &[]),
        Some(1000.0)
    );
    assert_eq!(metrics.count("weir_access_log_lost_total", &[]), 0.0);
}

#[test]
fn rejected_and_failed_requests_are_logged_with_their_fault() {
    let closed = closed_port();
    let proxy = Settings::http_to(&[&closed])
        .without_queue()
        .access_log("json")
        .start();
    let mut client = proxy.client();
    client.get("/");
    client.ask("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n");
    let lines = proxy.wait_for_log_lines(2);
    assert_eq!(json(&lines[0])["fault"], "connect_failed");
    assert_eq!(json(&lines[0])["status"], 502);
    assert_eq!(json(&lines[1])["fault"], "client_bad_request");
    assert_eq!(json(&lines[1])["status"], 400);
}

#[test]
fn time_of_a_backend_that_does_not_respond_is_logged() {
    let silent = Upstream::scripted(|mut connection| {
        let _ = connection.read_to_end();
    });
    let proxy = Settings::http_to(&[&silent])
        .group_timeout("response", "300ms")
        .access_log("json")
        .start();
    assert_eq!(proxy.client().get("/").status(), 504);
    let line = json(&proxy.wait_for_log_lines(1)[0]);
    assert!(line["upstream_ms"].as_f64().unwrap() >= 250.0, "{line}");
}

#[test]
fn a_relayed_connection_is_one_line() {
    let upstream = Upstream::scripted(|mut connection| {
        connection.read_exactly(4);
        connection.send("pong");
    });
    let proxy = Settings::tcp_to(&[&upstream]).access_log("json").start();
    let mut client = proxy.connect();
    client.send("ping");
    client.read_exactly(4);
    client.expect_closed();
    drop(client);
    let line = json(&proxy.wait_for_log_lines(1)[0]);
    assert_eq!(line["listener"], "relay");
    assert_eq!(line["bytes_received"], 4);
    assert_eq!(line["bytes_sent"], 4);
    assert!(line.get("status").is_none(), "{line}");
}

#[test]
fn combined_lines_have_the_standard_format() {
    let upstream = Upstream::http(|_| ServerResponse::new(200, "", &[b'b'; 123]));
    let proxy = Settings::http_to(&[&upstream])
        .access_log("combined")
        .start();
    let mut client = proxy.client();
    client.ask("GET /a?b HTTP/1.1\r\nHost: test\r\nUser-Agent: probe \"x\"\r\n\r\n");
    client.ask("GET /old HTTP/1.0\r\nReferer: http://r/\r\n\r\n");
    let lines = proxy.wait_for_log_lines(2);
    let one = combined(&lines[0]);
    assert_eq!(
        one,
        [
            "127.0.0.1",
            "GET /a?b HTTP/1.1",
            "200",
            "123",
            "-",
            r#"probe \"x\""#
        ]
    );
    let two = combined(&lines[1]);
    assert_eq!(
        two,
        [
            "127.0.0.1",
            "GET /old HTTP/1.0",
            "200",
            "123",
            "http://r/",
            "-"
        ]
    );
}

#[test]
fn log_counts_the_body_of_responses_of_weir_itself() {
    let proxy = Settings::http_to(&[&Upstream::named("ok")])
        .access_log("combined")
        .route("path = \"/fixed\"\nreturn = { status = 404, body = \"gone\" }")
        .route("path = \"/denied\"\ndeny = \"0.0.0.0/0\"\ngroup = \"app\"")
        .start();
    let mut client = proxy.client();
    let denied = client.get("/denied").body.len().to_string();
    client.get("/fixed");
    client.ask("HEAD /fixed HTTP/1.1\r\nHost: test\r\n\r\n");
    let lines = proxy.wait_for_log_lines(3);
    let sizes: Vec<_> = lines.iter().map(|line| combined(line)[3].clone()).collect();
    assert_eq!(sizes, [&*denied, "4", "0"]);
}

#[test]
fn no_request_can_forge_a_line() {
    let upstream = Upstream::named("ok");
    for format in ["json", "combined", "httplog"] {
        let proxy = Settings::http_to(&[&upstream]).access_log(format).start();
        let attacks = [
            r#"GET /"},{"forged":1 HTTP/1.1"#,
            r"GET /\n127.0.0.1 HTTP/1.1",
            "GET /%0a%0d HTTP/1.1",
            "GET /a\x1b[2J HTTP/1.1",
            "GET /a\u{85}b HTTP/1.1",
            "GET /a\nforged HTTP/1.1",
            "GET /\" HTTP/1.1",
        ];
        for attack in attacks {
            let mut client = proxy.client();
            client.send(format!(
                "{attack}\r\nHost: test\r\nUser-Agent: \"\\}}\u{1b}[31m\u{e9}\r\n\
                 Referer: a\"b\r\nConnection: close\r\n\r\n"
            ));
            let _ = client.read_to_end();
        }
        // Rejected or served, each attack is one request and one log line.
        let lines = proxy.wait_for_log_lines(attacks.len());
        for line in &lines {
            assert!(
                line.bytes().all(|byte| (0x20..0x7f).contains(&byte)),
                "{line:?}"
            );
            match format {
                "json" => assert!(json(line).get("forged").is_none(), "{line}"),
                "combined" => assert_eq!(combined(line)[0], "127.0.0.1"),
                _ => assert!(line.starts_with("127.0.0.1:"), "{line}"),
            }
        }
    }
}

/// Splits `address - - [time] "request" status bytes "referer" "agent"` into its six parts; fails
/// on any other format.
fn combined(line: &str) -> Vec<String> {
    let bad = || panic!("not a combined line: {line:?}");
    let (address, rest) = line.split_once(" - - [").unwrap_or_else(bad);
    let (time, rest) = rest.split_once("] \"").unwrap_or_else(bad);
    let shape = |c: char| if c.is_ascii_digit() { '9' } else { c };
    let digits: String = time.chars().map(shape).collect();
    assert_eq!(digits.split_at(2).0, "99", "{time}");
    assert!(digits.ends_with("/9999:99:99:99 +9999"), "{time}");
    let (request, rest) = quoted(rest);
    let mut words = rest.trim_start().splitn(3, ' ');
    let (status, bytes) = (words.next().unwrap(), words.next().unwrap());
    let (referer, rest) = quoted(words.next().unwrap().strip_prefix('"').unwrap());
    let (agent, rest) = quoted(rest.strip_prefix(" \"").unwrap());
    assert_eq!(rest, "");
    [address, &request, status, bytes, &referer, &agent]
        .map(str::to_owned)
        .to_vec()
}

/// Splits at the next unescaped quote.
fn quoted(text: &str) -> (String, &str) {
    let mut escaped = false;
    for (at, character) in text.char_indices() {
        match character {
            '"' if !escaped => return (text[..at].to_owned(), &text[at + 1..]),
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    panic!("no closing quote in {text:?}");
}

#[test]
fn sampled_log_keeps_one_request_in_ten_and_all_errors() {
    let upstream = Upstream::http(|request| match request.target() {
        "/broken" => ServerResponse::new(500, "", b""),
        _ => ServerResponse::text("fine"),
    });
    let log = "[access_log]\npath = \"DIRECTORY/access.log\"\nsample = 10";
    let proxy = Settings::http_to(&[&upstream]).section(log).start();
    let mut client = proxy.client();
    for _ in 0..40 {
        client.get("/");
    }
    for _ in 0..3 {
        client.get("/broken");
    }
    let lines = proxy.wait_for_log_lines(7);
    let broken = lines.iter().filter(|line| json(line)["status"] == 500);
    assert_eq!(broken.count(), 3);
    proxy.wait_for_metric("weir_listener_requests_total", &[], 43.0);
}

#[test]
fn httplog_lines_have_timers_termination_state_and_counters() {
    let upstream = Upstream::named("ok");
    let closed = closed_port();
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .route("path_prefix = \"/closed\"\ngroup = \"closed\"")
        .group("app", &[])
        .member(&upstream, "id = \"first\"")
        .group("closed", &[])
        .member(&closed, "id = \"none\"")
        .without_queue()
        .access_log("httplog")
        .start();
    let mut client = proxy.client();
    client.get("/fine");
    client.get("/closed");
    // Counters are read when a line is written, while the client is still there.
    proxy.wait_for_log_lines(2);
    client.ask("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n");
    let lines = proxy.wait_for_log_lines(3);
    let words: Vec<Vec<&str>> = lines.iter().map(|line| line.split(' ').collect()).collect();
    let me = client.stream().local_addr().unwrap().to_string();
    for words in &words {
        assert_eq!((words[0], words[2]), (&*me, "web"));
    }
    let pick = |words: &[&str]| [words[3], words[5], words[9]].map(str::to_owned);
    assert_eq!(pick(&words[0]), ["app/first", "200", "----"]);
    assert_eq!(pick(&words[1]), ["closed/none", "502", "SC--"]);
    assert_eq!(pick(&words[2]), ["web/<NOSRV>", "400", "PR--"]);
    let times = |words: &[&str]| -> Vec<i64> {
        words[4]
            .split('/')
            .map(|time| time.parse().unwrap())
            .collect()
    };
    assert!(
        times(&words[0]).iter().all(|time| *time >= 0),
        "{}",
        lines[0]
    );
    assert_eq!(times(&words[1])[2..4], [-1, -1], "{}", lines[1]);
    assert_eq!(times(&words[2])[..4], [-1; 4], "{}", lines[2]);
    assert!(lines[0].ends_with("\"GET /fine HTTP/1.1\""), "{}", lines[0]);
    assert!(words[0][10].starts_with("1/1/"), "{}", lines[0]);
}

#[test]
fn slow_request_head_counts_as_client_time() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream])
        .access_log("httplog")
        .start();
    let mut client = proxy.client();
    // The first response shows that the proxy has read the beginning of the second head.
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\nGET / HTTP/1.1\r\n");
    client.response();
    proxy.wait_for_log_lines(1);
    std::thread::sleep(Duration::from_millis(100));
    client.send("Host: test\r\n\r\n");
    client.response();
    let line = &proxy.wait_for_log_lines(2)[1];
    let times: Vec<u64> = line
        .split(' ')
        .nth(4)
        .unwrap()
        .split('/')
        .map(|t| t.parse().unwrap())
        .collect();
    assert!(times[0] >= 50 && times[4] >= times[0], "{line}");
}

#[test]
fn time_of_a_tcp_connection_in_the_queue_is_logged() {
    let upstream = Upstream::scripted(|mut connection| {
        std::thread::sleep(Duration::from_millis(200));
        connection.send("done");
    });
    let settings = Settings::tcp_to(&[]).member(&upstream, "requests_max = 1");
    let proxy = settings.access_log("httplog").start();
    let mut clients = [proxy.connect(), proxy.connect()];
    for client in &mut clients {
        assert_eq!(client.read_exactly(4), b"done");
        client.finish();
    }
    let lines = proxy.wait_for_log_lines(2);
    let queued = |line: &str| -> i64 {
        let times = line.split(' ').nth(4).unwrap();
        times.split('/').next().unwrap().parse().unwrap()
    };
    assert_eq!(queued(&lines[0]), 0, "{}", lines[0]);
    assert!(queued(&lines[1]) >= 100, "{}", lines[1]);
}

#[test]
fn syslog_gets_every_line_even_after_a_reopen() {
    let daemon = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    daemon.set_read_timeout(Some(PATIENCE)).unwrap();
    let upstream = Upstream::named("ok");
    let address = daemon.local_addr().unwrap();
    let log = format!("[access_log]\nsyslog = \"{address}\"\nformat = \"httplog\"");
    let proxy = Settings::http_to(&[&upstream]).section(&log).start();
    let mut client = proxy.client();
    let mut room = [0; 4096];
    let mut next = || {
        let length = daemon.recv(&mut room).expect("a message in time");
        String::from_utf8(room[..length].to_vec()).unwrap()
    };
    for number in 0..20 {
        client.get(&format!("/{number}"));
        let message = next();
        assert!(message.starts_with("<134>1 "), "{message}");
        assert!(
            message.ends_with(&format!("\"GET /{number} HTTP/1.1\"")),
            "{message}"
        );
        if number == 10 {
            proxy.signal(Signal::USR1);
        }
    }
    proxy.wait_for_metric("weir_access_log_lines_total", &[], 20.0);
    assert_eq!(
        proxy.metrics().count("weir_access_log_lost_total", &[]),
        0.0
    );
}

#[test]
fn syslog_daemon_that_comes_and_goes_does_not_cause_a_warning_each_time() {
    let upstream = Upstream::named("ok");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let mut daemon = UnixDatagram::bind(&path).unwrap();
    let log = format!("[access_log]\nsyslog = \"{}\"", path.display());
    let proxy = Settings::http_to(&[&upstream]).section(&log).start();
    let mut client = proxy.client();
    for round in 1..=8 {
        client.get("/logged");
        proxy.wait_for_metric("weir_access_log_lines_total", &[], f64::from(round));
        drop(daemon);
        std::fs::remove_file(&path).unwrap();
        client.get("/lost");
        proxy.wait_for_metric("weir_access_log_lost_total", &[], f64::from(round));
        daemon = UnixDatagram::bind(&path).unwrap();
    }
    let log = proxy.stderr();
    let warnings = log.matches("cannot write the access log").count();
    assert!((1..4).contains(&warnings), "{log}");
}
