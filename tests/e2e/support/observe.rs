//! Observes a process from outside, through /proc.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use super::port;

/// Returns the state letter of a process, or `None` if it is gone.
pub fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(") ").next()?.chars().next()
}

/// Counts open descriptors.
pub fn descriptors(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

/// Returns the inodes of all listening sockets of this machine.
pub fn listening() -> BTreeSet<String> {
    port::listeners().map(|(_, inode)| inode).collect()
}

/// Returns the inodes of the listening sockets that a process holds.
pub fn listening_of(pid: u32) -> BTreeSet<String> {
    let opened = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    let names = opened.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let numbers = names.filter_map(|name| {
        let inside = name.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        Some(inside.to_owned())
    });
    let numbers: BTreeSet<String> = numbers.collect();
    &numbers & &listening()
}

/// Returns the resident memory in bytes.
pub fn resident_bytes(pid: u32) -> u64 {
    status_bytes(pid, "VmRSS:")
}

/// Returns the resident memory without the pages of the binary, in bytes.
pub fn anonymous_bytes(pid: u32) -> u64 {
    status_bytes(pid, "RssAnon:")
}

/// Returns the part of [`anonymous_bytes`] that is in each heap of a thread, by its address. glibc
/// begins these heaps at multiples of 64 MiB.
pub fn thread_heaps(pid: u32) -> BTreeMap<u64, u64> {
    let mappings = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let starts = mappings.lines().filter_map(|line| {
        let (start, _) = line.split_once('-')?;
        u64::from_str_radix(start, 16).ok()
    });
    let sizes = mappings.lines().filter_map(|line| {
        let kib = line.strip_prefix("Anonymous:")?.strip_suffix("kB")?;
        Some(kib.trim().parse::<u64>().unwrap() * 1024)
    });
    let heaps = starts.zip(sizes);
    heaps.filter(|(start, _)| start % (64 << 20) == 0).collect()
}

fn status_bytes(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}

/// Returns the CPU time that the threads with this name have used.
pub fn cpu_time(pid: u32, thread: &str) -> Duration {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let nanos = tasks.filter_map(|task| {
        let path = task.ok()?.path();
        if fs::read_to_string(path.join("comm")).ok()?.trim_end() != thread {
            return None;
        }
        let times = fs::read_to_string(path.join("schedstat")).ok()?;
        times.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}

/// Returns the names of all threads of a process, including its kernel workers.
pub fn threads(pid: u32) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let name = |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).ok();
    let names = tasks.filter_map(|task| name(task.ok()?));
    names.map(|name| name.trim_end().to_owned()).collect()
}
