//! Where the time of requests went in the last minute.
//!
//! Totals are sampled every ten seconds, and a response is the difference between now and the
//! oldest sample. So a profile is available at once, and the hot path pays only for what it counts
//! anyway: the total time at listeners, the time to the response head at backends, and the time
//! that some requests wait for the client, in a queue or for a connection. A retried request counts
//! at each backend that was tried.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use weir_state::{self as state, PartOfTime};

use super::ApiContext;

/// Sampling interval.
const EVERY: Duration = Duration::from_secs(10);

/// Number of samples that are kept. They cover one minute.
const KEPT: usize = 7;

/// Samples of the totals, oldest first.
#[derive(Default)]
pub(crate) struct Profile(Mutex<VecDeque<ProfileTotals>>);

/// Total times of all requests so far, in microseconds.
#[derive(Clone, Copy, Debug)]
struct ProfileTotals {
    at: Instant,
    requests: u64,
    whole: u64,
    client_wait: u64,
    queue: u64,
    connect: u64,
    /// Time to the response head, including the time to connect.
    upstream: u64,
}

/// Samples the totals periodically.
pub(super) async fn follow(sources: Arc<ApiContext>) {
    loop {
        sources.profile.note(ProfileTotals::collect(&sources));
        tokio::time::sleep(EVERY).await;
    }
}

/// Returns the profile of the last minute.
pub(super) fn show(sources: &ApiContext) -> state::Profile {
    let now = ProfileTotals::collect(sources);
    now.since(&sources.profile.oldest().unwrap_or(now))
}

impl Profile {
    fn note(&self, sums: ProfileTotals) {
        let mut all = self.0.lock();
        if all.len() == KEPT {
            all.pop_front();
        }
        all.push_back(sums);
    }

    fn oldest(&self) -> Option<ProfileTotals> {
        let all = self.0.lock();
        all.front().copied()
    }
}

impl ProfileTotals {
    fn collect(sources: &ApiContext) -> ProfileTotals {
        let mut sums = ProfileTotals {
            at: Instant::now(),
            requests: 0,
            whole: 0,
            client_wait: 0,
            queue: 0,
            connect: 0,
            upstream: 0,
        };
        for worker in &sources.node.workers {
            sums.client_wait += worker.phases.client_wait.sum_micros();
            sums.queue += worker.phases.queue.sum_micros();
            sums.connect += worker.phases.connect.sum_micros();
        }
        if let Some(view) = &*sources.node.view.load() {
            for worker in view.listeners().iter().flat_map(|entry| entry.stats.iter()) {
                sums.requests += worker.requests.total();
                sums.whole += worker.latency.sum_micros();
            }
            for worker in view.backends().iter().flat_map(|entry| entry.stats.iter()) {
                sums.upstream += worker.latency.sum_micros();
            }
        }
        sums
    }

    /// Returns the difference to `before`. Counters of removed objects are gone, so a difference
    /// may be negative; it is reported as 0.
    fn since(&self, before: &ProfileTotals) -> state::Profile {
        let requests = self.requests.saturating_sub(before.requests);
        let whole = self.whole.saturating_sub(before.whole);
        let client_wait = self.client_wait.saturating_sub(before.client_wait);
        let queue = self.queue.saturating_sub(before.queue);
        let connect = self.connect.saturating_sub(before.connect);
        let upstream = self.upstream.saturating_sub(before.upstream);
        let before_relay = client_wait + queue + upstream;
        let parts = [
            ("client_wait", client_wait),
            ("queue", queue),
            ("connect", connect),
            ("upstream", upstream.saturating_sub(connect)),
            ("relay", whole.saturating_sub(before_relay)),
        ]
        .map(|(name, micros)| PartOfTime {
            part: name.into(),
            share: ratio(micros, whole),
            mean_ms: ratio(micros, requests) / 1e3,
        });
        state::Profile {
            seconds: self.at.duration_since(before.at).as_secs_f64(),
            requests,
            mean_ms: ratio(whole, requests) / 1e3,
            parts: parts.into(),
        }
    }
}

/// Returns 0 if `whole` is 0.
fn ratio(part: u64, whole: u64) -> f64 {
    match whole {
        0 => 0.0,
        _ => part as f64 / whole as f64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(at: Instant, requests: u64) -> ProfileTotals {
        ProfileTotals {
            at,
            requests,
            whole: requests * 10_000,
            client_wait: requests * 1000,
            queue: requests * 2000,
            connect: requests * 500,
            upstream: requests * 4000,
        }
    }

    #[test]
    fn parts_add_up_to_the_whole() {
        let began = Instant::now();
        let profile = sums(began + Duration::from_secs(60), 150).since(&sums(began, 50));
        assert_eq!(profile.seconds, 60.0);
        assert_eq!((profile.requests, profile.mean_ms), (100, 10.0));
        let parts = &profile.parts;
        let means: Vec<f64> = parts.iter().map(|part| part.mean_ms).collect();
        assert_eq!(means, [1.0, 2.0, 0.5, 3.5, 3.0]);
        let shares: f64 = parts.iter().map(|part| part.share).sum();
        assert!((shares - 1.0).abs() < 1e-9, "{shares}");
    }

    #[test]
    fn a_minute_is_kept_and_nothing_is_divided_by_nothing() {
        let profile = Profile::default();
        assert!(profile.oldest().is_none());
        let began = Instant::now();
        for round in 0..20 {
            profile.note(sums(began + round * EVERY, u64::from(round)));
        }
        assert_eq!(profile.oldest().unwrap().requests, 13);
        let nothing = sums(began, 5).since(&sums(began, 9));
        assert_eq!((nothing.requests, nothing.mean_ms), (0, 0.0));
    }
}
