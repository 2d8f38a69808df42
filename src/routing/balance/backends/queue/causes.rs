//! Finds the clients and URL classes that make others wait under the adaptive limit.
//!
//! The mean wait in a queue is proportional to the sum of `rate * work^2` over all kinds of
//! requests (the formula of Pollaczek and Khinchine). That product is the *weight* of a kind. The
//! causes are the slowest kinds that together have most of the weight. A cap does not hide its
//! cause, because the rate includes the requests that wait for it.
//!
//! The work of a request is its response time minus the delay that all requests had at that time.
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
//! | [usual polls](super::usual_polls) are left out | they get no responses, and hide a flood |
//!
//! Rejected: comparing the requests in flight, as under a fixed limit. A queue in the backends
//! makes all requests long, and a node of a cluster sees too few of them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::claim::{Claim, KeyIndex};
use super::usual_polls::UsualPolls;
use crate::backends::attempt::AbandonedWork;
use crate::backends::judgement::{ClassSet, WORK_MILLIS_MIN};

/// The weight of a request falls by a factor of e in this many seconds. Each of ten nodes may see
/// a costly client only once in ten seconds.
const MEMORY: f64 = 45.0;

/// To estimate the delay of a request, responses count from this long before its end, or from its
/// start if that is earlier.
const DELAY_MEMORY: Duration = Duration::from_secs(5);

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

/// A URL class is far slower than another, or than usual, by this factor.
const SLOW_URL_FACTOR: f64 = 2.0;

/// A client is far slower than the other users of a URL class by this factor.
const SLOW_CLIENT_FACTOR: f64 = 1.6;

/// A client with fewer recent requests is not judged separately. One slow request may be chance.
const REQUESTS_MIN: f64 = 1.3;

/// A cause with fewer recent requests cannot have filled the backends.
const FLOOD_REQUESTS_MIN: f64 = 5.0;

/// A flood sends this many times as much as gets through.
const FLOOD_FACTOR: f64 = 3.0;

/// Once others have been held up for this many reviews, requests of this many seconds are suspect
/// even beside a heavier cause.
const HELD_UP_REVIEWS: u32 = 10;
const SLOW_WORK: f64 = 0.7;

/// Clients would not wait for ordinary requests that need this share of their patience.
const HARMFUL_SHARE: f64 = 0.7;

/// The number of clients that are remembered. One that uses several URL classes counts for each.
const CLIENTS_MAX: usize = 64;

/// A request under the adaptive limit that a backend has worked on.
#[derive(Clone, Copy)]
pub(crate) struct WorkSample {
    pub(crate) took: Duration,
    /// The time of its class before the limit.
    pub(crate) usual: Option<Duration>,
    /// False if weir has stopped waiting, so that the request may take longer.
    pub(crate) has_response: bool,
    /// True if it was sent while its backend had a backlog.
    pub(crate) was_behind_backlog: bool,
}

