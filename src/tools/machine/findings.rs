//! Judges whether a machine can serve the expected load, and at what cost.

use std::path::Path;

use strum::IntoStaticStr;
use weir_cli::CheckMachine;
use weir_config::Overload;
use weir_runtime::probe::{MissingFeature, version};
use weir_runtime::process::limits::{descriptors_needed, memlock_needed};

use super::host_files::HostFiles;
use super::{hardware, settings};

/// Kernel memory of an idle proxied connection: the sockets of both sides and their pending
/// operations (measured on loopback: 3.6 + 3.9 KB, and 256 to 864 bytes).
const KERNEL_BYTES_PER_CONNECTION: u64 = 8500;

/// Memory of an idle connection in weir without TLS, rounded up.
const USER_BYTES_PER_CONNECTION: u64 = 1024;

const NO_IO_URING: &str = "without io_uring weir uses epoll, which takes more CPU";

/// Features, each with the oldest kernel that has it. io_uring is not listed: it is tried out.
const KERNEL_FEATURES: [((u32, u32), &str); 3] = [
    ((6, 2), "steering = \"cpu\" of a listener needs Linux 6.2"),
    ((6, 9), "busy_poll_us needs Linux 6.9"),
    (
        (6, 17),
        "before Linux 6.17 the size of a receive cannot be limited, so bodies of a megabyte cost \
         three times as much",
    ),
];

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Level {
    /// The machine cannot serve the expected load.
    Bad,
    /// The problem costs throughput, latency or a feature.
    Advice,
}

/// A problem of the machine.
#[derive(Debug)]
pub(super) struct MachineFinding {
    pub(super) level: Level,
    pub(super) what: String,
    pub(super) why: String,
    pub(super) fix: String,
}

impl Level {
    pub(super) fn name(self) -> &'static str {
        self.into()
    }

    pub(super) fn finding(
        self,
        what: impl Into<String>,
        why: impl Into<String>,
        fix: impl Into<String>,
    ) -> MachineFinding {
        MachineFinding {
            level: self,
            what: what.into(),
            why: why.into(),
            fix: fix.into(),
        }
    }
}

/// Returns all findings from the files of a machine.
pub(super) fn all(host: &HostFiles, args: &CheckMachine) -> Vec<MachineFinding> {
    let connections = u64::from(args.connections);
    let backends = u64::from(args.backends);
    let single = [
        kernel(host),
        ports(host, connections, backends),
        memory(host, connections),
        cgroup_memory(host, args.pid, connections),
        hardware::numa_nodes(host, args.pid),
        socket_table(host, connections),
        connection_tracking(host, connections),
        quota(host),
    ];
    let mut found: Vec<MachineFinding> = single.into_iter().flatten().collect();
    found.extend(settings::findings(host));
    found.extend(descriptors(host, connections));
    found.extend(hardware::findings(host));
    if let Some(device) = &args.device {
        found.extend(hardware::network_card(host, device));
    }
    if let Some(pid) = args.pid {
        found.extend(process(host, pid, connections));
    }
    found
}

/// Returns what io_uring lacks on this machine, except for the kernel setting that [`settings`]
/// reports.
pub(super) fn io_uring(lacks: &[MissingFeature]) -> Vec<MachineFinding> {
    let lacks = lacks
        .iter()
        .filter(|lack| !matches!(lack, MissingFeature::DisabledBySysctl(_)));
    let findings = lacks.map(|lack| {
        let text = lack.to_string();
        let (what, fix) = text.split_once("\n  ").unwrap_or((text.as_str(), ""));
        Level::Advice.finding(what, NO_IO_URING, fix)
    });
    findings.collect()
}

/// Returns the finding for a kernel that rejects the program for UDP sockets with this error.
pub(super) fn steering(error: &std::io::Error) -> MachineFinding {
    Level::Advice.finding(
        format!("UDP sockets accept no BPF program (SO_ATTACH_REUSEPORT_CBPF): {error}"),
        "without it an HTTP/3 connection ends when its client changes its address, and at an \
         upgrade",
        "if you use HTTP/3, permit this socket option in the sandbox or seccomp profile",
    )
}

fn kernel(host: &HostFiles) -> Option<MachineFinding> {
    let release = host.sysctl("kernel.osrelease")?;
    let running = version(&release)?;
    let missing: Vec<&str> = KERNEL_FEATURES
        .iter()
        .filter(|(since, _)| running < *since)
        .map(|(_, text)| *text)
        .collect();
    if missing.is_empty() {
        return None;
    }
    Some(Level::Advice.finding(
        format!("kernel {}.{}", running.0, running.1),
        missing.join("; "),
        "install a newer kernel if you need this (Debian: backports)",
    ))
}

