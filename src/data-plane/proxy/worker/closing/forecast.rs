//! Counts the connections that a planned table would end, for `weir plan`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::policy::pick_by_key;
use weir_balance::route::shard::kept::KeyOwners;
use weir_balance::table::{Group, Table};
use weir_base::slab::Key;
use weir_link::connection_dump::ClosingForecast;
use weir_runtime::driver::Driver;

use super::session::LongSession;
use crate::transport::clock::LoopTime;
use crate::worker::data_plane::DataPlane;

pub(in crate::worker) struct Forecaster {
    table: Arc<Table>,
    owners: KeyOwners,
    /// The groups of the table that rebalance by key.
    hashing: BTreeMap<Arc<str>, Arc<Group>>,
    counts: ClosingForecast,
}

impl Forecaster {
    pub(in crate::worker) fn new(table: Arc<Table>) -> Forecaster {
        let hashing = table
            .whole_groups()
            .filter(|group| group.rebalances() && group.policy().kind().needs_key())
            .map(|group| (Arc::clone(group.shared_name()), Arc::clone(group)))
            .collect();
        Forecaster {
            owners: KeyOwners::new(&table),
            hashing,
            table,
            counts: ClosingForecast::default(),
        }
    }

    pub(in crate::worker) fn count<D: Driver>(&mut self, plane: &DataPlane<D>, keys: &[Key]) {
        let sessions = keys
            .iter()
            .filter_map(|key| LongSession::for_connection(plane, *key));
        for session in sessions.filter(LongSession::is_lasting) {
            self.count_session(&session, plane.cx.conns.clock.now);
        }
    }

    fn count_session(&mut self, session: &LongSession<'_>, now: LoopTime) {
        let placement = session.placement;
        let Some((group, backend)) = placement.group().zip(placement.backend()) else {
            return;
        };
        if let Some(keys) = placement.kept_keys()
            && let Some(found) =
                self.owners
                    .find_move(&self.table, keys, group, backend, now.unix_time())
        {
            let end = found
                .handover
                .map(|window| Duration::from_micros(window.end()));
            *self
                .counts
                .moved
                .entry((Arc::clone(keys.rule()), end))
                .or_default() += 1;
            return;
        }
        let counts = self.counts.held.entry(backend.slot).or_default();
        counts.all += 1;
        if let Some((planned, key)) = self
            .hashing
            .get(group.name())
            .zip(placement.affinity().place)
            && group.required().is_empty()
            && !group.sessions().is_followed(&placement.affinity())
            && let Some(home) = pick_by_key(planned, key, now.unix_micros())
        {
            counts.misplaced +=
                u64::from(planned.backends()[home.index()].address != backend.address);
        }
    }

    pub(in crate::worker) fn finish(self) -> ClosingForecast {
        self.counts
    }
}
