//! The traffic of listeners between two readings of their counters.

use std::collections::{BTreeMap, HashMap};

use tokio::time::Instant;
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;
use weir_planner::registry::ListenerEntry;
use weir_state::{Listener, TrafficSample};
use weir_telemetry::histogram::LatencyHistogram;
use weir_telemetry::quantiles::quantiles;

use super::per_second;
use crate::status::listener_counters;

/// The counters of all listeners at one time.
pub(super) struct ListenerReading {
    at: Instant,
    listeners: HashMap<ListenerSlot, (Listener, LatencyHistogram)>,
}

impl ListenerReading {
    pub(super) fn measure<'e>(
        entries: impl IntoIterator<Item = &'e ListenerEntry>,
        at: Instant,
    ) -> ListenerReading {
        let listeners = entries.into_iter().map(|entry| {
            let latency = LatencyHistogram::default();
            for worker in entry.stats.iter() {
                let add = |low, _, count| latency.record_many(low, count);
                worker.latency.visit(add);
            }
            (entry.slot, (listener_counters(entry), latency))
        });
        ListenerReading {
            at,
            listeners: listeners.collect(),
        }
    }

    pub(super) fn at(&self) -> Instant {
        self.at
    }

    /// Returns the traffic since an earlier reading: that of some listeners, or of all.
    pub(super) fn since(
        &self,
        before: &ListenerReading,
        at_ms: u64,
        only: Option<&[ListenerSlot]>,
    ) -> TrafficSample {
        let all = || self.listeners.keys().copied().collect();
        let slots: Vec<ListenerSlot> = only.map_or_else(all, <[_]>::to_vec);
        let unused = (Listener::default(), LatencyHistogram::default());
        let mut sums = Listener::default();
        let latency = LatencyHistogram::default();
        for slot in slots {
            let Some((now, latency_now)) = self.listeners.get(&slot) else {
                continue;
            };
            // A new listener may have got the slot of a removed one.
            let known = before.listeners.get(&slot);
            let known = known.filter(|(was, _)| was.address == now.address);
            let (was, latency_was) = known.unwrap_or(&unused);
            sums.connections += now.connections;
            sums.connections_total += now.connections_total.saturating_sub(was.connections_total);
            sums.bytes_received += now.bytes_received.saturating_sub(was.bytes_received);
            sums.bytes_sent += now.bytes_sent.saturating_sub(was.bytes_sent);
            add_growth(&mut sums.requests, &now.requests, &was.requests);
            add_growth(&mut sums.faults, &now.faults, &was.faults);
            latency_now.visit(|low, _, count| {
                latency.record_many(low, count.saturating_sub(latency_was.count_at(low)));
            });
        }
        sample(&sums, &latency, (self.at - before.at).as_secs_f64(), at_ms)
    }
}

fn add_growth<K: Clone + Ord>(
    sums: &mut BTreeMap<K, u64>,
    now: &BTreeMap<K, u64>,
    before: &BTreeMap<K, u64>,
) {
    for (key, count) in now {
        let growth = count.saturating_sub(before.get(key).copied().unwrap_or(0));
        if growth > 0 {
            *sums.entry(key.clone()).or_default() += growth;
        }
    }
}

fn sample(sums: &Listener, latency: &LatencyHistogram, seconds: f64, at_ms: u64) -> TrafficSample {
    let rate = |count: u64| per_second(count as f64, seconds);
    let responses = |statuses| rate(sums.requests.range(statuses).map(|(_, count)| count).sum());
    let percentiles = quantiles([latency].into_iter());
    let millis = |micros| (percentiles.count > 0).then_some(micros as f64 / 1e3);
    let mut rows = BTreeMap::<u64, u64>::new();
    latency.visit(|low, high, count| {
        let row = 4.0 * (low.midpoint(high).max(1) as f64).log2();
        *rows.entry(row as u64).or_default() += count;
    });
    let faults = sums.faults.iter();
    let errors = faults.filter(|(fault, _)| *fault != Fault::Moved.name());
    TrafficSample {
        at_ms,
        requests: responses(0..600),
        client_errors: responses(400..500),
        failures: responses(500..600),
        errors: errors
            .map(|(fault, count)| (fault.clone(), rate(*count)))
            .collect(),
        accepted: rate(sums.connections_total),
        connections: sums.connections,
        bytes_received: rate(sums.bytes_received),
        bytes_sent: rate(sums.bytes_sent),
        p50_ms: millis(percentiles.p50),
        p99_ms: millis(percentiles.p99),
        latencies: rows.into_iter().map(<[u64; 2]>::from).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weir_base::id::WorkerId;
    use weir_telemetry::stats::PerWorker;

    use super::*;

    fn listener(slot: u16, port: u16) -> ListenerEntry {
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], port));
        ListenerEntry {
            slot: ListenerSlot(slot.into()),
            name: "web".into(),
            address: address.into(),
            stats: PerWorker::new(1),
            live: true,
        }
    }

    fn serve(listener: &ListenerEntry, requests: u64, status: u16, micros: u64) {
        let stats = listener.stats.for_worker(WorkerId(0));
        (0..requests).for_each(|_| stats.requests.inc(status));
        stats.latency.record_many(micros, requests);
    }

    #[test]
    fn sample_has_only_the_requests_between_two_readings() {
        let start = Instant::now();
        let kept = listener(0, 80);
        let removed = listener(1, 81);
        serve(&kept, 1000, 500, 900_000);
        serve(&removed, 1000, 200, 900_000);
        let before = ListenerReading::measure([&kept, &removed], start);
        let added = listener(1, 82);
        serve(&kept, 90, 200, 16);
        serve(&kept, 6, 429, 16);
        serve(&added, 4, 503, 64);
        let now = ListenerReading::measure([&kept, &added], start + Duration::from_secs(2));

        let all = now.since(&before, 0, None);
        let rates = [all.requests, all.client_errors, all.failures];
        assert_eq!(rates, [50.0, 3.0, 2.0]);
        assert_eq!([all.p50_ms, all.p99_ms], [Some(0.016), Some(0.064)]);
        assert_eq!(all.latencies, [[16, 96], [24, 4]]);
        assert_eq!(now.since(&before, 0, Some(&[added.slot])).requests, 2.0);
        assert_eq!(now.since(&now, 0, None).p99_ms, None);
    }
}
