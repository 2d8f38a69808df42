//! How close the node is to its limits, as seen by one worker, and what follows from that: no
//! keep-alive, idle connections closed, new ones rejected.
//!
//! A worker checks every [`LOOK_TICKS`] while there is traffic, and at once after accepting or
//! opening as many connections as there was room for, so a storm between two checks is noticed. The
//! cost of a check is described in `resource_usage`. The connections idle longest are found by a
//! walk over all connections, which finds enough for many checks: requests pay nothing for it.
//! Before a connection found earlier is closed, it is checked again. Both the walk and the closing
//! may take many iterations of the loop.
//!
//! If descriptors run out all the same (because of another limit, or another program), accepting
//! and serving continue: connections in the backlog are reset with the help of a spare descriptor,
//! idle connections are closed, and accepting is retried at the next check. A backend is not blamed
//! for a lack of resources on this node.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::Errno;
use strum::VariantArray;
use weir_balance::admission::holders::holder_number;
use weir_balance::admission::memory_reserve::{MemoryLevel, ReclaimTrigger};
use weir_balance::admission::overload::{
    Admission, OverloadAction, OverloadState, ResourceReading,
};
use weir_balance::admission::shortage::Reclaimer;
use weir_balance::table::Table;
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_base::time::ticks::TICK_MILLIS;
use weir_runtime::driver::{Driver, SystemCalls};
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_telemetry::overload::{OverloadStats, Resource, Shed};
use weir_telemetry::stats::WorkerStats;

use super::resource_usage::ResourceUsage;
use crate::transport::{ConnectionWalk, Connections};
use crate::upstreams::placement::PinnedTable;

/// Number of ticks between two checks of a worker with traffic.
pub(crate) const LOOK_TICKS: u64 = 100 / TICK_MILLIS;

/// Number of ticks between two rounds of housekeeping.
pub(crate) const HOUSEKEEPING_TICKS: u64 = 1000 / TICK_MILLIS;

/// Pressure, in thousandths, from which a worker measures the use of descriptors and memory itself
/// at every check.
const NEAR: u32 = 500;

/// Minimum number of ticks between two log lines of a worker about the same thing.
const LOG_TICKS: u64 = 1000 / TICK_MILLIS;

/// Maximum number of idle connections that one walk finds.
const FOUND_MAX: usize = 16_384;

/// Number of connections to close at the next check after resources ran out, whatever its result.
const OWED: usize = 64;

/// Number of descriptors that a new client needs: its own, and that of its backend.
pub(crate) const CLIENT_SOCKETS: u64 = 2;

pub(crate) struct Pressure {
    worker: WorkerId,
    stats: Arc<WorkerStats>,
    /// The current routing table, which has the limits.
    table: Option<PinnedTable>,
    overload: OverloadState,
    usage: ResourceUsage,
    reading: ResourceReading,
    /// Tick of the next check.
    tick: u64,
    /// Tick from which it may log again that a resource has run out.
    log_tick: u64,
    /// The same for the beginning of each action.
    action_log_ticks: [u64; OverloadAction::VARIANTS.len()],
    /// Completions counted at the last check.
    completions: u64,
    /// Number of connections of this worker at which a check is due at once.
    own_max: usize,
    exhaustion: Exhaustion,
    pub(crate) eviction: Eviction,
    /// Takes connections and descriptors back from the clients that hold them.
    pub(crate) sockets: Reclaimer,
    pub(crate) reclaim: ReclaimTrigger,
}

/// The state for the case that descriptors run out completely.
struct Exhaustion {
    /// Number of idle connections to close in any case.
    owed: usize,
    /// True if no request has given way since they ran out.
    is_unrelieved: bool,
    /// Closed to free a descriptor for a connection that could not be accepted otherwise.
    spare: Option<OwnedFd>,
}

impl Pressure {
    pub(crate) fn new(
        worker: WorkerId,
        stats: Arc<WorkerStats>,
        sampler: Arc<ResourceSampler>,
        sockets: Reclaimer,
        calls: &impl SystemCalls,
    ) -> Pressure {
        Pressure {
            worker,
            stats,
            table: None,
            overload: OverloadState::default(),
            usage: ResourceUsage::new(sampler),
            reading: ResourceReading::default(),
            tick: 0,
            log_tick: 0,
            action_log_ticks: Default::default(),
            completions: 0,
            own_max: usize::MAX,
            exhaustion: Exhaustion {
                owed: 0,
                is_unrelieved: false,
                spare: calls.spare().ok(),
            },
            eviction: Eviction::default(),
            sockets,
            reclaim: ReclaimTrigger::default(),
        }
    }

