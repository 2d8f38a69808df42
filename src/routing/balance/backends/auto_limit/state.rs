//! The adaptive limit of one group. It has no lock and reads no clock. Times are in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_base::key_load::{DEMAND_COUNTS, LimitAlert, LimitReport};

use weir_state::LimitPhase;

use super::LimitStatus;
use super::cap::SourceCap;
use super::caps::SourceCaps;
use super::counts::RequestCounts;
use super::drain::{BacklogDrain, Conclusion, DRAIN_MAX, DrainStart};
use super::peers::PeerReports;
use super::requests::{FlowId, SentRequests, UrlId, late_after};
use super::slowdowns::Slowdowns;
use super::sources::{LoadSource, SourceTraffic, Sources};
use super::traffic::{CountedFlows, NodeFlows};
use super::usual::UsualTraffic;
use super::witnesses::{PageVerdict, WitnessPace, Witnesses};
use crate::backends::judgement::{ClassSet, UrlClass};
use crate::backends::queue::claim::KeyIndex;

/// The time between two reviews.
const REVIEW: f64 = 0.25;

/// Without caps, a drain starts after an outage of this length if a source stands out, and after
/// this long with lost clients in any case.
const FIRST_OUTAGE_MAX: f32 = 1.0;
const LOSSES_MAX: f32 = 60.0;

/// With caps, it starts after an outage of this length.
const OUTAGE_MAX: f32 = 4.0;

/// For this long after a limit that has helped, an outage needs no further evidence, and neither
/// does a delay of the second length.
const QUEUE_MEMORY: f64 = 120.0;
const RETURNING_DELAY: f32 = 5.0;

/// A flood gets a cap before clients are lost if the pages are delayed by this time, or if its own
/// requests take as long and any delay has lasted for [`LASTING_DELAY`].
const LONG_DELAY: f32 = 8.0;
const LASTING_DELAY: f32 = 15.0;

/// After a queue, a delay must last this long to be accepted. The times of the backlog fade slowly.
const SLOWDOWN_MIN: f32 = 5.0;

/// Waiting alone gets a client a cap only while fewer have one, so that there is room for floods.
const WAITING_CLIENTS_MAX: usize = 16;

/// A drain also starts if pages are held back, and none has been prompt for this long.
const UNCONFIRMED_MAX: f32 = 20.0;

/// A node tells the others for this long that it has begun a drain, and joins none for the second.
const DRAIN_ALERT: f64 = 2.0;
const JOIN_PAUSE: f64 = 5.0;

/// If the key is set later, the history of the group supplies what is usual for this long.
const LATE_START: f64 = 120.0;

#[derive(Default)]
pub(super) struct LimitState {
    now: f64,
    reviewed: f64,
    classes: SeenClasses,
    requests: SentRequests,
    usual: UsualTraffic,
    traffic: CountedFlows,
    peers: PeerReports,
    sources: Sources,
    slowdowns: Slowdowns,
    witnesses: Witnesses,
    caps: SourceCaps,
    drain: Option<BacklogDrain>,
    last: LastLimit,
    group: GroupTraits,
}

/// What is remembered of the current limit, or of the one before.
#[derive(Default)]
struct LastLimit {
    drain_began: f64,
    /// The delay of the pages at its start.
    delay: f32,
    /// The share of their requests that were prompt then. Under caps, many are in any case.
    spared: f32,
    /// When requests last waited for it, if it has helped or might have.
    queued: Option<f64>,
}

/// The URL classes that have had requests.
#[derive(Default)]
struct SeenClasses {
    /// The one that each counter of the queue has stood for lately.
    urls: BTreeMap<UrlClass, UrlId>,
    /// Those of them whose first request is still waiting.
    unsent: BTreeSet<UrlClass>,
    /// When the first was seen, if the history of the group was older.
    late_start: Option<f64>,
}

/// What the limit must know about the configuration of its group.
#[derive(Clone, Copy, Default)]
pub(super) struct GroupTraits {
    pub(super) has_affinity: bool,
    /// True if the queue counts requests beyond the heads of their responses.
    pub(super) has_fixed_limit: bool,
}

