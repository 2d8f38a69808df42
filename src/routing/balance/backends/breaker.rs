//! The limits of a whole group, and the circuit breaker that stops its traffic after errors.
//!
//! Concurrent requests, connections and retries are limited over all workers of the node, pending
//! requests by the queue. The workers share a counter
//! only for groups that have a limit. The control thread computes the error rates in exact windows,
//! from the counts of the workers.
//!
//! If nodes or processes share the request limit, a request that only exceeds the part of this
//! process waits in the queue until that part has grown (`shared_limits.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use strum::{IntoStaticStr, VariantArray};
use weir_base::fault::Fault;
use weir_config::BreakerConfig;

use super::availability::GroupStanding;
use super::limit::{LimitCounter, LimitReached, Limited, Permit};

/// The circuit breaker of a group, with its counters.
#[derive(Clone, Debug, Default)]
pub struct CircuitBreaker {
    /// The number of requests in flight beyond which further ones wait in the queue.
    pub queues_above: Option<u32>,
    /// `None` if the group has no `[group.breaker]`.
    pub limits: Option<BreakerConfig>,
    /// The shared counters; they outlive every table.
    pub gate: Arc<LimitCounter>,
    /// Counts of rejections.
    pub overflows: Arc<Overflows>,
}

/// Why a circuit breaker rejects a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[repr(u8)]
#[strum(serialize_all = "snake_case")]
pub enum Overflow {
    /// The limit on open connections is reached.
    Connections,
    /// The breaker is open because of errors.
    Errors,
    /// The limit on pending requests is reached.
    Pending,
    /// The limit on requests in flight is reached.
    Requests,
    /// The limit on concurrent retries is reached.
    Retries,
}

impl Overflow {
    /// Returns the name used in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the fault of a request that is rejected for this reason.
    #[must_use]
    pub fn fault(self) -> Fault {
        match self {
            Overflow::Errors => Fault::BreakerOpen,
            Overflow::Connections | Overflow::Pending | Overflow::Requests | Overflow::Retries => {
                Fault::BreakerOverflow
            }
        }
    }
}

/// The number of rejections by each limit of a group. All workers share one cache line: it is
/// written only for a rejection, which costs the client far more.
#[derive(Debug, Default)]
pub struct Overflows([AtomicU64; Overflow::VARIANTS.len()]);

impl Overflows {
    /// Counts one rejection.
    pub fn inc(&self, what: Overflow) {
        self.0[what as usize].fetch_add(1, Relaxed);
    }

    /// Returns the number of rejections.
    #[must_use]
    pub fn read(&self, what: Overflow) -> u64 {
        self.0[what as usize].load(Relaxed)
    }
}

impl CircuitBreaker {
    /// Admits an exchange before it is sent. Returns the permit that it holds until it ends, if
    /// requests are limited.
    ///
    /// # Errors
    /// The fault of the limit that rejects it, or [`Fault::GroupFull`] if it should wait.
    #[inline(always)]
    pub fn admit(
        &self,
        standing: &GroupStanding,
        has_waited: bool,
    ) -> Result<Option<Permit>, Fault> {
        if self.limits.is_none() && self.queues_above.is_none() {
            return Ok(None);
        }
        let permit = self.requests_max().map(|max| {
            let taken = self.gate.take(Limited::Requests, max);
            taken.map_err(|LimitReached| self.without_permit(max, has_waited))
        });
        let permit = permit.transpose()?;
        let may_open = self
            .limits
            .as_ref()
            .is_some_and(|limits| limits.group_error_percent > 0);
        if may_open && !standing.lets_through() {
            self.overflows.inc(Overflow::Errors);
            return Err(Overflow::Errors.fault());
        }
        Ok(permit)
    }

    /// Returns the fault of a request that got no permit of a limit of `max`. Requests that wait
    /// ahead of it count as in flight, so that an overload is still rejected at once.
    #[cold]
    fn without_permit(&self, max: u32, has_waited: bool) -> Fault {
        if self.queues_above.is_some() {
            return Fault::GroupFull;
        }
        let what = Limited::Requests;
        let ahead = if has_waited {
            0
        } else {
            self.gate.queue().len()
        };
        let admitted = self.gate.taken(what).saturating_add(ahead);
        if self.gate.is_shared(what) && admitted < self.gate.attainable(what, max) {
            return Fault::GroupFull;
        }
        self.overflows.inc(Overflow::Requests);
        Overflow::Requests.fault()
    }

    /// Returns whether this process has only a part of a limit that rejects, and uses all of it.
    #[cold]
    #[must_use]
    pub fn lacks_slots(&self) -> bool {
        let part = self.gate.part(Limited::Requests);
        self.rejects_above().is_some_and(|max| part < max)
            && self.gate.taken(Limited::Requests) >= part
    }

