//! DNS resolution of backends that are given by name.
//!
//! If a lookup fails, the last known result stays, because a broken DNS server is no reason to take
//! backends away; a name that was never resolved has no addresses. `asker` sends queries,
//! `schedule` decides when, `history` decides which omitted addresses stay, and `follower` does all
//! that while the node runs. This module resolves many names at once, for changes with new names: a
//! bounded number at a time, each with a time limit.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use weir_config::{BackendAddress, BackendConfig, Config, Dns, DnsResolver, HostAddress};
use weir_planner::discovered::{Resolved, SrvTarget};

mod answer;
mod asker;
mod follower;
mod history;
mod names;
mod query;
mod schedule;
mod search;
mod system;
#[cfg(test)]
mod tests;

pub(crate) use answer::{CachedAnswer, DnsAnswer};
pub(crate) use asker::Asker;
pub(crate) use follower::Follower;
pub(crate) use names::{HandedName, NameStates};

/// Maximum number of concurrent lookups; with the system's resolver each takes a thread of the
/// runtime's blocking pool.
pub(crate) const LOOKUPS_MAX: usize = 8;

/// Minimum time limit for a round of lookups, after which names without a result count as failed. A
/// process that takes over waits for its names as long.
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

const TENANT_LOOKUPS_MAX: usize = 1024;
const TENANT_ROUND_TIMEOUT: Duration = Duration::from_millis(500);

/// A DNS query.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
pub(crate) enum Question {
    /// The addresses of a host, for a port.
    #[strum(to_string = "{0}:{1}")]
    Host(String, u16),
    /// The SRV records of a name, and the addresses of their targets.
    #[strum(to_string = "SRV {0}")]
    Service(String),
}

/// Maximum number of addresses of all names together, divided equally between them. One name has at
/// most some thousands, but a backends file may have thousands of names.
const ADDRESSES_MAX: usize = 1 << 20;

/// A query with its result, or the reason why there is none.
type ResolvedQuestion = (Question, Result<CachedAnswer, String>);

/// The results of a round of lookups.
#[derive(Debug, Default)]
pub(crate) struct Resolutions {
    answers: Vec<ResolvedQuestion>,
}

/// The limits of the lookups for a configuration.
#[derive(Clone, Copy)]
pub(crate) struct LookupLimits {
    concurrent: usize,
    /// The time for which a change waits for its new names.
    round: Duration,
}

impl LookupLimits {
    /// In Kubernetes, tenants choose the names of login services. Slow names must hold up neither
    /// the names nor the changes of others. The follower repeats a lookup that comes too late.
    pub(crate) fn new(config: &Config) -> LookupLimits {
        let has_tenants = config.kubernetes.is_some();
        LookupLimits {
            concurrent: match config.dns.resolver {
                DnsResolver::Dns if has_tenants => TENANT_LOOKUPS_MAX,
                DnsResolver::Dns | DnsResolver::System => LOOKUPS_MAX,
            },
            round: if has_tenants {
                TENANT_ROUND_TIMEOUT
            } else {
                ROUND_TIMEOUT.max(lookup_timeout(&config.dns))
            },
        }
    }
}

impl Question {
    fn for_backend(backend: &BackendConfig) -> Option<Question> {
        match &backend.address {
            BackendAddress::Host(HostAddress::Name { host, port }) => {
                Some(Question::Host(host.to_string(), *port))
            }
            BackendAddress::Host(HostAddress::Socket(_)) => None,
            BackendAddress::Service(name) => Some(Question::Service(name.to_string())),
        }
    }

    fn name(&self) -> &str {
        let (Question::Host(name, _) | Question::Service(name)) = self;
        name
    }

    fn known_answer(&self, known: &Resolved) -> DnsAnswer {
        match self {
            Question::Host(host, port) => {
                DnsAnswer::Addresses(known.addresses(host, *port).to_vec())
            }
            Question::Service(name) => DnsAnswer::Targets(known.service(name).to_vec()),
        }
    }

    fn is_known(&self, resolved: &Resolved) -> bool {
        match self {
            Question::Host(host, port) => resolved.knows(host, *port),
            Question::Service(name) => resolved.knows_service(name),
        }
    }

    /// Reports whether the result in `known` has one of these addresses.
    fn has_any_address(&self, addresses: &BTreeSet<SocketAddr>, known: &Resolved) -> bool {
        match self {
            Question::Host(host, port) => {
                let mut own = known.addresses(host, *port).iter();
                own.any(|address| addresses.contains(address))
            }
            Question::Service(name) => {
                target_addresses(known.service(name)).any(|address| addresses.contains(&address))
            }
        }
    }

