//! Decides which namespace owns each host, and which protocol each port.
//!
//! Whoever has had a host keeps it as long as one of its resources claims it. A free host goes to
//! the oldest resource that claims it, unless it overlaps with a host of another namespace: a
//! wildcard and the hosts below it count as the same.
//!
//! A host is kept a little longer, so that its owner can delete a resource and create it again.
//! That takes a host that was held for as long, or that another namespace waits for: otherwise a
//! namespace could collect any number of them.
//!
//! Others may use a host too if its owner serves it through a listener that admits them, as the
//! Gateway API demands, or if it is in `shared_hosts`.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

use crate::kinds::{ResourceId, ResourceKind};
use crate::specs::AllowedNamespaces;
use crate::translate::TranslationInputs;
use crate::translate::plan::listeners::{GatewayListener, ListenerMode};

/// Time for which an owner keeps what it no longer claims.
const KEEP_FOR: Duration = Duration::from_secs(60);

/// Something that only one can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claimed<'t> {
    Host(&'t str),
    /// The requests to a port that are for no host of anyone.
    OtherHosts(u16),
    /// The listener without a host name on a port.
    PlainListener(u16),
    /// The protocol of a port, and below it that of the connections whose TLS is terminated.
    Port(u16, ListenerMode),
    TerminatedPort(u16, ListenerMode),
}

pub(crate) struct HostClaim<'t> {
    pub(crate) claimed: Claimed<'t>,
    pub(crate) by: &'t ResourceId,
    /// The creation time of the resource.
    pub(crate) created: &'t str,
    /// The listener that makes the claim, or to which the route is attached.
    pub(crate) listener: Option<SharingListener<'t>>,
}

#[derive(Clone, Copy)]
pub(crate) struct SharingListener<'t> {
    /// The Gateway or ListenerSet that has the listener.
    pub(crate) parent: &'t ResourceId,
    pub(crate) gateway: &'t ResourceId,
    pub(crate) allowed: &'t AllowedNamespaces,
}

#[derive(Default)]
pub(crate) struct HostOwners {
    /// By [`Claimed::key`].
    held: HashMap<Box<str>, Holding>,
    /// Counts the decisions.
    round: u64,
    /// The record of another replica, until the next decision has adopted it.
    record: Option<String>,
    /// True if the owners have changed since the last record was taken.
    is_record_outdated: bool,
    /// True if the last decision had claims of several owners for the same thing.
    is_contested: bool,
    now: Duration,
    /// The earliest `kept_until` of all holdings.
    next_lapse: Option<Duration>,
}

#[derive(Default)]
struct Holding {
    /// A namespace, or for a port a protocol.
    owner: Box<str>,
    /// The last round in which the owner has claimed it.
    round: u64,
    /// The others that have used it in the last round. One of them inherits it.
    guests: BTreeSet<Box<str>>,
    /// True if a claim was denied because of it in the last round.
    is_awaited: bool,
    /// The time at which the owner got it, if it is a host.
    host_since: Option<Duration>,
    /// `None` while the owner claims it.
    kept_until: Option<Duration>,
}

/// The claims that were denied, with the reasons.
#[derive(Default)]
pub(crate) struct Denials<'t>(pub(crate) BTreeMap<&'t ResourceId, BTreeMap<Claimed<'t>, String>>);

/// The state of a decision about the claims that are not made by an owner.
struct Contest<'c, 't> {
    inputs: TranslationInputs<'t>,
    claims: &'c [HostClaim<'t>],
    /// One claim of each owner for each listener through which it is made, and one without.
    listeners: OnceCell<ClaimIndex<'c, 't>>,
    /// For each wildcard that is claimed, the hosts below it by their owners.
    below: HashMap<&'t str, BTreeMap<Box<str>, Vec<Box<str>>>>,
}

/// Claims by their key and their claimant.
type ClaimIndex<'c, 't> = HashMap<(Cow<'t, str>, &'t str), Vec<&'c HostClaim<'t>>>;

