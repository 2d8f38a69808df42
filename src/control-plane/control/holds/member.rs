//! The order in which a node joins the nodes that holds wait for, confirms holds, and leaves.
//!
//! Whenever the node is killed or cut off, either holds wait for it or it serves no stateful rule:
//!
//! - It joins before it reads the store. So a hold that has not waited for it is in that revision.
//! - It notes a revision on its disk before it confirms a hold, and never serves an earlier one.
//!   That also covers a local copy that is stale, and the start from an earlier revision.
//! - It clears the note before it leaves.

use weir_store::HoldReport;

/// An operation on the store or the disk. One that has failed may have taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum MemberStep {
    Report(HoldReport),
    ReadNewest,
    /// Notes the revision from which the node may serve without the store; `None` if it may not.
    Note(Option<u64>),
}

#[derive(Default)]
pub(super) struct HoldMember {
    /// The first revision that it may serve.
    floor: Option<u64>,
    has_read: bool,
    /// The last note and the last report that this process has certainly written.
    noted: Option<MemberStep>,
    reported: Option<HoldReport>,
}

impl HoldMember {
    /// Creates the state of a process that has found this note.
    pub(super) fn new(floor: Option<u64>) -> HoldMember {
        HoldMember {
            floor,
            ..HoldMember::default()
        }
    }

    pub(super) fn may_serve(&self, revision: u64) -> bool {
        self.floor.is_some_and(|floor| floor <= revision)
    }

    pub(super) fn has_joined(&self) -> bool {
        self.reported.is_some()
    }

    /// Returns the next step towards publishing a report that was made at this revision.
    pub(super) fn next(&mut self, report: &HoldReport, revision: u64) -> Option<MemberStep> {
        if report.stopped.is_some() {
            self.floor = None;
        } else if let Some(reported) = &self.reported {
            if !self.has_read {
                return Some(MemberStep::ReadNewest);
            }
            if !report.drained.is_subset(&reported.drained) {
                self.floor = self.floor.max(Some(revision));
            }
        } else {
            return Some(MemberStep::Report(HoldReport::default()));
        }
        let note = MemberStep::Note(self.floor);
        if self.noted.as_ref() != Some(&note) {
            return Some(note);
        }
        (self.reported.as_ref() != Some(report)).then(|| MemberStep::Report(report.clone()))
    }

    pub(super) fn reported(&mut self, report: HoldReport) {
        self.reported = Some(report);
    }

    pub(super) fn read(&mut self, newest: u64) {
        self.has_read = true;
        self.floor = Some(newest);
    }

    pub(super) fn noted(&mut self, floor: Option<u64>) {
        self.noted = Some(MemberStep::Note(floor));
    }
}
