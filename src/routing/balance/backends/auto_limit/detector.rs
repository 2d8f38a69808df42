//! Finds evidence that requests wait in a queue inside the backends.
//!
//! A queue delays every request, so one prompt response ends the evidence of its URL class. A queue
//! that grows also delays each response more than the earlier ones. A pause or a slow database does
//! that only once, and long polls never. Where the delays show nothing, [lost
//! clients](super::starvation) can.

use std::collections::BTreeMap;
use std::time::Duration;

use super::active::DRAIN_MAX;
use super::peers::LimitNeed;
use super::starvation::Starvation;
use super::{ResponseWait, WaitOutcome};
use crate::backends::availability::ClientMark;
use crate::backends::judgement::{ClassSet, POLL_MILLIS_MIN, UrlClass, late_after};
use crate::backends::queue::caps::ClientLoss;

/// Late responses are compared in blocks of at least this many, and of at least this duration.
pub(super) const BLOCK_LENGTH: usize = 8;
const BLOCK_TIME: Duration = Duration::from_millis(500);

/// During a surge of requests, this many are enough if they span this time. A flood can
/// leave a quiet node, or the backend of a hash, only a few responses before it has none.
const SHORT_BLOCK_LENGTH: usize = 3;
const SHORT_BLOCK_TIME: Duration = Duration::from_secs(2);

/// The delay has risen if the least of a block exceeds the median of an earlier one by a quarter.
/// That one is up to this old, because backends that share their CPU slow down gradually. It may
/// also be twice as old as its delay, or a long queue could never grow quickly enough.
const LEVEL_TIME: Duration = Duration::from_secs(4);

/// The number of times that the delay must have risen. A step makes one.
const RISES_MIN: u8 = 2;

/// The number of clients that must have given up, unless the group has fewer.
const CLIENTS_MIN: usize = 3;

/// A rising delay that loses this share of the clients is about to lose all.
const LOST_SHARE_MIN: f32 = 0.3;

/// Late requests and lost clients count for this long.
const MEMORY: Duration = Duration::from_secs(5);

/// They count for up to this long if they are rare. Otherwise ten quiet nodes may never start the
/// limit. The price is that they also start it when a nearly full database becomes slower.
const MEMORY_MAX: Duration = Duration::from_secs(20);

/// Only a class that usually takes less than this shows anything by its silence.
pub(crate) const PAGE_MAX: Duration = Duration::from_secs(4);

/// A response may come from a cache if its class usually takes this many times as long.
const CACHE_FACTOR: u32 = 4;

/// The late requests of a group, or of one backend.
#[derive(Default)]
pub(super) struct Detector {
    streaks: BTreeMap<UrlClass, Streak>,
    /// The delays of the current block of responses with their classes, and when it began.
    block: Vec<(Duration, UrlClass)>,
    block_began: Duration,
    /// The median delay of an earlier block, and when another replaces it.
    level: Duration,
    level_end: Duration,
    /// When the delay last rose.
    risen: Duration,
    /// The share of the latest late requests whose clients have given up.
    lost_share: f32,
    /// The latest clients that gave up, each once.
    lost: Vec<LostClient>,
    /// The first clients that were seen at all.
    seen: Vec<ClientMark>,
    /// The delay of the latest response, until it is reported to the other nodes.
    unreported: Option<Duration>,
    /// True if the group has a surge of requests, and the second in which that was checked.
    has_surge: bool,
    surge_second: u64,
}

/// The requests of a class since its last prompt response.
struct Streak {
    /// The usual time before they were late.
    usual: Duration,
    was_reliable: bool,
    length: usize,
    began: Duration,
    updated: Duration,
    /// When the first of them ended, or the latest that had a response.
    responded: Duration,
    /// When the newest of them was sent.
    sent: Duration,
    /// The least by which they have lately exceeded the usual time.
    delay: Duration,
    /// The longest time that one has taken.
    longest: Duration,
    /// How often the delay has risen. It never falls, because clients that leave hide the rest of
    /// the rise.
    rises: u8,
    has_responses: bool,
    /// The client, if all were from the same.
    only_client: Option<ClientMark>,
    /// The classes that have had a similar delay meanwhile, and then a prompt response.
    ended: ClassSet,
    /// The classes that have had a far quicker response to a request that was sent meanwhile.
    overtakers: ClassSet,
    starvation: Option<Starvation>,
}

