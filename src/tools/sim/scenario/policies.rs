//! The compared policies of weir, and models of other balancers.

use weir_config::problem::Reader;

use super::section::Section;
use super::values::word;
use super::{Nodes, read};

/// One of the compared policies or models.
#[derive(Clone, Debug)]
pub struct Entrant {
    /// The name in tables.
    pub name: String,
    pub chooser: Chooser,
    /// The nodes, which may differ from those of the scenario.
    pub nodes: Nodes,
    /// Whether each backend's weight is its capacity, as if the operator had measured it, instead
    /// of the weight in the scenario.
    pub knows_capacity: bool,
    /// Additional keys of the group, as in `weir.toml`.
    pub group: toml::Table,
}

/// The algorithm that chooses a backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Chooser {
    /// A model of another balancer, which contains none of its code.
    Rival(RivalKind),
    /// The code of weir itself.
    Weir,
}

/// A model of another balancer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RivalKind {
    /// Weights learned from response times and failures, as by a multi-armed bandit.
    Bandit,
    /// Of two backends drawn with replacement, the one with fewer active requests.
    EnvoyLeastRequest,
    /// The least loaded of all; equals take turns.
    HaproxyLeastconn,
    /// The lowest real load of all backends.
    JoinShortest,
    /// The score of the policy `prefix`, from the real caches and loads of all backends. Without
    /// conversations it is `JoinShortest`.
    KnownCaches,
    /// The least loaded relative to its weight; equals by smooth weighted round robin.
    NginxLeastConn,
}

const RIVALS: [(&str, RivalKind); 6] = [
    ("bandit", RivalKind::Bandit),
    ("envoy_least_request", RivalKind::EnvoyLeastRequest),
    ("haproxy_leastconn", RivalKind::HaproxyLeastconn),
    ("join_shortest_queue", RivalKind::JoinShortest),
    ("known_caches", RivalKind::KnownCaches),
    ("nginx_least_conn", RivalKind::NginxLeastConn),
];

impl Entrant {
    /// Creates the entrant for a policy of weir, by the policy's name.
    #[must_use]
    pub fn of_weir(name: &str, policy: &str, nodes: Nodes) -> Entrant {
        let mut group = toml::Table::new();
        group.insert("policy".to_owned(), policy.into());
        Entrant {
            name: name.to_owned(),
            chooser: Chooser::Weir,
            nodes,
            knows_capacity: false,
            group,
        }
    }

    /// Creates the entrant for a model, by the model's name.
    #[must_use]
    pub fn of_rival(word: &str, nodes: Nodes) -> Option<Entrant> {
        let (name, kind) = RIVALS.iter().find(|(name, _)| *name == word)?;
        Some(Entrant {
            name: (*name).to_owned(),
            chooser: Chooser::Rival(*kind),
            nodes,
            knows_capacity: false,
            group: toml::Table::new(),
        })
    }

    /// Returns the names of all models.
    pub fn rivals() -> impl Iterator<Item = &'static str> {
        RIVALS.iter().map(|(name, _)| *name)
    }
}

/// Reads an entrant. `table` is the same section, from which the keys of the group are copied
/// unchanged.
pub(super) fn read_entrant(
    mut section: Section<'_>,
    table: Option<&toml::Table>,
    nodes: Nodes,
    problems: &mut Reader<'_>,
) -> Option<Entrant> {
    let at = section.at;
    let name = section.text("name", "\"adaptive\"", problems);
    let policy = section.text("policy", "\"least_request\"", problems);
    let model = word(&mut section, "model", &RIVALS, problems);
    let weights = word(&mut section, "weights", &[("capacity", ())], problems);
    let _ = section.value("group");
    let nodes = read::read_nodes(&mut section, nodes, problems);
    section.finish(problems);
    let mut group = table
        .and_then(|table| table.get("group")?.as_table())
        .cloned()
        .unwrap_or_default();
    let word = match (&policy, model) {
        (Some(policy), None) => {
            group.insert("policy".to_owned(), policy.value.clone().into());
            policy.value.clone()
        }
        (None, Some(model)) => {
            let known = RIVALS.iter().find(|(_, kind)| *kind == model);
            known.map_or_else(String::new, |(word, _)| (*word).to_owned())
        }
        _ => {
            let fix = "write policy = \"least_request\", or model = \"haproxy_leastconn\"";
            problems.error(at, "either a policy or a model is needed", fix);
            return None;
        }
    };
    Some(Entrant {
        name: name.map_or(word, |name| name.value),
        chooser: model.map_or(Chooser::Weir, Chooser::Rival),
        nodes,
        knows_capacity: weights.is_some(),
        group,
    })
}
