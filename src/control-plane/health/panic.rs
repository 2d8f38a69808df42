//! Panic mode: a group with few healthy backends also uses those that were ejected for their
//! responses.
//!
//! When most backends are ejected, the ejections are more likely wrong than right, and the
//! remaining backends may not withstand the load (Envoy's rule). Backends that fail a check, a
//! heartbeat or a connection attempt stay out.

/// Numbers of backends in a group. Backends that panic mode may not use are left out, such as those
/// in maintenance or draining.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthCounts {
    pub total: usize,
    pub healthy: usize,
    /// Backends that are out only because of their responses.
    pub ejected: usize,
}

impl HealthCounts {
    /// Returns the sum of both.
    #[must_use]
    pub fn and(self, other: HealthCounts) -> HealthCounts {
        HealthCounts {
            total: self.total + other.total,
            healthy: self.healthy + other.healthy,
            ejected: self.ejected + other.ejected,
        }
    }

    /// True if fewer than `threshold_percent` are healthy and there are ejected ones to use; never
    /// with a threshold of 0.
    #[must_use]
    pub fn is_panic(self, threshold_percent: u32) -> bool {
        self.ejected > 0 && self.healthy * 100 < self.total * threshold_percent as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_begins_below_the_threshold_and_needs_ejected_backends() {
        let is_panic = |healthy, ejected, threshold| {
            let total = 10;
            HealthCounts {
                total,
                healthy,
                ejected,
            }
            .is_panic(threshold)
        };
        assert!(!is_panic(5, 5, 50) && is_panic(4, 6, 50) && is_panic(4, 1, 50));
        assert!(!is_panic(4, 0, 50), "all others fail their checks");
        assert!(!is_panic(0, 10, 0), "0 turns it off");
        assert!(!HealthCounts::default().is_panic(50));
    }
}
