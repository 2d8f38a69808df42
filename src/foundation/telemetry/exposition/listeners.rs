//! Metrics of listeners, summed over workers.

use strum::VariantArray;
use weir_state::Listener;

use crate::exposition::ListenerFacts;
use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::exposition::series::{LISTENER_BOUNDS, SeriesByLabels};
use crate::outcome::OutcomeKind;

pub(super) fn listeners(page: &mut MetricsWriter, listeners: &[ListenerFacts<'_>]) {
    let series = &mut SeriesByLabels::new();
    for facts in listeners {
        let Listener { name, address, .. } = &facts.listener;
        let labels = labels(&[("listener", name), ("address", address)]);
        series.entry(labels).or_default().push(facts);
    }
    metrics! { page;
        /// Connections accepted.
        Counter "weir_listener_accepts_total" =>
            page.sums(series, |facts| facts.listener.connections_total);
        /// Open client connections.
        Gauge "weir_listener_connections" => page.sums(series, |facts| facts.listener.connections);
        /// Failed accepts.
        Counter "weir_listener_accept_errors_total" =>
            page.sums(series, |facts| facts.stats.sum(|worker| worker.accept_errors.read()));
        /// Bytes received from clients.
        Counter "weir_listener_received_bytes_total" =>
            page.sums(series, |facts| facts.listener.bytes_received);
        /// Bytes sent to clients.
        Counter "weir_listener_sent_bytes_total" =>
            page.sums(series, |facts| facts.listener.bytes_sent);
        /// Requests, by status returned to the client.
        Counter "weir_listener_requests_total" =>
            page.codes(series, |facts| &facts.listener.requests);
        /// Exchanges and connections that ended with an error.
        Counter "weir_listener_faults_total" =>
            page.faults(series, 0, |facts| &facts.listener.faults);
        /// Requests, by outcome. Those that failed, were shed or were abandoned are not served.
        Counter "weir_listener_outcomes_total" => for (labels, listeners) in &*series {
            for &kind in OutcomeKind::VARIANTS {
                let workers = listeners.iter().flat_map(|facts| facts.stats.iter());
                let count = workers.map(|worker| worker.outcomes.read(kind)).sum();
                page.sample_by(labels, "outcome", kind.name(), count);
            }
        };
        /// Time from receiving the first byte of a request until its response begins. The life of
        /// a stream or tunnel does not count.
        Histogram "weir_listener_response_duration_seconds" => for (labels, listeners) in &*series {
            let workers = listeners.iter().flat_map(|facts| facts.stats.iter());
            page.histogram(labels, &LISTENER_BOUNDS, workers.map(|worker| &worker.head_latency));
        };
        /// Time from receiving the first byte of a request to sending the last byte of its
        /// response.
        Histogram "weir_listener_request_duration_seconds" => for (labels, listeners) in series {
            let workers = listeners.iter().flat_map(|facts| facts.stats.iter());
            page.histogram(labels, &LISTENER_BOUNDS, workers.map(|worker| &worker.latency));
        };
    }
}
