//! `weir check --machine` on simulated machines: it finds wrong settings, leaves correct ones
//! alone, and changes nothing without `--apply`.

mod package;
mod unit;

use std::fs;
use std::process::{Command, Output};

use serde_json::Value;

/// A machine, simulated by its files in /proc and /sys.
struct Machine {
    root: tempfile::TempDir,
}

impl Machine {
    /// A machine with correct settings.
    fn tuned() -> Machine {
        let machine = Machine {
            root: tempfile::tempdir().unwrap(),
        };
        machine.has("/proc/sys/kernel/osrelease", "6.18.1");
        machine.has(
            "/proc/meminfo",
            "MemTotal:       65000000 kB\nMemFree: 1 kB",
        );
        machine.has("/sys/devices/system/cpu/online", "0-3");
        machine.has(
            "/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor",
            "performance",
        );
        let settings = fs::read_to_string("tuning/60-weir.conf").unwrap();
        for line in settings.lines().filter(|line| line.contains(" = ")) {
            let (key, value) = line.split_once(" = ").unwrap();
            machine.has(&sysctl(key), value);
        }
        machine
    }

    fn has(&self, file: &str, text: &str) -> &Machine {
        let path = self.root.path().join(file.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
        self
    }

    fn says(&self, file: &str) -> String {
        let path = self.root.path().join(file.trim_start_matches('/'));
        fs::read_to_string(path).unwrap().trim().to_owned()
    }

    fn check(&self, arguments: &[&str]) -> Output {
        let root = self.root.path().to_str().unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
        command.args(["check", "--machine", "--root", root]);
        command.args(arguments).output().unwrap()
    }

    /// Returns (level, subject, fix) of every finding.
    #[track_caller]
    fn findings(&self, arguments: &[&str]) -> Vec<(String, String, String)> {
        let output = self.check(&[arguments, &["--json"]].concat());
        let found: Vec<Value> = serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("{error}: {output:?}"));
        let text = |finding: &Value, key: &str| finding[key].as_str().unwrap().to_owned();
        found
            .iter()
            .map(|f| (text(f, "level"), text(f, "what"), text(f, "fix")))
            .collect()
    }
}

fn sysctl(key: &str) -> String {
    format!("/proc/sys/{}", key.replace('.', "/"))
}

#[test]
fn tuned_machine_has_no_findings() {
    let machine = Machine::tuned();
    assert_eq!(machine.findings(&[]), []);
    assert!(machine.check(&[]).status.success());
}

#[test]
fn settings_that_prevent_serving_are_bad() {
    let cases = [
        (
            "/proc/sys/net/ipv4/tcp_syncookies",
            "0",
            "tcp_syncookies = 0",
        ),
        ("/proc/sys/fs/nr_open", "1024", "fs.nr_open = 1024 is less"),
        (
            "/proc/sys/net/ipv4/ip_local_port_range",
            "50000 50999",
            "10000 ports",
        ),
        ("/proc/meminfo", "MemTotal: 500000 kB", "0.5 GiB of memory"),
        (
            "/proc/sys/net/netfilter/nf_conntrack_max",
            "65536",
            "nf_conntrack_max = 65536",
        ),
    ];
    for (file, text, said) in cases {
        let machine = Machine::tuned();
        machine.has(file, text);
        let found = machine.findings(&[]);
        assert!(
            found
                .iter()
                .any(|(level, what, _)| level == "bad" && what.contains(said)),
            "{file} = {text}: {found:?}"
        );
        assert_eq!(machine.check(&[]).status.code(), Some(3), "{file}");
    }
}

#[test]
fn more_connections_need_more_descriptors_ports_and_memory() {
    let machine = Machine::tuned();
    assert_eq!(machine.findings(&["--connections", "500000"]), []);
    let found = machine.findings(&["--connections", "9000000", "--backends", "20"]);
    let bad: Vec<&str> = found.iter().map(|(_, what, _)| what.as_str()).collect();
    for said in ["fs.nr_open", "fs.file-max", "ports", "GiB of memory"] {
        assert!(
            bad.iter().any(|what| what.contains(said)),
            "{said}: {bad:?}"
        );
    }
}

#[test]
fn socket_table_too_small_for_the_connections_is_reported() {
    let machine = Machine::tuned();
    // A namespace that shares its parent's table reports a negative size.
    for buckets in ["262144", "-262144"] {
        machine.has(&sysctl("net.ipv4.tcp_ehash_entries"), buckets);
        assert_eq!(machine.findings(&["--connections", "262144"]), []);
        let found = machine.findings(&["--connections", "1000000", "--backends", "20"]);
        let [(level, what, fix)] = &found[..] else {
            panic!("{found:?}");
        };
        assert_eq!(level, "advice");
        assert!(what.starts_with("262144 buckets for the 2000000 sockets"));
        assert!(fix.starts_with("thash_entries=2097152 "), "{fix}");
    }
}

