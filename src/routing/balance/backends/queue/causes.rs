//! Finds the clients and URL classes that make others wait under the adaptive limit.
//!
//! The mean wait in a queue is proportional to the sum of `rate * work^2` over all kinds of
//! requests (the formula of Pollaczek and Khinchine). That product is the *weight* of a kind. The
//! causes are the slowest kinds that together have most of the weight. A cap does not hide its
//! cause, because the rate includes the requests that wait for it.
//!
//! The work of a request is its response time minus the delay that all requests had at that time.
//! That is only a guess while the delay is long. But a request has left the queue once its
//! backend has responded to a later one, so the time for which it is *overtaken* is a lower bound.
//!
//! A client that differs from the other users of a URL is judged separately, so that its flood does
//! not get a page capped for everyone.
//!
//! | rule | without it, in the simulator |
//! |---|---|
//! | a client is judged apart from its URL | one client leaves the pages 35 % through ten nodes |
//! | a delayed request counts less | a flood loses its cap in a backlog, in 2 of 8 runs for good |
//! | a usual URL needs a major share | up to 23 points are lost beside a batch |
//! | and gives way to no flood of quick requests | up to 37 points are lost |
//! | a heavier cause hides no slow URL | a slowdown beside a flood leaves 10 to 50 % |
//! | a capped URL need be only a little slower | it loses its cap whenever there is a delay |
//! | overtaken time is work | a flood can hide costly requests among cheap ones |
//! | but for a URL only in a flood | a page with a few polls gets about 40 % instead of 85 |
//! | in a long delay, the heaviest are causes | 16 of 240 hard floods failed instead of 9 |
//! | [usual polls](super::usual_polls) are left out | they get no responses, and hide a flood |
//!
//! Rejected: comparing the requests in flight, as under a fixed limit. A queue in the backends
//! makes all requests long, and a node of a cluster sees too few of them. And reporting
//! URL classes to other nodes, which then confirmed each other that an honest one was slow.

use std::collections::BTreeMap;
use std::time::Duration;

use super::caps::BackendPressure;
use super::claim::{Claim, KeyIndex};
use super::presence::CausePresence;
use super::usual_polls::UsualPolls;
use crate::backends::attempt::AbandonedWork;
use crate::backends::judgement::{ClassSet, WORK_MILLIS_MIN};

/// The weight of a request falls by a factor of e in this many seconds. Each of ten nodes may see
/// a costly client only once in ten seconds.
const MEMORY: f64 = 45.0;

/// To estimate the delay of a request, responses count from this long before its end, or from its
/// start if that is earlier.
const DELAY_MEMORY: Duration = Duration::from_secs(5);

/// To find a long delay, they count for longer, because a node then gets few.
const LONG_DELAY_MEMORY: Duration = Duration::from_secs(20);

/// A request that has met a delay of this many seconds counts half for the work of its kind.
const UNCERTAIN_DELAY: f64 = 0.5;

/// The causes are enough once they have this share of the weight.
const ENOUGH_SHARE: f64 = 0.7;

/// The least share of a cause. A URL class that takes its usual time needs a major one, because
/// most sites have a slow URL that does no harm.
const SHARE_MIN: f64 = 0.02;
const MAJOR_SHARE: f64 = 0.25;

/// A cause keeps its cap until it misses those shares by this much.
const HYSTERESIS: f64 = 0.12;

/// Longer requests weigh as much as those of this many seconds, because they may be long polls.
const WORK_MAX: f64 = 3.0;

/// An overtaken request counts with at most this many seconds, because it may hang.
const OVERTAKEN_MAX: f64 = 20.0;

/// The overtaken times are averaged with this many quick requests, because one may be chance.
const CHANCE_REQUESTS: f64 = 2.0;

/// A long poll is overtaken for at least this share of its time, unlike a request in a backlog.
const POLL_OVERTAKEN_SHARE: f64 = 0.8;