struct LostClient {
    client: ClientMark,
    /// The usual time of its request.
    usual: Duration,
    waited: Duration,
    left: Duration,
}

/// A URL class whose requests are all late, while clients give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Evidence {
    pub(super) class: UrlClass,
    pub(super) usual: Duration,
    pub(super) delay: Duration,
    /// The least that a client waited before it gave up.
    pub(super) patience: Duration,
    /// The median usual time of the requests that were given up, which one client cannot choose.
    pub(super) work: Duration,
    /// The classes that have had late requests too, but also prompt ones.
    pub(super) bypassing: ClassSet,
    /// True if the delay has kept growing, and false if it came at once.
    pub(super) has_grown: bool,
    /// True if it has not, but the backends work only for clients that have left.
    pub(super) is_starved: bool,
    /// True if it is enough only together with the report of another node.
    pub(super) is_from_peer: bool,
}

impl Evidence {
    /// Reports whether all backends should drain, without a test on one of them.
    pub(super) fn needs_drain(self) -> bool {
        self.has_grown || self.is_starved
    }

    /// Returns how long a request that needs `base` may take under a window of this size. A small
    /// window tolerates a longer queue, or the node with the lowest base would starve (Kumar et
    /// al., "Swift", 2020).
    pub(super) fn time_max(self, base: Duration, window: usize) -> Duration {
        base * 3 / 2 + self.patience.div_f32(4.0 * (window as f32).sqrt())
    }
}

impl Detector {
    pub(super) fn record(&mut self, sample: &ResponseWait, now: Duration) {
        if self.seen.len() < CLIENTS_MIN && !self.seen.contains(&sample.client) {
            self.seen.push(sample.client);
        }
        self.lost_share += (f32::from(!sample.has_response()) - self.lost_share) / 32.0;
        self.note_overtaking(sample, now);
        let delay = self.extend_streak(sample, now);
        if self.is_patient(sample) && sample.has_response() {
            self.note_slow_response(sample);
        }
        match (delay, sample.has_response()) {
            (Some(delay), true) => {
                if self
                    .streaks
                    .get(&sample.class)
                    .is_some_and(Streak::is_unusual)
                {
                    self.unreported = Some(delay);
                }
                // The delays of polls would hide the rise of the pages.
                if self.streaks.get(&sample.class).is_some_and(Streak::is_page)
                    || !self.has_late_page()
                {
                    self.add_response(sample.class, delay, now);
                }
            }
            (Some(_), false) => self.add_lost(sample, now),
            // A flood that leaves early has no usual time, but most of the responses.
            (None, true) if sample.usual.or(self.usual_time(sample.class)).is_none() => {
                self.record_peer_delay(sample.took, now)
            }
            (None, true) => self.end_streak(sample),
            (None, false) => {}
        }
    }

    /// Asks whether the group `has_surge`, at most once a second.
    pub(super) fn check_surge(&mut self, has_surge: impl FnOnce() -> bool, now: Duration) {
        if self.surge_second != now.as_secs() {
            self.surge_second = now.as_secs();
            self.has_surge = has_surge();
        }
    }

    /// Returns a delay that the other nodes have not got yet.
    pub(super) fn take_delay(&mut self) -> Option<Duration> {
        self.unreported.take()
    }

    /// Counts the delay of another node like a response, if requests are late here too, and this
    /// node has too few responses of its own.
    pub(super) fn record_peer_delay(&mut self, delay: Duration, now: Duration) {
        let late = self.streaks.iter().filter(|(_, one)| one.is_unusual());
        if let Some((&class, streak)) = late.max_by_key(|(_, streak)| streak.length)
            && now > streak.responded + BLOCK_TIME
        {
            self.add_response(class, delay, now);
        }
    }

