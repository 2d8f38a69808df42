//! The results of external health checks, for nodes that have no store in common.
//!
//! The latest result for a backend counts, at whichever node it was reported. Its version is the
//! time of the report, but always above the version that it replaces, so a clock that is behind
//! does not keep a node from being heard. Each node takes the latest result as its own fact, so
//! that it outlives the node at which it was reported.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::facts::{Fact, FactMessage, FactTable, Topic, UNKNOWN_MAX};
use super::wire::{MalformedValue, WireReader, put_text};
use super::{Moment, NodeIdentity, hash_strings};

/// Pause between two reviews of all results.
const REVIEW_AFTER: Duration = Duration::from_secs(1);

/// Maximum number of results that are reviewed in one step.
const REVIEWED_MAX: usize = 64;

/// The name of a group and the id of a backend in it.
pub type GroupAndBackend = (Arc<str>, Arc<str>);

/// Returns whether a backend is marked as failed on this node; `None` if there is no such backend.
pub type HasFailed<'f> = &'f dyn Fn(&GroupAndBackend) -> Option<bool>;

/// The result of an external health check. Of two with the same version, the failure is greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExternalResult {
    version: u64,
    pub has_failed: bool,
    pub backend: GroupAndBackend,
}

/// The latest result for each backend.
#[derive(Default)]
pub struct ExternalResults {
    pub table: FactTable<ExternalResult>,
    /// The last key that was reviewed in this round.
    reviewed: Option<u64>,
    review_at: Moment,
}

impl ExternalResults {
    /// Records a result that was reported to this node.
    pub fn report(&mut self, backend: GroupAndBackend, has_failed: bool, unix_micros: u64) {
        let key = hash_strings(&[&backend.0, &backend.1]);
        let known = self
            .table
            .all_nodes(key)
            .map(|result| result.version.saturating_add(1));
        let version = known.fold(unix_micros, u64::max);
        self.table.set(
            key,
            Some(ExternalResult {
                version,
                has_failed,
                backend,
            }),
        );
    }

    /// Processes a message of another node. Returns the results that this node must apply.
    pub fn handle(
        &mut self,
        from: &NodeIdentity,
        message: FactMessage<ExternalResult>,
        has_failed: HasFailed<'_>,
        now: Moment,
    ) -> Vec<ExternalResult> {
        let changes = self.table.handle(
            from,
            message,
            |_, result, kept| kept < UNKNOWN_MAX || has_failed(&result.backend).is_some(),
            now,
        );
        changes
            .into_iter()
            .filter_map(|(key, _)| self.take_latest(key, has_failed))
            .collect()
    }

    /// Reviews some results, because backends come and go and a change may have been rejected.
    /// Returns those that this node must apply.
    pub fn step(&mut self, has_failed: HasFailed<'_>, now: Moment) -> Vec<ExternalResult> {
        let mut due = Vec::new();
        let count = if now >= self.review_at {
            REVIEWED_MAX
        } else {
            0
        };
        for _ in 0..count {
            self.reviewed = self
                .table
                .next_key(self.reviewed.map_or(Bound::Unbounded, Bound::Excluded));
            let Some(key) = self.reviewed else {
                self.review_at = now + REVIEW_AFTER;
                self.table.request_skipped();
                break;
            };
            self.take_latest(key, has_failed);
            let own = self.table.own(key);
            due.extend(
                own.filter(|result| has_failed(&result.backend) != Some(result.has_failed))
                    .cloned(),
            );
        }
        self.table.step(now);
        due
    }

    /// Takes the latest result as this node's own, if it has the backend. Returns the result if it
    /// is the first one, or the opposite of the previous one.
    fn take_latest(&mut self, key: u64, has_failed: HasFailed<'_>) -> Option<ExternalResult> {
        let before = self.table.own(key).map(|result| result.has_failed);
        let latest = self
            .table
            .all_nodes(key)
            .max()
            .filter(|result| has_failed(&result.backend).is_some())
            .cloned();
        self.table.set(key, latest.clone());
        latest.filter(|result| before != Some(result.has_failed))
    }
}

impl Fact for ExternalResult {
    const TOPIC: Topic = Topic::ExternalResults;

    fn put(&self, to: &mut Vec<u8>) {
        to.push(1 + u8::from(self.has_failed));
        to.extend_from_slice(&self.version.to_be_bytes());
        put_text(&self.backend.0, to);
        put_text(&self.backend.1, to);
    }

