//! Compares routes: which of them lead to another destination.
//!
//! The share of requests that a changed route affects is unknown, since it depends on the traffic.
//! So changes are listed, not measured. Two routes are the same if they have the same name in a
//! site of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_balance::route::matcher::Destination;
use weir_balance::table::Table;
use weir_state::{RoutePlan, Target};

use super::required_labels;

type RoutePlace = (Arc<str>, Option<Arc<str>>);

pub(super) fn compare(before: &Table, after: &Table) -> Vec<RoutePlan> {
    let old = targets(before);
    let new = targets(after);
    let places: BTreeSet<&RoutePlace> = old.keys().chain(new.keys()).collect();
    let changed = places
        .into_iter()
        .filter(|place| old.get(place) != new.get(place));
    changed
        .map(|place| RoutePlan {
            owner: place.0.to_string(),
            route: place.1.as_deref().map(str::to_owned),
            before: old.get(place).cloned(),
            after: new.get(place).cloned(),
        })
        .collect()
}

fn targets(table: &Table) -> BTreeMap<RoutePlace, Target> {
    let mut targets = BTreeMap::new();
    for listener in table.listeners.iter().flatten() {
        if let Some(destination) = listener.fallback.relay_to {
            let owner = format!("listener {}", listener.config.name).into();
            targets.insert((owner, None), target(table, destination));
        }
        for site in listener.sites.iter() {
            let owner: Arc<str> = format!("site {}", site.name()).into();
            for route in &site.routes {
                let Some(destination) = route.destination else {
                    continue;
                };
                let name = (!route.name.is_empty()).then(|| Arc::clone(&route.name));
                let place = (Arc::clone(&owner), name);
                targets.insert(place, target(table, destination));
            }
        }
    }
    targets
}

fn target(table: &Table, destination: Destination) -> Target {
    match destination {
        Destination::Group(index) => Target::Group {
            group: table.group(index).name().to_string(),
            require: required_labels(table.group(index)),
        },
        Destination::Local => Target::Local { local: true },
        Destination::Shard(index) => Target::Shard {
            shard: table.shard(index).name.to_string(),
        },
    }
}
