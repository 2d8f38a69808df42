//! The description of a connection for another process, which may have another version of weir.
//!
//! A record is [`RECORD_VERSION`], a protobuf message with its length, and the secrets of TLS.
//! These are no part of the message, because its copies could not be wiped.
//!
//! The message refers to everything by name, and has durations instead of times. A reader ignores
//! fields that it does not know, so a field that it must not ignore needs a new version.

use std::collections::BTreeMap;

use prost::{Message, Oneof};
use zeroize::Zeroizing;

pub const RECORD_VERSION: u8 = 1;

/// A connection of any kind.
#[derive(Clone, PartialEq, Oneof)]
#[expect(clippy::large_enum_variant, reason = "only one exists at a time")]
pub enum ConnectionRecord {
    /// It comes with the socket of the client, and then that of the backend.
    #[prost(message, tag = "1")]
    Relay(RelayRecord),
    /// It comes with the socket to the backend.
    #[prost(message, tag = "2")]
    Flow(FlowRecord),
    /// No further flow follows on this channel.
    #[prost(message, tag = "3")]
    EndOfFlows(()),
}

#[derive(Clone, PartialEq, Message)]
struct RecordEnvelope {
    #[prost(oneof = "ConnectionRecord", tags = "1, 2, 3")]
    connection: Option<ConnectionRecord>,
}

/// A TCP connection or a tunnel.
#[derive(Clone, PartialEq, Message)]
pub struct RelayRecord {
    #[prost(string, tag = "1")]
    pub listener: String,
    #[prost(string, tag = "2")]
    pub listener_address: String,
    #[prost(string, optional, tag = "3")]
    pub site: Option<String>,
    #[prost(string, tag = "4")]
    pub client_address: String,
    #[prost(uint64, tag = "5")]
    pub age_micros: u64,
    #[prost(uint64, tag = "6")]
    pub idle_timeout_millis: u64,
    /// The time until the idle timeout passes.
    #[prost(uint64, tag = "7")]
    pub idle_left_millis: u64,
    #[prost(message, required, tag = "8")]
    pub client: SideRecord,
    #[prost(message, required, tag = "9")]
    pub backend: SideRecord,
    #[prost(message, required, tag = "10")]
    pub placement: PlacementRecord,
    #[prost(uint64, tag = "11")]
    pub queue_micros: u64,
    #[prost(string, tag = "12")]
    pub queue_reason: String,
    /// The name by which a TCP connection was routed.
    #[prost(bytes = "vec", tag = "13")]
    pub server_name: Vec<u8>,
    #[prost(message, optional, tag = "14")]
    pub startup: Option<StartupRecord>,
    /// The request that has opened a tunnel.
    #[prost(message, optional, tag = "15")]
    pub request: Option<RequestRecord>,
}

/// A flow of a udp listener.
#[derive(Clone, PartialEq, Message)]
pub struct FlowRecord {
    /// The inode of the socket at which the datagrams of the client arrive.
    #[prost(uint64, tag = "1")]
    pub listening_socket: u64,
    #[prost(string, tag = "2")]
    pub client_address: String,
    /// The IP address to which the client sends.
    #[prost(string, optional, tag = "3")]
    pub local_address: Option<String>,
    /// True if the group has chosen the source address of the socket to the backend.
    #[prost(bool, tag = "4")]
    pub is_bound: bool,
    #[prost(uint64, tag = "5")]
    pub age_micros: u64,
    #[prost(uint64, tag = "6")]
    pub bytes_received: u64,
    #[prost(uint64, tag = "7")]
    pub bytes_sent: u64,
    /// The number that selects a random shard.
    #[prost(uint64, tag = "8")]
    pub chance: u64,
    #[prost(message, required, tag = "9")]
    pub placement: PlacementRecord,
}

/// One of the two connections of a relay.
#[derive(Clone, PartialEq, Message)]
pub struct SideRecord {
    #[prost(uint64, tag = "1")]
    pub bytes_received: u64,
    /// The position in the frames that it sends, if it is a WebSocket.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub frames: Option<Vec<u8>>,
    #[prost(message, optional, tag = "3")]
    pub tls: Option<TlsRecord>,
}

/// A session of TLS 1.3. Each has 48 bytes of the secrets for sending, and then 48 for receiving.
/// Those of the client's side come first.
#[derive(Clone, PartialEq, Message)]
pub struct TlsRecord {
    #[prost(uint32, tag = "1")]
    pub suite: u32,
    #[prost(uint64, tag = "2")]
    pub records_sent: u64,
    #[prost(uint64, tag = "3")]
    pub records_received: u64,
    #[prost(bool, tag = "4")]
    pub owes_key_update: bool,
    /// The beginning of the next record that it receives.
    #[prost(bytes = "vec", tag = "5")]
    pub partial: Vec<u8>,
    /// The name that a client has asked for, and the certificates that it has sent.
    #[prost(string, optional, tag = "6")]
    pub server_name: Option<String>,
    #[prost(bytes = "vec", repeated, tag = "7")]
    pub certificates: Vec<Vec<u8>>,
}

