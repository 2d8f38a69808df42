//! A failed upgrade leaves the running process as it was.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::scope;

use rustix::process::Signal;
use serde_json::json;

use super::load::Load;
use crate::support::{Proxy, Settings, Upstream, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_weir");

/// Starts the binary through a link in its directory, which a test may redirect.
fn by_link(directory: &Path) -> Command {
    let link = directory.join("weir");
    symlink(BINARY, &link).unwrap();
    let mut command = Command::new(link);
    command
        .arg("run")
        .arg("-c")
        .arg(directory.join("weir.toml"));
    command
}

/// Replaces the program by a script.
fn replace(proxy: &Proxy, script: &str) {
    let path = proxy.directory().join("weir");
    fs::remove_file(&path).unwrap();
    // Copied by another process: a child that another test starts would inherit the open file, and
    // a file that is open for writing cannot be executed.
    let source = proxy.directory().join("script");
    fs::write(&source, format!("#!/bin/sh\n{script}\n")).unwrap();
    let copied = Command::new("install").args([source, path]).status();
    assert!(copied.unwrap().success());
}

fn failures(proxy: &Proxy) -> Option<f64> {
    proxy.metrics().sum("weir_upgrade_failures_total", &[])
}

/// Requests an upgrade and waits until it has failed; checks that changes still work afterwards.
#[track_caller]
fn fails(proxy: &Proxy, why: &str) {
    let (pid, before) = (proxy.pid(), failures(proxy).unwrap());
    proxy.signal(Signal::USR2);
    eventually("the upgrade has failed", || {
        failures(proxy) == Some(before + 1.0)
    });
    assert!(proxy.stderr().contains(why), "{why}: {}", proxy.stderr());
    eventually("changes are accepted again", || {
        let retries = json!({"retries": (before as u64 + 1) % 6});
        let reply = proxy.api().patch("/v1/groups/app", retries);
        let busy = reply.status() == 503 && reply.head.field("retry-after") == Some("1");
        assert!(reply.status() == 200 || busy, "{reply:?}");
        reply.status() == 200
    });
    assert_eq!(proxy.serving_pid(), pid);
}

#[test]
fn old_process_keeps_serving_if_the_new_one_fails() {
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream])
        .with_store()
        .section("[upgrade]\ntimeout = \"25s\"");
    let mut proxy = Proxy::started_as(&settings, &by_link);
    let load = Load::default();
    scope(|scope| {
        let _asking = load.start(scope, proxy.address(), (1, 2));
        load.wait_for(50);
        let text = proxy.text();
        let file = proxy.directory().join("weir.toml");
        fs::write(&file, text.replace("[upgrade]", "nonsense = 1\n[upgrade]")).unwrap();
        fails(&proxy, "exit status: 1");
        // The new process cannot bind this address, and notices that only after everything else is
        // handed over.
        let secret = "secret = \"0123456789abcdef\"";
        let elsewhere = format!("[heartbeat]\nudp = \"192.0.2.1:80\"\n{secret}\n[upgrade]");
        fs::write(&file, text.replace("[upgrade]", &elsewhere)).unwrap();
        fails(&proxy, "exit status: 4");
        fs::write(&file, text).unwrap();
        replace(&proxy, "exit 7");
        fails(&proxy, "exit status: 7");
        replace(&proxy, "kill -9 $$");
        fails(&proxy, "signal: 9");
        fs::remove_file(proxy.directory().join("weir")).unwrap();
        fails(&proxy, "cannot be started");
        // Each upgrade looks the program up again, so the restored one is found and takes over.
        symlink(BINARY, proxy.directory().join("weir")).unwrap();
        proxy.upgrade();
        load.wait_for(load.served.load(std::sync::atomic::Ordering::Relaxed) + 50);
    });
    load.assert_clean("failing upgrades");
    let value = proxy.api().get("/v1/groups/app").expect(200);
    assert_eq!(
        value["value"]["retries"], 5,
        "the last change is kept: {value}"
    );
}

