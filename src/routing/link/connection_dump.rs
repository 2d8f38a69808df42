//! Asks a worker about its connections, requests and counts, without delaying its traffic.
//!
//! Inquiries have a ring of their own, so they take no slots that the other rings reserve for
//! tables. Each brings the channel for its reply, so a late reply is never taken for that to
//! another inquiry. Every reply has a bounded size.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use rtrb::{Consumer, Producer, RingBuffer};
use strum::VariantArray;
use weir_balance::admission::network_set::NetworkSet;
use weir_balance::table::Table;
use weir_base::id::{BackendSlot, ListenerSlot, WorkerId};
use weir_base::limits::ADMIN_CONNECTIONS_MAX;
use weir_base::slab::Key;
use weir_runtime::kick::Kick;
use weir_state::{RejectedMessage, RequestInProgress, RequestPhase};
use weir_telemetry::top::TakenCounts;
use weir_telemetry::top::shard_keys::{ShardRuleId, TakenKeys};

use crate::carrying::CarryOrder;

/// A question or an order for a worker, with the channel for its reply.
pub enum Inquiry {
    /// List the first connections.
    Connections(SyncSender<ConnectionDump>),
    /// List the oldest requests that match, at most this many.
    Requests(Arc<RequestFilter>, usize, SyncSender<RequestDump>),
    /// Close the connections of clients that match, spread over this time, and reply with their
    /// number.
    Close(Arc<RequestFilter>, Duration, SyncSender<u64>),
    /// Count the long connections that this table, which is not published, would end.
    Forecast(Arc<Table>, SyncSender<ClosingForecast>),
    /// Hand over the counts of the busiest clients and paths, and go on with this seed.
    Counts(u64, SyncSender<TakenCounts>),
    /// Hand over the counts of shard keys, and go on to count those of these rules with this seed.
    ShardKeys(Vec<ShardRuleId>, u64, SyncSender<TakenKeys>),
    /// List the last rejected messages.
    Rejected(SyncSender<Vec<RejectedMessage>>),
    /// End the long connections of held shard keys, and look for their requests at backends.
    Holds(SyncSender<HoldFindings>),
    /// Exchange connections with the workers of another process.
    Carry(CarryOrder),
}

/// The holds of a worker's table by id, each with a request that may still be at a backend.
pub type HoldFindings = BTreeMap<u64, Option<BusyKey>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BusyKey {
    /// A request or connection of the key is at a backend of this group.
    InFlight(ConnectionId, Arc<str>),
    /// One at this group is older than the stateful rule, so its key is unknown.
    Unknown(ConnectionId, Arc<str>),
    /// One has ended without a response, and its backend may work on it for this much longer.
    Unanswered(Duration),
}

/// Selects requests and connections: those that meet every condition.
#[derive(Debug, Default)]
pub struct RequestFilter {
    pub id: Option<ConnectionId>,
    pub client: Option<NetworkSet>,
    pub listener: Option<String>,
    pub group: Option<String>,
    /// The id or the address of a backend, also after `GROUP/`.
    pub backend: Option<String>,
    pub host: Option<String>,
    /// The beginning of the target.
    pub path: Option<String>,
    pub phase: Option<RequestPhase>,
    pub age_min_micros: u64,
}

/// Identifies the connection of a client, or one of its streams, in this process. It is not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    pub worker: WorkerId,
    pub key: Key,
}

impl fmt::Display for ConnectionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ConnectionId { worker, key } = self;
        write!(f, "{}-{}-{}", worker.0, key.index(), key.generation())
    }
}

impl FromStr for ConnectionId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Result<Vec<u32>, _> = text.split('-').map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[worker, index, generation]) if worker <= u16::MAX.into() => Ok(ConnectionId {
                worker: WorkerId(worker as u16),
                key: Key::new(index, generation),
            }),
            _ => Err("write an id as the list of requests shows it, such as 0-17-3"),
        }
    }
}