    /// Forgets what is too old to count.
    pub(super) fn expire(&mut self, now: Duration) {
        self.streaks
            .retain(|_, streak| now < streak.updated + streak.memory());
        let memory = self.streaks.values().map(Streak::memory).max();
        self.lost
            .retain(|lost| now < lost.left + memory.unwrap_or(MEMORY));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streaks.is_empty()
    }

    /// Returns the classes whose prompt responses matter. To learn whether the group has other
    /// clients than the lost ones, those of all classes do.
    pub(super) fn watched(&self) -> ClassSet {
        if self.seen.len() < CLIENTS_MIN && self.streaks.values().any(|streak| streak.length > 1) {
            return ClassSet::ALL;
        }
        self.streaks.keys().copied().collect()
    }

    /// Returns the classes that have had at least `length` late requests in a row.
    pub(super) fn late_classes(&self, length: usize) -> ClassSet {
        let streaks = self.streaks.iter();
        let late = streaks.filter(|(_, streak)| streak.length >= length);
        late.map(|(class, _)| *class).collect()
    }

    /// Returns the late classes that serve no clients, so that they lose nothing in a drain.
    pub(super) fn unserved_classes(&self) -> ClassSet {
        let streaks = self.streaks.iter();
        let unserved = streaks.filter(|(_, one)| one.loss() > ClientLoss::Rare);
        unserved.map(|(class, _)| *class).collect()
    }

    /// Returns the classes that have late and prompt requests while `class` has only late ones.
    /// Long polls show nothing, and neither does one client, which may ask for costly work.
    pub(super) fn classes_that_bypass(&self, class: UrlClass) -> Option<ClassSet> {
        let streak = self.streaks.get(&class)?;
        let is_telling = streak.is_long() && streak.was_reliable && streak.only_client.is_none();
        Some(self.bypassing(streak)).filter(|others| is_telling && !others.is_empty())
    }

    /// Returns the classes that stay late for several clients, each with its overtakers. Without a
    /// surge, they have more likely become slow by themselves.
    pub(super) fn overtaken_classes(&self) -> impl Iterator<Item = (UrlClass, ClassSet)> {
        let streaks = self.streaks.iter();
        let telling =
            streaks.filter(|(_, one)| self.has_surge && one.is_long() && one.only_client.is_none());
        telling.map(|(class, one)| (*class, one.overtakers))
    }

    /// Returns the worst loss of any class. One client that cancels its requests is none.
    pub(super) fn loss(&self) -> ClientLoss {
        let worst = self.streaks.values().map(Streak::loss).max();
        let clients_min = match worst {
            Some(ClientLoss::Total) => self.seen.len(),
            _ => CLIENTS_MIN,
        };
        worst
            .filter(|_| self.lost.len() >= clients_min)
            .unwrap_or_default()
    }

    pub(super) fn usual_time(&self, class: UrlClass) -> Option<Duration> {
        Some(self.streaks.get(&class)?.usual)
    }

    /// Returns the longest time of each late class. Any request whose client has left may be long.
    pub(super) fn longest_times(&self) -> impl Iterator<Item = (UrlClass, Duration)> {
        let streaks = self.streaks.iter();
        streaks.map(|(class, one)| (*class, one.longest))
    }

    /// Returns when the newest late request of a class was sent, if none was prompt since.
    pub(super) fn newest_late(&self, class: UrlClass) -> Option<Duration> {
        Some(self.streaks.get(&class)?.sent)
    }

    /// Reports whether a class is late, but has had responses meanwhile.
    pub(super) fn has_late_responses(&self, class: UrlClass) -> bool {
        self.streaks
            .get(&class)
            .is_some_and(|streak| streak.has_responses)
    }

    /// Reports whether the responses to abandoned requests could show a growing delay. Under the
    /// key, a quiet node does not wait for a long streak, while its backlog outgrows a drain.
    pub(super) fn awaits_responses(&self, has_key: bool) -> bool {
        self.streaks.values().any(|streak| {
            let is_early =
                has_key && (streak.is_unusual() && streak.has_lasted() || streak.is_page());
            streak.has_responses || streak.was_reliable && streak.is_long() || is_early
        })
    }

