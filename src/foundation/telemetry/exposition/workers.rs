//! Metrics of workers: their event loops, their threads, and how evenly clients are distributed.

use std::sync::Arc;

use weir_base::id::WorkerId;
use weir_state::Worker;

use crate::exposition::entities::{ADDED_BOUNDS, Families, MetricLines};
use crate::exposition::page::{MetricKind, MetricsWriter, labels};
use crate::exposition::{LISTENER_BOUNDS, MetricsSnapshot};
use crate::histogram::LatencyHistogram;
use crate::stats::WorkerStats;

pub(super) fn workers(page: &mut MetricsWriter, facts: &MetricsSnapshot<'_>) {
    let workers = facts.workers.iter().zip(&facts.adopted);
    let totals: Vec<Worker> = workers
        .zip((0..).map(WorkerId))
        .map(|((stats, epoch), id)| {
            stats.totals(
                id,
                *epoch,
                facts.listeners.iter().map(|listener| listener.stats),
            )
        })
        .collect();
    let mut lines = MetricLines::new();
    for worker in &totals {
        let index = labels(&[("worker", itoa::Buffer::new().format(worker.worker))]);
        lines.insert(index, vec![worker]);
    }
    let mut all = Families {
        page,
        lines: &lines,
    };
    all.gauge(
        "weir_worker_epoch",
        "Epoch this worker uses for new requests.",
        |worker| worker.epoch,
    );
    all.counter(
        "weir_worker_loop_iterations_total",
        "Event loop iterations, each with one wait for the kernel.",
        |worker| worker.turns,
    );
    all.counter(
        "weir_worker_completions_total",
        "Completions handled.",
        |worker| worker.completions,
    );
    all.counter(
        "weir_worker_recv_buffer_exhausted_total",
        "Times the kernel found no free receive buffer.",
        |worker| worker.buffer_starved,
    );
    all.gauge(
        "weir_worker_buffers_held",
        "Buffers in use beyond those posted to the kernel.",
        |worker| u64::from(worker.buffers_held),
    );
    all.counter(
        "weir_worker_log_dropped_total",
        "Access log records dropped because the worker's ring was full.",
        |worker| worker.log_dropped,
    );
    all.gauge(
        "weir_worker_connections",
        "Open client connections on this worker.",
        |worker| worker.connections,
    );
    all.counter(
        "weir_worker_accepts_total",
        "Connections accepted by this worker.",
        |worker| worker.connections_total,
    );
    all.counter(
        "weir_worker_requests_total",
        "Requests served by this worker.",
        |worker| worker.requests,
    );
    all.gauge(
        "weir_worker_io_uring",
        "1 if the worker uses io_uring, 0 if it uses epoll.",
        |worker| u64::from(worker.io == "io_uring"),
    );
    batches(page, facts.workers);
    added_latency(page, facts.workers);
}

fn added_latency(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_added_latency_seconds",
        MetricKind::Histogram,
        "Time this node itself took to pass on a request or a response; sampled under load.",
    );
    let requests = workers.iter().map(|worker| &worker.forwarding.to_backend);
    page.histogram(&labels(&[("to", "request")]), &ADDED_BOUNDS, requests);
    let responses = workers.iter().map(|worker| &worker.forwarding.to_client);
    page.histogram(&labels(&[("to", "response")]), &ADDED_BOUNDS, responses);
}

fn batches(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_worker_completions_per_iteration",
        MetricKind::Histogram,
        "Completions per event loop iteration.",
    );
    for (index, worker) in workers.iter().enumerate() {
        let index = labels(&[("worker", itoa::Buffer::new().format(index))]);
        page.batches(&index, &worker.batches, worker.completions.read());
    }
}

/// Writes the durations of phases that few requests go through. The rest of a request's duration is
/// spent at its backend or waiting for the client.
pub(super) fn phases(page: &mut MetricsWriter, workers: &[Arc<WorkerStats>]) {
    page.family(
        "weir_request_phase_seconds",
        MetricKind::Histogram,
        "Time requests waited for their head, for a free slot at a backend, or for a connection.",
    );
    type Phase = fn(&WorkerStats) -> &LatencyHistogram;
    let phases: [(&str, Phase); 3] = [
        ("client_wait", |worker| &worker.phases.client_wait),
        ("connect", |worker| &worker.phases.connect),
        ("queue", |worker| &worker.phases.queue),
    ];
    for (name, phase) in phases {
        let of = workers.iter().map(|worker| phase(worker));
        page.histogram(&labels(&[("phase", name)]), &LISTENER_BOUNDS, of);
    }
}

/// Writes how long the workers' threads used a CPU, and how long they waited for one because
/// another thread was using it.
pub(super) fn threads_of_workers(page: &mut MetricsWriter, threads: &[Option<(u64, u64)>]) {
    thread_seconds(
        page,
        threads,
        "weir_worker_cpu_seconds_total",
        "CPU time used by the worker's thread.",
        |(ran, _)| ran,
    );
    thread_seconds(
        page,
        threads,
        "weir_worker_runqueue_wait_seconds_total",
        "Time the worker's thread was runnable but waited for a CPU.",
        |(_, waited)| waited,
    );
}

/// Writes one of the two times of each thread as a counter.
fn thread_seconds(
    page: &mut MetricsWriter,
    threads: &[Option<(u64, u64)>],
    name: &'static str,
    help: &str,
    time: fn((u64, u64)) -> u64,
) {
    page.family(name, MetricKind::Counter, help);
    for (index, times) in threads.iter().enumerate() {
        if let Some(times) = times {
            let index = labels(&[("worker", itoa::Buffer::new().format(index))]);
            page.seconds(&index, time(*times));
        }
    }
}
