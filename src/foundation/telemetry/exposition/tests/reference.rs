//! Generates the page of the manual that lists the metrics, from a sample of all of them.

use weir_fixtures::generated::{NOTICE, assert_current};

use super::{page, world};

const INTRODUCTION: &str = "\
# Metrics

The admin interface serves these metrics at `/metrics`, in the text format of Prometheus.
[Monitoring](../operate/monitoring.md) shows how to scrape them, and which alerts come with weir.

The metrics of a cluster, a store in etcd, Kubernetes and the access log exist only on nodes that
use them. [`admin.metrics_detail`](keys.md#admin.metrics_detail) reduces the series of backends to
one for each group, or to none.

Each metric has an anchor with its name, such as [`#weir_requests_total`](#weir_requests_total).
";

/// The sections of the page, each with the prefixes of its metrics after `weir_`. The last one gets
/// all other metrics.
const SECTIONS: [(&str, &str); 10] = [
    (
        "Requests and listeners",
        "request listener site added_latency",
    ),
    ("Groups", "group breaker"),
    ("Backends", "backend_"),
    (
        "Health and discovery",
        "checks agent heartbeats load_probes scrapes resolve discovery backends_",
    ),
    ("HTTP", "http compression buffer mirror"),
    ("Overload and workers", "overload worker"),
    (
        "Changes and certificates",
        "epoch change reloads config trial upgrade certificate tls acme",
    ),
    ("Cluster, store and Kubernetes", "cluster store kubernetes"),
    ("Access log and traces", "access_log trace"),
    ("Node", ""),
];

/// Labels whose values are fixed in this module, so that the sample has all of them.
const CLOSED_LABELS: [&str; 7] = [
    "action",
    "direction",
    "outcome",
    "phase",
    "reason",
    "resource",
    "result",
];

struct Family<'p> {
    name: &'p str,
    kind: &'p str,
    help: &'p str,
    /// The names of the labels, each with its values in the sample.
    labels: Vec<(&'p str, Vec<&'p str>)>,
}

impl<'p> Family<'p> {
    /// Parses the lines from the name in `# HELP` to the last sample.
    fn parse(text: &'p str) -> Family<'p> {
        let mut lines = text.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let mut labels: Vec<(&str, Vec<&str>)> = Vec::new();
        for (_, inside) in lines.filter_map(|line| line.split_once('{')) {
            let (pairs, _) = inside.rsplit_once("\"}").unwrap();
            for pair in pairs.split("\",") {
                let (label, value) = pair.split_once("=\"").unwrap();
                match labels.iter_mut().find(|(known, _)| *known == label) {
                    Some((_, values)) if values.contains(&value) => {}
                    Some((_, values)) => values.push(value),
                    None => labels.push((label, vec![value])),
                }
            }
        }
        labels.retain(|(label, _)| *label != "le");
        Family {
            name,
            kind,
            help,
            labels,
        }
    }

    fn section(&self) -> usize {
        let name = self.name.trim_start_matches("weir_");
        SECTIONS
            .iter()
            .position(|(_, prefixes)| prefixes.split(' ').any(|prefix| name.starts_with(prefix)))
            .unwrap()
    }

    fn row(&self) -> String {
        let mut meaning = self.help.to_owned();
        let mut labels = Vec::new();
        for (label, values) in &self.labels {
            if CLOSED_LABELS.contains(label) {
                labels.push(format!("`{label}` ({})", values.join(", ")));
            } else {
                labels.push(format!("`{label}`"));
            }
        }
        if !labels.is_empty() {
            meaning += &format!(" Labels: {}.", labels.join(", "));
        }
        let Family { name, kind, .. } = self;
        format!("| <a id=\"{name}\"></a>`{name}` | {kind} | {meaning} |\n")
    }
}

#[test]
fn reference_of_metrics_is_current() {
    let sample = page(&world());
    let mut families: Vec<Family<'_>> =
        sample.split("# HELP ").skip(1).map(Family::parse).collect();
    families.sort_by_key(|family| (family.section(), family.name));
    let mut text = format!("{NOTICE}{INTRODUCTION}");
    for section in families.chunk_by(|first, second| first.section() == second.section()) {
        let (title, _) = SECTIONS[section[0].section()];
        text += &format!("\n## {title}\n\n| metric | type | meaning |\n|---|---|---|\n");
        text.extend(section.iter().map(Family::row));
    }
    assert_current("docs/reference/metrics.md", &text);
}
