//! Rates of listeners, sites, routes, groups and backends, for the dashboard.
//!
//! The totals of the listeners are sampled continuously, which is cheap, and kept for an hour.
//! Everything else is measured only on demand: at most once a second, regardless of the number of
//! clients, and outside the control loop. The size of a response does not depend on the number of
//! sites, groups or backends.

mod graph;
mod lists;
mod map;
mod measurement;
mod totals;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use weir_runtime::clock::unix_time;
use weir_state::{TrafficHistory, TrafficSample};

use self::graph::TrafficGraph;
pub(crate) use self::lists::{ListKind, ListQuery};
pub(crate) use self::map::MapFocus;
use self::measurement::CounterReading;
pub(crate) use self::measurement::TrafficMeasurement;
use self::totals::ListenerReading;
use crate::ApiContext;

/// Time between two samples of the history.
const SAMPLE_EVERY: Duration = Duration::from_secs(5);

/// Number of samples that are kept: an hour.
const SAMPLES_MAX: usize = 720;

/// The time that rates cover, once there are readings that old.
const WINDOW: Duration = Duration::from_secs(10);

/// Least time between two readings that are kept as the beginning of a later window.
const KEEP_EVERY: Duration = Duration::from_secs(2);

/// A measurement is reused for this long: a little less than the interval of the dashboard.
const FRESH_FOR: Duration = Duration::from_millis(800);

/// The window of the first measurement, for which its request waits.
const FIRST_WINDOW: Duration = Duration::from_millis(500);

/// Measurements are freed when they have not been requested for this long.
const UNUSED_FOR: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(crate) struct TrafficMeter {
    /// The oldest first.
    samples: Mutex<VecDeque<TrafficSample>>,
    /// `None` while no client is requesting measurements.
    watch: Arc<tokio::sync::Mutex<Option<TrafficWatch>>>,
}

/// The measurements of one table.
struct TrafficWatch {
    /// The oldest first.
    readings: VecDeque<CounterReading>,
    latest: Arc<TrafficMeasurement>,
    measured_at: Instant,
}

impl TrafficMeter {
    /// Returns the samples of the last seconds.
    pub(crate) fn history(&self, seconds: u64) -> TrafficHistory {
        let at_ms = unix_millis();
        let since = at_ms.saturating_sub(seconds.saturating_mul(1000));
        let samples = self.samples();
        let recent = samples.iter().filter(|sample| sample.at_ms >= since);
        TrafficHistory {
            at_ms,
            interval: SAMPLE_EVERY.as_secs(),
            samples: recent.cloned().collect(),
        }
    }

    fn samples(&self) -> MutexGuard<'_, VecDeque<TrafficSample>> {
        self.samples.lock()
    }
}

/// Returns the current rates; none before the first table is published.
pub(crate) async fn measure(sources: &Arc<ApiContext>) -> Option<Arc<TrafficMeasurement>> {
    let mut watch = Arc::clone(&sources.traffic.watch).lock_owned().await;
    let sources = Arc::clone(sources);
    // The thread owns the lock, so that clients that leave cannot start several measurements.
    let task = spawn_blocking(move || {
        *watch = renewed(watch.take(), &sources);
        watch.as_ref().map(|watch| Arc::clone(&watch.latest))
    });
    task.await.ok()?
}

fn renewed(watch: Option<TrafficWatch>, sources: &ApiContext) -> Option<TrafficWatch> {
    let view = sources.node.view.load_full()?;
    let health = sources.node.handle.health();
    let (graph, mut readings) = match watch {
        Some(watch) if watch.measured_at.elapsed() < FRESH_FOR => return Some(watch),
        Some(watch) if watch.latest.graph().is_built_from(&view) => {
            (Arc::clone(watch.latest.graph()), watch.readings)
        }
        _ => {
            let graph = TrafficGraph::new(view, &sources.node.handle.snapshot(), health);
            let first = CounterReading::measure(&graph, Instant::now());
            std::thread::sleep(FIRST_WINDOW);
            (Arc::new(graph), VecDeque::from([first]))
        }
    };
    let now = CounterReading::measure(&graph, Instant::now());
    let is_older = |reading: &CounterReading, age| now.at() - reading.at() >= age;
    while readings.get(1).is_some_and(|next| is_older(next, WINDOW)) {
        readings.pop_front();
    }
    let latest = TrafficMeasurement::new(graph, readings.front()?, &now, health, unix_millis());
    if is_older(readings.back()?, KEEP_EVERY) {
        readings.push_back(now);
    }
    Some(TrafficWatch {
        readings,
        latest: Arc::new(latest),
        measured_at: Instant::now(),
    })
}

/// Records the history until the task is aborted, and frees unused measurements.
pub(crate) async fn follow(sources: Arc<ApiContext>) {
    let read = || {
        let view = sources.node.view.load();
        let listeners = view.iter().flat_map(|view| view.listeners());
        ListenerReading::measure(listeners, Instant::now())
    };
    let meter = &sources.traffic;
    let mut before = read();
    loop {
        sleep(SAMPLE_EVERY).await;
        let now = read();
        let sample = now.since(&before, unix_millis(), None);
        before = now;
        if let Ok(mut watch) = meter.watch.try_lock() {
            watch.take_if(|watch| watch.measured_at.elapsed() > UNUSED_FOR);
        }
        let mut samples = meter.samples();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

pub(crate) fn unix_millis() -> u64 {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

/// Returns a rate with three decimals.
fn per_second(count: f64, seconds: f64) -> f64 {
    (1e3 * count / seconds.max(1e-3)).round() / 1e3
}
