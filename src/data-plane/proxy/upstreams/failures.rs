//! Failed requests, counted by group, backend and reason; and rejected clients, counted by listener
//! and reason.
//!
//! Once a second the counts go to the control thread, which logs them. The worker itself logs none:
//! writing a line can block, and a group that is down fails thousands of requests a second.

use std::net::SocketAddr;

use rustix::io::Errno;
use weir_balance::failure::{FailedRequests, FailurePlace, FailureReason};
use weir_balance::table::Group;
use weir_base::address::{UNIX, UNIX_CLIENT};
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, ListenerSlot};
use weir_runtime::driver::UNUSABLE_CLIENT;
use weir_tls::PeerError;

use super::placement::Placement;
use crate::transport::streams::{NOT_HTTP2, REFUSED, VIOLATION};
use crate::transport::{is_local_resource_error, tls};

/// Maximum number of entries between two reports. Further kinds of failures are only in the
/// metrics.
const ENTRIES_MAX: usize = 64;

/// Maximum number of bytes that a warning contains of the request of a client.
const REQUEST_BYTES_MAX: usize = 100;

pub(crate) const NO_RESPONSE: FailureReason = FailureReason::unresponsive("no response in time");

pub(crate) const NO_HTTP1: FailureReason = FailureReason::specific(
    "it did not respond to a WebSocket over HTTP/1.1",
    "enable HTTP/1.1 beside HTTP/2 at the backend",
);

const NO_ROUTE_BACK: FailureReason = FailureReason::specific(
    "no reply in time to the address of the client (source = \"client\")",
    "the backend must route its replies to clients through this node, and this node must deliver \
     them to weir; checks use weir's own address, so they pass without that",
);

const UNUSABLE_ADDRESS: FailureReason = FailureReason::specific(
    "the address of the client cannot reach the backend (source = \"client\")",
    "clients and backends need the same address family, and a client on the loopback interface or \
     a unix socket has no address for another machine",
);

/// Failed requests since the last report.
#[derive(Default)]
pub(crate) struct FailureCounts(Vec<FailedRequests>);

impl FailureCounts {
    /// Counts a request that has failed at a backend, or found no backend.
    #[cold]
    pub(crate) fn add(
        &mut self,
        group: &Group,
        backend: Option<BackendIndex>,
        fault: Fault,
        reason: FailureReason,
    ) {
        let is_silent = fault == Fault::ConnectTimeout || reason == NO_RESPONSE;
        let reason = if is_silent && group.transport().connection.connects_as_client {
            NO_ROUTE_BACK
        } else {
            reason
        };
        let backend = backend.map(|index| group.backends()[index.index()].slot);
        self.count(FailedRequests {
            place: FailurePlace::Group(group.slot(), backend),
            fault,
            reason,
            count: 1,
            example: Box::default(),
        });
    }

    /// Counts a client from whose address a backend cannot be reached.
    ///
    /// # Errors
    /// Unless the group has backends of both address families, so that another one may do.
    pub(super) fn add_unusable_client(&mut self, group: &Group) -> Result<(), Fault> {
        let addresses = group
            .backends()
            .iter()
            .filter_map(|backend| backend.address.socket_addr());
        if addresses.clone().any(|address| address.is_ipv4())
            && addresses.clone().any(|address| address.is_ipv6())
        {
            return Ok(());
        }
        self.add(group, None, Fault::NoRoute, UNUSABLE_ADDRESS);
        Err(Fault::NoRoute)
    }

    /// Counts a client that a listener has rejected; `request` shows what the client wanted, in
    /// printable ASCII.
    #[cold]
    pub(crate) fn add_client(
        &mut self,
        listener: ListenerSlot,
        fault: Fault,
        reason: FailureReason,
        client: Option<SocketAddr>,
        request: &str,
    ) {
        let mut example = match client {
            Some(UNIX_CLIENT) => UNIX.to_owned(),
            Some(client) => client.to_string(),
            None => "an unknown address".to_owned(),
        };
        if !request.is_empty() {
            example += &format!(" ({request:.REQUEST_BYTES_MAX$})");
        }
        self.count(FailedRequests {
            place: FailurePlace::Listener(listener),
            fault,
            reason,
            count: 1,
            example: example.into(),
        });
    }

    /// Adds to the entry of the same backend. If there is no room for a new entry, adds to the
    /// entry of another backend of the group.
    fn count(&mut self, new: FailedRequests) {
        let entries = &mut self.0;
        let has_room = entries.len() < ENTRIES_MAX;
        let known = match entries
            .iter()
            .position(|entry| entry.place == new.place && entry.is_like(&new))
        {
            None if !has_room => entries.iter().position(|entry| entry.is_like(&new)),
            known => known,
        };
        match known {
            Some(at) => entries[at].count += new.count,
            None if has_room => entries.push(new),
            None => {}
        }
    }