/// A URL class is being held back if this many times as many requests wait as get through.
const HELD_BACK_FACTOR: f64 = 1.5;

/// A URL class is far slower than another, or than usual, by this factor.
const SLOW_URL_FACTOR: f64 = 2.0;

/// One that has a cap counts as this many times as slow.
const CAPPED_URL_MARGIN: f64 = 1.6;

/// The certainty of the work that another node reports.
const PEER_CERTAINTY: f64 = 0.25;

/// The share with which it counts as overtaken, because there may be ten nodes.
const PEER_SHARE: f64 = 0.1;

/// A client is far slower than the other users of a URL class by this factor.
const SLOW_CLIENT_FACTOR: f64 = 1.6;

/// Other nodes learn of a request that was overtaken for this many times its usual time.
const REPORTED_FACTOR: f64 = 4.0;

/// A client with fewer recent requests is not judged separately. One slow request may be chance.
const REQUESTS_MIN: f64 = 1.3;

/// A cause with fewer recent requests cannot have filled the backends.
const FLOOD_REQUESTS_MIN: f64 = 5.0;

/// A flood sends this many times as much as gets through.
const FLOOD_FACTOR: f64 = 3.0;

/// Once others have been held up at this many reviews more than not, requests of this many seconds
/// are suspect even beside a heavier cause.
const HELD_UP_REVIEWS: u32 = 10;
const SLOW_WORK: f64 = 0.7;

/// Clients would not wait for ordinary requests that need this share of their patience.
const HARMFUL_SHARE: f64 = 0.7;

/// Rates are reliable once the counts cover this many seconds.
const SPAN_MIN: f64 = 10.0;

/// The number of clients that are remembered. One that uses several URL classes counts for each.
const CLIENTS_MAX: usize = 64;

/// A request under the adaptive limit that a backend has worked on.
#[derive(Clone, Copy)]
pub(crate) struct WorkSample {
    pub(crate) took: Duration,
    /// For how long it was in flight after its backend had responded to a later request.
    pub(crate) overtaken: Duration,
    /// The time of its class before the limit.
    pub(crate) usual: Option<Duration>,
    /// False if weir has stopped waiting, so that the request may take longer.
    pub(crate) has_response: bool,
    /// True if it was sent while its backend had a backlog.
    pub(crate) was_behind_backlog: bool,
}

/// The least work of a costly request. Each of many nodes sends too few to find their cause alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CauseReport {
    /// The counter of the client, which is the same on all nodes.
    pub counter: u16,
    pub work: Duration,
}

/// The recent requests of a group. All times are in seconds, unless their names say otherwise.
#[derive(Default)]
pub(crate) struct CauseFinder {
    urls: BTreeMap<KeyIndex, UrlDemand>,
    /// By URL class and client.
    clients: BTreeMap<(KeyIndex, KeyIndex), Demand>,
    aged_micros: u64,
    polls: UsualPolls,
    /// The latest causes.
    found: BTreeMap<KeyIndex, Suspect>,
    /// True if one of those may be a flood.
    has_harmful_cause: bool,
    /// The reviews at which others were held up, minus those at which they were not.
    held_up: u32,
    /// True if they were at the last one.
    is_held_up: bool,
    presence: CausePresence,
    report: Option<CauseReport>,
    /// The time that the counts cover, which is less than [`MEMORY`] at first.
    span: f64,
}

#[derive(Default)]
struct UrlDemand {
    demand: Demand,
    usual: Option<f64>,
    /// About the least that its latest responses took.
    latest: Option<f64>,
    responded_micros: u64,
    /// The longest overtaken time since the last review, with its client.
    costliest: Option<(Duration, KeyIndex)>,
}

