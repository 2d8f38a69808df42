//! Finds the clients and URL classes that send more than they did before the overload.
//!
//! A queue blurs all response times, and a flood can choose its own. But the number of requests is
//! exact, and slower backends do not change it.
//!
//! A URL class whose requests have turned costly, as when its cache fails, counts as a flood too.

use super::{
    FLOOD_REQUESTS_MIN, HYSTERESIS, MAJOR_SHARE, SLOW_WORK, Suspect, SuspectKind, Suspects,
};
use crate::backends::auto_limit::SMALL_SIZE;
use crate::backends::queue::claim::KeyIndex;
use crate::backends::queue::demand::{Demand, DemandTable, UrlDemand, WORK_MAX};
use crate::backends::queue::loads::KeyLoads;

/// A flood begins at this many times the usual rate, and ends at the second factor.
pub(super) const SURGE_FACTOR: f64 = 1.6;
const SURGE_END_FACTOR: f64 = 1.1;

/// Quick pages need a larger surge, because the backends often cope with more of those.
const PAGE_SURGE_FACTOR: f64 = 4.0;

/// The work of a suspect is only a guess until this share of its requests has ended.
const KNOWN_SHARE: f64 = 0.1;

/// A client needs no surge if its requests take this many times as long as those of other users.
const COSTLY_FACTOR: f64 = 3.0;

/// A client may explain the surge of a URL class if it sends this share of its requests.
const HEAVY_CLIENT_SHARE: f64 = 1.0 / 16.0;

/// Returns the floods among the `suspects`, given the `previous` ones.
pub(super) fn find(
    demand: &DemandTable,
    suspects: &Suspects,
    previous: &Suspects,
    now_micros: u64,
) -> Suspects {
    let requests: f64 = suspects.values().map(|one| one.requests).sum();
    let load: f64 = suspects.values().map(|one| one.load).sum();
    let mut floods = Suspects::new();
    for (&key, &suspect) in suspects {
        let was_flood = previous.contains_key(&key);
        let share_min = MAJOR_SHARE - if was_flood { HYSTERESIS } else { 0.0 };
        let factor = surge_factor(suspect)
            / if was_flood {
                SURGE_FACTOR / SURGE_END_FACTOR
            } else {
                1.0
            };
        // Many cheap requests can hide the load of costly ones, above all while few have ended.
        let is_hardly_known = suspect.ended < KNOWN_SHARE * suspect.requests;
        let may_hide_load = was_flood || is_hardly_known || !suspect.is_ordinary_page();
        let is_heavy =
            suspect.load > share_min * load || may_hide_load && 2.0 * suspect.requests > requests;
        if !is_heavy || suspect.requests <= FLOOD_REQUESTS_MIN {
            continue;
        }
        // A costlier class is harmless once nearly all of its requests get through, or they cease.
        let is_costlier = suspect.kind == SuspectKind::SlowedUrl
            && suspect.requests >= SURGE_END_FACTOR * suspect.ended
            && !demand.is_waning(suspect.demand)
            && (was_flood || 2.0 * suspect.load > load && demand.has_slowed_alone(key, now_micros));
        if is_costlier || was_flood && may_have_changed(demand, key, suspect) {
            floods.insert(key, suspect);
        } else if key.is_client() {
            if is_flooding_client(demand, key, suspects, factor) {
                floods.insert(key, suspect);
            }
        } else if is_surging(demand, key, suspect.demand, factor) {
            if let Some(clients) = heavy_clients(demand, suspect, suspects) {
                floods.extend(clients);
            } else if stands_out(demand, suspect, suspects) {
                floods.insert(key, suspect);
            }
        }
    }
    floods
}

