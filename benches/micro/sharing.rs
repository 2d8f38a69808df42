//! Measures whether a worker is slowed down by the counters of other workers (false sharing).
//!
//! The per-request writes that other workers may read (load of the backend and group, counters, a
//! histogram) are done a hundred million times by one thread, and then by two on two CPUs at the
//! same time, for the same backend. A shared cache line would make the second column far higher
//! than the first, as for the shared counter below.
//!
//! It also measures the cost of a policy that sums loads over all workers, by number of workers.
//! One thread picks among a thousand backends as one worker; another simulates all other workers
//! and starts and ends requests as fast as it can, so that the loads were just written on another
//! CPU.
//!
//! Run with `cargo bench -p weir-benches --bench sharing`.

use std::hint::black_box;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use weir_balance::backends::load::{BackendLoad, LoadBoard};
use weir_base::id::WorkerId;
use weir_telemetry::stats::{BackendStats, ListenerStats, PerWorker};

const ROUNDS: u64 = 20_000_000;
const WORKERS: usize = 128;
const REPEATS: usize = 5;

struct Counted {
    backend: BackendLoad,
    group: BackendLoad,
    for_backend: PerWorker<BackendStats>,
    for_listener: PerWorker<ListenerStats>,
    shared: AtomicU64,
}

impl Counted {
    /// Performs the writes of one request.
    fn request(&self, worker: WorkerId, micros: u64) {
        self.backend.up(worker);
        self.group.up(worker);
        let backend = self.for_backend.for_worker(worker);
        backend.bytes_sent.add(micros);
        backend.latency.record_micros(micros);
        backend.requests.inc(200);
        let listener = self.for_listener.for_worker(worker);
        listener.requests.inc(200);
        listener.latency.record_micros(micros);
        self.backend.down(worker);
        self.group.down(worker);
    }

    /// Compares two loads, each summed over all workers, as a pick does, then performs the writes
    /// of one request.
    fn picked(&self, worker: WorkerId, micros: u64) {
        black_box(self.backend.in_flight() < self.group.in_flight());
        self.request(worker, micros);
    }

    /// For comparison: one counter shared by all workers.
    fn shared(&self, _: WorkerId, micros: u64) {
        self.shared.fetch_add(micros, Ordering::Relaxed);
    }
}

/// Returns the nanoseconds per call on this many CPUs at the same time; the best of several
/// repeats.
fn measure(counted: &Counted, threads: usize, call: fn(&Counted, WorkerId, u64)) -> f64 {
    let one = || {
        let barrier = Barrier::new(threads);
        let nanos: Vec<f64> = std::thread::scope(|scope| {
            let running: Vec<_> = (0..threads)
                .map(|index| {
                    let barrier = &barrier;
                    scope.spawn(move || {
                        core_affinity::set_for_current(core_affinity::CoreId { id: index });
                        barrier.wait();
                        let begun = Instant::now();
                        for round in 0..ROUNDS {
                            call(counted, WorkerId(index as u16), black_box(round & 1023));
                        }
                        begun.elapsed().as_nanos() as f64 / ROUNDS as f64
                    })
                })
                .collect();
            let finished = running.into_iter();
            finished
                .map(|thread| thread.join().expect("a thread that only counts"))
                .collect()
        });
        nanos.into_iter().fold(0.0, f64::max)
    };
    (0..REPEATS).map(|_| one()).fold(f64::INFINITY, f64::min)
}

const BACKENDS: u32 = 1000;
const PICKS: u64 = 400_000;

/// A cheap sequence of pseudo-random numbers.
fn scattered(state: &mut u64) -> u32 {
    *state = state
        .wrapping_mul(6_364_136_223_846_793_005)
        .wrapping_add(1);
    (*state >> 33) as u32
}

/// Simulates the requests of all workers but the first until stopped; returns their number.
fn others(loads: &[BackendLoad], workers: usize, stop: &AtomicBool) -> u64 {
    core_affinity::set_for_current(core_affinity::CoreId { id: 1 });
    let (mut state, mut requests) = (7, 0);
    while !stop.load(Ordering::Relaxed) {
        for _ in 0..64 {
            let load = &loads[scattered(&mut state) as usize % loads.len()];
            let worker = WorkerId((1 + scattered(&mut state) as usize % (workers - 1)) as u16);
            load.up(worker);
            load.down(worker);
            requests += 1;
        }
    }
    requests
}

/// Returns the nanoseconds per pick that compares the loads of `choices` random backends.
fn picks(board: &LoadBoard, choices: usize) -> f64 {
    core_affinity::set_for_current(core_affinity::CoreId { id: 0 });
    let mut state = 1;
    let one = |state: &mut u64| {
        let drawn = (0..choices).map(|_| scattered(state) % BACKENDS);
        drawn.min_by_key(|slot| board.in_flight(*slot))
    };
    let begun = Instant::now();
    for _ in 0..PICKS {
        black_box(one(&mut state));
    }
    begun.elapsed().as_nanos() as f64 / PICKS as f64
}

/// Returns nanoseconds per pick, alone and while the other workers work, and the other workers'
/// requests in millions a second.
fn with_others(workers: usize, choices: usize) -> (f64, f64, f64) {
    let mut board = LoadBoard::new(workers);
    let loads: Vec<BackendLoad> = (0..BACKENDS).map(|slot| board.claim(slot)).collect();
    let alone = picks(&board, choices);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let playing = scope.spawn(|| others(&loads, workers, &stop));
        let begun = Instant::now();
        let busy = picks(&board, choices);
        let seconds = begun.elapsed().as_secs_f64();
        stop.store(true, Ordering::Relaxed);
        let requests = playing.join().expect("a thread that only counts");
        (alone, busy, requests as f64 / seconds / 1e6)
    })
}

fn costs_by_workers() {
    println!(
        "\n{:>5} {:>8} {:>10} {:>10} {:>18}",
        "workers", "choices", "ns alone", "ns busy", "others, million/s"
    );
    for choices in [2, 7] {
        for workers in [2, 8, 16, 32, 64, 128] {
            let (alone, busy, rate) = with_others(workers, choices);
            println!("{workers:>5} {choices:>8} {alone:>10.0} {busy:>10.0} {rate:>18.1}");
        }
    }
}

fn main() {
    let mut board = LoadBoard::new(WORKERS);
    let counted = Counted {
        backend: board.claim(0),
        group: board.claim(1),
        for_backend: PerWorker::new(WORKERS),
        for_listener: PerWorker::new(WORKERS),
        shared: AtomicU64::new(0),
    };
    println!(
        "{:<36} {:>9} {:>9} {:>6}",
        "ns of one request", "one CPU", "two CPUs", "ratio"
    );
    for (name, call) in [
        (
            "what a request writes",
            Counted::request as fn(&Counted, WorkerId, u64),
        ),
        ("and a pick by two loads, 128 workers", Counted::picked),
        ("one word for all (for contrast)", Counted::shared),
    ] {
        let (one, two) = (measure(&counted, 1, call), measure(&counted, 2, call));
        println!("{name:<36} {one:>9.2} {two:>9.2} {:>6.2}", two / one);
    }
    costs_by_workers();
}