/// What the history of the group knows about a URL class.
#[derive(Clone, Copy)]
pub(super) struct KnownClass {
    pub(super) class: UrlClass,
    pub(super) time: Option<f32>,
    pub(super) rate: Option<f32>,
    pub(super) is_prompt: bool,
    pub(super) group: GroupTraits,
}

/// The state that a process passes to the next.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HandedLimit {
    usual: Vec<(FlowId, [u32; DEMAND_COUNTS])>,
    caps: Vec<(LoadSource, SourceCap)>,
}

impl LimitState {
    pub(super) fn send(&mut self, flow: FlowId, known: KnownClass, weight: f32) -> u64 {
        self.usual.resume(self.now);
        if self.classes.urls.is_empty() && self.usual.is_empty() && known.rate.is_some() {
            self.classes.late_start = Some(self.now);
        }
        let was_unsent = self.classes.unsent.remove(&known.class);
        if (self.classes.urls.insert(known.class, flow.url) != Some(flow.url) || was_unsent)
            && self
                .classes
                .late_start
                .is_some_and(|start| self.now < start + LATE_START)
            && let Some((rate, time)) = known.rate.zip(known.time)
        {
            let late_share = if known.is_prompt { 0.0 } else { 0.3 };
            self.usual
                .assume(flow.shared(), RequestCounts::steady(rate, time, late_share));
        }
        self.group = known.group;
        let base = self.sources.base(flow).or(known.time);
        self.requests.send(flow, weight, base, self.now)
    }

    /// Records that a client has left. Returns true if its response is worth waiting for.
    pub(super) fn abandon(&mut self, number: u64) -> bool {
        let is_learning = |own: &SourceTraffic| own.base.is_some() && !own.has_settled();
        let is_telling = self.must_report() || self.sources.all().any(is_learning);
        // A fixed limit would keep its place for as long.
        self.requests.abandon(number, self.now) && is_telling && !self.group.has_fixed_limit
    }

    pub(super) fn set_awaited(&mut self, number: u64, is_awaited: bool) {
        self.requests
            .set_awaited(number, is_awaited.then_some(self.now));
    }

    pub(super) fn end(&mut self, number: u64, took: Option<f32>) {
        self.requests.end(number, took, self.now);
    }

    pub(super) fn caps(&self) -> impl Iterator<Item = (KeyIndex, &SourceCap)> {
        self.caps
            .iter()
            .filter_map(|(source, cap)| Some((self.key(source)?, cap)))
    }

    /// Returns the sources that need far more than usual, and whose requests have lately waited.
    pub(super) fn floods(&self) -> impl Iterator<Item = KeyIndex> {
        let floods = self
            .caps()
            .filter(|(_, cap)| cap.is_flood() && cap.is_held());
        floods.map(|(key, _)| key)
    }

    /// Returns about how many requests a second this node has just sent in each URL class.
    pub(super) fn rates(&self) -> BTreeMap<UrlClass, f32> {
        let sent = self.traffic.local_requests();
        let classes = self.classes.urls.iter();
        classes
            .filter_map(|(class, url)| Some((*class, sent.get(url)? / REVIEW as f32)))
            .collect()
    }

    pub(super) fn status(&self) -> Option<LimitStatus> {
        let held = self
            .caps
            .iter()
            .filter(|(_, cap)| cap.is_held() || self.drain.is_some());
        let witnesses = self.witnesses.traffic(&self.sources);
        let usual = witnesses.filter_map(|own| own.usual.typical_time());
        self.is_active().then(|| LimitStatus {
            phase: if self.drain.is_some() {
                LimitPhase::Draining
            } else {
                LimitPhase::Limiting
            },
            size: held.map(|(_, cap)| cap.size()).sum::<f32>().ceil() as u32,
            usual: duration(usual.reduce(f32::min).unwrap_or(0.0)),
            delay: duration(self.last.delay),
            patience: None,
        })
    }

