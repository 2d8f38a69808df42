//! Checks CPUs, NUMA nodes, the clock, huge pages, and the queues and interrupts of a network card.

use std::collections::BTreeSet;

use weir_runtime::cpu::cpus::parse_list;

use super::findings::{Level, MachineFinding};
use super::host_files::HostFiles;

const CPU: &str = "/sys/devices/system/cpu";
const NODES: &str = "/sys/devices/system/node";

/// A longer wake-up time adds noticeable latency at low load.
const WAKE_MICROS_MAX: i64 = 50;

/// Clocks that are read without a system call.
const FAST_CLOCKS: [&str; 4] = [
    "tsc",
    "kvm-clock",
    "arch_sys_counter",
    "hyperv_clocksource_tsc_page",
];

pub(super) fn findings(host: &HostFiles) -> impl Iterator<Item = MachineFinding> {
    let found = [
        governor(host),
        idle_states(host),
        clock(host),
        huge_pages(host),
    ];
    found.into_iter().flatten()
}

fn governor(host: &HostFiles) -> Option<MachineFinding> {
    let cpus = host.list(CPU, "cpu");
    let governors: BTreeSet<String> = cpus
        .iter()
        .filter_map(|cpu| host.read(&format!("{cpu}/cpufreq/scaling_governor")))
        .filter(|governor| governor != "performance")
        .collect();
    (!governors.is_empty()).then(|| {
        let names: Vec<String> = governors.into_iter().collect();
        Level::Advice.finding(
            format!("CPU governor {}", names.join(", ")),
            "a core that has clocked down is slow until its frequency follows the load",
            "cpupower frequency-set -g performance",
        )
    })
}

/// Checks the wake-up time of the slowest enabled idle state.
fn idle_states(host: &HostFiles) -> Option<MachineFinding> {
    let states = host.list(&format!("{CPU}/cpu0/cpuidle"), "state");
    let enabled = states
        .iter()
        .filter(|state| host.number(&format!("{state}/disable")) != Some(1));
    let latencies = enabled.filter_map(|state| {
        let latency = host.number(&format!("{state}/latency"))?;
        Some((latency, host.read(&format!("{state}/name"))?))
    });
    let (latency, name) = latencies.max()?;
    (latency > WAKE_MICROS_MAX).then(|| {
        Level::Advice.finding(
            format!("idle CPUs may need {latency} us to wake ({name})"),
            "at low load this adds to the latency of requests",
            format!("cpupower idle-set -D {WAKE_MICROS_MAX}"),
        )
    })
}

fn clock(host: &HostFiles) -> Option<MachineFinding> {
    let file = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let name = host.read(file)?;
    (!FAST_CLOCKS.contains(&&*name)).then(|| {
        Level::Advice.finding(
            format!("clock source {name}"),
            "each clock read is a system call that takes a microsecond",
            "find out in the kernel log why tsc was disabled (`dmesg | grep -i tsc`)",
        )
    })
}

fn huge_pages(host: &HostFiles) -> Option<MachineFinding> {
    let file = "/sys/kernel/mm/transparent_hugepage/enabled";
    host.read(file)?.contains("[always]").then(|| {
        Level::Advice.finding(
            "transparent huge pages: always",
            "processes with many small allocations grow by memory that they do not use",
            format!("echo madvise > {file}"),
        )
    })
}

/// Checks whether a process, or one that may use all CPUs, spans several NUMA nodes.
pub(super) fn numa_nodes(host: &HostFiles, pid: Option<u32>) -> Option<MachineFinding> {
    let status = pid.and_then(|pid| host.read(&format!("/proc/{pid}/status")));
    let mut lines = status.as_deref().unwrap_or_default().lines();
    let allowed = lines
        .find_map(|line| line.strip_prefix("Cpus_allowed_list:"))
        .map(|list| parse_list(list.trim()));
    let nodes: Vec<String> = host
        .list(NODES, "node")
        .iter()
        .filter_map(|node| host.read(&format!("{node}/cpulist")))
        .filter(|list| {
            let mut cpus = parse_list(list).into_iter();
            cpus.any(|cpu| {
                allowed
                    .as_ref()
                    .is_none_or(|allowed| allowed.contains(&cpu))
            })
        })
        .collect();
    (nodes.len() > 1).then(|| {
        Level::Advice.finding(
            format!("{} NUMA nodes (CPUs {})", nodes.len(), nodes.join("; ")),
            "workers of one process on several nodes read tables, counters and packets over the \
             link between the nodes",
            "one weir per node, each with its own addresses and user: workers = [...] with the \
             CPUs of the node, and numactl --cpunodebind=N --membind=N",
        )
    })
}

