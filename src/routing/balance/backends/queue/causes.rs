//! Finds the clients and URL classes that make others wait under the adaptive limit.
//!
//! The mean wait in a queue is proportional to the sum of `rate * work^2` over all kinds of
//! requests (the formula of Pollaczek and Khinchine). That product is the *weight* of a kind, and
//! `rate * work` is its *load*. The causes are the slowest kinds that together have most of the
//! weight. A cap does not hide its cause, because the [rate](super::demand) includes the requests
//! that wait for it.
//!
//! A client that differs from the other users of a URL is judged separately, so that its flood does
//! not get a page capped for everyone.
//!
//! | rule | without it, in the simulator |
//! |---|---|
//! | a client is judged apart from its URL | one client leaves the pages 35 % through ten nodes |
//! | an occasional one also stays in it | 3 of 80 floods from 200 addresses are never contained |
//! | a delayed request counts less | a flood loses its cap in a backlog, in 2 of 8 runs for good |
//! | a usual URL needs a major share | up to 23 points are lost beside a batch |
//! | and gives way to no flood of quick requests | up to 37 points are lost |
//! | a heavier cause hides no slow URL | a slowdown beside a flood leaves 10 to 50 % |
//! | a capped URL need be only a little slower | it loses its cap whenever there is a delay |
//! | a quick, usual URL is no cause beside a heavier one | 2 of 120 hard floods relapse, not 0 |
//! | nor is the main page | it is paused in a slowdown, which costs 10 to 35 points |
//! | nor any unchanged URL beside a flood | a page of one second is paused, and gets 13 to 29 % |
//! | [`floods`] are causes | a flood of mixed requests gets slow pages paused |
//! | even before their work is known | with a hash, all pages are paused for 45 s |
//! | so is a URL that has turned costly | it refutes the limit in 8 of 70 runs |
//! | a few heavy clients stand for their URL | five clients on the main page cost 25 points |
//! | a client with most requests in flight is a cause | at shared CPUs, it gets hundreds of them |
//! | one page is always left | all are paused for polls in a slowdown, which costs 13 points |
//! | a busy client of a usual URL is no cause | a NAT router is paused for a minute in a slowdown |
//! | without a flood, a long delay is put down to the heaviest | a retry storm leaves 3 % |
//! | a client's costliest request is chance | 3 of those relapse |
//! | overtaken time is work | a flood can hide costly requests among cheap ones |
//! | but not for a URL beside a larger cause | a page with a few slow requests loses 13 points |
//! | unless others stay held up | one unlucky client hides a flood, which leaves 40 % |
//! | [usual polls](super::usual_polls) are left out | they get no responses, and hide a flood |
//!
//! Rejected: comparing the requests in flight, as under a fixed limit. A queue in the backends
//! makes all requests long. Also rejected: comparing the mean response times of the URLs, which a
//! shrinking backlog distorts; and letting a node acquit a cause whose pause has not helped, after
//! which the nodes disagree. An unchanged URL stays spared when others are held up, because those
//! are often its own clients.

mod floods;

use std::collections::BTreeMap;
use std::time::Duration;

use self::floods::{SURGE_FACTOR, is_surging, surge_factor};
use super::caps::BackendPressure;
use super::claim::{Claim, KeyIndex};
use super::demand::{Demand, DemandTable, FLOOD_REQUESTS_MIN, UrlDemand, WORK_MAX};
use super::loads::KeyLoads;
use super::presence::CausePresence;
use super::usual_polls::UsualPolls;
use crate::backends::attempt::AbandonedWork;
use crate::backends::auto_limit::PAGE_MAX;
use crate::backends::judgement::ClassSet;

/// To find a long delay, responses count for this long, because a node then gets few.
const LONG_DELAY_MEMORY: Duration = Duration::from_secs(20);

/// The causes are enough once they have this share of the weight.
const ENOUGH_SHARE: f64 = 0.7;

/// The least share of a cause. A URL class that takes its usual time needs a major one, because
/// most sites have a slow URL that does no harm.
const SHARE_MIN: f64 = 0.02;
const MAJOR_SHARE: f64 = 0.25;

/// A cause keeps its cap until it misses those shares by this much.
const HYSTERESIS: f64 = 0.12;

/// A URL class is far slower than another, or than usual, by this factor.
const SLOW_URL_FACTOR: f64 = 2.0;

