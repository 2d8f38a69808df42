//! Holds back all requests that may wait in a queue, until the backends have caught up. Times are
//! in seconds.
//!
//! Each witness keeps a request in flight as a probe. If those become prompt, there was a queue.
//! If they stay late in idle backends, the backends have become slower. A slowdown may spare some
//! requests, so prompt probes count only in a row, and more are needed if many were spared before.

use std::collections::{BTreeMap, BTreeSet};

use super::cap::SourceCap;
use super::caps::SourceCaps;
use super::counts::RequestCounts;
use super::peers::PeerReports;
use super::requests::late_after;
use super::sources::{LoadSource, SourceTraffic, Sources};
use super::witnesses::{WitnessPace, Witnesses};

/// A drain ends after this time, or after the second without a response.
pub(super) const DRAIN_MAX: f32 = 180.0;
const SILENCE_MAX: f32 = 15.0;

/// If no probe has been sent for this long, the clients with caps may be the only ones.
const IDLE_MAX: f32 = 5.0;

/// The backlog counts as gone at this share, because a few requests may hang.
const BACKLOG_LEFT: f32 = 0.1;

/// Less may be left of a flood or of slow requests, because a tenth can still fill the backends.
const FLOOD_LEFT: f32 = 0.02;

/// A longer delay is accepted only from a probe that was sent after the backlog had gone.
const UNMEASURED_DELAY_MAX: f32 = 3.0;

/// The longest wait for a probe to be sent, to be judged, or to be alone in the backends. Some of
/// these waits also depend on this share of the time that the backlog has taken.
const ROUND_MAX: f32 = 10.0;
const ROUND_SHARE: f32 = 0.25;

/// Backends that finish more of their backlog than this in a second have a worker for each probe.
const TURNS_RATE_MAX: f32 = 10.0;

/// A backlog of fewer requests says little about the workers.
const SMALL_BACKLOG: f32 = 25.0;

/// A probe that is alone gets this much longer than it needs to become late.
const TURN_MARGIN: f32 = 0.5;

/// A witness without a request loses its turn after this time.
const TURN_IDLE_MAX: f32 = 2.0;

/// The turns end this long after the backends should have been empty.
const TURNS_MAX: f32 = 10.0;

/// A run of prompt probes proves a queue if a slowdown would spare it with less than this chance.
const CHANCE_MAX: f32 = 0.0025;

/// A longer run of a single witness proves it in any case.
const RUN_MAX: f32 = 8.0;

/// If over this share of the requests was spared before the drain, a short run is likely by chance.
const SPARED_MIN: f32 = 0.05;

/// What is known when a drain begins.
#[derive(Clone, Copy, Default)]
pub(super) struct DrainStart {
    /// By how much the witnesses are delayed.
    pub(super) delay: f32,
    /// The share of their requests that are prompt all the same.
    pub(super) spared: f32,
    /// True if requests already wait for the limit.
    pub(super) is_repeated: bool,
    pub(super) has_affinity: bool,
}

#[derive(Default)]
pub(super) struct BacklogDrain {
    start: DrainStart,
    age: f32,
    /// For how long a response has been awaited, and the time since a probe was last in flight.
    silence: f32,
    idle: f32,
    backlog: DrainBacklog,
    probes: DrainProbes,
    turns: ProbeTurns,
}

