//! Tests the replication of facts over a network that loses and reorders messages.

use proptest::prelude::*;
use weir_base::key_load::{DEMAND_REPORTS_MAX, DemandReport, LimitAlert, LimitReport};

use super::message::PAGE_BYTES_MAX;
use super::*;
use crate::shared_checks::Finding;
use crate::{DemandMessage, Measurement, NodeStats};

fn take(peer: &mut PeerFacts<Finding>, page: FactMessage<Finding>) {
    if let FactMessage::Page { from, to, entries } = page {
        peer.take(from, to, entries, |_, _, _| true);
    }
}

fn node(generation: u64) -> NodeIdentity {
    NodeIdentity {
        name: "n1".into(),
        generation,
        address: ([10, 0, 0, 1], 1001).into(),
    }
}

/// Returns the messages that a table sends at this second.
fn sent<F: Fact>(table: &mut FactTable<F>, second: u64) -> Vec<FactMessage<F>> {
    table.step(Duration::from_secs(second));
    let messages = std::iter::from_fn(|| table.poll_output()).map(|(_, bytes)| {
        assert!(bytes.len() <= PAGE_BYTES_MAX);
        FactMessage::read(&mut WireReader(&bytes), u64::MAX).unwrap()
    });
    messages.collect()
}

fn handle<F: Fact>(
    table: &mut FactTable<F>,
    generation: u64,
    message: &FactMessage<F>,
) -> Vec<FactChange<F>> {
    table.handle(
        &node(generation),
        message.clone(),
        |_, _, _| true,
        Moment::ZERO,
    )
}

impl<F> FactTable<F> {
    /// Returns the number of facts that are kept of another node.
    pub(crate) fn count_of(&self, node: &str) -> usize {
        self.peers[node].facts.len()
    }
}

#[test]
fn facts_of_a_node_end_with_its_generation() {
    let [mut sender, mut receiver] = <[FactTable<Finding>; 2]>::default();
    sender.set(7, Some(Finding::Up));
    let page = sent(&mut sender, 0).remove(0);
    assert_eq!(handle(&mut receiver, 1, &page), [(7, Some(Finding::Up))]);
    assert_eq!(
        handle(&mut receiver, 2, &FactMessage::Pull { version: 0 }),
        [(7, None)]
    );
    assert_eq!(handle(&mut receiver, 1, &page), []);
    assert_eq!(receiver.peer_fact("n1", 7), None);
}

#[test]
fn request_for_changes_after_the_highest_version_gets_an_empty_page() {
    let mut table = FactTable::default();
    table.set(7, Some(Finding::Up));
    sent(&mut table, 0);
    handle(&mut table, 1, &FactMessage::Pull { version: u64::MAX });
    let (from, to, entries) = (u64::MAX, u64::MAX, Vec::new());
    assert_eq!(
        sent(&mut table, 1),
        [FactMessage::Page { from, to, entries }]
    );
}

#[test]
fn lost_measurement_is_not_requested_and_a_late_one_is_ignored() {
    let [mut sender, mut receiver] = <[FactTable<Measurement>; 2]>::default();
    let same = Measurement::Node(NodeStats::default());
    let [first, late, last] = [0, 1, 2].map(|second| {
        sender.set(same.key(), Some(same.clone()));
        sent(&mut sender, second).remove(0)
    });
    for page in [&first, &last] {
        assert_eq!(
            handle(&mut receiver, 1, page),
            [(same.key(), Some(same.clone()))]
        );
    }
    assert_eq!(sent(&mut receiver, 3), []);
    assert_eq!(handle(&mut receiver, 1, &late), []);
    assert_eq!((sender.own(same.key()), receiver.count_of("n1")), (None, 0));
}

#[test]
fn measurements_of_the_largest_size_are_all_sent_at_once() {
    let mut table = FactTable::default();
    for key in 0..128 {
        let json = vec![b' '; FACT_BYTES_MAX];
        table.set(key, Some(Measurement::Heartbeat { key, json }));
    }
    assert_eq!(sent(&mut table, 0).len(), 128);
}

#[test]
fn measurements_that_the_previous_release_rejects_have_pages_of_their_own() {
    let mut table = FactTable::default();
    let demand = |key| {
        let report = LimitReport {
            node: 1,
            alert: LimitAlert::Trouble,
            flows: vec![DemandReport::default(); DEMAND_REPORTS_MAX / 2],
        };
        Measurement::Demand(DemandMessage { key, report })
    };
    let node = Measurement::Node(NodeStats::default());
    let traffic = Measurement::Traffic(Box::default());
    for measurement in [node, demand(7), demand(8), traffic] {
        table.set(measurement.key(), Some(measurement));
    }
    assert_eq!(sent(&mut table, 0).len(), 3);
}

#[test]
fn peer_that_lacks_forgotten_changes_is_sent_everything() {
    let mut own = OwnFacts::new();
    let at = Duration::from_secs;
    own.note(1, Some(Finding::Up), at(0));
    own.note(2, Some(Finding::Up), at(0));
    let mut peer = PeerFacts::new(1);
    for page in own.news() {
        take(&mut peer, page);
    }
    own.note(1, None, at(1));
    own.forget(at(30));
    assert_eq!(
        own.pages_after(2),
        [FactMessage::Page {
            from: 2,
            to: 3,
            entries: vec![(1, None)]
        }]
    );
    own.forget(at(90));
    let everything = vec![(2, Some(Finding::Up))];
    assert_eq!(
        own.pages_after(2),
        [FactMessage::Page {
            from: 0,
            to: 3,
            entries: everything
        }]
    );
    for page in own.pages_after(2) {
        take(&mut peer, page);
    }
    assert_eq!(peer.facts.get(&1), None);
    assert_eq!(peer.facts.get(&2), Some(&Finding::Up));
}

proptest! {
    #[test]
    fn peer_that_requests_lost_pages_gets_all_findings(
        steps in prop::collection::vec((0_u64..400, 0_u8..5, any::<bool>()), 1..400),
    ) {
        let mut own = OwnFacts::new();
        let mut peer = PeerFacts::new(1);
        for (second, (key, what, lost)) in (0..).zip(steps) {
            let now = Duration::from_secs(second);
            let finding = match what {
                0 => None,
                1 => Some(Finding::Unknown),
                2 => Some(Finding::Up),
                _ => Some(Finding::Down("x".repeat(60).into())),
            };
            own.note(key, finding, now);
            if what == 4 {
                own.forget(now);
            }
            for page in own.news() {
                if !lost {
                    take(&mut peer, page);
                }
            }
            own.check();
        }
        let mut rounds = 0;
        while peer.have < own.version {
            for page in own.pages_after(peer.have) {
                take(&mut peer, page);
            }
            rounds += 1;
            prop_assert!(rounds < 10);
        }
        for key in 0..400 {
            prop_assert_eq!(peer.facts.get(&key), own.fact(key), "{}", key);
        }
    }
}
