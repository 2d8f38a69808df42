//! The recent requests of each URL class and client under the adaptive limit, and their work.
//!
//! The work of a request is its response time minus the delay that all requests had at that time.
//! That is only a guess while the delay is long. But a request has left the queue once its
//! backend has responded to a later one, so the time for which it is *overtaken* is a lower bound.
//!
//! In a cluster, the counts cover all nodes. Each of ten may see a costly request only once in half
//! a minute, and they would blame different URLs. A node reports only its own requests, and not its
//! causes, with which the nodes would confirm each other's mistakes.
//!
//! All times are in seconds, unless their names say otherwise.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use weir_base::key_load::{DEMAND_REPORTS_MAX, DemandReport, OvertakenReport};

use super::claim::{Claim, KeyIndex};
use super::presence::ABSENCE;
use crate::backends::attempt::AbandonedWork;
use crate::backends::judgement::{GroupHistory, WORK_MILLIS_MIN};

/// A request counts less by a factor of e after this time. A capped cause sends few.
const MEMORY: f64 = 45.0;

/// The same for the current rate, and for overtaken times while there are more than
/// [`ENOUGH_TIMES`]. Otherwise it would take minutes to see that a flood has ended or changed.
const SHORT_MEMORY: f64 = 8.0;
const ENOUGH_TIMES: f64 = 16.0;

/// To estimate the delay of a request, responses count from this long before its end, or from its
/// start if that is earlier.
const DELAY_MEMORY: Duration = Duration::from_secs(5);

/// A request that has met this delay counts half for the work of its kind.
const UNCERTAIN_DELAY: f64 = 0.5;

/// Longer requests weigh as much as those of this time, because they may be long polls.
pub(super) const WORK_MAX: f64 = 3.0;

/// An overtaken request counts with at most this time, because it may hang.
const OVERTAKEN_MAX: f64 = 20.0;

/// The overtaken times are averaged with this many quick requests, because a few may be chance.
const CHANCE_REQUESTS: f64 = 2.0;

/// A client or URL class with fewer recent requests cannot have filled the backends.
pub(super) const FLOOD_REQUESTS_MIN: f64 = 5.0;

/// The number of clients that are remembered. One that uses several URL classes counts for each.
const CLIENTS_MAX: usize = 64;

/// The reports of a second that are reserved for clients.
const CLIENT_REPORTS_MAX: usize = 12;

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
    /// True if its class bypasses the queue, so that it shows no delay.
    pub(crate) is_unqueued: bool,
    /// True if it was sent while its backend had a backlog.
    pub(crate) was_behind_backlog: bool,
}

/// A URL class, or one client of it.
type UrlAndClient = (KeyIndex, Option<KeyIndex>);

/// The recent requests of a group.
#[derive(Default)]
pub(crate) struct DemandTable {
    urls: BTreeMap<KeyIndex, UrlDemand>,
    /// By URL class and client.
    clients: BTreeMap<(KeyIndex, KeyIndex), PooledDemand>,
    /// The clients whose overtaken times do not count for their URL classes.
    separate: Vec<KeyIndex>,
    /// The requests a second of each class on this node before the limit. Empty if unknown.
    usual_rates: Vec<Range<f32>>,
    aged_micros: u64,
    /// The time that the counts cover, which is less than [`MEMORY`] at first.
    span: f64,
}

#[derive(Default)]
pub(super) struct UrlDemand {
    pooled: PooledDemand,
    /// The part of `waited` and `ended` that is from this node.
    local: f64,
    /// The most requests in a second that the counts have shown.
    peak_rate: f64,
    /// Its time before the limit, on another node if this one has not learned it.
    usual: Option<f64>,
    /// About the least that its latest responses took.
    latest: Option<f64>,
    responded_micros: u64,
}

#[derive(Default)]
struct PooledDemand {
    all_nodes: Demand,
    /// The requests of this node that the others do not know yet.
    unreported: Demand,
}