/// Lets one witness at a time probe. One of them may have turned costly, and on backends with a
/// single worker all probes would wait behind its own, as if in a slowdown.
#[derive(Default)]
struct ProbeTurns {
    is_needed: bool,
    records: BTreeMap<LoadSource, TurnRecord>,
    turn: ProbeTurn,
    /// For how long the witness has had the backends to itself in this turn.
    alone_for: f32,
    /// For how much of that time in a row it has awaited a response, or has had no request.
    awaited_for: f32,
    idle_for: f32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum ProbeTurn {
    #[default]
    NotBegun,
    Only(LoadSource),
    Over,
}

/// What the drain has seen of one witness.
#[derive(Clone, Copy, Default)]
struct TurnRecord {
    /// Its responses, and the sum of the silences before them.
    responses: f32,
    silences: f32,
    turns: u32,
    /// True if it was late while it had the backends to itself.
    is_late: bool,
}

/// The requests from before the drain.
#[derive(Default)]
struct DrainBacklog {
    /// True if a queue is already known, so that long polls may have turned into work.
    awaits_polls: bool,
    /// Sources that would pass for long polls if they were not piling up.
    piling: BTreeSet<LoadSource>,
    /// The most requests that each source has had in the backends, and that all have.
    largest: BTreeMap<LoadSource, f32>,
    largest_total: f32,
    left: f32,
    /// The time since one of them has ended.
    stalled_for: f32,
    /// The age of the drain when nearly all had ended, and when those of each source had.
    nearly_gone_at: Option<f32>,
    gone_at: Option<f32>,
}

/// The requests that the witnesses have sent during the drain.
#[derive(Default)]
struct DrainProbes {
    sent: f32,
    has_response: bool,
    /// The prompt ones of each witness since its last late one, and the time since the newest.
    runs: BTreeMap<LoadSource, f32>,
    since_prompt: f32,
    /// Those that were late after the backlog had gone, and their least delay.
    late_count: f32,
    least_delay: Option<f32>,
    /// A round ends with the response to a probe that was sent in it. The first begins when the
    /// backlog has gone, and `round_began` counts from then.
    rounds: u32,
    round_began: f32,
    /// The witnesses that had late ones among those.
    late: BTreeSet<LoadSource>,
}

/// What a drain has shown.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Conclusion {
    Queue,
    /// There was a queue, but this delay has remained.
    QueueAndSlowdown(f32),
    Slowdown,
}

impl BacklogDrain {
    pub(super) fn new(start: DrainStart) -> BacklogDrain {
        BacklogDrain {
            start,
            backlog: DrainBacklog {
                awaits_polls: start.is_repeated,
                ..DrainBacklog::default()
            },
            ..BacklogDrain::default()
        }
    }

    /// Returns the delay of a slowdown, given that of the `recent` responses, which include the
    /// backlog. Probes that hang show none, but the backlog has taken about as long.
    pub(super) fn slowdown(&self, recent: f32) -> f32 {
        let least = self.backlog_time();
        match self.probes.least_delay {
            Some(probes) => recent.max(least.min(2.0 * probes)).min(3.0 * probes + 0.5),
            None => recent.max(least),
        }
    }

    /// Returns the least delay of the probes that have missed the backlog.
    pub(super) fn probe_delay(&self) -> Option<f32> {
        self.probes.least_delay
    }

    /// Returns the witnesses whose last probes were prompt, so that they cannot have turned costly.
    pub(super) fn proven(&self) -> BTreeSet<LoadSource> {
        let proven = self.probes.runs.iter().filter(|(_, run)| **run > 1.5);
        proven.map(|(source, _)| *source).collect()
    }

    /// Sets the caps of all sources, including those that have appeared since the start.
    pub(super) fn hold(&self, sources: &Sources, witnesses: &Witnesses, caps: &mut SourceCaps) {
        for (source, own) in sources.iter() {
            let is_witness = witnesses.contains(source);
            let probes = if !is_witness && !caps.contains(source) && self.bypasses_queue(own) {
                continue;
            } else if self.must_wait(source) {
                0.0
            } else if is_witness {
                self.witness_slots(own, witnesses.traffic(sources))
            } else if source.client().is_some() && !own.is_page() {
                f32::from(self.idle > IDLE_MAX)
            } else {
                let is_tried = own.may_be_short() && self.backlog.gone_at.is_some();
                f32::from((own.is_page() || is_tried) && !caps.is_flood(source))
            };
            caps.hold(source, probes, sources.stands_out(source));
        }
    }

