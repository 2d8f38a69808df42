//! Why connections have to go, and when and how that ends each of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::admission::overload::Admission;
use weir_balance::backends::rebalance::{ConnectionRebalancer, HeldConnection};
use weir_balance::route::shard::kept::KeyOwners;
use weir_balance::route::shard::key::chance;
use weir_balance::table::{Backend, Group, OnDown, Table};
use weir_base::fault::Fault;
use weir_base::id::{BackendSlot, GroupIndex, GroupSlot, ListenerSlot};
use weir_base::limits::KEYS_MOVE_WITHIN;
use weir_base::slab::Key;
use weir_base::time::closing_window::ClosingWindow;
use weir_link::DrainLimits;
use weir_runtime::driver::Driver;

use super::session::LongSession;
use crate::context::WorkerContext;
use crate::http::client::ClientState;
use crate::http::dispatch::mirror::NO_LISTENER;
use crate::tcp::RelayId;
use crate::transport::Role;
use crate::transport::clock::LoopTime;
use crate::transport::quic::QuicRole;
use crate::upstreams::placement::{PinnedTable, Placement};
use crate::worker::data_plane::DataPlane;

/// In a failover, requests at the previous backend get this many microseconds from their start.
/// New ones wait meanwhile, so it is well below the default timeout of the queue.
const FAILOVER_GRACE: u64 = 3_000_000;

/// All times are microseconds on the clock of the worker.
#[derive(Default)]
pub(super) struct Causes {
    table: Option<PinnedTable>,
    drain: Option<DrainWindows>,
    /// Backends that have left the table. A connection would otherwise keep a removed server busy,
    /// and an old table in memory, for weeks.
    removed: BTreeMap<BackendSlot, ClosingWindow>,
    /// Draining backends with a time for closing, which counts from 1970.
    drained: BTreeMap<BackendSlot, (Duration, ClosingWindow)>,
    /// Backends that are out, in groups with `on_down = "close"`.
    down: BTreeSet<BackendSlot>,
    owners: KeyOwners,
    /// The window for keys that have moved without a handover.
    key_moves: Option<ClosingWindow>,
    rebalancers: BTreeMap<GroupSlot, (GroupIndex, ConnectionRebalancer)>,
}

#[derive(Clone, Copy)]
pub(super) struct DrainWindows {
    /// For idle clients. It never ends after `limit`.
    pub(super) idle: ClosingWindow,
    /// For long connections. Everything else goes at its end.
    pub(super) limit: Option<ClosingWindow>,
}

#[derive(Clone, Copy)]
pub(super) enum ClosingAction {
    /// At the time limit of the drain.
    Abort {
        is_reported: bool,
    },
    CloseIdle,
    /// Between two messages.
    End(Fault),
    /// Asks a client with HTTP/2 or HTTP/3 to send no more requests.
    Leave,
    /// Ends a request whose backend has been replaced.
    Cut,
    /// Because its backend is down, or has been replaced.
    Reset(RelayId, Fault),
}

/// Returns the hash that gives a connection its time within a window.
pub(super) fn hash_connection(client: Key) -> u64 {
    chance(client.generation().into(), client.index())
}

/// Notes by when the long connections of a backend must be closed. Returns whether that is new.
fn follow_drain(
    drained: &mut BTreeMap<BackendSlot, (Duration, ClosingWindow)>,
    backend: &Backend,
    now: LoopTime,
) -> bool {
    let known = drained.remove(&backend.slot);
    let configured = backend.withdrawal.drain.close_by;
    let Some(end) = configured.or_else(|| backend.standing.close_by()) else {
        return false;
    };
    let known = known.filter(|(known_end, _)| *known_end == end);
    let window = ClosingWindow::new(now.micros, end.saturating_sub(now.unix_time()));
    drained.insert(backend.slot, known.unwrap_or((end, window)));
    known.is_none()
}

impl Causes {
    /// Whether any connection may have to go.
    pub(super) fn exist(&self) -> bool {
        self.drain.is_some()
            || !self.removed.is_empty()
            || !self.drained.is_empty()
            || self
                .table
                .as_ref()
                .is_some_and(|table| table.moves_connections)
    }

    pub(super) fn drain_windows(&self) -> Option<DrainWindows> {
        self.drain
    }