/// The requests of a client or URL class.
#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    waited: f64,
    ended: f64,
    /// The same with [`SHORT_MEMORY`].
    waited_lately: f64,
    ended_lately: f64,
    /// The time since the last of them.
    idle: f64,
    /// The sums for a weighted geometric mean of the work of those that have ended. Such a mean is
    /// hardly moved by the few that have met a sudden delay.
    work_logs: f64,
    certainty: f64,
    overtaken: OvertakenTimes,
}

#[derive(Clone, Copy, Default)]
struct OvertakenTimes {
    count: f64,
    sum: f64,
    squares: f64,
    largest_square: f64,
}

impl DemandTable {
    pub(super) fn span(&self) -> f64 {
        self.span
    }

    pub(super) fn url(&self, url: KeyIndex) -> Option<&UrlDemand> {
        self.urls.get(&url)
    }

    pub(super) fn urls(&self) -> impl Iterator<Item = (KeyIndex, &UrlDemand)> + Clone {
        self.urls.iter().map(|(url, class)| (*url, class))
    }

    /// Returns the recent requests of all clients but one.
    pub(super) fn requests_of_others(&self, client: KeyIndex) -> f64 {
        let all: f64 = self.urls.values().map(|url| url.demand().requests()).sum();
        let own: f64 = self.uses(client).map(|(_, own)| own.requests()).sum();
        all - own
    }

    /// Returns about how many nodes the requests come through.
    pub(super) fn nodes(&self) -> f64 {
        let urls = self.urls.values();
        let all: f64 = urls.clone().map(UrlDemand::events).sum();
        let local: f64 = urls.map(|url| url.local).sum();
        (all / local.max(1.0)).max(1.0)
    }

    pub(crate) fn set_usual_rates(&mut self, rates: Vec<Range<f32>>) {
        self.usual_rates = rates;
    }

    /// Returns how many times the usual rate of a URL class these requests are, at least and at
    /// most. That is unknown after an upgrade.
    pub(super) fn surge(&self, url: KeyIndex, demand: Demand) -> Option<Range<f64>> {
        let usual = self.usual_rates.get(url.class()?.index())?;
        let rate = if self.is_waning(demand) {
            self.current_rate(demand)
        } else {
            demand.requests() / self.span
        };
        let local = rate / self.nodes();
        Some(local / f64::from(usual.end)..local / f64::from(usual.start.max(f32::MIN_POSITIVE)))
    }

    /// Reports whether the rate of these requests has just fallen by half.
    pub(super) fn is_waning(&self, demand: Demand) -> bool {
        2.0 * self.current_rate(demand) < demand.requests() / self.span
    }

    /// Returns the heaviest clients of a URL class.
    pub(super) fn users(&self, url: KeyIndex) -> impl Iterator<Item = (KeyIndex, Demand)> {
        let users = self.clients.range((url, KeyIndex::FIRST)..);
        users
            .take_while(move |((own, _), _)| *own == url)
            .map(|((_, client), own)| (*client, own.all_nodes))
    }

    /// Returns the requests of a client to each URL class.
    pub(super) fn uses(&self, client: KeyIndex) -> impl Iterator<Item = (KeyIndex, Demand)> {
        let urls = self.urls.keys();
        urls.filter_map(move |url| Some((*url, self.clients.get(&(*url, client))?.all_nodes)))
    }

    /// Sets the clients that are judged apart from the other users of their URL classes.
    pub(super) fn set_separate(&mut self, clients: Vec<KeyIndex>) {
        self.separate = clients;
    }

