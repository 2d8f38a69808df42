//! Finds a queue that has been growing since the node started. Times are in seconds.
//!
//! Its victims were never prompt, so they are not known as pages, and look like long polls that
//! have just begun. But responses from a queue [`rise`](super::rise) evenly, and the number of
//! polls in flight soon stops growing.

use std::collections::BTreeMap;

use super::caps::SourceCaps;
use super::harm::LOST_MIN;
use super::rise::Rise;
use super::sources::{LoadSource, PAGE_TIME_MAX, RECENT, SourceTraffic, Sources};

/// The requests of heavy clients are compared this often, from the first lost client on. The
/// comparison starts over after this many periods, because some URLs always lose users.
const PILE_PERIOD: f32 = 20.0;
const PILE_PERIODS: u8 = 5;

/// On a quiet site, a period lasts up to this long to see enough users leave, but only beside a
/// heavy client with more waiting requests than this.
const QUIET_PERIOD: f32 = 60.0;
const QUIET_PILE: f32 = 5.0;

/// They pile up if they grow by this factor, while this share of the others leave in each period.
const PILE_GROWTH: f32 = 1.2;
const LOST_SHARE: f32 = 0.15;

#[derive(Default)]
pub(super) struct StartupQueue {
    /// The response times of the sources that are not known as pages.
    rises: BTreeMap<LoadSource, Rise>,
    /// The users of quick URL classes who have lately left while one of those was late.
    lost: f32,
    has_losses: bool,
    pile: Pile,
}

/// The requests that heavy clients have in flight. They also show a queue at a single backend,
/// where most responses of a URL class stay prompt. All requests count beside a late page, or
/// beside several URL classes that lose users.
#[derive(Default)]
struct Pile {
    /// The time in this period, and its requests that may be victims.
    age: f32,
    sent: f32,
    lost: f32,
    /// Its least size at the end of the periods in a row that have lost clients.
    size: Option<f32>,
    periods: u8,
    has_grown: bool,
}

impl StartupQueue {
    /// Once the node `is_mature`, only the responses of URL classes count, because a client must
    /// not start the limit by sending slow requests. A pile that has begun is followed to its end.
    pub(super) fn review(
        &mut self,
        sources: &Sources,
        caps: &SourceCaps,
        is_mature: bool,
        has_affinity: bool,
        has_late_page: bool,
        seconds: f32,
    ) {
        let StartupQueue {
            mut rises,
            lost,
            pile,
            ..
        } = std::mem::take(self);
        let unknown = sources.all().filter(|own| !own.is_page());
        self.has_losses = !is_mature && unknown.clone().any(|own| own.recent.lost > 0.5);
        // Beside a working page, it is more likely that long polls have just begun.
        let has_working_page = sources.all().any(is_working_page);
        let is_watched = !is_mature || pile.size.is_some();
        if is_watched && caps.is_empty() && (has_affinity || !has_working_page) {
            let losing = sources.all().filter(|own| own.has_lost_clients());
            let has_victims = has_late_page || losing.filter(|own| may_be_victim(own)).count() > 1;
            let counts_urls = has_victims && sources.all().any(|own| !own.has_settled());
            self.pile = pile.after(sources, counts_urls, seconds);
        }
        if has_working_page {
            return;
        }
        for own in unknown {
            if (!is_mature || own.client.is_none()) && !caps.contains(own.source()) {
                let mut rise = rises.remove(&own.source()).unwrap_or_default();
                rise.record(own.all.new, own.base.unwrap_or(f32::MAX), seconds);
                self.rises.insert(own.source(), rise);
            }
        }
        if !is_mature && self.has_late_source() {
            let victims = sources.all().filter(|own| {
                own.may_be_page() && !own.is_surging() && own.recent.lost > own.recent.sent / 5.0
            });
            self.lost = lost * (-seconds / PILE_PERIOD).exp()
                + victims.map(|own| own.all.new.lost).sum::<f32>();
        }
    }

    /// Reports whether the responses of a source are all late alike.
    pub(super) fn is_late(&self, source: LoadSource) -> bool {
        self.rises.get(&source).is_some_and(Rise::is_late)
    }