fn descriptors(host: &HostFiles, connections: u64) -> impl Iterator<Item = MachineFinding> {
    let needed = descriptors_needed(connections, usable_percent());
    let limits = ["fs.nr_open", "fs.file-max"].into_iter();
    limits.filter_map(move |key| {
        let value: u64 = host.sysctl(key)?.parse().ok()?;
        (value < needed).then(|| {
            Level::Bad.finding(
                format!("{key} = {value} is less than {connections} connections need"),
                why_descriptors(connections, needed),
                format!("sysctl -w {key}={needed}"),
            )
        })
    })
}

/// Returns the percentage of a limit that weir uses by default before it sheds load.
fn usable_percent() -> u32 {
    Overload::default().first_action_at()
}

fn why_descriptors(connections: u64, needed: u64) -> String {
    format!(
        "{connections} connections need a limit of {needed}: each takes two descriptors, and \
         [overload] sheds load from {} % of the limit on",
        usable_percent()
    )
}

fn ports(host: &HostFiles, connections: u64, backends: u64) -> Option<MachineFinding> {
    let range = host.sysctl("net.ipv4.ip_local_port_range")?;
    let (low, high) = range.split_once(' ')?;
    let (low, high): (u64, u64) = (low.parse().ok()?, high.parse().ok()?);
    let ports = (high + 1).saturating_sub(low) * backends;
    (ports < connections).then(|| {
        Level::Bad.finding(
            format!("{ports} ports for connections to {backends} backends"),
            format!(
                "{connections} TCP connections need one port each; HTTP reuses connections and \
                 needs fewer"
            ),
            "more local addresses (source = [...] in [[group]]), more backend addresses or ports, \
             a wider net.ipv4.ip_local_port_range, more nodes",
        )
    })
}

fn memory(host: &HostFiles, connections: u64) -> Option<MachineFinding> {
    let text = host.read("/proc/meminfo")?;
    let total: u64 = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?
        .trim()
        .strip_suffix(" kB")?
        .parse()
        .ok()?;
    let total = total * 1024;
    let needed = memory_needed(connections);
    (needed > total / 10 * 8).then(|| {
        Level::Bad.finding(
            format!("{:.1} GiB of memory", gibibytes(total)),
            format!(
                "{connections} idle connections need {:.1} GiB, most of it in the kernel",
                gibibytes(needed)
            ),
            "more memory, or fewer connections per node (connections_max of [overload])",
        )
    })
}

/// Checks the lowest memory limit of the cgroups of a process, or of this one.
fn cgroup_memory(host: &HostFiles, pid: Option<u32>, connections: u64) -> Option<MachineFinding> {
    let process = pid.map_or("self".to_owned(), |pid| pid.to_string());
    let cgroups = host.read(&format!("/proc/{process}/cgroup"))?;
    let cgroup = cgroups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let limits = Path::new(cgroup).ancestors().filter_map(|cgroup| {
        host.number(&format!("/sys/fs/cgroup{}/memory.max", cgroup.display()))
    });
    let limit = limits.min()?.unsigned_abs();
    let needed = memory_needed(connections) * 100 / u64::from(usable_percent());
    (limit < needed).then(|| {
        Level::Bad.finding(
            format!("a cgroup limits memory to {:.1} GiB", gibibytes(limit)),
            format!(
                "{connections} idle connections need a limit of {:.1} GiB: their sockets count, \
                 and [overload] sheds load from {} % of the limit on",
                gibibytes(needed),
                usable_percent()
            ),
            format!(
                "MemoryMax={}M in the unit, or the same limit for the container",
                needed.div_ceil(1 << 20)
            ),
        )
    })
}

fn memory_needed(connections: u64) -> u64 {
    connections * (KERNEL_BYTES_PER_CONNECTION + USER_BYTES_PER_CONNECTION)
}

fn gibibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 30)
}

