//! Decides which paths a site rejects, from what the path decides in that site.

use weir_balance::route::path_guard::{PathGuard, decides_by_path};
use weir_config::{Config, DestinationRef, RouteAction, RouteConfig, SiteConfig, TargetPart};

use super::groups::CompiledGroups;
use super::routes::CompiledShards;

/// Returns the guard of a site. `for_shards` is the result of [`for_shards`].
pub(super) fn for_site(site: &SiteConfig, config: &Config, for_shards: PathGuard) -> PathGuard {
    let routes = &site.routes;
    if decides_by_path(site.authentication.as_ref(), &site.rate_limits) {
        return PathGuard::Access;
    }
    let for_routes = routes.iter().filter_map(|route| route.action.as_ref());
    let mut actions = for_routes.chain(&site.action);
    let beyond_routes = actions
        .clone()
        .filter_map(RouteAction::destination)
        .chain(site.mirror_groups().map(DestinationRef::Group))
        .map(|destination| match destination {
            DestinationRef::Group(group) => {
                for_replacement(config.group(group).request.replace_path.is_some())
            }
            DestinationRef::Shard(_) => for_shards,
        })
        .fold(
            for_replacement(site.request.replace_path.is_some()),
            PathGuard::max,
        );
    if routes
        .iter()
        .any(|route| route_decides_by_path(route) && !is_public_page(route))
    {
        return match beyond_routes {
            PathGuard::Off => PathGuard::Routes,
            _ => PathGuard::Access,
        };
    }
    let rejects_dots = routes
        .iter()
        .any(|route| route.request.replace_path.is_some() || has_path(route))
        || actions.any(redirects_by_path);
    beyond_routes.max(for_replacement(rejects_dots))
}

/// Returns the guard for sites that use a shard rule. Rules refer to each other, so it is the
/// strictest guard that any of them needs.
pub(super) fn for_shards(
    config: &Config,
    shards: &CompiledShards,
    groups: &CompiledGroups,
) -> PathGuard {
    if shards.have_path_keys() {
        return PathGuard::Access;
    }
    // Listing the groups of a large rule takes time.
    if !groups.all.replace_paths {
        return PathGuard::Off;
    }
    let mut used = config.shards.iter().flat_map(|shard| shard.groups());
    for_replacement(used.any(|group| config.group(group).request.replace_path.is_some()))
}

fn for_replacement(replaces_paths: bool) -> PathGuard {
    if replaces_paths {
        PathGuard::Replacement
    } else {
        PathGuard::Off
    }
}

/// Reports whether the path decides if a route matches, or if its client may pass. Any route can
/// protect something, if only by keeping requests away from the group of the site.
fn route_decides_by_path(route: &RouteConfig) -> bool {
    has_path(route)
        || route
            .not
            .iter()
            .any(|excluded| has_path(&excluded.as_route()))
        || route.action.as_ref().is_some_and(redirects_by_path)
        || decides_by_path(route.authentication.as_ref(), &route.rate_limits)
}

/// Reports whether a route only returns a page such as `/robots.txt` to every client. That is no
/// reason to reject the clients that join a base URL and a path with two slashes.
fn is_public_page(route: &RouteConfig) -> bool {
    matches!(&route.action, Some(RouteAction::Return(page)) if page.status < 300)
        && route.path_prefix.is_empty()
        && route.path_regex.is_empty()
        && route.not.is_empty()
        && route.allow.is_empty()
        && route.deny.is_empty()
        && route.authentication.is_none()
        && route.rate_limits.is_empty()
}

fn has_path(route: &RouteConfig) -> bool {
    let mut parts = route.target.iter().map(|condition| condition.part);
    !(route.path.is_empty() && route.path_prefix.is_empty() && route.path_regex.is_empty())
        || parts.any(|part| part != TargetPart::Query)
}

fn redirects_by_path(action: &RouteAction) -> bool {
    matches!(action, RouteAction::Redirect(redirect) if redirect.replace_path.is_some())
}