    pub(super) fn is_active(&self) -> bool {
        self.drain.is_some() || self.caps.iter().any(|(_, cap)| cap.is_held())
    }

    pub(super) fn alert(&self) -> LimitAlert {
        if self.drain.is_some() && self.now < self.last.drain_began + DRAIN_ALERT {
            LimitAlert::Drain
        } else if !self.caps.is_empty() || self.witnesses.are_suspicious() {
            LimitAlert::Trouble
        } else {
            LimitAlert::None
        }
    }

    pub(super) fn must_report(&self) -> bool {
        self.alert().max(self.peers.alert()) != LimitAlert::None
    }

    pub(super) fn take_report(&mut self, node: u64) -> LimitReport {
        self.peers.set_own(node);
        LimitReport {
            node,
            alert: self.alert(),
            flows: self.traffic.take_reports(&self.caps),
        }
    }

    pub(super) fn receive(&mut self, report: LimitReport) {
        self.peers.receive(report, self.now);
    }

    pub(super) fn hand_over(&self) -> HandedLimit {
        HandedLimit {
            usual: self
                .usual
                .per_second()
                .into_iter()
                .map(|(url, usual)| (url, usual.to_report()))
                .collect(),
            caps: self
                .caps
                .iter()
                .map(|(source, cap)| (source, *cap))
                .collect(),
        }
    }

    pub(super) fn take_over(&mut self, handed: &HandedLimit) {
        for (url, usual) in &handed.usual {
            self.usual.assume(*url, RequestCounts::from_report(*usual));
        }
        for (source, cap) in &handed.caps {
            self.caps.insert(*source, *cap);
        }
    }

    pub(super) fn turn_off(&mut self) {
        self.usual.pause(self.now);
        // The requests in flight keep their numbers. If the key returns during a flood, that must
        // not pass for usual traffic.
        *self = LimitState {
            requests: std::mem::take(&mut self.requests),
            usual: std::mem::take(&mut self.usual),
            ..LimitState::default()
        };
    }

    /// Lets time pass. Returns true if a review is due.
    pub(super) fn advance(&mut self, now: f64) -> bool {
        // The clocks of workers differ a little. A larger step means that the time was set back.
        if self.now == 0.0 || now + 2.0 < self.now {
            self.now = now;
            self.reviewed = now;
            self.last.drain_began = 0.0;
            self.peers = PeerReports::default();
        }
        self.now = self.now.max(now);
        self.now >= self.reviewed + REVIEW
    }

    /// Returns how many requests each capped client and URL class may have in flight on this node.
    pub(super) fn slots(&self, in_flight: impl Fn(KeyIndex) -> u32) -> BTreeMap<KeyIndex, u32> {
        let slots = self.caps.iter().filter_map(|(source, cap)| {
            let key = self.key(source)?;
            Some((key, self.local_slots(source, cap, in_flight(key))))
        });
        let unseen = self.unseen_classes().map(|class| (class.into(), 0));
        slots.chain(unseen).collect()
    }

    /// Looks up the `id` of each class whose first request is `waiting`.
    pub(super) fn identify(
        &mut self,
        waiting: &BTreeSet<KeyIndex>,
        id: impl Fn(UrlClass) -> UrlId,
    ) {
        let classes = self
            .unseen_classes()
            .filter(|class| waiting.contains(&(*class).into()));
        let urls: Vec<_> = classes.map(|class| (class, id(class))).collect();
        self.classes
            .unsent
            .extend(urls.iter().map(|(class, _)| class));
        self.classes.urls.extend(urls);
    }

    /// Gives their own caps to `clients` with many waiting requests. Those would otherwise all be
    /// sent when the cap of their URL class grows.
    pub(super) fn cap_clients(&mut self, clients: &[KeyIndex]) {
        // Before its first review, a new process would not recognise a proxy.
        if !self.is_active() || self.sources.all().next().is_none() {
            return;
        }
        let cap = SourceCap::new(f32::from(self.drain.is_none()), false);
        for client in clients.iter().map(|key| key.to_bits()) {
            if self.caps.clients().count() < WAITING_CLIENTS_MAX && !self.traffic.is_proxy(client) {
                self.caps.insert(LoadSource::Client(client), cap);
            }
        }
    }