    /// Lets these `seconds` pass. Returns what the drain has shown, once it is over.
    pub(super) fn review(
        &mut self,
        sources: &Sources,
        witnesses: &Witnesses,
        caps: &SourceCaps,
        peers: &PeerReports,
        seconds: f32,
    ) -> Option<Conclusion> {
        let work = self.backlog.find_work(sources, caps);
        let has_ended = self.backlog.record(&work, seconds);
        self.order_turns(sources, witnesses);
        let probing = witnesses.traffic(sources);
        let new: RequestCounts = probing.clone().map(|own| own.all.new).sum();
        let in_flight: f32 = probing
            .clone()
            .map(|own| own.all.in_flight - own.all.backlog)
            .sum();
        // Prompt responses to others say nothing about the backlog.
        let has_response = new.responses > 0.0
            || work
                .iter()
                .any(|own| own.all.new.responses > own.all.new.prompt);
        self.age += seconds;
        if has_response {
            self.silence = 0.0;
        } else if in_flight + self.backlog.left > 0.5 {
            self.silence += seconds;
        }
        self.idle = if in_flight + new.sent > 0.0 {
            0.0
        } else {
            self.idle + seconds
        };
        // The other nodes have yet to join.
        if self.age <= 2.0 * peers.lag() {
            self.probes.sent = in_flight;
            return None;
        }
        self.probes.record(probing.clone(), in_flight, seconds);
        // Backends may work on requests that this node no longer awaits. A probe waits behind
        // those. The probe of another page will do, if the clients of the witnesses leave too soon.
        self.probes.has_response |= self.backlog.stalled_for > 0.0
            && work.iter().any(|own| {
                let new = own.all.new;
                own.all.backlog == 0.0 && new.responses > new.prompt && !own.may_be_polls()
            });
        if self.probes.has_response || self.idle > IDLE_MAX {
            self.backlog.note_end(has_ended, self.age);
        }
        let Some(pace) = witnesses.pace(sources) else {
            let is_over = self.backlog.gone_at.is_some()
                || self.silence > SILENCE_MAX
                || self.age > DRAIN_MAX;
            return is_over.then_some(Conclusion::Queue);
        };
        if let Some(gone_at) = self.backlog.gone_at {
            self.probes.record_clean(probing, self.age - gone_at, pace);
            let overdue = self.age - gone_at - ROUND_MAX - ROUND_SHARE * self.backlog_time();
            // What is left by then may hang.
            let is_stuck = overdue > 0.0 && (self.silence > ROUND_MAX || self.backlog.left > 0.5);
            if overdue > TURNS_MAX {
                self.turns.turn = ProbeTurn::Over;
            } else if !is_stuck && !self.turns.is_alone(&work) {
                self.turns.restart();
            } else if !self.probes.has_run() {
                self.turns.advance(sources, witnesses, peers.lag(), seconds);
            }
        }
        let capped = witnesses
            .traffic(sources)
            .filter_map(|own| caps.get(own.source()));
        let slots: f32 = capped.map(SourceCap::size).sum();
        // The other nodes have accepted a slowdown, and would now report slow responses as prompt.
        let are_released = peers.count() > 0.0 && in_flight > 3.0 * slots + 2.0 * peers.count();
        if are_released && self.backlog.gone_at.is_some() && !self.probes.has_run() {
            return Some(Conclusion::Slowdown);
        }
        self.conclusion(
            sources,
            self.probes.pace(witnesses.traffic(sources), pace),
            peers,
        )
    }

    /// Reports whether the probes could fill the backends. If those had room for a large backlog,
    /// they would finish it all at once, in about the time of the delay.
    fn may_have_few_workers(&self) -> bool {
        let requests = self.backlog.largest_total;
        // Some were spared by a slowdown or by an idle backend, and have lowered the mean delay.
        let has_spared = self.start.spared > SPARED_MIN && !self.start.has_affinity;
        let delays = if has_spared { 3.0 } else { 1.2 };
        let takes_long = self.age > delays * self.start.delay + 1.0;
        self.backlog.nearly_gone_at.is_none()
            && requests < TURNS_RATE_MAX * self.age
            && (takes_long || requests < SMALL_BACKLOG && !has_spared)
    }

    /// Decides whether the witnesses take turns, and which is first.
    fn order_turns(&mut self, sources: &Sources, witnesses: &Witnesses) {
        self.turns.record(witnesses.traffic(sources), self.silence);
        self.turns.is_needed |= self.may_have_few_workers();
        // With affinity, the probes also serve the idle backends while the backlog lasts.
        let may_choose = match self.backlog.gone_at {
            Some(_) => self.turns.turn == ProbeTurn::NotBegun,
            None => !self.start.has_affinity && witnesses.traffic(sources).count() > 1,
        };
        if self.turns.is_needed && may_choose {
            self.turns.choose(witnesses.traffic(sources));
        }
    }

    /// Reports whether a source must wait for the turn of another. After a long silence, the probes
    /// of that one may hang. A witness whose last probe was prompt must be able to go on.
    fn must_wait(&self, source: LoadSource) -> bool {
        self.turns.excludes(source)
            && self.silence < ROUND_MAX
            && self.probes.runs.get(&source).is_none_or(|run| *run < 0.5)
    }

