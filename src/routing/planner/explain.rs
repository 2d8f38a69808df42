//! Explains how a request would be routed: every step from its listener to its backend, with the
//! reasons. It uses the code that serves requests, but sends nothing.
//!
//! The explanation shows the backend that a worker would pick if it had not picked any before. It
//! does not affect the workers, because the pick has a state of its own. It also assumes that an
//! idle connection exists, so that limits on connections do not matter: a pick that reaches such a
//! limit would make the workers close idle connections.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use strum::IntoStaticStr;
use weir_balance::backends::attempt::AttemptRequest;
use weir_balance::backends::availability::ClientMark;
use weir_balance::backends::judgement::{EjectionFilter, Estimate, RequestProfile, estimate};
use weir_balance::backends::policy::{
    AttemptedBackends, NoPick, PickRequest, PickState, PrefixRating, pick, prefix_ratings,
    sticky_pick,
};
use weir_balance::backends::sticky::{affinity, affinity_of_connection};
use weir_balance::route::decision::{Decided, Decision};
use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::body::BodyKey;
use weir_balance::route::shard::chain::PreviousGroup;
use weir_balance::route::shard::key::{Extracted, KeyRoom, RequestView, header_values, is_twin};
use weir_balance::route::shard::{Reject, ShardDecision, ShardTarget};
use weir_balance::route::site::{Route, RoutePosition};
use weir_balance::route::startup::{Startup, StartupField};
use weir_balance::rules::head::{HeadText, copy_request};
use weir_balance::rules::redirect::without_port;
use weir_balance::rules::{Variables, cors};
use weir_balance::table::{Backend, BackendState, Group, Listener, Protocol, Table};
use weir_base::id::{BackendIndex, GroupIndex, ShardIndex, WorkerId};
use weir_base::limits::SHARD_CHAIN_MAX;
use weir_config::RouteAction;
use weir_state::RuleLines;
use weir_tls::ClientCertificate;

mod access;
mod changes;
mod gate;
mod handling;
mod identity;
mod responses;
#[cfg(test)]
mod tests;

pub use access::AccessExplanation;

/// A request that is not sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HypotheticalRequest {
    pub method: String,
    /// With or without port.
    pub host: String,
    /// Path and query.
    pub target: String,
    /// Header fields in order, cookies included.
    pub fields: Vec<(String, String)>,
    pub client: Option<IpAddr>,
    /// The body without its transfer framing.
    pub body: Vec<u8>,
    /// The server name in a TLS client hello, for connections.
    pub server_name: Option<String>,
    /// The keys in the first message, for connections of MQTT and PostgreSQL.
    pub startup: Option<Startup>,
    /// True for a request over TLS.
    pub is_secure: bool,
    pub certificate: Option<ClientCertificate>,
    /// A random number, for rules with a random key.
    pub chance: u64,
}

impl HypotheticalRequest {
    fn head(&self) -> Vec<u8> {
        let fields = self
            .fields
            .iter()
            .map(|(name, value)| (&**name, value.as_bytes()));
        copy_request(self.method(), self.target(), self.authority(), fields)
    }
}

impl RequestView for HypotheticalRequest {
    fn client(&self) -> Option<IpAddr> {
        self.client
    }

    fn client_certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.as_ref()
    }

    fn fields_named<'r>(&'r self, name: &str) -> impl Iterator<Item = &'r [u8]> {
        let fields = self.fields.iter();
        let named = fields.filter(move |(field, _)| field.eq_ignore_ascii_case(name));
        let values = named.map(|(_, value)| value.as_bytes());
        header_values(name, self.authority(), values)
    }

    fn twin_fields<'r>(&'r self, name: &str) -> impl Iterator<Item = (&'r str, &'r [u8])> {
        let twins = self
            .fields
            .iter()
            .filter(move |(field, _)| is_twin(field, name));
        twins.map(|(name, value)| (&**name, value.as_bytes()))
    }

    fn host(&self) -> &[u8] {
        self.host.as_bytes()
    }

    fn scheme(&self) -> &'static str {
        if self.is_secure { "https" } else { "http" }
    }

    fn method(&self) -> &[u8] {
        self.method.as_bytes()
    }

    fn path(&self) -> &[u8] {
        let end = self.target.find(['?', '#']);
        &self.target.as_bytes()[..end.unwrap_or(self.target.len())]
    }

    fn target(&self) -> &[u8] {
        self.target.as_bytes()
    }

    fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    fn startup_key(&self, protocol: Protocol, field: StartupField) -> Extracted<'_> {
        let startup = self.startup.as_ref();
        startup.map_or(Extracted::Missing, |startup| startup.key(protocol, field))
    }

    fn in_body<'k>(&self, key: &BodyKey, bytes_max: usize, room: &'k mut KeyRoom) -> Extracted<'k> {
        key.find(&self.body, bytes_max, room)
    }

    fn chance(&self) -> u64 {
        self.chance
    }
}