    /// Reports whether several clients give up on a class that has had no response for so long that
    /// a backlog would be too long to measure. `silence` returns that time for the whole group,
    /// without the classes that usually take longer than its argument.
    pub(super) fn is_unanswered(&self, silence: impl Fn(Duration) -> Duration) -> bool {
        let mut pages = self
            .streaks
            .values()
            .filter(|one| one.is_page() && one.is_long());
        self.lost.len() == CLIENTS_MIN
            && pages.any(|streak| {
                // Slower requests that get responses may be polls, which need no worker.
                let has_none = streak.updated >= streak.responded + DRAIN_MAX;
                let usual_max = if has_none { PAGE_MAX } else { Duration::MAX };
                streak.updated >= streak.began + DRAIN_MAX && silence(usual_max) >= DRAIN_MAX
            })
    }

    pub(super) fn has_late_page(&self) -> bool {
        self.streaks
            .values()
            .any(|one| one.was_reliable && one.is_page())
    }

    /// Reports whether the delay has just risen, and loses more than a few impatient clients.
    pub(super) fn is_collapsing(&self, now: Duration) -> bool {
        now < self.risen + LEVEL_TIME && self.lost_share > LOST_SHARE_MIN
    }

    /// Returns the best evidence of a queue. Only a class that was reliable or is starved can show
    /// a sudden delay, because long polls look the same.
    pub(super) fn evidence(&self) -> Option<Evidence> {
        if self.lost.len() < self.seen.len() {
            return None;
        }
        let (&class, streak) = self
            .streaks
            .iter()
            .filter(|(_, streak)| self.is_enough(streak.length, streak.began, streak.updated))
            .filter(|(_, streak)| streak.has_grown() || streak.was_reliable || streak.is_starved())
            .max_by_key(|(_, streak)| (streak.has_grown(), streak.is_starved(), streak.length))?;
        let mut lost_work: Vec<_> = self.lost.iter().map(|lost| lost.usual).collect();
        lost_work.sort_unstable();
        Some(Evidence {
            class,
            usual: streak.usual,
            delay: streak.delay,
            patience: self.lost.iter().map(|lost| lost.waited).min()?,
            work: *lost_work.get(lost_work.len() / 2)?,
            bypassing: self.bypassing(streak),
            has_grown: streak.has_grown(),
            is_starved: streak.is_starved() && !streak.has_grown(),
            is_from_peer: false,
        })
    }

    /// Returns the evidence that `class` waits in the queue that another node has found.
    pub(super) fn confirm(&self, need: LimitNeed, class: UrlClass) -> Option<Evidence> {
        let streak = self.streaks.get(&class)?;
        // A quiet node may not have learned which classes are reliable, and uses each only rarely.
        let telling = self.streaks.values().filter(|one| one.may_show_queue());
        let late: usize = telling.map(|one| one.length).sum();
        (streak.may_show_queue() && late > 1
            || streak.is_long() && (streak.is_page() || !self.lost.is_empty()))
        .then(|| Evidence {
            class,
            usual: streak.usual,
            delay: streak.delay.max(need.patience),
            patience: need.patience,
            work: streak.usual,
            bypassing: self.bypassing(streak),
            has_grown: true,
            is_starved: false,
            is_from_peer: true,
        })
    }

    /// Leaves out the classes that were only the last to become late.
    fn bypassing(&self, streak: &Streak) -> ClassSet {
        let is_late = |class| self.streaks.get(&class).is_some_and(Streak::is_long);
        let ended = streak.ended.iter();
        ended.filter(|class| !is_late(*class)).collect()
    }

    /// Reports whether a response has gone to the only client that its class still serves.
    pub(super) fn is_served_alone(&mut self, sample: &ResponseWait) -> bool {
        let is_patient = self.is_patient(sample);
        let streak = self.streaks.get_mut(&sample.class);
        let starvation = streak.and_then(|streak| streak.starvation.as_mut());
        !is_patient && starvation.is_some_and(|one| one.outlasts(sample.client))
    }

    /// Reports whether a wait has lasted longer than that of a lost client.
    fn is_patient(&self, sample: &ResponseWait) -> bool {
        self.lost.iter().any(|lost| lost.waited < sample.took)
    }

