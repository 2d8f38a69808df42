//! Resolves one name: from /etc/hosts, then from DNS servers, or only by the system's resolver.
//!
//! Resolving a host takes two queries, A and AAAA. An empty response counts as a result; a server
//! failure does not. If only one of the two queries fails, the known addresses of its family are
//! kept. The same applies to the targets of a service. Both queries are sent for one name of the
//! search list before the next name is tried, as `getaddrinfo` does. Otherwise the two queries
//! could find different hosts.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::lookup::Lookup;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weir_config::{Dns, DnsResolver};
use weir_planner::compile::ADDRESSES_MAX;
use weir_planner::discovered::{Resolved, SrvTarget};

use super::answer::target_key;
use super::search::NameSearch;
use super::system::{self, Stamp, System};
use super::{CachedAnswer, DnsAnswer, LOOKUPS_MAX, Question, lookup_timeout};

/// A resolver for single names; clones share its state.
#[derive(Clone)]
pub(crate) struct Asker(Arc<Inner>);

struct Inner {
    dns: Dns,
    system: Mutex<Option<(Stamp, Arc<System>)>>,
}

/// Addresses, possibly none, and how long they are valid.
type Addresses = (Vec<IpAddr>, Option<Duration>);

impl Asker {
    /// Creates a resolver with these settings.
    #[must_use]
    pub(crate) fn new(dns: &Dns) -> Self {
        Asker(Arc::new(Inner {
            dns: dns.clone(),
            system: Mutex::default(),
        }))
    }

    /// Resolves `question`. If only some of its queries fail, their earlier results in `known` are
    /// used.
    pub(crate) fn ask(
        &self,
        question: &Question,
        known: &Resolved,
    ) -> impl Future<Output = Result<CachedAnswer, String>> + Send + use<> {
        let inner = Arc::clone(&self.0);
        let question = question.clone();
        let before = question.known_answer(known);
        let search = NameSearch {
            last_found: known.full_name(question.name()).map(str::to_owned),
            is_in_use: !before.addresses().is_empty(),
        };
        async move {
            let asking = async {
                match (&question, before) {
                    (Question::Host(host, port), DnsAnswer::Addresses(before)) => {
                        inner.host(host, *port, before, &search).await
                    }
                    (Question::Service(name), DnsAnswer::Targets(before)) => {
                        inner.service(name, &before, &search).await
                    }
                    _ => Err("unexpected type of DNS response".to_owned()),
                }
            };
            let limit = lookup_timeout(&inner.dns);
            match timeout(limit, asking).await {
                Ok(answer) => answer,
                Err(_) => Err(format!("no response within {limit:?}")),
            }
        }
    }
}

impl Inner {
    async fn host(
        &self,
        host: &str,
        port: u16,
        before: Vec<SocketAddr>,
        search: &NameSearch,
    ) -> Result<CachedAnswer, String> {
        if self.dns.resolver == DnsResolver::System {
            return match lookup_host((host, port)).await {
                Ok(found) => Ok(host_answer(found, None)),
                Err(error) if is_denial(&error) => Ok(host_answer([], None)),
                Err(error) => Err(error.to_string()),
            };
        }
        let system = self.system()?;
        let name = Name::from_str_relaxed(host).map_err(|error| error.to_string())?;
        let with_port = |ip| SocketAddr::new(ip, port);
        if let Some(found) = by_hosts(&system, &name) {
            return Ok(host_answer(found.into_iter().map(with_port), None));
        }
        let searching = search.run(system.candidates(&name), |candidate| {
            let known = if search.is_other(&candidate) {
                &[]
            } else {
                &before[..]
            };
            families(&system, candidate, known)
        });
        let Some((full_name, (found, ttl))) = searching.await? else {
            return Ok(host_answer([], None));
        };
        Ok(CachedAnswer {
            full_name: Some(full_name),
            ..host_answer(found.into_iter().map(with_port), ttl)
        })
    }

    async fn service(
        &self,
        name: &str,
        before: &[SrvTarget],
        search: &NameSearch,
    ) -> Result<CachedAnswer, String> {
        let system = self.system()?;
        let asked = Name::from_str_relaxed(name).map_err(|error| error.to_string())?;
        let searching = search.run(system.candidates(&asked), |candidate| {
            system
                .servers
                .query(candidate, RecordType::SRV, before.len())
        });
        let Some((full_name, lookup)) = searching.await? else {
            return Ok(CachedAnswer::new(DnsAnswer::Targets(Vec::new()), None));
        };
        let mut ttl = Some(holds(&lookup));
        let mut targets = srv_targets(&lookup);
        for target in &mut targets {
            if let Ok(at) = before.binary_search_by_key(&target_key(target), target_key) {
                target.addresses.clone_from(&before[at].addresses);
            }
        }
        let mut failure = None;
        for (index, found) in self.resolve_targets(&targets).await {
            match found {
                Ok(CachedAnswer {
                    found: DnsAnswer::Addresses(addresses),
                    ttl: from_target,
                    ..
                }) => {
                    targets[index].addresses = addresses;
                    ttl = shorter(ttl, from_target);
                }
                Ok(_) => {}
                Err(error) => failure = Some(format!("target {}: {error}", targets[index].host)),
            }
        }
        let answer = CachedAnswer {
            full_name: Some(full_name),
            ..CachedAnswer::new(DnsAnswer::Targets(targets), ttl)
        };
        // Only one error is reported, because an SRV response can have thousands of targets.
        if let Some(error) = failure {
            if answer.is_denied {
                return Err(error);
            }
            tracing::warn!(
                service = name,
                error,
                "cannot resolve the target of an SRV record"
            );
        }
        Ok(answer)
    }

