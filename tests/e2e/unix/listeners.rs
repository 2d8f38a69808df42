//! Listeners on a unix socket.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::support::unix::{client, try_connect};
use crate::support::{Broken, Client, Ending, Proxy, Settings, Upstream, eventually};

/// Returns a listener on `local.sock`; `more` are lines of TOML.
fn listener(more: &str) -> String {
    let address = "address = \"unix:DIRECTORY/local.sock\"";
    format!(
        "[[site]]\nname = \"local\"\nlisteners = \"local\"\ngroup = \"app\"\n\
         [[listener]]\nname = \"local\"\n{address}\n{more}\n"
    )
}

fn path(proxy: &Proxy) -> PathBuf {
    proxy.directory().join("local.sock")
}

/// Returns the response to a GET with this header line, on a connection of its own.
fn ask(path: &Path, field: &str) -> u16 {
    let request = format!("GET / HTTP/1.1\r\nHost: a\r\n{field}\r\n\r\n");
    client(path).ask(request).status()
}

#[test]
fn clients_of_a_unix_socket_are_served_and_logged() {
    let upstream = Upstream::named("here");
    let owner = fs::metadata("/proc/self").unwrap();
    let file = format!(
        "{{ mode = \"640\", user = \"{}\", group = \"{}\" }}",
        owner.uid(),
        owner.gid()
    );
    let proxy = Settings::http_to(&[&upstream])
        .section(&listener(&format!("unix_socket = {file}")))
        .access_log("json")
        .start();
    let path = path(&proxy);
    let mut client = client(&path);
    let long = vec![b'x'; 1 << 20];
    assert_eq!(client.get("/").text(), "here");
    assert_eq!(client.post("/", &long).text(), "here");
    assert_eq!(upstream.requests()[1].body, long);
    assert_eq!(
        upstream.requests()[0].field("x-forwarded-for"),
        Some("unknown")
    );
    for line in proxy.wait_for_log_lines(2) {
        let line: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(
            (&line["listener"], &line["client"]),
            (&"local".into(), &"unix:".into())
        );
    }
    let labels = [
        ("listener", "local"),
        ("address", &*format!("unix:{}", path.display())),
    ];
    let requests = proxy.metrics().sum("weir_listener_requests_total", &labels);
    assert_eq!(requests, Some(2.0));
    let file = fs::metadata(&path).unwrap();
    assert_eq!((file.mode() & 0o777, file.uid()), (0o640, owner.uid()));
    let config = proxy.directory().join("weir.toml");
    let checked = proxy.ctl().weir(&["check", "-c", config.to_str().unwrap()]);
    assert_eq!(checked.code, 0, "{checked:?}");
}

#[test]
fn tcp_connections_to_a_unix_socket_are_relayed() {
    let upstream = Upstream::scripted(|mut connection| {
        let (sent, _) = connection.read_to_end();
        connection.send(sent);
    });
    let proxy = Settings::tcp_to(&[&upstream])
        .section(
            "[[listener]]\nname = \"local\"\nprotocol = \"tcp\"\n\
             address = \"unix:DIRECTORY/local.sock\"\ngroup = \"app\"",
        )
        .start();
    let mut wire = try_connect(&path(&proxy)).unwrap();
    let long = vec![b'x'; 1 << 20];
    wire.send(&long).finish();
    assert_eq!(wire.read_to_end(), (long, Ok(())));
}

#[test]
fn proxies_at_a_unix_socket_name_their_clients() {
    let upstream = Upstream::named("here");
    let start = |more: &str| {
        let settings = Settings::http_to(&[&upstream]).access_log("combined");
        settings.section(&listener(more)).start()
    };
    let proxy = start("trusted_proxies = \"unix:\"");
    assert_eq!(ask(&path(&proxy), "X-Forwarded-For: 203.0.113.9"), 200);
    assert!(proxy.wait_for_log_lines(1)[0].starts_with("203.0.113.9 - - ["));
    let proxy = start("proxy_protocol_from = \"unix:\"");
    let mut client = client(&path(&proxy));
    client.send("PROXY TCP4 203.0.113.8 192.0.2.1 1 2\r\n");
    assert_eq!(client.get("/").text(), "here");
    assert!(proxy.wait_for_log_lines(1)[0].starts_with("203.0.113.8 - - ["));
}

#[test]
fn clients_of_a_unix_socket_are_in_no_network_and_count_as_one() {
    let upstream = Upstream::named("here");
    for (rules, status) in [
        ("deny = [\"0.0.0.0/0\", \"::/0\"]", 200),
        ("allow = [\"0.0.0.0/0\", \"::/0\"]", 403),
        ("allow = \"unix:\"", 200),
        ("deny = \"unix:\"", 403),
    ] {
        let proxy = Settings::http_to(&[&upstream])
            .section(&listener(rules))
            .start();
        assert_eq!(ask(&path(&proxy), "A: b"), status, "{rules}");
    }
    let limit = listener("connections_max_per_client = 1");
    let proxy = Settings::http_to(&[&upstream]).section(&limit).start();
    let mut first = client(&path(&proxy));
    assert_eq!(first.get("/").status(), 200);
    let mut second = try_connect(&path(&proxy)).unwrap();
    second.expect_closed();
}

