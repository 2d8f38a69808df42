//! Measurements that a node sends to all others, for their policies and monitoring: figures of the
//! node itself and of the backends as it sees them, and the heartbeats that it has received.
//!
//! A measurement does not depend on earlier ones, so a lost one only makes the figures older. An
//! unknown figure is encoded as a special value, because it is not the same as zero.

use super::demand_message::DemandMessage;
use super::key_message::ShardKeyMessage;
use super::traffic_message::TrafficMessage;
use crate::facts::{Fact, Topic};
use crate::wire::{MalformedValue, WireReader};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Measurement {
    Node(NodeStats),
    Traffic(Box<TrafficMessage>),
    ShardKeys(ShardKeyMessage),
    Demand(DemandMessage),
    Backend(SharedBackendStats),
    /// The newest heartbeat of a backend, of at most [`crate::FACT_BYTES_MAX`].
    Heartbeat {
        key: u64,
        json: Vec<u8>,
    },
}

/// A node's measurements of itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// Utilisation of the processors available to the node, in thousandths.
    pub cpu_permille: Option<u16>,
    /// The node's share of the machine's memory, in thousandths.
    pub memory_permille: Option<u16>,
    /// Client connections.
    pub connections: u32,
    /// Requests and connections in flight to backends.
    pub in_flight: u32,
    /// Maximum number of client connections that the node accepts.
    pub capacity: u32,
    /// Responses in the last second.
    pub responses: u32,
    /// Mean response time in the last second, in microseconds; 0 without responses.
    pub latency_micros: u32,
}

/// Figures that a backend reports about itself, by a heartbeat, an agent or its metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedStats {
    /// The backend's requests in flight.
    pub active: Option<u16>,
    /// Maximum number of requests that the backend can have in flight.
    pub capacity: Option<u16>,
    /// Processor use, in percent.
    pub cpu_percent: Option<u8>,
    /// Memory use, in percent.
    pub memory_percent: Option<u8>,
    /// Memory use, in MiB.
    pub memory_mib: Option<u16>,
}

/// A backend, as a node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedBackendStats {
    /// Identifies the backend; the same number on every node.
    pub key: u64,
    /// Requests from this node to the backend that are in flight.
    pub in_flight: u16,
    /// Responses in the last second.
    pub responses: u16,
    /// Mean response time in the last second, in microseconds; 0 without responses.
    pub latency_micros: u32,
    /// Figures the backend reported to this node.
    pub claimed: Option<ReportedStats>,
}

/// The recent requests of a node to a group with zones.
///
/// It travels in the record of a backend, under a key that no backend has. weir 0.10 would
/// reject a whole datagram with a new kind of record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZoneReport {
    /// Identifies the group.
    pub key: u64,
    /// Identifies the zone of the node.
    pub zone: u32,
    pub requests: u32,
}

impl From<ZoneReport> for SharedBackendStats {
    fn from(report: ZoneReport) -> SharedBackendStats {
        SharedBackendStats {
            key: report.key,
            in_flight: (report.requests >> 16) as u16,
            responses: report.requests as u16,
            latency_micros: report.zone,
            claimed: None,
        }
    }
}

impl From<SharedBackendStats> for ZoneReport {
    fn from(record: SharedBackendStats) -> ZoneReport {
        ZoneReport {
            key: record.key,
            zone: record.latency_micros,
            requests: u32::from(record.in_flight) << 16 | u32::from(record.responses),
        }
    }
}

const UNKNOWN: u16 = u16::MAX;

impl Measurement {
    /// Returns the key under which it replaces the last one.
    #[must_use]
    pub fn key(&self) -> u64 {
        match self {
            Measurement::Node(_) => 0,
            Measurement::Traffic(_) => 1,
            Measurement::ShardKeys(message) => message.key(),
            Measurement::Backend(SharedBackendStats { key, .. })
            | Measurement::Demand(DemandMessage { key, .. })
            | Measurement::Heartbeat { key, .. } => *key,
        }
    }
}

impl Fact for Measurement {
    const TOPIC: Topic = Topic::Measurements;
    const LASTS: bool = false;

    fn is_new_kind(&self) -> bool {
        matches!(self, Measurement::ShardKeys(_) | Measurement::Demand(_))
    }

