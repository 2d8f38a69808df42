//! Tells a backend that is behind because of a flood from one that hangs.
//!
//! Once its clients leave, both are silent. But a flooded backend gets several times its usual
//! requests, and its responses were slow before they ceased. Ejecting it would only move the flood
//! to the next backend, along with all sessions. The rise must be twice that at the other backends,
//! because if they serve a similar one, this backend is at fault.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::review::EVIDENCE_MILLIS;
use super::trust::STEP;
use crate::table::Group;

/// A flood has this many times the usual rate of requests. It ends below the second factor, because
/// the rate of a single second varies.
const FLOOD_FACTOR: f32 = 3.0;
const END_FACTOR: f32 = 2.0;

/// The requests that one backend is sent.
#[derive(Default)]
pub(super) struct FloodDetector {
    /// Their number when it was last read, and the time of that.
    count: AtomicU64,
    counted: AtomicStamp,
    /// The usual requests in a second, and the weight of the seconds that this average covers.
    weighted_rate: AtomicF32,
    weight: AtomicF32,
    /// When a response of a prompt class was last overdue.
    overdue: AtomicStamp,
    is_flooded: AtomicBool,
}

/// The requests in a second: the latest, and the usual ones.
#[derive(Clone, Copy)]
struct RequestRate {
    latest: f32,
    usual: f32,
}

/// Looks for floods, once a second while the group has requests.
pub(super) fn find_floods(group: &Group) {
    let Some((now, millis)) = group.history().begin_count() else {
        return;
    };
    let mut rates = Vec::new();
    for backend in group.backends() {
        if let Some(history) = backend.load.reputation().history() {
            let count = backend.stats.iter().map(|worker| worker.sent.read());
            let rate = history.flood.measure(count.sum(), now);
            rates.extend(rate.map(|rate| (&history.flood, rate)));
        }
    }
    let latest: f32 = rates.iter().map(|(_, rate)| rate.latest).sum();
    let usual: f32 = rates.iter().map(|(_, rate)| rate.usual).sum();
    for (detector, rate) in rates {
        let others_rise = (latest - rate.latest) / (usual - rate.usual).max(1.0);
        let rise = rate.latest / rate.usual;
        let is_flooded = group.binds_requests() && detector.judge(rise, others_rise, now, millis);
        detector.is_flooded.store(is_flooded, Relaxed);
        if !is_flooded {
            detector.learn(rate.latest);
        }
    }
}

impl FloodDetector {
    pub(super) fn is_flooded(&self) -> bool {
        self.is_flooded.load(Relaxed)
    }

    pub(super) fn note_overdue_response(&self, now: MilliStamp) {
        self.overdue.set(now);
    }

    /// Reports whether the last `millis` show a flood. The rises are relative to the usual rates.
    fn judge(&self, rise: f32, others_rise: f32, now: MilliStamp, millis: u32) -> bool {
        let overdue_millis = self.overdue.age(now);
        if self.is_flooded() {
            rise > END_FACTOR && overdue_millis <= EVIDENCE_MILLIS
        } else {
            rise > FLOOD_FACTOR && rise > 2.0 * others_rise && overdue_millis <= millis
        }
    }

    /// Returns the rate since the last call, if there were requests. `count` is their total.
    fn measure(&self, count: u64, now: MilliStamp) -> Option<RequestRate> {
        let millis = self.counted.age(now);
        self.counted.set(now);
        let new = count.saturating_sub(self.count.swap(count, Relaxed));
        if millis == u32::MAX || new == 0 {
            self.is_flooded.store(false, Relaxed);
            return None;
        }
        let latest = new as f32 * 1000.0 / millis.max(1) as f32;
        let usual = match self.weight.get() {
            0.0 => latest,
            weight => (self.weighted_rate.get() / weight).max(1.0),
        };
        Some(RequestRate { latest, usual })
    }

    fn learn(&self, rate: f32) {
        for (average, value) in [(&self.weight, 1.0), (&self.weighted_rate, rate)] {
            average.set(average.get() + (value - average.get()) * STEP);
        }
    }

    /// Forgets the usual rate.
    pub(super) fn reset(&self) {
        self.counted.set(MilliStamp::NEVER);
        self.weighted_rate.set(0.0);
        self.weight.set(0.0);
        self.is_flooded.store(false, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backend was ejected in such a second, and the flood took the next one down.
    #[test]
    fn flood_outlasts_a_second_with_fewer_requests() {
        let detector = FloodDetector::default();
        let now = MilliStamp::from_micros(60_000_000);
        detector.note_overdue_response(now);
        let verdicts = [2.8, 4.0, 2.8, 1.2].map(|rise| {
            let is_flooded = detector.judge(rise, 1.0, now, 1000);
            detector.is_flooded.store(is_flooded, Relaxed);
            is_flooded
        });
        assert_eq!(verdicts, [false, true, true, false]);
    }
}