    /// `waiting` has the clients and URL classes whose requests have waited for their caps.
    pub(super) fn review(&mut self, waiting: &BTreeSet<KeyIndex>) {
        let seconds = (self.now - self.reviewed) as f32;
        self.reviewed = self.now;
        self.peers.expire(self.now);
        if self.group.has_affinity {
            self.requests.find_stuck(self.now);
        }
        let local = NodeFlows {
            samples: self.requests.review(self.drain.is_some(), self.now),
            usual: self.usual.per_second(),
        };
        self.traffic
            .review(&local, &self.peers.take_flows(), &self.caps, seconds);
        self.sources = self.traffic.sources(&self.caps);
        self.slowdowns.apply(&mut self.sources, seconds);
        let waits: BTreeSet<_> = self
            .caps
            .iter()
            .map(|(source, _)| source)
            .filter(|source| self.key(*source).is_some_and(|key| waiting.contains(&key)))
            .collect();
        self.caps.advance(
            &self.sources,
            &self.witnesses,
            &self.peers,
            |source| waits.contains(&source),
            seconds,
        );
        self.witnesses.review(
            &self.sources,
            &self.caps,
            self.usual.is_mature(),
            self.group.has_affinity,
            seconds,
        );
        if let Some(drain) = self.drain.take() {
            self.continue_drain(drain, seconds);
        } else if self.needs_drain() {
            self.begin_drain();
        } else {
            self.adjust_caps();
        }
        self.learn(&local, seconds);
    }

    fn key(&self, source: LoadSource) -> Option<KeyIndex> {
        match source {
            LoadSource::Client(client) => KeyIndex::client_from_bits(client),
            LoadSource::Url(url) => {
                let known = self.classes.urls.iter().find(|(_, own)| **own == url);
                known.map(|(class, _)| (*class).into())
            }
        }
    }

    /// Returns the classes without a request on this node, if one may be a URL with a cap. They
    /// wait for a review, because each node would otherwise let one costly request pass.
    fn unseen_classes(&self) -> impl Iterator<Item = UrlClass> {
        let seen = &self.classes.urls;
        let has_unseen_cap = !seen.is_empty()
            && self
                .caps
                .iter()
                .any(|(source, _)| self.key(source).is_none());
        let classes = has_unseen_cap.then(|| ClassSet::ALL.iter());
        classes
            .into_iter()
            .flatten()
            .filter(|class| !seen.contains_key(class))
    }

    /// Returns this node's part of the slots of a source. The queue has `counted` some
    /// requests for it that do not use them: its backlog, streams, or those of heavy clients.
    fn local_slots(&self, source: LoadSource, cap: &SourceCap, counted: u32) -> u32 {
        let total = cap.slots();
        let own = self.sources.get(source);
        let mut elsewhere = own.all.in_flight - own.local.in_flight;
        let is_witness = !cap.is_flood() && self.witnesses.contains(source);
        let may_park = is_witness && source.client().is_none() && !self.may_park_work(cap, &own);
        let parked = if may_park { own.local.parked } else { 0.0 };
        let since_drain = (own.local.in_flight - own.local.backlog - parked) as u32;
        let exempt = if self.drain.is_some() {
            elsewhere -= own.all.backlog - own.local.backlog;
            counted.saturating_sub(since_drain)
        } else if self.group.has_fixed_limit {
            counted.saturating_sub(own.local.in_flight as u32)
        } else {
            // Clients must not escape the cap of a flood by becoming heavy in turn.
            let clients = self.sources.clients().filter(|client| {
                let own = self.caps.get(client.source());
                source == LoadSource::Url(client.url)
                    && (!cap.is_flood() || own.is_some_and(SourceCap::is_judged))
            });
            let mut exempt: f32 = clients.map(|client| client.local.in_flight).sum();
            // A backlog at one backend must not keep a page from the others.
            if is_witness && (own.is_page() || self.group.has_affinity) {
                exempt += own.local.backlog + parked;
                elsewhere -= own.all.backlog - own.local.backlog;
            }
            // The queue has not counted the requests from before the first cap, so their exemption
            // must not go to the new ones.
            counted.saturating_sub(since_drain).min(exempt as u32)
        };
        let free = total.saturating_sub(elsewhere.round() as u32);
        let is_slow = cap.is_suspect() && cap.request_time(&own) > 2.0;
        match self.peers.share(total, source, is_slow, self.now).min(free) {
            0 => 0,
            slots => slots.saturating_add(exempt),
        }
    }