    /// Uses the limits of `table` from now on.
    pub(crate) fn apply_table(&mut self, table: &PinnedTable) {
        self.table = Some(PinnedTable::clone(table));
    }

    pub(crate) fn table(&self) -> Option<&PinnedTable> {
        self.table.as_ref()
    }

    /// Whether a check is due for a worker with `conns` connections.
    #[inline]
    pub(crate) fn is_due(&self, tick: u64, conns: usize) -> bool {
        tick >= self.tick || self.is_room_used(conns)
    }

    /// Whether the worker has used up the room for connections that the last check found.
    #[inline]
    pub(crate) fn is_room_used(&self, conns: usize) -> bool {
        conns >= self.own_max
    }

    /// Checks how close the node is to its limits, and how many idle connections to close.
    pub(crate) fn check(&mut self, table: &Table, tick: u64, conns: usize) {
        let completions = self.stats.completions.read();
        let is_quiet = std::mem::replace(&mut self.completions, completions) == completions
            && self.overload == OverloadState::default();
        let until = if is_quiet {
            HOUSEKEEPING_TICKS
        } else {
            LOOK_TICKS
        };
        self.tick = tick + until;
        let is_in_need = self.overload != OverloadState::default() || self.exhaustion.owed > 0;
        let exactly = is_in_need || self.is_room_used(conns) || self.is_near(table);
        self.sample(table, tick, conns, exactly);
        let owed = std::mem::take(&mut self.exhaustion.owed);
        let excess = self.reading.excess(&table.overload);
        let count = if self.overload.does(OverloadAction::CloseIdle) {
            excess.share(count_workers(table), conns).max(owed)
        } else {
            owed
        };
        let closes = table.overload.close_idle_at.is_some();
        self.eviction.ask_for(if closes { count } else { 0 });
        self.exhaustion.is_unrelieved &= self.overload.admission() != Admission::Admitted;
        if self.exhaustion.is_unrelieved {
            // Requests fail while there is no descriptor, so room is made before the next one.
            self.request_sockets(None);
        }
    }

    /// Returns whether connections or descriptors are about to run out, if either is.
    pub(crate) fn scarce_sockets(&self) -> Option<Resource> {
        self.reading.scarce_sockets(&self.table.as_ref()?.overload)
    }

    /// Reports whether there is room for a new client until another one has given way to it.
    pub(crate) fn can_displace(&self) -> bool {
        let is_below_limits = self.table.as_ref().is_some_and(|table| {
            let pressures = self.reading.pressures(&table.overload);
            pressures.iter().all(|pressure| *pressure < 1000)
        });
        is_below_limits && self.sockets.has_offers()
    }

    /// Asks for the sockets of a client that would be rejected. Returns whether it gets them.
    pub(crate) fn displace_for(&mut self, client: Option<SocketAddr>) -> bool {
        // A client that has left has no address, and needs nothing.
        client.is_some() && self.request_sockets(Some(holder_number(client)))
    }

    /// Takes back no more than is missing below `reject_at`. So the node goes on rejecting the
    /// client that has filled it.
    fn request_sockets(&mut self, client: Option<u64>) -> bool {
        let Some(table) = &self.table else {
            return false;
        };
        // All workers notice that descriptors have run out, but one request is enough.
        let (most, debt_max) = if self.exhaustion.is_unrelieved {
            (OWED as u64, 0)
        } else {
            (CLIENT_SOCKETS, OWED as u64)
        };
        let missing = self.reading.missing_for(CLIENT_SOCKETS, &table.overload);
        let is_granted = self.scarce_sockets().is_some()
            && !self.eviction.has_found_enough()
            && self.sockets.request(client, missing.min(most), debt_max);
        self.exhaustion.is_unrelieved &= !is_granted;
        is_granted
    }

    /// Records that `freed` descriptors of idle connections are being closed. They already count as
    /// closed, because they will be closed by the end of this iteration.
    pub(crate) fn freed(&mut self, table: &Table, tick: u64, freed: usize, conns: usize) {
        let reading = &mut self.reading;
        reading.descriptors = reading.descriptors.saturating_sub(freed as u64);
        reading.connections = reading.connections.saturating_sub(freed as u64);
        self.judge(table, tick, conns.saturating_sub(freed));
    }