/// The recent requests of a client or URL class.
#[derive(Clone, Copy, Default)]
struct Demand {
    waited: f64,
    ended: f64,
    /// The sums for a weighted geometric mean of the work of those that have ended. Such a mean is
    /// hardly moved by the few that have met a sudden delay.
    work_logs: f64,
    certainty: f64,
    /// The sums for the root mean square of the times for which they were overtaken. These include
    /// the requests that other nodes have reported.
    overtaken_squares: f64,
    timed: f64,
}

/// A client or URL class that may be a cause.
#[derive(Clone, Copy)]
struct Suspect {
    kind: SuspectKind,
    work: f64,
    requests: f64,
    ended: f64,
    weight: f64,
    /// The backend time that its requests need together.
    load: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SuspectKind {
    /// Its requests are far slower than those of the other users of a URL class.
    SlowClient,
    /// It sends at least a third of the requests of a URL class. If it is the only user of the
    /// class, the whole group counts.
    BusyClient,
    /// It had no usual time before the limit.
    NewUrl,
    /// Its requests need far more than the usual time.
    SlowedUrl,
    UsualUrl,
}

impl CauseFinder {
    pub(super) fn usual_polls(&mut self) -> &mut UsualPolls {
        &mut self.polls
    }

    pub(super) fn count_waiting(&mut self, claim: &Claim, now_micros: u64) {
        self.age(now_micros);
        self.presence.note_request(claim, now_micros);
        self.add(claim, |demand| demand.waited += 1.0);
    }

    pub(crate) fn record(&mut self, claim: &Claim, sample: WorkSample, now_micros: u64) {
        self.age(now_micros);
        let took = sample.took.as_secs_f64();
        // A longer time was probably learned behind a backlog.
        let usual = sample
            .usual
            .filter(|usual| *usual < AbandonedWork::HELD_MAX);
        let usual = usual.map(|usual| usual.as_secs_f64());
        // Without another response, a delay is more likely than more work.
        let delay = self
            .delay(sample.took.max(DELAY_MEMORY), now_micros)
            .unwrap_or(took - usual.unwrap_or(took))
            .max(0.0);
        let least = usual.unwrap_or(f64::from(WORK_MILLIS_MIN) / 1000.0);
        let mut work = (took - delay).max(least.min(took));
        let url = self.urls.entry(claim.url()).or_default();
        url.usual = usual;
        if sample.has_response {
            // One prompt response shows that there is no queue, but one late one may be costly.
            url.latest = Some(took.min(took.midpoint(url.latest.unwrap_or(took))));
            url.responded_micros = now_micros;
        } else {
            work = work.max(url.demand.work().unwrap_or(0.0));
        }
        // The delay of another backend says nothing about a backlog.
        let doubt = if sample.was_behind_backlog {
            took
        } else {
            delay
        };
        let certainty = 1.0 / (1.0 + doubt / UNCERTAIN_DELAY);
        if sample.overtaken.as_secs_f64() > REPORTED_FACTOR * least {
            url.costliest = url.costliest.max(Some((sample.overtaken, claim.key())));
        }
        self.add(claim, |demand| {
            demand.ended += 1.0;
            demand.add_work(work, certainty);
            demand.add_overtaken(sample.overtaken, 1.0);
        });
    }

    /// Returns a report that the other nodes have not got yet. Its work is never an estimate, with
    /// which the nodes would confirm each other.
    pub(crate) fn take_report(&mut self) -> Option<CauseReport> {
        self.report.take()
    }

    /// Counts the work that another node has seen. It adds no request, so a client becomes a cause
    /// only by what it sends to this node.
    pub(crate) fn record_report(&mut self, report: CauseReport) {
        let Some(key) = KeyIndex::from_bits(report.counter) else {
            return;
        };
        let confirm = |demand: &mut Demand| {
            demand.add_work(report.work.as_secs_f64(), PEER_CERTAINTY);
            demand.add_overtaken(report.work, PEER_SHARE);
        };
        let uses = self.clients.iter_mut().filter(|((_, one), _)| *one == key);
        let most_used = uses.max_by(|one, other| one.1.requests().total_cmp(&other.1.requests()));
        if let Some(((url, _), own)) = most_used
            && let Some(url) = self.urls.get_mut(url)
        {
            confirm(own);
            confirm(&mut url.demand);
        }
    }