    pub(super) fn count_waiting(&mut self, claim: &Claim, now_micros: u64) {
        self.age(now_micros);
        let waiting = Demand {
            waited: 1.0,
            ..Demand::default()
        };
        self.add_local(claim, waiting);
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
        url.usual = usual.or(url.usual);
        if sample.is_unqueued {
            url.latest = None;
        } else if sample.has_response {
            // One prompt response shows that there is no queue, but one late one may be costly.
            url.latest = Some(took.min(took.midpoint(url.latest.unwrap_or(took))));
            url.responded_micros = now_micros;
        } else {
            work = work.max(url.demand().work().unwrap_or(0.0));
        }
        // The delay of another backend says nothing about a backlog.
        let doubt = if sample.was_behind_backlog {
            took
        } else {
            delay
        };
        let overtaken = sample.overtaken.as_secs_f64();
        let ended = Demand {
            ended: 1.0,
            overtaken: OvertakenTimes::new(1.0, [overtaken; 3]),
            ..Demand::from_work(work, 1.0 / (1.0 + doubt / UNCERTAIN_DELAY))
        };
        self.add_local(claim, ended);
    }

    /// Returns the delay that responses have had `within` this time. Only the quickest class
    /// counts, because any other may have become slow by itself.
    pub(super) fn delay(&self, within: Duration, now_micros: u64) -> Option<f64> {
        let is_recent = |url: &&UrlDemand| {
            Duration::from_micros(now_micros.abs_diff(url.responded_micros)) < within
        };
        let recent = self.urls.values().filter(is_recent);
        let times = recent.filter_map(|url| url.latest.zip(url.usual));
        let (took, usual) = times.min_by(|one, other| one.0.total_cmp(&other.0))?;
        Some(took - usual)
    }

    /// Reports whether the latest responses of a class are far slower than usual, and the delay of
    /// other requests does not explain that.
    pub(super) fn has_slowed_alone(&self, url: KeyIndex, now_micros: u64) -> bool {
        const FACTOR: f64 = 4.0;
        let times = self.url(url).and_then(|url| url.latest.zip(url.usual));
        let delay = self.delay(DELAY_MEMORY, now_micros);
        let both = times.zip(delay);
        both.is_some_and(|((took, usual), delay)| took > FACTOR * (usual + delay.abs()))
    }

    /// Returns the requests of this node since its last reports, for the heaviest URL classes and
    /// clients. The others are reported once they have added up.
    pub(crate) fn take_reports(&mut self, history: &GroupHistory) -> Vec<DemandReport> {
        let clients = self.clients.iter_mut().map(|(&(url, client), own)| {
            let work = own.likely_work(self.urls.get(&url));
            ((url, Some(client)), work, own)
        });
        let mut reports = take_heaviest(clients, CLIENT_REPORTS_MAX, history);
        let urls = self.urls.iter_mut().map(|(&url, class)| {
            let work = class.pooled.likely_work(None);
            ((url, None), work, &mut class.pooled)
        });
        let count = DEMAND_REPORTS_MAX - reports.len();
        reports.extend(take_heaviest(urls, count, history));
        for report in &mut reports {
            let url = history.class_with_id(report.url).map(KeyIndex::from);
            let usual = url.and_then(|url| self.urls.get(&url)?.usual);
            report.usual_micros = (usual.unwrap_or(0.0) * 1e6) as u32;
        }
        reports
    }

    /// Adds the reports of another node, except for URLs that have no class on this one.
    pub(crate) fn add_reports(
        &mut self,
        reports: &[DemandReport],
        history: &GroupHistory,
        now_micros: u64,
    ) {
        self.age(now_micros);
        for &report in reports {
            let Some(url) = history.class_with_id(report.url).map(KeyIndex::from) else {
                continue;
            };
            let pooled = match report.client.map(KeyIndex::client_from_bits) {
                None => {
                    let class = self.urls.entry(url).or_default();
                    let usual = f64::from(report.usual_micros) / 1e6;
                    class.usual = class.usual.or((usual > 0.0).then_some(usual));
                    &mut class.pooled
                }
                Some(Some(client)) => self.clients.entry((url, client)).or_default(),
                Some(None) => continue,
            };
            pooled.all_nodes.add(Demand::from_report(report));
        }
    }