    /// Resolves the addresses of all targets concurrently.
    async fn resolve_targets(
        &self,
        targets: &[SrvTarget],
    ) -> Vec<(usize, Result<CachedAnswer, String>)> {
        let mut answers = Vec::new();
        // Thousands of targets can have thousands of addresses each, so the number of addresses is
        // limited to more than any group may use.
        let mut room = 4 * ADDRESSES_MAX;
        let mut waiting = targets.iter().enumerate();
        let mut running = JoinSet::new();
        loop {
            while running.len() < LOOKUPS_MAX
                && let Some((index, target)) = waiting.next()
            {
                let inner = self.beside();
                let target = target.clone();
                running.spawn(async move {
                    let host = format!("{}.", target.host);
                    let search = NameSearch::default();
                    let asking = inner.host(&host, target.port, target.addresses, &search);
                    (index, asking.await)
                });
            }
            match running.join_next().await {
                Some(Ok((index, mut answer))) => {
                    if let Ok(CachedAnswer {
                        found: DnsAnswer::Addresses(found),
                        ..
                    }) = &mut answer
                    {
                        found.truncate(room);
                        found.shrink_to_fit();
                        room -= found.len();
                    }
                    answers.push((index, answer));
                }
                Some(Err(error)) => tracing::error!(%error, "lookup ended early"),
                None => return answers,
            }
        }
    }

    /// Returns a copy for a separate task.
    fn beside(&self) -> Inner {
        let system = self.system.lock();
        Inner {
            dns: self.dns.clone(),
            system: Mutex::new(system.clone()),
        }
    }

    /// Returns the system's settings, and reads them again if the files have changed.
    fn system(&self) -> Result<Arc<System>, String> {
        let mut current = self.system.lock();
        let stamp = system::stamp();
        if let Some((then, system)) = &*current
            && *then == stamp
        {
            return Ok(Arc::clone(system));
        }
        let system = Arc::new(system::read(&self.dns).map_err(|error| error.to_string())?);
        *current = Some((stamp, Arc::clone(&system)));
        Ok(system)
    }
}

fn host_answer(found: impl IntoIterator<Item = SocketAddr>, ttl: Option<Duration>) -> CachedAnswer {
    let mut addresses = Vec::from_iter(found);
    addresses.sort_unstable();
    addresses.dedup();
    CachedAnswer::new(DnsAnswer::Addresses(addresses), ttl)
}

/// Returns the addresses in /etc/hosts, if the name is there. DNS is not queried then.
fn by_hosts(system: &System, name: &Name) -> Option<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for kind in [RecordType::A, RecordType::AAAA] {
        let query = Query::query(name.clone(), kind);
        if let Some(lookup) = system.hosts.lookup_static_host(&query) {
            addresses.extend(ips(&lookup));
        }
    }
    (!addresses.is_empty()).then_some(addresses)
}

/// Resolves a host by an A and an AAAA query; `None` if it has no address.
async fn families(
    system: &System,
    name: Name,
    before: &[SocketAddr],
) -> Result<Option<Addresses>, String> {
    let (v4_before, v6_before) = before
        .iter()
        .map(SocketAddr::ip)
        .partition::<Vec<_>, _>(IpAddr::is_ipv4);
    let (v4, v6) = tokio::join!(
        by_dns(system, name.clone(), RecordType::A, v4_before.len()),
        by_dns(system, name, RecordType::AAAA, v6_before.len())
    );
    let (v4, v6) = match (v4, v6) {
        (Err(error), Err(_)) => return Err(error),
        (Ok((found, _)), Err(error)) | (Err(error), Ok((found, _))) if found.is_empty() => {
            return Err(error);
        }
        answers => answers,
    };
    // A family whose query has failed keeps its addresses.
    let (mut found, ttl) = v4.unwrap_or((v4_before, None));
    let (more, more_ttl) = v6.unwrap_or((v6_before, None));
    found.extend(more);
    Ok((!found.is_empty()).then_some((found, shorter(ttl, more_ttl))))
}

/// Returns the addresses of one family; none if the servers respond that there are none.
async fn by_dns(
    system: &System,
    name: Name,
    kind: RecordType,
    known: usize,
) -> Result<Addresses, String> {
    Ok(match system.servers.query(name, kind, known).await? {
        Some(lookup) => (ips(&lookup).collect(), Some(holds(&lookup))),
        None => (Vec::new(), None),
    })
}

/// Reports whether `getaddrinfo` has returned `EAI_NONAME` or `EAI_NODATA`. The standard library
/// passes on only their texts.
fn is_denial(error: &std::io::Error) -> bool {
    let text = error.to_string();
    text.ends_with("Name or service not known")
        || text.ends_with("No address associated with hostname")
}

fn ips(lookup: &Lookup) -> impl Iterator<Item = IpAddr> {
    let records = lookup.answers().iter();
    records.filter_map(|record| record.data.ip_addr())
}

fn srv_targets(lookup: &Lookup) -> Vec<SrvTarget> {
    let mut targets = Vec::new();
    for record in lookup.answers() {
        // The root as target means that the service does not exist.
        if let RData::SRV(srv) = &record.data
            && !srv.target.is_root()
            && srv.port != 0
        {
            let host = srv.target.to_ascii().to_ascii_lowercase();
            targets.push(SrvTarget {
                host: host.trim_end_matches('.').into(),
                port: srv.port,
                priority: srv.priority,
                weight: srv.weight,
                addresses: Vec::new(),
            });
        }
    }
    targets.sort_by_key(|target| (target_key(target), target.priority, target.weight));
    targets.dedup_by_key(|target| target_key(target));
    targets
}

/// Returns how long an answer is still valid.
fn holds(lookup: &Lookup) -> Duration {
    lookup
        .valid_until()
        .saturating_duration_since(Instant::now())
}

fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}