    /// Returns the causes. Classes that may be `polls` are left out if their requests take very
    /// long.
    pub(super) fn find(
        &mut self,
        polls: ClassSet,
        pressure: BackendPressure,
        has_cap: impl Fn(KeyIndex) -> bool,
        now_micros: u64,
    ) -> Vec<KeyIndex> {
        self.age(now_micros);
        let mut suspects = BTreeMap::new();
        for url in KeyIndex::urls().filter(|url| self.urls.contains_key(url)) {
            self.add_suspects(url, &has_cap, &mut suspects);
        }
        let is_poll = |&key: &KeyIndex, suspect: &mut Suspect| {
            let (rate, in_flight) = (suspect.requests / self.span, suspect.load / self.span);
            let are_new_polls = key.is_in(polls) && self.takes_very_long(key);
            are_new_polls || self.polls.are_usual(key, rate, in_flight)
        };
        let polls: Vec<_> = suspects
            .extract_if(.., is_poll)
            .map(|(key, _)| key)
            .collect();
        self.prepare_report(&suspects, &polls);
        let mut suspects = Vec::from_iter(suspects);
        suspects.sort_by(|one, other| other.1.work.total_cmp(&one.1.work));
        let total: f64 = suspects.iter().map(|(_, one)| one.weight).sum();
        let least = suspects.last().map_or(0.0, |(_, one)| one.work);
        let all = suspects.iter().map(|(_, one)| *one);
        let quickest: Vec<_> = all
            .filter(|one| one.work <= SLOW_URL_FACTOR * least)
            .collect();
        self.found.clear();
        let mut explained = 0.0;
        // The share of the remaining suspects that have no cap.
        let uncapped = suspects.iter().filter(|(key, _)| !has_cap(*key));
        let mut uncapped: f64 = uncapped.map(|(_, one)| one.weight / total).sum();
        self.has_harmful_cause = false;
        for &(key, suspect) in &suspects {
            let share = suspect.weight / total;
            let margin = if has_cap(key) {
                HYSTERESIS
            } else {
                uncapped -= share;
                0.0
            };
            let share_min = match suspect.kind {
                SuspectKind::UsualUrl | SuspectKind::BusyClient => MAJOR_SHARE - margin,
                _ => SHARE_MIN,
            };
            let is_needed = explained < ENOUGH_SHARE + margin && share > share_min;
            // Slower requests may be polls, which must not hide a flood.
            let is_harmful = suspect.is_harmful(pressure.patience);
            // Nor must a flood that is held back hide a slow URL that now fills the backends.
            let is_next =
                suspect.work > SLOW_WORK && (self.held_up >= HELD_UP_REVIEWS || has_cap(key));
            let is_hidden =
                (is_harmful || is_next) && share > (MAJOR_SHARE - margin) * (share + uncapped);
            if (is_needed || is_hidden) && suspect.can_make_room_for(&quickest, has_cap(key)) {
                self.found.insert(key, suspect);
                self.has_harmful_cause |= is_harmful && suspect.requests > FLOOD_REQUESTS_MIN;
            }
            explained += share;
        }
        // Such a delay blurs all estimates, and few clients would be served in it anyway.
        let delay = self.delay(LONG_DELAY_MEMORY, now_micros).unwrap_or(0.0);
        if pressure.is_delayed && 2.0 * delay > pressure.patience.as_secs_f64() {
            self.add_heaviest(suspects, total);
        }
        self.found.keys().copied().collect()
    }

