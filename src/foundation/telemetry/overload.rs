//! A worker's counters and gauges for overload: how close each resource is to its limit, the
//! actions taken, and the connections shed.

use strum::{IntoStaticStr, VariantArray};

use crate::counter::{Counter, Gauge};

/// A resource that can run out. The order is that of the gauges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Resource {
    Connections,
    Descriptors,
    Memory,
    /// Time that tasks spend waiting for memory.
    Stall,
}

impl Resource {
    /// Returns the name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An action against overload, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum OverloadAction {
    /// Responses close their connections.
    DisableKeepalive,
    /// Idle connections are closed, the oldest first.
    CloseIdle,
    /// New connections are rejected.
    Reject,
}

impl OverloadAction {
    /// Returns the name in metrics and in the status.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One worker's counters and gauges for overload.
#[derive(Default)]
pub struct OverloadStats {
    /// Use of connections, descriptors, memory and stall time at the last sample, in thousandths of
    /// their limits.
    pub pressures: [Gauge; Resource::VARIANTS.len()],
    /// 1 for each action in force: ending keep-alive, closing idle connections, rejecting.
    pub on: [Gauge; OverloadAction::VARIANTS.len()],
    /// The number of times that each action was started.
    pub begun: [Counter; OverloadAction::VARIANTS.len()],
    /// Connections shed, by [`Shed`].
    pub shed: [Counter; Shed::VARIANTS.len()],
}

impl OverloadStats {
    /// Reports whether an action is in force because of a lack of memory.
    #[must_use]
    pub fn is_short_of_memory(&self) -> bool {
        let memory = self
            .pressure(Resource::Memory)
            .max(self.pressure(Resource::Stall));
        let sockets = self
            .pressure(Resource::Connections)
            .max(self.pressure(Resource::Descriptors));
        self.on.iter().any(|on| on.read() > 0) && memory >= sockets
    }

    fn pressure(&self, resource: Resource) -> u32 {
        self.pressures[resource as usize].read()
    }
}

/// The way in which a connection was shed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Shed {
    /// A request or a connection was aborted, because it held something that others needed.
    Aborted,
    /// A request was rejected with 503.
    #[strum(serialize = "rejected")]
    Responded,
    /// An idle client connection, or one that was slow to send a request, was closed.
    ClosedClient,
    /// An idle TCP relay was reset.
    ClosedRelay,
    /// An unused connection to a backend was closed.
    ClosedUpstream,
    /// A client connection was closed after its response, although the client wanted to keep it
    /// open.
    KeepAlive,
    /// A new connection was reset as soon as it was accepted.
    Reset,
}

impl Shed {
    /// Returns the name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