    /// Returns the limit on requests in flight.
    #[inline]
    #[must_use]
    pub fn requests_max(&self) -> Option<u32> {
        self.queues_above.or_else(|| self.rejects_above())
    }

    /// Returns the `breaker.requests_max` of a stored group, for which no request waits.
    #[inline]
    fn rejects_above(&self) -> Option<u32> {
        self.limits.as_ref()?.stored.requests_max
    }

    /// Returns the limit on open connections.
    #[must_use]
    pub fn connections_max(&self) -> Option<u32> {
        self.limits.as_ref()?.connections_max
    }

    /// Takes a permit for a connection, if connections are limited.
    ///
    /// # Errors
    /// If the limit is reached. Workers that keep idle connections should then close some.
    pub fn take_connection(&self) -> Result<Option<Permit>, LimitReached> {
        let max = self.connections_max();
        self.take(Limited::Connections, max, Overflow::Connections)
            .inspect_err(|_| self.gate.set_starved())
    }

    /// Returns whether, since the last call, the limit has prevented a worker from opening a
    /// connection. If so, the other workers should close idle connections.
    #[inline]
    #[must_use]
    pub fn is_starved(&self) -> bool {
        let max = self
            .limits
            .as_ref()
            .and_then(|limits| limits.connections_max);
        max.is_some() && self.gate.take_starved()
    }

    /// Takes a permit for a retry, if retries are limited.
    ///
    /// # Errors
    /// If the limit is reached.
    pub(crate) fn take_retry(&self) -> Result<Option<Permit>, LimitReached> {
        let max = self.limits.as_ref().and_then(|limits| limits.retries_max);
        self.take(Limited::Retries, max, Overflow::Retries)
    }

    fn take(
        &self,
        what: Limited,
        max: Option<u32>,
        overflow: Overflow,
    ) -> Result<Option<Permit>, LimitReached> {
        let Some(max) = max else {
            return Ok(None);
        };
        let taken = self.gate.take(what, max).map(Some);
        taken.inspect_err(|_| self.overflows.inc(overflow))
    }
}

/// Returns the configuration of a breaker that rejects nothing.
#[cfg(test)]
pub(super) fn without_limits() -> BreakerConfig {
    BreakerConfig {
        connections_max: None,
        retries_max: None,
        group_error_percent: 0,
        ..BreakerConfig::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::availability::BreakerState;

    fn breaker(change: impl FnOnce(&mut BreakerConfig)) -> CircuitBreaker {
        let mut limits = without_limits();
        change(&mut limits);
        CircuitBreaker {
            limits: Some(limits),
            ..CircuitBreaker::default()
        }
    }

    #[test]
    fn limit_rejects_until_a_permit_is_dropped() {
        let breaker = breaker(|limits| {
            limits.stored.requests_max = Some(2);
            limits.connections_max = Some(1);
            limits.retries_max = Some(1);
        });
        let standing = GroupStanding::default();
        let first = breaker.admit(&standing, false).unwrap();
        let _second = breaker.admit(&standing, false).unwrap();
        assert_eq!(
            breaker.admit(&standing, false).unwrap_err(),
            Fault::BreakerOverflow
        );
        drop(first);
        assert!(breaker.admit(&standing, false).is_ok());
        let _connection = breaker.take_connection().unwrap().unwrap();
        assert!(breaker.take_connection().is_err() && breaker.gate.take_starved());
        let retry = breaker.take_retry().unwrap();
        assert!(retry.is_some() && breaker.take_retry().is_err());
        let counts: Vec<_> = Overflow::VARIANTS
            .iter()
            .map(|&what| breaker.overflows.read(what))
            .collect();
        assert_eq!(counts, [1, 0, 0, 1, 1]);
    }

    #[test]
    fn half_open_breaker_admits_as_many_as_permitted_within_the_limit() {
        let breaker = breaker(|limits| {
            limits.stored.requests_max = Some(1);
            limits.group_error_percent = 50;
        });
        let standing = GroupStanding::default();
        standing.set_breaker(BreakerState::Open, 0);
        assert_eq!(
            breaker.admit(&standing, false).unwrap_err(),
            Fault::BreakerOpen
        );
        standing.set_breaker(BreakerState::HalfOpen, 2);
        let first = breaker.admit(&standing, false).unwrap();
        assert_eq!(
            breaker.admit(&standing, false).unwrap_err(),
            Fault::BreakerOverflow
        );
        drop(first);
        assert!(breaker.admit(&standing, false).is_ok());
        assert_eq!(
            breaker.admit(&standing, false).unwrap_err(),
            Fault::BreakerOpen
        );
    }

    #[test]
    fn breaker_without_limits_admits_everything() {
        let breaker = CircuitBreaker::default();
        let standing = GroupStanding::default();
        standing.set_breaker(BreakerState::Open, 0);
        assert!(breaker.admit(&standing, false).unwrap().is_none());
        assert!(breaker.take_connection().unwrap().is_none());
    }
}
