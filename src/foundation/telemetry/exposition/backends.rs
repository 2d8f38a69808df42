//! Metrics of backends, summed over workers.

use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::exposition::series::{BACKEND_BOUNDS, SeriesByLabels};
use crate::exposition::{BackendDetail, BackendFacts};

pub(super) type BackendSeries<'a> = SeriesByLabels<'a, BackendFacts<'a>>;

/// Returns the series of backends: `detail` decides whether each has its own.
pub(super) fn backend_series<'a>(
    backends: &'a [BackendFacts<'a>],
    detail: BackendDetail,
) -> BackendSeries<'a> {
    let mut series = SeriesByLabels::new();
    for facts in backends {
        let group = ("group", &*facts.backend.group);
        let backend = ("backend", &*facts.backend.id);
        let labels = match detail {
            // A removed backend has no series of its own. It stays in sums, which must not fall.
            BackendDetail::Backend if facts.up.is_none() => continue,
            BackendDetail::Backend => {
                labels(&[group, backend, ("address", &facts.backend.address)])
            }
            BackendDetail::Group => labels(&[group]),
            BackendDetail::Listener => String::new(),
        };
        series.entry(labels).or_default().push(facts);
    }
    series
}

pub(super) fn backends(
    page: &mut MetricsWriter,
    series: &BackendSeries<'_>,
    detail: BackendDetail,
) {
    metrics! { page;
        /// Requests or TCP connections in flight at the backend.
        Gauge "weir_backend_in_flight" => page.sums(series, |facts| facts.backend.in_flight.into());
        /// 1 if the backend can get new requests from this node, 0 if it is down, ejected, draining
        /// or in maintenance; for a group, the sum.
        Gauge "weir_backend_up" =>
            page.known(series, MetricsWriter::sample, |facts| facts.up.map(u64::from));
        /// 1 if the backend is ejected for some or all requests; for a group, the sum.
        Gauge "weir_backend_ejected" => page.known(series, MetricsWriter::sample, |facts| {
            facts.up.map(|_| u64::from(facts.breaker > 0))
        });
    }
    if detail == BackendDetail::Backend {
        metrics! { page;
            /// State of the backend's circuit breaker: 0 not ejected, 1 ejected for some requests,
            /// 2 ejected for all.
            Gauge "weir_breaker_backend_state" =>
                page.known(series, MetricsWriter::sample, |facts| {
                    facts.up.map(|_| facts.breaker.into())
                });
        }
        if series
            .values()
            .flatten()
            .any(|facts| facts.estimate.is_some())
        {
            estimates(page, series);
        }
    }
    traffic(page, series);
}

fn estimates(page: &mut MetricsWriter, series: &BackendSeries<'_>) {
    metrics! { page;
        /// Typical response time, as estimated by the adaptive policy.
        Gauge "weir_backend_expected_latency_seconds" =>
            page.known(series, MetricsWriter::seconds, |facts| {
                Some(facts.estimate?.latency_micros)
            });
        /// Slowness relative to the group, as estimated by the adaptive policy: 2 is twice as slow.
        Gauge "weir_backend_pace_ratio" => page.known(series, MetricsWriter::thousandths, |facts| {
                Some(facts.estimate?.pace_permille)
            });
    }
}

fn traffic(page: &mut MetricsWriter, series: &BackendSeries<'_>) {
    metrics! { page;
        /// Open connections, including idle ones.
        Gauge "weir_backend_connections" => page.sums(series, |facts| facts.backend.connections);
        /// Idle connections in the pool.
        Gauge "weir_backend_idle_connections" =>
            page.sums(series, |facts| {
                facts.stats.sum(|stats| stats.connections_idle.read().into())
            });
        /// Connections established.
        Counter "weir_backend_connects_total" => page.sums(series, |facts| facts.backend.connects);
        /// Failed connection attempts.
        Counter "weir_backend_connect_failures_total" =>
            page.sums(series, |facts| facts.backend.connect_failures);
        /// Requests sent on a reused connection.
        Counter "weir_backend_reuses_total" => page.sums(series, |facts| facts.backend.reuses);
        /// Requests that failed at this backend and were retried on another.
        Counter "weir_backend_retries_total" => page.sums(series, |facts| facts.backend.retries);
        /// Retries and hedges to this backend that the limits on retries did not allow.
        Counter "weir_backend_retries_rejected_total" =>
            page.sums(series, |facts| facts.stats.sum(|stats| stats.retries_rejected.read()));
        /// Hedges sent to this backend because another was slow.
        Counter "weir_backend_hedges_total" =>
            page.sums(series, |facts| facts.stats.sum(|stats| stats.hedges.read()));
        /// Hedges to which this backend responded first.
        Counter "weir_backend_hedges_won_total" =>
            page.sums(series, |facts| facts.stats.sum(|stats| stats.hedges_won.read()));
        /// Bytes sent to the backend.
        Counter "weir_backend_sent_bytes_total" =>
            page.sums(series, |facts| facts.backend.bytes_sent);
        /// Bytes received from the backend.
        Counter "weir_backend_received_bytes_total" =>
            page.sums(series, |facts| facts.backend.bytes_received);
        /// Requests, by status returned by the backend.
        Counter "weir_backend_requests_total" =>
            page.codes(series, |facts| &facts.backend.requests);
        /// Exchanges that ended with an error while at this backend.
        Counter "weir_backend_faults_total" =>
            page.faults(series, 1, |facts| &facts.backend.faults);
        /// Time from sending the request to receiving the response head.
        Histogram "weir_backend_response_duration_seconds" => for (labels, backends) in series {
            let workers = backends.iter().flat_map(|facts| facts.stats.iter());
            page.histogram(labels, &BACKEND_BOUNDS, workers.map(|worker| &worker.latency));
        };
    }
}
