//! Failed requests, as workers report them to the health tracker, which logs them.

use weir_base::fault::Fault;
use weir_base::id::{BackendSlot, GroupSlot, ListenerSlot};

/// Requests, or connections of clients, that have failed in the same way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRequests {
    pub place: FailurePlace,
    pub fault: Fault,
    pub reason: FailureReason,
    pub count: u64,
    /// The client of one of these requests, and what it has asked for. Empty if clients do not
    /// matter.
    pub example: Box<str>,
}

/// The place where requests failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailurePlace {
    /// At a backend of this group, or `None` if no backend was chosen.
    Group(GroupSlot, Option<BackendSlot>),
    /// At the listener, which has rejected the clients.
    Listener(ListenerSlot),
}

/// Why a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureReason {
    pub text: &'static str,
    /// A suggested fix for the operator; may be empty.
    pub fix: &'static str,
    /// False if the reason says no more than the warning that the backend is down.
    pub is_specific: bool,
    /// True if it is only worth a note in the log, because nothing has failed.
    pub is_harmless: bool,
}

impl FailureReason {
    /// Creates the reason for a backend that cannot be reached or does not respond.
    #[must_use]
    pub const fn unresponsive(text: &'static str) -> FailureReason {
        FailureReason {
            text,
            fix: "",
            is_specific: false,
            is_harmless: false,
        }
    }

    #[must_use]
    pub const fn harmless(text: &'static str) -> FailureReason {
        FailureReason {
            is_harmless: true,
            ..FailureReason::specific(text, "")
        }
    }

    #[must_use]
    pub const fn specific(text: &'static str, fix: &'static str) -> FailureReason {
        FailureReason {
            text,
            fix,
            is_specific: true,
            is_harmless: false,
        }
    }
}

impl FailedRequests {
    /// Reports whether `other` failed in the same way, perhaps at another backend of the group.
    #[must_use]
    pub fn is_like(&self, other: &FailedRequests) -> bool {
        let is_same_place = match (self.place, other.place) {
            (FailurePlace::Group(group, _), FailurePlace::Group(other, _)) => group == other,
            (place, other) => place == other,
        };
        is_same_place && (self.fault, self.reason) == (other.fault, other.reason)
    }
}