    /// Measures the resources now, and returns the level of memory if that has a limit.
    pub(crate) fn measure(&mut self, tick: u64, conns: usize) -> Option<MemoryLevel> {
        let table = self.table.clone()?;
        self.sample(&table, tick, conns, true);
        self.memory_level(&table)
    }

    /// Measures the resources now, and returns this worker's part of the sockets of `bytes` each
    /// that fit before the first action begins.
    pub(crate) fn spare_sockets(&mut self, tick: u64, conns: usize, bytes: u64) -> usize {
        self.measure(tick, conns);
        self.table.as_ref().map_or(0, |table| {
            let spare = self.reading.spare_sockets(&table.overload, bytes);
            usize::try_from(spare).unwrap_or(usize::MAX) / count_workers(table).max(1)
        })
    }

    /// Returns the level of memory at the last check, if it has a limit.
    pub(crate) fn memory_level(&self, table: &Table) -> Option<MemoryLevel> {
        MemoryLevel::new(&self.reading, &table.overload, count_workers(table))
    }

    /// Reports whether `level` includes the queues of sockets.
    pub(crate) fn counts_sockets(&self, level: MemoryLevel) -> bool {
        level.is_cgroup() && self.usage.counts_sockets()
    }

    /// Counts and logs requests and connections that were aborted to free a `resource`.
    pub(crate) fn aborted(
        &mut self,
        resource: &str,
        count: usize,
        first: Option<SocketAddr>,
        tick: u64,
    ) {
        self.stats.overload.shed[Shed::Aborted as usize].add(count as u64);
        if tick >= self.log_tick {
            self.log_tick = tick + LOG_TICKS;
            tracing::warn!(
                worker = self.worker.0,
                largest_client = first.map(|client| tracing::field::display(client.ip())),
                "overload: {resource} is almost full, aborted {count} requests or connections"
            );
        }
    }

    /// Reports whether descriptors or memory were close to a limit at the last check.
    fn is_near(&self, table: &Table) -> bool {
        let pressures = self.reading.pressures(&table.overload);
        let sampled = [Resource::Descriptors, Resource::Memory, Resource::Stall];
        sampled
            .iter()
            .any(|resource| pressures[*resource as usize] >= NEAR)
    }

    /// Samples the resources and judges them.
    fn sample(&mut self, table: &Table, tick: u64, conns: usize, exactly: bool) {
        let sample = self.usage.sample(tick, conns, exactly);
        self.reading = ResourceReading {
            connections: match table.overload.connections_max {
                Some(_) => count_connections(table),
                None => 0,
            },
            descriptors: sample.descriptors.0,
            descriptors_max: sample.descriptors.1,
            memory: sample.memory.resident,
            cgroup: sample.memory.cgroup,
            stall: sample.memory.stall,
        };
        self.judge(table, tick, conns);
    }

    /// Decides on the actions, and how many connections beyond `conns` there is room for.
    fn judge(&mut self, table: &Table, tick: u64, conns: usize) {
        let limits = &table.overload;
        let pressures = self.reading.pressures(limits);
        let begun = self.overload.judge(limits, &pressures);
        let room = self.reading.room(limits, self.overload.admission())
            / count_workers(table).max(1) as u64;
        let room = usize::try_from(room).unwrap_or(usize::MAX);
        self.own_max = conns.max(1).saturating_add(room);
        self.publish(&pressures, begun, tick);
    }

    fn publish(&mut self, pressures: &[u32; 4], begun: [bool; 3], tick: u64) {
        let stats: &OverloadStats = &self.stats.overload;
        for (gauge, pressure) in stats.pressures.iter().zip(pressures) {
            gauge.set(*pressure);
        }
        for (action, begun) in OverloadAction::VARIANTS.iter().copied().zip(begun) {
            let on = self.overload.does(action);
            stats.on[action as usize].set(u32::from(on));
            if begun {
                stats.begun[action as usize].inc();
            }
            let log_tick = &mut self.action_log_ticks[action as usize];
            if begun && tick >= *log_tick {
                *log_tick = tick + LOG_TICKS;
                let usage = Resource::VARIANTS
                    .iter()
                    .copied()
                    .zip(pressures)
                    .filter(|(_, usage)| **usage > 0)
                    .map(|(it, usage)| format!("{} {} %", it.name(), usage / 10))
                    .collect::<Vec<_>>()
                    .join(", ");
                let worker = self.worker.0;
                let action = action.name();
                tracing::warn!(worker, action, "overload: {usage} of the limit");
            }
        }
    }