/// The routing of a request by a listener.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// Index of the matching route; `None` for the default destination.
    pub route: Option<RoutePosition>,
    pub access: AccessExplanation,
    /// The decisions of the shard rules that apply, each of which leads to the next.
    pub rulings: Vec<ShardExplanation>,
    /// The group that is the second choice because of a handover, and the rule that is in handover.
    pub previous: Option<PreviousGroup>,
    pub outcome: RouteOutcome,
    /// The choice of a backend, if a group was found.
    pub choice: Option<BackendChoice>,
    /// The response, if weir itself sends it: the status, and the URL of a redirect.
    pub response: Option<(u16, Option<String>)>,
    /// The changes made by rules, in the order in which they apply to the request.
    pub changes: Vec<RuleLines>,
    /// Sentences about the mirror, retries, clients that leave and the age of connections.
    pub handling: Vec<String>,
}

/// The destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RouteOutcome {
    /// The backends may read the path, the method or a header differently.
    Ambiguous,
    /// The client may not use the listener or the route.
    Denied,
    Group(GroupIndex),
    /// weir itself sends the response.
    Local,
    /// The name in the TLS handshake is that of a site with other TLS settings.
    Misdirected,
    NoRoute,
    /// The shard rule rejects the request.
    Rejected(Reject),
}

/// The decision of a shard rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardExplanation {
    pub rule: Arc<str>,
    pub key: KeyLookup,
    /// The hash of the key, if the function uses one.
    pub hash: Option<u64>,
    pub decision: ShardDecision,
}

/// The result of extracting a key.
#[derive(Clone, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum KeyLookup {
    /// The key is in a body with a content coding.
    Compressed,
    Key(Vec<u8>),
    /// The key is ambiguous or cannot be decoded.
    Malformed,
    /// There is no key.
    Missing,
    /// The key is too long, or too far into the body.
    Oversized,
}

/// The choice of a backend in a group.
#[derive(Clone, Debug, PartialEq)]
pub struct BackendChoice {
    /// The hash of the request's key, if the policy uses one and the request has it.
    pub hash: Option<u64>,
    /// The backend of the client's sticky session.
    pub preferred: Option<BackendIndex>,
    /// Whether the backend was chosen because the client sticks to it. With sticky addresses that
    /// can also be the substitute for an unusable backend.
    pub sticks: bool,
    /// Every backend in the order of the table.
    pub candidates: Vec<CandidateBackend>,
    pub pick: Result<BackendIndex, NoPick>,
}

/// The state of one backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CandidateBackend {
    /// Requests in flight, all workers together.
    pub in_flight: u32,
    /// The estimate of the adaptive policy, if it is in use and has observations.
    pub estimate: Option<Estimate>,
    /// The rating of the prefix policy, if it is in use and the request has prompt text.
    pub prefix: Option<PrefixRating>,
    /// Whether the backend can be chosen, or why not.
    pub can: Eligibility,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Eligibility {
    /// Only while no other backend can be used.
    Backup,
    Drain,
    /// At a limit for connections or requests.
    Full,
    Maint,
    /// It gets such a request only as a probe.
    Ejected,
    /// Can be chosen for this request, but is ejected for others.
    #[strum(serialize = "partly ejected")]
    PartlyEjected,
    /// Down according to this node.
    Unavailable,
    #[strum(serialize = "weight 0")]
    Weightless,
    /// Can be chosen.
    Yes,
}

