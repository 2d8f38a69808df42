//! Finds conditions and keys on headers that rules cannot see.

use std::sync::Arc;

use crate::reader::problem::{ProblemKind, Reader};
use crate::reader::value::Value;
use crate::{
    Config, GroupRef, IdentityHeaders, RateLimit, ShardKeySource, SharedIdentityHeaders,
    SiteConfig, Switch,
};

const USE_A_SHARD_RULE: &str = "remove the condition; to decide by the value of a login, send the \
    requests to a [[shard]] rule with this header as its key, and for a certificate write a \
    client_certificate condition";

/// Checks the headers in the conditions of a site's routes.
pub(super) fn check_conditions(
    site: &SiteConfig,
    config: &Config,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    if site
        .routes
        .iter()
        .all(|route| route.tested_headers().next().is_none())
    {
        return;
    }
    let shared = reader
        .shared_identity_headers
        .get_or_insert_with(|| shared_headers(config));
    let identity = IdentityHeaders::new(site, shared);
    let written = keys.get("route").map_or(&[][..], Value::items);
    for (position, route) in site.routes.iter().enumerate() {
        let own = position.checked_sub(config.site_defaults.routes.len());
        let (route_keys, subject) = match own.and_then(|own| written.get(own)) {
            Some(route_keys) => (route_keys, "the route"),
            None => (keys, "a route of [site_defaults]"),
        };
        let place_of = |name: &str| {
            let is_positive = route.headers.iter().any(|header| *header.name == *name);
            let key = if is_positive { "header" } else { "not" };
            route_keys.get(key).unwrap_or(route_keys).place
        };
        if let Some(name) = identity.tested_by(route) {
            let kind = ProblemKind::ClosedRoute {
                site: Arc::clone(&site.name),
            };
            let what = format!(
                "{subject} tests {name}, which is set from a login or a client certificate only \
                 after the route has been chosen"
            );
            // A stored configuration must load, and so must the file that leads to its store.
            if reader.reads_files() && config.store.is_none() {
                reader.error_of_kind(kind, place_of(name), what, USE_A_SHARD_RULE);
            } else {
                reader.warning_of_kind(kind, place_of(name), what, USE_A_SHARD_RULE);
            }
        } else if let Some(name) = route
            .tested_headers()
            .find(|name| is_never_trusted(name, site, config))
        {
            let what = format!("{subject} tests {name}, which counts only from a trusted proxy");
            let fix = "set trusted_proxies in the listener, or remove the condition";
            reader.warning(place_of(name), what, fix);
        }
    }
}

/// Returns a hint if a key is a forwarding header that no listener accepts.
pub(super) fn key_hint(config: &Config) -> Option<String> {
    let mut limits: Vec<&RateLimit> = Vec::new();
    limits.extend(
        config
            .listeners
            .iter()
            .flat_map(|listener| &listener.rate_limits),
    );
    for site in &config.sites {
        limits.extend(&site.rate_limits);
        limits.extend(site.routes.iter().flat_map(|route| &route.rate_limits));
    }
    let of_groups = config.groups.iter().flat_map(|group| {
        let fair_by = match &group.queue.fair_by {
            Some(Switch::On(key)) => Some(&**key),
            _ => None,
        };
        group.hash_on.iter().chain(fair_by)
    });
    let mut keys = limits
        .iter()
        .flat_map(|limit| &limit.key)
        .chain(config.shards.iter().flat_map(|rule| &rule.key))
        .chain(of_groups);
    let on_all_listeners = SiteConfig::default();
    keys.find_map(|key| match &key.source {
        ShardKeySource::Header(name) if is_never_trusted(name, &on_all_listeners, config) => {
            Some(format!(
                "the key {{ header = \"{name}\" }} is always missing, because this header counts \
                 only from trusted_proxies; set those, or write {{ client_address = true }}"
            ))
        }
        _ => None,
    })
}

/// Reports whether every listener of a site ignores this header in all requests.
fn is_never_trusted(name: &str, site: &SiteConfig, config: &Config) -> bool {
    let mut listeners = config.listeners_of(site).peekable();
    listeners.peek().is_some()
        && listeners.all(|(_, listener)| {
            listener.trusted_proxies.is_empty() && listener.is_forwarding_header(name)
        })
}

fn shared_headers(config: &Config) -> SharedIdentityHeaders {
    let mut of_groups = Vec::new();
    for position in 0..config.groups.end() {
        if let Some(group) = config.groups.get(position) {
            let names = group.request.certificate_headers();
            of_groups.extend(names.map(|name| (GroupRef(position), Arc::clone(name))));
        }
    }
    SharedIdentityHeaders::new(&config.site_defaults, of_groups)
}