    /// Counts the failure of the selected attempt.
    pub(crate) fn add_attempt(
        &mut self,
        placement: &Placement,
        fault: Fault,
        reason: FailureReason,
    ) {
        if let Some((group, attempt)) = placement.attempt_in_group() {
            self.add(group, Some(attempt.backend()), fault, reason);
        }
    }

    /// Counts the failed connection of the selected attempt.
    pub(crate) fn add_error(&mut self, placement: &Placement, fault: Fault, error: Errno) {
        let is_established = matches!(fault, Fault::UpstreamAborted | Fault::UpstreamTimeout);
        self.add_attempt(placement, fault, classify_error(error, is_established));
    }

    /// Counts an attempt that did not respond in time.
    pub(crate) fn add_silent(&mut self, group: &Group, backend: BackendIndex) {
        self.add(group, Some(backend), Fault::UpstreamTimeout, NO_RESPONSE);
    }

    /// Counts a request that ended with `fault`, if that means that its group had no place for it.
    /// Other warnings report an open circuit breaker, and a node that is overloaded.
    #[cold]
    pub(crate) fn add_unplaced(&mut self, placement: &Placement, fault: Fault) {
        let text = match fault {
            Fault::NoBackend => "no backend is available",
            Fault::GroupFull => {
                "all backends are at their limits, and queue.length_max or \
                                 queue.timeout is exceeded"
            }
            Fault::BreakerOverflow => "requests_max of its circuit breaker is exceeded",
            _ => return,
        };
        if let Some(group) = placement.group() {
            self.add(group, None, fault, FailureReason::specific(text, ""));
        }
    }

    /// Removes and returns the counts.
    pub(crate) fn take(&mut self) -> Vec<FailedRequests> {
        std::mem::take(&mut self.0)
    }
}

/// Whether a connect that failed says something about the backend. A unix socket whose queue is
/// full does not: any client can fill it for a moment.
pub(super) fn is_backend_error(error: Errno) -> bool {
    !is_local_resource_error(error) && !matches!(error, Errno::AGAIN | UNUSABLE_CLIENT)
}

/// Whether a fault shows that a backend has failed.
pub(crate) fn is_of_backend(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::ConnectFailed
            | Fault::ConnectTimeout
            | Fault::UpstreamAborted
            | Fault::UpstreamBadResponse
            | Fault::UpstreamTimeout
    )
}

/// Returns the reason for the error of a connection to a backend.
pub(crate) fn classify_error(error: Errno, is_established: bool) -> FailureReason {
    let specific = match error {
        NOT_HTTP2 => "it does not speak HTTP/2, which protocol = \"h2\" of its group requires",
        VIOLATION => "the request or its response violates HTTP/2",
        Errno::PROTO => "the TLS handshake failed",
        _ => tls::peer_error(error).map_or("", PeerError::backend_problem),
    };
    if !specific.is_empty() {
        return FailureReason::specific(specific, "");
    }
    FailureReason::unresponsive(match error {
        REFUSED => "it rejects requests (HTTP/2)",
        Errno::CONNREFUSED => "connection refused",
        Errno::HOSTUNREACH => "no route to host",
        Errno::NETUNREACH => "network unreachable",
        Errno::TIMEDOUT if is_established => "connection timed out",
        Errno::TIMEDOUT => "no connection in time",
        Errno::PIPE if is_established => "connection closed without a response",
        _ if is_established => "connection reset",
        _ => "connection failed",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use weir_base::id::{BackendSlot, GroupSlot};

    fn refused(group: u32, backend: u32) -> FailedRequests {
        FailedRequests {
            place: FailurePlace::Group(GroupSlot(group), Some(BackendSlot(backend))),
            fault: Fault::ConnectFailed,
            reason: classify_error(Errno::CONNREFUSED, false),
            count: 1,
            example: Box::default(),
        }
    }

    #[test]
    fn ten_thousand_failing_backends_take_the_room_of_a_few() {
        let mut counts = FailureCounts::default();
        for number in 0..100_000 {
            counts.count(refused(1, number % 10_000));
        }
        let taken = counts.take();
        assert_eq!(taken.len(), ENTRIES_MAX);
        let sum: u64 = taken.iter().map(|failed| failed.count).sum();
        assert_eq!(sum, 100_000, "all belong to one group, so none is left out");
        for group in 0..10_000 {
            counts.count(refused(group, group));
        }
        assert_eq!(counts.take().len(), ENTRIES_MAX);
        assert!(counts.take().is_empty());
    }

    #[test]
    fn errors_with_different_reasons_are_counted_apart() {
        let mut counts = FailureCounts::default();
        for error in [Errno::CONNREFUSED, Errno::HOSTUNREACH, Errno::CONNREFUSED] {
            counts.count(FailedRequests {
                reason: classify_error(error, false),
                ..refused(1, 1)
            });
        }
        let taken = counts.take();
        let counted: Vec<_> = taken.iter().map(|it| (it.reason.text, it.count)).collect();
        assert_eq!(
            counted,
            [("connection refused", 2), ("no route to host", 1)]
        );
    }
}
