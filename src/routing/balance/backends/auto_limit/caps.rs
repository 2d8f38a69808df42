//! The caps of a group: they grow while the pages are prompt, and are cut when they are late. Times
//! are in seconds.

use std::collections::{BTreeMap, BTreeSet};

use super::cap::{SLOW, SMALL_CAP, SourceCap, VERY_SLOW};
use super::demand;
use super::growth::{CapGrowth, WAIT_MAX};
use super::peers::PeerReports;
use super::requests::late_after;
use super::sources::{LoadSource, RECENT, SourceTraffic, Sources};
use super::witnesses::{WitnessPace, Witnesses};

/// Further clients count for their URL classes, which can always get a cap.
const CLIENT_CAPS_MAX: usize = 64;

/// The shares that a series of cuts leaves. If the pages are still late then, they have slowed
/// down.
const CUTS: [f32; 5] = [0.7, 0.5, 0.2, 0.2, 0.0];

/// So many cuts of a series hit only floods, if there are any.
const FLOOD_CUTS: usize = 3;

/// A flood starts with at most this many slots, so that its time without a queue can be measured.
const FLOOD_START: f32 = 2.0;

/// Slow floods shrink while the pages lose this share of their users, beyond the usual one.
const LOST_SHARE: f32 = 0.4;

/// Just after a drain, no source is judged by its times while the backlog exceeds this share.
const BACKLOG_SHARE: f32 = 0.3;

/// The most that a shared CPU is taken to add to a request, in multiples of its usual time.
const STRETCH_MAX: f32 = 4.0;

/// Requests that usually take less cannot be long polls, so their usual load has done no harm.
pub(super) const QUICK: f32 = 0.5;

#[derive(Default)]
pub(super) struct SourceCaps {
    caps: BTreeMap<LoadSource, SourceCap>,
    /// The number of cuts in this series.
    cuts: usize,
    since_cut: f32,
    since_drain: f32,
    /// The time since the requests in flight have fallen to the last cut.
    settled_for: Option<f32>,
    /// The witnesses whose prompt probes have ended the last drain.
    proven: BTreeSet<LoadSource>,
}

struct Suspect {
    source: LoadSource,
    load: f32,
    is_flood: bool,
}

impl SourceCaps {
    pub(super) fn is_empty(&self) -> bool {
        self.caps.is_empty()
    }

    pub(super) fn contains(&self, source: LoadSource) -> bool {
        self.caps.contains_key(&source)
    }

    pub(super) fn get(&self, source: LoadSource) -> Option<&SourceCap> {
        self.caps.get(&source)
    }

