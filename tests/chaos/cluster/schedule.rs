//! A random schedule of faults. Each round disturbs nodes and, at the same time, etcd or the
//! network, and then reverts everything. Each kind occurs once per pass, and the order is
//! reshuffled after each pass. A short schedule therefore covers every kind, and a long one many
//! combinations.

use std::time::Duration;

use crate::support::bulk::Dice;

/// A fault of one node; [`Round::numbers`] selects the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ToNode {
    /// The wall clock jumps an hour ahead, and then back.
    ClockAhead,
    /// The wall clock jumps back a day, and then the node is killed and restarted.
    ClockBack,
    /// The process gets SIGTERM and is restarted at the end of the round.
    End,
    /// The process is killed (kill -9) and restarted at the end of the round.
    Kill,
    /// The process is killed (kill -9) and restarted at once, whatever else has failed.
    KillAndStart,
    /// The process is killed (kill -9) as soon as a client sees a newer epoch, and restarted at
    /// once without access to etcd.
    KillAtChange,
    /// The process is paused (SIGSTOP) until the end of the round.
    Pause,
    /// A new process takes over. Unlike the other faults, this must cost no request.
    Upgrade,
}

/// A fault of an etcd member or of the network; [`Round::numbers`] selects the machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Between {
    /// Traffic from a node to etcd is dropped.
    Asks,
    /// Traffic from etcd to a node is dropped: requests arrive, but responses are lost.
    Responses,
    /// Traffic between the etcd leader and the other members is dropped; nodes still reach the
    /// leader.
    CutLeader,
    /// Traffic between two nodes is dropped.
    CutNodes,
    /// Traffic from one node to another is dropped, but not the reverse.
    CutOneWay,
    /// All traffic between a node and the others, including etcd, is dropped.
    CutOff,
    /// The etcd leader is killed (kill -9).
    KillLeader,
    /// One etcd member is killed (kill -9).
    KillMember,
    /// Two of the three etcd members are killed (kill -9).
    KillMost,
    /// The etcd leader is paused (SIGSTOP).
    PauseLeader,
    /// One etcd member is paused (SIGSTOP).
    PauseMember,
    /// etcd is restored from a backup that lacks the changes of the round, and then an operator
    /// restores what the nodes serve.
    OldBackup,
}

const TO_NODES: [ToNode; 8] = [
    ToNode::ClockAhead,
    ToNode::ClockBack,
    ToNode::End,
    ToNode::Kill,
    ToNode::KillAndStart,
    ToNode::KillAtChange,
    ToNode::Pause,
    ToNode::Upgrade,
];

const BETWEEN: [Between; 12] = [
    Between::Asks,
    Between::Responses,
    Between::CutLeader,
    Between::CutNodes,
    Between::CutOneWay,
    Between::CutOff,
    Between::KillLeader,
    Between::KillMember,
    Between::KillMost,
    Between::PauseLeader,
    Between::PauseMember,
    Between::OldBackup,
];

/// The number of rounds that covers every kind.
pub const ROUNDS: usize = BETWEEN.len();

/// A round of faults. Times are relative to its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Round {
    pub to_node: (ToNode, Duration),
    pub between: (Between, Duration),
    /// Time at which all faults are reverted.
    pub lasts: Duration,
    /// Random numbers that select, in this order: the node of `to_node`, the node of `between`, the
    /// etcd member, and the second node of `between`.
    pub numbers: [usize; 4],
}

/// An endless sequence of rounds.
pub struct Schedule {
    dice: Dice,
    to_nodes: Vec<ToNode>,
    between: Vec<Between>,
}

impl Schedule {
    /// Creates a schedule; the same seed gives the same one.
    pub fn new(seed: u64) -> Schedule {
        Schedule {
            dice: Dice::new(seed),
            to_nodes: Vec::new(),
            between: Vec::new(),
        }
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.dice.below(to - from))
    }
}

impl Iterator for Schedule {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        let to_node = draw(&mut self.dice, &mut self.to_nodes, &TO_NODES);
        let between = draw(&mut self.dice, &mut self.between, &BETWEEN);
        Some(Round {
            to_node: (to_node, self.millis(0, 1500)),
            between: (between, self.millis(0, 1500)),
            lasts: self.millis(2500, 5500),
            numbers: std::array::from_fn(|_| self.dice.roll() as usize >> 8),
        })
    }
}

/// Draws the next item of a deck, refilling and shuffling it when empty.
fn draw<T: Copy>(dice: &mut Dice, deck: &mut Vec<T>, all: &[T]) -> T {
    if deck.is_empty() {
        deck.extend_from_slice(all);
        for last in (1..deck.len()).rev() {
            deck.swap(last, dice.below(last as u64 + 1) as usize);
        }
    }
    deck.pop().expect("it was filled")
}

#[test]
fn same_seed_gives_same_schedule_and_one_pass_covers_every_fault() {
    let rounds = |seed| Schedule::new(seed).take(ROUNDS).collect::<Vec<_>>();
    assert_eq!(rounds(7), rounds(7));
    assert_ne!(rounds(7), rounds(8));
    for seed in 0..20 {
        let rounds = rounds(seed);
        for what in BETWEEN {
            assert!(
                rounds.iter().any(|round| round.between.0 == what),
                "{what:?}"
            );
        }
        for what in TO_NODES {
            assert!(
                rounds.iter().any(|round| round.to_node.0 == what),
                "{what:?}"
            );
        }
    }
}