    pub(super) fn drain(&mut self, limits: DrainLimits, now: u64) {
        let percent = self.table.as_ref().map_or(0, |table| table.spread_percent);
        let window = |time| ClosingWindow::last_part(now, time, percent);
        let before = self.drain.map(|drain| drain.limit).unwrap_or_default();
        let limits_so_far = before.into_iter().chain(limits.within.map(window));
        let limit = limits_so_far.min_by_key(|window| window.end());
        let others = self.drain.map(|drain| drain.idle).into_iter().chain(limit);
        let idle = others.fold(window(limits.drain_idle_timeout), |one, other| {
            std::cmp::min_by_key(one, other, |window| window.end())
        });
        self.drain = Some(DrainWindows { idle, limit });
        self.rebalancers.clear();
    }

    /// Returns whether the table may give connections a cause.
    pub(super) fn apply_table(
        &mut self,
        before: Option<&Table>,
        table: &PinnedTable,
        now: LoopTime,
    ) -> bool {
        self.table = Some(PinnedTable::clone(table));
        let has_backends = self.follow_backends(before, table, now);
        let has_groups = self.follow_groups(before, table);
        let has_keys = self.follow_rules(before, table, now.micros);
        has_backends || has_groups || has_keys
    }

    fn follow_backends(&mut self, before: Option<&Table>, table: &Table, now: LoopTime) -> bool {
        let changes = table.changed_groups(before);
        let mut gone = BTreeMap::new();
        for group in changes.clone().filter_map(|change| change.before) {
            let limit = group.timeouts().removed.duration();
            let window = ClosingWindow::last_part(now.micros, limit, table.spread_percent);
            gone.extend(
                group
                    .backends()
                    .iter()
                    .map(|backend| (backend.slot, window)),
            );
        }
        let mut has_new = false;
        let current = changes.filter_map(|change| change.after);
        for backend in current.flat_map(|group| group.backends()) {
            gone.remove(&backend.slot);
            self.removed.remove(&backend.slot);
            has_new |= follow_drain(&mut self.drained, backend, now);
        }
        has_new |= !gone.is_empty();
        self.removed.extend(gone);
        has_new
    }

    fn follow_groups(&mut self, before: Option<&Table>, table: &Table) -> bool {
        let changes = table.changed_groups_and_subsets(before);
        let previous = changes.clone().filter_map(|change| change.before);
        let mut known: BTreeMap<_, _> = previous
            .filter_map(|group| self.rebalancers.remove_entry(&group.slot()))
            .collect();
        if self.drain.is_some() {
            return false;
        }
        let mut has_new = false;
        for change in changes {
            // The counts of a backend do not show which connections may use which subset.
            let Some(group) = change.after.filter(|group| {
                group.rebalances()
                    && (group.required().is_empty() || group.policy().kind().needs_key())
            }) else {
                continue;
            };
            let known = known
                .remove(&group.slot())
                .map(|(_, rebalancer)| rebalancer);
            has_new |= known.is_none();
            let mut rebalancer = known.unwrap_or_default();
            rebalancer.reconfigured();
            let index = GroupIndex(change.index as u32);
            self.rebalancers.insert(group.slot(), (index, rebalancer));
        }
        has_new
    }

    fn follow_rules(&mut self, before: Option<&Table>, table: &Table, now: u64) -> bool {
        if !table.moves_connections {
            self.owners = KeyOwners::default();
            return false;
        }
        self.owners = KeyOwners::new(table);
        let previous = before.map_or(&[][..], |before| &before.shards);
        let is_same = previous.len() == table.shards.len()
            && previous
                .iter()
                .zip(&table.shards)
                .all(|(one, other)| Arc::ptr_eq(one, other));
        // A window that is open stays, or a series of changes could put a key off for ever.
        if !is_same && self.key_moves.is_none_or(|window| window.end() <= now) {
            self.key_moves = Some(ClosingWindow::new(now, KEYS_MOVE_WITHIN));
        }
        !is_same
    }

    /// Forgets the removed backends, which nothing can use any more.
    pub(super) fn forget_removed(&mut self) {
        for slot in std::mem::take(&mut self.removed).into_keys() {
            self.drained.remove(&slot);
        }
    }

