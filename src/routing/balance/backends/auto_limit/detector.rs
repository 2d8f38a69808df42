//! Decides when the adaptive limit starts, and to which URL classes it applies.
//!
//! Nothing is counted until a client gives up. That begins a [`Survey`] of about a second, which
//! compares the requests of each class with its prompt responses and its losses. A busy class that
//! responds promptly leaves the survey early, so that workers rarely meet at the lock.

use std::time::Duration;

use crate::backends::availability::ClientMark;
use crate::backends::judgement::{
    CLASSES, ClassSet, POLL_MILLIS_MIN, RequestProfile, UrlClass, WORK_MILLIS_MIN,
};

/// No response that is this quick is late.
pub(super) const LATE_MIN: Duration = Duration::from_millis(100);

/// A quicker response may come from a cache or a file, and need no worker.
pub(super) const WORK_MIN: Duration = Duration::from_millis(WORK_MILLIS_MIN as u64);

/// A class with slower responses may consist of long polls.
const POLL_MIN: Duration = Duration::from_millis(POLL_MILLIS_MIN as u64);

/// A survey gives no result before the first of these times. It ends after the second if it has
/// seen enough requests, and else after the third.
const SURVEY_MIN: Duration = Duration::from_millis(500);
const SURVEY_USUAL: Duration = Duration::from_millis(1500);
const SURVEY_MAX: Duration = Duration::from_secs(10);
const REQUESTS_ENOUGH: u32 = 20;

const LOSSES_MIN: u32 = 5;

/// How the wait for the head of a response has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitResult {
    /// The response has needed no worker, so it shows nothing.
    CacheHit,
    Prompt,
    /// The response was neither prompt nor late.
    Slow,
    Late,
    /// The client left before the response was late.
    Cancelled,
    /// The client gave up, although a later request was served. That is normal for long polls, and
    /// for backends that are slow but not full.
    Overtaken,
    /// The client gave up, and no later request was served.
    Lost,
    /// The same after a short wait, or in a class that may consist of long polls.
    Unanswered,
}

/// The wait of one request at its backend.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseWait {
    pub(super) profile: RequestProfile,
    pub(super) took: Duration,
    /// The usual time of its class.
    pub(super) usual: Option<Duration>,
    pub(super) result: WaitResult,
}

/// The findings that start a limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct OverloadEvidence {
    /// The usual time of the requests that were lost.
    pub(super) usual: Duration,
    /// The mean time after which they were lost.
    pub(super) patience: Duration,
    /// Requests a second.
    pub(super) rate: f32,
    /// Late responses a second.
    pub(super) throughput: f32,
}

pub(super) struct Survey {
    began: Duration,
    watched: ClassSet,
    sent: u32,
    /// The requests whose clients have given up, and those that got a response from a worker.
    deserted: RequestTally,
    answered: RequestTally,
    classes: Box<[ClassTally; CLASSES]>,
}

#[derive(Clone, Copy, Default)]
struct ClassTally {
    usual: Option<Duration>,
    prompt: u32,
    slow: u32,
    late: u32,
    cancelled: u32,
    unanswered: u32,
    sent: RequestTally,
    /// All losses, and the sum of their times.
    given_up: u32,
    waited: Duration,
    lost: RequestTally,
}

/// A number of requests, and roughly the set of their clients.
#[derive(Clone, Copy, Default)]
struct RequestTally {
    requests: u32,
    clients: u128,
}

impl ResponseWait {
    pub(super) fn is_loss(&self) -> bool {
        matches!(
            self.result,
            WaitResult::Lost | WaitResult::Unanswered | WaitResult::Overtaken
        )
    }
}

impl Survey {
    pub(super) fn new(began: Duration) -> Survey {
        Survey {
            began,
            watched: ClassSet::ALL,
            sent: 0,
            deserted: RequestTally::default(),
            answered: RequestTally::default(),
            classes: Box::new([ClassTally::default(); CLASSES]),
        }
    }

    /// Returns the classes whose requests it still needs to see.
    pub(super) fn watched(&self) -> ClassSet {
        self.watched
    }

    pub(super) fn is_over(&self, now: Duration) -> bool {
        let age = now.saturating_sub(self.began);
        age >= SURVEY_MAX || age >= SURVEY_USUAL && self.sent >= REQUESTS_ENOUGH
    }

    pub(super) fn count_sent(&mut self, profile: RequestProfile) {
        self.sent += 1;
        self.classes[profile.class.index()].sent.add(profile.client);
    }

    pub(super) fn count(&mut self, wait: &ResponseWait) {
        let RequestProfile { class, client, .. } = wait.profile;
        let tally = &mut self.classes[class.index()];
        tally.usual = wait.usual;
        match wait.result {
            WaitResult::CacheHit => {
                tally.sent.requests = tally.sent.requests.saturating_sub(1);
            }
            WaitResult::Prompt => tally.prompt += 1,
            WaitResult::Slow => tally.slow += 1,
            WaitResult::Late => tally.late += 1,
            WaitResult::Cancelled => tally.cancelled += 1,
            WaitResult::Overtaken => {}
            WaitResult::Unanswered => tally.unanswered += 1,
            WaitResult::Lost => tally.lost.add(client),
        }
        if wait.is_loss() {
            tally.given_up += 1;
            tally.waited += wait.took;
            self.deserted.add(client);
        }
        let is_response = matches!(
            wait.result,
            WaitResult::Prompt | WaitResult::Slow | WaitResult::Late
        );
        if is_response && wait.usual >= Some(WORK_MIN) {
            self.answered.add(client);
        }
        if tally.prompt >= 2 * REQUESTS_ENOUGH && !tally.is_late() {
            self.watched = self.watched.without(class);
        }
    }