    /// Reports whether the requests of a source may be stuck because they have turned costly.
    fn may_park_work(&self, cap: &SourceCap, own: &SourceTraffic) -> bool {
        let times = own.base.zip(own.usual.typical_time());
        let has_slowed = times.is_some_and(|(base, usual)| base > 2.0 * late_after(usual));
        self.group.has_affinity && (has_slowed || cap.is_slow_suspect())
    }

    /// Reports whether a source stands out, waits in the queue of other pages, and has this `share`
    /// of the requests in flight.
    fn has_suspect(&self, share: f32) -> bool {
        // On a young node, the requests in a queue would pass for long polls.
        let work = self
            .sources
            .all()
            .filter(|own| !own.may_be_polls() || self.usual.is_young() && !own.has_settled());
        let least = (share * work.map(|own| own.all.in_flight).sum::<f32>()).max(1.5);
        let delay = self.witnesses.delay(&self.sources);
        self.sources.iter().any(|(source, own)| {
            own.all.in_flight > least
                && own.time() > delay / 2.0
                && self.sources.stands_out(source)
                && !self.witnesses.is_only_victim(source)
        })
    }

    fn pace(&self) -> WitnessPace {
        self.witnesses
            .pace(&self.sources)
            .unwrap_or(WitnessPace::UNKNOWN)
    }

    fn needs_drain(&self) -> bool {
        let outage = self.witnesses.outage_for();
        if self.peers.alert() == LimitAlert::Drain && self.now > self.last.drain_began + JOIN_PAUSE
        {
            true
        } else if self.is_active() {
            let holds_page = self.caps.iter().any(|(source, cap)| {
                self.witnesses.contains(source) && cap.is_held() && !cap.is_flood()
            });
            outage > OUTAGE_MAX
                || holds_page
                    && self.witnesses.since_prompt() > UNCONFIRMED_MAX + self.pace().round()
        } else {
            let late_pages = self.witnesses.late_pages(&self.sources);
            let expects_queue = self.last.queued.is_some() && self.witnesses.has_late_url()
                || self.slowdowns.excludes_any(late_pages);
            outage > FIRST_OUTAGE_MAX && (expects_queue || self.has_suspect(0.2))
                || expects_queue && self.has_long_delay()
                || self.witnesses.has_growing_queue(self.group.has_affinity)
                || self.witnesses.losses_for() > LOSSES_MAX
                    && !self.witnesses.are_only_polls_late(&self.sources)
        }
    }

    /// Reports whether the pages are far behind, and none of them is served promptly.
    fn has_long_delay(&self) -> bool {
        let mut pages = self.sources.all().filter(|own| own.is_page());
        matches!(self.witnesses.verdict(), PageVerdict::Delayed(delay) if delay > RETURNING_DELAY)
            && !pages.any(|own| own.does_prompt_work() && own.recent.late_share() < 0.2)
    }

    fn begin_drain(&mut self) {
        self.last.delay = self.witnesses.delay(&self.sources);
        self.last.drain_began = self.now;
        self.requests.mark_backlog();
        let is_repeated = self.is_active();
        if is_repeated {
            self.caps.blame_slow(&self.sources, &self.witnesses);
        }
        self.witnesses
            .choose(&self.sources, &self.caps, self.last.delay);
        if !is_repeated {
            self.last.spared = self.witnesses.spared_share();
        }
        let drain = BacklogDrain::new(DrainStart {
            delay: self.last.delay,
            spared: self.last.spared,
            is_repeated,
            has_affinity: self.group.has_affinity,
        });
        self.hold(&drain);
        self.drain = Some(drain);
    }