    fn read(
        key: u64,
        kind: u8,
        from: &mut WireReader<'_>,
        version_max: u64,
    ) -> Result<Self, MalformedValue> {
        let version = from.u64()?;
        let group = from.text(usize::MAX)?;
        let id = from.text(usize::MAX)?;
        // A later report must be able to exceed the version.
        let is_valid = kind <= 2 && version <= version_max && key == hash_strings(&[group, id]);
        if !is_valid {
            return Err(MalformedValue);
        }
        Ok(ExternalResult {
            version,
            has_failed: kind == 2,
            backend: (group.into(), id.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::facts::ActiveNode;

    /// A node, and whether each of its backends is marked as failed.
    struct TestNode {
        member: NodeIdentity,
        results: ExternalResults,
        failed: BTreeMap<GroupAndBackend, bool>,
    }

    fn backend(number: usize) -> GroupAndBackend {
        ("app".into(), format!("b{number}").into())
    }

    fn node(name: &str) -> TestNode {
        TestNode {
            member: NodeIdentity {
                name: name.into(),
                generation: 1,
                address: ([10, 0, 0, 1], 1).into(),
            },
            results: ExternalResults::default(),
            failed: (0..1000).map(|number| (backend(number), false)).collect(),
        }
    }

    impl TestNode {
        fn report(&mut self, number: usize, has_failed: bool, unix_micros: u64) {
            self.results
                .report(backend(number), has_failed, unix_micros);
            self.failed.insert(backend(number), has_failed);
        }

        fn apply(&mut self, results: Vec<ExternalResult>) {
            self.failed
                .extend(results.into_iter().map(|it| (it.backend, it.has_failed)));
        }

        /// Takes a step, and delivers the messages to the only other node that is present.
        fn step(&mut self, other: &mut TestNode, now: Moment) {
            self.results.table.look_around(&[ActiveNode {
                member: &other.member,
                heard: Some(now),
                serves: true,
                version: other.results.table.version(),
            }]);
            let due = self.results.step(&|it| self.failed.get(it).copied(), now);
            self.apply(due);
            while let Some((_, bytes)) = self.results.table.poll_output() {
                let message = FactMessage::read(&mut WireReader(&bytes), u64::MAX).unwrap();
                let (results, failed) = (&mut other.results, &other.failed);
                let due = results.handle(&self.member, message, &|it| failed.get(it).copied(), now);
                other.apply(due);
            }
        }
    }

    fn connect(one: &mut TestNode, other: &mut TestNode, seconds: std::ops::Range<u32>) {
        for step in 10 * seconds.start..10 * seconds.end {
            one.step(other, Duration::from_millis(100) * step);
            other.step(one, Duration::from_millis(100) * step);
        }
    }

    #[test]
    fn later_report_wins_although_the_clock_of_its_node_is_behind() {
        let [mut ahead, mut behind] = ["ahead", "behind"].map(node);
        ahead.report(1, true, 9000);
        connect(&mut ahead, &mut behind, 0..1);
        assert!(behind.failed[&backend(1)]);
        behind.report(1, false, 10);
        connect(&mut ahead, &mut behind, 1..4);
        assert!(!ahead.failed[&backend(1)] && !behind.failed[&backend(1)]);
    }

    #[test]
    fn failure_wins_over_a_pass_at_the_same_time() {
        let [mut one, mut other] = ["one", "other"].map(node);
        one.report(1, false, 5);
        other.report(1, true, 5);
        connect(&mut one, &mut other, 0..2);
        assert!(one.failed[&backend(1)] && other.failed[&backend(1)]);
    }

    #[test]
    fn node_that_has_missed_all_messages_gets_the_results_later() {
        let [mut first, mut early, mut late] = ["first", "early", "late"].map(node);
        (0..1000).for_each(|number| first.report(number, number % 2 == 0, 5));
        connect(&mut first, &mut early, 0..1);
        assert_eq!(early.failed, first.failed);
        connect(&mut early, &mut late, 1..3);
        assert_eq!(late.failed, first.failed);
    }

    #[test]
    fn result_is_applied_later_if_the_backend_was_unknown_or_the_change_was_rejected() {
        let [mut one, mut other] = ["one", "other"].map(node);
        other.failed.remove(&backend(1));
        one.report(1, true, 5);
        connect(&mut one, &mut other, 0..2);
        assert!(!other.failed.contains_key(&backend(1)));
        for seconds in [2..4, 4..6] {
            other.failed.insert(backend(1), false);
            connect(&mut one, &mut other, seconds);
            assert!(other.failed[&backend(1)]);
        }
    }

    #[test]
    fn version_that_no_report_could_exceed_is_rejected() {
        let mut results = ExternalResults::default();
        results.report(backend(1), true, 100);
        results.table.step(Moment::ZERO);
        let (_, bytes) = results.table.poll_output().unwrap();
        assert!(FactMessage::<ExternalResult>::read(&mut WireReader(&bytes), 100).is_ok());
        assert!(FactMessage::<ExternalResult>::read(&mut WireReader(&bytes), 99).is_err());
    }
}
