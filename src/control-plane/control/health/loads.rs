//! Load probes: ask backends for their requests in flight, for the adaptive policy.
//!
//! One task probes for the whole node, and stores the results in memory that it shares with the
//! workers. Each backend has one connection, which is kept open, and at most one probe in flight.
//! Probes do not affect the health of a backend: if it does not respond, there is only less load
//! data. [`LoadProbeSchedule`] decides how many probes are due and which backends they go to.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderName;
use parking_lot::{Mutex, MutexGuard};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use weir_balance::backends::judgement::ProbedLoad;
use weir_balance::table::{Group, Table};
use weir_base::address::Address;
use weir_base::id::{BackendIndex, BackendSlot, GroupSlot};
use weir_base::limits::PROBES_MAX;
use weir_config::LoadProbe;
use weir_health::load_probe_schedule::LoadProbeSchedule;
use weir_health::load_report::LoadReport;
use weir_health::orca::{REPORT_BYTES_MAX, parse};
use weir_host::http_client::HttpConnection;
use weir_runtime::clock::{ticks, unix_micros, unix_time};
use weir_runtime::task::spawn;
use weir_telemetry::stats::ControlStats;

use super::fetch::{FetchError, connect, get, read_body_text};

/// Interval at which due probes are sent, if a group has any.
const TURN: Duration = Duration::from_millis(10);

/// The response header that contains a load report (ORCA).
const REPORT: &str = "endpoint-load-metrics";

/// The request header that names the wanted format of the report.
const FORMAT: HeaderName = HeaderName::from_static("endpoint-load-metrics-format");

/// A handle to the load prober; clones share its state.
#[derive(Clone)]
pub(super) struct LoadProber(Arc<Shared>);

struct Shared {
    asked: Mutex<ProbeState>,
    stats: Arc<ControlStats>,
    origin: Instant,
    /// Notified when a new table is published.
    changed: Notify,
}

struct ProbeState {
    table: Option<Arc<Table>>,
    groups: BTreeMap<GroupSlot, Probed>,
    chance: Xoshiro256PlusPlus,
    running: usize,
    connections: HashMap<BackendSlot, ProbeConnection>,
}

/// A group whose backends are probed.
struct Probed {
    index: usize,
    probe: Arc<LoadProbe>,
    asking: LoadProbeSchedule,
}

/// The probe connection to one backend.
#[derive(Default)]
struct ProbeConnection {
    address: Option<Address>,
    busy: bool,
    open: Option<HttpConnection>,
}

/// A probe that is due.
struct Due {
    table: Arc<Table>,
    group: usize,
    backend: BackendIndex,
    slot: BackendSlot,
    address: Address,
    probe: Arc<LoadProbe>,
    open: Option<HttpConnection>,
}

impl LoadProber {
    pub(super) fn new(stats: &Arc<ControlStats>) -> LoadProber {
        let seed = unix_time().as_nanos() as u64;
        LoadProber(Arc::new(Shared {
            asked: Mutex::new(ProbeState {
                table: None,
                groups: BTreeMap::new(),
                chance: Xoshiro256PlusPlus::seed_from_u64(seed),
                running: 0,
                connections: HashMap::new(),
            }),
            stats: Arc::clone(stats),
            origin: Instant::now(),
            changed: Notify::new(),
        }))
    }

    /// Applies a new table. Groups with the same probe settings keep their schedule.
    pub(super) fn adopt(&self, table: &Arc<Table>) {
        let mut asked = self.state();
        let before = asked.table.replace(Arc::clone(table));
        let changes = table.changed_groups(before.as_deref());
        let previous = changes.clone().filter_map(|change| change.before);
        let mut known = BTreeMap::new();
        let mut connections = HashMap::new();
        for group in previous.filter(|group| group.config().probe.is_some()) {
            known.extend(asked.groups.remove_entry(&group.slot()));
            for backend in group.backends() {
                connections.extend(asked.connections.remove_entry(&backend.slot));
            }
        }
        for change in changes {
            let Some(group) = change.after else {
                continue;
            };
            let Some(probe) = &group.config().probe else {
                continue;
            };
            let known = known
                .remove(&group.slot())
                .filter(|old| old.probe == *probe);
            let asking = match known {
                Some(known) => known.asking,
                None => LoadProbeSchedule::new(probe.rate, f64::from(probe.rate_max)),
            };
            let probed = Probed {
                index: change.index,
                probe: probe.clone(),
                asking,
            };
            asked.groups.insert(group.slot(), probed);
            for backend in group.backends() {
                asked
                    .connections
                    .extend(connections.remove_entry(&backend.slot));
            }
        }
        drop(asked);
        self.0.changed.notify_one();
    }