    /// Returns the seconds that a request of a client needs, if clients are the main causes. Beside
    /// a flooded URL, they are probably honest.
    pub(super) fn flooder_work(&self, client: KeyIndex) -> Option<f32> {
        let weight = |is_client| -> f64 {
            let causes = self.found.iter();
            let causes = causes.filter(|(key, _)| key.is_client() == is_client);
            causes.map(|(_, one)| one.weight).sum()
        };
        let cause = self.found.get(&client)?;
        (client.is_client() && weight(true) > weight(false)).then_some(cause.work as f32)
    }

    /// Records which causes have requests waiting or in flight.
    pub(super) fn note_presence(&mut self, is_present: impl Fn(KeyIndex) -> bool, now_micros: u64) {
        let workers = |one: &Suspect| one.requests / self.span * one.work.min(WORK_MAX);
        let causes = self.found.iter().map(|(key, one)| (*key, workers(one)));
        let loads = causes.collect();
        if self.span > SPAN_MIN {
            self.presence.note_loads(&loads);
        }
        self.presence.review(&loads, is_present, now_micros);
    }

    /// Reports whether what has caused the overload no longer sends requests, and nothing else
    /// holds up others.
    pub(super) fn have_gone(&self) -> bool {
        let is_unusual = |key| {
            let cause = self.found.get(&key);
            cause.is_some_and(|one| {
                one.kind != SuspectKind::UsualUrl && one.requests > FLOOD_REQUESTS_MIN
            })
        };
        self.presence.have_causes_gone(is_unusual) && !self.is_held_up
    }

    /// Records whether others are held up. If they are although the windows are small, and no cause
    /// explains that, the polls may be work.
    pub(super) fn review(&mut self, is_held_up: bool, pressure: BackendPressure) {
        self.is_held_up = is_held_up;
        self.held_up = if is_held_up || pressure.is_delayed && pressure.has_small_windows {
            (self.held_up + 1).min(HELD_UP_REVIEWS * 3 / 2)
        } else {
            self.held_up.saturating_sub(1)
        };
        self.polls
            .review(is_held_up && pressure.has_small_windows && !self.has_harmful_cause);
    }

    /// Forgets the causes, but not the work of the clients and URL classes.
    pub(super) fn end_overload(&mut self) {
        self.found.clear();
        self.held_up = 0;
        self.is_held_up = false;
        self.presence = CausePresence::default();
        self.report = None;
    }

    /// Reports whether a request is from a cause that has no ordinary traffic, which would go on
    /// after the overload.
    pub(super) fn is_from_intruder(&self, claim: &Claim) -> bool {
        self.found.iter().any(|(key, cause)| {
            claim.has(*key)
                && (key.is_client() || cause.kind == SuspectKind::NewUrl)
                && cause.requests > FLOOD_REQUESTS_MIN
        })
    }

    /// Reports whether a request is from a cause that sends far more than gets through.
    pub(super) fn is_from_flood(&self, claim: &Claim) -> bool {
        let causes = [claim.key(), claim.url()].map(|key| self.found.get(&key));
        causes
            .into_iter()
            .flatten()
            .any(|cause| cause.requests > FLOOD_FACTOR * cause.ended)
    }

    /// Reports the costliest request of a suspect client since the last review, unless it is in a
    /// class of `polls`.
    fn prepare_report(&mut self, suspects: &BTreeMap<KeyIndex, Suspect>, polls: &[KeyIndex]) {
        let costly = self.urls.iter_mut().filter_map(|(url, class)| {
            let costliest = class.costliest.take();
            costliest.filter(|(_, client)| suspects.contains_key(client) && !polls.contains(url))
        });
        if let Some((work, client)) = costly.max() {
            let counter = client.to_bits();
            self.report = Some(CauseReport { counter, work });
        }
    }

