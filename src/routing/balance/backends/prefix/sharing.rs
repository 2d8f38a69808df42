//! Reports between the nodes of a cluster: which marks each backend got, and how busy it is.
//!
//! A node that knew only its own requests would send the next turn of a conversation to any
//! backend. Reports are sent once: the next turn repeats all marks of a lost one, and loads are
//! reported again as long as they last. What does not fit a node's share of the messages is
//! dropped.
//!
//! A message is a sequence of records. Each begins with its kind and the key of a backend, and all
//! numbers are in network byte order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use weir_base::Moment;

use super::{GroupPrefixes, PrefixMember};
use crate::table::Table;

/// Interval at which [`PrefixSharing::step`] must be called.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum size of a message in bytes.
pub const MESSAGE_BYTES_MAX: usize = 1200;

/// The number of messages that a node receives in one interval, from all others together. Each of
/// them may send two in any case.
const RECEIVED_MAX: usize = 64;

/// Time after which a reported load no longer counts.
const LOAD_LIFETIME: Duration = Duration::from_millis(300);

/// Maximum number of marks in a record. A string of 16 MiB has at most 134.
const MARKS_MAX: usize = 140;

/// A record with the requests in flight, the unread bytes, and the advance of the clock since the
/// last such record: 32 bits each.
const LOAD: u8 = 0;

/// A record with the number of marks in 8 bits, and the marks of one request in 64 bits each.
const MARKS: u8 = 1;

/// One node's side of the reports.
#[derive(Default)]
pub struct PrefixSharing {
    groups: Vec<Arc<GroupPrefixes>>,
    /// The backends of these groups, by their keys.
    backends: BTreeMap<u64, ReportedBackend>,
    /// The number of steps so far.
    steps: usize,
}

struct ReportedBackend {
    group: Arc<GroupPrefixes>,
    position: usize,
    /// True if this node has last reported requests in flight.
    was_busy: bool,
    /// The loads that other nodes have reported, by their names.
    loads: BTreeMap<Arc<str>, PeerLoad>,
}

struct PeerLoad {
    in_flight: u32,
    unread: u32,
    received: Moment,
}

impl PrefixSharing {
    /// Continues with the groups of a new table.
    pub fn adopt(&mut self, table: &Table) {
        let groups = table.whole_groups();
        self.adopt_groups(
            groups
                .filter_map(|group| group.placement().prefixes.clone())
                .collect(),
        );
    }

    pub(super) fn adopt_groups(&mut self, groups: Vec<Arc<GroupPrefixes>>) {
        let mut previous = std::mem::take(&mut self.backends);
        for group in &groups {
            for (position, member) in group.members.iter().enumerate() {
                let known = previous.remove(&member.key);
                let backend = ReportedBackend {
                    group: Arc::clone(group),
                    position,
                    was_busy: known.as_ref().is_some_and(|known| known.was_busy),
                    loads: known.map(|known| known.loads).unwrap_or_default(),
                };
                self.backends.insert(member.key, backend);
            }
        }
        self.groups = groups;
    }

    /// Returns whether no group has anything to share.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Drops the loads that are too old. Returns the messages to send to each of the other nodes,
    /// whose number is `peers`.
    pub fn step(&mut self, peers: usize, now: Moment) -> Vec<Vec<u8>> {
        let mut loads = Vec::new();
        for backend in self.backends.values_mut() {
            backend
                .loads
                .retain(|_, load| now < load.received + LOAD_LIFETIME);
            backend.publish();
            if let Some(record) = backend.load_record() {
                append(&mut loads, &record);
            }
        }
        let mut marks = Vec::new();
        for group in &self.groups {
            group.state.is_shared.store(peers > 0, Relaxed);
            take_marks(group, &mut marks);
        }
        if peers == 0 {
            return Vec::new();
        }
        let messages_max = (RECEIVED_MAX / peers).max(2);
        self.steps = self.steps.wrapping_add(1);
        keep_in_turn(&mut loads, messages_max / 2, self.steps);
        keep_in_turn(&mut marks, messages_max - loads.len(), self.steps);
        for message in loads {
            append(&mut marks, &message);
        }
        marks
    }

