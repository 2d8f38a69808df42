//! Formats the current status of a node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use std::time::Duration;

use weir_base::time::date::time_text;
use weir_state::{
    AddedLatency, AttentionItem, Backend, Listener, Status, Store, TokenKeys, TrafficPercentiles,
};

use super::table::{Table, in_one_line};
use super::{backend_status, or_dash};
use crate::format::micros;
use crate::system;

/// Maximum number of issuers of tokens that are listed.
const ISSUERS_MAX: usize = 5;

/// Formats the epoch of a node and of its workers.
pub(super) fn epoch(status: &Status) -> String {
    let epoch = &status.epoch;
    let mut out = format!(
        "epoch {}, {}\nconfiguration {}\n",
        with_found(epoch.published, epoch.found),
        status.node.phase,
        epoch.hash
    );
    let mut table = Table::new(&["WORKER", "EPOCH", "STATE"]);
    for worker in &status.workers {
        table.row([
            worker.worker.to_string(),
            with_found(worker.epoch, worker.found),
            worker.state.to_string(),
        ]);
    }
    out.push_str(&table.render());
    out
}

/// Formats an epoch and its discovery updates, as `Epoch` does.
fn with_found(epoch: u64, found: u64) -> String {
    match found {
        0 => epoch.to_string(),
        found => format!("{epoch}.{found}"),
    }
}

/// Formats `/v1/status`.
pub(super) fn whole(status: &Status) -> String {
    let node = &status.node;
    let mut out = format!(
        "weir {}, pid {}, up {} s, {} MiB, configuration {}\n",
        node.version,
        node.pid,
        node.uptime_ms / 1000,
        node.resident_bytes >> 20,
        in_one_line(&node.config),
    );
    out.push_str(&attention(&status.attention));
    out.extend(system::lines(&status.system).map(|line| line + "\n"));
    out.push_str(&epoch(status));
    out.push_str(&status.store.as_ref().map(store).unwrap_or_default());
    out.push_str(&token_keys(&status.token_keys));
    for writer in &status.writers {
        let since = time_text(Duration::from_millis(writer.since_ms));
        out.push_str(&format!(
            "group {} writes to {} since {since}, because {}\n",
            writer.group, writer.backend, writer.reason
        ));
    }
    out.extend(status.trial.as_ref().map(super::trial::headline));
    if status.system.added_by_node.len() > 1 {
        out.push('\n');
        out.push_str(&added_latency(&status.system.added_by_node));
    }
    out.push('\n');
    out.push_str(&listeners(&status.listeners));
    out.push('\n');
    out.push_str(&backends(&status.backends));
    out
}

fn attention(items: &[AttentionItem]) -> String {
    if items.is_empty() {
        return "no problems found\n".to_owned();
    }
    let lines = items.iter().map(|item| {
        format!(
            "needs attention: [{}] {}\n  next: {}\n",
            item.severity.name(),
            in_one_line(&item.text),
            in_one_line(&item.advice)
        )
    });
    lines.collect()
}

/// Formats the hint that a configuration file is not in effect.
pub(super) fn ignored(file: &str) -> String {
    let file = in_one_line(file);
    format!(
        "{file} has changed but is ignored, because [store] is in use; to apply the file, run\n  \
         weir ctl apply {file}\n"
    )
}

/// Formats how old the configuration may be that this node has from the shared store.
fn store(store: &Store) -> String {
    format!(
        "store last read {:.0} s ago, revision {}\n",
        store.age_seconds, store.served
    )
}

/// Formats the age of the keys of issuers, or of the oldest if there are many.
fn token_keys(issuers: &[TokenKeys]) -> String {
    let mut fetched: Vec<_> = issuers.iter().filter(|keys| keys.count > 0).collect();
    fetched.sort_by_key(|keys| Reverse(keys.age_seconds));
    let lines = fetched.iter().take(ISSUERS_MAX).map(|keys| {
        let url = in_one_line(&keys.url);
        format!("jwt keys fetched {} s ago from {url}\n", keys.age_seconds)
    });
    lines.collect()
}

/// Formats the time that each node itself adds.
fn added_latency(nodes: &[AddedLatency]) -> String {
    let heads = ["NODE", "ADDS TO A REQUEST", "ADDS TO A RESPONSE"];
    let mut table = Table::new(&heads);
    for added in nodes {
        let request = or_dash(added.to_requests_ms.map(mean_and_p99));
        let response = or_dash(added.to_responses_ms.map(mean_and_p99));
        table.row([in_one_line(&added.node), request, response]);
    }
    table.render()
}

fn mean_and_p99(millis: TrafficPercentiles) -> String {
    let mean = micros(Some(millis.mean * 1e3));
    let p99 = micros(Some(millis.p99 * 1e3));
    format!("mean {mean}, p99 {p99}")
}

fn listeners(listeners: &[Listener]) -> String {
    let heads = [
        "LISTENER", "ADDRESS", "PROTOCOL", "OPEN", "REQUESTS", "2xx", "3xx", "4xx", "5xx", "P99 MS",
    ];
    let mut table = Table::new(&heads);
    for listener in listeners.iter().filter(|listener| listener.live) {
        let mut row = vec![
            in_one_line(&listener.name),
            in_one_line(&listener.address),
            or_dash(listener.protocol.as_deref()),
            listener.connections.to_string(),
        ];
        // A tcp or udp listener has no requests, so the number of its connections is shown.
        row.push(if let Some("tcp" | "udp") = listener.protocol.as_deref() {
            listener.connections_total.to_string()
        } else {
            listener.requests.values().sum::<u64>().to_string()
        });
        row.extend(classes(&listener.requests));
        row.push(listener.response_ms.p99.to_string());
        table.row(row);
    }
    table.render()
}

fn backends(backends: &[Backend]) -> String {
    let heads = [
        "GROUP",
        "BACKEND",
        "ADDRESS",
        "IN FLIGHT",
        "OPEN",
        "2xx",
        "3xx",
        "4xx",
        "5xx",
        "ERRORS",
        "P99 MS",
        "STATUS",
    ];
    let mut table = Table::new(&heads);
    for backend in backends {
        let mut row = vec![
            in_one_line(&backend.group),
            in_one_line(&backend.id),
            in_one_line(&backend.address),
            backend.in_flight.to_string(),
            backend.connections.to_string(),
        ];
        row.extend(classes(&backend.requests));
        row.push(backend.errors().to_string());
        row.push(backend.response_ms.p99.to_string());
        row.push(backend_status(backend));
        table.row(row);
    }
    table.render()
}

/// Formats the line that reports panic mode of a group.
pub(super) fn panic_line(group: &str) -> String {
    let group = in_one_line(group);
    format!("group {group} is in panic mode: no backend works, using ejected ones\n")
}

/// Returns the counts by status class.
fn classes(requests: &BTreeMap<u16, u64>) -> [String; 4] {
    [200, 300, 400, 500].map(|first| {
        let of_class = requests.range(first..first + 100);
        of_class.map(|(_, count)| count).sum::<u64>().to_string()
    })
}