    /// Looks at the health and the load of backends. Returns whether connections may have got a
    /// cause.
    pub(super) fn observe<D>(&mut self, cx: &WorkerContext<D>) -> bool {
        let Some(table) = &self.table else {
            return false;
        };
        self.down = table
            .whole_groups()
            .filter(|group| group.transport().on_down == OnDown::Close)
            .flat_map(|group| group.backends())
            .filter(|backend| backend.is_out())
            .filter(|backend| {
                backend
                    .stats
                    .get(cx.worker)
                    .is_some_and(|stats| stats.connections_open.read() > 0)
            })
            .map(|backend| backend.slot)
            .collect();
        let pressure = &cx.pressure;
        let is_overloaded = pressure.ends_keep_alive()
            || pressure.eviction.is_needed()
            || pressure.admission() != Admission::Admitted;
        let now = cx.conns.clock.now.unix_micros();
        let mut groups = table.whole_groups();
        let mut has_new = !self.down.is_empty()
            || groups.any(|group| group.is_failover() && group.tiers().has_sessions_to_close());
        // The drain of a discovered backend comes without a table.
        let busy = table
            .whole_groups()
            .filter(|group| group.load().in_flight() > 0);
        for backend in busy.flat_map(|group| group.backends()) {
            if backend.is_withdrawn() || self.drained.contains_key(&backend.slot) {
                has_new |= follow_drain(&mut self.drained, backend, cx.conns.clock.now);
            }
        }
        for (index, rebalancer) in self.rebalancers.values_mut() {
            has_new |= rebalancer.observe(table.group(*index), is_overloaded, now);
        }
        has_new
    }

    /// Counts a long connection for its backend, if it was not expected to be one, or is older than
    /// the `rebalance` of its group.
    pub(super) fn count_if_long<D: Driver>(&self, plane: &mut DataPlane<D>, key: Key) {
        if self.rebalancers.is_empty() || !plane.is_long(key) {
            return;
        }
        let worker = plane.cx.worker;
        match plane.cx.conns.find_role(key) {
            Some(Role::Relay(side)) => {
                if let Some(relay) = plane.relays.find_mut(side.relay)
                    && self.rebalances(&relay.placement)
                {
                    relay.placement.count_as_long(worker);
                }
            }
            Some(Role::Client(client)) => {
                if let Some(exchange) = client.exchange.and_then(|id| plane.http.exchange_mut(id))
                    && self.rebalances(exchange.placement())
                {
                    exchange.attempts_mut().count_as_long(worker);
                }
            }
            _ => {}
        }
    }

    fn rebalances(&self, placement: &Placement) -> bool {
        let group = placement.group();
        group.is_some_and(|group| self.rebalancers.contains_key(&group.slot()))
    }

    /// Returns when and how a connection goes, if it has to.
    pub(super) fn departure<D: Driver>(
        &mut self,
        plane: &DataPlane<D>,
        key: Key,
    ) -> Option<(u64, ClosingAction)> {
        let cx = &plane.cx;
        let now = cx.conns.clock.now;
        let limit = self.drain.and_then(|drain| drain.limit);
        let is_overdue = limit.is_some_and(|limit| now.micros >= limit.end());
        let (is_ending, is_reported) = match cx.conns.find_role(key)? {
            Role::Client(client) => match (client.state(), client.exchange) {
                (ClientState::Idle, _) if !client.is_stream => {
                    let time = self.time_of_idle(cx, client.listener, key)?;
                    return Some((time, ClosingAction::CloseIdle));
                }
                (ClientState::Lingering, _) => return None,
                (_, id) => {
                    let exchange = id.and_then(|id| plane.http.exchange(id));
                    if let Some(exchange) = exchange
                        && exchange.placement().is_at_inactive_backend()
                    {
                        let end = exchange.summary().times.started + FAILOVER_GRACE;
                        return Some((end, ClosingAction::Cut));
                    }
                    let is_ending = exchange.is_some_and(|exchange| exchange.is_ending());
                    (is_ending, client.listener != NO_LISTENER)
                }
            },
            Role::Relay(side) if side.is_client => {
                let relay = plane.relays.find(side.relay)?;
                if relay.placement.is_at_inactive_backend() {
                    return Some((0, ClosingAction::Reset(side.relay, Fault::Moved)));
                }
                (relay.is_ending(), true)
            }
            Role::ProxyHeader(_) => (false, true),
            Role::Http2(session) => {
                let must_leave =
                    !session.is_leaving() && cx.listeners.ends_after_request(session.listener()?);
                return must_leave.then(|| self.leave(session.stream_count(), key));
            }
            Role::Quic(QuicRole::Session(session)) => {
                let must_leave = session.must_leave(&cx.conns.quic);
                return must_leave.then(|| self.leave(session.stream_count(), key));
            }
            Role::Cancel(_)
            | Role::Udp
            | Role::Quic(QuicRole::Socket(_))
            | Role::Relay(_)
            | Role::Upstream(_) => return None,
        };
        if is_overdue && !is_ending && !plane.is_long(key) {
            return Some((0, ClosingAction::Abort { is_reported }));
        }
        self.for_session(&LongSession::for_connection(plane, key)?, key, now)
    }