    /// Adds the heaviest of the `suspects` to the causes, until those have enough of the weight.
    /// One is always left.
    fn add_heaviest(&mut self, mut suspects: Vec<(KeyIndex, Suspect)>, total: f64) {
        suspects.retain(|(key, _)| !self.found.contains_key(key));
        suspects.sort_by(|one, other| other.1.weight.total_cmp(&one.1.weight));
        suspects.pop();
        for (key, suspect) in suspects {
            let explained: f64 = self.found.values().map(|one| one.weight).sum();
            if explained > ENOUGH_SHARE * total {
                break;
            }
            self.found.insert(key, suspect);
        }
    }

    /// Reports whether the requests of a class take as long as polls, even without a backlog.
    fn takes_very_long(&self, url: KeyIndex) -> bool {
        // A flood of about that duration must not keep losing its cap.
        let is_cause = self.found.contains_key(&url);
        let margin = if is_cause { 1.5 } else { 1.0 };
        let least = margin * AbandonedWork::HELD_MAX.as_secs_f64();
        self.urls.get(&url).is_some_and(|UrlDemand { demand, .. }| {
            let is_long = demand.work().is_some_and(|work| work >= least);
            demand.certainty >= 1.0
                && is_long
                && demand.overtaken(0.5) >= POLL_OVERTAKEN_SHARE * least
        })
    }

    /// Returns the delay that responses have had `within` this time. Only the quickest class
    /// counts, because any other may have become slow by itself.
    fn delay(&self, within: Duration, now_micros: u64) -> Option<f64> {
        let is_recent = |url: &&UrlDemand| {
            Duration::from_micros(now_micros.abs_diff(url.responded_micros)) < within
        };
        let recent = self.urls.values().filter(is_recent);
        let times = recent.filter_map(|url| url.latest.zip(url.usual));
        let (took, usual) = times.min_by(|one, other| one.0.total_cmp(&other.0))?;
        Some(took - usual)
    }

    /// Adds the clients that stand out in a URL class, and the class without their requests.
    fn add_suspects(
        &self,
        url: KeyIndex,
        has_cap: impl Fn(KeyIndex) -> bool,
        suspects: &mut BTreeMap<KeyIndex, Suspect>,
    ) {
        let class = &self.urls[&url];
        let users = self.clients.range((url, KeyIndex::FIRST)..);
        let mut users: Vec<_> = users
            .take_while(|((own, _), _)| *own == url)
            .filter(|((_, client), own)| own.requests() > REQUESTS_MIN || has_cap(*client))
            .filter_map(|(&(_, client), &own)| Some((client, own, own.client_work()?)))
            .collect();
        users.sort_by(|one, other| other.2.total_cmp(&one.2));
        let (slow_count, mut rest) = class.split(users.iter().map(|(_, own, _)| *own));
        for (index, (client, own, work)) in users.into_iter().enumerate() {
            let others = rest.without(own);
            let is_busy = if others.ended >= 0.5 {
                2.0 * own.requests() >= others.requests()
            } else {
                let others = self.requests_of_others(client);
                2.0 * own.requests() >= others && others >= FLOOD_REQUESTS_MIN
            };
            // A client with quick requests too may be a proxy, whose users a cap would harm.
            let kind = if index < slow_count {
                SuspectKind::SlowClient
            } else if is_busy && !self.has_far_quicker(client, work) {
                rest = others;
                SuspectKind::BusyClient
            } else {
                continue;
            };
            let suspect = Suspect::new(kind, own, work);
            let entry = suspects.entry(client);
            entry
                .and_modify(|known| known.add(suspect))
                .or_insert(suspect);
        }
        if let Some(mut work) = class.work_of(rest) {
            // Many honest URLs have a few very slow requests, so those count only in a flood.
            let all: f64 = self.urls.values().map(|url| url.demand.requests()).sum();
            if rest.waited > HELD_BACK_FACTOR * rest.ended && 2.0 * rest.waited > all {
                work = work.max(rest.overtaken(CHANCE_REQUESTS));
            }
            let kind = match class.usual {
                None => SuspectKind::NewUrl,
                Some(usual) if work < SLOW_URL_FACTOR * usual => SuspectKind::UsualUrl,
                Some(_) => SuspectKind::SlowedUrl,
            };
            suspects.insert(url, Suspect::new(kind, rest, work));
        }
    }

