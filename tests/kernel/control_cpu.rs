//! The control thread can have a CPU of its own.

use std::fs;

use crate::support::{Settings, Upstream, eventually};

/// Returns the CPUs that the first thread with this name may run on.
fn cpus_of(pid: u32, name: &str) -> Option<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    tasks.into_iter().find_map(|task| {
        let status = fs::read_to_string(task.ok()?.path().join("status")).ok()?;
        let field = |name: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            value.map(|value| value.trim().to_owned())
        };
        field("Cpus_allowed_list:").filter(|_| field("Name:").as_deref() == Some(name))
    })
}

#[test]
fn control_thread_and_worker_stay_apart_after_an_upgrade() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]).workers("[1]\ncontrol_cpu = 0");
    let mut proxy = settings.start();
    let are_apart = |pid| {
        let cpus = ["weir", "weir-health", "weir-0"].map(|name| cpus_of(pid, name));
        cpus == ["0", "0", "1"].map(|cpu| Some(cpu.to_owned()))
    };
    eventually("the threads are pinned", || are_apart(proxy.pid()));
    proxy.upgrade();
    eventually("the new threads are pinned", || are_apart(proxy.pid()));
    assert_eq!(proxy.client().get("/").text(), "ok");
}