    /// Reports whether so many probes in a row were prompt that a slowdown cannot have spared them.
    fn has_long_run(&self) -> bool {
        let needed = CHANCE_MAX.ln() / self.start.spared.max(f32::EPSILON).ln();
        // Each further witness adds its own run by chance.
        let others = self.probes.runs.len().saturating_sub(1) as f32;
        self.probes.run() > needed.clamp(1.5, RUN_MAX) + 3.0 * self.start.spared * others
    }

    /// Returns how long the requests from before have taken, if they have ended.
    fn backlog_time(&self) -> f32 {
        self.backlog.nearly_gone_at.unwrap_or(0.0)
    }

    /// Reports whether the delay of the probes is their own, this many `seconds` after the backlog
    /// has gone. With affinity, the first round may still wait behind parked probes.
    fn has_measured(&self, seconds: f32) -> bool {
        let (rounds, patience) = if self.start.has_affinity {
            (2, 1.5)
        } else {
            (1, 1.0)
        };
        let least_delay = self.probes.least_delay;
        self.probes.rounds >= rounds
            || self.idle > 1.0
            || least_delay.is_some_and(|delay| delay < UNMEASURED_DELAY_MAX)
            || seconds > patience * ROUND_MAX.min(ROUND_SHARE * self.backlog_time())
    }

    fn conclusion(
        &self,
        sources: &Sources,
        pace: WitnessPace,
        peers: &PeerReports,
    ) -> Option<Conclusion> {
        let DrainProbes {
            late_count,
            least_delay,
            ..
        } = self.probes;
        let judged_after = late_after(pace.time) + peers.lag();
        let has_run = self.probes.has_run();
        // The next probe may yet end a run.
        let needs_no_probe = if has_run {
            self.probes.since_prompt >= judged_after + pace.interval
        } else {
            self.turns.are_over()
        };
        let is_over = self.backlog.gone_at.is_some_and(|gone_at| {
            let waited = self.age - gone_at - judged_after;
            // Probes that were late before the backlog had gone show nothing until replaced.
            let is_judged = self.idle > 0.0 || late_count > 0.5 || has_run;
            let has_waited = late_count > 1.5
                && waited > pace.time.max(0.15 * self.backlog_time()) + 0.5
                || (is_judged || waited > ROUND_MAX)
                    && waited > judged_after + 4.0 * pace.interval + 2.0;
            has_waited && self.has_measured(self.age - gone_at) && needs_no_probe
        });
        let may_be_chance =
            self.start.spared > SPARED_MIN && late_count > 1.5 && self.turns.are_over();
        if self.has_long_run() && self.age > judged_after + 0.5
            || is_over && (has_run && !may_be_chance || late_count < 0.5)
        {
            return Some(Conclusion::Queue);
        }
        // Backends that still work off their backlog after minutes have a queue.
        if self.age > DRAIN_MAX && self.backlog.stalled_for < SILENCE_MAX && !is_over {
            return Some(Conclusion::Queue);
        }
        if is_over
            && let Some(delay) = least_delay
            // The backlog also takes long if it has requests of a slow URL.
            && delay < (0.2 * self.backlog_time()).min(self.start.delay / 3.0)
        {
            return Some(Conclusion::QueueAndSlowdown(delay));
        }
        // If other work is being done, the witnesses hang by themselves.
        let is_alive = sources
            .all()
            .any(|own| own.does_prompt_work() && !own.may_be_polls());
        let hangs = self.silence > SILENCE_MAX && (self.backlog.left < 0.5 || is_alive);
        (is_over || hangs || self.age > DRAIN_MAX).then_some(Conclusion::Slowdown)
    }

    /// Returns the probes that one of the `witnesses` may have in flight.
    fn witness_slots<'a>(
        &self,
        own: &SourceTraffic,
        witnesses: impl Iterator<Item = &'a SourceTraffic> + Clone,
    ) -> f32 {
        // Some of its probes may be long polls, or hang. They may also have turned into work.
        if own.is_often_late() && !witnesses.clone().all(SourceTraffic::is_often_late) {
            return 1.0;
        }
        let first = if own.is_often_late() { 3.0 } else { 1.0 };
        let replaced = (self.silence / SILENCE_MAX).floor();
        // The earlier ones have waited behind the backlog. More would fill a small backend.
        let clean = match self.backlog.gone_at {
            Some(_) if self.turns.are_over() => 3usize.saturating_sub(witnesses.count()) as f32,
            Some(_) if self.turns.alone_for > 0.0 => 1.0,
            _ => 0.0,
        };
        first + replaced + clean
    }

    /// Reports whether a source gets its responses too soon to be waiting in the queue.
    fn bypasses_queue(&self, own: &SourceTraffic) -> bool {
        own.recent.prompt > 1.0
            && own.recent.late_share() < own.tolerance.late + 0.2
            && own.time() < 0.6 * self.start.delay
    }
}

