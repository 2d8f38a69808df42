//! Metrics of listeners and backends, summed over workers.

use std::collections::BTreeMap;

use weir_base::fault::Fault;
use weir_state::{Listener, Word};

use crate::counter::Counter;
use crate::exposition::page::{MetricKind, MetricsWriter, labels};
use crate::exposition::{BackendDetail, BackendFacts, ListenerFacts};
use crate::stats::ShadowStats;
use crate::totals::sum_by_key;

/// Bounds for listeners: 0.5 ms to 67 s, doubling.
pub(super) const LISTENER_BOUNDS: [u64; 18] = powers_of_two(9, 1);

/// Bounds for backends: 1 ms to 67 s, each four times the previous one. There are half as many as
/// for listeners, because there are many backends.
pub(super) const BACKEND_BOUNDS: [u64; 9] = powers_of_two(10, 2);

/// Bounds for the time that a worker itself takes: 4 us to 66 ms, each four times the previous one.
pub(super) const ADDED_BOUNDS: [u64; 8] = powers_of_two(2, 2);

const fn powers_of_two<const N: usize>(first: u32, step: u32) -> [u64; N] {
    let mut bounds = [0; N];
    let mut exponent = first;
    let mut index = 0;
    while index < N {
        bounds[index] = 1 << exponent;
        exponent += step;
        index += 1;
    }
    bounds
}

/// The lines of a family by their labels, each with the objects whose values it adds up.
pub(super) type MetricLines<'a, T> = BTreeMap<String, Vec<&'a T>>;

/// Writes families that have the same lines.
pub(super) struct Families<'a, T> {
    pub(super) page: &'a mut MetricsWriter,
    pub(super) lines: &'a MetricLines<'a, T>,
}

impl<T> Families<'_, T> {
    pub(super) fn counter(&mut self, name: &'static str, help: &str, value: fn(&T) -> u64) {
        self.page.family(name, MetricKind::Counter, help);
        self.samples(MetricsWriter::sample, |object| Some(value(object)));
    }

    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: fn(&T) -> u64) {
        self.page.family(name, MetricKind::Gauge, help);
        self.samples(MetricsWriter::sample, |object| Some(value(object)));
    }

    /// Writes a sample for each line that has an object with a value.
    fn samples(
        &mut self,
        write: fn(&mut MetricsWriter, &str, u64),
        value: impl Fn(&T) -> Option<u64>,
    ) {
        for (labels, objects) in self.lines {
            let values = objects.iter().filter_map(|object| value(object));
            if let Some(sum) = values.reduce(|sum, value| sum + value) {
                write(self.page, labels, sum);
            }
        }
    }

    fn any(&self, is: fn(&T) -> bool) -> bool {
        self.lines.values().flatten().any(|object| is(object))
    }

    fn codes(&mut self, name: &'static str, help: &str, counts: fn(&T) -> &BTreeMap<u16, u64>) {
        self.page.family(name, MetricKind::Counter, help);
        for (labels, objects) in self.lines {
            let counts = objects.iter().flat_map(|object| counts(object));
            for (code, count) in sum_by_key(counts.map(|(code, count)| (*code, *count))) {
                self.page.sample_with_code(&[labels], code, count);
            }
        }
    }

    fn faults(
        &mut self,
        name: &'static str,
        help: &str,
        zeros: bool,
        counts: fn(&T) -> &BTreeMap<Word, u64>,
    ) {
        self.page.family(name, MetricKind::Counter, help);
        for (labels, objects) in self.lines {
            for fault in Fault::ALL.map(Fault::name) {
                let counts = objects
                    .iter()
                    .filter_map(|object| counts(object).get(fault));
                let sum = counts.sum();
                if zeros || sum > 0 {
                    self.page.sample_by(labels, "fault", fault, sum);
                }
            }
        }
    }
}