    /// Adds the result of this query to `known`: the first `most` records of `answer`, or the
    /// previous result in `before` if there is no answer.
    fn note(
        &self,
        (answer, most): (Option<&DnsAnswer>, usize),
        before: &Resolved,
        known: &mut Resolved,
    ) {
        match (self, answer) {
            (Question::Host(host, port), Some(DnsAnswer::Addresses(addresses))) => {
                known.insert(host, *port, addresses.iter().take(most).copied().collect());
            }
            (Question::Host(host, port), _) => {
                known.insert(host, *port, before.addresses(host, *port).to_vec());
            }
            (Question::Service(name), Some(DnsAnswer::Targets(targets))) => {
                known.insert_service(name, targets.iter().take(most).cloned().collect());
            }
            (Question::Service(name), _) => {
                known.insert_service(name, before.service(name).to_vec());
            }
        }
        self.set_original_address(self.original_address(before), known);
    }

    fn set_full_name(&self, full_name: Option<&str>, known: &mut Resolved) {
        if let Some(full_name) = full_name {
            known.set_full_name(self.name(), full_name);
        }
    }

    fn original_address(&self, known: &Resolved) -> Option<SocketAddr> {
        match self {
            Question::Host(host, port) => known.original_address(host, *port),
            Question::Service(_) => None,
        }
    }

    fn set_original_address(&self, original: Option<SocketAddr>, known: &mut Resolved) {
        if let (Question::Host(host, port), Some(original)) = (self, original) {
            known.set_original_address(host, *port, original);
        }
    }
}

fn target_addresses(targets: &[SrvTarget]) -> impl Iterator<Item = SocketAddr> {
    let addresses = targets.iter().flat_map(|target| &target.addresses);
    addresses.copied()
}

impl Resolutions {
    /// Creates a round from these results.
    #[must_use]
    pub(crate) fn from_answers(answers: Vec<ResolvedQuestion>) -> Self {
        Resolutions { answers }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// Returns the results known before, updated by this round.
    #[must_use]
    pub(crate) fn added_to(&self, before: &Resolved) -> Resolved {
        let mut known = before.clone();
        if self.is_empty() {
            return known;
        }
        let names = before.count().max(self.answers.len()).max(1);
        for (question, answer) in &self.answers {
            if let Ok(answer) = answer {
                question.set_full_name(answer.full_name.as_deref(), &mut known);
            }
            let answer = answer.as_ref().ok().map(|answer| &answer.found);
            question.note((answer, ADDRESSES_MAX / names), before, &mut known);
        }
        known
    }

    /// Returns the queries that failed, and the reasons.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (&Question, &str)> {
        self.answers
            .iter()
            .filter_map(|(question, answer)| match answer {
                Ok(answer) => answer.is_denied.then_some((question, "no address")),
                Err(error) => Some((question, &**error)),
            })
    }
}

/// Returns the results for names in `config` only.
#[must_use]
pub(crate) fn retained(config: &Config, known: &Resolved) -> Resolved {
    let mut retained = Resolved::default();
    retained.tls = known.tls.clone();
    retained.networks = known.networks.clone();
    for question in questions(config) {
        if question.is_known(known) {
            question.note((None, 0), known, &mut retained);
            question.set_full_name(known.full_name(question.name()), &mut retained);
        }
    }
    retained
}

/// Returns the queries that a configuration needs.
#[must_use]
pub(crate) fn questions(config: &Config) -> Vec<Question> {
    let hosts = config.backend_names();
    let hosts = hosts.map(|(host, port)| Question::Host(host.to_owned(), port));
    let services = config
        .service_names()
        .map(str::to_owned)
        .map(Question::Service);
    hosts.chain(services).collect()
}

/// Returns the queries that a configuration needs and `known` has no result for.
#[must_use]
pub(crate) fn unknown(config: &Config, known: &Resolved) -> Vec<Question> {
    let mut unknown = questions(config);
    unknown.retain(|question| !question.is_known(known));
    unknown
}

/// Returns the time limit of one lookup: it may need two queries, one for SRV records and one for
/// the addresses of their targets.
fn lookup_timeout(dns: &Dns) -> Duration {
    2 * dns.timeout
}

/// Resolves every query once.
pub(crate) async fn resolve(
    asker: Asker,
    questions: Vec<Question>,
    before: Resolved,
    limits: LookupLimits,
) -> Resolutions {
    let within = limits.round;
    let deadline = Instant::now() + within;
    let late = |question| {
        let why = format!("no response before the round ended ({within:?})");
        (question, Err(why))
    };
    let mut answers: Vec<ResolvedQuestion> = questions.into_iter().map(late).collect();
    let mut waiting = 0..answers.len();
    let mut running = JoinSet::new();
    while Instant::now() < deadline {
        while running.len() < limits.concurrent
            && let Some(index) = waiting.next()
        {
            let asking = asker.ask(&answers[index].0, &before);
            running.spawn(async move { (index, asking.await) });
        }
        match timeout_at(deadline, running.join_next()).await {
            Ok(Some(Ok((index, answer)))) => answers[index].1 = answer,
            Ok(Some(Err(error))) => tracing::error!(%error, "lookup ended early"),
            Ok(None) | Err(_) => break,
        }
    }
    Resolutions { answers }
}
