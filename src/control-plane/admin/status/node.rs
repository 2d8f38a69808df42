//! This node, and the load of each of its workers.

use std::time::SystemTime;

use weir_base::id::WorkerId;
use weir_control::certificates::days_left;
use weir_control::process;
use weir_control::tables::metadata::TableMetadata;
use weir_control::tables::publisher::PublishProgress;
use weir_link::control_side::WorkerState;
use weir_runtime::clock::unix_time;
use weir_state as state;

use crate::{ApiContext, VERSION};

pub(super) fn this(sources: &ApiContext, progress: &PublishProgress) -> state::Node {
    let process = process::facts(sources.started);
    let uptime = SystemTime::now().duration_since(sources.started);
    let snapshot = sources.node.handle.snapshot();
    let files = &snapshot.facts.resolved.tls.files;
    let now = unix_time();
    let control = &sources.node.control;
    let days = files.certificates.sources().iter();
    state::Node {
        name: rustix::system::uname().nodename().to_string_lossy().into(),
        version: VERSION.to_owned(),
        pid: std::process::id(),
        uptime_ms: uptime.map_or(0, |up| u64::try_from(up.as_millis()).unwrap_or(0)),
        phase: progress.phase,
        not_ready: sources.not_ready().map(Into::into),
        config: sources.node.config_path.display().to_string(),
        config_ignored: control.file_ignored.read() > 0,
        reloads: control.reloads.read(),
        reloads_rejected: control.reload_failures.read(),
        upgrades_failed: control.upgrade_failures.read(),
        resolve_failures: control.resolve_failures.read(),
        backends_file_failures: control.file_failures.read(),
        certificate_days_left: days
            .filter_map(|source| Some(days_left(source.certificate.as_ref()?, now)))
            .min(),
        cpu_seconds: process.cpu_micros as f64 / 1e6,
        resident_bytes: process.resident_bytes,
        open_fds: process.open_fds,
        max_fds: process.max_fds,
    }
}

pub(super) fn workers(
    sources: &ApiContext,
    progress: &PublishProgress,
    view: Option<&TableMetadata>,
) -> Vec<state::Worker> {
    let listeners = view.map(TableMetadata::listeners).unwrap_or_default();
    let workers = sources.node.workers.iter().zip(&progress.workers);
    let states = (0..)
        .map(WorkerId)
        .zip(workers)
        .map(|(id, (stats, now))| state::Worker {
            state: match now.state {
                WorkerState::Died => state::WorkerStatus::Died,
                WorkerState::Running => state::WorkerStatus::Running,
                WorkerState::Stopped { .. } => state::WorkerStatus::Stopped,
            },
            tables_held: now.held.iter().map(ToString::to_string).collect(),
            ..stats.totals(id, now.adopted, listeners.iter().map(|entry| &entry.stats))
        });
    states.collect()
}
