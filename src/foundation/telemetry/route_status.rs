//! Counts of responses by route, kept with each backend.
//!
//! Each combination of backend, route and status has a counter, but few combinations exist: most
//! backends serve one route. So the counters of one route are stored with the backend. When a
//! second route appears, entries for 64 more are allocated; routes that find no free entry are
//! counted together. Route numbers are never reused, so no route inherits the counts of another.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use weir_base::id::RouteSerial;

use crate::stats::StatusCounts;

/// Marks a free entry; no route has this number.
const FREE: u32 = 0;

/// Number of entries for routes of one backend beyond the first. A power of two.
const MORE: usize = 64;

/// Number of these entries that are searched for a route. If all of them belong to other routes,
/// its responses are counted in `rest`.
const PROBES: usize = 8;

/// Responses of one backend on one worker, by route.
#[derive(Default)]
pub struct RouteCounts {
    first: Entry,
    more: OnceLock<Box<More>>,
}

#[derive(Default)]
struct Entry {
    route: AtomicU32,
    counts: StatusCounts,
}

struct More {
    entries: [Entry; MORE],
    /// Responses of all routes that found no free entry.
    rest: StatusCounts,
}

impl Entry {
    /// Claims the entry for this route if it is free. Returns whether the entry is the route's.
    #[inline]
    fn claim_for(&self, route: RouteSerial) -> bool {
        match self.route.load(Relaxed) {
            FREE => {
                self.route.store(route.0, Relaxed);
                true
            }
            taken => taken == route.0,
        }
    }
}

impl RouteCounts {
    /// Returns the counters of a route. Only the owning worker may call it.
    #[inline]
    #[must_use]
    pub fn for_route(&self, route: RouteSerial) -> &StatusCounts {
        if self.first.claim_for(route) {
            return &self.first.counts;
        }
        self.place(route)
    }

    /// Returns the number of requests of all routes that were not served.
    #[must_use]
    pub fn unserved(&self) -> u64 {
        let mut sum = 0;
        self.visit(|_, counts| sum += counts.unserved());
        sum
    }

    #[cold]
    fn place(&self, route: RouteSerial) -> &StatusCounts {
        let more = self.more.get_or_init(|| {
            Box::new(More {
                entries: std::array::from_fn(|_| Entry::default()),
                rest: StatusCounts::default(),
            })
        });
        let places = (route.0 as usize..).map(|at| &more.entries[at % MORE]);
        let found = places.take(PROBES).find(|entry| entry.claim_for(route));
        found.map_or(&more.rest, |entry| &entry.counts)
    }

    /// Visits every counted route with its counts; `None` stands for the routes that are counted
    /// together.
    pub fn visit<'a>(&'a self, mut visit: impl FnMut(Option<RouteSerial>, &'a StatusCounts)) {
        let more = self.more.get();
        let entries = more.map_or(&[][..], |more| &more.entries[..]);
        for entry in std::iter::once(&self.first).chain(entries) {
            let route = entry.route.load(Relaxed);
            if route != FREE {
                visit(Some(RouteSerial(route)), &entry.counts);
            }
        }
        if let Some(more) = more {
            visit(None, &more.rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn read(counts: &RouteCounts) -> BTreeMap<(Option<RouteSerial>, u16), u64> {
        let mut all = BTreeMap::new();
        counts.visit(|route, counts| {
            for (code, count) in counts.iter() {
                all.insert((route, code), count);
            }
        });
        all
    }

    #[test]
    fn each_route_has_its_own_counts() {
        let counts = RouteCounts::default();
        for (route, status, times) in [(7, 200, 3), (9, 200, 2), (7, 503, 1), (9 + 64, 404, 4)] {
            (0..times).for_each(|_| counts.for_route(RouteSerial(route)).inc(status));
        }
        let of = |route| Some(RouteSerial(route));
        let wanted = [
            ((of(7), 200), 3),
            ((of(7), 503), 1),
            ((of(9), 200), 2),
            ((of(73), 404), 4),
        ];
        assert_eq!(read(&counts), BTreeMap::from(wanted));
    }

    #[test]
    fn excess_routes_are_counted_together() {
        let counts = RouteCounts::default();
        for route in 1..=500 {
            counts.for_route(RouteSerial(route)).inc(200);
        }
        let all = read(&counts);
        assert_eq!(all.values().sum::<u64>(), 500);
        assert!(all[&(None, 200)] >= 500 - 65);
        assert_eq!(all.len(), 66, "as many as there is room for, and the rest");
    }
}