pub(super) fn listeners(page: &mut MetricsWriter, listeners: &[ListenerFacts<'_>]) {
    let mut lines = MetricLines::new();
    for facts in listeners {
        let Listener { name, address, .. } = &facts.listener;
        let labels = labels(&[("listener", name), ("address", address)]);
        lines.entry(labels).or_default().push(facts);
    }
    let mut all = Families {
        page,
        lines: &lines,
    };
    all.counter(
        "weir_listener_accepts_total",
        "Connections accepted.",
        |facts| facts.listener.connections_total,
    );
    all.gauge(
        "weir_listener_connections",
        "Open client connections.",
        |facts| facts.listener.connections,
    );
    all.counter(
        "weir_listener_accept_errors_total",
        "Failed accepts.",
        |facts| facts.stats.sum(|worker| worker.accept_errors.read()),
    );
    all.counter(
        "weir_listener_received_bytes_total",
        "Bytes received from clients.",
        |facts| facts.listener.bytes_received,
    );
    all.counter(
        "weir_listener_sent_bytes_total",
        "Bytes sent to clients.",
        |facts| facts.listener.bytes_sent,
    );
    all.codes(
        "weir_listener_requests_total",
        "Requests, by status returned to the client.",
        |facts| &facts.listener.requests,
    );
    all.faults(
        "weir_listener_faults_total",
        "Exchanges and connections that ended with an error.",
        true,
        |facts| &facts.listener.faults,
    );
    page.family(
        "weir_listener_request_duration_seconds",
        MetricKind::Histogram,
        "Time from receiving the first byte of a request to sending the last byte of its response.",
    );
    for (labels, listeners) in &lines {
        let workers = listeners.iter().flat_map(|facts| facts.stats.iter());
        page.histogram(
            labels,
            &LISTENER_BOUNDS,
            workers.map(|worker| &worker.latency),
        );
    }
}

/// Returns the lines of backends: `detail` decides whether each has its own.
pub(super) fn backend_lines<'a>(
    backends: &'a [BackendFacts<'a>],
    detail: BackendDetail,
) -> MetricLines<'a, BackendFacts<'a>> {
    let mut lines = MetricLines::new();
    for facts in backends {
        let group = ("group", &*facts.backend.group);
        let backend = ("backend", &*facts.backend.id);
        let labels = match detail {
            // A removed backend has no lines of its own. It stays in sums, which must not fall.
            BackendDetail::Backend if facts.up.is_none() => continue,
            BackendDetail::Backend => {
                labels(&[group, backend, ("address", &facts.backend.address)])
            }
            BackendDetail::Group => labels(&[group]),
            BackendDetail::Listener => String::new(),
        };
        lines.entry(labels).or_default().push(facts);
    }
    lines
}

pub(super) fn backends(
    page: &mut MetricsWriter,
    lines: &MetricLines<'_, BackendFacts<'_>>,
    detail: BackendDetail,
) {
    let mut all = Families { page, lines };
    all.gauge(
        "weir_backend_in_flight",
        "Requests or TCP connections in flight at the backend.",
        |facts| u64::from(facts.backend.in_flight),
    );
    all.page.family(
        "weir_backend_up",
        MetricKind::Gauge,
        "1 if the backend can get new requests from this node, 0 if it is down, ejected, draining \
         or in maintenance; for a group, the sum.",
    );
    all.samples(MetricsWriter::sample, |facts| facts.up.map(u64::from));
    if detail == BackendDetail::Backend {
        all.page.family(
            "weir_breaker_backend_state",
            MetricKind::Gauge,
            "State of the backend's circuit breaker: 0 closed, 1 half-open, 2 open (ejected).",
        );
        all.samples(MetricsWriter::sample, |facts| {
            facts.up.map(|_| u64::from(facts.breaker))
        });
        estimates(&mut all);
        shadows(&mut all);
    }
    connections(&mut all);
    outcomes(&mut all);
}

/// Writes the estimates of the adaptive policy, for the backends that have one.
fn estimates(all: &mut Families<'_, BackendFacts<'_>>) {
    if !all.any(|facts| facts.estimate.is_some()) {
        return;
    }
    all.page.family(
        "weir_backend_expected_latency_seconds",
        MetricKind::Gauge,
        "Typical response time, as estimated by the adaptive policy.",
    );
    all.samples(MetricsWriter::seconds, |facts| {
        Some(facts.estimate?.latency_micros)
    });
    all.page.family(
        "weir_backend_pace_ratio",
        MetricKind::Gauge,
        "Slowness relative to the group, as estimated by the adaptive policy: 2 is twice as slow.",
    );
    all.samples(MetricsWriter::thousandths, |facts| {
        Some(facts.estimate?.pace_permille)
    });
}