    fn note_overtaking(&mut self, sample: &ResponseWait, now: Duration) {
        for (class, streak) in &mut self.streaks {
            let has_overtaken = now >= streak.began + sample.took && 2 * sample.took < streak.delay;
            if sample.has_response()
                && has_overtaken
                && *class != sample.class
                && streak.is_unusual()
            {
                streak.overtakers = streak.overtakers.with(sample.class);
            }
        }
    }

    /// Records a response that has taken longer than some clients wait. If it has reached a patient
    /// one, a drain would not be free.
    fn note_slow_response(&mut self, sample: &ResponseWait) {
        let is_unusual = self
            .streaks
            .get(&sample.class)
            .is_some_and(Streak::is_unusual);
        for streak in self.streaks.values_mut() {
            match &mut streak.starvation {
                Some(one) if sample.end == WaitOutcome::Wasted => one.note_wasted_response(),
                _ if is_unusual => streak.starvation = None,
                _ => {}
            }
        }
    }

    /// Adds a request to the streak of its class, and returns its delay. Returns `None` if it was
    /// not late.
    fn extend_streak(&mut self, sample: &ResponseWait, now: Duration) -> Option<Duration> {
        let usual = self.usual_time(sample.class).or(sample.usual)?;
        if sample.took <= late_after(usual) {
            return None;
        }
        let delay = sample.took - usual;
        let streak = self.streaks.entry(sample.class).or_insert(Streak {
            usual,
            was_reliable: sample.is_reliable,
            length: 0,
            began: now,
            updated: now,
            responded: now,
            sent: Duration::ZERO,
            delay,
            longest: sample.took,
            rises: 0,
            has_responses: false,
            only_client: Some(sample.client),
            ended: ClassSet::default(),
            overtakers: ClassSet::default(),
            starvation: None,
        });
        streak.only_client.take_if(|only| *only != sample.client);
        streak.length += 1;
        let most = if sample.has_response() {
            sample.took
        } else {
            DRAIN_MAX
        };
        streak.longest = streak.longest.max(most);
        streak.updated = now;
        streak.sent = streak.sent.max(now.saturating_sub(sample.took));
        match sample.end {
            WaitOutcome::Served => streak.starvation = None,
            WaitOutcome::Left if sample.is_mostly_served => {
                let starvation = streak
                    .starvation
                    .get_or_insert(Starvation::new(sample.client, now));
                starvation.add_lost(sample.client, now);
            }
            WaitOutcome::Left | WaitOutcome::Wasted => {}
        }
        if sample.has_response() {
            streak.has_responses = true;
            streak.responded = now;
        }
        if streak.rises == 0 {
            streak.delay = streak.delay.min(delay);
        }
        Some(delay)
    }

    /// Forgets the late responses of a class, which would hide the rise of the others. A cache hit
    /// does not show that its queue has gone.
    fn end_streak(&mut self, prompt: &ResponseWait) {
        let class = prompt.class;
        if self.usual_time(class) > Some(CACHE_FACTOR * prompt.took) {
            return;
        }
        let Some(ended) = self.streaks.remove(&class) else {
            return;
        };
        if self.has_reliable_class() {
            self.block.retain(|(_, other)| *other != class);
        }
        for streak in self.streaks.values_mut() {
            if 2 * ended.delay >= streak.delay {
                streak.ended = streak.ended.with(class);
            }
        }
    }

    /// Without one, all late requests may be long polls, whose delays rise and fall by chance.
    fn has_reliable_class(&self) -> bool {
        self.streaks.values().any(|streak| streak.was_reliable)
    }

    /// Reports whether this many late requests between `first` and `last` make a block.
    fn is_enough(&self, length: usize, first: Duration, last: Duration) -> bool {
        length >= BLOCK_LENGTH && last >= first + BLOCK_TIME
            || self.has_surge && length >= SHORT_BLOCK_LENGTH && last >= first + SHORT_BLOCK_TIME
    }

