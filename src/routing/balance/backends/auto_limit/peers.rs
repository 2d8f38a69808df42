//! What the other nodes of a cluster report about their limits for a group.
//!
//! The queue of a backend belongs to all nodes. If only some of them hold requests back, the others
//! keep it full, and it looks like a slow backend. So they must begin and end together.
//!
//! A report is never enough to start a limit, because the path of another node may be what is slow.
//! Windows are not shared: small ones grow by a larger share, so they even out.

use std::time::Duration;

use super::active::DRAIN_MAX;

/// Nodes report once a second, so two reports in a row may be lost.
const VALID_FOR: Duration = Duration::from_millis(3500);

/// A node's report that it needs the limit of a group, by its own evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitReport {
    /// True if the limit has made its responses quick, and they still are.
    pub is_proved: bool,
    /// How long its clients waited before they gave up.
    pub patience: Duration,
}

#[derive(Default)]
pub(super) struct PeerLimits {
    /// The latest report, and until when it counts.
    latest: Option<(LimitReport, Duration)>,
    /// Until when only a proof counts.
    doubt_end: Duration,
}

impl PeerLimits {
    pub(super) fn receive(&mut self, report: LimitReport, now: Duration) {
        if report.is_proved || now >= self.doubt_end {
            self.latest = Some((report, now + VALID_FOR));
        }
    }

    pub(super) fn latest(&self, now: Duration) -> Option<LimitReport> {
        let (report, end) = self.latest?;
        (now < end).then_some(report)
    }

    /// Records that this node has refuted the limit. The others may take longer for that, and must
    /// not start it again meanwhile.
    pub(super) fn note_refutation(&mut self, now: Duration) {
        self.latest = None;
        self.doubt_end = now + DRAIN_MAX;
    }
}