impl<'t> Claimed<'t> {
    /// Returns the claim of a route for a host, which is empty for all.
    pub(crate) fn for_route(host: &'t str, port: u16) -> Claimed<'t> {
        if host.is_empty() {
            Claimed::OtherHosts(port)
        } else {
            Claimed::Host(host)
        }
    }

    /// Returns the claims for using a port in this mode.
    pub(crate) fn for_port(port: u16, mode: ListenerMode) -> impl Iterator<Item = Claimed<'t>> {
        let inner = mode
            .terminates_tls()
            .then_some(Claimed::TerminatedPort(port, mode));
        [Claimed::Port(port, mode)].into_iter().chain(inner)
    }

    /// Returns the claims of a listener: its port with its protocol, and its host name.
    pub(crate) fn for_listener(
        listener: &GatewayListener<'t>,
    ) -> impl Iterator<Item = Claimed<'t>> + use<'t> {
        let port = listener.spec.port;
        let host = match &*listener.spec.hostname {
            "" => Claimed::PlainListener(port),
            host => Claimed::Host(host),
        };
        let ports = listener
            .mode
            .into_iter()
            .flat_map(move |mode| Claimed::for_port(port, mode));
        ports.chain([host])
    }

    /// Returns its name, which for a wildcard begins with the dot.
    fn key(self) -> Cow<'t, str> {
        match self {
            Claimed::Host(host) => host.trim_start_matches('*').into(),
            Claimed::OtherHosts(port) => format!("hosts:{port}").into(),
            Claimed::PlainListener(port) => format!("listener:{port}").into(),
            Claimed::Port(port, _) => format!("port:{port}").into(),
            Claimed::TerminatedPort(port, _) => format!("terminated:{port}").into(),
        }
    }

    pub(crate) fn is_port(self) -> bool {
        matches!(self, Claimed::Port(..) | Claimed::TerminatedPort(..))
    }
}

impl<'t> HostClaim<'t> {
    /// Returns the would-be owner: a namespace, or a protocol for a port. The two cannot collide,
    /// because namespaces have no capital letters.
    fn claimant(&self) -> &'t str {
        match self.claimed {
            Claimed::Port(_, ListenerMode::Http) => "HTTP",
            Claimed::Port(_, ListenerMode::Tcp)
            | Claimed::TerminatedPort(_, ListenerMode::TlsTerminate) => "TCP",
            Claimed::Port(..) => "TLS",
            Claimed::TerminatedPort(..) => "HTTPS",
            _ => &self.by.namespace,
        }
    }

    pub(crate) fn is_of_listener(&self) -> bool {
        matches!(
            self.by.kind,
            ResourceKind::Gateway | ResourceKind::ListenerSet
        )
    }

    /// Reports whether it is made by a Gateway in one of the `gateway_namespaces`.
    fn is_privileged(&self, inputs: TranslationInputs<'_>) -> bool {
        self.is_of_listener()
            && inputs
                .settings
                .gateway_namespaces
                .contains(&self.by.namespace)
    }

    fn denial(&self, owner: &str, held: &str) -> String {
        let star = if held.starts_with('.') { "*" } else { "" };
        match self.claimed {
            Claimed::Host(host) if self.claimed.key() == held => {
                format!("the host {host} belongs to the namespace {owner} (see shared_hosts)")
            }
            Claimed::Host(host) => format!(
                "the host {host} overlaps with {star}{held} of the namespace {owner} (see \
                 shared_hosts)"
            ),
            Claimed::OtherHosts(port) => format!(
                "the namespace {owner} has the rules without a host on port {port} (see \
                 shared_hosts)"
            ),
            Claimed::PlainListener(port) => {
                format!("the namespace {owner} has the listener without a host name on port {port}")
            }
            Claimed::Port(port, _) | Claimed::TerminatedPort(port, _) => {
                format!("port {port} is in use for {owner}")
            }
        }
    }
}

