//! Compares the kernel settings with those of `tuning/60-weir.conf`, and applies them.

use super::findings::{Level, MachineFinding};
use super::host_files::HostFiles;

const SETTINGS: &str = include_str!("../../../tuning/60-weir.conf");

const REASONS: [(&str, &str); 14] = [
    (
        "fs.nr_open",
        "it limits the descriptors of a process, and a connection needs two",
    ),
    (
        "fs.file-max",
        "it limits the open files of the whole machine",
    ),
    (
        "kernel.io_uring_disabled",
        "without io_uring weir uses epoll, which takes more CPU",
    ),
    (
        "net.core.somaxconn",
        "it caps the accept queue of each listener; a full queue delays clients by a second",
    ),
    (
        "net.core.rmem_max",
        "with HTTP/3, one UDP socket receives for all clients of a worker, and drops what does not \
         fit",
    ),
    (
        "net.core.wmem_max",
        "with HTTP/3, one UDP socket sends to all clients of a worker",
    ),
    (
        "net.ipv4.tcp_max_syn_backlog",
        "beyond it the kernel uses SYN cookies, which lose TCP options",
    ),
    (
        "net.ipv4.tcp_syncookies",
        "without it a SYN flood blocks all clients",
    ),
    (
        "net.ipv4.ip_local_port_range",
        "each connection to one backend address needs a port from this range",
    ),
    (
        "net.ipv4.tcp_tw_reuse",
        "without it a used port is blocked for a minute",
    ),
    (
        "net.ipv4.tcp_rmem",
        "its last number limits what a connection can receive per round trip",
    ),
    (
        "net.ipv4.tcp_wmem",
        "its last number limits what a connection can send per round trip",
    ),
    (
        "net.ipv4.tcp_slow_start_after_idle",
        "if on, a connection that was idle restarts with a small congestion window",
    ),
    (
        "net.ipv4.tcp_notsent_lowat",
        "without a limit each slow client can fill its whole send buffer",
    ),
];

/// A setting that is worse than the recommended one.
struct WrongSetting {
    key: &'static str,
    value: String,
    wanted: &'static str,
}

fn wanted() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = SETTINGS.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(" = "))
}

/// Returns the wrong settings. A setting that this kernel does not have is not wrong.
fn wrong(host: &HostFiles) -> impl Iterator<Item = WrongSetting> {
    wanted().filter_map(move |(key, wanted)| {
        let value = host.sysctl(key)?;
        (!is_as_good(key, &value, wanted)).then_some(WrongSetting { key, value, wanted })
    })
}

fn is_as_good(key: &str, value: &str, wanted: &str) -> bool {
    let now = numbers(value);
    let recommended = numbers(wanted);
    match (key, &now[..], &recommended[..]) {
        (
            "fs.file-max"
            | "fs.nr_open"
            | "net.core.rmem_max"
            | "net.core.somaxconn"
            | "net.core.wmem_max"
            | "net.ipv4.tcp_max_syn_backlog"
            // Minimum, initial and maximum size: the last one matters.
            | "net.ipv4.tcp_rmem"
            | "net.ipv4.tcp_wmem",
            [.., now],
            [.., recommended],
        ) => now >= recommended,
        ("net.ipv4.ip_local_port_range", [low, high], [from, to]) => {
            10 * (high - low) >= 9 * (to - from)
        }
        ("net.ipv4.tcp_notsent_lowat", [now], [recommended]) => *now <= 4 * recommended,
        _ => value == wanted,
    }
}

fn numbers(text: &str) -> Vec<i64> {
    let words = text.split_whitespace();
    words.filter_map(|word| word.parse().ok()).collect()
}

pub(super) fn findings(host: &HostFiles) -> impl Iterator<Item = MachineFinding> {
    wrong(host).map(|WrongSetting { key, value, wanted }| {
        let reason = REASONS.iter().find(|(known, _)| *known == key);
        let level = match key {
            "net.ipv4.tcp_syncookies" => Level::Bad,
            _ => Level::Advice,
        };
        level.finding(
            format!("{key} = {value}"),
            reason.map_or("", |(_, reason)| *reason),
            format!("sysctl -w {key}='{wanted}'"),
        )
    })
}

/// Corrects the settings until the next boot and returns a line for each change.
pub(super) fn apply(host: &HostFiles) -> Vec<String> {
    let changes =
        wrong(host).map(
            |WrongSetting { key, value, wanted }| match host.set_sysctl(key, wanted) {
                Ok(()) => format!("   set  {key} = {wanted} (was {value})"),
                Err(error) => format!("failed  {key} = {wanted}: {error}"),
            },
        );
    changes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_recommended_setting_has_a_reason() {
        let keys: Vec<&str> = wanted().map(|(key, _)| key).collect();
        assert_eq!(keys.len(), REASONS.len());
        for (key, _) in REASONS {
            assert!(keys.contains(&key), "{key}");
        }
    }

    #[test]
    fn better_values_are_accepted_and_worse_ones_are_not() {
        for (key, value, wanted, expected) in [
            ("fs.nr_open", "4194305", "4194304", true),
            ("fs.nr_open", "4194303", "4194304", false),
            ("net.ipv4.tcp_rmem", "1 1 16", "4096 4096 16", true),
            ("net.ipv4.tcp_rmem", "4096 4096 15", "4096 4096 16", false),
            (
                "net.ipv4.ip_local_port_range",
                "8000 65000",
                "1024 65535",
                false,
            ),
            (
                "net.ipv4.ip_local_port_range",
                "2000 65000",
                "1024 65535",
                true,
            ),
            ("net.ipv4.tcp_notsent_lowat", "16384", "131072", true),
            ("net.ipv4.tcp_notsent_lowat", "4294967295", "131072", false),
            ("net.ipv4.tcp_tw_reuse", "2", "1", false),
        ] {
            assert_eq!(is_as_good(key, value, wanted), expected, "{key} = {value}");
        }
    }
}