/// The requests of one worker that match a filter.
#[derive(Clone, Debug, Default)]
pub struct RequestDump {
    /// The oldest ones, the oldest first.
    pub rows: Vec<RequestInProgress>,
    /// The number of all of them, by [`RequestPhase`].
    pub phases: [u64; RequestPhase::VARIANTS.len()],
    /// Those that have waited for a backend for a long time, by group and backend. Those in the
    /// queue of a group have no backend.
    pub hanging: BTreeMap<WaitingPlace, HangingRequests>,
}

/// The name of a group, and the id of a backend in it.
pub type WaitingPlace = (Arc<str>, Option<Arc<str>>);

/// Requests that have waited for one backend for a long time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HangingRequests {
    pub count: u64,
    pub longest_micros: u64,
}

impl HangingRequests {
    pub fn add(&mut self, more: HangingRequests) {
        self.count += more.count;
        self.longest_micros = self.longest_micros.max(more.longest_micros);
    }
}

/// The relays and long streams of one worker, grouped by the effect that a change may have on them.
#[derive(Debug, Default)]
pub struct ClosingForecast {
    /// Those whose shard key moves, by the name of the rule and the end of the handover, since
    /// 1970.
    pub moved: BTreeMap<(Arc<str>, Option<Duration>), u64>,
    /// The others, by their backend.
    pub held: BTreeMap<BackendSlot, HeldCounts>,
}

/// The relays and long streams at one backend.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeldCounts {
    pub all: u64,
    /// Those for which a hashing policy would choose another backend.
    pub misplaced: u64,
}

/// One connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionInfo {
    /// `client`, `upstream`, or one of the two sides of a relay.
    pub role: &'static str,
    /// The state the connection is in.
    pub state: &'static str,
    /// The listener that accepted it.
    pub listener: Option<ListenerSlot>,
    /// The backend at the other end.
    pub backend: Option<BackendSlot>,
    /// The peer's address.
    pub address: Option<SocketAddr>,
    /// Earlier requests on this connection (HTTP clients).
    pub requests: Option<u32>,
    /// Bytes waiting to be sent.
    pub queued_bytes: usize,
}

/// The connections of one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionDump {
    /// Number of connections, including those without a row.
    pub total: usize,
    /// The first connections, up to the row limit.
    pub rows: Vec<ConnectionInfo>,
}

/// The control thread's end, which sends inquiries.
pub struct DumpRequester {
    inquiries: Producer<Inquiry>,
    worker: Kick,
}

/// The worker's end, which replies.
pub struct DumpResponder(Consumer<Inquiry>);

/// Creates both ends for the worker that `kick` wakes.
#[must_use]
pub fn dump_channel(kick: &Kick) -> (DumpRequester, DumpResponder) {
    let (inquiries, from_control) = RingBuffer::new(ADMIN_CONNECTIONS_MAX);
    let worker = kick.clone();
    (
        DumpRequester { inquiries, worker },
        DumpResponder(from_control),
    )
}

impl DumpRequester {
    /// Sends an inquiry. If too many are waiting or the worker has ended, it is dropped, which
    /// closes its channel.
    pub fn ask(&mut self, inquiry: Inquiry) {
        if !self.inquiries.is_abandoned() && self.inquiries.push(inquiry).is_ok() {
            self.worker.kick();
        }
    }
}

impl DumpResponder {
    #[inline]
    #[must_use]
    pub fn has_inquiry(&self) -> bool {
        !self.0.is_empty()
    }

    pub fn next_inquiry(&mut self) -> Option<Inquiry> {
        self.0.pop().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_read_as_it_is_written() {
        let id: ConnectionId = "3-17-2".parse().unwrap();
        assert_eq!(id.to_string(), "3-17-2");
        for text in ["", "3-17", "3-17-2-1", "70000-1-1", "a-b-c"] {
            assert!(text.parse::<ConnectionId>().is_err(), "{text}");
        }
    }
}