    /// Applies a message of another node, up to the first record that is not valid. Backends that
    /// this node does not have are skipped.
    pub fn receive(&mut self, node: &Arc<str>, mut message: &[u8], now: Moment) {
        while self.read_record(node, &mut message, now).is_some() {}
    }

    fn read_record(&mut self, node: &Arc<str>, rest: &mut &[u8], now: Moment) -> Option<()> {
        let [kind] = take(rest)?;
        let backend = self.backends.get_mut(&u64::from_be_bytes(take(rest)?));
        match kind {
            LOAD => {
                let load = PeerLoad {
                    in_flight: u32::from_be_bytes(take(rest)?),
                    unread: u32::from_be_bytes(take(rest)?),
                    received: now,
                };
                let advance = u32::from_be_bytes(take(rest)?);
                if let Some(backend) = backend {
                    let clock = &backend.member().cache.clock;
                    clock.fetch_add(advance.into(), Relaxed);
                    backend.loads.insert(Arc::clone(node), load);
                    backend.publish();
                }
            }
            MARKS => {
                let [count] = take(rest)?;
                let (marks, _) = rest.split_off(..8 * usize::from(count))?.as_chunks();
                if let Some(backend) = backend {
                    let marks = marks.iter().copied().map(u64::from_be_bytes);
                    backend.group.remember(backend.member(), marks);
                }
            }
            _ => return None,
        }
        Some(())
    }
}

impl ReportedBackend {
    fn member(&self) -> &PrefixMember {
        &self.group.members[self.position]
    }

    /// Shows the workers the sum of the loads that other nodes have reported.
    fn publish(&self) {
        let in_flight = self.loads.values().map(|load| load.in_flight);
        let unread = self.loads.values().map(|load| u64::from(load.unread));
        let cache = &self.member().cache;
        cache
            .remote_in_flight
            .store(in_flight.fold(0, u32::saturating_add), Relaxed);
        cache.remote_unread.store(unread.sum(), Relaxed);
    }

    /// Returns the record of this node's load, unless the others know that there is none.
    fn load_record(&mut self) -> Option<Vec<u8>> {
        let in_flight = self.member().load.in_flight();
        let was_busy = std::mem::replace(&mut self.was_busy, in_flight > 0);
        let member = self.member();
        let advance = member.cache.unreported.swap(0, Relaxed);
        if in_flight == 0 && !was_busy && advance == 0 {
            return None;
        }
        let mut record = begin_record(LOAD, member);
        for number in [in_flight.into(), member.cache.unread.load(Relaxed), advance] {
            record.extend(u32::try_from(number).unwrap_or(u32::MAX).to_be_bytes());
        }
        Some(record)
    }
}

/// Appends a record for each request of a group that was not reported yet.
fn take_marks(group: &GroupPrefixes, messages: &mut Vec<Vec<u8>>) {
    let unreported = std::mem::take(&mut *group.state.unreported.lock());
    for (id, text) in unreported {
        let Some(position) = group.find_member(id) else {
            continue;
        };
        let marks = text.marks().iter().take(MARKS_MAX);
        let mut record = begin_record(MARKS, &group.members[position]);
        record.push(marks.len() as u8);
        record.extend(marks.flat_map(|mark| mark.hash.to_be_bytes()));
        append(messages, &record);
    }
}

fn begin_record(kind: u8, member: &PrefixMember) -> Vec<u8> {
    [&[kind][..], &member.key.to_be_bytes()].concat()
}

/// Appends records to the last message, or begins a new one with them.
fn append(messages: &mut Vec<Vec<u8>>, records: &[u8]) {
    match messages.last_mut() {
        Some(last) if last.len() + records.len() <= MESSAGE_BYTES_MAX => last.extend(records),
        _ => messages.push(records.to_vec()),
    }
}

/// Keeps at most `max` messages: other ones in each step, so that no group is always left out.
fn keep_in_turn(messages: &mut Vec<Vec<u8>>, max: usize, step: usize) {
    let count = messages.len();
    if count > max {
        messages.rotate_left(step % count);
        messages.truncate(max);
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}