/// The backend of a connection, and the keys that have led there.
#[derive(Clone, PartialEq, Message)]
pub struct PlacementRecord {
    #[prost(string, tag = "1")]
    pub group: String,
    /// The labels that its route requires.
    #[prost(string, repeated, tag = "2")]
    pub labels: Vec<String>,
    #[prost(string, tag = "3")]
    pub backend: String,
    #[prost(string, tag = "4")]
    pub backend_address: String,
    #[prost(string, tag = "5")]
    pub reason: String,
    #[prost(uint32, tag = "6")]
    pub retries: u32,
    #[prost(uint64, tag = "7")]
    pub connect_micros: u64,
    /// The hash by which the policy has chosen the backend.
    #[prost(uint64, optional, tag = "8")]
    pub place: Option<u64>,
    #[prost(bool, tag = "9")]
    pub is_sticky: bool,
    #[prost(string, tag = "10")]
    pub stateful_rule: String,
    #[prost(message, optional, tag = "11")]
    pub stateful_key: Option<KeyRecord>,
    /// True if the backend may be working for the stateful key.
    #[prost(bool, tag = "12")]
    pub is_unanswered: bool,
    /// The first rule with `on_move = "close"` that it has passed.
    #[prost(string, tag = "13")]
    pub closing_rule: String,
    #[prost(message, repeated, tag = "14")]
    pub kept_keys: Vec<KeyRecord>,
    #[prost(string, optional, tag = "15")]
    pub kept_owner: Option<String>,
    /// The hash of the name of the rule whose load it counts for.
    #[prost(uint64, optional, tag = "16")]
    pub counted_rule: Option<u64>,
    #[prost(bytes = "vec", tag = "17")]
    pub counted_key: Vec<u8>,
}

/// A shard key.
#[derive(Clone, PartialEq, Message)]
pub struct KeyRecord {
    #[prost(string, tag = "1")]
    pub source: String,
    /// Empty if there is no usable key.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    #[prost(bool, tag = "3")]
    pub is_malformed: bool,
    #[prost(bool, tag = "4")]
    pub is_oversized: bool,
}

/// The keys in the first message of MQTT or PostgreSQL.
#[derive(Clone, PartialEq, Message)]
pub struct StartupRecord {
    #[prost(bytes = "vec", tag = "1")]
    pub id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub user: Vec<u8>,
}

/// An upgraded request. Its times count from its first byte.
#[derive(Clone, PartialEq, Message)]
pub struct RequestRecord {
    #[prost(string, tag = "1")]
    pub route: String,
    #[prost(string, tag = "2")]
    pub host: String,
    /// The client that a trusted proxy has named.
    #[prost(string, optional, tag = "3")]
    pub named_client: Option<String>,
    #[prost(bool, tag = "4")]
    pub had_certificate: bool,
    #[prost(uint64, tag = "5")]
    pub head_micros: u64,
    #[prost(uint64, tag = "6")]
    pub sent_micros: u64,
    #[prost(uint64, tag = "7")]
    pub responded_micros: u64,
    #[prost(uint64, tag = "8")]
    pub bytes_received: u64,
    #[prost(uint64, tag = "9")]
    pub bytes_sent: u64,
    #[prost(uint64, tag = "10")]
    pub number: u64,
    #[prost(bool, tag = "11")]
    pub is_traced: bool,
    /// Its method, host and target, as lists show them.
    #[prost(bytes = "vec", repeated, tag = "12")]
    pub label: Vec<Vec<u8>>,
    /// The strings for the access log; empty if it is not logged.
    #[prost(btree_map = "string, bytes", tag = "13")]
    pub log: BTreeMap<String, Vec<u8>>,
}

impl ConnectionRecord {
    #[must_use]
    pub fn into_bytes(self, secrets: &[u8]) -> Zeroizing<Vec<u8>> {
        let envelope = RecordEnvelope {
            connection: Some(self),
        };
        let message = envelope.encode_length_delimited_to_vec();
        Zeroizing::new([&[RECORD_VERSION], &message[..], secrets].concat())
    }

    /// Returns a record and its secrets; `None` if it is invalid, or of an unknown version or kind.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<(ConnectionRecord, &[u8])> {
        let mut rest = bytes.strip_prefix(&[RECORD_VERSION])?;
        let envelope = RecordEnvelope::decode_length_delimited(&mut rest).ok()?;
        Some((envelope.connection?, rest))
    }
}
