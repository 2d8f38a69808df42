//! The control thread can have a CPU of its own, and has a lower priority than the workers.

use std::fs;

use crate::support::{Settings, Upstream, eventually};

/// Reads a file in /proc of the first thread with this name.
fn thread_file(pid: u32, name: &str, file: &str) -> Option<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    tasks.flatten().find_map(|task| {
        let read = |file| fs::read_to_string(task.path().join(file)).ok();
        read(file).filter(|_| read("comm").is_some_and(|comm| comm.trim() == name))
    })
}

/// Returns the CPUs that a thread may run on.
fn cpus_of(pid: u32, name: &str) -> Option<String> {
    let status = thread_file(pid, name, "status")?;
    let mut lines = status.lines();
    let cpus = lines.find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    Some(cpus.trim().to_owned())
}

/// Returns the nice value and the scheduling policy of a thread: fields 19 and 41 in proc(5).
fn priority_of(pid: u32, name: &str) -> [String; 2] {
    let stat = thread_file(pid, name, "stat").unwrap();
    [19, 41].map(|field| stat.split(' ').nth(field - 1).unwrap().to_owned())
}

#[test]
fn upgrade_passes_on_neither_the_cpu_nor_the_priority_of_the_control_thread() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream]).workers("[1]\ncontrol_cpu = 0");
    let mut proxy = settings.start();
    let are_apart = |pid| {
        let cpus = ["weir", "weir-health", "weir-0"].map(|name| cpus_of(pid, name));
        cpus == ["0", "0", "1"].map(|cpu| Some(cpu.to_owned()))
    };
    eventually("the threads are pinned", || are_apart(proxy.pid()));
    let priority = priority_of(proxy.pid(), "weir-0");
    proxy.upgrade();
    eventually("the new threads are pinned", || are_apart(proxy.pid()));
    assert_eq!(priority_of(proxy.pid(), "weir-0"), priority);
    assert_eq!(proxy.client().get("/").text(), "ok");
}