/// Separate from the test above, because even a working process may miss a timeout this short.
#[test]
fn upgrade_fails_if_the_new_process_does_not_serve_in_time() {
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream])
        .with_store()
        .section("[upgrade]\ntimeout = \"1s\"");
    let proxy = Proxy::started_as(&settings, &by_link);
    replace(&proxy, "exec sleep 60");
    fails(&proxy, "did not serve in time");
    assert_eq!(proxy.client().get("/").status(), 200);
}

#[test]
fn old_process_gets_the_store_back_if_the_new_one_exits() {
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream])
        .with_store()
        .section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"");
    let proxy = settings.start();
    // A new process that requests the takeover, gets everything, and exits.
    let ask = br#"{"Ask":{"protocol":2,"pid":1,"version":"0"}}"#;
    let mut line =
        std::os::unix::net::UnixStream::connect(proxy.directory().join("up.sock")).unwrap();
    let mut word = u32::try_from(ask.len()).unwrap().to_be_bytes().to_vec();
    word.extend(ask);
    std::io::Write::write_all(&mut line, &word).unwrap();
    let put = || proxy.api().patch("/v1/groups/app", json!({"retries": 4}));
    eventually("changes are refused during the upgrade", || {
        let reply = put();
        reply.status() == 503 && reply.head.field("retry-after") == Some("1")
    });
    assert_eq!(proxy.client().get("/").status(), 200);
    drop(line);
    eventually("changes are accepted again", || put().status() == 200);
    assert_eq!(failures(&proxy), Some(1.0));
}

#[test]
fn impossible_takeover_reports_its_cause() {
    let upstream = Upstream::named("b");
    let run = |proxy: &Proxy, text: &str| {
        let file = proxy.directory().join("other.toml");
        fs::write(&file, text).unwrap();
        let mut command = Command::new(BINARY);
        command.args(["run", "--takeover", "-c"]).arg(&file);
        command.stdin(Stdio::null()).output().unwrap()
    };
    let mut proxy = Settings::http_to(&[&upstream]).start();
    let text = proxy.text();
    let output = run(&proxy, &text);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(6), "{said}");
    assert!(said.contains("[upgrade] socket"), "{said}");
    // No process responds at the socket, but one listens on the addresses.
    let elsewhere = format!("{text}[upgrade]\nsocket = \"/nonexistent/up.sock\"\n");
    let output = run(&proxy, &elsewhere);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(6), "{said}");
    assert!(said.contains("a process listens on"), "{said}");
    assert!(proxy.is_running());
    assert_eq!(proxy.client().get("/").status(), 200);
}

#[test]
fn unusable_store_is_a_failed_takeover() {
    let upstream = Upstream::named("b");
    let proxy = Settings::http_to(&[&upstream])
        .section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"")
        .start();
    let file = proxy.directory().join("other.toml");
    let text = format!("{}\n[store]\npath = \"/dev/null/store\"\n", proxy.text());
    fs::write(&file, text).unwrap();
    let mut command = Command::new(BINARY);
    command.args(["run", "--takeover", "-c"]).arg(&file);
    let output = command.stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(6), "{said}");
    assert!(said.contains("store /dev/null/store"), "{said}");
    assert_eq!(proxy.client().get("/").status(), 200);
}

#[test]
fn takeover_without_an_old_process_is_a_normal_start() {
    let upstream = Upstream::named("b");
    let settings =
        Settings::http_to(&[&upstream]).section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"");
    let taking = |directory: &Path| {
        let mut command = Command::new(BINARY);
        let file = directory.join("weir.toml");
        command.args(["run", "--takeover", "-c"]).arg(file);
        command
    };
    let mut proxy = Proxy::started_as(&settings, &taking);
    assert_eq!(proxy.client().get("/").status(), 200);
    let mut before = proxy.take_over();
    assert_eq!(before.wait().unwrap().code(), Some(0));
}