    fn add_response(&mut self, class: UrlClass, delay: Duration, now: Duration) {
        if self.block.is_empty() {
            self.block_began = now;
        }
        // This bounds the memory. If delays rise, the first ones of a block are its least.
        if self.block.len() < 8 * BLOCK_LENGTH {
            self.block.push((delay, class));
        }
        // A short block can rise by chance, which does little harm once all clients give up.
        let patience = self.lost.iter().map(|lost| lost.waited).max();
        let loses_all = patience.is_some_and(|patience| delay > patience);
        let length = self.block.len();
        if !self.is_enough(length, self.block_began, now) || length < BLOCK_LENGTH && !loses_all {
            return;
        }
        self.block.sort_unstable();
        let (least, _) = self.block[0];
        let (median, _) = self.block[self.block.len() / 2];
        let (upper_quartile, _) = self.block[self.block.len() * 3 / 4];
        // A queue delays all requests alike. Polls that have just begun grow too, but unevenly.
        // The first block spans the start of the delay, so it is never even.
        let is_even = upper_quartile < least * 2 || self.level.is_zero();
        let is_higher = least > self.level * 5 / 4;
        let mut has_risen = false;
        for (class, streak) in &mut self.streaks {
            streak.delay = least;
            let has_responded = self.block.iter().any(|(_, other)| other == class);
            if is_higher && (streak.was_reliable || has_responded && is_even) {
                streak.rises = streak.rises.saturating_add(1);
                has_risen = true;
            }
        }
        if has_risen {
            self.risen = now;
        }
        // Long polls can leave a level far above the delay of a new queue.
        let has_fallen = 2 * median < self.level && self.has_reliable_class();
        if has_risen || has_fallen || now >= self.level_end {
            // After a step, the quickest responses come first, so the first block is too low.
            self.level_end = if self.level.is_zero() {
                now
            } else {
                now + LEVEL_TIME.max(2 * median)
            };
            // After a low block, an ordinary one would look like a rise.
            self.level = if !has_fallen && self.has_reliable_class() {
                median.max(self.level)
            } else {
                median
            };
        }
        self.block.clear();
    }

    fn add_lost(&mut self, sample: &ResponseWait, now: Duration) {
        self.lost.retain(|lost| lost.client != sample.client);
        if self.lost.len() == CLIENTS_MIN {
            self.lost.remove(0);
        }
        self.lost.push(LostClient {
            client: sample.client,
            usual: self.usual_time(sample.class).unwrap_or_default(),
            waited: sample.took,
            left: now,
        });
    }
}

impl Streak {
    /// Reports whether it is more than chance: a reliable class was late twice in a row.
    fn is_unusual(&self) -> bool {
        self.was_reliable && self.length > 1
    }

    /// Reports whether its class is reliable, or usually too quick for a long poll.
    fn may_show_queue(&self) -> bool {
        self.was_reliable || self.usual.as_millis() < POLL_MILLIS_MIN.into()
    }

    /// Returns the time in which a block of its requests is expected. Long polls are always late,
    /// so that they would add up to a streak however rare they are.
    fn memory(&self) -> Duration {
        if !self.has_responses && self.is_page() {
            return DRAIN_MAX;
        }
        if !self.was_reliable {
            return MEMORY;
        }
        let lasted = self.updated.saturating_sub(self.began);
        let gap = lasted.checked_div(self.length.saturating_sub(1) as u32);
        gap.map_or(MEMORY_MAX, |gap| BLOCK_LENGTH as u32 * gap)
            .clamp(MEMORY, MEMORY_MAX)
    }

    fn loss(&self) -> ClientLoss {
        self.starvation
            .as_ref()
            .map(Starvation::loss)
            .unwrap_or_default()
    }

    fn is_starved(&self) -> bool {
        self.loss() == ClientLoss::Total
    }

    fn is_page(&self) -> bool {
        self.usual < PAGE_MAX
    }

    fn is_long(&self) -> bool {
        self.length >= BLOCK_LENGTH && self.has_lasted()
    }

    fn has_lasted(&self) -> bool {
        self.updated >= self.began + BLOCK_TIME
    }

    fn has_grown(&self) -> bool {
        self.rises >= RISES_MIN
    }
}