/// The recent requests of a group. All times are in seconds, unless their names say otherwise.
#[derive(Default)]
pub(super) struct CauseFinder {
    urls: BTreeMap<KeyIndex, UrlDemand>,
    /// By URL class and client.
    clients: BTreeMap<(KeyIndex, KeyIndex), Demand>,
    aged_micros: u64,
    polls: UsualPolls,
    /// The latest causes.
    found: BTreeMap<KeyIndex, Suspect>,
    /// True if one of those may be a flood.
    has_harmful_cause: bool,
    /// The reviews in a row at which others were held up.
    held_up: u32,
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
    /// It sends at least a third of the requests of a URL class.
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
        self.add(claim, |demand| demand.waited += 1.0);
    }

    pub(super) fn record(&mut self, claim: &Claim, sample: WorkSample, now_micros: u64) {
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
        self.add(claim, |demand| *demand = demand.with(work, certainty));
    }

    /// Returns the causes, slowest first. Classes that may be `polls` are left out if their
    /// requests take very long. The lost clients had this `patience`.
    pub(super) fn find(
        &mut self,
        polls: ClassSet,
        patience: Duration,
        has_cap: impl Fn(KeyIndex) -> bool,
        now_micros: u64,
    ) -> Vec<KeyIndex> {
        self.age(now_micros);
        let mut suspects = BTreeMap::new();
        for url in KeyIndex::urls().filter(|url| self.urls.contains_key(url)) {
            self.add_suspects(url, &has_cap, &mut suspects);
        }
        suspects.retain(|&key, suspect| {
            let (rate, in_flight) = (suspect.requests / self.span, suspect.load / self.span);
            let are_new_polls = key.is_in(polls) && self.takes_very_long(key);
            !are_new_polls && !self.polls.are_usual(key, rate, in_flight)
        });
        let mut suspects = Vec::from_iter(suspects);
        suspects.sort_by(|one, other| other.1.work.total_cmp(&one.1.work));
        let total: f64 = suspects.iter().map(|(_, one)| one.weight).sum();
        let least = suspects.last().map_or(0.0, |(_, one)| one.work);
        let all = suspects.iter().map(|(_, one)| *one);
        let quickest: Vec<_> = all
            .filter(|one| one.work <= SLOW_URL_FACTOR * least)
            .collect();
        let mut causes = Vec::new();
        self.found.clear();
        let mut explained = 0.0;
        self.has_harmful_cause = false;
        for (key, suspect) in suspects {
            let margin = if has_cap(key) { HYSTERESIS } else { 0.0 };
            let share = suspect.weight / total;
            let share_min = match suspect.kind {
                SuspectKind::UsualUrl | SuspectKind::BusyClient => MAJOR_SHARE - margin,
                _ => SHARE_MIN,
            };
            let is_needed = explained < ENOUGH_SHARE + margin && share > share_min;
            // Slower requests may be polls, which must not hide a flood.
            let is_harmful = suspect.is_harmful(patience);
            // Nor must a flood that is held back hide a slow URL that now fills the backends.
            let is_next =
                suspect.work > SLOW_WORK && (self.held_up >= HELD_UP_REVIEWS || has_cap(key));
            let is_hidden =
                (is_harmful || is_next) && share > (MAJOR_SHARE - margin) * (1.0 - explained);
            if (is_needed || is_hidden) && suspect.can_make_room_for(&quickest) {
                causes.push(key);
                self.found.insert(key, suspect);
                self.has_harmful_cause |= is_harmful && suspect.requests > FLOOD_REQUESTS_MIN;
            }
            explained += share;
        }
        causes
    }

    /// Records whether others are held up. If they are although the windows are small, and no cause
    /// explains that, the polls may be work.
    pub(super) fn review(&mut self, is_held_up: bool, has_small_windows: bool) {
        self.held_up = if is_held_up {
            self.held_up.saturating_add(1)
        } else {
            0
        };
        self.polls
            .review(is_held_up && has_small_windows && !self.has_harmful_cause);
    }

    /// Reports whether a request is from a cause that sends far more than gets through.
    pub(super) fn is_from_flood(&self, claim: &Claim) -> bool {
        let causes = [claim.key(), claim.url()].map(|key| self.found.get(&key));
        causes
            .into_iter()
            .flatten()
            .any(|cause| cause.requests > FLOOD_FACTOR * cause.ended)
    }

    /// Reports whether the requests of a class take as long as polls, even without a backlog.
    fn takes_very_long(&self, url: KeyIndex) -> bool {
        // A flood of about that duration must not keep losing its cap.
        let margin = if self.found.contains_key(&url) {
            1.5
        } else {
            1.0
        };
        let least = margin * AbandonedWork::HELD_MAX.as_secs_f64();
        self.urls.get(&url).is_some_and(|UrlDemand { demand, .. }| {
            demand.certainty >= 1.0 && demand.work().is_some_and(|work| work >= least)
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
            .filter_map(|(&(_, client), &own)| Some((client, own, own.work()?)))
            .collect();
        users.sort_by(|one, other| other.2.total_cmp(&one.2));
        let (slow_count, mut rest) = class.split(users.iter().map(|(_, own, _)| *own));
        for (index, (client, own, work)) in users.into_iter().enumerate() {
            let others = rest.without(own);
            let is_busy = 2.0 * own.requests() >= others.requests() && others.ended >= 0.5;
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
        if let Some(work) = class.work_of(rest) {
            let kind = match class.usual {
                None => SuspectKind::NewUrl,
                Some(usual) if work < SLOW_URL_FACTOR * usual => SuspectKind::UsualUrl,
                Some(_) => SuspectKind::SlowedUrl,
            };
            suspects.insert(url, Suspect::new(kind, rest, work));
        }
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
            let times = own.work().zip(self.work_of(rest));
            let is_slower = times.is_some_and(|(own, rest)| own > SLOW_CLIENT_FACTOR * rest);
            if is_slower && rest.requests() > 0.5 {
                split = (index + 1, rest);
            }
        }
        split
    }

    /// Returns the work of a `part` of the class. The usual time counts as one more request.
    /// Otherwise a capped class would look slow while only a patient flood gets through.
    fn work_of(&self, part: Demand) -> Option<f64> {
        self.usual
            .map_or(part, |usual| part.with(usual, 1.0))
            .work()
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
    /// URL class must be far slower than those. If it has not changed, it does not give way to a
    /// flood of them.
    fn can_make_room_for(self, quickest: &[Suspect]) -> bool {
        let quicker = quickest
            .iter()
            .filter(|other| SLOW_URL_FACTOR * other.work < self.work);
        let largest_load = quicker.map(|other| other.load).reduce(f64::max);
        match self.kind {
            SuspectKind::SlowClient | SuspectKind::BusyClient => true,
            SuspectKind::NewUrl | SuspectKind::SlowedUrl => largest_load.is_some(),
            SuspectKind::UsualUrl => largest_load.is_some_and(|load| load <= 2.0 * self.load),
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

    fn weight(self, work: f64) -> f64 {
        self.requests() * work.min(WORK_MAX).powi(2)
    }

    /// Adds a request that has ended.
    fn with(self, work: f64, certainty: f64) -> Demand {
        Demand {
            ended: self.ended + 1.0,
            work_logs: self.work_logs + certainty * work.max(0.001).ln(),
            certainty: self.certainty + certainty,
            ..self
        }
    }

    fn without(self, part: Demand) -> Demand {
        Demand {
            waited: self.waited - part.waited,
            ended: self.ended - part.ended,
            work_logs: self.work_logs - part.work_logs,
            certainty: self.certainty - part.certainty,
        }
    }

    /// Returns false once almost nothing is left.
    fn fade(&mut self, kept: f64) -> bool {
        self.waited *= kept;
        self.ended *= kept;
        self.work_logs *= kept;
        self.certainty *= kept;
        self.requests() > 0.1
    }
}

#[cfg(test)]
mod tests {
    use weir_config::Priority;

    use super::*;
    use crate::backends::judgement::UrlClass;

    const FILES: u64 = 0;
    const PAGES: u64 = 1;
    const SEARCH: u64 = 2;
    const POLLS: u64 = 3;
    const MILLIS: [u64; 4] = [20, 200, 1000, 4000];

    /// The requests of each second.
    #[derive(Clone, Copy)]
    struct Traffic {
        url: u64,
        /// `None` if each comes from another client.
        client: Option<u64>,
        count: u64,
        millis: u64,
    }

    fn usual(url: u64, count: u64) -> Traffic {
        Traffic {
            url,
            client: None,
            count,
            millis: MILLIS[url as usize],
        }
    }

    fn url(url: u64) -> KeyIndex {
        UrlClass::from(url).into()
    }

    fn claim(client: u64, url: u64) -> Claim {
        Claim::from_hash(client, Priority::Normal).with_class(url.into())
    }

    /// Returns the causes after 20 seconds of a site with `more` traffic, in which every request
    /// has waited for `delay` milliseconds.
    fn find(causes: &mut CauseFinder, more: &[Traffic], delay: u64) -> Vec<KeyIndex> {
        let mut others = 100..;
        for second in 100..120 {
            for kind in [usual(FILES, 10), usual(PAGES, 5)].iter().chain(more) {
                for other in others.by_ref().take(kind.count as usize) {
                    let sample = WorkSample {
                        took: Duration::from_millis(kind.millis + delay),
                        usual: Some(Duration::from_millis(MILLIS[kind.url as usize])),
                        has_response: true,
                        was_behind_backlog: false,
                    };
                    let client = kind.client.unwrap_or(100 + other % 3900);
                    causes.record(&claim(client, kind.url), sample, second * 1_000_000);
                }
            }
        }
        causes.find(
            ClassSet::default(),
            Duration::from_secs(4),
            |_| false,
            120_000_000,
        )
    }

    #[test]
    fn causes_are_the_slowest_clients_or_urls_with_most_of_the_weight() {
        let from = |client, traffic| Traffic {
            client: Some(client),
            ..traffic
        };
        let costly = Traffic {
            millis: 4000,
            ..usual(PAGES, 1)
        };
        let key = |client| claim(client, PAGES).key();
        let cases: [(&str, &[Traffic], &[KeyIndex]); 6] = [
            (
                "one client on the URL of the pages",
                &[from(7, costly)],
                &[key(7)],
            ),
            (
                "one that only sends many",
                &[from(7, usual(PAGES, 50))],
                &[key(7)],
            ),
            (
                "many clients on a slow URL",
                &[usual(SEARCH, 10)],
                &[url(SEARCH)],
            ),
            (
                "beside the users behind one address",
                &[usual(SEARCH, 10), from(7, usual(PAGES, 10))],
                &[url(SEARCH)],
            ),
            (
                "all through a proxy",
                &[
                    from(7, usual(SEARCH, 10)),
                    usual(SEARCH, 1),
                    from(7, usual(FILES, 10)),
                ],
                &[url(SEARCH)],
            ),
            (
                "a flood of the quickest URL",
                &[usual(SEARCH, 1), usual(FILES, 100)],
                &[],
            ),
        ];
        for (name, traffic, expected) in cases {
            for delay in [0, 500] {
                let found = find(&mut CauseFinder::default(), traffic, delay);
                assert_eq!(found, expected, "{name}, {delay} ms");
            }
        }
    }

    #[test]
    fn polls_are_no_cause_if_there_were_as_many_before() {
        for (before, expected) in [(10, SEARCH), (1, POLLS)] {
            let mut causes = CauseFinder::default();
            for number in 0..80 * before {
                let (took, now) = (Duration::from_secs(4), number * 1_000_000 / before);
                causes.usual_polls().record(url(POLLS), took, now);
            }
            let found = find(&mut causes, &[usual(POLLS, 10), usual(SEARCH, 10)], 0);
            assert_eq!(found, [url(expected)], "{before} a second");
        }
    }

    #[test]
    fn only_the_heaviest_clients_are_remembered() {
        let mut causes = CauseFinder::default();
        find(&mut causes, &[usual(SEARCH, 200)], 0);
        assert_eq!(causes.clients.len(), CLIENTS_MAX);
    }
}
