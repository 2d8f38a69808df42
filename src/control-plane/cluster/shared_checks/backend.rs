//! The state of one backend, or of its agent, in the shared checks.

use std::sync::Arc;

use super::super::Moment;
use super::{Finding, Subject};

/// A backend, or its agent: the verdict on it, and the nodes that check it (its observers).
#[derive(Debug)]
pub(super) struct CheckedBackend {
    pub(super) subject: Subject,
    pub(super) verdict: Finding,
    pub(super) mine: bool,
    pub(super) look: bool,
    pub(super) is_disputed: bool,
    pub(super) observers: Vec<Arc<str>>,
    /// Nodes that were chosen as observers but have not reported yet, and when they were chosen.
    pub(super) expected: Vec<(Arc<str>, Moment)>,
    /// Observers whose finding contradicts the verdict, and since when.
    pub(super) against: Vec<(Arc<str>, Moment)>,
}

impl CheckedBackend {
    pub(super) fn new(subject: Subject) -> CheckedBackend {
        CheckedBackend {
            subject,
            verdict: Finding::Unknown,
            mine: false,
            look: false,
            is_disputed: false,
            observers: Vec::new(),
            expected: Vec::new(),
            against: Vec::new(),
        }
    }

    /// True once an observer has contradicted the verdict for longer than its checks need to detect
    /// a change. `since` is when it began to.
    pub(super) fn is_late(&self, since: Moment, now: Moment) -> bool {
        match self.subject {
            Subject::Agent | Subject::Ejection => false,
            Subject::Backend(patience) | Subject::Writer(patience) => now >= since + patience,
        }
    }
}