    fn put(&self, to: &mut Vec<u8>) {
        match self {
            Measurement::Node(node) => {
                to.push(1);
                for share in [node.cpu_permille, node.memory_permille] {
                    to.extend_from_slice(&share.unwrap_or(UNKNOWN).to_be_bytes());
                }
                let load = [node.connections, node.in_flight, node.capacity];
                for number in load
                    .into_iter()
                    .chain([node.responses, node.latency_micros])
                {
                    to.extend_from_slice(&number.to_be_bytes());
                }
            }
            Measurement::Traffic(traffic) => {
                to.push(2);
                traffic.put(to);
            }
            Measurement::ShardKeys(message) => {
                to.push(16);
                message.put(to);
            }
            Measurement::Demand(message) => {
                to.push(17);
                message.put(to);
            }
            Measurement::Heartbeat { json, .. } => {
                to.push(3);
                to.extend_from_slice(&u16::try_from(json.len()).unwrap_or(u16::MAX).to_be_bytes());
                to.extend_from_slice(json);
            }
            Measurement::Backend(backend) => {
                to.push(4 + u8::from(backend.claimed.is_some()));
                for number in [backend.in_flight, backend.responses] {
                    to.extend_from_slice(&number.to_be_bytes());
                }
                to.extend_from_slice(&backend.latency_micros.to_be_bytes());
                if let Some(claimed) = &backend.claimed {
                    for number in [claimed.active, claimed.capacity, claimed.memory_mib] {
                        to.extend_from_slice(&number.unwrap_or(UNKNOWN).to_be_bytes());
                    }
                    to.extend(
                        [claimed.cpu_percent, claimed.memory_percent]
                            .map(|percent| percent.unwrap_or(u8::MAX)),
                    );
                }
            }
        }
    }

    fn read(key: u64, kind: u8, from: &mut WireReader<'_>, _: u64) -> Result<Self, MalformedValue> {
        Ok(match kind {
            1 => Measurement::Node(NodeStats {
                cpu_permille: known(from.u16()?),
                memory_permille: known(from.u16()?),
                connections: from.u32()?,
                in_flight: from.u32()?,
                capacity: from.u32()?,
                responses: from.u32()?,
                latency_micros: from.u32()?,
            }),
            2 => Measurement::Traffic(Box::new(TrafficMessage::read(from)?)),
            16 => Measurement::ShardKeys(ShardKeyMessage::read(from)?),
            17 => Measurement::Demand(DemandMessage::read(key, from)?),
            3 => {
                let length = usize::from(from.u16()?);
                let json = from.bytes(length)?.to_vec();
                Measurement::Heartbeat { key, json }
            }
            4 | 5 => Measurement::Backend(SharedBackendStats {
                key,
                in_flight: from.u16()?,
                responses: from.u16()?,
                latency_micros: from.u32()?,
                claimed: (kind == 5).then(|| read_claimed(from)).transpose()?,
            }),
            _ => return Err(MalformedValue),
        })
    }
}

fn read_claimed(from: &mut WireReader<'_>) -> Result<ReportedStats, MalformedValue> {
    Ok(ReportedStats {
        active: known(from.u16()?),
        capacity: known(from.u16()?),
        memory_mib: known(from.u16()?),
        cpu_percent: percent(from.u8()?),
        memory_percent: percent(from.u8()?),
    })
}

fn known(number: u16) -> Option<u16> {
    (number != UNKNOWN).then_some(number)
}

fn percent(number: u8) -> Option<u8> {
    (number != u8::MAX).then_some(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::facts::FactMessage;

    prop_compose! {
        fn any_backend()(
            key: u64, in_flight: u16, responses: u16, latency_micros: u32,
            claims: bool, active in 0..UNKNOWN, cpu in 0..u8::MAX, some: bool,
        ) -> SharedBackendStats {
            let claimed = ReportedStats {
                active: some.then_some(active),
                capacity: (!some).then_some(active),
                cpu_percent: some.then_some(cpu),
                memory_percent: (!some).then_some(cpu),
                memory_mib: some.then_some(active),
            };
            SharedBackendStats {
                key, in_flight, responses, latency_micros,
                claimed: claims.then_some(claimed),
            }
        }
    }

    proptest! {
        #[test]
        fn measurements_decode_to_what_was_encoded(
            backends in proptest::collection::vec(any_backend(), 0..48),
            connections: u32, latency_micros: u32, json: Vec<u8>,
        ) {
            let node = NodeStats {
                connections,
                latency_micros,
                cpu_permille: Some(5),
                ..NodeStats::default()
            };
            let others = [
                Measurement::Node(node),
                Measurement::Traffic(Box::default()),
                Measurement::Heartbeat { key: 9, json },
            ];
            let all = others.into_iter().chain(backends.into_iter().map(Measurement::Backend));
            let entries = all.map(|it| (it.key(), Some(it))).collect();
            let page = FactMessage::Page { from: 1, to: 2, entries };
            prop_assert_eq!(FactMessage::read(&mut WireReader(&page.bytes()), 0), Ok(page));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_encode_to_the_same_bytes(
            kind in prop::sample::select(vec![1_u8, 3, 4, 5, 6, 17]), bytes: Vec<u8>,
        ) {
            let mut reader = WireReader(&bytes);
            if let Ok(measurement) = Measurement::read(7, kind, &mut reader, 0) {
                let mut encoded = Vec::new();
                measurement.put(&mut encoded);
                prop_assert_eq!([&encoded[..], reader.0].concat(), [&[kind], &bytes[..]].concat());
            }
        }
    }
}
