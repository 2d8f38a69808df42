//! Tests that Prometheus and Grafana accept our rules and dashboards, and that these use existing
//! metrics.

use std::collections::HashSet;
use std::io::Write;

use super::{page, world};

/// Returns our metric names in a rule or a dashboard, without the suffixes of histograms.
fn names_in(text: &str) -> HashSet<String> {
    let word = |c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':');
    let words = text.split(word).filter(|word| {
        (word.starts_with("weir_") || word.starts_with("process_")) && !word.contains(':')
    });
    words
        .map(|word| {
            let histogram = ["_bucket", "_sum", "_count"];
            let base = histogram.iter().find_map(|end| word.strip_suffix(end));
            base.unwrap_or(word).to_owned()
        })
        .collect()
}

const RULES: &str = include_str!("../../../../../config/monitoring/alerts.yml");
const DASHBOARD: &str = include_str!("../../../../../config/monitoring/grafana.json");

#[test]
fn alerts_and_dashboard_use_only_existing_metrics() {
    let page = page(&world());
    let families = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let families: HashSet<&str> = families
        .filter_map(|line| Some(line.split_once(' ')?.0))
        .collect();
    for (file, text) in [("alerts.yml", RULES), ("grafana.json", DASHBOARD)] {
        let names = names_in(text);
        assert!(names.len() > 8, "{file} names metrics: {names:?}");
        for name in names {
            assert!(families.contains(&*name), "{file}: {name}");
        }
    }
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).expect("JSON");
    assert!(
        dashboard["panels"]
            .as_array()
            .is_some_and(|panels| panels.len() > 8)
    );
}

/// Metrics that neither alerts nor the dashboard use, with the reason.
const LEFT_OUT: [(&str, &[&str]); 15] = [
    (
        "holds and redirects are routine; requests that stay held have an alert",
        &["weir_shard_holds", "weir_shard_redirects_total"],
    ),
    (
        "a trial needs no attention while it runs; a revert has an alert",
        &["weir_trial_running"],
    ),
    (
        "one line for each backend: the node's own dashboard has them",
        &[
            "weir_backend_expected_latency_seconds",
            "weir_backend_faults_total",
            "weir_backend_pace_ratio",
            "weir_backend_received_bytes_total",
            "weir_backend_sent_bytes_total",
            "weir_backend_up",
            "weir_breaker_backend_state",
        ],
    ),
    (
        "another metric in use shows the same, or more",
        &[
            "weir_access_log_write_errors_total",
            "weir_breaker_transitions_total",
            "weir_worker_accepts_total",
            "weir_worker_completions_per_iteration",
            "weir_worker_connections",
            "weir_discovery_updates",
            "weir_epochs_published_total",
            "weir_listener_accepts_total",
            "weir_overload_actions_total",
            "weir_store_read_failures_total",
            "weir_store_writes_total",
            "process_threads",
            "process_virtual_memory_bytes",
        ],
    ),
    (
        "bytes on a disk, which monitoring of the disk shows",
        &["weir_access_log_bytes_total"],
    ),
    (
        "details of the traffic between nodes, for troubleshooting",
        &[
            "weir_cluster_datagrams_received_total",
            "weir_cluster_datagrams_sent_total",
            "weir_cluster_datagrams_unsent_total",
            "weir_cluster_received_bytes_total",
            "weir_cluster_sent_bytes_total",
            "weir_store_registrations_total",
            "weir_store_watch_events_total",
            "weir_store_watches_total",
        ],
    ),
    (
        "constant while the process runs, and in its log",
        &["weir_worker_io_uring"],
    ),
    (
        "only with an automatic limit, whose losses the alert on overload reports",
        &[
            "weir_group_auto_limit",
            "weir_group_auto_limit_base_seconds",
            "weir_group_floods",
        ],
    ),
    (
        "only with a mirror, whose losses harm no client",
        &["weir_mirror_requests_total"],
    ),
    (
        "for sizing [buffer]; the log warns when it is too small",
        &[
            "weir_buffer_bytes",
            "weir_buffer_failures_total",
            "weir_buffer_written_bytes_total",
        ],
    ),
    (
        "what compression saves; a busy worker shows in its CPU time",
        &[
            "weir_compression_bytes_total",
            "weir_compression_responses_total",
        ],
    ),
    (
        "details of HTTP/2, for troubleshooting",
        &[
            "weir_http2_abuse_total",
            "weir_http2_connection_errors_total",
        ],
    ),
    (
        "details of HTTP/3, for troubleshooting",
        &[
            "weir_http3_abuse_total",
            "weir_http3_address_changes_total",
            "weir_http3_connection_errors_total",
            "weir_http3_connections",
            "weir_http3_handshakes_total",
            "weir_http3_packets_dropped_total",
            "weir_http3_packets_lost_total",
            "weir_http3_packets_total",
            "weir_http3_panics_total",
            "weir_http3_retries_total",
        ],
    ),
    (
        "a switch is no fault; the backend that has caused it raises its own alert",
        &["weir_group_writer_since_seconds"],
    ),
    (
        "how nodes share their work; no value is wrong",
        &[
            "weir_cluster_agents_asked",
            "weir_cluster_backends_checked",
            "weir_cluster_slots",
        ],
    ),
];

