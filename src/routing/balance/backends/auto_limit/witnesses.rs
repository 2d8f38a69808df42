//! Judges from the pages of a group whether its backends have a queue. Times are in seconds.
//!
//! A URL class that has been late is a *witness*: unlike a static file, it is known to wait in the
//! queue. So it shows when the queue has gone, and when it returns.

use std::collections::{BTreeMap, BTreeSet};

use super::cap::SourceCap;
use super::caps::SourceCaps;
use super::counts::RequestCounts;
use super::harm::Harm;
use super::requests::late_after;
use super::sources::{LoadSource, PAGE_TIME_MAX, RECENT, SourceTraffic, Sources};
use super::startup::StartupQueue;

/// The backends have stopped responding after this long without a late response.
const SILENCE: f32 = 8.0;

/// A shorter delay causes no cut unless clients give up. Busy backends have one all day.
const HARMLESS_DELAY: f32 = 0.3;

/// A shorter one slows learning only as much as an unclear verdict does.
const SHORT_DELAY: f32 = 0.5;

#[derive(Default)]
pub(super) struct Witnesses {
    witnesses: BTreeSet<LoadSource>,
    /// Those that are only sometimes late. They become witnesses once a drain has shown a queue.
    doubtful: BTreeSet<LoadSource>,
    urls: BTreeMap<LoadSource, Harm>,
    /// That of the witnesses and the quiet pages together, as far as they are not held back.
    all: Harm,
    startup: StartupQueue,
    /// That of the pages whose lateness counts.
    verdict: PageVerdict,
    /// For how long clients have been giving up, and for how long nearly all requests were late.
    losses_for: f32,
    outage_for: f32,
    trend: DelayTrend,
    /// The time since the last prompt response to a witness, and since the newest of those
    /// requests was sent.
    since_prompt: f32,
    since_sent: f32,
    /// For how long the pages have not been delayed, or have been.
    prompt_for: f32,
    delayed_for: f32,
}

/// Tells a queue that keeps growing from a sudden delay.
#[derive(Default)]
struct DelayTrend {
    /// The time since the last late response, and since the first after a silence.
    silence: f32,
    responding_for: f32,
    /// The least number of requests in flight since then, once a sudden delay would have settled.
    level: Option<f32>,
    is_growing: bool,
}

/// What the pages show now.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum PageVerdict {
    #[default]
    Prompt,
    Unclear,
    /// The pages take longer by this time.
    Delayed(f32),
}

/// How quickly the witnesses can show a queue.
#[derive(Clone, Copy)]
pub(super) struct WitnessPace {
    /// The time of the quickest without a queue.
    pub(super) time: f32,
    /// The time between two of their requests.
    pub(super) interval: f32,
}

impl WitnessPace {
    pub(super) const UNKNOWN: WitnessPace = WitnessPace {
        time: 1.0,
        interval: 1.0,
    };

    /// Returns the time in which a witness is likely to be sent and to get its response.
    pub(super) fn round(self) -> f32 {
        self.time + 1.5 * self.interval
    }
}

impl Witnesses {
    pub(super) fn contains(&self, source: LoadSource) -> bool {
        self.witnesses.contains(&source)
    }