    /// Returns the recent requests of the whole group, except those of this client.
    fn requests_of_others(&self, client: KeyIndex) -> f64 {
        let of_others = |(url, class): (&KeyIndex, &UrlDemand)| {
            let own = self.clients.get(&(*url, client));
            class.demand.requests() - own.map_or(0.0, |own| own.requests())
        };
        self.urls.iter().map(of_others).sum()
    }

    /// Reports whether a client also uses a URL class whose requests need far less than `work`.
    fn has_far_quicker(&self, client: KeyIndex, work: f64) -> bool {
        let urls = self.urls.keys();
        urls.filter_map(|url| self.clients.get(&(*url, client))?.work())
            .any(|other| SLOW_URL_FACTOR * other < work)
    }

    fn add(&mut self, claim: &Claim, add: impl Fn(&mut Demand)) {
        add(&mut self.urls.entry(claim.url()).or_default().demand);
        add(self.clients.entry((claim.url(), claim.key())).or_default());
    }

    /// Lets time pass, and once a second forgets all but the heaviest clients.
    fn age(&mut self, now_micros: u64) {
        let seconds = now_micros.abs_diff(self.aged_micros) as f64 / 1e6;
        if seconds < 1.0 {
            return;
        }
        self.aged_micros = now_micros;
        let kept = (-seconds / MEMORY).exp();
        self.urls.retain(|_, url| url.demand.fade(kept));
        self.span = if self.urls.is_empty() {
            1.0
        } else {
            (self.span + seconds) * kept
        };
        self.polls.suspend(now_micros);
        self.clients.retain(|_, demand| demand.fade(kept));
        if self.clients.len() <= CLIENTS_MAX {
            return;
        }
        let weight = |((url, _), own): &((KeyIndex, KeyIndex), Demand)| {
            let work = own.work().or_else(|| self.urls.get(url)?.demand.work());
            own.weight(work.unwrap_or(0.0))
        };
        let mut clients = Vec::from_iter(std::mem::take(&mut self.clients));
        clients.select_nth_unstable_by(CLIENTS_MAX, |one, other| {
            weight(other).total_cmp(&weight(one))
        });
        self.clients = clients.into_iter().take(CLIENTS_MAX).collect();
    }
}

impl UrlDemand {
    /// Returns how many of its `users` are far slower than the rest of the class, and that rest.
    /// The slowest user must come first.
    fn split(&self, users: impl Iterator<Item = Demand>) -> (usize, Demand) {
        let mut rest = self.demand;
        let mut split = (0, rest);
        for (index, own) in users.enumerate() {
            rest = rest.without(own);
            let times = own.client_work().zip(self.work_of(rest));
            let is_slower = times.is_some_and(|(own, rest)| own > SLOW_CLIENT_FACTOR * rest);
            if is_slower && rest.requests() > 0.5 {
                split = (index + 1, rest);
            }
        }
        split
    }

    /// Returns the work of a `part` of the class. The usual time counts as one more request.
    /// Otherwise a capped class would look slow while only a patient flood gets through.
    fn work_of(&self, mut part: Demand) -> Option<f64> {
        if let Some(usual) = self.usual {
            part.add_work(usual, 1.0);
        }
        part.work()
    }
}

impl Suspect {
    fn new(kind: SuspectKind, demand: Demand, work: f64) -> Suspect {
        // A busy client is blamed before its URL class.
        let is_busy = kind == SuspectKind::BusyClient;
        Suspect {
            kind,
            work: if is_busy {
                SLOW_CLIENT_FACTOR * work
            } else {
                work
            },
            requests: demand.requests(),
            ended: demand.ended,
            weight: demand.weight(work),
            load: demand.requests() * work,
        }
    }

