//! What the network does to connections: how long a piece of bytes takes, how it is cut, and which
//! connections fail. Everything is drawn from the seed.

use rustix::io::Errno;

use weir_fixtures::simulated::SeededRng;

/// The largest piece of bytes that arrives at one time.
const PIECE_MAX: u64 = 64 * 1024;

/// The conditions of a network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    /// Longest delay of a piece, in microseconds.
    pub(super) delay_max: u64,
    /// Percentage of pieces that are cut to a few bytes.
    pub(super) cut_percent: u64,
    /// Percentage of connections that fail on their way.
    pub(super) fault_percent: u64,
    /// Percentage of operations that fail for lack of a buffer or a descriptor.
    pub(super) lack_percent: u64,
    /// Longest time that the worker waits for its CPU, in microseconds.
    pub(super) busy_max: u64,
}

impl Rule {
    /// Nothing fails, and everything arrives soon.
    pub(super) const FAIR: Rule = Rule {
        delay_max: 100,
        cut_percent: 0,
        fault_percent: 0,
        lack_percent: 0,
        busy_max: 0,
    };

    /// Bytes arrive late and in pieces of any size, but all of them arrive.
    pub(super) const ROUGH: Rule = Rule {
        delay_max: 2_000,
        cut_percent: 30,
        fault_percent: 0,
        lack_percent: 2,
        busy_max: 1_000,
    };

    /// Connections fail as well.
    pub(super) const FOUL: Rule = Rule {
        fault_percent: 20,
        ..Rule::ROUGH
    };

    /// Returns how many of `available` bytes arrive together.
    pub(super) fn piece(&self, rng: &mut SeededRng, available: usize) -> usize {
        let most = if rng.percent(self.cut_percent) {
            1 + rng.below(40)
        } else {
            PIECE_MAX
        };
        available.min(most as usize)
    }

    pub(super) fn delay(&self, rng: &mut SeededRng) -> u64 {
        1 + rng.below(self.delay_max)
    }

    /// Returns what happens to a new connection.
    pub(super) fn fate(&self, rng: &mut SeededRng) -> Fate {
        if !rng.percent(self.fault_percent) {
            return Fate::Fine;
        }
        let bytes = if rng.percent(50) {
            rng.below(1_000)
        } else {
            rng.below(100_000)
        };
        match rng.below(6) {
            0 => Fate::Refused,
            1 => Fate::NoResponse,
            2 => Fate::Impossible(match rng.below(3) {
                0 => Errno::ADDRNOTAVAIL,
                1 => Errno::HOSTUNREACH,
                _ => Errno::MFILE,
            }),
            3 => Fate::LostAfter(bytes),
            _ => Fate::ResetAfter(bytes),
        }
    }
}

/// The simulated outcome of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Fine,
    /// It cannot even be started.
    Impossible(Errno),
    /// Nothing passes after this many bytes, and neither end learns it.
    LostAfter(u64),
    /// The other end refuses it.
    Refused,
    /// The same, but the send reports the error, and the receive sees only the end of the input.
    RefusedToSend,
    /// Both ends get a reset after this many bytes.
    ResetAfter(u64),
    /// The handshake gets no reply.
    NoResponse,
    /// No host has the address.
    Unreachable,
}
