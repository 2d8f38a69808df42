//! The results of external health checks, for nodes that have no store in common.
//!
//! The latest result for a backend counts, at whichever node it was reported. Its version is the
//! time of the report, but always above the version that it replaces, so a clock that is behind
//! does not keep a node from being heard. A new result is sent at once. Then every node repeats all
//! results page by page, for lost messages and for nodes that start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::wire::{MalformedValue, WireReader, put_text};
use super::{Moment, RELAYED_BYTES_MAX};

/// Pause between the last page of all results and the first page of the next round.
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// Maximum number of pages with new results in one step.
const NEW_PAGES_MAX: usize = 4;

/// The name of a group and the id of a backend in it.
pub type GroupAndBackend = (Arc<str>, Arc<str>);

/// The result of an external health check. Of two with the same version, the failure is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExternalResult {
    version: u64,
    pub has_failed: bool,
}

/// Results that fit into one datagram.
pub type ResultPage = Vec<(GroupAndBackend, ExternalResult)>;

/// The latest result for each backend.
#[derive(Default)]
pub struct ExternalResults {
    latest: BTreeMap<GroupAndBackend, ExternalResult>,
    /// The backends whose results were reported here and have not been sent yet.
    unsent: BTreeSet<GroupAndBackend>,
    /// The last backend that was repeated in this round.
    repeated: Option<GroupAndBackend>,
    repeat_at: Moment,
}

impl ExternalResults {
    /// Records a result that was reported to this node.
    pub fn report(&mut self, backend: GroupAndBackend, has_failed: bool, unix_micros: u64) {
        let known = self.latest.get(&backend);
        let least = known.map_or(0, |known| known.version.saturating_add(1));
        let result = ExternalResult {
            version: unix_micros.max(least),
            has_failed,
        };
        self.latest.insert(backend.clone(), result);
        self.unsent.insert(backend);
    }

    /// Records a result from another node, unless a later one is known. Returns whether that turns
    /// a failure into a pass or the reverse, or is the first result.
    pub fn merge(&mut self, backend: &GroupAndBackend, result: ExternalResult) -> bool {
        let known = self.latest.get(backend).copied();
        if known.is_some_and(|known| known >= result) {
            return false;
        }
        self.latest.insert(backend.clone(), result);
        known.is_none_or(|known| known.has_failed != result.has_failed)
    }

    /// Forgets a backend that has been removed.
    pub fn remove(&mut self, backend: &GroupAndBackend) {
        self.latest.remove(backend);
    }

    /// Returns the pages to send now: those with new results, and the next one to repeat.
    pub fn step(&mut self, now: Moment) -> Vec<ResultPage> {
        let mut pages = Vec::new();
        self.unsent.retain(|it| self.latest.contains_key(it));
        while !self.unsent.is_empty() && pages.len() < NEW_PAGES_MAX {
            let page = page_of(self.unsent.iter().map(|it| (it, &self.latest[it])));
            for (backend, _) in &page {
                self.unsent.remove(backend);
            }
            pages.push(page);
        }
        if now >= self.repeat_at {
            let last = self.repeated.as_ref();
            let after = last.map_or(Bound::Unbounded, Bound::Excluded);
            let page = page_of(self.latest.range((after, Bound::Unbounded)));
            self.repeated = page.last().map(|(backend, _)| backend.clone());
            if page.is_empty() {
                self.repeat_at = now + REPEAT_AFTER;
            } else {
                pages.push(page);
            }
        }
        pages
    }
}

/// Returns as many of the results as fit into a datagram.
fn page_of<'r>(
    results: impl Iterator<Item = (&'r GroupAndBackend, &'r ExternalResult)>,
) -> ResultPage {
    let mut size = 0;
    let fitting = results.take_while(|((group, id), _)| {
        size += 11 + group.len() + id.len();
        size <= RELAYED_BYTES_MAX
    });
    let page = fitting.map(|(backend, result)| (backend.clone(), *result));
    page.collect()
}

pub(super) fn bytes_of(page: &ResultPage) -> Vec<u8> {
    let mut to = Vec::new();
    for ((group, id), result) in page {
        put_text(group, &mut to);
        put_text(id, &mut to);
        to.extend_from_slice(&result.version.to_be_bytes());
        to.push(result.has_failed.into());
    }
    to
}

/// Reads a page whose versions are at most `version_max`, so that a later report can exceed them.
pub(super) fn read(
    from: &mut WireReader<'_>,
    version_max: u64,
) -> Result<ResultPage, MalformedValue> {
    let mut page = Vec::new();
    while from.end().is_err() {
        let backend = (from.text(usize::MAX)?.into(), from.text(usize::MAX)?.into());
        let result = ExternalResult {
            version: from.u64()?,
            has_failed: from.u8()? != 0,
        };
        if result.version > version_max {
            return Err(MalformedValue);
        }
        page.push((backend, result));
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backend(number: usize) -> GroupAndBackend {
        ("app".into(), format!("b{number}").into())
    }

    /// Lets a node take steps for some seconds, and delivers its messages to another.
    fn deliver(from: &mut ExternalResults, to: &mut ExternalResults, seconds: u32) {
        let start = from.repeat_at;
        for step in 0..10 * seconds {
            for page in from.step(start + Duration::from_millis(100) * step) {
                let bytes = bytes_of(&page);
                assert!(bytes.len() <= RELAYED_BYTES_MAX);
                for (backend, result) in read(&mut WireReader(&bytes), u64::MAX).unwrap() {
                    to.merge(&backend, result);
                }
            }
        }
    }

    #[test]
    fn later_report_wins_although_the_clock_of_its_node_is_behind() {
        let [mut ahead, mut behind] = <[ExternalResults; 2]>::default();
        ahead.report(backend(1), true, 9000);
        deliver(&mut ahead, &mut behind, 1);
        assert!(behind.latest[&backend(1)].has_failed);
        behind.report(backend(1), false, 10);
        deliver(&mut ahead, &mut behind, 2);
        deliver(&mut behind, &mut ahead, 1);
        assert!(!ahead.latest[&backend(1)].has_failed);
        assert_eq!(ahead.latest, behind.latest);
    }

    #[test]
    fn failure_wins_over_a_pass_at_the_same_time() {
        let [mut one, mut other] = <[ExternalResults; 2]>::default();
        one.report(backend(1), false, 5);
        other.report(backend(1), true, 5);
        deliver(&mut one, &mut other, 1);
        deliver(&mut other, &mut one, 1);
        assert!(one.latest[&backend(1)].has_failed && one.latest == other.latest);
    }

    #[test]
    fn node_that_has_missed_all_messages_gets_the_results_later() {
        let [mut first, mut early, mut late] = <[ExternalResults; 3]>::default();
        (0..1000).for_each(|number| first.report(backend(number), number % 2 == 0, 5));
        first.remove(&backend(7));
        deliver(&mut first, &mut early, 1);
        assert_eq!(early.latest.len(), 999);
        deliver(&mut early, &mut late, 2);
        assert_eq!(late.latest, first.latest);
    }

    #[test]
    fn version_that_no_report_could_exceed_is_rejected() {
        let mut results = ExternalResults::default();
        results.report(backend(1), true, 100);
        let bytes = bytes_of(&results.step(Moment::ZERO)[0]);
        assert!(read(&mut WireReader(&bytes), 100).is_ok());
        assert!(read(&mut WireReader(&bytes), 99).is_err());
    }
}