    /// Lets time pass, and once a second forgets all but the heaviest clients.
    pub(super) fn age(&mut self, now_micros: u64) {
        let seconds = now_micros.abs_diff(self.aged_micros) as f64 / 1e6;
        if seconds < 1.0 {
            return;
        }
        self.aged_micros = now_micros;
        let kept = (-seconds / MEMORY).exp();
        self.span = (self.span + seconds) * kept;
        let is_reliable = self.has_reliable_rates();
        self.urls.retain(|_, url| {
            url.local *= kept;
            let is_left = url.pooled.fade(kept);
            if is_reliable {
                url.peak_rate = url.peak_rate.max(url.demand().requests() / self.span);
            }
            is_left
        });
        if self.urls.is_empty() {
            self.span = 1.0;
        }
        self.clients.retain(|_, client| client.fade(kept));
        if self.clients.len() <= CLIENTS_MAX {
            return;
        }
        let weight = |((url, _), own): &((KeyIndex, KeyIndex), PooledDemand)| {
            own.all_nodes.weight(own.likely_work(self.urls.get(url)))
        };
        let mut clients = Vec::from_iter(std::mem::take(&mut self.clients));
        clients.select_nth_unstable_by(CLIENTS_MAX, |one, other| {
            weight(other).total_cmp(&weight(one))
        });
        self.clients = clients.into_iter().take(CLIENTS_MAX).collect();
    }

    /// Reports whether the counts cover enough time to derive rates from them.
    pub(super) fn has_reliable_rates(&self) -> bool {
        const SPAN_MIN: f64 = 10.0;
        self.span > SPAN_MIN
    }

    #[cfg(test)]
    pub(super) fn is_full(&self) -> bool {
        self.clients.len() == CLIENTS_MAX
    }

    fn current_rate(&self, demand: Demand) -> f64 {
        demand.waited_lately.max(demand.ended_lately) / self.span.clamp(1.0, SHORT_MEMORY)
    }

    fn add_local(&mut self, claim: &Claim, mut new: Demand) {
        let client = self.clients.entry((claim.url(), claim.key())).or_default();
        client.add_local(new);
        if self.separate.contains(&claim.key()) {
            new.overtaken = OvertakenTimes::default();
        }
        let url = self.urls.entry(claim.url()).or_default();
        url.pooled.add_local(new);
        url.local += 1.0;
    }
}

/// Reports at most `count` of the `entries`, each of which has the work of one request.
fn take_heaviest<'d>(
    entries: impl Iterator<Item = (UrlAndClient, f64, &'d mut PooledDemand)>,
    count: usize,
    history: &GroupHistory,
) -> Vec<DemandReport> {
    let mut entries: Vec<_> = entries
        .filter(|(_, _, pooled)| pooled.unreported.requests() >= 0.5)
        .map(|(key, work, pooled)| (key, pooled.unreported.weight(work), pooled))
        .collect();
    entries.sort_by(|one, other| other.1.total_cmp(&one.1));
    let reports = entries
        .into_iter()
        .filter_map(|((url, client), _, pooled)| {
            let demand = std::mem::take(&mut pooled.unreported);
            Some(demand.to_report(history.url_id(url.class()?), client))
        });
    reports.take(count).collect()
}

impl UrlDemand {
    pub(super) fn demand(&self) -> Demand {
        self.pooled.all_nodes
    }

    pub(super) fn usual(&self) -> Option<f64> {
        self.usual
    }

    pub(super) fn peak_rate(&self) -> f64 {
        self.peak_rate
    }

    /// Returns the share of its requests that this node has had.
    pub(super) fn local_share(&self) -> f64 {
        (self.local / self.events()).min(1.0)
    }

    fn events(&self) -> f64 {
        self.demand().waited + self.demand().ended
    }

