//! The placement of a connection that goes to another process, as names.

use std::collections::HashMap;
use std::sync::Arc;

use strum::VariantArray as _;
use weir_balance::backends::attempt::{Affinity, AttemptGuard};
use weir_balance::route::shard::kept::KeptKeys;
use weir_balance::route::shard::key::{Extracted, KeySource};
use weir_balance::table::Table;
use weir_base::address::Address;
use weir_base::decision::SelectionReason;
use weir_base::epoch::Epoch;
use weir_base::id::{BackendIndex, GroupIndex, WorkerId};
use weir_base::slab::Key;
use weir_config::OnMove;
use weir_link::carrying::StayReason;
use weir_link::carrying::record::{KeyRecord, PlacementRecord};
use weir_telemetry::top::shard_keys::{RoutedKey, ShardRuleId};

use super::placement::{PinnedTable, Placement};
use super::sent_attempt::SentAttempt;
use super::stateful::StatefulKeys;
use crate::transport::pooling::{HeldPermits, hold};

/// Finds backends by their names. Each is searched only once in a table.
#[derive(Default)]
pub(crate) struct NamedBackends {
    epoch: Epoch,
    /// By group, id, address and required labels.
    found: HashMap<Vec<String>, Option<(GroupIndex, BackendIndex)>>,
}

impl NamedBackends {
    /// Returns the placement of a record in `table`, without an attempt, and its backend.
    ///
    /// # Errors
    /// If the table lacks the backend, or a hold or a move of a key could miss the connection.
    pub(crate) fn place(
        &mut self,
        record: &PlacementRecord,
        table: &PinnedTable,
        keys: &StatefulKeys,
    ) -> Result<(Placement, BackendIndex), StayReason> {
        let (group, backend) = self.find(record, table).ok_or(StayReason::UnknownBackend)?;
        let mut placement = Placement::new(PinnedTable::clone(table));
        placement.set_group(group);
        placement.set_affinity(Affinity {
            preferred: record.is_sticky.then_some(backend),
            place: record.place,
        });
        for rule in &table.shards {
            let mut groups = rule.stateful.iter().flat_map(|rule| &rule.groups);
            if !groups.any(|group| table.group(*group).name() == record.group) {
                continue;
            }
            // Only the old process knows whether a connection without the key of this rule is older
            // than the rule, and so may have any key.
            let mut key = record
                .stateful_key
                .as_ref()
                .filter(|key| {
                    *rule.name == record.stateful_rule && key.source == name(&rule.source)
                })
                .and_then(|key| keys.key(table, rule, group, &key.key))
                .ok_or(StayReason::UnknownKey)?;
            key.set_open(record.is_unanswered);
            placement.set_stateful(Box::new(key));
        }
        if keys.blocks(&placement) {
            return Err(StayReason::HeldKey);
        }
        let mut closing_rules = table
            .shards
            .iter()
            .filter(|rule| rule.on_move == OnMove::Close);
        if closing_rules.any(|rule| *rule.name == record.closing_rule) {
            placement.keep_keys(kept_keys(record, table).ok_or(StayReason::UnknownKey)?);
        }
        if let Some(rule) = record.counted_rule {
            placement.set_shard_key(RoutedKey {
                rule: ShardRuleId(rule),
                key: record.counted_key.as_slice().into(),
            });
        }
        Ok((placement, backend))
    }

    fn find(
        &mut self,
        record: &PlacementRecord,
        table: &Table,
    ) -> Option<(GroupIndex, BackendIndex)> {
        if std::mem::replace(&mut self.epoch, table.epoch) != table.epoch {
            self.found.clear();
        }
        let names = [&record.group, &record.backend, &record.backend_address];
        let names = names.into_iter().chain(&record.labels).cloned().collect();
        *self.found.entry(names).or_insert_with(|| {
            let (position, group) = table.groups.positioned().find(|(_, group)| {
                let labels = group.required().iter().map(|label| &**label);
                group.name() == record.group && labels.eq(&record.labels)
            })?;
            let address: Address = record.backend_address.parse().ok()?;
            let mut backends = group.backends().iter();
            let backend = backends
                .position(|backend| *backend.id == record.backend && backend.address == address)?;
            Some((GroupIndex(position as u32), BackendIndex(backend as u32)))
        })
    }
}