impl<'t> Denials<'t> {
    pub(crate) fn find<'d>(
        &'d self,
        resource: &ResourceId,
        claimed: Claimed<'d>,
    ) -> Option<&'d str> {
        let denied: &BTreeMap<Claimed<'d>, String> = self.0.get(resource)?;
        denied.get(&claimed).map(String::as_str)
    }
}

impl HostOwners {
    /// Sets the time. Returns true if a decision may differ now.
    pub(crate) fn set_time(&mut self, now: Duration) -> bool {
        self.now = now;
        self.next_lapse.is_some_and(|lapse| lapse <= now)
    }

    /// Takes the record of another replica. Returns true if it may change a decision.
    pub(crate) fn follow_record(&mut self, record: String) -> bool {
        if self.round == 0 || self.is_contested {
            self.record = Some(record);
        }
        self.record.is_some()
    }

    /// Returns a line for each owner with the hashes of what it has; `None` if nothing has changed
    /// since the last call and the record `is_known`. Hashes keep the record small whatever the
    /// length of the hosts.
    pub(crate) fn take_record(&mut self, is_known: bool) -> Option<String> {
        if !std::mem::take(&mut self.is_record_outdated) && is_known || self.record.is_some() {
            return None;
        }
        let mut lines: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (key, holding) in &self.held {
            lines.entry(&holding.owner).or_default().push(hashed(key));
        }
        let lines = lines.into_iter().map(|(owner, mut hashes)| {
            hashes.sort_unstable();
            format!("{owner} {}\n", hashes.join(" "))
        });
        Some(lines.collect())
    }

    /// Reports whether a namespace may decide what applies to all of a host, such as its
    /// certificate.
    pub(crate) fn is_owner(&self, host: &str, namespace: &str) -> bool {
        let holding = self.held.get(&*Claimed::Host(host).key());
        holding.is_none_or(|holding| *holding.owner == *namespace)
    }