    pub(super) fn traffic<'a>(
        &'a self,
        sources: &'a Sources,
    ) -> impl Iterator<Item = &'a SourceTraffic> + Clone {
        sources
            .all()
            .filter(|own| self.witnesses.contains(&own.source()))
    }

    pub(super) fn late_pages<'a>(
        &'a self,
        sources: &'a Sources,
    ) -> impl Iterator<Item = &'a SourceTraffic> {
        sources.all().filter(|own| {
            self.urls
                .get(&own.source())
                .is_some_and(|harm| harm.is_late())
        })
    }

    pub(super) fn pace(&self, sources: &Sources) -> Option<WitnessPace> {
        let witnesses = self.traffic(sources);
        Some(WitnessPace {
            time: witnesses
                .clone()
                .filter_map(|own| own.base)
                .reduce(f32::min)?,
            interval: witnesses
                .map(|own| own.usual.sent)
                .sum::<f32>()
                .max(0.2)
                .recip(),
        })
    }

    /// Returns how long the slowest takes now, of those that are frequent enough to tell.
    pub(super) fn time(&self, sources: &Sources) -> Option<f32> {
        let frequent = self.traffic(sources).filter(|own| own.recent.sent > RECENT);
        frequent.map(SourceTraffic::time).reduce(f32::max)
    }

    /// Returns by how many times its usual time each page has at least become slower.
    pub(super) fn stretch(&self, sources: &Sources) -> f32 {
        let pages = self.traffic(sources).filter(|own| own.is_page());
        let factors =
            pages.filter_map(|own| Some(own.time() / own.usual.mean_time().max(own.base?)));
        factors.reduce(f32::min).unwrap_or(1.0) - 1.0
    }

    /// Returns the share of their requests that have been prompt in spite of the delay.
    pub(super) fn spared_share(&self) -> f32 {
        let harms = self.witnesses.iter().filter_map(|url| self.urls.get(url));
        let all: RequestCounts = harms.map(|harm| harm.while_delayed()).sum();
        all.prompt / (all.judged() + 1.0)
    }

    pub(super) fn verdict(&self) -> PageVerdict {
        self.verdict
    }

    /// Reports whether a URL class is the only one that is late.
    pub(super) fn is_late_alone(&self, source: LoadSource) -> bool {
        let mut late = self.urls.iter().filter(|(_, harm)| !harm.is_prompt());
        late.all(|(url, _)| source == *url)
    }

    /// Reports whether it is late alone beside other pages. Then it may only have gained long
    /// polls.
    pub(super) fn is_only_victim(&self, source: LoadSource) -> bool {
        self.urls.len() > 1
            && self.urls.get(&source).is_some_and(|harm| harm.is_delayed())
            && self.is_late_alone(source)
    }

    /// Reports whether only some requests of a page with long polls are late, beside a prompt page.
    pub(super) fn are_only_polls_late(&self, sources: &Sources) -> bool {
        let mut delayed = self.urls.iter().filter(|(_, harm)| harm.is_delayed());
        let (Some((source, harm)), None) = (delayed.next(), delayed.next()) else {
            return false;
        };
        let own = sources.get(*source);
        own.is_page_with_polls()
            && harm.serves_usual_users(own.usual.sent.min(2.0))
            && own.recent.lost < 0.75 * own.recent.sent
            && !own.is_surging()
            && sources
                .all()
                .any(|own| own.is_page() && is_clearly_prompt(own))
    }

    /// Reports whether more than single clients are late, who could have made themselves so.
    pub(super) fn has_late_url(&self) -> bool {
        let mut late = self.urls.iter().filter(|(_, harm)| harm.is_late());
        late.any(|(source, _)| source.client().is_none())
    }

    pub(super) fn prompt_for(&self) -> f32 {
        self.prompt_for
    }

    pub(super) fn since_prompt(&self) -> f32 {
        self.since_prompt
    }

    pub(super) fn since_sent(&self) -> f32 {
        self.since_sent
    }

    pub(super) fn delayed_for(&self) -> f32 {
        self.delayed_for
    }

    pub(super) fn losses_for(&self) -> f32 {
        self.losses_for
    }

    pub(super) fn outage_for(&self) -> f32 {
        self.outage_for
    }

    /// Reports whether clients give up, and the delay has kept growing. A pause or a slow database
    /// makes only one step.
    pub(super) fn has_growing_queue(&self, has_affinity: bool) -> bool {
        self.trend.is_growing && (self.outage_for > 1.0 || has_affinity && self.losses_for > 4.0)
            || self.startup.is_growing()
    }

    pub(super) fn are_suspicious(&self) -> bool {
        self.harms().any(Harm::is_suspicious) || self.startup.is_suspicious()
    }

    /// Returns how much the present requests may count for what is usual, from 0 to 1.
    pub(super) fn learning_weight(&self, sources: &Sources) -> f32 {
        if self.verdict != PageVerdict::Prompt && self.are_only_polls_late(sources) {
            return 0.5;
        }
        match self.verdict {
            PageVerdict::Prompt if self.startup.has_delay(sources) => 0.05,
            PageVerdict::Prompt => 1.0,
            PageVerdict::Unclear => 0.2,
            // A busy site would otherwise stay young for hours.
            PageVerdict::Delayed(delay) if delay < SHORT_DELAY && self.losses_for == 0.0 => 0.2,
            PageVerdict::Delayed(_) => 0.02,
        }
    }

    pub(super) fn review(
        &mut self,
        sources: &Sources,
        caps: &SourceCaps,
        is_mature: bool,
        has_affinity: bool,
        seconds: f32,
    ) {
        self.record(sources, caps, has_affinity, seconds);
        self.drop_unfit(sources, caps);
        let has_late_page = self.verdict != PageVerdict::Prompt;
        self.startup.review(
            sources,
            caps,
            is_mature,
            has_affinity,
            has_late_page,
            seconds,
        );
        let counted = self.counted(caps);
        self.verdict = self.judge(sources, caps, &counted);
        let is_delayed = matches!(self.verdict, PageVerdict::Delayed(_));
        let has_losses =
            self.all.loses_clients() || counted.iter().any(|(_, harm)| harm.loses_clients());
        // One of many URL classes has a few late requests in a row by chance.
        let has_outage =
            self.all.has_outage(3.7) || counted.iter().any(|(_, harm)| harm.has_outage(10.0));
        for (time, goes_on) in [
            (&mut self.losses_for, has_losses),
            (&mut self.outage_for, has_outage),
            (&mut self.prompt_for, !is_delayed),
            (&mut self.delayed_for, is_delayed),
        ] {
            *time = if goes_on { *time + seconds } else { 0.0 };
        }
        self.trend.review(self.verdict, sources, seconds);
        if caps.is_empty() && !is_delayed {
            self.witnesses.clear();
        }
    }

    /// Returns by how much the late pages are delayed at least.
    pub(super) fn delay(&self, sources: &Sources) -> f32 {
        let is_late = |own: &&SourceTraffic| {
            self.startup.is_late(own.source())
                || self
                    .urls
                    .get(&own.source())
                    .is_some_and(|harm| harm.is_late())
        };
        let delays = sources.all().filter(is_late).map(SourceTraffic::delay);
        delays.reduce(f32::min).unwrap_or(0.0).max(0.1)
    }

    /// Chooses the witnesses of a drain: the pages that are late by about this `delay`, or would
    /// be.
    pub(super) fn choose(&mut self, sources: &Sources, caps: &SourceCaps, delay: f32) {
        let candidates = self.candidates(sources, delay);
        // A page that is only sometimes late, or slower than the delay, has prompt responses even
        // in a slowdown.
        let is_all_late = |own: &&SourceTraffic| {
            let harm = self.urls.get(&own.source());
            own.base.is_none_or(|base| base < delay)
                && (own.recent.late_share() > 0.6
                    || harm.is_none_or(|harm| harm.has_outage(3.0) || harm.score() > 14.0))
        };
        let has_all_late = candidates.iter().any(is_all_late);
        let (mut sure, doubtful): (Vec<&SourceTraffic>, Vec<_>) = candidates
            .into_iter()
            .partition(|own| !has_all_late || is_all_late(own));
        if sure.iter().all(|own| caps.is_flood(own.source())) {
            let earlier = sources.all().filter(|own| self.contains(own.source()));
            sure.extend(earlier.filter(|own| own.is_page() && !caps.may_be_costly(own.source())));
        }
        self.witnesses = sure.into_iter().map(SourceTraffic::source).collect();
        self.doubtful = doubtful.into_iter().map(SourceTraffic::source).collect();
        // They may have turned costly, and slow pages may not have shown that yet.
        let are_clients = self
            .witnesses
            .iter()
            .all(|source| source.client().is_some());
        if are_clients || self.witnesses.len() == 1 {
            let pages = sources.all().filter(|own| {
                own.may_be_page() && (are_clients || own.is_page()) && own.time() > delay / 4.0
            });
            self.doubtful.extend(pages.map(SourceTraffic::source));
        }
        // The probes of a client would wait behind all users of its URL class.
        if are_clients {
            let doubtful = self.doubtful.iter().map(|source| sources.get(*source));
            let pages = doubtful.filter(|own| own.client.is_none() && own.is_page());
            self.witnesses.extend(pages.map(|own| own.source()));
        }
    }

    /// Adds the pages that were only sometimes late, because there was a queue.
    pub(super) fn admit_doubtful(&mut self) {
        self.witnesses.append(&mut self.doubtful);
    }

    /// Adds a URL class that responds like a page in this `time`, if the witnesses are all slow or
    /// floods, as may happen on a young node. Returns true if it was added.
    pub(super) fn admit_page(
        &mut self,
        source: LoadSource,
        time: f32,
        sources: &Sources,
        caps: &SourceCaps,
    ) -> bool {
        let is_needed = self.traffic(sources).all(|other| {
            caps.is_flood(other.source())
                || is_too_slow(other, caps)
                || other.base.is_none_or(|base| base > (1.5 * time).max(0.5))
        });
        is_needed && source.client().is_none() && self.witnesses.insert(source)
    }

    /// Takes the other pages as witnesses, if a single one has stayed late. It may be the cause,
    /// and they may be too slow to have shown its queue yet.
    pub(super) fn replace_single(
        &mut self,
        sources: &Sources,
        caps: &SourceCaps,
    ) -> Option<LoadSource> {
        // The clients of its URL class would wait for its cap.
        let pages = sources.all().filter(|own| {
            own.may_be_short() && own.usual.sent > 0.05 && !self.contains(LoadSource::Url(own.url))
        });
        let others: BTreeSet<_> = pages
            .map(SourceTraffic::source)
            .filter(|source| {
                !self.contains(*source) && caps.contains(*source) && !caps.is_flood(*source)
            })
            .collect();
        if self.witnesses.len() != 1 || others.is_empty() {
            return None;
        }
        std::mem::replace(&mut self.witnesses, others).pop_first()
    }

    /// Forgets all evidence, but not who the witnesses are.
    pub(super) fn start_over(&mut self) {
        *self = Witnesses {
            witnesses: std::mem::take(&mut self.witnesses),
            ..Witnesses::default()
        };
    }

    /// Forgets the delay, because a cut has yet to take effect. An outage goes on counting.
    pub(super) fn forget_delay(&mut self) {
        self.all.forget_delay();
        self.urls.values_mut().for_each(Harm::forget_delay);
    }

    fn judge(
        &self,
        sources: &Sources,
        caps: &SourceCaps,
        counted: &[(LoadSource, Harm)],
    ) -> PageVerdict {
        let mut harms = counted.iter().map(|(_, harm)| *harm).chain([self.all]);
        let delay = self.delay(sources);
        let mut delayed = counted.iter().filter(|(_, harm)| harm.is_delayed());
        let is_short = delay < HARMLESS_DELAY
            && delayed.all(|(source, _)| sources.get(*source).delay() < 3.0 * HARMLESS_DELAY);
        if is_short && !caps.is_empty() && self.losses_for == 0.0 {
            PageVerdict::Prompt
        } else if harms.clone().any(Harm::is_delayed) {
            PageVerdict::Delayed(delay)
        } else if harms.all(Harm::is_prompt) {
            PageVerdict::Prompt
        } else {
            PageVerdict::Unclear
        }
    }

    /// Drops floods and long polls, unless no better witness is left. A flood would confirm its own
    /// cap, and long polls none.
    fn drop_unfit(&mut self, sources: &Sources, caps: &SourceCaps) {
        // A page at its usual rate may only look like a flood, and must be able to clear itself.
        let is_flood = |source: &LoadSource| {
            let own = sources.get(*source);
            caps.get(*source)
                .is_some_and(|cap| cap.is_flood() && (!own.is_page() || cap.has_surged(&own)))
        };
        if !self.witnesses.iter().all(is_flood) {
            self.witnesses.retain(|source| !is_flood(source));
        }
        let has_page = self
            .traffic(sources)
            .any(|own| responds_like_page(own, caps) && !caps.is_flood(own.source()));
        if has_page {
            self.witnesses
                .retain(|source| !is_too_slow(&sources.get(*source), caps));
        }
    }

    /// Returns the sources that are late by about this `delay`, or the most telling of them.
    fn candidates<'a>(&self, sources: &'a Sources, delay: f32) -> Vec<&'a SourceTraffic> {
        let mut late: Vec<_> = sources
            .all()
            .filter(|own| self.may_witness(own, delay))
            .collect();
        prefer(&mut late, |own| {
            own.base.is_some_and(|base| base < PAGE_TIME_MAX)
                && (own.client.is_none() || !sources.stands_out(own.source()))
        });
        // Just after a start, long polls are late too, but most of them keep their clients.
        prefer(&mut late, SourceTraffic::is_page);
        prefer(&mut late, |own| own.is_page() || own.has_lost_clients());
        if late.is_empty() {
            let urls = sources
                .all()
                .filter(|own| own.may_be_page() && !own.is_surging());
            late.extend(urls.filter(|own| own.time() > delay / 4.0));
        }
        late
    }

    fn may_witness(&self, own: &SourceTraffic, delay: f32) -> bool {
        let harm = self.urls.get(&own.source());
        let is_quicker_than = |time: f32| own.base.is_some_and(|base| base < time);
        let is_late = harm.is_some_and(|harm| harm.is_delayed() || harm.has_outage(2.0))
            || own.recent.late_share() > 0.5 + own.tolerance.late / 2.0
            || own.recent.judged() < 0.5 && is_quicker_than(delay);
        // Just after a start, no URL class is known as a page.
        let is_unsettled = !own.has_settled() && self.urls.is_empty();
        let may_be_page = own.may_be_page() && (is_quicker_than(delay / 2.0) || is_unsettled);
        is_late && (harm.is_some() || may_be_page) || self.startup.has_victim(own, delay)
    }

    fn harms(&self) -> impl Iterator<Item = Harm> {
        self.urls.values().copied().chain([self.all])
    }

    fn record(&mut self, sources: &Sources, caps: &SourceCaps, has_affinity: bool, seconds: f32) {
        let mut before = std::mem::take(&mut self.urls);
        let mut new = RequestCounts::default();
        let mut usual = RequestCounts::default();
        self.since_prompt += seconds;
        self.since_sent += seconds;
        let has_trouble = !caps.is_empty() || self.delayed_for > 0.0;
        let prompt_time = self.prompt_time(sources).filter(|_| !caps.is_empty());
        for own in sources.all() {
            let is_witness = self.witnesses.contains(&own.source());
            // On a young node, a queue would soon make its victims look like long polls.
            let is_victim =
                has_trouble && before.get(&own.source()).is_some_and(|harm| harm.is_late());
            // A new client must not start the limit by sending slow requests and leaving.
            let is_page =
                (own.is_page() || is_victim) && !(own.client.is_some() && own.is_surging());
            if !is_witness && !is_page || own.hangs() {
                continue;
            }
            let source = own.source();
            let mut harm = before.remove(&own.source()).unwrap_or_default();
            let mut counts = own.all.new;
            // Clients also leave early for reasons of their own.
            if own.delay() < 0.25 * own.base.unwrap_or(0.0) {
                counts.late = (counts.late - counts.lost).max(0.0);
            }
            let cap = caps.get(source);
            // A queue would delay all requests, so these are new long polls on the URL of a page.
            if !has_affinity
                && cap.is_none()
                && own.is_surging()
                && harm.serves_usual_users(own.usual.sent)
            {
                counts.late = 0.0;
                counts.lost = 0.0;
            }
            if prompt_time.is_some_and(|time| is_late_by_itself(own, time)) {
                counts.prompt += counts.late;
                counts.late = 0.0;
                counts.lost = 0.0;
            }
            harm.record_spared(counts, own.is_far_behind(), seconds);
            harm.record(counts, own.tolerance, seconds);
            // A flood that has ended sends nothing that could clear its record.
            if own.all.in_flight == 0.0 && cap.is_some_and(|cap| cap.is_flood() && !cap.is_held()) {
                harm = Harm::default();
            }
            self.urls.insert(own.source(), harm);
            if harm.is_delayed() && !caps.contains(source) {
                self.witnesses.insert(own.source());
            }
            if is_witness && own.all.new.prompt > 0.0 {
                self.since_prompt = 0.0;
                let took = own.all.new.typical_time().unwrap_or(0.0);
                self.since_sent = self.since_sent.min(took + seconds);
            }
            if (is_witness || own.usual.sent < 1.0)
                && !caps.may_be_costly(source)
                && own.tolerance.late < 0.3
                && self.is_telling(source, caps)
            {
                new += counts;
                if own.is_page() {
                    usual += own.usual;
                }
            }
        }
        self.all.record(new, usual.tolerance(), seconds);
    }

    /// Returns the usual time of the quickest URL class that needs a worker, and is clearly prompt.
    fn prompt_time(&self, sources: &Sources) -> Option<f32> {
        let prompt = self.traffic(sources).filter(|own| is_clearly_prompt(own));
        prompt.filter_map(|own| own.base).reduce(f32::min)
    }

    /// A client with a cap may have made itself late, so it counts only if no URL class can.
    fn is_telling(&self, source: LoadSource, caps: &SourceCaps) -> bool {
        let is_client = |source: &LoadSource| source.client().is_some();
        !is_client(&source) || !caps.contains(source) || self.witnesses.iter().all(is_client)
    }

    /// Returns the pages whose lateness shows a queue. One that is held back may be late because it
    /// has turned costly. So only the best of those counts, and only if no other witness is left.
    fn counted(&self, caps: &SourceCaps) -> Vec<(LoadSource, Harm)> {
        let urls = self.urls.iter().map(|(url, harm)| (*url, *harm));
        let urls = urls.filter(|(url, _)| self.is_telling(*url, caps));
        let (held, mut free): (Vec<_>, Vec<_>) =
            urls.partition(|(url, _)| caps.may_be_costly(*url));
        let is_witness = |(url, _): &(LoadSource, Harm)| self.witnesses.contains(url);
        if !free.iter().any(is_witness) {
            let held = held.into_iter().filter(is_witness);
            free.extend(held.min_by(|(_, one), (_, other)| one.score().total_cmp(&other.score())));
        }
        free
    }
}