    /// The clients of a removed listener go without delay: they cannot come back to it, and their
    /// next request would be rejected.
    fn time_of_idle<D>(
        &self,
        cx: &WorkerContext<D>,
        listener: ListenerSlot,
        key: Key,
    ) -> Option<u64> {
        if cx.listeners.ends_when_idle(listener) {
            return Some(0);
        }
        Some(self.drain?.idle.closing_time(hash_connection(key)))
    }

    /// A connection with streams is notified immediately. Its client opens a new connection only
    /// when it needs one.
    fn leave(&self, streams: usize, key: Key) -> (u64, ClosingAction) {
        let drain = if streams == 0 { self.drain } else { None };
        let time = drain.map_or(0, |drain| drain.idle.closing_time(hash_connection(key)));
        (time, ClosingAction::Leave)
    }

    /// Returns the earliest of the times that the causes give to a session.
    fn for_session(
        &mut self,
        session: &LongSession<'_>,
        key: Key,
        now: LoopTime,
    ) -> Option<(u64, ClosingAction)> {
        let within = |window: ClosingWindow| {
            let time = window
                .closing_time(hash_connection(key))
                .max(session.long_from);
            if session.is_lasting() {
                time.min(window.end())
            } else {
                time
            }
        };
        let limit = self.drain.and_then(|drain| drain.limit);
        let stop = limit.map(|window| (within(window), ClosingAction::End(Fault::Shutdown)));
        let Some((group, backend)) = session.placement.group().zip(session.placement.backend())
        else {
            return stop;
        };
        if let Some(relay) = session.relay
            && self.down.contains(&backend.slot)
        {
            return Some((0, ClosingAction::Reset(relay, Fault::UpstreamAborted)));
        }
        let removed = self.removed.get(&backend.slot).copied();
        let drained = self.drained.get(&backend.slot).map(|(_, window)| *window);
        let is_kept = removed.is_none();
        let times = [
            removed.map(within),
            drained.map(within),
            self.time_of_key(session, key, group, backend, now),
            is_kept
                .then(|| self.time_of_rebalancing(session, key, now))
                .flatten(),
        ];
        let earliest = times.into_iter().flatten().min();
        let moved = earliest.map(|time| (time, ClosingAction::End(Fault::Moved)));
        stop.into_iter().chain(moved).min_by_key(|(time, _)| *time)
    }

    /// A young relay goes with its key too, because the key would be split otherwise.
    fn time_of_key(
        &mut self,
        session: &LongSession<'_>,
        client: Key,
        group: &Group,
        backend: &Backend,
        now: LoopTime,
    ) -> Option<u64> {
        let keys = session.placement.kept_keys()?;
        let table = self.table.as_ref()?;
        let found = self
            .owners
            .find_move(table, keys, group, backend, now.unix_time())?;
        let hash = found.hash.unwrap_or_else(|| hash_connection(client));
        let time = match found.handover {
            Some(window) => {
                // A handover begins again whenever a further key joins it.
                let time = window.closing_phase(hash);
                // Closed earlier, it would fall back to the previous owner again and again.
                let has_returned =
                    keys.has_fallen_back() && now.unix_base_micros + session.started >= time;
                let time = if has_returned { window.end() } else { time };
                time.saturating_sub(now.unix_base_micros)
            }
            None => self.key_moves.map_or(0, |window| window.closing_time(hash)),
        };
        Some(if session.is_lasting() {
            time
        } else {
            time.max(session.long_from)
        })
    }

    fn time_of_rebalancing(
        &self,
        session: &LongSession<'_>,
        key: Key,
        now: LoopTime,
    ) -> Option<u64> {
        let placement = session.placement;
        let is_sticky = placement
            .group()?
            .sessions()
            .is_followed(&placement.affinity());
        if is_sticky || !session.is_long {
            return None;
        }
        let (index, rebalancer) = self.rebalancers.get(&placement.group()?.slot())?;
        let held = HeldConnection {
            backend: placement.backend()?,
            key: placement.affinity().place,
            id: key.bits(),
            long_since: now.unix_base_micros + session.long_from,
        };
        let group = self.table.as_ref()?.group(*index);
        let time = rebalancer.closing_time(group, &held, now.unix_micros())?;
        Some(time.saturating_sub(now.unix_base_micros))
    }
}
