//! The further handling of a request that is routed to a group: its place in the queue, its mirror,
//! its retries, and the settings that apply to its client's connection.

use weir_balance::route::shard::key::RequestView;
use weir_balance::route::site::RoutePosition;
use weir_balance::rules::redirect::without_port;
use weir_balance::table::{Group, Listener, Protocol, Table};
use weir_config::{Priority, duration_text};
use weir_state::LimitPhase;

use super::RouteOutcome;

/// Returns a sentence for each of these rules that applies.
pub(super) fn explain(
    table: &Table,
    listener: &Listener,
    at: Option<RoutePosition>,
    outcome: RouteOutcome,
    request: &impl RequestView,
) -> Vec<String> {
    let RouteOutcome::Group(group) = outcome else {
        return Vec::new();
    };
    let group = table.group(group);
    let mut sentences = Vec::from_iter(queueing(group, listener, at, request));
    sentences.extend(zones(group));
    let (Some(at), Protocol::Http) = (at, listener.config.protocol) else {
        return sentences;
    };
    let route = listener.route(at);
    for mirror in &route.mirrors {
        let name = table.group(mirror.group).name();
        if name != group.name() {
            sentences.push(format!("mirror: group {name} gets {}", mirror.config));
        }
    }
    let retries = route.limits.as_ref().and_then(|limits| limits.retries);
    if retries.unwrap_or(group.attempts().retries_max) > 0 && group.retry().keeps_requests() {
        if group.retry().retries_non_idempotent() {
            sentences.push("retries: also of POST and other non-idempotent methods".to_owned());
        }
        let usable = group
            .backends()
            .iter()
            .filter(|backend| backend.is_in_rotation());
        if group.retry().same_backend && usable.count() == 1 {
            sentences.push("retries: on the same backend, because there is no other".to_owned());
        }
    }
    if route.ignores_client_abort {
        sentences.push("if the client leaves, the request goes on".to_owned());
    }
    if let Some(age) = listener.config.limits.age_max {
        let age = duration_text(&age);
        sentences.push(format!("after {age} the client is asked to reconnect"));
    }
    sentences
}

/// Returns what the adaptive limit does with a request now, if the backends are falling behind.
pub(super) fn adaptive_limit(
    group: &Group,
    request: &impl RequestView,
    now_micros: u64,
) -> Option<String> {
    let status = group.auto_limit().status(now_micros)?;
    if status.phase == LimitPhase::Behind {
        let state = if group.has_auto_limit() {
            "not started yet"
        } else {
            "off"
        };
        return Some(format!(
            "adaptive limit: {state}, although the backends are falling behind"
        ));
    }
    let class = group
        .history()
        .classify(without_port(request.host()), request.path(), now_micros);
    let claim = group
        .queue()
        .fairness
        .claim_of_request(request, Priority::Normal);
    let waiting = group.queue().waiting();
    let effect = match group.auto_limit().controller().cap(&claim, class) {
        None => "does not apply to this client or URL".to_owned(),
        Some(_) if status.phase == LimitPhase::Draining => {
            format!("holds this request back until the backends catch up; {waiting} requests wait")
        }
        Some(size) => {
            format!("{size:.1} requests in flight for this client or URL; {waiting} requests wait")
        }
    };
    Some(format!("adaptive limit: {effect}"))
}

/// Returns how this node divides the requests of a group among its zones.
fn zones(group: &Group) -> Option<String> {
    if !group.policy().has_zones() {
        return None;
    }
    let mut rest = 1.0;
    let mut parts = Vec::new();
    for (zone, share) in group.zones().shares() {
        let zone = zone.unwrap_or("backends without a zone");
        parts.push(format!("{:.0} % to {zone}", 100.0 * share));
        rest -= share;
    }
    parts.push(format!("{:.0} % to any zone", 100.0 * rest));
    Some(format!("zones: {}", parts.join(", ")))
}

/// Returns the priority and the key of a request, if its group has a limit or its priority is set.
fn queueing(
    group: &Group,
    listener: &Listener,
    at: Option<RoutePosition>,
    request: &impl RequestView,
) -> Option<String> {
    let fairness = &group.queue().fairness;
    let priority = listener.priority(at);
    if !fairness.is_limited() && priority == Priority::Normal {
        return None;
    }
    let is_relayed = listener.config.protocol.is_relayed()
        || at.is_some_and(|at| listener.site(at).config.is_passed_through());
    let claim = if is_relayed {
        fairness.claim_of_client(request.client(), priority)
    } else {
        fairness.claim_of_request(request, priority)
    };
    let key = claim.shown_key().map(|key| format!(", key {key}"));
    let key = key.unwrap_or_default();
    Some(format!("queue: priority {}{key}", priority.name()))
}