/// One that has a cap counts as this many times as slow.
const CAPPED_URL_MARGIN: f64 = 1.6;

/// A client is far slower than the other users of a URL class by this factor.
const SLOW_CLIENT_FACTOR: f64 = 1.6;

/// A client with fewer recent requests is not judged separately. One slow request may be chance.
const REQUESTS_MIN: f64 = 1.3;

/// Without a surge, a flood is a cause that sends this many times as much as gets through.
const FLOOD_FACTOR: f64 = 3.0;

/// Once others have been held up at this many reviews more than not, requests of this many seconds
/// are suspect even beside a heavier cause.
const HELD_UP_REVIEWS: u32 = 10;
const SLOW_WORK: f64 = 0.7;

/// Clients would not wait for ordinary requests that need this share of their patience.
const HARMFUL_SHARE: f64 = 0.7;

type Suspects = BTreeMap<KeyIndex, Suspect>;

/// The causes of the overload of a group. Times are in seconds.
#[derive(Default)]
pub(super) struct CauseFinder {
    demand: DemandTable,
    polls: UsualPolls,
    /// The latest causes.
    found: Suspects,
    /// The latest [`floods`], and whether this overload has had any.
    floods: Suspects,
    has_had_flood: bool,
    /// The client that is a cause because it has most of the requests in flight.
    holder: Option<KeyIndex>,
    /// True if a cause cannot be ordinary traffic.
    has_harmful_cause: bool,
    /// The reviews at which others were held up, minus those at which they were not.
    held_up: u32,
    /// True if they were at the last one.
    is_held_up: bool,
    presence: CausePresence,
}