    pub(crate) fn decide<'t>(
        &mut self,
        inputs: TranslationInputs<'t>,
        mut claims: Vec<HostClaim<'t>>,
    ) -> Denials<'t> {
        claims.retain(|claim| !is_shared(&inputs.settings.shared_hosts, claim.claimed));
        self.round += 1;
        if let Some(record) = self.record.take() {
            self.adopt(&record, &claims);
        }
        let mut open = Vec::new();
        for claim in &claims {
            match self.held.get_mut(&*claim.claimed.key()) {
                Some(holding) if *holding.owner == *claim.claimant() => holding.round = self.round,
                _ => open.push(claim),
            }
        }
        open.sort_by_key(|claim| (!claim.is_privileged(inputs), claim.created, claim.by));
        self.release_unclaimed(&open);
        self.is_contested = false;
        let mut contest = Contest::new(inputs, &claims, &open, self);
        let mut denials = Denials::default();
        for claim in open {
            if let Err((held, why)) = self.settle(claim, &mut contest) {
                if let Some(holding) = self.held.get_mut(&held) {
                    holding.is_awaited = true;
                }
                denials
                    .0
                    .entry(claim.by)
                    .or_default()
                    .insert(claim.claimed, why);
            }
        }
        denials
    }

    /// Hands on, keeps or frees what its owner has not claimed in this round.
    fn release_unclaimed(&mut self, open: &[&HostClaim<'_>]) {
        for claim in open {
            if let Some(holding) = self.held.get(&*claim.claimed.key())
                && holding.round < self.round
                && holding.guests.contains(claim.claimant())
            {
                self.give(claim);
            }
        }
        let count = self.held.len();
        self.next_lapse = None;
        self.held.retain(|_, holding| {
            holding.guests.clear();
            let is_awaited = std::mem::take(&mut holding.is_awaited);
            if holding.round == self.round {
                holding.kept_until = None;
                return true;
            }
            let since = holding.host_since;
            let is_kept = is_awaited || since.is_some_and(|since| since + KEEP_FOR <= self.now);
            let until = holding.kept_until.or(is_kept.then(|| self.now + KEEP_FOR));
            holding.kept_until = until.filter(|until| *until > self.now);
            self.next_lapse = self.next_lapse.into_iter().chain(holding.kept_until).min();
            holding.kept_until.is_some()
        });
        self.is_record_outdated |= self.held.len() < count;
    }

    fn adopt(&mut self, record: &str, claims: &[HostClaim<'_>]) {
        let mut owners = HashMap::new();
        for (owner, hashes) in record.lines().filter_map(|line| line.split_once(' ')) {
            owners.extend(hashes.split(' ').map(|hash| (hash, owner)));
        }
        if !owners.is_empty() {
            for claim in claims {
                let key = claim.claimed.key();
                match owners.get(&*hashed(&key)) {
                    Some(owner) if *owner == claim.claimant() => self.give(claim),
                    // Its owner may be about to create its resource again.
                    Some(owner) => {
                        self.held.entry(key.into()).or_insert_with(|| Holding {
                            owner: (*owner).into(),
                            is_awaited: true,
                            ..Holding::default()
                        });
                    }
                    None => {}
                }
            }
        }
    }

    /// Decides about a claim that is not made by the owner.
    ///
    /// # Errors
    /// The key that is in its way, and the reason.
    fn settle<'t>(
        &mut self,
        claim: &HostClaim<'t>,
        contest: &mut Contest<'_, 't>,
    ) -> Result<(), (Box<str>, String)> {
        let key = claim.claimed.key();
        let is_privileged = claim.is_privileged(contest.inputs);
        let check = |held: &str, owner: &str| {
            if owner == claim.claimant() || is_privileged || contest.is_shared(held, owner, claim) {
                Ok(())
            } else {
                Err((Box::<str>::from(held), claim.denial(owner, held)))
            }
        };
        if let Some(holding) = self.held.get_mut(&*key) {
            self.is_contested |= *holding.owner != *claim.claimant();
            check(&key, &holding.owner)?;
            // Of two privileged listeners, the first keeps it.
            if !is_privileged || contest.is_privileged(&key, &holding.owner) {
                if *holding.owner != *claim.claimant() {
                    holding.guests.insert(claim.claimant().into());
                }
                return Ok(());
            }
        } else {
            let was_contested = std::mem::replace(&mut self.is_contested, true);
            // The narrowest wildcard decides, because its owner was admitted by the wider ones.
            let mut wider =
                wildcards_above(&key).filter_map(|wider| self.held.get_key_value(wider));
            if let Some((held, holding)) = wider.next() {
                check(held, &holding.owner)?;
            }
            for (owner, hosts) in contest.below.get(&*key).into_iter().flatten() {
                if **owner != *claim.claimant() {
                    hosts.iter().try_for_each(|host| check(host, owner))?;
                }
            }
            self.is_contested = was_contested;
        }
        contest.note(&key, claim.claimant());
        self.give(claim);
        Ok(())
    }

    fn give(&mut self, claim: &HostClaim<'_>) {
        let key = claim.claimed.key();
        let before = self.held.get(&*key);
        let before = before.filter(|holding| *holding.owner == *claim.claimant());
        let since = before.and_then(|holding| holding.host_since);
        let is_host = matches!(claim.claimed, Claimed::Host(_));
        // The hosts that a replica finds at its start may be of any age.
        let now = (self.round > 1).then_some(self.now);
        let holding = Holding {
            owner: claim.claimant().into(),
            round: self.round,
            host_since: since.or(is_host.then(|| now.unwrap_or_default())),
            ..Holding::default()
        };
        self.held.insert(key.into(), holding);
        self.is_record_outdated = true;
    }
}

impl<'c, 't> Contest<'c, 't> {
    fn new(
        inputs: TranslationInputs<'t>,
        claims: &'c [HostClaim<'t>],
        open: &[&HostClaim<'t>],
        owners: &HostOwners,
    ) -> Contest<'c, 't> {
        let wildcards = open.iter().filter_map(|claim| match claim.claimed {
            Claimed::Host(host) => Some((host.strip_prefix('*')?, BTreeMap::new())),
            _ => None,
        });
        let mut contest = Contest {
            inputs,
            claims,
            listeners: OnceCell::new(),
            below: wildcards.collect(),
        };
        if !contest.below.is_empty() {
            for (key, holding) in &owners.held {
                contest.note(key, &holding.owner);
            }
            // Replicas must name the same host in a denial.
            let lists = contest.below.values_mut().flat_map(BTreeMap::values_mut);
            lists.for_each(|hosts| hosts.sort_unstable());
        }
        contest
    }

