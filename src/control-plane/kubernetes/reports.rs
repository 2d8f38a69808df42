//! Decides when the problems of resources are logged and posted as Events.
//!
//! Each problem is reported once. A namespace gets a few reports in each period, so it can neither
//! fill the log nor delay the reports of others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::kinds::ResourceId;
use crate::status::{Objection, Problems};

/// Maximum number of resources of a namespace that are reported in one period.
const REPORTS_MAX: usize = 20;

/// Maximum number of problems that are reported for a resource.
const PROBLEMS_MAX: usize = 8;

/// The reports to one destination.
#[derive(Default)]
pub(crate) struct ProblemQueue {
    /// The current problems that were reported.
    reported: Problems,
    /// The resources that have other problems than those.
    due: BTreeSet<ResourceId>,
    /// The number of reports in this period.
    counts: BTreeMap<Arc<str>, usize>,
}

impl ProblemQueue {
    /// Notes which problems exist now.
    pub(crate) fn update(&mut self, problems: &Problems) {
        self.reported.retain(|id, _| problems.contains_key(id));
        let changed = problems
            .iter()
            .filter(|(id, list)| self.reported.get(id) != Some(list));
        self.due = changed.map(|(id, _)| id.clone()).collect();
    }

    pub(crate) fn begin_period(&mut self) {
        self.counts.clear();
    }

    /// Returns the new problems that may be reported now.
    pub(crate) fn take<'p>(
        &mut self,
        problems: &'p Problems,
    ) -> Vec<(&'p ResourceId, &'p Objection)> {
        let mut taken = Vec::new();
        self.due.retain(|id| {
            let count = self.counts.entry(Arc::clone(&id.namespace)).or_default();
            if *count == REPORTS_MAX {
                return true;
            }
            *count += 1;
            if let Some((id, list)) = problems.get_key_value(id) {
                let before = self
                    .reported
                    .insert(id.clone(), list.clone())
                    .unwrap_or_default();
                let new = list
                    .iter()
                    .take(PROBLEMS_MAX)
                    .filter(|problem| !before.contains(problem));
                taken.extend(new.map(|problem| (id, problem)));
            }
            false
        });
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::ResourceKind;

    #[test]
    fn problems_are_reported_once_and_a_flood_delays_only_its_own_namespace() {
        let flood = (0..30).map(|number| ResourceKind::Ingress.id("a", &number.to_string()));
        let quiet = ResourceKind::Ingress.id("b", "one");
        let problems: Problems = flood
            .chain([quiet.clone()])
            .map(|id| (id, vec![crate::status::Reason::Closed.because("why")]))
            .collect();
        let mut queue = ProblemQueue::default();
        queue.update(&problems);
        let first = queue.take(&problems);
        assert_eq!(first.len(), REPORTS_MAX + 1);
        assert_eq!(*first[REPORTS_MAX].0, quiet);
        assert!(queue.take(&problems).is_empty());
        for expected in [10, 0] {
            queue.begin_period();
            queue.update(&problems);
            assert_eq!(queue.take(&problems).len(), expected);
        }
    }
}