/// Writes how shadow policies would have chosen.
fn shadows(all: &mut Families<'_, BackendFacts<'_>>) {
    if !all.any(|facts| facts.shadowed) {
        return;
    }
    shadow_counter(
        all,
        "weir_backend_shadow_compared_total",
        "Choices of this backend that the shadow policy evaluated as well.",
        MetricsWriter::sample,
        |stats| &stats.compared,
    );
    shadow_counter(
        all,
        "weir_backend_shadow_differed_total",
        "Choices of this backend where the shadow policy would have chosen another.",
        MetricsWriter::sample,
        |stats| &stats.differed,
    );
    shadow_counter(
        all,
        "weir_backend_shadow_chosen_total",
        "Times the shadow policy would have chosen this backend.",
        MetricsWriter::sample,
        |stats| &stats.chosen,
    );
    shadow_counter(
        all,
        "weir_backend_shadow_busy_seconds_total",
        "Total response time expected for the requests that the shadow policy would have sent to \
         this backend, if the active or shadow policy is adaptive.",
        MetricsWriter::seconds,
        |stats| &stats.busy_micros,
    );
}

/// Writes a counter for the backends whose group has a shadow policy.
fn shadow_counter(
    all: &mut Families<'_, BackendFacts<'_>>,
    name: &'static str,
    help: &str,
    write: fn(&mut MetricsWriter, &str, u64),
    counter: fn(&ShadowStats) -> &Counter,
) {
    all.page.family(name, MetricKind::Counter, help);
    all.samples(write, |facts| {
        facts.shadowed.then(|| {
            facts.stats.sum(|worker| {
                worker
                    .shadow
                    .get()
                    .map_or(0, |shadow| counter(shadow).read())
            })
        })
    });
}

fn connections(all: &mut Families<'_, BackendFacts<'_>>) {
    all.gauge(
        "weir_backend_connections",
        "Open connections, including idle ones.",
        |facts| facts.backend.connections,
    );
    all.gauge(
        "weir_backend_idle_connections",
        "Idle connections in the pool.",
        |facts| {
            facts
                .stats
                .sum(|worker| u64::from(worker.connections_idle.read()))
        },
    );
    all.counter(
        "weir_backend_connects_total",
        "Connections established.",
        |facts| facts.backend.connects,
    );
    all.counter(
        "weir_backend_connect_failures_total",
        "Failed connection attempts.",
        |facts| facts.backend.connect_failures,
    );
    all.counter(
        "weir_backend_reuses_total",
        "Requests sent on a reused connection.",
        |facts| facts.backend.reuses,
    );
    all.counter(
        "weir_backend_retries_total",
        "Requests that failed at this backend and were retried on another.",
        |facts| facts.backend.retries,
    );
    all.counter(
        "weir_backend_retries_rejected_total",
        "Retries and hedges to this backend that the limits on retries did not allow.",
        |facts| facts.stats.sum(|worker| worker.retries_rejected.read()),
    );
    all.counter(
        "weir_backend_hedges_total",
        "Hedges sent to this backend because another was slow.",
        |facts| facts.stats.sum(|worker| worker.hedges.read()),
    );
    all.counter(
        "weir_backend_hedges_won_total",
        "Hedges to which this backend responded first.",
        |facts| facts.stats.sum(|worker| worker.hedges_won.read()),
    );
    all.counter(
        "weir_backend_sent_bytes_total",
        "Bytes sent to the backend.",
        |facts| facts.backend.bytes_sent,
    );
    all.counter(
        "weir_backend_received_bytes_total",
        "Bytes received from the backend.",
        |facts| facts.backend.bytes_received,
    );
}

fn outcomes(all: &mut Families<'_, BackendFacts<'_>>) {
    all.codes(
        "weir_backend_requests_total",
        "Requests, by status returned by the backend.",
        |facts| &facts.backend.requests,
    );
    all.faults(
        "weir_backend_faults_total",
        "Exchanges that ended with an error while at this backend.",
        false,
        |facts| &facts.backend.faults,
    );
    all.page.family(
        "weir_backend_response_duration_seconds",
        MetricKind::Histogram,
        "Time from sending the request to receiving the response head.",
    );
    for (labels, backends) in all.lines {
        let workers = backends.iter().flat_map(|facts| facts.stats.iter());
        all.page.histogram(
            labels,
            &BACKEND_BOUNDS,
            workers.map(|worker| &worker.latency),
        );
    }
}