/// Explains how a request on `listener` would be routed at `now_micros`.
#[must_use]
pub fn explain(
    table: &Table,
    listener: &Listener,
    sketch: &HypotheticalRequest,
    now_micros: u64,
) -> Explanation {
    let mut explanation = explain_destination(table, listener, sketch, now_micros);
    let visible = identity::on_route(listener, explanation.route, sketch, now_micros);
    if let RouteOutcome::Group(group) = explanation.outcome {
        let group = table.group(group);
        let protocol = listener.config.protocol;
        explanation.choice = Some(choice(group, protocol, &visible, now_micros));
        if protocol == Protocol::Http {
            let limit = handling::adaptive_limit(group, sketch, now_micros);
            explanation.handling.extend(limit);
        }
    }
    if listener.config.protocol == Protocol::Http {
        explanation.changes = explain_changes(table, listener, &explanation, sketch, &visible);
    }
    explanation
}

/// Does the same as [`explain`] up to the group or weir's own response. It chooses no backend and
/// applies no rules, which takes most of the time.
#[must_use]
pub fn explain_destination(
    table: &Table,
    listener: &Listener,
    sketch: &HypotheticalRequest,
    now_micros: u64,
) -> Explanation {
    let Decided { decision, matched } = gate::dry_decision(table, listener, sketch, now_micros);
    let route = matched.route;
    let outcome = RouteOutcome::from(decision);
    let authentication = identity::describe_authentication(listener, route, sketch, now_micros);
    let sketch = &identity::on_route(listener, route, sketch, now_micros);
    let destination = listener.destination(route);
    let rulings = match (destination, matched.shard) {
        (Some(Destination::Shard(first)), Some(_)) => follow_shard_rules(table, first, sketch),
        _ => Vec::new(),
    };
    let mut explanation = Explanation {
        route,
        access: applicable_access(listener, route, sketch),
        rulings,
        previous: matched.previous,
        outcome,
        choice: None,
        response: None,
        changes: Vec::new(),
        handling: handling::explain(table, listener, route, outcome, sketch),
    };
    explanation.handling.extend(authentication);
    if let Decision::Rejected(gate::DryRejection::Token(status)) = decision {
        explanation.response = Some((status, None));
    } else if outcome == RouteOutcome::Local {
        explanation.response = Some(local_response(route.map(|at| listener.route(at)), sketch));
    }
    explanation
}

/// Returns the access rules that a request must pass.
fn applicable_access(
    listener: &Listener,
    route: Option<RoutePosition>,
    sketch: &HypotheticalRequest,
) -> AccessExplanation {
    if listener.owns_path(sketch.path()) {
        return AccessExplanation::default();
    }
    let mut access = access::explain(listener, route, sketch.client);
    if route.is_some_and(|at| listener.route(at).handles_preflight(sketch)) {
        access.authentication = None;
    }
    access
}

/// Returns the status and the `Location` of weir's own response.
fn local_response(route: Option<&Route>, sketch: &HypotheticalRequest) -> (u16, Option<String>) {
    if route.is_some_and(|route| route.handles_preflight(sketch)) {
        return (cors::PREFLIGHT_STATUS, None);
    }
    let location = route
        .and_then(|route| route.redirect.as_ref()?.without_secret().location(sketch))
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let status = match route.and_then(|route| route.action.as_ref()) {
        Some(RouteAction::Redirect(_)) if location.is_none() => 400,
        Some(RouteAction::Redirect(redirect)) => redirect.status,
        Some(RouteAction::Return(fixed)) => fixed.status,
        _ => 200,
    };
    (status, location)
}