    /// Notes that a host has an owner.
    fn note(&mut self, key: &str, owner: &str) {
        for wildcard in wildcards_above(key) {
            if let Some(below) = self.below.get_mut(wildcard) {
                below.entry(owner.into()).or_default().push(key.into());
            }
        }
    }

    /// Returns the claims of an owner for a key, without those that share it in the same way.
    fn with_listeners<'s>(&'s self, key: &'s str, owner: &'s str) -> &'s [&'s HostClaim<'s>] {
        let all: &ClaimIndex<'s, 's> = self.listeners.get_or_init(|| {
            let mut all: HashMap<_, Vec<&HostClaim<'t>>> = HashMap::new();
            for claim in self.claims {
                let allowed = |claim: &HostClaim<'_>| {
                    claim.listener.map(|own| std::ptr::from_ref(own.allowed))
                };
                let known = all
                    .entry((claim.claimed.key(), claim.claimant()))
                    .or_default();
                let is_repeated = known.iter().any(|other| {
                    other.is_of_listener() == claim.is_of_listener()
                        && allowed(other) == allowed(claim)
                });
                if !is_repeated {
                    known.push(claim);
                }
            }
            all
        });
        all.get(&(key.into(), owner)).map_or(&[], Vec::as_slice)
    }

    fn is_privileged(&self, key: &str, owner: &str) -> bool {
        let mut claims = self.with_listeners(key, owner).iter();
        claims.any(|claim| claim.is_privileged(self.inputs))
    }

    /// Reports whether the owner of a key shares it with the resource that makes this claim.
    fn is_shared(&self, key: &str, owner: &str, claim: &HostClaim<'_>) -> bool {
        if claim.claimed.is_port() {
            return false;
        }
        let namespace = &claim.by.namespace;
        let all = self.with_listeners(key, owner);
        if !claim.is_of_listener() {
            let resources = self.inputs.resources;
            let admits = |held: &&HostClaim<'_>| {
                let listener = held.listener;
                listener
                    .is_some_and(|own| resources.admits(own.parent, own.allowed, "Same", namespace))
            };
            // A route stays on the listeners that admit it. An Ingress joins the host on both
            // ports, and can change how the other Ingresses of the host are protected.
            let mut routes = all.iter().filter(|held| !held.is_of_listener());
            return all.iter().any(admits)
                && (claim.by.kind != ResourceKind::Ingress || routes.all(admits));
        }
        all.iter().any(|held| {
            let Some(listener) = held.listener else {
                return false;
            };
            // A listener takes all requests for its host. This is allowed only for namespaces that
            // could do so anyway, and for the ListenerSets that a Gateway admits beside its own
            // listeners.
            listener.parent.namespace == *namespace
                || listener.gateway.namespace == *namespace
                || held.by == listener.gateway
                    && claim
                        .listener
                        .is_some_and(|own| own.gateway == listener.gateway)
        })
    }
}

/// Returns the keys of the wildcards that include a key, the narrowest first.
fn wildcards_above(key: &str) -> impl Iterator<Item = &str> {
    let dots = key.match_indices('.').filter(|(at, _)| *at > 0);
    dots.map(|(at, _)| &key[at..])
}

fn is_shared(shared_hosts: &[Arc<str>], claimed: Claimed<'_>) -> bool {
    shared_hosts.iter().any(|shared| match claimed {
        Claimed::Host(host) => match shared.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => *host == **shared,
        },
        Claimed::OtherHosts(_) => &**shared == "*",
        _ => false,
    })
}

fn hashed(key: &str) -> String {
    URL_SAFE_NO_PAD.encode(&Sha256::digest(key)[..9])
}
