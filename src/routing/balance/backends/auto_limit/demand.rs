//! Finds a flood that is as old as the node. Times are in seconds.
//!
//! It has always sent as much as now, so it does not stand out. But a drain shows how long the
//! requests of each source take without a queue, and so how many workers it would need.

use std::collections::BTreeMap;

use super::caps::SourceCaps;
use super::sources::{LoadSource, PAGE_TIME_MAX, RECENT, Sources};

/// A source is the flood if it has over this share of all demand.
const FLOOD_SHARE: f32 = 0.55;

/// Beside such a flood, a source with less than this share is a victim.
const VICTIM_SHARE: f32 = 0.3;

/// A surge of this many requests a second is no chance, even on a young node.
const SURGE_RATE: f32 = 5.0;

/// Returns whether each source is a flood, as far as its demand tells.
pub(super) fn find_flood(sources: &Sources, caps: &SourceCaps) -> BTreeMap<LoadSource, bool> {
    let capped = caps
        .iter()
        .filter_map(|(source, cap)| Some((source, cap.demand()?)));
    let pages = sources
        .iter()
        .filter(|(source, own)| own.is_page() && !caps.contains(*source))
        .filter_map(|(source, own)| Some((source, own.usual.sent * own.base?)));
    let demands: Vec<_> = capped.chain(pages).collect();
    let total: f32 = demands.iter().map(|(_, demand)| demand).sum();
    let is_flood = |demand: f32| demand > FLOOD_SHARE * total;
    let has_surge = sources
        .all()
        .any(|own| own.is_surging() && own.recent.sent > SURGE_RATE * RECENT);
    // It may be the flood, which would otherwise put the blame on the main page.
    let has_unknown_client = caps
        .iter()
        .any(|(source, cap)| source.client().is_some() && cap.is_held() && cap.demand().is_none());
    if has_surge
        || has_unknown_client
        || demands.len() < 2
        || !demands.iter().any(|(_, demand)| is_flood(*demand))
    {
        return BTreeMap::new();
    }
    demands
        .into_iter()
        .filter(|(_, demand)| is_flood(*demand) || *demand < VICTIM_SHARE * total)
        .map(|(source, demand)| {
            // It has been prompt at this rate, however much of the work it is.
            let is_quick = sources.get(source).is_quick_page();
            (source, is_flood(demand) && !is_quick)
        })
        .collect()
}

/// Returns the URL classes that have turned out to be long polls. The first of those to respond are
/// quick, and may have passed for the work of a flood.
pub(super) fn find_polls(sources: &Sources, caps: &SourceCaps) -> impl Iterator<Item = LoadSource> {
    let polls = caps.iter().filter(|(source, cap)| {
        let own = sources.get(*source);
        own.client.is_none()
            && cap.is_irregular()
            && own.time() > PAGE_TIME_MAX
            && !own.is_surging()
    });
    polls.map(|(source, _)| source)
}
