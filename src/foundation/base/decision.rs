//! Why a backend was selected, and why a request has waited, as in logs and traces.

use strum::{IntoStaticStr, VariantArray};

/// The reason why the last backend of a request was selected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum SelectionReason {
    /// No backend was selected.
    #[default]
    Nobody,
    /// The group's policy chose the backend by load, by weight or in rotation.
    Policy,
    /// The group's policy chose the backend by the key of the request.
    Key,
    /// The client is sticky to this backend.
    Sticky,
    /// The previous backend failed, and the policy chose again.
    Retry,
    /// The backend responded to a hedge before the first attempt got a response.
    Hedge,
}

impl SelectionReason {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The reason why a request or a relayed connection waits before it is sent to a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum WaitReason {
    /// The limit of `requests_max = "auto"`.
    AdaptiveLimit,
    /// A fixed `requests_max` of the group or a backend.
    RequestsMax,
    /// `connections_max` of the group or a backend.
    ConnectionsMax,
    /// The capacity that a backend reports.
    ReportedCapacity,
    /// All backends refuse connections.
    Restart,
    /// The backends have yet to pass their first health check.
    FirstChecks,
    /// The shard key is held.
    Hold,
    /// The configuration has changed, and the request is authenticated again.
    Authentication,
    /// No limit applies, but earlier requests still wait.
    Backlog,
}

impl WaitReason {
    /// Returns the name used in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_the_order_of_all() {
        for (position, reason) in SelectionReason::VARIANTS.iter().copied().enumerate() {
            assert_eq!(reason as usize, position);
            assert!(!reason.name().is_empty());
        }
    }
}