impl ProbeTurns {
    fn record<'a>(&mut self, witnesses: impl Iterator<Item = &'a SourceTraffic>, silence: f32) {
        for own in witnesses.filter(|own| own.all.new.responses > 0.0) {
            let record = self.records.entry(own.source()).or_default();
            record.responses += own.all.new.responses;
            record.silences += silence;
        }
    }

    /// Gives the turn to the page that seems cheapest, of those with the fewest turns. All requests
    /// take equally long in a queue, but a worker is silent only before a costly response.
    fn choose<'a>(&mut self, witnesses: impl Iterator<Item = &'a SourceTraffic>) {
        let ranks = witnesses.filter_map(|own| {
            let record = self.records.get(&own.source()).copied().unwrap_or_default();
            let is_regular = own.is_page() && !own.is_irregular();
            let doubt = if is_regular { 1.0 } else { 10.0 };
            let cost = doubt * (record.silences + 0.5) / (record.responses + 0.1);
            (!record.is_late).then_some((own.source(), record.turns, cost))
        });
        let next = ranks.min_by(|(_, turns, cost), (_, other_turns, other_cost)| {
            turns.cmp(other_turns).then(cost.total_cmp(other_cost))
        });
        // Two pages are unlikely to have turned costly at once.
        let late = self.records.values().filter(|record| record.is_late);
        self.turn = match next {
            Some((source, ..)) if late.count() < 2 => ProbeTurn::Only(source),
            _ => ProbeTurn::Over,
        };
    }

    /// Reports whether the probes of this turn are all the `work` that the backends have.
    fn is_alone(&self, work: &[&SourceTraffic]) -> bool {
        work.iter().all(|own| {
            own.all.backlog < 0.5 && (!self.excludes(own.source()) || own.all.in_flight < 0.5)
        })
    }

    /// Lets these `seconds` pass, in which the probes were alone and none was prompt. The turn ends
    /// once a probe is late that cannot have waited for another page, or if none is sent.
    fn advance(&mut self, sources: &Sources, witnesses: &Witnesses, lag: f32, seconds: f32) {
        let ProbeTurn::Only(source) = self.turn else {
            return;
        };
        let own = sources.get(source);
        let (new, has_probe) = (own.all.new, own.all.in_flight - own.all.backlog > 0.5);
        self.alone_for += seconds;
        for (time, goes_on) in [
            (&mut self.awaited_for, has_probe && new.responses == 0.0),
            (&mut self.idle_for, !has_probe && new.sent == 0.0),
        ] {
            *time = if goes_on { *time + seconds } else { 0.0 };
        }
        let judged_after = late_after(own.base.unwrap_or(0.0)) + lag;
        // Its two probes may also wait for each other now and then.
        let is_mostly_late = new.late > 0.0 && own.recent.late >= own.recent.prompt;
        let is_late = self.awaited_for > judged_after + TURN_MARGIN
            || is_mostly_late && self.alone_for > judged_after;
        if is_late || self.idle_for > TURN_IDLE_MAX {
            let record = self.records.entry(source).or_default();
            record.turns += 1;
            record.is_late = is_late;
            self.restart();
            self.choose(witnesses.traffic(sources));
        }
    }

    fn restart(&mut self) {
        self.alone_for = 0.0;
        self.awaited_for = 0.0;
        self.idle_for = 0.0;
    }

    /// Reports whether it is the turn of another source.
    fn excludes(&self, source: LoadSource) -> bool {
        matches!(self.turn, ProbeTurn::Only(witness) if witness != source)
    }

    fn are_over(&self) -> bool {
        !matches!(self.turn, ProbeTurn::Only(_))
    }
}

