//! What the workers of two processes exchange to carry connections through an upgrade.
//!
//! The old worker *offers* a connection over a [`CarryChannel`]: its [`record`] and its sockets.
//! The new one replies to each offer in turn with one byte, which is 0 if it has accepted, and
//! otherwise a [`StayReason`]. The old worker uses the sockets again only after such a refusal.

mod channel;
pub mod record;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use strum::FromRepr;

pub use self::channel::{CarryChannel, ChannelInput, PACKET_BYTES_MAX};

/// The reply to an offer that was accepted.
pub const ACCEPTED: u8 = 0;

/// Maximum number of offers that a worker has made and that have no reply yet.
pub const OFFERS_MAX: usize = 64;

/// The part of one worker in carrying connections.
pub enum CarryOrder {
    /// Offer all connections over these channels, and keep the progress up to date.
    Give(Vec<CarryChannel>, Arc<Mutex<CarryProgress>>),
    /// Take the connections that are offered over these channels.
    Take(Vec<CarryChannel>),
}

/// Why a connection stays in the old process. Other versions of weir read these numbers.
#[derive(Clone, Copy, Debug, FromRepr, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum StayReason {
    /// The new process cannot read its record, or has a reason that this version does not know.
    Unreadable = 1,
    Http = 2,
    /// It has no backend yet, is half closed, or is being ended.
    NotOpen = 3,
    SlowReader = 4,
    UnknownListener = 5,
    UnknownBackend = 6,
    HeldKey = 7,
    UnknownKey = 8,
    Failover = 9,
    Certificate = 10,
    Overload = 11,
    Replaced = 12,
    Tls12 = 13,
    NoSecrets = 14,
}

impl StayReason {
    /// Returns the words for the log and the status.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            StayReason::Unreadable => "not understood by the new version",
            StayReason::Http => "HTTP",
            StayReason::NotOpen => "being opened or closed",
            StayReason::SlowReader => "peer does not read",
            StayReason::UnknownListener => "listener or site removed",
            StayReason::UnknownBackend => "backend removed",
            StayReason::HeldKey => "shard key held",
            StayReason::UnknownKey => "shard key unknown",
            StayReason::Failover => "failover in progress",
            StayReason::Certificate => "client certificate not accepted",
            StayReason::Overload => "new process short of descriptors or memory",
            StayReason::Replaced => "new process stopping or replaced",
            StayReason::Tls12 => "TLS 1.2",
            StayReason::NoSecrets => "TLS secrets not kept",
        }
    }
}

/// The numbers of connections of a worker, of a process, or of all old processes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct CarryProgress {
    pub carried: u64,
    /// Those that have yet to be tried for the first time.
    pub waiting: u64,
    /// Those that could not go at the last attempt, by [`StayReason::text`].
    pub staying: BTreeMap<String, u64>,
}

impl CarryProgress {
    pub fn add(&mut self, more: &CarryProgress) {
        self.carried += more.carried;
        self.waiting += more.waiting;
        for (reason, count) in &more.staying {
            *self.staying.entry(reason.clone()).or_default() += count;
        }
    }
}

impl fmt::Display for CarryProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} carried", self.carried)?;
        if self.waiting > 0 {
            write!(f, ", {} waiting", self.waiting)?;
        }
        for (reason, count) in &self.staying {
            write!(f, ", {count} staying ({reason})")?;
        }
        Ok(())
    }
}
