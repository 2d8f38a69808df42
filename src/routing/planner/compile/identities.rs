//! Identifies unnamed routes and rate limits by their scope, so that their state stays with them
//! when others are inserted.
//!
//! These identities depend on the configuration alone, not on earlier tables. Nodes count a rate
//! limit together only if they hash its clients alike, and one of them may have just started.

use std::collections::HashMap;
use std::sync::Arc;

use weir_config::{HeaderTest, RateLimit, RouteConfig, SiteConfig, is_default_route_name};
use weir_hashing::hash_key;

use crate::registry::RouteName;

/// Returns the names of a site's configured routes, in their order.
pub(super) fn route_names(site: &SiteConfig) -> Vec<RouteName> {
    let mut seen: HashMap<u64, u32> = HashMap::new();
    // Of two routes with equal conditions, the first is usually a temporary page in front of the
    // other, so they are numbered from the end.
    let routes = site.routes.iter().enumerate().rev();
    let mut names: Vec<RouteName> = routes
        .map(|(at, route)| {
            let shown = route.name.clone();
            let shown = shown.unwrap_or_else(|| format!("route-{}", at + 1).into());
            if !is_default_route_name(&shown) {
                return RouteName::configured(shown);
            }
            let conditions = hash_of_conditions(route);
            let number = seen.entry(conditions).or_default();
            *number += 1;
            // No configured name has this character.
            let identity: Arc<str> = format!("#{conditions:016x}.{number}").into();
            RouteName { shown, identity }
        })
        .collect();
    names.reverse();
    names
}

/// Returns what distinguishes a limit from the others in its list: its key and its period. So a
/// client's count survives a change of the rate. Limits in which these are equal are numbered from
/// the strictest on.
pub(super) fn rate_name(rates: &[RateLimit], at: usize) -> String {
    let rate = &rates[at];
    let rank = |at: usize| (rates[at].requests, rates[at].burst, at);
    let stricter = rates.iter().enumerate().filter(|(other_at, other)| {
        other.zone.is_none()
            && (other.per, &other.key) == (rate.per, &rate.key)
            && rank(*other_at) < rank(at)
    });
    let millis = rate.per.as_millis();
    format!("{}/{millis}/{}", rate.counted_by(), stricter.count())
}

/// Hashes the conditions of a route, whatever their order.
fn hash_of_conditions(route: &RouteConfig) -> u64 {
    let mut conditions: Vec<String> = Vec::new();
    conditions.extend(route.hosts.iter().map(|host| format!("host {host}")));
    conditions.extend(route.path.iter().map(|path| format!("path {path}")));
    for prefix in &route.path_prefix {
        conditions.push(format!("path_prefix {prefix}"));
    }
    for regex in &route.path_regex {
        conditions.push(format!("path_regex {}", &**regex));
    }
    for method in &route.methods {
        conditions.push(format!("method {method}"));
    }
    for header in &route.headers {
        conditions.push(test_line("header", &header.name, &header.test));
    }
    for condition in &route.client_certificate {
        let field = condition.field.name();
        conditions.push(test_line("client_certificate", field, &condition.test));
    }
    for parameter in &route.query {
        conditions.push(test_line("query", &parameter.name, &parameter.test));
    }
    for condition in &route.target {
        conditions.push(test_line("target", condition.part.name(), &condition.test));
    }
    for network in &route.client_address {
        conditions.push(format!("client_address {network}"));
    }
    conditions.extend(route.sni.iter().map(|name| format!("sni {name}")));
    for excluded in &route.not {
        conditions.push(format!("not {}", hash_of_conditions(&excluded.as_route())));
    }
    conditions.sort_unstable();
    hash_key(0, conditions.join("\n").as_bytes())
}

fn test_line(key: &str, name: &str, test: &HeaderTest) -> String {
    match test {
        HeaderTest::Value(value) => format!("{key} {name} value {}", &**value),
        HeaderTest::Prefix(prefix) => format!("{key} {name} prefix {}", &**prefix),
        HeaderTest::Regex(regex) => format!("{key} {name} regex {}", &**regex),
        HeaderTest::Present(is_present) => format!("{key} {name} present {is_present}"),
    }
}