/// How the traffic of a group compares with that before its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficLevel {
    Usual,
    /// The classes of a flood, and their requests in flight.
    Flooded(ClassSet, u32),
    /// The usual rates are not known well enough, or retries could explain the increase.
    Unknown,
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
    /// Its heaviest URL class, and its requests to that.
    url: KeyIndex,
    demand: Demand,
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

    pub(super) fn demand(&mut self) -> &mut DemandTable {
        &mut self.demand
    }

    pub(super) fn count_waiting(&mut self, claim: &Claim, now_micros: u64) {
        self.polls.suspend(now_micros);
        self.presence.note_request(claim, now_micros);
        self.demand.count_waiting(claim, now_micros);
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
        self.demand.age(now_micros);
        self.polls.suspend(now_micros);
        let mut suspects = Suspects::new();
        for (url, class) in self.demand.urls().filter(|(url, _)| url.class().is_some()) {
            // A proxy may be the only user of a class of polls.
            let whole = class.work_of(class.demand());
            let whole =
                whole.map(|work| Suspect::new(SuspectKind::UsualUrl, url, class.demand(), work));
            let is_slow = class.usual() > Some(SLOW_WORK);
            if !(is_slow && whole.is_some_and(|whole| self.is_poll(url, whole, polls))) {
                self.add_suspects(url, class, &has_cap, &mut suspects);
            }
        }
        let clients = suspects.keys().copied().filter(|key| key.is_client());
        self.demand.set_separate(clients.collect());
        suspects.retain(|key, suspect| !self.is_poll(*key, *suspect, polls));
        let are_others_late = self.held_up > 0 || pressure.is_late || pressure.is_delayed;
        self.count_costly_requests(&mut suspects, |url| are_others_late || has_cap(url));
        self.found.clear();
        self.add_slowest(&suspects, pressure.patience, &has_cap);
        // The requests of occasional clients count for their URL classes too.
        suspects.retain(|key, one| !key.is_client() || one.requests > FLOOD_REQUESTS_MIN);
        self.blame_floods(&suspects, now_micros);
        // Such a delay blurs all estimates, and few clients would be served in it anyway.
        let delay = self.demand.delay(LONG_DELAY_MEMORY, now_micros);
        let is_long = delay.is_some_and(|delay| 2.0 * delay > pressure.patience.as_secs_f64());
        let has_flood = self.floods.values().any(|one| !one.demand.has_stopped());
        if pressure.is_delayed && is_long && !has_flood {
            let heaviest = largest(&suspects, |one| one.weight);
            let heaviest = heaviest.filter(|(key, _)| self.leaves_others(*key, &suspects));
            self.found.extend(heaviest);
        }
        self.leave_one_page(&suspects);
        self.causes()
    }

    /// Adds the client with most requests in flight to the causes, if no flood is known. Other
    /// rules wait for its costly requests to end, by when a shared CPU may have hundreds of them.
    pub(super) fn find_holder(&mut self, loads: &KeyLoads, pressure: BackendPressure) {
        let holder = floods::holder(&self.demand, loads, pressure.backends);
        let holder = holder.filter(|(_, one)| {
            let is_suspect = pressure.harms_clients() || one.requests > FLOOD_FACTOR * one.ended;
            is_suspect && self.floods.is_empty()
        });
        self.holder = holder.map(|(client, _)| client);
        if let Some((client, suspect)) = holder {
            self.found.entry(client).or_insert(suspect);
        }
    }

    pub(super) fn holder(&self) -> Option<KeyIndex> {
        self.holder
    }

    pub(super) fn is_flood(&self, key: KeyIndex) -> bool {
        self.floods.contains_key(&key)
    }

    /// Returns the latest causes.
    pub(super) fn causes(&self) -> Vec<KeyIndex> {
        self.found.keys().copied().collect()
    }

    /// Returns about how many nodes the requests come through.
    pub(super) fn nodes(&self) -> f64 {
        self.demand.nodes()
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
        let workers = |one: &Suspect| one.requests / self.demand.span() * one.work.min(WORK_MAX);
        let causes = self.found.iter().map(|(key, one)| (*key, workers(one)));
        let loads = causes.collect();
        if self.demand.has_reliable_rates() {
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
                // The requests of some customers may hang, with or without an overload.
                let may_hang = one.load / one.requests > AbandonedWork::HELD_MAX.as_secs_f64();
                one.kind != SuspectKind::UsualUrl && self.has_many_requests(one) && !may_hang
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
        let is_unexplained = self.held_up > 0 && !self.has_harmful_cause;
        // Windows grow for a moment whenever a long request ends, which must not lessen the doubt.
        if pressure.has_small_windows || !is_unexplained {
            self.polls.review(is_unexplained);
        }
    }

    /// Forgets the causes, but not the work of the clients and URL classes.
    pub(super) fn end_overload(&mut self) {
        self.found.clear();
        self.floods.clear();
        self.has_had_flood = false;
        self.held_up = 0;
        self.is_held_up = false;
        self.presence = CausePresence::default();
        self.demand.set_separate(Vec::new());
    }

    /// Compares the traffic with that before the limit. A single node drains without looking for
    /// causes, so the surge of a major class counts by itself.
    pub(super) fn traffic(&self, in_flight: impl Fn(KeyIndex) -> u32) -> TrafficLevel {
        let urls = self.demand.urls().map(|(url, class)| (url, class.demand()));
        let all: f64 = urls.clone().map(|(_, own)| own.requests()).sum();
        let mut flooded = Vec::new();
        let mut is_usual = all > FLOOD_REQUESTS_MIN;
        for (url, own) in urls.filter(|(_, own)| own.is_frequent()) {
            let is_major = own.requests() > MAJOR_SHARE * all;
            is_usual &= self.demand.surge(url, own).is_some_and(|surge| {
                surge.end < SURGE_FACTOR || !is_major || self.demand.is_waning(own)
            });
            if is_major
                && !self.demand.is_waning(own)
                && is_surging(&self.demand, url, own, SURGE_FACTOR)
            {
                flooded.push(url);
            }
        }
        for (key, cause) in &self.found {
            // No surge shows a URL that has turned costly, or one whose usual rate is unknown.
            let is_unusual = cause.has_slowed(&self.demand)
                || self.demand.surge(cause.url, cause.demand).is_none();
            let is_flood = self.floods.contains_key(key)
                || is_unusual && cause.requests > FLOOD_FACTOR * cause.ended;
            if is_flood && (self.presence.is_present(*key) || !cause.demand.has_stopped()) {
                flooded.push(cause.url);
            }
        }
        if !flooded.is_empty() {
            let classes: ClassSet = flooded.into_iter().filter_map(KeyIndex::class).collect();
            let held = classes.iter().map(|class| in_flight(class.into())).sum();
            TrafficLevel::Flooded(classes, held)
        } else if is_usual {
            TrafficLevel::Usual
        } else {
            TrafficLevel::Unknown
        }
    }

    fn has_many_requests(&self, suspect: &Suspect) -> bool {
        suspect.requests > FLOOD_REQUESTS_MIN * self.demand.nodes()
    }

    /// Reports whether a class consists of long polls: as many as before the overload, or very long
    /// requests in a class that may be `polls`.
    fn is_poll(&self, url: KeyIndex, suspect: Suspect, polls: ClassSet) -> bool {
        let Some(class) = self.demand.url(url) else {
            return false;
        };
        // A flood of about that duration must not keep losing its cap.
        let is_cause = self.found.contains_key(&url);
        let margin = if is_cause { 1.5 } else { 1.0 };
        let least = margin * AbandonedWork::HELD_MAX.as_secs_f64();
        if url.is_in(polls) && class.demand().takes_at_least(least) {
            return true;
        }
        // The beginning of a flood can look like polls, and so would the flood once it slows down.
        let span = self.demand.span();
        let rate = (suspect.requests / span).max(class.peak_rate() / 2.0);
        let share = class.local_share();
        self.polls
            .are_usual(url, share * rate, share * suspect.load / span)
            && !is_surging(&self.demand, url, suspect.demand, SURGE_FACTOR)
    }

    /// Lets the few costly requests of a URL class count, if it `is_suspected`. Many honest classes
    /// have some, so a cause with a larger load excuses them, unless others stay held up.
    fn count_costly_requests(
        &self,
        suspects: &mut Suspects,
        is_suspected: impl Fn(KeyIndex) -> bool,
    ) {
        let largest = largest(suspects, |one| one.load).map(|(key, _)| key);
        let cause = largest.filter(|key| self.found.contains_key(key));
        let cause = cause.filter(|_| self.held_up < HELD_UP_REVIEWS);
        for (&key, suspect) in suspects {
            if !key.is_client() && is_suspected(key) && cause.is_none_or(|cause| cause == key) {
                suspect.work = suspect.work.max(suspect.demand.overtaken_rms());
                suspect.weight = suspect.demand.weight(suspect.work);
            }
        }
    }

    /// Adds the slowest `suspects` to the causes, until those have enough of the weight.
    fn add_slowest(
        &mut self,
        suspects: &Suspects,
        patience: Duration,
        has_cap: impl Fn(KeyIndex) -> bool,
    ) {
        let mut suspects: Vec<_> = suspects.iter().map(|(key, one)| (*key, *one)).collect();
        suspects.sort_by(|one, other| other.1.work.total_cmp(&one.1.work));
        let all = suspects.iter().map(|(_, one)| *one);
        let total: f64 = all.clone().map(|one| one.weight).sum();
        let requests: f64 = all.clone().map(|one| one.requests).sum();
        let heaviest = all.clone().map(|one| one.weight).fold(0.0, f64::max);
        let least = suspects.last().map_or(0.0, |(_, one)| one.work);
        let quickest: Vec<_> = all
            .filter(|one| one.work <= SLOW_URL_FACTOR * least)
            .collect();
        let mut explained = 0.0;
        // The share of the remaining suspects that have no cap.
        let uncapped = suspects.iter().filter(|(key, _)| !has_cap(*key));
        let mut uncapped: f64 = uncapped.map(|(_, one)| one.weight / total).sum();
        self.has_harmful_cause = false;
        for (key, suspect) in suspects {
            let share = suspect.weight / total;
            let margin = if has_cap(key) {
                HYSTERESIS
            } else {
                uncapped -= share;
                0.0
            };
            // An ordinary page is more likely a victim of the heavier one.
            let is_minor = suspect.kind == SuspectKind::UsualUrl && suspect.weight < heaviest;
            // And a cap on the main page would cost more requests than it saves.
            let is_main =
                2.0 * suspect.requests > requests && self.may_have_usual_rate(key, suspect);
            let is_victim = suspect.work < SLOW_WORK && (is_minor || is_main);
            let share_min = match suspect.kind {
                SuspectKind::UsualUrl | SuspectKind::BusyClient => MAJOR_SHARE - margin,
                _ => SHARE_MIN,
            };
            let is_needed = explained < ENOUGH_SHARE + margin && share > share_min && !is_victim;
            // Slower requests may be polls, which must not hide a flood.
            let is_harmful = suspect.is_harmful(patience);
            // Nor must a flood that is held back hide a slow URL that now fills the backends.
            let is_next =
                suspect.work > SLOW_WORK && (self.held_up >= HELD_UP_REVIEWS || has_cap(key));
            let is_hidden =
                (is_harmful || is_next) && share > (MAJOR_SHARE - margin) * (share + uncapped);
            if (is_needed || is_hidden) && suspect.can_make_room_for(&quickest, has_cap(key)) {
                self.found.insert(key, suspect);
                self.has_harmful_cause |= is_harmful && self.has_many_requests(&suspect);
            }
            explained += share;
        }
    }

    /// Makes the floods causes. Spares the URL classes that have not changed, because the backends
    /// had coped with them.
    fn blame_floods(&mut self, suspects: &Suspects, now_micros: u64) {
        self.floods = floods::find(&self.demand, suspects, &self.floods, now_micros);
        self.has_had_flood |= !self.floods.is_empty();
        for (&url, &class) in suspects {
            if self.has_had_flood
                && !class.has_slowed(&self.demand)
                && self.may_have_usual_rate(url, class)
            {
                self.found.remove(&url);
            }
        }
        self.found.extend(&self.floods);
    }

    /// Reports whether a suspect is a URL class whose usual rate is known, and that is not surging.
    fn may_have_usual_rate(&self, key: KeyIndex, suspect: Suspect) -> bool {
        self.demand.surge(key, suspect.demand).is_some()
            && !is_surging(&self.demand, key, suspect.demand, surge_factor(suspect))
    }

    /// Reports whether other requests would still be sent if this `key` became a cause. Otherwise
    /// its cap would help nobody, and no response could show that a delay has ended.
    fn leaves_others(&self, key: KeyIndex, suspects: &Suspects) -> bool {
        let mut others = suspects.iter().filter(|(other, _)| **other != key);
        others.any(|(other, one)| {
            !other.is_client()
                && !self.found.contains_key(other)
                && one.requests > FLOOD_REQUESTS_MIN
        })
    }

    /// Spares the quickest page if all are causes, so that its responses show when a delay ends.
    fn leave_one_page(&mut self, suspects: &Suspects) {
        let is_page = |url: &UrlDemand| url.usual() < Some(PAGE_MAX.as_secs_f64());
        let pages = suspects.iter().filter(|(url, one)| {
            self.demand.url(**url).is_some_and(is_page) && one.requests >= 1.0
        });
        if pages.clone().all(|(url, _)| self.found.contains_key(url))
            && let Some((url, _)) = pages.min_by(|one, other| one.1.work.total_cmp(&other.1.work))
        {
            self.found.remove(url);
        }
    }

    /// Adds the clients that stand out in a URL class, and the class without their requests.
    fn add_suspects(
        &self,
        url: KeyIndex,
        class: &UrlDemand,
        has_cap: impl Fn(KeyIndex) -> bool,
        suspects: &mut Suspects,
    ) {
        let mut users: Vec<_> = (self.demand.users(url))
            .filter(|(client, own)| own.requests() > REQUESTS_MIN || has_cap(*client))
            .filter_map(|(client, own)| {
                // The queue may not have let any request of a flood through yet.
                let assumed = own.is_frequent().then(|| class.work_of(class.demand()));
                Some((client, own, own.weighty_work().or(assumed.flatten())?))
            })
            .collect();
        users.sort_by(|one, other| other.2.total_cmp(&one.2));
        let slow_count = count_slow(class, &users);
        // A busy client of such a class was there before, as a NAT router would be.
        let surge = self.demand.surge(url, class.demand());
        let is_usual = surge.is_some_and(|surge| surge.end < SURGE_FACTOR);
        let mut rest = class.demand();
        // Caps on occasional clients hardly relieve a URL that many addresses flood.
        for (_, own, _) in users[..slow_count].iter().filter(|one| one.1.is_frequent()) {
            rest = rest.without(*own);
        }
        for (index, (client, own, work)) in users.into_iter().enumerate() {
            let others = rest.without(own);
            let is_busy = if is_usual && !self.floods.contains_key(&client) {
                false
            } else if others.ended() >= 0.5 {
                2.0 * own.requests() >= others.requests()
            } else {
                // If its class became the cause instead, its requests would have no cap at first.
                has_cap(client) || self.is_busy_in_group(client, own)
            };
            // A client with quick requests too may be a proxy, whose users a cap would harm.
            let is_far_quicker = |(other, own): (KeyIndex, Demand)| {
                other != url && own.work().is_some_and(|own| SLOW_URL_FACTOR * own < work)
            };
            let kind = if index < slow_count {
                SuspectKind::SlowClient
            } else if is_busy && !self.demand.uses(client).any(is_far_quicker) {
                rest = others;
                SuspectKind::BusyClient
            } else {
                continue;
            };
            let suspect = Suspect::new(kind, url, own, work);
            let entry = suspects.entry(client);
            entry
                .and_modify(|known| known.add(suspect))
                .or_insert(suspect);
        }
        // A drain can last for a minute before any request of a flood ends.
        let is_flood = rest.is_frequent() && is_surging(&self.demand, url, rest, SURGE_FACTOR);
        if let Some(work) = class.work_of(rest).or(is_flood.then_some(WORK_MAX)) {
            let kind = match class.usual() {
                None => SuspectKind::NewUrl,
                Some(usual) if work < SLOW_URL_FACTOR * usual => SuspectKind::UsualUrl,
                Some(_) => SuspectKind::SlowedUrl,
            };
            suspects.insert(url, Suspect::new(kind, url, rest, work));
        }
    }

    /// Reports whether these requests of a client are half as many as those of all other clients.
    fn is_busy_in_group(&self, client: KeyIndex, demand: Demand) -> bool {
        let others = self.demand.requests_of_others(client);
        2.0 * demand.requests() >= others && others >= FLOOD_REQUESTS_MIN
    }
}