    pub(super) fn is_late(&self, class: UrlClass, now: Duration) -> bool {
        now >= self.began + SURVEY_MIN
            && self.watched.contains(class)
            && self.classes[class.index()].is_late()
    }

    /// Reports whether a class that is usually prompt gets no responses, only clients that give up.
    /// That starts no limit if other classes are served. But it may be what fills the backends.
    pub(super) fn is_deserted(&self, class: UrlClass, now: Duration) -> bool {
        let tally = &self.classes[class.index()];
        tally.given_up > 0
            && now >= self.began + SURVEY_MIN
            && tally.prompt + tally.slow == 0
            && tally.usual.is_some_and(|usual| usual < POLL_MIN)
    }

    /// Reports whether nearly all clients give up, not counting those that need no worker. The
    /// requests of one client do not outweigh many others that are served.
    pub(super) fn has_few_responses(&self) -> bool {
        self.deserted.requests >= REQUESTS_ENOUGH + 8 * self.answered.requests
            && self.deserted.client_count() >= self.answered.client_count()
    }

    pub(super) fn late_classes(&self, now: Duration) -> ClassSet {
        self.watched
            .iter()
            .filter(|class| self.is_late(*class, now))
            .collect()
    }

    /// Returns evidence if the late classes lose a quarter of their requests, or of their clients.
    /// Counting only requests, a patient flood would hide the losses of everybody else.
    pub(super) fn find_overload(&self, now: Duration) -> Option<OverloadEvidence> {
        let mut all = ClassTally::default();
        let mut responses = 0;
        let mut usual_times = Vec::new();
        for class in self.late_classes(now).iter() {
            let tally = &self.classes[class.index()];
            all.sent.merge(tally.sent);
            all.given_up += tally.given_up;
            all.prompt += tally.prompt;
            all.late += tally.late;
            responses += tally.prompt + tally.slow + tally.late;
            all.lost.merge(tally.lost);
            all.waited += tally.waited;
            // A client that invents URLs must not outvote the others.
            let votes = 1 + CLASSES * tally.lost.client_count().min(LOSSES_MIN) as usize;
            usual_times.extend(std::iter::repeat_n(tally.usual, votes).flatten());
        }
        let loses_quarter = |count: fn(RequestTally) -> u32| {
            count(all.lost) >= LOSSES_MIN && 4 * count(all.lost) >= count(all.sent)
        };
        // This needs no knowledge of what is usual. It also holds for backends that share their CPU
        // among all requests, and so still serve the smallest ones.
        let worked: u32 = self
            .classes
            .iter()
            .filter(|tally| tally.usual >= Some(WORK_MIN))
            .map(|tally| tally.prompt + tally.slow)
            .sum();
        let loses_most = all.given_up >= REQUESTS_ENOUGH + 4 * all.late + 8 * worked
            && 4 * all.given_up >= 3 * all.sent.requests;
        // With little traffic, a few clients can give up together by chance.
        let is_chance = all.lost.requests < LOSSES_MIN + 2 * all.prompt;
        let is_overloaded = loses_most
            || !is_chance
                && (loses_quarter(|tally| tally.requests)
                    || loses_quarter(RequestTally::client_count));
        // Late responses alone are no overload while they come as often as the requests.
        let keeps_up = all.given_up < LOSSES_MIN && 3 * responses >= 2 * all.sent.requests;
        if !is_overloaded || keeps_up || all.sent.requests < LOSSES_MIN {
            return None;
        }
        usual_times.sort_unstable();
        let median = usual_times.get(usual_times.len().saturating_sub(1) / 2);
        let patience = all.waited / all.given_up;
        let seconds = (now - self.began).as_secs_f32();
        Some(OverloadEvidence {
            throughput: all.late as f32 / seconds,
            usual: median.copied().unwrap_or(patience / 8),
            patience,
            rate: self.sent as f32 / seconds,
        })
    }
}

impl ClassTally {
    /// One lost request is enough, or two late responses, or eight that were cancelled. Each prompt
    /// response outweighs twice as much. But a few cache hits do not hide that nearly all give up.
    fn is_late(&self) -> bool {
        8 * (self.lost.requests + self.unanswered) + 4 * self.late + self.cancelled
            >= 8 + 16 * self.prompt
            || self.given_up >= REQUESTS_ENOUGH + 8 * self.prompt
    }
}

impl RequestTally {
    fn add(&mut self, client: ClientMark) {
        self.requests += 1;
        self.clients |= 1 << client.bucket(u128::BITS as usize);
    }

    fn merge(&mut self, other: RequestTally) {
        self.requests += other.requests;
        self.clients |= other.clients;
    }

    /// Estimates the number of clients by linear counting (Whang et al., 1990). Once all bits are
    /// set, each request counts as a client.
    fn client_count(self) -> u32 {
        let bits = u128::BITS as f32;
        let estimate = bits * (bits / self.clients.count_zeros() as f32).ln();
        (estimate.round() as u32).min(self.requests)
    }
}