/// Checks the queues, the NUMA node and the interrupts of a network card.
pub(super) fn network_card(host: &HostFiles, device: &str) -> Vec<MachineFinding> {
    let base = format!("/sys/class/net/{device}");
    if host.read(&format!("{base}/operstate")).is_none() {
        return vec![Level::Bad.finding(
            format!("no network device {device}"),
            "its queues and interrupts cannot be checked",
            "`ip link` lists the devices",
        )];
    }
    let found = [
        receive_queues(host, &base, device),
        transmit_queues(host, &base, device),
        numa_node(host, &base, device),
        interrupts(host, device),
    ];
    found.into_iter().flatten().collect()
}

fn receive_queues(host: &HostFiles, base: &str, device: &str) -> Option<MachineFinding> {
    let queues = host.list(&format!("{base}/queues"), "rx-");
    let count = queues.len();
    let cpus = host.cpus();
    let is_spread = queues.iter().any(|queue| has_cpus(host, queue, "rps_cpus"));
    (count < cpus && !is_spread).then(|| {
        Level::Advice.finding(
            format!("{device}: {count} receive queues for {cpus} CPUs"),
            "the CPUs that serve a queue do the TCP work for all others",
            format!(
                "ethtool -L {device} combined {cpus}; if the card has fewer, spread them: \
                 echo ffff > {base}/queues/rx-0/rps_cpus (a mask of CPUs)"
            ),
        )
    })
}

/// Checks whether each CPU has its own transmit queue (XPS).
fn transmit_queues(host: &HostFiles, base: &str, device: &str) -> Option<MachineFinding> {
    let queues = host.list(&format!("{base}/queues"), "tx-");
    let assigned = queues
        .iter()
        .filter(|queue| has_cpus(host, queue, "xps_cpus"))
        .count();
    let possible = queues.len().min(host.cpus());
    (possible > 1 && assigned < possible).then(|| {
        Level::Advice.finding(
            format!("{device}: CPUs have no transmit queue of their own (XPS)"),
            "CPUs share transmit queues and wait for each other's locks",
            format!(
                "assign one CPU to each: echo 1 > {base}/queues/tx-0/xps_cpus, \
                 echo 2 > .../tx-1/xps_cpus and so on"
            ),
        )
    })
}

/// Reports whether a queue's mask of CPUs, such as `00000000,00000001`, contains any CPU.
fn has_cpus(host: &HostFiles, queue: &str, mask: &str) -> bool {
    let mask = host.read(&format!("{queue}/{mask}")).unwrap_or_default();
    mask.contains(|digit: char| digit != '0' && digit != ',')
}

fn numa_node(host: &HostFiles, base: &str, device: &str) -> Option<MachineFinding> {
    let node = host.number(&format!("{base}/device/numa_node"))?;
    if node < 0 || host.list(NODES, "node").len() < 2 {
        return None;
    }
    let cpus = host.read(&format!("{NODES}/node{node}/cpulist"))?;
    Some(Level::Advice.finding(
        format!("{device} is on NUMA node {node} (CPUs {cpus})"),
        "a worker on another node reads every packet over the link between the nodes",
        "workers = [...] with these CPUs, or one weir per node, each with its own card",
    ))
}

/// Checks whether several interrupts of the card share a CPU.
fn interrupts(host: &HostFiles, device: &str) -> Option<MachineFinding> {
    let table = host.read("/proc/interrupts")?;
    let numbers = table.lines().filter_map(|line| {
        let (number, rest) = line.split_once(':')?;
        // Drivers name them `eth0-TxRx-0` or `i40e-eth0-TxRx-0`.
        let mut names = rest.split_whitespace().flat_map(|word| word.split('-'));
        names.any(|name| name == device).then(|| number.trim())
    });
    let homes: Vec<String> = numbers
        .filter_map(|number| host.read(&format!("/proc/irq/{number}/effective_affinity_list")))
        .filter(|cpus| !cpus.is_empty())
        .collect();
    let cpus = homes.iter().collect::<BTreeSet<_>>().len();
    (cpus < homes.len()).then(|| {
        Level::Advice.finding(
            format!("{device}: {} interrupts on {cpus} CPUs", homes.len()),
            "queues on the same CPU compete for its time",
            "stop irqbalance or exclude these interrupts, then assign one CPU to each: \
             echo CPU > /proc/irq/N/smp_affinity_list",
        )
    })
}