#[test]
fn slow_settings_are_advice_with_the_command_that_fixes_them() {
    let machine = Machine::tuned();
    machine
        .has("/proc/sys/kernel/osrelease", "6.1.0-21-amd64")
        .has("/proc/sys/kernel/io_uring_disabled", "2")
        .has("/proc/sys/net/core/somaxconn", "4096")
        .has(
            "/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor",
            "powersave",
        )
        .has("/sys/fs/cgroup/cpu.max", "150000 100000")
        .has("/sys/class/net/eth7/operstate", "up")
        .has("/sys/class/net/eth7/queues/rx-0/rps_cpus", "0")
        .has(
            "/sys/class/net/eth7/queues/tx-0/xps_cpus",
            "00000000,00000001",
        )
        .has(
            "/sys/class/net/eth7/queues/tx-1/xps_cpus",
            "00000000,00000000",
        );
    let found = machine.findings(&["--device", "eth7"]);
    assert!(
        found.iter().all(|(level, ..)| level == "advice"),
        "{found:?}"
    );
    let fixes: Vec<&str> = found.iter().map(|(.., fix)| fix.as_str()).collect();
    for fix in [
        "install a newer kernel",
        "io_uring_disabled='0'",
        "somaxconn='65535'",
        "frequency-set -g performance",
        "AllowedCPUs",
        "ethtool -L eth7",
        "queues/tx-0/xps_cpus",
    ] {
        assert!(fixes.iter().any(|f| f.contains(fix)), "{fix}: {fixes:?}");
    }
    assert!(machine.check(&["--device", "eth7"]).status.success());
}

#[test]
fn limits_of_a_running_process_are_checked() {
    let machine = Machine::tuned();
    machine.has(
        "/proc/42/limits",
        "Limit                     Soft Limit           Hard Limit           Units     \n\
         Max locked memory         65536                65536                bytes     \n\
         Max open files            1024                 524288               files     ",
    );
    let found = machine.findings(&["--pid", "42"]);
    let fixes: Vec<&str> = found.iter().map(|(.., fix)| fix.as_str()).collect();
    assert!(fixes[0].starts_with("LimitNOFILE=235596"), "{found:?}");
    assert!(fixes[1].starts_with("LimitMEMLOCK="), "{found:?}");
    assert_eq!(machine.findings(&["--pid", "43"]).len(), 1);
}

#[test]
fn unit_and_kernel_settings_suffice_for_a_million_connections_on_128_cpus() {
    let unit = fs::read_to_string("config/deploy/systemd/weir.service").unwrap();
    let value = |key| {
        unit.lines()
            .find_map(|line| line.strip_prefix(key))
            .unwrap()
    };
    let locked: u64 = value("LimitMEMLOCK=")
        .trim_end_matches('M')
        .parse()
        .unwrap();
    let files = value("LimitNOFILE=");
    let limits = format!("Max locked memory {}\nMax open files {files}", locked << 20);
    let machine = Machine::tuned();
    assert_eq!(machine.says(&sysctl("fs.nr_open")), files);
    machine.has("/proc/42/limits", &limits);
    let arguments = [
        "--connections",
        "1000000",
        "--backends",
        "20",
        "--pid",
        "42",
    ];
    machine.has("/sys/devices/system/cpu/online", "0-127");
    assert_eq!(machine.findings(&arguments), []);
    machine.has("/sys/devices/system/cpu/online", "0-255");
    let found = machine.findings(&arguments);
    assert!(found[0].2.starts_with("LimitMEMLOCK=128M"), "{found:?}");
}

#[test]
fn memory_limit_of_a_cgroup_must_leave_room_for_overload() {
    let machine = Machine::tuned();
    machine
        .has("/proc/self/cgroup", "0::/a.slice/weir.service")
        .has("/sys/fs/cgroup/a.slice/weir.service/memory.max", "max")
        .has("/sys/fs/cgroup/a.slice/memory.max", "1000000000");
    let found = machine.findings(&[]);
    assert!(found[0].2.starts_with("MemoryMax=1069M"), "{found:?}");
    assert_eq!(machine.findings(&["--connections", "80000"]), []);
}

#[test]
fn two_numa_nodes_are_reported_unless_the_process_is_bound_to_one() {
    let machine = Machine::tuned();
    machine
        .has("/sys/devices/system/node/node0/cpulist", "0-1")
        .has("/sys/devices/system/node/node1/cpulist", "2-3")
        .has("/sys/devices/system/node/node2/cpulist", "")
        .has("/proc/42/limits", "")
        .has("/proc/42/status", "Cpus_allowed_list:\t2-3");
    let found = machine.findings(&[]);
    assert_eq!(found[0].1, "2 NUMA nodes (CPUs 0-1; 2-3)");
    assert_eq!(machine.findings(&["--pid", "42"]), []);
}

#[test]
fn only_apply_changes_settings_and_only_wrong_ones() {
    let machine = Machine::tuned();
    let (off, better) = (sysctl("net.core.somaxconn"), sysctl("fs.file-max"));
    machine.has(&off, "128").has(&better, "99999999");
    machine.check(&[]);
    assert_eq!(machine.says(&off), "128");
    let output = machine.check(&["--apply"]);
    assert_eq!(machine.says(&off), "65535");
    assert_eq!(machine.says(&better), "99999999");
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(
        said.contains("net.core.somaxconn = 65535 (was 128)"),
        "{said}"
    );
    assert_eq!(said.matches("(was ").count(), 1, "{said}");
}