    fn hold(&mut self, drain: &BacklogDrain) {
        drain.hold(&self.sources, &self.witnesses, &mut self.caps);
        self.caps
            .admit_served_pages(&self.sources, self.usual.is_young());
    }

    fn continue_drain(&mut self, mut drain: BacklogDrain, seconds: f32) {
        self.hold(&drain);
        match drain.review(
            &self.sources,
            &self.witnesses,
            &self.caps,
            &self.peers,
            seconds,
        ) {
            None => self.drain = Some(drain),
            Some(Conclusion::Queue) => {
                self.last.queued = Some(self.now);
                self.witnesses.admit_doubtful();
                self.open_caps(drain.proven());
                self.witnesses.start_over();
            }
            Some(Conclusion::QueueAndSlowdown(delay)) => {
                self.slowdowns
                    .accept_probes(self.witnesses.traffic(&self.sources), delay);
                self.witnesses.admit_doubtful();
                self.open_caps(BTreeSet::new());
                self.last.queued = None;
                self.begin_slowdown();
            }
            Some(Conclusion::Slowdown) => self.accept_slowdown(&drain),
        }
    }

    fn open_caps(&mut self, proven: BTreeSet<LoadSource>) {
        let is_young = self.usual.is_young();
        self.caps
            .open(&self.sources, &self.witnesses, proven, is_young);
    }

    fn accept_slowdown(&mut self, drain: &BacklogDrain) {
        let witnesses = self.witnesses.traffic(&self.sources);
        let delays =
            witnesses.map(|own| own.slower_time() - own.usual.typical_time().unwrap_or(0.0));
        let delay = drain.slowdown(delays.reduce(f32::min).unwrap_or(0.0));
        let pages = self.sources.all().filter(|own| {
            let cap = self.caps.get(own.source());
            self.witnesses.contains(own.source())
                || own.is_page() && cap.is_some_and(|cap| cap.may_have_slowed(own, delay))
        });
        self.slowdowns.accept(pages, delay);
        if let Some(single) = self.witnesses.replace_single(&self.sources, &self.caps) {
            let needed = self
                .sources
                .get(single)
                .usual_load(delay.min(1.5 * self.last.delay));
            self.open_caps(BTreeSet::new());
            self.caps
                .suspect(single, needed / 4.0, self.witnesses.traffic(&self.sources));
        } else {
            // Backends that are full too would get a backlog of minutes from a larger estimate.
            let least = drain.probe_delay().map_or(delay, |least| least.min(delay));
            self.caps.release(&self.sources, &self.witnesses, least);
        }
        self.last.queued = None;
        self.begin_slowdown();
    }

    fn begin_slowdown(&mut self) {
        self.slowdowns.apply(&mut self.sources, 0.0);
        self.requests.mark_backlog();
        self.witnesses.start_over();
    }

    fn adjust_caps(&mut self) {
        self.last.queued = self
            .last
            .queued
            .filter(|time| self.now < time + QUEUE_MEMORY);
        if self.last.queued.is_some() && self.is_active() {
            self.last.queued = Some(self.now);
        }
        self.caps.update(&self.sources, &self.peers);
        if self.usual.is_young() && !self.caps.is_empty() {
            self.caps.judge_demand(&self.sources);
        }
        self.caps.set_floors(
            &self.sources,
            &self.witnesses,
            &self.peers,
            self.usual.is_young(),
        );
        self.caps
            .protect_victims(&self.sources, self.usual.is_young());
        self.caps
            .admit_served_pages(&self.sources, self.usual.is_young());
        if self.group.has_affinity {
            self.caps.shorten_client_pauses();
        }
        // Otherwise the users leave for reasons of their own, or to get a flood cut.
        if !self.slowdowns.is_empty() || self.witnesses.verdict() != PageVerdict::Prompt {
            self.caps.shrink_slow_floods(&self.sources);
        }
        if self.caps.is_settling(self.pace(), &self.peers) {
            return self.witnesses.forget_delay();
        }
        match self.witnesses.verdict() {
            PageVerdict::Prompt => self.caps.grow(
                &self.sources,
                &self.witnesses,
                &self.peers,
                self.usual.is_young(),
            ),
            PageVerdict::Unclear => {}
            PageVerdict::Delayed(delay) => self.cut_caps(delay),
        }
    }