/// Returns the record of a placement; `None` if it has no backend.
pub(crate) fn describe_placement(
    placement: &Placement,
    keys: &StatefulKeys,
) -> Option<PlacementRecord> {
    let (group, attempt) = placement.attempt_in_group()?;
    let backend = placement.backend()?;
    let mut record = PlacementRecord {
        group: group.name().to_owned(),
        labels: group.required().iter().map(ToString::to_string).collect(),
        backend: backend.id.to_string(),
        backend_address: backend.address.to_string(),
        reason: attempt.reason().name().to_owned(),
        retries: placement.attempts().retries().into(),
        connect_micros: attempt.connect_micros().unwrap_or(0).into(),
        place: placement.affinity().place,
        is_sticky: placement.affinity().preferred == Some(attempt.backend()),
        ..PlacementRecord::default()
    };
    if let Some((key, (source, bytes))) = placement.stateful().zip(keys.known_key(placement)) {
        record.stateful_rule = key.rule_name().to_string();
        record.stateful_key = Some(describe_key(source, Extracted::Key(bytes)));
        record.is_unanswered = key.has_open_attempts();
    }
    if let Some(kept) = placement.kept_keys() {
        record.closing_rule = kept.rule().to_string();
        let keys = kept.keys().map(|(source, key)| describe_key(source, key));
        record.kept_keys = keys.collect();
        record.kept_owner = kept.owner().map(str::to_owned);
    }
    if let Some(counted) = placement.shard_key() {
        record.counted_rule = Some(counted.rule.0);
        record.counted_key = counted.key.to_vec();
    }
    Some(record)
}

/// Counts the attempt of a record at `backend`, over the connection `upstream`. Returns the permits
/// of that connection.
pub(crate) fn resume_attempt(
    placement: &mut Placement,
    record: &PlacementRecord,
    backend: BackendIndex,
    upstream: Key,
    sent_micros: u64,
    worker: WorkerId,
) -> HeldPermits {
    placement.expect_long();
    let search = placement.search()?;
    let group = search.group;
    let mut reasons = SelectionReason::VARIANTS.iter().copied();
    let reason = reasons.find(|reason| reason.name() == record.reason);
    let retries = record.retries.try_into().unwrap_or(u8::MAX);
    let mut attempt = search
        .attempts
        .resume(group, backend, reason.unwrap_or_default(), retries);
    let stats = &group.backends()[backend.index()].stats;
    stats.for_worker(worker).connections_open.up();
    group.enter(backend, worker);
    let permits = hold(attempt.connection.take());
    let guard = AttemptGuard::for_connection(attempt);
    let mut sent = SentAttempt::new(guard, upstream, false, sent_micros);
    sent.connected(sent_micros.saturating_add(record.connect_micros));
    placement.begin_attempt(sent, worker);
    permits
}

/// Returns the text by which two processes compare the sources of keys. If their versions write it
/// differently, the connection only stays behind.
fn name(source: &KeySource) -> String {
    format!("{source:?}")
}

fn describe_key(source: &KeySource, key: Extracted<'_>) -> KeyRecord {
    KeyRecord {
        source: name(source),
        key: match key {
            Extracted::Key(key) => key.to_vec(),
            _ => Vec::new(),
        },
        is_malformed: key == Extracted::Malformed,
        is_oversized: key == Extracted::Oversized,
    }
}

fn kept_keys(record: &PlacementRecord, table: &Table) -> Option<KeptKeys> {
    let mut keys = Vec::new();
    for kept in &record.kept_keys {
        let mut sources = table.shards.iter().map(|rule| &rule.source);
        let source = sources.find(|source| name(source) == kept.source)?;
        let key = if kept.is_malformed {
            Extracted::Malformed
        } else if kept.is_oversized {
            Extracted::Oversized
        } else if kept.key.is_empty() {
            Extracted::Missing
        } else {
            Extracted::Key(&kept.key)
        };
        keys.push((source.clone(), key));
    }
    let owner = record.kept_owner.as_deref().map(Arc::from);
    KeptKeys::new(record.closing_rule.as_str().into(), keys, owner)
}