    /// Sends probes until the runtime stops.
    pub(super) async fn run(self) {
        let mut turn = ticks(TURN);
        loop {
            if self.state().groups.is_empty() {
                self.0.changed.notified().await;
            }
            turn.tick().await;
            for due in self.due() {
                spawn(self.clone().ask(due));
            }
        }
    }

    fn due(&self) -> Vec<Due> {
        let now = self.0.origin.elapsed();
        let mut asked = self.state();
        let ProbeState {
            table,
            groups,
            chance,
            running,
            connections,
        } = &mut *asked;
        let Some(table) = table else {
            return Vec::new();
        };
        let mut all = Vec::new();
        for probed in groups.values_mut() {
            let group = &table.groups[probed.index];
            let due = probed.asking.due(group.norm().responses(), now);
            let count = group.backends().len();
            for _ in 0..(due as usize).min(count).min(PROBES_MAX - *running) {
                let Some(at) = probed.asking.next(count, || chance.next_u64()) else {
                    break;
                };
                let backend = &group.backends()[at as usize];
                let mut address = backend.address.clone();
                if let Some(port) = probed.probe.port {
                    address.set_port(port);
                }
                let connection = connections.entry(backend.slot).or_default();
                if connection.busy {
                    continue;
                }
                if connection.address.as_ref() != Some(&address) {
                    connection.open = None;
                }
                connection.address = Some(address.clone());
                connection.busy = true;
                *running += 1;
                all.push(Due {
                    table: Arc::clone(table),
                    group: probed.index,
                    backend: BackendIndex(at),
                    slot: backend.slot,
                    address,
                    probe: probed.probe.clone(),
                    open: connection.open.take(),
                });
            }
        }
        all
    }

    async fn ask(self, mut due: Due) {
        let began = Instant::now();
        let response = timeout(due.probe.timeout, converse(&mut due)).await;
        let took = began.elapsed();
        let result = match response {
            Ok(Ok(text)) => match parse(&text) {
                Ok(report) => {
                    self.record_report(&due, report, took);
                    "ok"
                }
                Err(_) => "not_understood",
            },
            Ok(Err(FetchError)) | Err(_) => {
                due.open = None;
                "unreachable"
            }
        };
        self.0.stats.health.load_probes.inc(result);
        let mut asked = self.state();
        asked.running -= 1;
        if let Some(connection) = asked.connections.get_mut(&due.slot) {
            connection.busy = false;
            if connection.address.as_ref() == Some(&due.address) {
                connection.open = due.open.take();
            }
        }
    }

    /// Passes a report to the policy. `took` is the duration of the probe. It is added to the
    /// reported latency to account for the network, because a probe needs no work at the backend.
    fn record_report(&self, due: &Due, report: LoadReport, took: Duration) {
        let group: &Group = &due.table.groups[due.group];
        let Some(in_flight) = report.active else {
            return;
        };
        let latency = report.latency_ms.filter(|latency| *latency > 0.0);
        let load = ProbedLoad {
            in_flight: in_flight as u32,
            latency_micros: latency
                .map(|latency| (latency * 1000.0) as u64)
                .map(|micros| micros + u64::try_from(took.as_micros()).unwrap_or(0)),
        };
        group.judge().record_probe(due.backend, load, unix_micros());
    }

    fn state(&self) -> MutexGuard<'_, ProbeState> {
        self.0.asked.lock()
    }
}

/// Sends the request, over the kept connection if it is still open, and reads the report.
async fn converse(due: &mut Due) -> Result<String, FetchError> {
    if due.open.as_ref().is_none_or(HttpConnection::is_closed) {
        due.open = Some(connect(&due.address).await?);
    }
    let open = due.open.as_mut().ok_or(FetchError)?;
    open.ready().await.map_err(|_| FetchError)?;
    let response = get(open, &due.address, &due.probe.path, &[(FORMAT, "TEXT")]).await?;
    let header = response.headers().get(REPORT);
    let report = header.and_then(|header| Some(header.to_str().ok()?.to_owned()));
    // The body is always read to its end, or the connection could not be reused.
    let body = read_body_text(response.into_body(), REPORT_BYTES_MAX).await?;
    Ok(report.unwrap_or(body))
}