    /// Returns the work of a `part` of the class. The usual time counts as one more request.
    /// Otherwise a capped class would look slow while only a patient flood gets through.
    pub(super) fn work_of(&self, mut part: Demand) -> Option<f64> {
        if let Some(usual) = self.usual {
            part.add(Demand::from_work(usual, 1.0));
        }
        part.work()
    }
}

impl PooledDemand {
    fn add_local(&mut self, new: Demand) {
        self.all_nodes.add(new);
        self.unreported.add(new);
    }

    /// Returns the work by which it is ranked. Until a request has ended, that of its `class`
    /// counts, or else the worst is assumed.
    fn likely_work(&self, class: Option<&UrlDemand>) -> f64 {
        let own = self.all_nodes.weighty_work();
        own.or_else(|| class?.demand().work()).unwrap_or(WORK_MAX)
    }

    /// Returns false once almost nothing is left.
    fn fade(&mut self, kept: f64) -> bool {
        let kept_times = if self.all_nodes.overtaken.count > ENOUGH_TIMES {
            kept.powf(MEMORY / SHORT_MEMORY)
        } else {
            kept
        };
        self.all_nodes.scale(kept, kept_times);
        self.unreported.scale(kept, kept);
        self.all_nodes.requests() > 0.1
    }
}

impl Demand {
    /// Under a cap nearly all requests wait, and otherwise nearly all are sent.
    pub(super) fn requests(self) -> f64 {
        self.waited.max(self.ended)
    }

    /// Returns the share of the requests that are not retries, if clients try three times for each
    /// that is not sent.
    pub(super) fn original_share(self) -> f64 {
        (1.0 + 2.0 * self.ended / self.requests().max(f64::MIN_POSITIVE)) / 3.0
    }

    /// Reports whether no node has had one of these requests lately.
    pub(super) fn has_stopped(self) -> bool {
        self.idle > ABSENCE.as_secs_f64()
    }

    pub(super) fn is_frequent(self) -> bool {
        self.requests() > FLOOD_REQUESTS_MIN
    }

    pub(super) fn ended(self) -> f64 {
        self.ended
    }

    /// Returns the typical work of a request, if one has ended lately.
    pub(super) fn work(self) -> Option<f64> {
        const HOUR: f64 = 3600.0;
        (self.certainty > 1e-4).then(|| (self.work_logs / self.certainty).exp().min(HOUR))
    }

    /// Returns the work that gives the right weight. The typical one misses costly requests among
    /// cheap ones. The costliest is left out, because it may be chance.
    pub(super) fn weighty_work(self) -> Option<f64> {
        let times = self.overtaken;
        let squares = (times.squares - times.largest_square).max(0.0);
        let rms = (squares / (times.count + CHANCE_REQUESTS)).sqrt();
        Some(self.work()?.max(rms))
    }

    /// Returns the root mean square of the overtaken times.
    pub(super) fn overtaken_rms(self) -> f64 {
        (self.overtaken.squares / (self.overtaken.count + CHANCE_REQUESTS)).sqrt()
    }

    /// Returns the backend time that its requests need together, if one typically needs `work`.
    pub(super) fn load(self, work: f64) -> f64 {
        let times = self.overtaken;
        self.requests() * work.max(times.sum / (times.count + CHANCE_REQUESTS))
    }

    /// Returns its part in the mean wait, if each request needs `work`.
    pub(super) fn weight(self, work: f64) -> f64 {
        self.requests() * work.min(WORK_MAX).powi(2)
    }

    /// Reports whether its requests are known to take this `time`, and not because of a backlog.
    /// A long poll is overtaken for nearly all of its time.
    pub(super) fn takes_at_least(self, time: f64) -> bool {
        const OVERTAKEN_SHARE: f64 = 0.8;
        let times = self.overtaken;
        self.certainty >= 1.0
            && self.work().is_some_and(|work| work >= time)
            && (times.squares / (times.count + 0.5)).sqrt() >= OVERTAKEN_SHARE * time
    }