    pub(super) fn is_flood(&self, source: LoadSource) -> bool {
        self.get(source).is_some_and(SourceCap::is_flood)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (LoadSource, &SourceCap)> {
        self.caps.iter().map(|(source, cap)| (*source, cap))
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = u16> {
        self.caps.keys().filter_map(|source| source.client())
    }

    pub(super) fn insert(&mut self, source: LoadSource, cap: SourceCap) {
        if source.client().is_none() || self.clients().count() < CLIENT_CAPS_MAX {
            self.caps.entry(source).or_insert(cap);
        }
    }

    /// Reports whether a source may be late by itself, because nothing shows that it is unchanged.
    pub(super) fn may_be_costly(&self, source: LoadSource) -> bool {
        self.get(source).is_some_and(|cap| {
            cap.is_flood() || !cap.has_floor() && (cap.is_held() || cap.harmful().is_some())
        })
    }

    /// Lets these `seconds` pass. `waits` reports whether a source has waited on this node.
    pub(super) fn advance(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        peers: &PeerReports,
        waits: impl Fn(LoadSource) -> bool,
        seconds: f32,
    ) {
        let page_time = witnesses.time(sources);
        for (source, cap) in &mut self.caps {
            cap.advance(&sources.get(*source), page_time, seconds);
            if waits(*source) {
                cap.note_wait();
            } else if peers.holds(*source) {
                cap.note_wait_elsewhere();
            }
        }
        self.since_cut += seconds;
        self.since_drain += seconds;
        let has_backlog = self.iter().any(|(source, cap)| {
            let own = sources.get(source);
            // Long polls would take a minute to end.
            let is_awaited = cap.is_flood() || !own.may_be_polls() || self.since_cut < RECENT;
            cap.harmful().is_some() && is_awaited && own.all.in_flight > cap.size()
        });
        if self.settled_for.is_some() || self.since_cut > WAIT_MAX || !has_backlog {
            *self.settled_for.get_or_insert(0.0) += seconds;
        }
    }

    /// Sets the cap of a source during a drain. `is_flood` counts only for a new one.
    pub(super) fn hold(&mut self, source: LoadSource, size: f32, is_flood: bool) {
        self.since_drain = 0.0;
        self.insert(source, SourceCap::new(size, is_flood));
        if let Some(cap) = self.caps.get_mut(&source) {
            cap.resize(size);
            cap.set_floor(0.0);
        }
    }

    /// Sets the first sizes after a drain that has made the `witnesses` prompt.
    pub(super) fn open(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        proven: BTreeSet<LoadSource>,
        is_young: bool,
    ) {
        let quickest = witnesses.pace(sources).map_or(0.0, |pace| pace.time);
        let has_surge = self.has_surge(sources);
        self.proven = proven;
        self.cuts = 0;
        self.since_cut = 0.0;
        for (source, cap) in &mut self.caps {
            let own = sources.get(*source);
            let load = cap.safe_load(&own, has_surge);
            if witnesses.contains(*source) && own.recent.prompt > 0.3 {
                // A slow witness may be the flood, which would fill a small backend at once.
                let is_unknown = is_young && !own.is_page();
                let is_doubtful = own
                    .base
                    .is_some_and(|base| base > 1.0 && (is_unknown || base > 2.0 * quickest));
                let size = (2.0 * load).clamp(2.0, 4.0);
                cap.open(if is_doubtful { 1.0 } else { size }, 1.0);
            } else {
                cap.open(load.clamp(0.25, 1.0), 0.0);
            }
            // They would fill a small cap, and leave no slot for the page.
            if own.is_page_with_polls() && !cap.is_suspect() {
                cap.raise_to(1.5 * load);
            }
        }
    }

    /// Makes room for the usual requests of each source, in a slowdown by this `delay`. Those that
    /// may have caused it after all must grow step by step.
    pub(super) fn release(&mut self, sources: &Sources, witnesses: &Witnesses, delay: f32) {
        self.cuts = 0;
        self.proven.clear();
        let witness_count = witnesses.traffic(sources).count();
        for (source, cap) in &mut self.caps {
            let own = sources.get(*source);
            cap.clear_blame();
            let is_known = own.has_settled() || witnesses.contains(*source) && witness_count == 1;
            let is_doubtful = own.client.is_some() || own.is_irregular() && !own.is_quick_page();
            let needed = |delay| 3.0 * own.usual_load(delay) + 1.0;
            if (!is_known || own.may_be_polls()) && !own.is_quick_page() {
                cap.reopen();
            } else if cap.is_flood() || is_doubtful && witness_count > 1 {
                cap.resize(cap.size().max(needed(0.0).min(FLOOD_START)));
            } else {
                cap.resize(cap.size().max(needed(delay)));
            }
        }
    }

    /// Blames the few slow requests that are in flight when an outage returns. On single workers,
    /// that comes too soon for a cut, and the next drain would give them the same slots again.
    pub(super) fn blame_slow(&mut self, sources: &Sources, witnesses: &Witnesses) {
        let quickest = witnesses.pace(sources).map_or(0.0, |pace| pace.time);
        for (source, cap) in &mut self.caps {
            let own = sources.get(*source);
            let is_victim = !cap.is_flood() && own.base.is_some_and(|base| base <= 1.5 * quickest);
            let is_slow = own.load() > 0.5 && cap.request_time(&own) > SLOW;
            if is_slow && !is_victim && cap.size() < SMALL_CAP {
                cap.blame(own.load());
            }
        }
    }

    /// Lets all caps grow quickly again, because cutting them has not helped.
    pub(super) fn forgive(&mut self) {
        self.cuts = 0;
        for cap in self.caps.values_mut() {
            if !cap.is_flood() {
                cap.clear_blame();
            }
            cap.reopen();
        }
    }

    /// Treats a source as a flood, whose cap grows from this `size`, beside the usual load of these
    /// `pages`.
    pub(super) fn suspect<'a>(
        &mut self,
        source: LoadSource,
        size: f32,
        pages: impl Iterator<Item = &'a SourceTraffic>,
    ) {
        for own in pages {
            if let Some(cap) = self.caps.get_mut(&own.source()) {
                cap.raise_to(own.usual_load(0.0) + 1.0);
            }
        }
        if let Some(cap) = self.caps.get_mut(&source) {
            cap.resize(if cap.is_flood() { 1.0 } else { size.max(1.0) });
            cap.mark_flood();
        }
    }

    /// Keeps new clients with far slower requests from sending more, if no other suspect is left.
    pub(super) fn cap_slow_clients(&mut self, sources: &Sources) {
        for own in sources.clients().filter(|own| own.usual.sent == 0.0) {
            let others = sources.get(LoadSource::Url(own.url));
            if own.time() > (2.0 * others.time()).max(3.0) && !others.may_be_polls() {
                let size = own.all.in_flight.max(1.0);
                self.insert(own.source(), SourceCap::new(size, false));
            }
        }
    }

    /// Shrinks the slow floods while the pages lose their users. That needs no late page, because
    /// a slowdown that was accepted by mistake can exceed the patience of those users.
    pub(super) fn shrink_slow_floods(&mut self, sources: &Sources) {
        if !self.caps.values().any(SourceCap::is_flood) {
            return;
        }
        let pages = sources
            .all()
            .filter(|own| own.is_page() && own.client.is_none() && !self.is_flood(own.source()));
        let quickest = pages.clone().filter_map(|own| own.base).reduce(f32::min);
        let sent: f32 = pages.clone().map(|own| own.recent.sent).sum();
        let lost = pages.map(|own| own.recent.lost - own.usual.tolerance().lost * own.recent.sent);
        if lost.sum::<f32>() >= (LOST_SHARE * sent).max(1.5) {
            for (source, cap) in &mut self.caps {
                cap.shrink_if_slow(sources.get(*source).load(), quickest.unwrap_or(0.0));
            }
        }
    }

    /// Ends the caps that are not needed, and gives one to a further flood.
    pub(super) fn update(&mut self, sources: &Sources, peers: &PeerReports) {
        // Long polls that have turned into work may do harm without reaching their cap.
        let is_cutting = self.cuts > 0 && self.since_cut < WAIT_MAX;
        self.caps.retain(|source, cap| {
            let (own, is_client) = (sources.get(*source), source.client().is_some());
            let is_suspect = is_cutting && own.may_be_polls() && own.load() > 2.0;
            is_suspect || !cap.is_over(is_client && cap.size() > 2.0)
        });
        self.proven.retain(|source| self.caps.contains_key(source));
        // Each node decides by itself, so their caps would drift apart.
        if self.since_cut > 3.0 * peers.lag() {
            for (source, cap) in &mut self.caps {
                cap.raise_to(peers.cap(*source).unwrap_or(0.0) / 1.5);
            }
        }
        // A client with a few slow requests on each node would stand out on only some of them.
        for (client, size) in peers.held_clients() {
            self.insert(client, SourceCap::new(size, sources.stands_out(client)));
        }
        if self.caps.values().any(SourceCap::is_held) || peers.hold_any() {
            for (source, own) in sources.iter() {
                if own.all.in_flight > 1.5 && !self.contains(source) && sources.stands_out(source) {
                    // A cut may have hit the wrong source, and the next one would come too late.
                    let is_urgent = self.cuts > 0 && own.time() > VERY_SLOW;
                    let most = if is_urgent { FLOOD_START } else { f32::MAX };
                    self.insert(source, SourceCap::new(own.all.in_flight.min(most), true));
                }
            }
        }
    }

    /// Lets the [`demand`] of the sources decide which is the flood.
    pub(super) fn judge_demand(&mut self, sources: &Sources) {
        let mut verdicts = demand::find_flood(sources, self);
        verdicts.extend(demand::find_polls(sources, self).map(|source| (source, false)));
        for (source, is_flood) in verdicts {
            match self.caps.get_mut(&source) {
                Some(cap) if is_flood => {
                    cap.mark_flood();
                    cap.set_floor(0.0);
                }
                Some(cap) => cap.clear_flood(),
                None => {}
            }
        }
    }

    /// Reserves their usual load for the victims, even if they were taken for floods.
    pub(super) fn protect_victims(&mut self, sources: &Sources, is_young: bool) {
        if self.is_empty() {
            return;
        }
        for (source, load) in demand::find_victims(sources, self, is_young) {
            if let Some(cap) = self.caps.get_mut(&source)
                && !cap.has_lost_floor()
            {
                if !cap.has_surged(&sources.get(source)) {
                    cap.clear_flood();
                }
                cap.reserve(with_bursts(load));
            }
        }
    }

    /// Makes room for the usual traffic of the pages that serve their users. Holding them back
    /// would lose those, and hardly shorten the backlog of others.
    pub(super) fn admit_served_pages(&mut self, sources: &Sources, is_young: bool) {
        for (source, load) in demand::find_served_pages(sources, self, is_young) {
            if let Some(cap) = self.caps.get_mut(&source) {
                cap.raise_to(with_bursts(load));
            }
        }
    }

    /// Keeps the pauses of clients short, because they may only be bound to a slow backend.
    pub(super) fn shorten_client_pauses(&mut self) {
        let clients = self.caps.range_mut(LoadSource::Client(0)..);
        clients.for_each(|(_, cap)| cap.shorten_pause());
    }

    /// Reserves the usual load for each witness that has been as quick as usual.
    pub(super) fn set_floors(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        peers: &PeerReports,
        is_young: bool,
    ) {
        let pages = witnesses
            .traffic(sources)
            .filter(|own| !self.is_flood(own.source()));
        let quickest = pages.filter_map(|own| own.base).reduce(f32::min);
        let has_surge = self.has_surge(sources);
        for own in witnesses.traffic(sources) {
            if let Some(cap) = self.caps.get_mut(&own.source())
                && !cap.has_floor()
                && !(is_young && cap.is_flood())
                && !own.has_become_slow(QUICK)
                && (!own.may_be_polls() || own.is_quick_page())
                && (own.recent.prompt > 0.5 && own.recent.late_share() < 0.4 && !cap.is_late(own)
                    || self.proven.contains(&own.source()))
            {
                let load = cap.safe_load(own, has_surge);
                let nodes = if cap.is_flood() { 0.0 } else { peers.count() };
                let floor = 2.0 * (load + load.sqrt()) + 1.0 + nodes;
                if own.usual.mean_time() < QUICK || own.is_quick_page() {
                    cap.reserve(floor);
                } else {
                    // That load may have included a queue, or have been short polls.
                    let is_slow = own
                        .base
                        .zip(quickest)
                        .is_some_and(|(base, quickest)| base > 2.0 * quickest);
                    let is_doubtful =
                        is_young || is_slow || own.is_irregular() || own.client.is_some();
                    cap.set_floor(if is_doubtful { 1.0 } else { floor });
                }
            }
        }
    }

    /// Reports whether the witnesses may still be late from before the last cut.
    pub(super) fn is_settling(&self, pace: WitnessPace, peers: &PeerReports) -> bool {
        let needed = late_after(pace.time) + peers.lag() + 0.5;
        self.cuts > 0 && self.settled_for.is_none_or(|time| time < needed)
    }

    /// Raises each cap that is reached, once a witness has been prompt beside its present size.
    pub(super) fn grow(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        peers: &PeerReports,
        is_young: bool,
    ) {
        let has_surge = self.has_surge(sources);
        let growth = CapGrowth::new(sources, witnesses, peers, is_young, has_surge);
        let mut pages = witnesses.traffic(sources).filter(|own| own.is_page());
        let has_waiting_page = pages.any(|own| {
            let needed = 1.5 * own.usual_load(0.0) + 1.0;
            let cap = self.get(own.source());
            cap.is_some_and(|cap| !cap.is_flood() && cap.is_reached() && cap.size() < needed)
        });
        let is_calm = witnesses.prompt_for() > RECENT && self.since_cut > 2.0 * RECENT;
        for (source, cap) in &mut self.caps {
            let own = sources.get(*source);
            cap.note_saturation();
            if own.client.is_some() {
                cap.shrink_if_saturated();
            }
            if !growth.is_confirmed(cap, &own) {
                continue;
            }
            self.cuts = 0;
            if is_calm && is_unchanged(cap, &own) {
                cap.clear_blame();
            }
            // A raise shows nothing while older requests keep it from taking effect.
            let has_backlog = own.all.in_flight > cap.size() + 1.5;
            let must_wait = if cap.is_flood() {
                has_waiting_page || has_backlog || cap.has_untried_slot(&own)
            } else {
                let is_doubtful = own.client.is_some() || cap.is_costlier(&own, 2.0);
                has_backlog && !cap.has_floor() && is_doubtful
            };
            // Many nodes need a few slots to take turns with.
            let is_quick = own.time() < 1.0 && own.recent.sent > 0.5;
            let spare = if is_quick { peers.count() } else { 0.0 };
            if cap.is_reached()
                && !must_wait
                && cap.size() < 2.0 * own.load() + 1.0 + spare
                && let Some(step_max) = growth.step_max(cap, &own)
            {
                if is_calm && is_slower(&own) {
                    cap.mark_flood();
                }
                cap.grow(step_max);
            } else if is_calm
                && !cap.is_held()
                && own.recent.sent > 2.0
                && !own.is_surging()
                && !is_slower(&own)
            {
                cap.clear_flood();
            }
        }
    }

    /// Cuts the caps of the likeliest causes of a `delay`. Returns false if none is left.
    pub(super) fn cut(&mut self, sources: &Sources, witnesses: &Witnesses, delay: f32) -> bool {
        let mut suspects = self.blame(sources, witnesses, delay, true);
        if suspects.is_empty() && self.cuts > 0 && witnesses.losses_for() > 0.0 {
            // Long polls that have turned into work can pass for quick pages.
            suspects = self.blame(sources, witnesses, delay, false);
            for suspect in &suspects {
                if let Some(cap) = self.caps.get_mut(&suspect.source) {
                    cap.lose_floor();
                }
            }
        }
        let Some(&share) = CUTS.get(self.cuts) else {
            return false;
        };
        let has_backlog = self
            .iter()
            .any(|(source, cap)| cap.is_flood() && sources.get(source).load() > 0.3);
        let is_spent =
            |suspect: &Suspect| self.get(suspect.source).is_some_and(SourceCap::is_smallest);
        if suspects.iter().all(is_spent) && self.cuts > 0 && !has_backlog {
            return false;
        }
        for Suspect {
            source,
            load,
            is_flood,
        } in suspects
        {
            // A source that had no cap has built up a backlog.
            let cap = self.get(source);
            let mut share = match cap.map(SourceCap::harmful) {
                None => 0.1,
                Some(None) => share.min(0.5),
                Some(Some(_)) => share,
            };
            if is_flood && cap.is_none_or(|cap| cap.harmful().is_none() && !cap.has_responses()) {
                share = share.min(FLOOD_START / load);
            }
            self.insert(source, SourceCap::new(load, is_flood));
            if let Some(cap) = self.caps.get_mut(&source) {
                if is_flood && !cap.is_flood() {
                    cap.mark_flood();
                }
                cap.cut(load, share, self.cuts == 0);
            }
        }
        self.cuts += 1;
        self.since_cut = 0.0;
        self.settled_for = None;
        true
    }

    /// Returns the floods, or else the largest sources that are held back.
    fn blame(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        delay: f32,
        keeps_floors: bool,
    ) -> Vec<Suspect> {
        let held: Vec<_> = self
            .iter()
            .filter(|(_, cap)| cap.is_held())
            .map(|(source, _)| sources.get(source).load())
            .collect();
        let held_load: f32 = held.iter().sum();
        // On a shared CPU, a backlog slows the other requests as if they had turned costly. A
        // client could keep one for long with slow uploads.
        let has_backlog = self.since_drain < WAIT_MAX && sources.backlog_share() > BACKLOG_SHARE;
        let stretch = witnesses.stretch(sources).min(STRETCH_MAX);
        let suspects = sources.iter().filter_map(|(source, own)| {
            let cap = self.get(source);
            let load = own.load();
            let is_held = cap.is_some_and(SourceCap::is_held);
            let is_flood = self.is_flood(source) && (is_held || load > 1.0)
                || is_held
                    && !has_backlog
                    && cap.is_some_and(|cap| has_turned_costly(cap, own, delay, stretch))
                || (cap.is_none() || source.client().is_some()) && sources.stands_out(source);
            // Smaller sources must not be cut for the sake of one that fills the queue itself.
            let is_dominant = held.len() > 1 && load > 0.66 * held_load;
            // The cap of long polls may have grown beyond all that they send as work.
            let may_be_work = own.may_be_polls()
                && cap.is_some_and(|cap| {
                    cap.is_slow_work() || !cap.has_floor() && self.cuts > 0 && load > 2.0
                });
            let is_suspect = is_flood
                || (is_held || may_be_work) && (is_dominant || !witnesses.is_late_alone(source));
            let can_shrink = cap.is_none_or(SourceCap::is_above_floor)
                || !keeps_floors && own.usual.mean_time() > QUICK / 2.0;
            let is_in_queue = load > 0.6 && own.time() > delay / 3.0;
            (is_suspect && can_shrink && is_in_queue).then_some(Suspect {
                source,
                load,
                is_flood,
            })
        });
        let (mut floods, mut others): (Vec<_>, Vec<_>) =
            suspects.partition(|suspect| suspect.is_flood);
        keep_largest(&mut floods, 0.25);
        let are_cleared = self.cuts == 0 && floods.iter().all(|flood| self.is_below_harm(flood));
        if !floods.is_empty() && self.cuts < FLOOD_CUTS && !are_cleared {
            return floods;
        }
        if !others.iter().all(|other| self.is_below_harm(other)) {
            let cleared: Vec<_> = others
                .extract_if(.., |other| self.is_below_harm(other))
                .collect();
            for suspect in cleared {
                self.caps
                    .entry(suspect.source)
                    .and_modify(SourceCap::clear_blame);
            }
        }
        let are_polls = |other: &Suspect| {
            let own = sources.get(other.source);
            self.get(other.source)
                .is_some_and(|cap| cap.looks_like_polls(&own))
        };
        if self.cuts == 0 && !(floods.is_empty() && others.iter().all(are_polls)) {
            others.retain(|other| !are_polls(other));
        }
        keep_largest(&mut others, 0.7);
        floods.extend(others);
        floods
    }

    /// Reports whether a flood with far more requests than usual is held back.
    fn has_surge(&self, sources: &Sources) -> bool {
        self.iter().any(|(source, cap)| {
            cap.is_flood() && cap.is_held() && cap.has_surged(&sources.get(source))
        })
    }

    /// Reports whether a suspect stays below the load that was blamed before. It may only be polls.
    fn is_below_harm(&self, suspect: &Suspect) -> bool {
        self.get(suspect.source).is_some_and(|cap| {
            let load = if suspect.is_flood {
                suspect.load
            } else {
                suspect.load.min(cap.size())
            };
            cap.harmful().is_some_and(|harmful| load < 0.8 * harmful)
        })
    }
}

/// Returns a cap that a source with this mean `load` seldom reaches.
fn with_bursts(load: f32) -> f32 {
    load + 2.0 * load.sqrt() + 1.0
}

/// Reports whether the requests of a source take longer than the pages explain. A queue adds the
/// same `delay` to each request, but a shared CPU adds a multiple of its time, the `stretch`.
fn has_turned_costly(cap: &SourceCap, own: &SourceTraffic, delay: f32, stretch: f32) -> bool {
    let delay = delay.max(stretch * own.base.unwrap_or(0.0));
    let is_known = own.usual.sent > 0.0 && own.has_settled() && own.tolerance.late < 0.3;
    is_known && !cap.has_floor() && cap.has_responses() && cap.is_costlier(own, 2.0 * delay)
}

/// Reports whether a source is a quick page as usual, or long polls far below their usual load.
fn is_unchanged(cap: &SourceCap, own: &SourceTraffic) -> bool {
    let is_page = own.is_page() && own.usual.mean_time() < QUICK && own.is_as_quick_as_usual();
    let is_work = cap.has_responses() && !cap.is_irregular();
    let are_polls = !is_work && cap.size() < own.usual_load(0.0) / 2.0;
    !cap.is_flood() && (is_page && !own.is_surging() || are_polls)
}

/// Reports whether the requests of a source are late by themselves, while the pages are prompt.
fn is_slower(own: &SourceTraffic) -> bool {
    own.has_settled()
        && own.recent.late_share() > 0.8
        && own.recent.late > 1.5
        && own.all.backlog < 0.5
        && own.tolerance.late.max(own.usual.late_share()) < 0.3
        && own.base.is_some_and(|base| own.time() > late_after(base))
}

/// Keeps those with at least this `share` of the largest load.
fn keep_largest(suspects: &mut Vec<Suspect>, share: f32) {
    let largest = suspects
        .iter()
        .map(|suspect| suspect.load)
        .fold(0.0, f32::max);
    suspects.retain(|suspect| suspect.load >= share * largest);
}