    /// Reports whether a `delay` of the pages justifies the first cap, without a drain.
    fn needs_cap(&self, delay: f32) -> bool {
        // Just after a start, long polls and slow URLs stand out by chance.
        let has_losses = if self.usual.is_young() {
            self.witnesses.outage_for() > 0.0
        } else {
            self.witnesses.losses_for() > 0.0
        };
        // Patient clients would let a flood build a backlog of minutes.
        let has_backlog = delay > LONG_DELAY
            || self.witnesses.delayed_for() > LASTING_DELAY
                && self
                    .sources
                    .all()
                    .any(|own| own.is_surging() && own.time() > LONG_DELAY);
        has_losses && self.has_suspect(0.2) || has_backlog && self.has_suspect(0.5)
    }

    fn cut_caps(&mut self, delay: f32) {
        if !self.is_active() {
            if !self.needs_cap(delay) {
                return;
            }
            self.last.delay = delay;
            self.last.spared = self.witnesses.spared_share();
        }
        if self.caps.cut(&self.sources, &self.witnesses, delay) {
            return;
        }
        self.caps.cap_slow_clients(&self.sources);
        // On a shared CPU or with affinity, the pages stay late until the backlog has gone.
        let has_backlog = self.now < self.last.drain_began + f64::from(DRAIN_MAX)
            && self.sources.all().any(|own| own.has_old_backlog(delay));
        let is_lasting = self.witnesses.delayed_for() >= SLOWDOWN_MIN && !has_backlog;
        if self.last.queued.is_none() || is_lasting {
            self.slowdowns
                .tolerate(self.witnesses.late_pages(&self.sources));
            self.caps.forgive();
            self.begin_slowdown();
        }
    }

    fn learn(&mut self, local: &NodeFlows, seconds: f32) {
        if !self.is_active() {
            let weight = self.witnesses.learning_weight(&self.sources);
            self.usual.learn(&local.samples, seconds, weight);
        }
        if !self.caps.is_empty() {
            self.correct_usual_times();
        }
    }

    /// Replaces the times that were learned in a queue, just after a start.
    fn correct_usual_times(&mut self) {
        for own in self.sources.all() {
            let source = own.source();
            let cap = self.caps.get(source).filter(|_| self.usual.is_young());
            let measured = cap.and_then(SourceCap::page_time);
            let time = if self.usual.is_mature() && own.is_page() {
                None
            } else if self.witnesses.contains(source) {
                let base = own.base.unwrap_or(0.0);
                // Quicker pages have enough recent responses.
                if base > 1.0 && measured.is_some_and(|time| time < 0.6 * base) {
                    cap.and_then(SourceCap::safe_page_time)
                } else {
                    own.time_far_below_usual()
                }
            } else {
                measured.filter(|time| {
                    self.drain.is_none()
                        && self
                            .witnesses
                            .admit_page(source, *time, &self.sources, &self.caps)
                })
            };
            if let Some(time) = time {
                let is_own = |flow: FlowId| match own.client {
                    Some(_) => flow.client == own.client,
                    None => {
                        flow.url == own.url
                            && !self
                                .sources
                                .clients()
                                .any(|other| other.client == flow.client)
                    }
                };
                self.usual.shorten(is_own, time);
            }
        }
    }
}

fn duration(seconds: f32) -> Duration {
    Duration::try_from_secs_f32(seconds).unwrap_or_default()
}
