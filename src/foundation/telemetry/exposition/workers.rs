//! Metrics of workers: their event loops, their threads, and how evenly clients are distributed.

use weir_base::id::WorkerId;
use weir_state::Worker;

use crate::exposition::MetricsSnapshot;
use crate::exposition::page::{MetricsWriter, labels, metrics};
use crate::exposition::series::{ADDED_BOUNDS, LISTENER_BOUNDS, SeriesByLabels};
use crate::histogram::LatencyHistogram;
use crate::stats::WorkerStats;

pub(super) fn workers(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    let listeners = facts.listeners.iter().map(|listener| listener.stats);
    let workers = facts.workers.iter().zip(&facts.adopted);
    let totals: Vec<Worker> = workers
        .zip((0..).map(WorkerId))
        .map(|((stats, epoch), id)| stats.totals(id, *epoch, listeners.clone()))
        .collect();
    let series = &mut SeriesByLabels::new();
    for (index, worker) in totals.iter().enumerate() {
        series.insert(worker_labels(index), vec![worker]);
    }
    let panics: usize = facts
        .workers
        .iter()
        .map(|worker| worker.panics.count())
        .sum();
    metrics! { page;
        /// Epoch this worker uses for new requests.
        Gauge "weir_worker_epoch" => page.sums(series, |worker| worker.epoch);
        /// Event loop iterations, each with one wait for the kernel.
        Counter "weir_worker_loop_iterations_total" => page.sums(series, |worker| worker.turns);
        /// Completions handled.
        Counter "weir_worker_completions_total" => page.sums(series, |worker| worker.completions);
        /// Times the kernel found no free receive buffer.
        Counter "weir_worker_recv_buffer_exhausted_total" =>
            page.sums(series, |worker| worker.buffer_starved);
        /// Buffers in use beyond those posted to the kernel.
        Gauge "weir_worker_buffers_held" => page.sums(series, |worker| worker.buffers_held.into());
        /// Access log records dropped because the worker's ring was full.
        Counter "weir_worker_log_dropped_total" => page.sums(series, |worker| worker.log_dropped);
        /// Open client connections on this worker.
        Gauge "weir_worker_connections" => page.sums(series, |worker| worker.connections);
        /// Connections accepted by this worker.
        Counter "weir_worker_accepts_total" => page.sums(series, |worker| worker.connections_total);
        /// Requests served by this worker.
        Counter "weir_worker_requests_total" => page.sums(series, |worker| worker.requests);
        /// 1 if the worker uses io_uring, 0 if it uses epoll.
        Gauge "weir_worker_io_uring" =>
            page.sums(series, |worker| (worker.io == "io_uring").into());
        /// Panics of workers. Each is a defect, and ends the connections of one worker.
        Counter "weir_worker_panics_total" => page.value(panics as u64);
        /// Completions per event loop iteration.
        Histogram "weir_worker_completions_per_iteration" =>
            for (index, worker) in facts.workers.iter().enumerate() {
                page.batches(&worker_labels(index), &worker.batches, worker.completions.read());
            };
    }
    times(page, facts);
    stateful_rules(page, facts);
}

fn stateful_rules(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    let workers = facts.workers.iter().map(|worker| &worker.stateful);
    let waiting = workers.clone().map(|stats| u64::from(stats.waiting.read()));
    let redirects = workers.map(|stats| stats.redirects.read());
    metrics! { page;
        /// Requests and connections that wait because their shard key is held.
        Gauge "weir_shard_held_requests" => page.value(waiting.sum::<u64>());
        /// Requests that were passed on to another group after a 421 with Weir-Group.
        Counter "weir_shard_redirects_total" => page.value(redirects.sum::<u64>());
    }
}

fn times(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    type Latency = fn(&WorkerStats) -> &LatencyHistogram;
    let directions: [(&str, Latency); 2] = [
        ("request", |worker| &worker.forwarding.to_backend),
        ("response", |worker| &worker.forwarding.to_client),
    ];
    // Few requests go through these phases. The rest of a request's duration is spent at its
    // backend or waiting for the client.
    let phases: [(&str, Latency); 3] = [
        ("client_wait", |worker| &worker.phases.client_wait),
        ("connect", |worker| &worker.phases.connect),
        ("queue", |worker| &worker.phases.queue),
    ];
    let threads = facts
        .threads
        .iter()
        .enumerate()
        .filter_map(|(index, times)| Some((worker_labels(index), (*times)?)));
    metrics! { page;
        /// Time this node itself took to pass on a request or a response; sampled under load.
        Histogram "weir_added_latency_seconds" => for (to, latency) in directions {
            let workers = facts.workers.iter().map(|worker| latency(worker));
            page.histogram(&labels(&[("to", to)]), &ADDED_BOUNDS, workers);
        };
        /// CPU time used by the worker's thread.
        Counter "weir_worker_cpu_seconds_total" => for (labels, (ran, _)) in threads.clone() {
            page.seconds(&labels, ran);
        };
        /// Time the worker's thread was runnable but waited for a CPU.
        Counter "weir_worker_runqueue_wait_seconds_total" => for (labels, (_, waited)) in threads {
            page.seconds(&labels, waited);
        };
        /// Time requests waited for their head, for a free slot at a backend, or for a connection.
        Histogram "weir_request_phase_seconds" => for (phase, latency) in phases {
            let workers = facts.workers.iter().map(|worker| latency(worker));
            page.histogram(&labels(&[("phase", phase)]), &LISTENER_BOUNDS, workers);
        };
    }
}

fn worker_labels(index: usize) -> String {
    labels(&[("worker", itoa::Buffer::new().format(index))])
}
