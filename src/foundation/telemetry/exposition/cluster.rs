//! Metrics of the cluster, as this node sees it.

use crate::cluster::ClusterStats;
use crate::exposition::page::{MetricKind, MetricsWriter};

/// The other nodes, and the counters for communication with them.
pub struct ClusterFacts<'a> {
    /// Number of nodes by status.
    pub nodes: Vec<(&'static str, u64)>,
    /// Nodes that are present and use an older revision than this node.
    pub behind: u64,
    /// Nodes that are present with this node's revision but another configuration.
    pub differing: u64,
    /// Number of requests and connections that cluster-wide limits allow: on this node, and on all.
    pub slots: Option<[(&'static str, u64); 2]>,
    /// Backend agents that this node queries.
    pub agents_polled: u64,
    /// Backends that this node checks.
    pub checked: u64,
    /// For each checking node, the number of backends on which it has long disagreed with the
    /// others.
    pub contradicting: Vec<(String, u64)>,
    pub stats: &'a ClusterStats,
}

pub(super) fn cluster(page: &mut MetricsWriter, facts: &ClusterFacts<'_>) {
    page.family(
        "weir_cluster_nodes",
        MetricKind::Gauge,
        "Other nodes of the cluster, by status.",
    );
    for (standing, count) in &facts.nodes {
        page.sample_by("", "standing", standing, *count);
    }
    for (name, help, value) in [
        (
            "weir_cluster_nodes_behind",
            "Other live nodes that serve an older revision.",
            facts.behind,
        ),
        (
            "weir_cluster_config_mismatch",
            "Other nodes with the same revision but another configuration; should always be 0.",
            facts.differing,
        ),
        (
            "weir_cluster_agents_asked",
            "Backend agents polled by this node.",
            facts.agents_polled,
        ),
        (
            "weir_cluster_backends_checked",
            "Backends health-checked by this node.",
            facts.checked,
        ),
    ] {
        page.family(name, MetricKind::Gauge, help);
        page.sample("", value);
    }
    datagrams(page, facts.stats);
    contradicting(page, &facts.contradicting);
    if let Some(held) = facts.slots {
        slots(page, held);
    }
    rejected(page, facts.stats);
}

fn datagrams(page: &mut MetricsWriter, stats: &ClusterStats) {
    for (name, help, value) in [
        (
            "weir_cluster_datagrams_sent_total",
            "Datagrams sent to other nodes.",
            stats.sent.read(),
        ),
        (
            "weir_cluster_sent_bytes_total",
            "Bytes of datagrams sent to other nodes.",
            stats.sent_bytes.read(),
        ),
        (
            "weir_cluster_datagrams_unsent_total",
            "Datagrams to other nodes that the kernel did not accept.",
            stats.unsent.read(),
        ),
        (
            "weir_cluster_datagrams_received_total",
            "Datagrams accepted from other nodes.",
            stats.received.read(),
        ),
        (
            "weir_cluster_received_bytes_total",
            "Bytes of datagrams accepted from other nodes.",
            stats.received_bytes.read(),
        ),
    ] {
        page.family(name, MetricKind::Counter, help);
        page.sample("", value);
    }
}

fn rejected(page: &mut MetricsWriter, stats: &ClusterStats) {
    page.family(
        "weir_cluster_datagrams_rejected_total",
        MetricKind::Counter,
        "Datagrams rejected, by reason.",
    );
    for (reason, count) in stats.rejected.iter() {
        page.sample_by("", "reason", reason, count);
    }
}

fn contradicting(page: &mut MetricsWriter, nodes: &[(String, u64)]) {
    page.family(
        "weir_cluster_check_disagreements",
        MetricKind::Gauge,
        "Backends on which a node has long disagreed with the other checking nodes, by node.",
    );
    for (node, count) in nodes {
        page.sample_by("", "node", node, *count);
    }
}

fn slots(page: &mut MetricsWriter, slots: [(&'static str, u64); 2]) {
    page.family(
        "weir_cluster_slots",
        MetricKind::Gauge,
        "Requests and connections that cluster-wide limits allow: on this node (held), and on \
         all nodes (all).",
    );
    for (which, count) in slots {
        page.sample_by("", "which", which, count);
    }
}
