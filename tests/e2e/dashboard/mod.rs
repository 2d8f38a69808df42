//! The dashboard in a real browser, with a real proxy and real traffic.
//!
//! The browser is controlled by playwright-core, a Node.js package that `.ci/run` installs into a
//! folder of the user's cache (`WEIR_PLAYWRIGHT` selects another folder); Chromium is Debian's
//! (`WEIR_CHROMIUM` selects another one). Without them these tests fail.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::tool::{needs, run, run_within};
use crate::support::{Nodes, Proxy, Settings, TOKEN, Upstream, eventually};

const BY_TENANT: &str = r#"
name = "by-tenant"
key = { header = "x-tenant" }
hash = { groups = [{ group = "cell" }] }
missing = "reject"
"#;

/// Waits until no other test has a browser. Two of them on two cores triple the time of a refresh.
fn only_browser() -> MutexGuard<'static, ()> {
    static BROWSER: Mutex<()> = Mutex::new(());
    BROWSER.lock().unwrap_or_else(PoisonError::into_inner)
}

fn script(name: &str) -> String {
    format!("{}/tests/e2e/dashboard/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
#[ignore = "needs node"]
fn dashboard_calculations_pass_their_node_tests() {
    let said = run("node", &["--test", &script("calculations.test.mjs")]);
    assert!(
        said.contains("# pass 10") && said.contains("# fail 0"),
        "{said}"
    );
}

#[test]
#[ignore = "needs node"]
fn every_dashboard_action_affects_traffic() {
    let _browser = only_browser();
    let one = Upstream::named("one");
    let (two, three) = (Upstream::named("two"), Upstream::named("three"));
    let mut settings = Settings::new()
        .listener("web", "http")
        .to("app")
        .route("name = \"tenants\"\npath_prefix = \"/tenant/\"\nshard = \"by-tenant\"")
        .shard(BY_TENANT)
        .group("cell", &[])
        .member(&three, "id = \"c1\"")
        .group("app", &[]);
    for (name, upstream) in [("one", &one), ("two", &two)] {
        settings = settings.member(upstream, &format!("id = {name:?}"));
    }
    let proxy = settings.start();
    let told = json!({
        "admin": format!("http://{}", proxy.admin_address()),
        "proxy": format!("http://{}", proxy.address()),
        "token": TOKEN,
        "backends": {"three": three.address().to_string()},
    });
    let output = run_within(
        Duration::from_secs(400),
        "node",
        &[&script("drive.mjs"), &told.to_string()],
    );
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{said}{errors}");
    assert_eq!(steps(&said), 25, "{said}");
}

fn steps(said: &str) -> usize {
    said.lines().filter(|line| line.starts_with("ok ")).count()
}

fn drive(name: &str, told: &Value) -> Output {
    let deadline = Duration::from_secs(300);
    run_within(deadline, "node", &[&script(name), &told.to_string()])
}

#[test]
#[ignore = "needs node"]
fn dashboard_with_5000_sites_stays_small_and_works_by_keyboard() {
    let _browser = only_browser();
    let upstream = Upstream::named("ok");
    let count = 1000;
    let mut settings = Settings::new().listener("web", "http").to("app");
    settings = settings.group("app", &[]);
    settings = settings.member(&upstream, "id = \"b0\"");
    for number in 1..count {
        let (high, low) = (number >> 8, number & 255);
        settings = settings.backend(&format!(
            "id = \"b{number}\"\naddress = \"127.9.{high}.{low}:1\"\nstate = \"maint\""
        ));
    }
    let sites = (0..5000).map(|number| {
        let group = if number == 4321 { "empty" } else { "app" };
        format!(
            "[[site]]\nname = \"s{number}\"\nhosts = \"s{number}.example\"\n\
             listeners = \"web\"\ngroup = \"{group}\"\n"
        )
    });
    let proxy = settings
        .group("empty", &[])
        .member(&upstream, "state = \"maint\"")
        .without_queue()
        .section(&sites.collect::<String>())
        .start();
    let told = json!({
        "admin": format!("http://{}", proxy.admin_address()),
        "proxy": format!("http://{}", proxy.address()),
        "token": TOKEN,
    });
    let output = drive("large.mjs", &told);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{output:?}");
    assert_eq!(steps(&said), 6, "{said}");
}

#[test]
#[ignore = "needs node"]
fn dashboard_shows_status_and_worker_epochs_of_each_node() {
    let _browser = only_browser();
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let nodes = Nodes::new(3);
    let started: Vec<Proxy> = (0..3).map(|node| nodes.start(node, &settings)).collect();
    eventually("all nodes find each other", || {
        started.iter().all(|node| node.nodes("alive") == 2)
    });
    let urls = started.iter();
    let urls = urls.map(|node| format!("http://{}", node.admin_address()));
    let told = json!({"nodes": urls.collect::<Vec<_>>(), "token": TOKEN});
    needs("node");
    let mut child = Command::new("node")
        .args([&script("cluster.mjs"), &told.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("node is needed for this test");
    let (mut input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let mut said = String::new();
    for line in BufReader::new(output).lines() {
        let line = line.unwrap();
        if line == "kill" {
            started[2].signal(Signal::KILL);
            writeln!(input, "killed").unwrap();
        }
        said.push_str(&line);
        said.push('\n');
    }
    assert!(child.wait().unwrap().success(), "{said}");
    assert_eq!(steps(&said), 6, "{said}");
}
