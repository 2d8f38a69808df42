//! Formats objects of the configuration: a table for each kind, and a single one as a section.

use serde_json::Map;
use weir_state::{
    ActionSummary, GroupSummary, ListedObjects, ListenerSummary, NetworkSummary, ObjectResponse,
    RouteSummary, ShardSummary, SiteSummary,
};

use super::table::{Table, in_one_line, text};
use super::{joined, or_dash};

pub(super) fn groups(groups: &ListedObjects<GroupSummary>) -> String {
    let mut table = Table::new(&["GROUP", "POLICY", "BACKENDS"]);
    for item in &groups.items {
        let group = &item.value;
        table.row([
            or_dash(group.name.as_deref()),
            in_one_line(group.policy.as_deref().unwrap_or("default")),
            group.backends.len().to_string(),
        ]);
    }
    table.render()
}

pub(super) fn listeners(listeners: &ListedObjects<ListenerSummary>) -> String {
    let mut table = Table::new(&["LISTENER", "ADDRESS", "PROTOCOL"]);
    for item in &listeners.items {
        let listener = &item.value;
        table.row([
            or_dash(listener.name.as_deref()),
            text(item.node_address.as_ref().unwrap_or(&listener.address)),
            in_one_line(listener.protocol.as_deref().unwrap_or("http")),
        ]);
    }
    table.render()
}

pub(super) fn networks(networks: &ListedObjects<NetworkSummary>) -> String {
    let mut table = Table::new(&["NETWORK", "ADDRESSES", "FILE", "COUNTRIES"]);
    for item in &networks.items {
        let network = &item.value;
        table.row([
            or_dash(network.name.as_deref()),
            network.addresses.len().to_string(),
            or_dash(network.file.as_deref()),
            joined(&network.countries),
        ]);
    }
    table.render()
}

pub(super) fn sites(sites: &ListedObjects<SiteSummary>) -> String {
    let mut table = Table::new(&["SITE", "HOSTS", "LISTENERS", "ROUTES", "TARGET"]);
    for item in &sites.items {
        let site = &item.value;
        table.row([
            or_dash(site.name.as_deref()),
            joined(&site.hosts),
            joined(&site.listeners),
            site.routes.len().to_string(),
            target(&site.action),
        ]);
    }
    table.render()
}

pub(super) fn routes(routes: &ListedObjects<RouteSummary>) -> String {
    let mut table = Table::new(&["ROUTE", "HOST", "PATH", "CONDITIONS", "TARGET"]);
    for item in &routes.items {
        let route = &item.value;
        let mut paths = route.path.clone();
        paths.extend(route.path_prefix.iter().map(|prefix| format!("{prefix}*")));
        paths.extend(
            route
                .path_regex
                .iter()
                .map(|regex| format!("{regex} (regex)")),
        );
        let mut conditions = route.methods.clone();
        conditions.extend(route.headers.iter().map(|header| header.name.clone()));
        let excluded = route.not.iter().flat_map(Map::keys);
        conditions.extend(excluded.map(|key| format!("not {key}")));
        table.row([
            or_dash(route.name.as_deref()),
            joined(&route.hosts),
            joined(&paths),
            joined(&conditions),
            target(&route.action),
        ]);
    }
    table.render()
}

pub(super) fn shards(shards: &ListedObjects<ShardSummary>) -> String {
    let mut table = Table::new(&["SHARD", "KEY", "FUNCTION", "REQUIRES"]);
    for item in &shards.items {
        let shard = &item.value;
        let sources: Vec<String> = shard
            .key
            .iter()
            .flatten()
            .map(|(key, value)| format!("{key} {}", text(value)))
            .collect();
        table.row([
            or_dash(shard.name.as_deref()),
            joined(&sources),
            or_dash(shard.function()),
            joined(&shard.require),
        ]);
    }
    table.render()
}

/// Formats an object as a section of a configuration file.
pub(super) fn section(object: &ObjectResponse) -> String {
    let head = format!("# {}, epoch {}\n", in_one_line(&object.path), object.epoch);
    let section = object.value.as_ref().map(toml::to_string_pretty);
    head + &section.and_then(Result::ok).unwrap_or_default()
}

fn target(action: &ActionSummary) -> String {
    if let Some(group) = &action.group {
        let group = in_one_line(group);
        if action.require.is_empty() {
            group
        } else {
            format!("{group} ({})", joined(&action.require))
        }
    } else if let Some(shard) = &action.shard {
        format!("shard {}", in_one_line(shard))
    } else if action.redirect.is_some() {
        "redirect".to_owned()
    } else if let Some(response) = &action.response
        && let Some(status) = &response.status
    {
        format!("return {}", text(status))
    } else {
        "-".to_owned()
    }
}
