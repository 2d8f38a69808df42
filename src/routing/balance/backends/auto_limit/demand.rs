//! Tells floods from their victims by demand: how many workers all of their requests would need.
//! Times are in seconds.
//!
//! A flood that is as old as the node has always sent as much as now, so it does not stand out. But
//! a drain shows how long the requests of each source take without a queue.

use std::collections::BTreeMap;

use super::caps::{QUICK, SourceCaps};
use super::requests::late_after;
use super::sources::{LoadSource, OVERTAKING, PAGE_TIME_MAX, RECENT, SourceTraffic, Sources};

/// A source is the flood if it has over this share of all demand.
const FLOOD_SHARE: f32 = 0.55;

/// Beside such a flood, a source with less than this share is a victim.
const VICTIM_SHARE: f32 = 0.3;

/// So is a page with less than this share of the work that the pages are getting.
const MINOR_SHARE: f32 = 0.25;

/// A surge of this many requests a second is no chance, even on a young node.
const SURGE_RATE: f32 = 5.0;

/// A page that overtakes a backlog takes at most this many times its usual time.
const PAGE_STRETCH_MAX: f32 = 4.0;

/// Returns whether each source is a flood, if its demand shows that.
pub(super) fn find_flood(sources: &Sources, caps: &SourceCaps) -> BTreeMap<LoadSource, bool> {
    let demands = demands(sources, caps);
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
            let was_prompt = was_prompt(&sources.get(source));
            (source, is_flood(demand) && !was_prompt)
        })
        .collect()
}

/// Returns the URL classes whose usual traffic cannot be the cause, and the workers that it needs.
pub(super) fn find_victims(
    sources: &Sources,
    caps: &SourceCaps,
    is_young: bool,
) -> Vec<(LoadSource, f32)> {
    let demands = demands(sources, caps);
    let total: f32 = demands.iter().map(|(_, own)| own).sum();
    let served: f32 = demands
        .iter()
        .map(|(source, demand)| (sources.get(*source), demand))
        .filter(|(own, _)| own.is_page())
        .map(|(own, demand)| demand.min(own.load()))
        .sum();
    let urls = caps.iter().filter(|(source, _)| source.client().is_none());
    let victims = urls.filter_map(|(source, cap)| {
        let own = sources.get(source);
        let demand = own.usual.sent * cap.page_time()?;
        let most = demand.max(cap.demand()?);
        if own.is_page() && !cap.has_surged(&own) && most < MINOR_SHARE * served {
            Some((source, demand))
        } else if own.usual.mean_time() < QUICK {
            // On a young node, the usual traffic may be the flood.
            let is_known = own.is_page() && !(is_young && demand > FLOOD_SHARE * total);
            let is_unchanged = is_known && cap.has_usual_time(&own);
            is_unchanged.then(|| (source, own.usual_load(0.0)))
        } else {
            // Its usual time may include a queue, so only its small share clears it.
            let is_small = most < VICTIM_SHARE * total;
            (is_young && is_small && !cap.has_surged(&own)).then_some((source, demand))
        }
    });
    victims.collect()
}

/// Returns the pages that serve their users, and the requests in flight that their usual traffic
/// needs now. They are prompt, or overtake the backlog of another source, as on a shared CPU.
pub(super) fn find_served_pages(
    sources: &Sources,
    caps: &SourceCaps,
    is_young: bool,
) -> Vec<(LoadSource, f32)> {
    let backlogs = sources.iter().filter(|(source, own)| {
        let is_work = caps.is_flood(*source)
            || own.is_piling_up()
            || own.is_newly_abandoned()
            || !own.may_be_polls() && !own.is_irregular();
        own.all.backlog > 0.5 && caps.contains(*source) && is_work
    });
    let backlog_time = backlogs.map(|(_, own)| own.time()).fold(0.0, f32::max);
    let pages = caps.iter().filter_map(|(source, cap)| {
        let own = sources.get(source);
        // On a young node, the usual traffic may be the flood.
        let is_usual = own.client.is_none()
            && own.is_page()
            && (own.is_quick_page() || !own.is_irregular())
            && !cap.has_surged(&own)
            && (!is_young || own.usual.mean_time() < QUICK);
        let (time, usual) = (own.time(), own.usual.typical_time()?);
        let is_served = own.all.backlog < 0.5
            && own.recent.responses > 0.5
            && own.recent.lost < own.recent.ended / 2.0
            && time < PAGE_TIME_MAX;
        // Once a slowdown has been accepted, even costly requests count as prompt.
        let is_prompt = !cap.is_flood()
            && own.recent.prompt > 1.0
            && own.recent.late_share() < 0.2
            && time < late_after(usual);
        // Any client can leave a backlog that only waits, and even a costly URL overtakes that.
        let overtakes = OVERTAKING * time < backlog_time && time < PAGE_STRETCH_MAX * usual;
        (is_usual && is_served && (is_prompt || overtakes))
            .then_some((source, own.usual.sent * time))
    });
    pages.collect()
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

/// Returns the demand of each page, and of each source whose cap has measured it.
fn demands(sources: &Sources, caps: &SourceCaps) -> Vec<(LoadSource, f32)> {
    let capped = caps
        .iter()
        .filter_map(|(source, cap)| Some((source, cap.demand()?)));
    let pages = sources
        .iter()
        .filter(|(source, own)| own.is_page() && !caps.contains(*source))
        .filter_map(|(source, own)| Some((source, own.usual.sent * own.base?)));
    capped.chain(pages).collect()
}

/// Reports whether a source has been prompt at its usual rate, however much of the work it is.
fn was_prompt(own: &SourceTraffic) -> bool {
    own.is_quick_page()
        || own.client.is_none()
            && own.is_page()
            && own.usual.late_share() < 0.3
            && own.usual.mean_time() < 2.0
}
