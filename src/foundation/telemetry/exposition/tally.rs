//! Sums counts of workers and backends by route and status. Reuses one list for all sums, so that a
//! line of the page costs no allocation.

use weir_base::id::RouteSerial;

use crate::stats::StatusCounts;

/// The sums in progress.
#[derive(Default)]
pub(super) struct RouteTotals(Vec<(Option<RouteSerial>, u16, u64)>);

impl RouteTotals {
    /// Adds the counts of one route, or with `None` those of the routes that are counted together.
    pub(super) fn add(&mut self, route: Option<RouteSerial>, counts: &StatusCounts) {
        let counts = counts.iter();
        self.0
            .extend(counts.map(|(code, count)| (route, code, count)));
    }

    /// Passes the sums to `each` in order of route and status, and clears them.
    pub(super) fn take(&mut self, mut each: impl FnMut(Option<RouteSerial>, u16, u64)) {
        self.0.sort_unstable();
        let same =
            |left: &(_, u16, u64), right: &(_, u16, u64)| (left.0, left.1) == (right.0, right.1);
        for group in self.0.chunk_by(same) {
            let (route, code, _) = group[0];
            each(route, code, group.iter().map(|(.., count)| count).sum());
        }
        self.0.clear();
    }
}