impl DelayTrend {
    fn review(&mut self, verdict: PageVerdict, sources: &Sources, seconds: f32) {
        self.silence += seconds;
        self.responding_for += seconds;
        if let PageVerdict::Delayed(delay) = verdict {
            let mut times = sources
                .iter()
                .filter(|(_, own)| !own.may_be_polls())
                .filter_map(|(_, own)| Some(own.all.new.typical_time()? - own.base.unwrap_or(0.0)));
            if times.any(|time| time > 0.5 * delay) {
                self.silence = 0.0;
            }
        }
        if self.silence > SILENCE || verdict == PageVerdict::Prompt {
            self.responding_for = 0.0;
            self.silence = f32::INFINITY;
        }
        let load = sources.work_in_flight();
        match verdict {
            PageVerdict::Prompt => self.level = None,
            PageVerdict::Delayed(delay) if self.responding_for > 0.7 * delay.min(20.0) => {
                self.level = Some(self.level.unwrap_or(load).min(1.2 * load));
            }
            PageVerdict::Delayed(_) | PageVerdict::Unclear => {}
        }
        self.is_growing = self
            .level
            .is_some_and(|level| load > 1.25 * level + level.sqrt());
    }
}

/// Reports whether a URL class needs a worker, and nearly all of its responses are prompt.
fn is_clearly_prompt(own: &SourceTraffic) -> bool {
    // Under a small cap, a slow page has few responses.
    let weight = own.base.unwrap_or(0.0).clamp(1.0, 2.0);
    own.client.is_none()
        && own.does_prompt_work()
        && own.recent.prompt * weight > 3.0
        && own.recent.late_share() < 0.1
}