fn largest(suspects: &Suspects, by: fn(&Suspect) -> f64) -> Option<(KeyIndex, Suspect)> {
    let all = suspects.iter().map(|(key, one)| (*key, *one));
    all.max_by(|one, other| by(&one.1).total_cmp(&by(&other.1)))
}

/// Returns how many of the `users` of a class are far slower than the rest of it.
/// Each has its work, and the slowest must come first.
fn count_slow(class: &UrlDemand, users: &[(KeyIndex, Demand, f64)]) -> usize {
    let mut rest = class.demand();
    let mut count = 0;
    for (index, &(_, own, work)) in users.iter().enumerate() {
        rest = rest.without(own);
        let of_rest = class.work_of(rest);
        if of_rest.is_some_and(|rest| work > SLOW_CLIENT_FACTOR * rest) && rest.requests() > 0.5 {
            count = index + 1;
        }
    }
    count
}

impl Suspect {
    fn new(kind: SuspectKind, url: KeyIndex, demand: Demand, work: f64) -> Suspect {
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
            ended: demand.ended(),
            weight: demand.weight(work),
            load: demand.load(demand.work().unwrap_or(work)),
            url,
            demand,
        }
    }

    /// Adds the requests of the same client to another URL class.
    fn add(&mut self, other: Suspect) {
        if other.kind == SuspectKind::SlowClient {
            self.kind = other.kind;
        }
        if other.load > self.load {
            self.url = other.url;
            self.demand = other.demand;
        }
        self.work = self.work.max(other.work);
        self.requests += other.requests;
        self.ended += other.ended;
        self.weight += other.weight;
        self.load += other.load;
    }

    /// Reports whether its requests are quick, and like the usual ones of its URL class.
    fn is_ordinary_page(self) -> bool {
        matches!(self.kind, SuspectKind::UsualUrl | SuspectKind::BusyClient)
            && self.work < SLOW_WORK
    }

    /// Reports whether its requests are slow, and far slower than its URL class usually is.
    fn has_slowed(self, demand: &DemandTable) -> bool {
        let usual = demand.url(self.url).and_then(UrlDemand::usual);
        self.work > SLOW_WORK.max(SLOW_URL_FACTOR * usual.unwrap_or(0.0))
    }

    /// Reports whether it cannot be the ordinary traffic of clients with this `patience`.
    fn is_harmful(self, patience: Duration) -> bool {
        // A flood can make the patience look short by leaving at once.
        let tolerable = SLOW_WORK.max(HARMFUL_SHARE * patience.as_secs_f64());
        matches!(self.kind, SuspectKind::SlowClient | SuspectKind::NewUrl)
            || self.load / self.requests > tolerable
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

#[cfg(test)]
mod tests;