#[test]
fn all_workers_accept_from_a_unix_socket() {
    let upstream = Upstream::named("here");
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let proxy = settings.section(&listener("")).start();
    eventually("both workers have accepted connections", || {
        for _ in 0..50 {
            assert_eq!(client(&path(&proxy)).get("/").status(), 200);
        }
        let metrics = proxy.metrics();
        let accepted = |worker| metrics.count("weir_worker_accepts_total", &[("worker", worker)]);
        accepted("0") > 0.0 && accepted("1") > 0.0
    });
}

#[test]
fn file_of_a_dead_process_is_replaced_and_a_served_one_is_rejected() {
    let upstream = Upstream::named("here");
    let mut proxy = Settings::http_to(&[&upstream])
        .section(&listener(""))
        .start();
    proxy.kill_and_start();
    let path = path(&proxy);
    assert_eq!(client(&path).get("/").text(), "here");
    let same = listener("").replace("DIRECTORY", &proxy.directory().to_string_lossy());
    let mut other = Settings::http_to(&[&upstream]).section(&same).launch();
    assert!(!other.wait_for_exit(Duration::from_secs(30)).success());
    let error = other.stderr();
    assert!(
        error.contains("another process is listening there"),
        "{error}"
    );
    assert_eq!(client(&path).get("/").text(), "here");
}

/// Sends requests over new connections until `stop` is set; returns their number.
fn keep_asking(path: &Path, stop: &AtomicBool) -> usize {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let mut client = match try_connect(path) {
            Ok(wire) => Client::on(wire),
            Err(error) => panic!("after {count} requests: {error}"),
        };
        assert_eq!(client.get("/").text(), "here", "after {count} requests");
        count += 1;
    }
    count
}

#[test]
fn reload_adds_renames_and_removes_a_unix_socket() {
    let upstream = Upstream::named("here");
    let plain = Settings::http_to(&[&upstream]).workers("2");
    let mut proxy = plain.start();
    proxy.reload(plain.clone().section(&listener("")));
    let path = path(&proxy);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                try_connect(&path).unwrap();
            }
        });
        let _ending = Ending(&stop);
        for name in ["other", "local", "other"] {
            let renamed = listener("").replace("\"local\"", &format!("{name:?}"));
            proxy.reload(plain.clone().section(&renamed));
            assert_eq!(client(&path).get("/").text(), "here");
        }
    });
    proxy.reload(plain);
    eventually("the socket is closed", || try_connect(&path).is_err());
}

#[test]
fn upgrade_hands_a_unix_socket_over() {
    let upstream = Upstream::named("here");
    let mut proxy = Settings::http_to(&[&upstream])
        .workers("2")
        .section(&listener(""))
        .section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"")
        .drain_timeout("2s")
        .start();
    let path = path(&proxy);
    let mut idle = client(&path);
    assert_eq!(idle.get("/").text(), "here");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let asking = scope.spawn(|| keep_asking(&path, &stop));
        let _ending = Ending(&stop);
        for _ in 0..3 {
            let mut before = proxy.take_over();
            assert_eq!(before.wait().unwrap().code(), Some(0));
        }
        stop.store(true, Ordering::Relaxed);
        assert!(asking.join().unwrap() > 3);
    });
    assert_eq!(idle.try_response().unwrap_err(), Broken::Closed);
    assert_eq!(client(&path).get("/").text(), "here");
}

#[test]
fn backends_file_cannot_name_a_unix_socket_of_a_listener() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("app.json");
    let address = format!("unix:{}", folder.path().join("local.sock").display());
    fs::write(&file, json!([{"address": address}]).to_string()).unwrap();
    let proxy = Settings::http_to(&[])
        .group_with("backends_file", &format!("{file:?}"))
        .section(&listener("").replace("unix:DIRECTORY/local.sock", &address))
        .start();
    let rejected = &proxy.api().get("/v1/status").json()["backends_rejected"][0];
    assert_eq!(
        (&rejected["interface"], &rejected["address"]),
        (&json!("listener"), &json!(address))
    );
}

#[test]
fn a_listener_cannot_replace_a_socket_of_weir_itself() {
    let upstream = Upstream::named("here");
    let proxy = Settings::http_to(&[&upstream])
        .admin_with("unix = \"DIRECTORY/admin.sock\"")
        .section("[upgrade]\nsocket = \"DIRECTORY/upgrade.sock\"")
        .start();
    for interface in ["admin", "upgrade"] {
        let own = proxy.directory().join(format!("{interface}.sock"));
        let link = proxy.directory().join(format!("{interface}.link"));
        symlink(&own, &link).unwrap();
        // Clients look for a node at the default path, even if this one is elsewhere.
        let default = (interface == "admin").then(|| "/run/weir/admin.sock".into());
        for path in [own, link].into_iter().chain(default) {
            let address = format!("unix:{}", path.display());
            let value = json!({"address": address, "share_port": true});
            let reply = proxy.api().put("/v1/listeners/own", value);
            assert!(reply.status() >= 400, "{reply:?}");
            let wanted = format!("weir's own [{interface}] interface");
            assert!(reply.text.contains(&wanted), "{}", reply.text);
        }
    }
}
