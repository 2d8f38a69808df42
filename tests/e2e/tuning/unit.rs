//! `config/deploy/systemd/weir.service` is strict, and weir does not need more than it allows.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use crate::support::{Settings, Upstream, tool};

const UNIT: &str = "config/deploy/systemd/weir.service";

#[test]
#[ignore = "needs systemd"]
fn the_unit_is_rated_ok_by_systemd() {
    // The highest exposure level that passes, in tenths.
    let arguments = ["security", "--offline=true", "--threshold=20", UNIT];
    tool::run("systemd-analyze", &arguments);
}

/// The system calls of a group such as `@system-service`, or the call itself.
fn calls_of(name: &str) -> BTreeSet<String> {
    if !name.starts_with('@') {
        return BTreeSet::from([name.to_owned()]);
    }
    let listed = tool::run("systemd-analyze", &["syscall-filter", name]);
    let members = listed.lines().skip(1).map(str::trim);
    let members = members.filter(|line| !line.is_empty() && !line.starts_with('#'));
    members.flat_map(calls_of).collect()
}

fn allowed() -> BTreeSet<String> {
    let unit = fs::read_to_string(UNIT).unwrap();
    // systemd allows these in every filter.
    let mut allowed = calls_of("@default");
    for line in unit.lines() {
        let Some(names) = line.strip_prefix("SystemCallFilter=") else {
            continue;
        };
        match names.strip_prefix('~') {
            Some(names) => {
                let removed: BTreeSet<_> = names.split(' ').flat_map(calls_of).collect();
                allowed.retain(|name| !removed.contains(name));
            }
            None => allowed.extend(names.split(' ').flat_map(calls_of)),
        }
    }
    allowed
}

#[test]
#[ignore = "needs systemd"]
fn the_unit_allows_every_system_call_of_serving_and_upgrading() {
    let folder = tempfile::tempdir().unwrap();
    let trace = folder.path().join("calls");
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream])
        .with_store()
        .access_log("json");
    let mut proxy = crate::support::Proxy::started_as(&settings, &|directory| {
        let mut command = Command::new("strace");
        // The tracer runs detached, so that signals reach weir.
        command.args(["-D", "-f", "-qq", "-s", "0", "-e", "signal=none", "-o"]);
        command.arg(&trace).arg(env!("CARGO_BIN_EXE_weir"));
        command.args(["run", "-c"]).arg(directory.join("weir.toml"));
        command.env("NOTIFY_SOCKET", folder.path().join("notify"));
        command
    });
    assert_eq!(proxy.client().get("/").text(), "one");
    proxy.upgrade();
    assert_eq!(proxy.client().get("/").text(), "one");
    let trace = fs::read_to_string(&trace).unwrap();
    let used = trace.lines().filter_map(|line| {
        let (_, call) = line.split_once(' ')?;
        let (name, _) = call.trim_start().split_once('(')?;
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        name.bytes().all(is_name).then(|| name.to_owned())
    });
    let used: BTreeSet<String> = used.collect();
    for name in ["io_uring_enter", "sched_setaffinity", "execve"] {
        assert!(used.contains(name), "{name} is not in {used:?}");
    }
    let allowed = allowed();
    let denied: Vec<_> = used.difference(&allowed).collect();
    assert!(denied.is_empty(), "{denied:?}");
}