/// Returns the client that has most of the requests in flight, unless it is the only one.
pub(super) fn holder(
    demand: &DemandTable,
    loads: &KeyLoads,
    backends: u32,
) -> Option<(KeyIndex, Suspect)> {
    let client = KeyIndex::clients().max_by_key(|key| loads.get(*key))?;
    // It may be a proxy, and all long polls may be those of its users.
    let is_slow = |class: &UrlDemand| class.usual() > Some(SLOW_WORK);
    let slow = demand.urls().filter(|(_, class)| is_slow(class));
    let polls: u32 = slow.map(|(url, _)| loads.get(url)).sum();
    let all: u32 = KeyIndex::clients().map(|key| loads.get(key)).sum();
    let rest = all.saturating_sub(loads.get(client));
    let held = loads.get(client).saturating_sub(polls);
    let others = demand.requests_of_others(client);
    let has_most = held > rest.max(SMALL_SIZE as u32 * backends);
    let uses = demand.uses(client);
    let (url, own) = uses.max_by(|one, other| one.1.requests().total_cmp(&other.1.requests()))?;
    let suspect = Suspect::new(SuspectKind::SlowClient, url, own, WORK_MAX);
    (has_most && others > FLOOD_REQUESTS_MIN).then_some((client, suspect))
}

/// Returns the surge at which a suspect becomes a flood.
pub(super) fn surge_factor(suspect: Suspect) -> f64 {
    if suspect.is_ordinary_page() {
        PAGE_SURGE_FACTOR
    } else {
        SURGE_FACTOR
    }
}

/// Reports whether these requests exceed the usual ones of a class by a `factor`, even without
/// their retries. Otherwise a cap would cause the surge that justifies it.
pub(super) fn is_surging(table: &DemandTable, url: KeyIndex, demand: Demand, factor: f64) -> bool {
    let surge = table.surge(url, demand);
    surge.is_some_and(|surge| surge.start * demand.original_share() > factor)
}

/// Reports whether a flood has just become smaller, but may go on with costlier requests.
fn may_have_changed(demand: &DemandTable, key: KeyIndex, flood: Suspect) -> bool {
    let surge = demand.surge(key, flood.demand);
    let is_above_usual = surge.is_some_and(|surge| surge.start > SURGE_END_FACTOR);
    let is_waning = demand.is_waning(flood.demand);
    is_waning && key.is_client() || is_above_usual && (is_waning || flood.has_slowed(demand))
}

/// Reports whether a `class` has grown twice as much as another. If a crowd fills all URLs, a cap
/// on a quick one would help nobody.
fn stands_out(demand: &DemandTable, class: Suspect, suspects: &Suspects) -> bool {
    let surge = |key, one: &Suspect| Some(demand.surge(key, one.demand)?.start);
    let own = surge(class.url, &class).unwrap_or(0.0);
    let frequent = suspects.iter().filter(|(_, one)| one.demand.is_frequent());
    frequent
        .filter_map(|(key, one)| surge(*key, one))
        .any(|other| own > 2.0 * other)
}

fn is_flooding_client(
    demand: &DemandTable,
    key: KeyIndex,
    suspects: &Suspects,
    factor: f64,
) -> bool {
    let client = suspects[&key];
    // If it is the only client, it is a proxy.
    let has_others = demand.requests_of_others(key) > FLOOD_REQUESTS_MIN;
    let is_costly = client.kind == SuspectKind::SlowClient
        && suspects
            .get(&client.url)
            .is_none_or(|others| client.work > COSTLY_FACTOR * others.work);
    let class = demand.url(client.url);
    let surge = class.and_then(|class| demand.surge(client.url, class.demand()));
    has_others && (is_costly || surge.is_some_and(|surge| surge.start > factor))
}

/// Returns the few clients that explain the surge of a `class`, if it has other users too.
fn heavy_clients(demand: &DemandTable, class: Suspect, suspects: &Suspects) -> Option<Suspects> {
    let mut rest = class.demand;
    let mut clients = Suspects::new();
    for (client, own) in demand.users(class.url) {
        if !suspects.contains_key(&client) && own.requests() > HEAVY_CLIENT_SHARE * class.requests {
            rest = rest.without(own);
            clients.insert(
                client,
                Suspect::new(SuspectKind::BusyClient, class.url, own, class.work),
            );
        }
    }
    let is_explained = 2.0 * rest.requests() < class.requests
        && !is_surging(demand, class.url, rest, SURGE_FACTOR);
    (is_explained && rest.is_frequent()).then_some(clients)
}