    /// Reports whether a URL class is late or keeps losing users, or may be the victim of a client.
    pub(super) fn has_delay(&self, sources: &Sources) -> bool {
        let mut late = self.rises.iter().filter(|(_, rise)| rise.is_late());
        late.any(|(source, _)| source.client().is_none() || sources.all().any(may_be_victim))
            || self.pile.size.is_some()
    }

    /// Reports whether the requests of other nodes might complete the evidence.
    pub(super) fn is_suspicious(&self) -> bool {
        self.has_late_source()
            || self.has_losses
            || self.pile.lost > 0.0
            || self.pile.size.is_some()
    }

    pub(super) fn is_growing(&self) -> bool {
        self.pile.has_grown
            || self.rises.iter().any(|(source, rise)| {
                let loses_own = source.client().is_none() && rise.loses_clients();
                rise.has_risen() && (loses_own || self.lost > LOST_MIN)
            })
    }

    /// Reports whether a URL class seems to wait in a queue with this `delay`.
    pub(super) fn has_victim(&self, own: &SourceTraffic, delay: f32) -> bool {
        let is_losing = own.has_lost_clients() && !own.is_surging() && own.time() > delay / 2.0;
        own.client.is_none() && (self.is_late(own.source()) || is_losing && !own.has_settled())
            || self.pile.has_grown && may_be_victim(own)
    }

    fn has_late_source(&self) -> bool {
        self.rises.values().any(Rise::is_late)
    }
}

impl Pile {
    fn after(mut self, sources: &Sources, counts_urls: bool, seconds: f32) -> Pile {
        let victims = sources.all().filter(|own| may_be_victim(own));
        self.lost += victims.clone().map(|own| own.all.new.lost).sum::<f32>();
        if self.lost > 0.0 || self.size.is_some() {
            self.sent += victims.map(|own| own.all.new.sent).sum::<f32>();
            self.age += seconds;
        }
        if self.age < PILE_PERIOD {
            return self;
        }
        // Uploads pile up by the choice of their client, and are never late.
        let waiting = sources
            .all()
            .filter(|own| counts_urls || own.client.is_some())
            .filter(|own| own.recent.late + own.recent.lost > own.recent.sent / 4.0);
        let size: f32 = waiting.clone().map(|own| own.all.in_flight).sum();
        let loses_share = self.lost > LOST_SHARE * self.sent;
        let mut clients = waiting.filter(|own| own.client.is_some());
        if self.lost <= LOST_MIN
            && self.age < QUIET_PERIOD
            && clients.any(|own| own.all.in_flight > QUIET_PILE)
        {
            self.size = self.size.or(loses_share.then_some(size));
            return self;
        }
        if !loses_share || self.lost <= LOST_MIN || self.periods == PILE_PERIODS {
            return Pile::default();
        }
        // Any client that becomes heavy by chance would exceed an empty pile.
        self.size = self.size.filter(|least| *least > 0.0);
        Pile {
            size: Some(self.size.map_or(size, |least| least.min(size))),
            periods: self.periods + 1,
            has_grown: self
                .size
                .is_some_and(|least| size > PILE_GROWTH * least + 2.0 * least.sqrt()),
            ..Pile::default()
        }
    }
}

/// Reports whether it is a URL class that has become slow, or loses most of its users.
fn may_be_victim(own: &SourceTraffic) -> bool {
    let is_slower = own
        .base
        .is_some_and(|base| base < PAGE_TIME_MAX && own.time() > 2.0 * base);
    own.client.is_none()
        && !own.is_surging()
        && (is_slower || own.recent.lost > own.recent.sent / 2.0)
}

/// Reports whether a page shows that there is no queue. A slow one needs a response a second.
fn is_working_page(own: &SourceTraffic) -> bool {
    let prompt_rate = own.recent.prompt / RECENT;
    let is_steady = prompt_rate > 1.0 && own.is_as_quick_as_usual() && !own.is_irregular();
    own.is_page()
        && own.does_prompt_work()
        && own.recent.late_share() < 0.2
        && (own.time() < 0.5 || is_steady)
}
