//! The compared policies of weir, and models of other balancers.

use strum::{EnumString, IntoStaticStr, VariantNames};

use super::section::Section;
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
#[derive(Clone, Copy, Debug, PartialEq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum RivalKind {
    /// Weights learned from response times and failures, as by a multi-armed bandit.
    Bandit,
    /// Of two backends drawn with replacement, the one with fewer active requests.
    EnvoyLeastRequest,
    /// The least loaded of all; equals take turns.
    HaproxyLeastconn,
    /// The lowest real load of all backends.
    #[strum(serialize = "join_shortest_queue")]
    JoinShortest,
    /// The score of the policy `prefix`, from the real caches and loads of all backends. Without
    /// conversations it is `JoinShortest`.
    KnownCaches,
    /// The least loaded relative to its weight; equals by smooth weighted round robin.
    NginxLeastConn,
}

/// The values of the key `weights`.
#[derive(EnumString, VariantNames)]
#[strum(serialize_all = "snake_case")]
enum Weights {
    Capacity,
}

impl Entrant {
    /// Creates the entrant for a policy of weir, by the policy's name.
    #[must_use]
    pub fn weir(name: &str, policy: &str, nodes: Nodes) -> Entrant {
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
    pub fn rival(word: &str, nodes: Nodes) -> Option<Entrant> {
        Some(Entrant {
            name: word.to_owned(),
            chooser: Chooser::Rival(word.parse().ok()?),
            nodes,
            knows_capacity: false,
            group: toml::Table::new(),
        })
    }

    /// Returns the names of all models.
    pub fn rivals() -> impl Iterator<Item = &'static str> {
        RivalKind::VARIANTS.iter().copied()
    }
}

/// Reads an entrant. `table` is the same section, from which the keys of the group are copied
/// unchanged.
pub(super) fn read_entrant(
    section: &mut Section<'_, '_>,
    table: Option<&toml::Table>,
    nodes: Nodes,
) -> Option<Entrant> {
    let name = section.string("name", "adaptive");
    let policy = section.string("policy", "least_request");
    let model: Option<RivalKind> = section.word("model");
    let weights: Option<Weights> = section.word("weights");
    let _ = section.value("group");
    let nodes = read::read_nodes(section, nodes);
    let mut group = table
        .and_then(|table| table.get("group")?.as_table())
        .cloned()
        .unwrap_or_default();
    let word = match (&policy, model) {
        (Some(policy), None) => {
            group.insert("policy".to_owned(), policy.clone().into());
            policy.clone()
        }
        (None, Some(model)) => <&str>::from(model).to_owned(),
        _ => {
            let fix = "write policy = \"least_request\", or model = \"haproxy_leastconn\"";
            section.error("either a policy or a model is needed", fix);
            return None;
        }
    };
    Some(Entrant {
        name: name.unwrap_or(word),
        chooser: model.map_or(Chooser::Weir, Chooser::Rival),
        nodes,
        knows_capacity: weights.is_some(),
        group,
    })
}