    /// Returns how a new connection is treated.
    pub(crate) fn admission(&self) -> Admission {
        self.overload.admission()
    }

    /// Whether responses end their connections.
    #[inline]
    pub(crate) fn ends_keep_alive(&self) -> bool {
        self.overload.does(OverloadAction::DisableKeepalive)
    }

    pub(crate) fn count_shed(&self, shed: Shed) {
        self.stats.overload.shed[shed as usize].inc();
    }

    /// Records that a connection could not be accepted or opened for lack of a resource.
    #[cold]
    pub(crate) fn exhausted(&mut self, error: Errno, tick: u64) {
        if tick >= self.log_tick {
            self.log_tick = tick + LOG_TICKS;
            tracing::warn!(worker = self.worker.0, %error, "out of descriptors, memory or ports");
        }
        self.exhaustion.owed = OWED;
        self.exhaustion.is_unrelieved = true;
        self.tick = self.tick.min(tick + 1);
    }

    /// Closes the spare descriptor, so that one more connection can be accepted.
    pub(crate) fn give_spare(&mut self) {
        self.exhaustion.spare = None;
    }

    pub(crate) fn take_spare(&mut self, calls: &impl SystemCalls) {
        self.exhaustion.spare = calls.spare().ok();
    }
}

/// The search for the connections that have been idle longest, and how many of them must go.
#[derive(Default)]
pub(crate) struct Eviction {
    /// Number of descriptors that are still to be freed.
    excess: usize,
    search: ConnectionWalk,
    /// True if a search has begun since the last check.
    has_searched: bool,
    /// Idle connections. After the search, the last one is closed first.
    idle: Vec<IdleConnection>,
}

impl Eviction {
    fn ask_for(&mut self, count: usize) {
        if !self.search.is_over() {
            self.excess = self.excess.max(count);
        } else if count == 0 {
            *self = Eviction::default();
        } else {
            self.excess = count;
            self.has_searched = false;
        }
    }

    #[inline]
    pub(crate) fn is_needed(&self) -> bool {
        self.excess > 0
    }

    /// Reports whether closing the idle connections that were found will end the shortage.
    fn has_found_enough(&self) -> bool {
        self.idle.len() >= self.excess.max(1)
    }

    /// Removes and returns the next idle connection to close; `None` if it is yet to be found.
    pub(crate) fn next_idle(&mut self) -> Option<IdleConnection> {
        self.idle.pop_if(|_| self.search.is_over())
    }

    pub(crate) fn freed(&mut self, descriptors: usize) {
        self.excess = self.excess.saturating_sub(descriptors);
    }

    /// Takes a step of the search, with `find` to recognize idle connections. Gives up until the
    /// next check if a whole search has not found enough.
    pub(crate) fn search<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        find: impl FnMut(Key) -> Option<IdleConnection>,
    ) {
        if self.search.is_over() {
            if std::mem::replace(&mut self.has_searched, true) {
                self.excess = 0;
                return;
            }
            self.search = ConnectionWalk::start();
        }
        let keys = self.search.step(conns);
        self.idle.extend(keys.into_iter().filter_map(find));
        let kept_max = if self.search.is_over() {
            FOUND_MAX
        } else {
            2 * FOUND_MAX
        };
        if self.idle.len() > kept_max {
            self.idle.select_nth_unstable(FOUND_MAX);
            self.idle.truncate(FOUND_MAX);
        }
        if self.search.is_over() {
            self.idle.sort_unstable_by(|one, other| other.cmp(one));
        }
    }
}

fn count_workers(table: &Table) -> usize {
    let first = table.listeners.iter().flatten().next();
    first.map_or(1, |listener| listener.stats.workers())
}

/// Returns the number of client connections of all workers. Flows do not count, or forged datagrams
/// could shed connections.
fn count_connections(table: &Table) -> u64 {
    let listeners = table.listeners.iter().flatten();
    let each = listeners
        .filter(|listener| !listener.config.protocol.is_udp())
        .flat_map(|listener| listener.stats.iter());
    each.map(|stats| u64::from(stats.connections_open.read()))
        .sum()
}

/// A connection that was idle during the walk, with the tick of its deadline at that time.
/// Connections are closed in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IdleConnection {
    pub(crate) kind: IdleKind,
    /// The tick at which it became idle.
    pub(crate) idle_since: u64,
    pub(crate) deadline: u64,
    pub(crate) key: Key,
}

/// The kinds of idle connections, in the order in which they are closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IdleKind {
    Upstream,
    Client,
    Relay,
}