/// Returns what the rules of the site, the route and the group change, without their secrets.
fn explain_changes(
    table: &Table,
    listener: &Listener,
    explanation: &Explanation,
    sketch: &HypotheticalRequest,
    visible: &HypotheticalRequest,
) -> Vec<RuleLines> {
    let group = match explanation.outcome {
        RouteOutcome::Group(group) => Some(table.group(group)),
        _ => None,
    };
    let for_site = explanation.route.and_then(|at| {
        let site = listener.site(at);
        Some((
            format!("site {}", site.name()),
            site.rules.as_ref()?.without_secrets(),
        ))
    });
    let for_route = explanation.route.and_then(|at| {
        let route = listener.route(at);
        Some((
            format!("route {}", route.name),
            route.rules.as_ref()?.without_secrets(),
        ))
    });
    let for_group = group.and_then(|group| {
        let rules = group.transport().rules.as_ref()?.without_secrets();
        Some((format!("group {}", group.name()), rules))
    });
    let pick = explanation
        .choice
        .as_ref()
        .and_then(|choice| choice.pick.ok());
    let backend = group
        .zip(pick)
        .map(|(group, at)| &*group.backends()[at.index()].id);
    let sent = sketch.head();
    let request = visible.head();
    let variables = Variables {
        client: sketch.client.map(|client| (client, 0).into()),
        countries: Some(&listener.clients.countries),
        certificate: sketch.certificate.as_ref(),
        scheme: sketch.scheme(),
        host: without_port(sketch.host.as_bytes()),
        public_port: listener.config.public_port_for(&listener.address),
        request_id: b"",
        group: group.map_or("", |group| group.name()),
        shard: explanation.rulings.last().map_or("", |last| &last.rule),
        backend: backend.unwrap_or(""),
        status: explanation
            .response
            .as_ref()
            .map_or(200, |(status, _)| *status),
        request: HeadText(&request),
        credentials: Some(HeadText(&sent)),
    };
    let levels = [for_site, for_route, for_group];
    let rules: Vec<_> = levels.iter().flatten().map(|(_, rules)| rules).collect();
    let site = explanation.route.map(|at| listener.site(at));
    let identity_headers = site.and_then(|site| site.identity_removal.as_deref());
    let mut changes = changes::changes(
        identity_headers,
        levels
            .iter()
            .flatten()
            .map(|(by, rules)| (by.clone(), rules)),
        &rules,
        sketch,
        &variables,
    );
    if let Some(at) = explanation.route {
        let route = listener.route(at);
        changes.extend(responses::cors_changes(route, sketch, &variables));
        if group.is_some() {
            changes.extend(responses::address_changes(&rules, &variables));
            changes.extend(responses::compression_changes(route, &variables));
        }
        changes.extend(responses::error_page_changes(
            listener.error_pages(Some(at)),
        ));
    }
    changes
}

/// Follows shard rules, beginning with `first`, and returns the decision of each.
fn follow_shard_rules(
    table: &Table,
    first: ShardIndex,
    sketch: &HypotheticalRequest,
) -> Vec<ShardExplanation> {
    let mut rulings = Vec::new();
    let mut next = first;
    while rulings.len() < SHARD_CHAIN_MAX {
        let rule = table.shard(next);
        let mut room = KeyRoom::default();
        let extracted = rule.source.extract(sketch, rule.key_bytes_max, &mut room);
        let decision = rule.decide_by(extracted, |group| table.load(group));
        rulings.push(ShardExplanation {
            rule: Arc::clone(&rule.name),
            hash: match extracted {
                Extracted::Key(key) => rule.function.key_hash(key),
                _ => None,
            },
            decision,
            key: match extracted {
                Extracted::Compressed => KeyLookup::Compressed,
                Extracted::Key(key) => KeyLookup::Key(key.to_vec()),
                Extracted::Malformed => KeyLookup::Malformed,
                Extracted::Missing | Extracted::Unread => KeyLookup::Missing,
                Extracted::Oversized => KeyLookup::Oversized,
            },
        });
        match decision {
            ShardDecision::To(ShardTarget::Rule(rule)) => next = rule,
            _ => break,
        }
    }
    rulings
}