#[test]
fn each_metric_is_used_or_left_out_for_a_reason() {
    let page = page(&world());
    let families = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let used: HashSet<String> = names_in(RULES)
        .into_iter()
        .chain(names_in(DASHBOARD))
        .collect();
    let left_out = || LEFT_OUT.iter().flat_map(|(_, names)| *names);
    let mut seen = HashSet::new();
    for family in families {
        let name = family.split(' ').next().unwrap();
        let is_left_out = left_out().any(|left| *left == name);
        assert!(
            used.contains(name) != is_left_out,
            "{name} is in an alert or on the dashboard, or else left out for a reason"
        );
        seen.insert(name.to_owned());
    }
    assert_eq!(left_out().find(|name| !seen.contains(**name)), None);
}

/// Returns the label matchers in a string: metric name, label and value.
fn matchers_of(text: &str) -> Vec<(&str, &str, &str)> {
    let mut matchers = Vec::new();
    for part in text.split("weir_").skip(1) {
        let end = part.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
        let (name, rest) = part.split_at(end.unwrap_or(part.len()));
        let inside = rest
            .strip_prefix('{')
            .and_then(|rest| Some(rest.split_once('}')?.0));
        for matcher in inside.iter().flat_map(|inside| inside.split(',')) {
            let (label, value) = matcher.split_once('=').expect("a matcher");
            matchers.push((name, label.trim_end_matches('!'), value));
        }
    }
    matchers
}

#[test]
fn alerts_and_dashboard_use_only_existing_labels() {
    let page = page(&world());
    let mut count = 0;
    for text in [RULES, DASHBOARD] {
        for (name, label, value) in matchers_of(text) {
            // Prometheus adds these labels itself.
            if ["instance", "job"].contains(&label) {
                continue;
            }
            count += 1;
            let has = page.lines().any(|line| {
                let of_name = line
                    .strip_prefix("weir_")
                    .and_then(|line| line.strip_prefix(name));
                of_name.is_some_and(|rest| {
                    rest.starts_with('{') && rest.contains(&format!("{label}=\""))
                })
            });
            assert!(has, "weir_{name} has no label {label} ({value})");
        }
    }
    assert!(count > 20, "only {count} label matchers found");
}

/// `promtool` is in Debian's package prometheus, which `.ci/run` installs; `WEIR_PROMTOOL` sets
/// another path.
#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_metrics_page() {
    let mut child = promtool()
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("promtool is needed for this test");
    child
        .stdin
        .take()
        .unwrap()
        .write_all(page(&world()).as_bytes())
        .unwrap();
    let output = child.wait_with_output().unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.is_empty(), "{report}");
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_alert_rules() {
    succeeds(&["check", "rules"], "config/monitoring/alerts.yml");
}

/// Values that trigger alerts, and similar values that do not.
#[test]
#[ignore = "needs promtool"]
fn alerts_fire_exactly_when_expected() {
    succeeds(&["test", "rules"], "tests/e2e/tuning/alerts.test.yml");
}

#[track_caller]
fn succeeds(order: &[&str], file: &str) {
    let file = format!(
        "{}/{file}",
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../..")
    );
    let output = promtool().args(order).arg(file).output();
    let output = output.expect("promtool is needed for this test");
    let report = [output.stdout, output.stderr].concat();
    let report = String::from_utf8_lossy(&report);
    assert!(
        output.status.success() && report.contains("SUCCESS"),
        "{report}"
    );
}

fn promtool() -> std::process::Command {
    let promtool = std::env::var("WEIR_PROMTOOL").unwrap_or_else(|_| "promtool".into());
    std::process::Command::new(promtool)
}
