//! Reads the metrics that backends export in the text format of Prometheus, and uses them like a
//! report from the backend itself.
//!
//! A backend whose metrics cannot be read does not count as failed: health checks detect failures.
//! The first reads are spread over the interval by the identity of the backend, so that a thousand
//! backends cause no burst. At most [`PROBES_MAX`] reads run at a time.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::table_changes::ChangedGroup;
use weir_base::address::Address;
use weir_base::id::BackendSlot;
use weir_base::limits::{PROBES_MAX, SCRAPE_BYTES_MAX};
use weir_cluster::Moment;
use weir_config::Scrape;
use weir_health::load_report::LoadReport;
use weir_health::metrics::{MetricNames, MetricsPage, MetricsReader, is_counter, read};
use weir_runtime::clock::ticks;
use weir_runtime::task::{spawn, spawn_blocking};

use super::Monitor;
use crate::health::fetch::{FetchError, fetch};

/// Interval at which weir looks for due reads, if any group configures them.
const TURN: Duration = Duration::from_millis(50);

/// The backends to read, with their settings and due times.
#[derive(Default)]
pub(super) struct ScrapePlan {
    pub(super) targets: HashMap<BackendSlot, ScrapeTarget>,
    due: BTreeSet<(Moment, BackendSlot)>,
    running: usize,
}

pub(super) struct ScrapeTarget {
    pub(super) scrape: Arc<Scrape>,
    pub(super) address: Address,
    due: Moment,
    readings: MetricsReader,
}

/// A read that is due.
struct DueScrape {
    slot: BackendSlot,
    scrape: Arc<Scrape>,
    address: Address,
}

impl ScrapePlan {
    /// Applies the changed groups of a new table. Backends that stay and have the same settings
    /// keep their last reading.
    pub(super) fn adopt<'t>(
        &mut self,
        changes: impl Iterator<Item = ChangedGroup<'t>> + Clone,
        now: Moment,
    ) {
        let previous = changes.clone().filter_map(|change| change.before);
        let mut before = HashMap::new();
        for backend in previous.flat_map(|group| group.backends()) {
            if let Some(target) = self.targets.remove(&backend.slot) {
                self.due.remove(&(target.due, backend.slot));
                before.insert(backend.slot, target);
            }
        }
        for group in changes.filter_map(|change| change.after) {
            let Some(scrape) = &group.config().scrape else {
                continue;
            };
            let scrape = Arc::clone(scrape);
            for backend in group.backends() {
                let mut address = backend.address.clone();
                if let Some(port) = scrape.port {
                    address.set_port(port);
                }
                let known = before.remove(&backend.slot);
                let readings = known
                    .filter(|known| known.address == address && *known.scrape == *scrape)
                    .map(|known| known.readings);
                let part = (backend.identity % 1024) as u32;
                let target = ScrapeTarget {
                    due: now + scrape.interval * part / 1024,
                    scrape: Arc::clone(&scrape),
                    address,
                    readings: readings.unwrap_or_default(),
                };
                self.due.insert((target.due, backend.slot));
                self.targets.insert(backend.slot, target);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    fn due(&mut self, now: Moment) -> Vec<DueScrape> {
        let mut all = Vec::new();
        while self.running < PROBES_MAX
            && let Some((at, slot)) = self.due.first().copied()
            && at <= now
        {
            self.due.remove(&(at, slot));
            let Some(target) = self.targets.get_mut(&slot) else {
                continue;
            };
            // Counted from the due time, so that a slow backend does not delay the next read.
            target.due = (at + target.scrape.interval).max(now);
            self.due.insert((target.due, slot));
            self.running += 1;
            all.push(DueScrape {
                slot,
                scrape: Arc::clone(&target.scrape),
                address: target.address.clone(),
            });
        }
        all
    }

    /// Evaluates a page; returns `None` if the slot has another target by now.
    fn take(&mut self, due: &DueScrape, page: MetricsPage, now: Moment) -> Option<LoadReport> {
        let target = self.targets.get_mut(&due.slot)?;
        if target.address != due.address || *target.scrape != *due.scrape {
            return None;
        }
        let counts = due.scrape.cpu.as_deref().is_some_and(is_counter);
        Some(target.readings.take(page, counts, now))
    }
}

/// Returns the values of a page. It may have megabytes, so it is parsed on another thread.
async fn parse(text: String, scrape: Arc<Scrape>) -> Option<MetricsPage> {
    let parsing = spawn_blocking(move || {
        let names = MetricNames {
            active: scrape.active.as_deref(),
            capacity: scrape.capacity.as_deref(),
            cpu: scrape.cpu.as_deref(),
            memory: scrape.memory.as_deref(),
            latency: scrape.latency.as_deref(),
        };
        read(&text, &names)
    });
    parsing.await.ok()
}

/// Reads metrics until the runtime stops.
pub(super) async fn run(monitor: Monitor) {
    let mut turn = ticks(TURN);
    loop {
        if monitor.state().scraped.is_empty() {
            monitor.0.changed.notified().await;
        }
        turn.tick().await;
        let now = monitor.now();
        let due = monitor.state().scraped.due(now);
        for due in due {
            spawn(ask(monitor.clone(), due));
        }
    }
}

async fn ask(monitor: Monitor, due: DueScrape) {
    let scrape = &due.scrape;
    let text = fetch(&due.address, &scrape.path, scrape.timeout, SCRAPE_BYTES_MAX).await;
    let page = match text {
        Ok(text) => parse(text, Arc::clone(scrape)).await,
        Err(FetchError) => None,
    };
    let now = monitor.now();
    let report = {
        let mut state = monitor.state();
        state.scraped.running -= 1;
        page.and_then(|page| state.scraped.take(&due, page, now))
    };
    monitor
        .0
        .health
        .scraped(due.slot, page.is_some(), report, scrape.interval);
}