    /// Adds the requests of the same client to another URL class.
    fn add(&mut self, other: Suspect) {
        if other.kind == SuspectKind::SlowClient {
            self.kind = other.kind;
        }
        self.work = self.work.max(other.work);
        self.requests += other.requests;
        self.ended += other.ended;
        self.weight += other.weight;
        self.load += other.load;
    }

    /// Reports whether it cannot be the ordinary traffic of clients with this `patience`.
    fn is_harmful(self, patience: Duration) -> bool {
        matches!(self.kind, SuspectKind::SlowClient | SuspectKind::NewUrl)
            || self.load / self.requests > HARMFUL_SHARE * patience.as_secs_f64()
    }

    /// Reports whether a cap would be of use to the `quickest` requests, which cannot get one. A
    /// URL class must be far slower than those. If it has not changed, it does not
    /// give way to a flood of them.
    fn can_make_room_for(self, quickest: &[Suspect], has_cap: bool) -> bool {
        // A delay blurs the estimates, so one that has a cap keeps it by a wide margin.
        let margin = if has_cap { CAPPED_URL_MARGIN } else { 1.0 };
        let quicker = quickest
            .iter()
            .filter(|other| SLOW_URL_FACTOR * other.work < margin * self.work);
        let largest_load = quicker.map(|other| other.load).reduce(f64::max);
        match self.kind {
            SuspectKind::SlowClient | SuspectKind::BusyClient => true,
            SuspectKind::NewUrl | SuspectKind::SlowedUrl => largest_load.is_some(),
            SuspectKind::UsualUrl => {
                largest_load.is_some_and(|load| load <= 2.0 * margin * self.load)
            }
        }
    }
}

impl Demand {
    /// Under a cap nearly all requests wait, and otherwise nearly all are sent.
    fn requests(self) -> f64 {
        self.waited.max(self.ended)
    }

    /// Returns the typical work of a request, if one has ended lately.
    fn work(self) -> Option<f64> {
        (self.certainty > 1e-4).then(|| (self.work_logs / self.certainty).exp())
    }

    /// Returns the work of a client. The typical one would miss costly requests among cheap ones.
    fn client_work(self) -> Option<f64> {
        Some(self.work()?.max(self.overtaken(CHANCE_REQUESTS)))
    }

    /// Returns the root mean square of the overtaken times, if there were `more` quick requests.
    fn overtaken(self, more: f64) -> f64 {
        (self.overtaken_squares / (self.timed + more))
            .max(0.0)
            .sqrt()
    }

    fn weight(self, work: f64) -> f64 {
        self.requests() * work.min(WORK_MAX).powi(2)
    }

    fn add_overtaken(&mut self, time: Duration, share: f64) {
        self.overtaken_squares += share * time.as_secs_f64().min(OVERTAKEN_MAX).powi(2);
        self.timed += share;
    }

    fn add_work(&mut self, work: f64, certainty: f64) {
        self.work_logs += certainty * work.max(0.001).ln();
        self.certainty += certainty;
    }

    fn without(self, part: Demand) -> Demand {
        Demand {
            waited: self.waited - part.waited,
            ended: self.ended - part.ended,
            work_logs: self.work_logs - part.work_logs,
            certainty: self.certainty - part.certainty,
            overtaken_squares: self.overtaken_squares - part.overtaken_squares,
            timed: self.timed - part.timed,
        }
    }

    /// Returns false once almost nothing is left.
    fn fade(&mut self, kept: f64) -> bool {
        self.waited *= kept;
        self.ended *= kept;
        self.work_logs *= kept;
        self.certainty *= kept;
        self.overtaken_squares *= kept;
        self.timed *= kept;
        self.requests() > 0.1
    }
}

#[cfg(test)]
mod tests;
