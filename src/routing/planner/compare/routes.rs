//! Compares routes: which of them lead to another destination.
//!
//! The share of requests that a changed route affects is unknown, since it depends on the traffic.
//! So changes are listed, not measured. Two routes are the same if they have the same name in a
//! site of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_balance::route::matcher::Destination;
use weir_balance::table::{Group, Table};

/// A route that is added, removed, or gets another destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteChange {
    /// The site, or the tcp listener: `site shop`, `listener db`.
    pub owner: Arc<str>,
    /// The name of the route; `None` for requests that no other route matches.
    pub route: Option<Arc<str>>,
    /// The destination before; `None` if the route is new.
    pub before: Option<RouteTarget>,
    /// The destination after; `None` if the route is removed.
    pub after: Option<RouteTarget>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteTarget {
    /// A group, or its subset with these labels.
    Group {
        name: Arc<str>,
        /// The labels that the group's backends must have.
        required: Arc<[Arc<str>]>,
    },
    /// No group: weir itself sends the response.
    Local,
    /// The shard rule with this name.
    Shard(Arc<str>),
}

impl RouteTarget {
    fn from_destination(table: &Table, destination: Destination) -> RouteTarget {
        match destination {
            Destination::Group(index) => {
                let Group { name, required, .. } = table.group(index);
                RouteTarget::Group {
                    name: Arc::clone(name),
                    required: Arc::clone(required),
                }
            }
            Destination::Local => RouteTarget::Local,
            Destination::Shard(index) => RouteTarget::Shard(Arc::clone(&table.shard(index).name)),
        }
    }
}

type RoutePlace = (Arc<str>, Option<Arc<str>>);

pub(super) fn compare(before: &Table, after: &Table) -> Vec<RouteChange> {
    let old = targets(before);
    let new = targets(after);
    let places: BTreeSet<&RoutePlace> = old.keys().chain(new.keys()).collect();
    let changed = places
        .into_iter()
        .filter(|place| old.get(place) != new.get(place));
    changed
        .map(|place| RouteChange {
            owner: Arc::clone(&place.0),
            route: place.1.clone(),
            before: old.get(place).cloned(),
            after: new.get(place).cloned(),
        })
        .collect()
}

fn targets(table: &Table) -> BTreeMap<RoutePlace, RouteTarget> {
    let mut targets = BTreeMap::new();
    for listener in table.listeners.iter().flatten() {
        if let Some(destination) = listener.relay_to {
            let owner = format!("listener {}", listener.config.name).into();
            targets.insert(
                (owner, None),
                RouteTarget::from_destination(table, destination),
            );
        }
        for site in listener.sites.iter() {
            let owner: Arc<str> = format!("site {}", site.name()).into();
            for route in &site.routes {
                let Some(destination) = route.destination else {
                    continue;
                };
                let name = (!route.name.is_empty()).then(|| Arc::clone(&route.name));
                let place = (Arc::clone(&owner), name);
                targets.insert(place, RouteTarget::from_destination(table, destination));
            }
        }
    }
    targets
}