impl DrainBacklog {
    /// Returns the sources that are held back, apart from long polls.
    fn find_work<'a>(&mut self, sources: &'a Sources, caps: &SourceCaps) -> Vec<&'a SourceTraffic> {
        let piling = sources
            .all()
            .filter(|own| own.is_piling_up() || own.is_newly_abandoned() || !own.has_settled());
        self.piling.extend(piling.map(SourceTraffic::source));
        let is_work = |own: &&SourceTraffic| {
            let source = own.source();
            caps.contains(source)
                && (self.awaits_polls
                    || caps.is_flood(source)
                    || !own.may_be_polls()
                    || self.piling.contains(&source))
        };
        sources.all().filter(is_work).collect()
    }

    /// Returns true if the backlog of each source has gone.
    fn record(&mut self, work: &[&SourceTraffic], seconds: f32) -> bool {
        let left = work.iter().map(|own| own.all.backlog).sum();
        self.stalled_for = if left < self.left {
            0.0
        } else {
            self.stalled_for + seconds
        };
        self.left = left;
        self.largest_total = self.largest_total.max(self.left);
        let mut has_ended = true;
        for own in work {
            let largest = self.largest.entry(own.source()).or_default();
            *largest = largest.max(own.all.backlog);
            let has_polls = own.is_often_late() && own.usual.mean_time() > 1.0;
            let is_flood =
                !own.is_page() && (own.is_surging() || self.piling.contains(&own.source()));
            let is_slow = work.len() > 1 && !own.is_irregular() && own.time() > 10.0;
            let left = if is_flood || is_slow {
                FLOOD_LEFT
            } else {
                BACKLOG_LEFT
            };
            has_ended &= has_polls || own.all.backlog <= left * *largest;
        }
        has_ended
    }

    fn note_end(&mut self, has_ended: bool, age: f32) {
        if self.left <= BACKLOG_LEFT * self.largest_total {
            // A few costly requests can keep all workers busy long after the cheap ones have ended.
            let nearly_gone_at = *self.nearly_gone_at.get_or_insert(age);
            if has_ended || age > 1.5 * nearly_gone_at + 8.0 {
                self.gone_at.get_or_insert(age);
            }
        }
    }
}

impl DrainProbes {
    /// Returns the prompt probes that no late one of the same witness has followed.
    fn run(&self) -> f32 {
        self.runs.values().sum()
    }

    fn has_run(&self) -> bool {
        self.run() > 0.5
    }

    /// A single witness that stays late may have turned costly, so the slowest of the others then
    /// gets time to respond.
    fn pace<'a>(
        &self,
        witnesses: impl Iterator<Item = &'a SourceTraffic>,
        quickest: WitnessPace,
    ) -> WitnessPace {
        let others =
            witnesses.filter(|own| self.late.len() == 1 && !self.late.contains(&own.source()));
        WitnessPace {
            time: others
                .filter_map(|own| own.base)
                .fold(quickest.time, f32::max),
            ..quickest
        }
    }

    fn record<'a>(
        &mut self,
        witnesses: impl Iterator<Item = &'a SourceTraffic>,
        in_flight: f32,
        seconds: f32,
    ) {
        let mut responses = 0.0;
        self.since_prompt += seconds;
        for own in witnesses {
            let new = own.all.new;
            self.sent += new.sent;
            responses += new.responses;
            let run = self.runs.entry(own.source()).or_default();
            if new.late > 0.0 {
                *run = 0.0;
            } else if new.prompt > 0.0 {
                *run += new.prompt;
                self.since_prompt = 0.0;
            }
        }
        self.has_response |= responses > 0.0 && self.sent > in_flight + 0.5;
    }

    /// Adds the probes that were judged this many `seconds` after the backlog had gone.
    fn record_clean<'a>(
        &mut self,
        witnesses: impl Iterator<Item = &'a SourceTraffic>,
        seconds: f32,
        pace: WitnessPace,
    ) {
        // One that is late before then has waited behind the backlog.
        let is_recent = seconds > late_after(pace.time);
        for own in witnesses {
            let new = own.all.new;
            if is_recent && new.late > 0.0 {
                self.late_count += new.late;
                self.late.insert(own.source());
            }
            // Those that a slowdown has spared say nothing about its delay.
            if let Some(time) = new.typical_time().filter(|_| new.prompt == 0.0) {
                if time < seconds - self.round_began + 1.0 {
                    self.rounds += 1;
                    self.round_began = seconds;
                }
                let delay = (time - own.base.unwrap_or(0.0)).max(0.0);
                self.least_delay = Some(self.least_delay.map_or(delay, |least| least.min(delay)));
            }
        }
    }
}
