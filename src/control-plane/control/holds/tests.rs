//! Simulates moves of one key among nodes that are killed, stopped and cut off, lose their disks,
//! start from stale copies, and never learn whether some of their writes took effect.

use std::cell::Cell;

use weir_fixtures::simulated::{SeededRng, for_seeds, sweep_size};
use weir_store::{HoldReport, HoldReports};

use super::confirmation::obstacles;
use super::member::{HoldMember, MemberStep};

/// The key at one revision.
#[derive(Clone, Copy, Default)]
struct KeyState {
    group: u64,
    hold: Option<u64>,
}

#[derive(Default)]
struct MovingCluster {
    revisions: Vec<KeyState>,
    reports: HoldReports,
    /// The hold under which the operator has copied the data.
    copied: Option<u64>,
    writes: u64,
}

struct MovingNode {
    name: String,
    note: Option<u64>,
    member: HoldMember,
    revision: u64,
    is_open: bool,
    is_cut_off: bool,
    is_stopping: bool,
    /// The groups at which it has writes.
    in_flight: Vec<u64>,
}

impl MovingCluster {
    fn newest(&self) -> u64 {
        self.revisions.len() as u64 - 1
    }

    fn key(&self) -> KeyState {
        self.revisions[self.newest() as usize]
    }

    fn operate(&mut self, rng: &mut SeededRng) {
        let KeyState { group, hold } = self.key();
        let Some(id) = hold else {
            return self.revisions.push(KeyState {
                group,
                hold: Some(self.newest()),
            });
        };
        if rng.percent(10) {
            self.revisions.push(KeyState { group, hold: None });
        } else if self.copied == hold {
            self.revisions.push(KeyState {
                group: group + 1,
                hold: None,
            });
        } else if obstacles(&self.reports, &[id]).is_empty() {
            self.copied = hold;
        }
    }

    fn acknowledge(&mut self, group: u64) {
        let key = self.key();
        assert_eq!(group, key.group, "a write is at an old group");
        assert!(
            key.hold.is_none() || key.hold != self.copied,
            "a write came after the copy"
        );
        self.writes += 1;
    }
}

impl MovingNode {
    fn start(name: String, note: Option<u64>, revision: u64) -> MovingNode {
        MovingNode {
            name,
            note,
            member: HoldMember::new(note),
            revision,
            is_open: false,
            is_cut_off: false,
            is_stopping: false,
            in_flight: Vec::new(),
        }
    }

    fn act(&mut self, cluster: &mut MovingCluster, rng: &mut SeededRng) {
        let key = cluster.revisions[self.revision as usize];
        self.is_open |= self.member.may_serve(self.revision);
        match rng.below(100) {
            0..4 => {
                let note = if rng.percent(20) { None } else { self.note };
                *self = MovingNode::start(
                    self.name.clone(),
                    note,
                    self.revision.saturating_sub(rng.below(3)),
                );
                self.is_cut_off = rng.percent(30);
            }
            4..6 => self.is_stopping |= self.in_flight.is_empty(),
            6..12 => self.is_cut_off = rng.percent(20),
            12..25 if !self.is_cut_off => self.revision = cluster.newest(),
            25..40 if self.is_open && !self.is_stopping && key.hold.is_none() => {
                self.in_flight.push(key.group)
            }
            40..60 => {
                if let Some(group) = self.in_flight.pop() {
                    cluster.acknowledge(group);
                }
            }
            _ => self.report(cluster, key, rng.percent(90)),
        }
    }

    fn report(&mut self, cluster: &mut MovingCluster, key: KeyState, gets_reply: bool) {
        let mut report = HoldReport {
            stopped: self.is_stopping.then_some(0),
            ..HoldReport::default()
        };
        if self.in_flight.is_empty() {
            report.drained.extend(key.hold);
        }
        match self.member.next(&report, self.revision) {
            Some(MemberStep::Note(floor)) => {
                self.note = floor;
                if gets_reply {
                    self.member.noted(floor);
                }
            }
            Some(MemberStep::ReadNewest) if !self.is_cut_off => self.member.read(cluster.newest()),
            Some(MemberStep::Report(report)) if !self.is_cut_off => {
                cluster
                    .reports
                    .insert(self.name.clone(), Some(report.clone()));
                if gets_reply {
                    self.member.reported(report);
                }
            }
            _ => {}
        }
    }
}

#[test]
fn simulated_moves_lose_no_write() {
    let lively = Cell::new(0);
    for_seeds("simulated_moves", 1000, |seed| {
        let mut rng = SeededRng::new(seed);
        let mut cluster = MovingCluster {
            revisions: vec![KeyState::default()],
            ..MovingCluster::default()
        };
        let mut nodes = ["a", "b", "c"].map(|name| MovingNode::start(name.to_owned(), None, 0));
        for _ in 0..1000 {
            if rng.percent(4) {
                cluster.operate(&mut rng);
            }
            nodes[rng.below(3) as usize].act(&mut cluster, &mut rng);
        }
        lively.set(lively.get() + u32::from(cluster.key().group > 1 && cluster.writes > 1));
    });
    assert!(
        lively.get() > sweep_size(500) || std::env::var("WEIR_SEED").is_ok(),
        "{lively:?}"
    );
}