    /// Returns the requests of a URL class without those of a client. The overtaken times stay,
    /// because those of a client are no longer added once it is separate. The report of a client
    /// can arrive before that of its class, so the part may exceed the whole.
    pub(super) fn without(self, part: Demand) -> Demand {
        Demand {
            waited: (self.waited - part.waited).max(0.0),
            ended: (self.ended - part.ended).max(0.0),
            waited_lately: (self.waited_lately - part.waited_lately).max(0.0),
            ended_lately: (self.ended_lately - part.ended_lately).max(0.0),
            work_logs: self.work_logs - part.work_logs,
            certainty: self.certainty - part.certainty,
            ..self
        }
    }

    fn from_work(work: f64, certainty: f64) -> Demand {
        Demand {
            work_logs: certainty * work.max(0.001).ln(),
            certainty,
            ..Demand::default()
        }
    }

    fn from_report(report: DemandReport) -> Demand {
        let times = report.overtaken;
        let millis = [times.mean_millis, times.rms_millis, times.longest_millis];
        let seconds = millis.map(|millis| f64::from(millis) / 1e3);
        let certainty = f64::from(report.certainty_permille) / 1e3;
        Demand {
            waited: report.waited.into(),
            ended: report.ended.into(),
            overtaken: OvertakenTimes::new(times.requests.into(), seconds),
            ..Demand::from_work(f64::from(report.work_micros) / 1e6, certainty)
        }
    }

    fn to_report(self, url: u32, client: Option<KeyIndex>) -> DemandReport {
        let times = self.overtaken;
        let count = times.count.max(f64::MIN_POSITIVE);
        let millis = |seconds: f64| (seconds * 1e3).round() as u16;
        DemandReport {
            url,
            client: client.map(KeyIndex::to_bits),
            usual_micros: 0,
            waited: self.waited.round() as u32,
            ended: self.ended.round() as u32,
            work_micros: (self.work().unwrap_or(0.0) * 1e6).round() as u32,
            certainty_permille: (self.certainty * 1e3).round() as u32,
            overtaken: OvertakenReport {
                requests: times.count.round() as u32,
                mean_millis: millis(times.sum / count),
                rms_millis: millis((times.squares / count).sqrt()),
                longest_millis: millis(times.largest_square.sqrt()),
            },
        }
    }

    fn add(&mut self, new: Demand) {
        self.waited += new.waited;
        self.ended += new.ended;
        self.idle = 0.0;
        self.waited_lately += new.waited;
        self.ended_lately += new.ended;
        self.work_logs += new.work_logs;
        self.certainty += new.certainty;
        let (times, new) = (&mut self.overtaken, new.overtaken);
        times.count += new.count;
        times.sum += new.sum;
        times.squares += new.squares;
        times.largest_square = times.largest_square.max(new.largest_square);
    }

    fn scale(&mut self, kept: f64, kept_times: f64) {
        self.waited *= kept;
        self.ended *= kept;
        self.idle -= MEMORY * kept.ln();
        let kept_lately = kept.powf(MEMORY / SHORT_MEMORY);
        self.waited_lately *= kept_lately;
        self.ended_lately *= kept_lately;
        self.work_logs *= kept;
        self.certainty *= kept;
        let times = &mut self.overtaken;
        times.count *= kept_times;
        times.sum *= kept_times;
        times.squares *= kept_times;
        times.largest_square *= kept_times;
    }
}

impl OvertakenTimes {
    /// Takes the mean, the root mean square and the longest of `count` times.
    fn new(count: f64, times: [f64; 3]) -> OvertakenTimes {
        let [mean, rms, longest] = times.map(|time| time.min(OVERTAKEN_MAX));
        OvertakenTimes {
            count,
            sum: count * mean,
            squares: count * rms.powi(2),
            largest_square: longest.powi(2),
        }
    }
}
