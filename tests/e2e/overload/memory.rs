//! Out of memory, by weir's own limit and by that of a cgroup: new requests are shed, existing ones
//! continue, and shedding ends when memory is free again.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::wait_for_action;
use crate::support::{Proxy, Settings, Upstream, Wire, eventually, observe};

fn echo() -> Upstream {
    Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(bytes) {
                return;
            }
        }
    })
}

/// One listener for normal requests and one to fill memory: a client that leaves a long head
/// unfinished there costs as much memory as the head is long.
fn settings(upstream: &Upstream, overload: &str) -> Settings {
    Settings::tcp_to(&[upstream])
        .listener("fill", "http")
        .timeout("head", "120s")
        .limit("head_bytes", "\"64KiB\"")
        .to("app")
        .section(overload)
}

/// Returns about 60 KB of a request head without its end.
fn beginning() -> String {
    let mut text = "GET / HTTP/1.1\r\nHost: a\r\n".to_owned();
    for number in 0..60 {
        text.push_str(&format!("X-{number}: {}\r\n", "x".repeat(990)));
    }
    text
}

/// Fills the proxy's memory until it rejects requests, then releases it.
fn fill_and_drain(proxy: &Proxy) {
    let mut talking = proxy.connect();
    talking.send("a");
    assert_eq!(talking.read_exactly(1), b"a");
    let (beginning, mut filling) = (beginning(), Vec::new());
    eventually("new connections are refused", || {
        for _ in 0..10 {
            if let Ok(mut wire) = Wire::try_connect(proxy.address_of("fill")) {
                wire.try_send(&beginning);
                filling.push(wire);
            }
        }
        // Read once, because that takes most of the time of a round.
        let metrics = proxy.metrics();
        let shed = |how| metrics.count("weir_overload_shed_total", &[("how", how)]);
        let begun = metrics.count("weir_overload_actions_total", &[("action", "reject")]);
        shed("rejected") + shed("reset") + begun >= 1.0
    });
    let full = observe::resident_bytes(proxy.pid());
    for _ in 0..20 {
        talking.send("b");
        assert_eq!(talking.read_exactly(1), b"b");
    }
    proxy.expect_refusal();
    drop(filling);
    wait_for_action(proxy, "reject", 0.0);
    let mut fresh = proxy.connect();
    fresh.send("c");
    assert_eq!(fresh.read_exactly(1), b"c");
    talking.send("d");
    assert_eq!(talking.read_exactly(1), b"d");
    let now = observe::resident_bytes(proxy.pid());
    assert!(now < full, "{now} bytes, {full} before");
}

#[test]
fn requests_are_shed_at_memory_max_until_memory_is_free() {
    let upstream = echo();
    // The code of an unoptimised program alone takes some 75 MiB. The threshold is below the
    // reserve, where weir would abort the client instead.
    let overload = "[overload]\nclose_idle_at = \"never\"\nreject_at = 72\nmemory_max = \"160MiB\"";
    let proxy = settings(&upstream, overload).start();
    fill_and_drain(&proxy);
}

#[test]
fn requests_are_shed_at_the_cgroup_limit_until_memory_is_free() {
    let upstream = echo();
    let overload = "[overload]\nclose_idle_at = \"never\"\nreject_at = 80";
    let settings = settings(&upstream, overload);
    let Some(group) = Group::make("weir-test-memory", 80 << 20) else {
        // Containers may not allow it. The unit tests of `runtime::resource_usage`, which read the
        // limit from files, and the test above then cover this case. The message bypasses the
        // capture of test output, so that the skip is visible.
        let said = "overload::memory: SKIPPED, cannot create a memory cgroup here";
        std::io::Write::write_all(&mut std::io::stderr(), format!("{said}\n").as_bytes()).unwrap();
        return;
    };
    let proxy = Proxy::started_as(&settings, &|directory| group.command(directory));
    fill_and_drain(&proxy);
    drop(proxy);
}

#[test]
fn accepted_connections_that_outgrow_the_cgroup_are_aborted() {
    let upstream = echo();
    let settings = settings(&upstream, "[overload]\nclose_idle_at = \"never\"");
    // The test above reports if it is skipped.
    let Some(group) = Group::make("weir-test-burst", 48 << 20) else {
        return;
    };
    let proxy = Proxy::started_as(&settings, &|directory| group.command(directory));
    let mut talking = proxy.connect();
    let mut filling: Vec<Wire> = (0..900)
        .map(|_| Wire::try_connect(proxy.address_of("fill")).unwrap())
        .collect();
    let beginning = beginning();
    for wire in &mut filling {
        wire.try_send(&beginning);
    }
    eventually("the heads that cannot fit are aborted", || {
        proxy
            .metrics()
            .count("weir_overload_shed_total", &[("how", "aborted")])
            >= 100.0
    });
    talking.send("a");
    assert_eq!(talking.read_exactly(1), b"a");
}

/// A cgroup with a memory limit, v1 or v2.
struct Group(PathBuf);

impl Group {
    fn make(name: &str, bytes: u64) -> Option<Group> {
        let name = format!("{name}-{}", std::process::id());
        for (root, limit) in [
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            ("/sys/fs/cgroup", "memory.max"),
        ] {
            let folder = Path::new(root).join(&name);
            // Only a cgroup file system has this file.
            if !Path::new(root).join("cgroup.procs").exists() {
                continue;
            }
            if std::fs::create_dir(&folder).is_ok() {
                let group = Group(folder);
                if std::fs::write(group.0.join(limit), bytes.to_string()).is_ok() {
                    return Some(group);
                }
            }
        }
        None
    }

    /// Starts the proxy inside the cgroup.
    fn command(&self, directory: &Path) -> Command {
        let mut command = Command::new("sh");
        let enter = "echo $$ > \"$1/cgroup.procs\" && exec \"$2\" run -c \"$3\"";
        command.args(["-c", enter, "sh"]);
        command.arg(&self.0).arg(env!("CARGO_BIN_EXE_weir"));
        command.arg(directory.join("weir.toml"));
        command
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The cgroup is empty once its process is reaped.
        for _ in 0..200 {
            if std::fs::remove_dir(&self.0).is_ok() || !self.0.exists() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }
}