/// Reports whether a queue cannot explain why a source is late, because a page that usually takes
/// `prompt_time` would then be late too. That page may have workers of its own, so this never holds
/// while most clients give up.
fn is_late_by_itself(own: &SourceTraffic, prompt_time: f32) -> bool {
    let has_polls = own.is_page_with_polls() && own.delay() > 2.0 * late_after(prompt_time);
    let is_as_quick = own.base.is_some_and(|base| prompt_time < 1.5 * base + 0.05);
    own.recent.lost < own.recent.sent / 2.0
        && (has_polls || is_as_quick && own.recent.late_share() > 0.4)
}

/// Reports whether a source usually responds like a page, or has done so under its cap.
fn responds_like_page(own: &SourceTraffic, caps: &SourceCaps) -> bool {
    own.is_page()
        || caps
            .get(own.source())
            .is_some_and(|cap| cap.page_time().is_some())
}

/// Reports whether a source with a cap takes too long to show a queue.
fn is_too_slow(own: &SourceTraffic, caps: &SourceCaps) -> bool {
    let cap = caps.get(own.source());
    cap.is_some_and(SourceCap::responds_slowly)
        && own.time() > PAGE_TIME_MAX
        && !responds_like_page(own, caps)
}

/// Keeps the `candidates` that pass a `test`, unless none does.
fn prefer(candidates: &mut Vec<&SourceTraffic>, test: impl Fn(&SourceTraffic) -> bool) {
    if candidates.iter().any(|own| test(own)) {
        candidates.retain(|own| test(own));
    }
}