fn socket_table(host: &HostFiles, connections: u64) -> Option<MachineFinding> {
    // Negative in a network namespace that shares the table of its parent.
    let buckets = host
        .sysctl_number("net.ipv4.tcp_ehash_entries")?
        .unsigned_abs();
    let sockets = 2 * connections;
    (sockets > 2 * buckets).then(|| {
        let wanted = sockets.next_power_of_two();
        Level::Advice.finding(
            format!("{buckets} buckets for the {sockets} sockets of {connections} connections"),
            "for each packet the kernel searches half of a bucket on average, with a cache miss \
             per socket",
            format!(
                "thash_entries={wanted} on the kernel command line; or, for a separate network \
                 namespace, sysctl -w net.ipv4.tcp_child_ehash_entries={wanted} before creating it"
            ),
        )
    })
}

fn connection_tracking(host: &HostFiles, connections: u64) -> Option<MachineFinding> {
    let key = "net.netfilter.nf_conntrack_max";
    let entries = host.sysctl_number(key)?;
    let exempt = "exempt weir's ports: nft `notrack` in a raw prerouting and output chain";
    Some(if entries.unsigned_abs() < 2 * connections {
        Level::Bad.finding(
            format!("{key} = {entries}"),
            "the firewall tracks both sides of each connection and drops packets when its table \
             is full",
            format!("{exempt}; or sysctl -w {key}={}", 4 * connections),
        )
    } else {
        Level::Advice.finding(
            "the firewall tracks connections",
            "each packet costs a lookup in its table",
            exempt,
        )
    })
}

fn quota(host: &HostFiles) -> Option<MachineFinding> {
    let text = host.read("/sys/fs/cgroup/cpu.max")?;
    let (used, period) = text.split_once(' ')?;
    // Without a quota the first word is "max".
    let (used, period): (f64, f64) = (used.parse().ok()?, period.parse().ok()?);
    Some(Level::Advice.finding(
        format!("a CPU quota of {:.1} CPUs", used / period),
        "workers that exceed it are stopped for the rest of each period, and their clients wait",
        "give whole CPUs (AllowedCPUs=, cpuset) instead of a quota (CPUQuota=)",
    ))
}

/// Checks the limits of a running process.
fn process(host: &HostFiles, pid: u32, connections: u64) -> Vec<MachineFinding> {
    let Some(limits) = host.read(&format!("/proc/{pid}/limits")) else {
        return vec![Level::Bad.finding(
            format!("the limits of process {pid} cannot be read"),
            "it has ended, or belongs to another user",
            "check the pid, or run as its user or root",
        )];
    };
    let mut found = Vec::new();
    let needed = descriptors_needed(connections, usable_percent());
    if let Some(files) = soft_limit(&limits, "Max open files").filter(|files| *files < needed) {
        found.push(Level::Bad.finding(
            format!("process {pid} may open {files} files"),
            why_descriptors(connections, needed),
            format!("LimitNOFILE={needed} in its unit, then restart it"),
        ));
    }
    if let Some(locked) = soft_limit(&limits, "Max locked memory") {
        found.extend(locked_memory(host, &format!("process {pid}"), locked));
    }
    found
}

/// Checks that `subject` may lock enough memory for a worker on each CPU.
pub(super) fn locked_memory(
    host: &HostFiles,
    subject: &str,
    locked: u64,
) -> Option<MachineFinding> {
    let workers = host.cpus();
    // The limit applies to all processes of a user together, and an upgrade has two.
    let needed = 2 * memlock_needed(workers);
    (locked < needed).then(|| {
        Level::Advice.finding(
            format!("{subject} may lock {} KiB of memory", locked / 1024),
            format!(
                "with io_uring, {workers} workers need {} KiB during an upgrade",
                needed / 1024
            ),
            format!(
                "LimitMEMLOCK={}M in the unit of weir, then restart it",
                needed.div_ceil(1 << 20).max(64)
            ),
        )
    })
}

/// Returns a limit from `/proc/PID/limits`; `None` if there is no limit.
fn soft_limit(limits: &str, name: &str) -> Option<u64> {
    let values = limits.lines().find_map(|line| line.strip_prefix(name))?;
    values.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_io_uring_is_advice_and_its_sysctl_is_not_reported_twice() {
        let lacks = [
            MissingFeature::DisabledBySysctl(2),
            MissingFeature::Memlock(65536),
        ];
        let found = io_uring(&lacks);
        let [finding] = &found[..] else {
            panic!("{found:?}");
        };
        assert_eq!(finding.level, Level::Advice);
        assert!(finding.what.contains("64 KiB"), "{finding:?}");
        assert!(finding.why.contains("epoll"), "{finding:?}");
        assert!(finding.fix.starts_with("shell:"), "{finding:?}");
    }
}
