//! What else happens to a request that goes to a group: its mirror, its retries, and what holds for
//! the connection of its client.

use weir_balance::route::site::RoutePosition;
use weir_balance::table::{Listener, Protocol, Table};
use weir_config::duration_text;

use super::RouteOutcome;

/// Returns a sentence for each of these rules that applies.
pub(super) fn explain(
    table: &Table,
    listener: &Listener,
    at: Option<RoutePosition>,
    outcome: RouteOutcome,
) -> Vec<String> {
    let (Some(at), RouteOutcome::Group(group), Protocol::Http) =
        (at, outcome, listener.config.protocol)
    else {
        return Vec::new();
    };
    let route = listener.route(at);
    let group = table.group(group);
    let mut sentences = Vec::new();
    for mirror in &route.mirrors {
        let name = &table.group(mirror.group).name;
        if *name != group.name {
            sentences.push(format!("mirror: group {name} gets {}", mirror.config));
        }
    }
    let retries = route.limits.and_then(|limits| limits.retries);
    if retries.unwrap_or(group.retries_max) > 0 && group.retry.keeps_requests() {
        if group.retry.retries_non_idempotent() {
            sentences.push("retries: also of POST and other non-idempotent methods".to_owned());
        }
        let usable = group
            .backends
            .iter()
            .filter(|backend| backend.is_in_rotation());
        if group.retry.same_backend && usable.count() == 1 {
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
