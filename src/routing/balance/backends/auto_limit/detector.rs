//! Finds evidence that requests wait in a queue inside the backends.
//!
//! A queue delays every request, so one prompt response ends the evidence of its URL class. A queue
//! that grows also delays each response more than the earlier ones. A pause or a slow database does
//! that only once, and long polls never.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_base::id::BackendSlot;

use crate::backends::availability::ClientMark;
use crate::backends::judgement::{ClassSet, POLL_MILLIS_MIN, UrlClass, late_after};

/// Late responses are compared in blocks of at least this many, and of at least this duration.
const BLOCK_LENGTH: usize = 8;
const BLOCK_TIME: Duration = Duration::from_millis(500);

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
}

/// The requests of a class since its last prompt response.
struct Streak {
    /// The usual time before they were late.
    usual: Duration,
    was_reliable: bool,
    length: usize,
    began: Duration,
    updated: Duration,
    /// The least by which they have lately exceeded the usual time.
    delay: Duration,
    /// How often the delay has risen. It never falls, because clients that leave hide the rest of
    /// the rise.
    rises: u8,
    has_responses: bool,
}

struct LostClient {
    client: ClientMark,
    waited: Duration,
    left: Duration,
}

/// A wait for the head of a response that has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseWait {
    /// Its backend, if sessions or keys choose that, so that one can fall behind alone.
    pub(super) scope: Option<BackendSlot>,
    pub(super) class: UrlClass,
    pub(super) client: ClientMark,
    pub(super) took: Duration,
    /// False if the client or a timeout has ended it.
    pub(super) has_response: bool,
    pub(super) usual: Option<Duration>,
    /// True if working backends respond promptly to nearly all requests of its class.
    pub(super) is_reliable: bool,
}

/// A URL class whose requests are all late by more and more, while clients give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Evidence {
    pub(super) usual: Duration,
    pub(super) delay: Duration,
    /// The least that a client waited before it gave up.
    pub(super) patience: Duration,
}

impl ResponseWait {
    pub(super) fn is_late(&self) -> bool {
        self.usual
            .is_some_and(|usual| self.took > late_after(usual))
    }
}

impl Detector {
    pub(super) fn record(&mut self, sample: &ResponseWait, now: Duration) {
        if self.seen.len() < CLIENTS_MIN && !self.seen.contains(&sample.client) {
            self.seen.push(sample.client);
        }
        self.lost_share += (f32::from(!sample.has_response) - self.lost_share) / 32.0;
        match (self.extend_streak(sample, now), sample.has_response) {
            (Some(delay), true) => {
                // The delays of polls would hide the rise of the pages.
                if self.streaks[&sample.class].is_page() || !self.has_reliable_class() {
                    self.add_response(sample.class, delay, now);
                }
            }
            (Some(_), false) => self.add_lost(sample, now),
            (None, true) => self.end_streak(sample.class),
            (None, false) => {}
        }
    }

    /// Forgets what is too old to count.
    pub(super) fn expire(&mut self, now: Duration) {
        self.streaks
            .retain(|_, streak| now < streak.updated + MEMORY);
        self.lost.retain(|lost| now < lost.left + MEMORY);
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

    /// Reports whether the responses to abandoned requests could show a growing delay.
    pub(super) fn awaits_responses(&self) -> bool {
        let mut streaks = self.streaks.values();
        streaks.any(|streak| streak.has_responses || streak.was_reliable && streak.is_long())
    }

    /// Reports whether the delay has just risen, and loses more than a few impatient clients.
    pub(super) fn is_collapsing(&self, now: Duration) -> bool {
        now < self.risen + LEVEL_TIME && self.lost_share > LOST_SHARE_MIN
    }

    pub(super) fn evidence(&self) -> Option<Evidence> {
        if self.lost.len() < self.seen.len() {
            return None;
        }
        let streaks = self.streaks.values();
        let grown = streaks.filter(|streak| streak.is_long() && streak.rises >= RISES_MIN);
        let streak = grown.max_by_key(|streak| streak.length)?;
        Some(Evidence {
            usual: streak.usual,
            delay: streak.delay,
            patience: self.lost.iter().map(|lost| lost.waited).min()?,
        })
    }

    /// Adds a request to the streak of its class, and returns its delay. Returns `None` if it was
    /// not late.
    fn extend_streak(&mut self, sample: &ResponseWait, now: Duration) -> Option<Duration> {
        let known = self.streaks.get(&sample.class);
        let usual = known.map(|streak| streak.usual).or(sample.usual)?;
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
            delay,
            rises: 0,
            has_responses: false,
        });
        streak.length += 1;
        streak.updated = now;
        streak.has_responses |= sample.has_response;
        if streak.rises == 0 {
            streak.delay = streak.delay.min(delay);
        }
        Some(delay)
    }

    /// Forgets the late responses of a class, which would hide the rise of the others.
    fn end_streak(&mut self, class: UrlClass) {
        if self.streaks.remove(&class).is_some() && self.has_reliable_class() {
            self.block.retain(|(_, other)| *other != class);
        }
    }

    /// Without one, all late requests may be long polls, whose delays rise and fall by chance.
    fn has_reliable_class(&self) -> bool {
        self.streaks.values().any(|streak| streak.was_reliable)
    }

    fn add_response(&mut self, class: UrlClass, delay: Duration, now: Duration) {
        if self.block.is_empty() {
            self.block_began = now;
        }
        // This bounds the memory. If delays rise, the first ones of a block are its least.
        if self.block.len() < 8 * BLOCK_LENGTH {
            self.block.push((delay, class));
        }
        if self.block.len() < BLOCK_LENGTH || now < self.block_began + BLOCK_TIME {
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
            waited: sample.took,
            left: now,
        });
    }
}

impl Streak {
    /// Reports whether its class is reliable, or usually too quick for a long poll. A quiet node
    /// may not have learned which classes are reliable.
    fn is_page(&self) -> bool {
        self.was_reliable || self.usual.as_millis() < POLL_MILLIS_MIN.into()
    }

    fn is_long(&self) -> bool {
        self.length >= BLOCK_LENGTH && self.updated >= self.began + BLOCK_TIME
    }
}