fn choice(
    group: &Group,
    protocol: Protocol,
    sketch: &HypotheticalRequest,
    now_micros: u64,
) -> BackendChoice {
    let affinity = if protocol.is_relayed() {
        affinity_of_connection(group, sketch)
    } else {
        affinity(group, sketch)
    };
    let hash = if group.policy().kind().needs_key() {
        affinity.place
    } else {
        None
    };
    let prefixes = if protocol == Protocol::Http {
        group.placement().prefixes.as_ref()
    } else {
        None
    };
    let text = prefixes.and_then(|prefixes| prefixes.source().extract_text(&sketch.body));
    let ratings = text
        .as_ref()
        .map_or_else(Vec::new, |text| prefix_ratings(group, text));
    let request = AttemptRequest {
        group,
        now_micros,
        affinity,
        text: None,
        retries_max: 0,
        has_idle: &|_| true,
    };
    let filter = ejection_filter(&request, protocol, sketch);
    let is_excluded = |index: BackendIndex| {
        group.backends()[index.index()].standing.is_ejected()
            || filter.as_ref().is_some_and(|filter| filter.excludes(index))
    };
    let mut backends = (0..).map(BackendIndex).zip(group.backends());
    let is_ignored = filter.is_some()
        && !backends.any(|(index, backend)| backend.is_in_rotation() && !is_excluded(index));
    let ask = PickRequest {
        key: hash,
        text: text.as_ref(),
        excluded: Some(&|index| is_excluded(index) && !is_ignored),
        has_idle: &|_| true,
        ..PickRequest::new(&AttemptedBackends::NONE, now_micros)
    };
    let mut state = PickState::new(0, WorkerId(0), group.slot());
    let sticks = sticky_pick(group, &affinity, &ask);
    BackendChoice {
        hash,
        preferred: affinity.preferred,
        sticks: sticks.is_some(),
        candidates: group
            .backends()
            .iter()
            .enumerate()
            .map(|(at, backend)| CandidateBackend {
                estimate: estimate(group, BackendIndex(at as u32)),
                prefix: ratings.get(at).copied(),
                ..standing(group, backend, is_excluded(BackendIndex(at as u32)))
            })
            .collect(),
        pick: match sticks {
            Some(index) => Ok(index),
            None if group.is_failover() && group.tiers().active_backend().is_none() => {
                first_choice(group)
            }
            None => pick(group, &mut state, &ask),
        },
    }
}

/// Returns the ejections that apply to a request, if its group has any.
fn ejection_filter<'r>(
    request: &'r AttemptRequest<'r>,
    protocol: Protocol,
    sketch: &HypotheticalRequest,
) -> Option<EjectionFilter<'r>> {
    let group = request.group;
    // Otherwise the request would claim a URL class for nothing.
    let needs_class =
        protocol == Protocol::Http && group.backends().iter().any(Backend::is_ejected);
    let profile = needs_class.then(|| RequestProfile {
        class: group.history().classify(
            without_port(sketch.host()),
            sketch.path(),
            request.now_micros,
        ),
        client: ClientMark::from(sketch.client.map(|client| SocketAddr::new(client, 0))),
        is_repeatable: false,
    });
    EjectionFilter::new(request, profile)
}

/// Returns the backend with which `failover` would begin, in a table that no node serves.
fn first_choice(group: &Group) -> Result<BackendIndex, NoPick> {
    (0..)
        .zip(group.backends())
        .filter(|(_, backend)| backend.is_in_rotation())
        .min_by_key(|(_, backend)| backend.tier)
        .map(|(index, _)| BackendIndex(index))
        .ok_or(NoPick::Unavailable)
}

fn standing(group: &Group, backend: &Backend, is_excluded: bool) -> CandidateBackend {
    let word = backend.standing.word();
    let is_backup = backend.tier.is_backup() || group.tiers().is_inactive(backend);
    CandidateBackend {
        in_flight: backend.load.in_flight(),
        estimate: None,
        prefix: None,
        can: match word.state() {
            BackendState::Maint => Eligibility::Maint,
            BackendState::Drain => Eligibility::Drain,
            BackendState::Ready if backend.weight == 0 => Eligibility::Weightless,
            BackendState::Ready if !word.standing().available => Eligibility::Unavailable,
            BackendState::Ready if is_excluded => Eligibility::Ejected,
            BackendState::Ready if backend.is_full(&|_| true) => Eligibility::Full,
            BackendState::Ready if is_backup => Eligibility::Backup,
            BackendState::Ready if backend.is_ejected() => Eligibility::PartlyEjected,
            BackendState::Ready => Eligibility::Yes,
        },
    }
}
