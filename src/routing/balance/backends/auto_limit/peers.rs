//! What the other nodes of a cluster report about their limits for a group.
//!
//! The queue of a backend belongs to all nodes. If only some of them hold requests back, the others
//! keep it full, and it looks like a slow backend. So they must begin and end together.
//!
//! A report is never enough to start a limit, because the path of another node may be what is slow.
//! Windows are not shared: small ones grow by a larger share, so they even out.
//!
//! These rules apply only in a cluster. Each was measured on the code of the day when it was added,
//! in generated floods through ten nodes. A run fails if the other clients get under half for more
//! than 20 seconds. Points and percentages are those of their requests that were served.
//!
//! | rule | without it |
//! |---|---|
//! | probes back off (on one node too) | 66 percentage points fewer are served |
//! | the first response behind the backlog corrects the delay (likewise) | 40 points fewer |
//! | nodes join, and stay | 20 points fewer |
//! | they pause the cause of a delay | 7 points fewer |
//! | they blame each other, and keep their base | 11 points fewer |
//! | for 30 responses, and not only for 20 seconds | 10 of 147 runs fail instead of 4 |
//! | and while any node has quick responses | one node after another takes the queue for normal |
//! | they share their delays | the limit starts later, and 10 of 147 fail instead of 4 |
//! | pauses begin during the drain | 1 point fewer |
//! | the usual times stay as they are | 8 of 55 fail instead of 4 |
//! | no window grows during a delay | 4 of 55 fail instead of 2 |
//! | only the quickest class shows a delay | polls keep honest slow URLs paused for minutes |
//! | all that only while the windows are small | a slowdown of 300 ms keeps three nodes limited |
//! | a class joins a drain when a client leaves | a flood that leaves at once can outlast it |
//! | probes are rarer the more nodes there are | with four workers, 8 of 40 fail instead of 5 |
//! | a pause outlasts the delay | a flood of 500 ms leaves 69 % instead of 79 |
//! | only a reliable class shows a delay | polls keep the pages paused: 45 % instead of 90 |
//! | and not one that has become slow by itself | the pages are paused for it: 62 % instead of 82 |
//! | long delays are blamed for longer | 4 of 24 of the hardest runs fail instead of 1 |
//! | abandoned requests are awaited during a delay | 2 of 60 of those fail instead of none |
//! | abandoned requests are awaited early (on one node too) | 4 of 12 of the hardest runs fail |
//! | nodes leave a drain together | 12 of 30 of the hardest runs fail instead of 7 |
//! | they add up their requests | they blame different URLs, and 2 of 160 never recover |
//! | a node that is used to a delay does not deny it | a slowdown leaves 40 % for a minute |
//! | similar clients share their pauses | five addresses leave 51 % instead of 71 |
//! | a cause is stopped during a delay | its requests keep the delay until it counts as normal |
//! | a long delay counts from its own start | one that follows a short delay refutes the limit |
//! | nodes join without a history | quiet ones keep the backends full for minutes |
//! | the first node counts those that join it | it pauses no cause, and 2 of 400 never recover |
//! | a refutation spreads | the nodes restart each other: 40 to 60 % for minutes |
//!
//! Rejected: blaming other nodes before the proof, which held requests back for longer when a
//! database slowed down; and keeping the limit while any cap exists, after which it did not end.

use std::time::Duration;

use super::active::DRAIN_MAX;

/// The time between two reports of a node.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Two reports in a row may be lost.
const VALID_FOR: Duration = Duration::from_millis(3500);

/// More nodes are not counted, so that probes stay well within the time of a drain.
pub(super) const NODES_MAX: u32 = 10;

/// What a node reports to the others about a group, once a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitReport {
    /// Its latest response was late by this much. Each of many nodes gets too few responses to see
    /// in time that the delay grows.
    Delay(Duration),
    Need(LimitNeed),
    /// It has just ended a proved limit, because the backends have become slower.
    Refutation,
}

/// A node needs the limit of a group, by its own evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitNeed {
    /// True if the limit has made its responses quick, and they still are.
    pub is_proved: bool,
    /// The usual time of its quickest URL, if that has just had a response in about this time.
    /// Without it, a node that sees none for a while would take the queue for normal.
    pub undelayed: Option<Duration>,
    /// How long its clients waited before they gave up.
    pub patience: Duration,
}

#[derive(Default)]
pub(super) struct PeerLimits {
    /// The patience in the latest need, and until when that need counts.
    latest: Option<(Duration, Duration)>,
    /// Until when the latest proof counts.
    proof_end: Duration,
    /// The latest second in which needs have arrived, their number, and that of the second before.
    second: u64,
    needs: [u32; 2],
    /// Until when another node counts as limited, because it has reported its requests.
    follower_end: Duration,
    /// Until when only a proof counts.
    doubt_end: Duration,
    /// When this node has refuted a proved limit, unless it has started another since.
    refuted: Option<Duration>,
}

impl PeerLimits {
    pub(super) fn receive(&mut self, need: LimitNeed, now: Duration) {
        // The proof of the others is from the time before the backends became slower.
        if self.refuted.is_some() && now < self.doubt_end {
            return;
        }
        if now.as_secs() > self.second {
            let is_next = now.as_secs() == self.second + 1;
            self.needs = [0, if is_next { self.needs[0] } else { 0 }];
            self.second = now.as_secs();
        }
        self.needs[0] += 1;
        if need.is_proved {
            self.proof_end = now + VALID_FOR;
        }
        if need.is_proved || now >= self.doubt_end {
            self.latest = Some((need.patience, now + VALID_FOR));
        }
    }

    /// Returns the need of the other nodes. It is proved if one of them has the proof.
    pub(super) fn need(&self, now: Duration) -> Option<LimitNeed> {
        let (patience, end) = self.latest?;
        (now < end).then_some(LimitNeed {
            is_proved: now < self.proof_end,
            undelayed: None,
            patience,
        })
    }

    /// Returns about how many other nodes need the limit. Each reports that once a second.
    pub(super) fn count(&self, now: Duration) -> u32 {
        let [current, previous] = self.needs;
        self.need(now)
            .map_or(0, |_| current.max(previous).min(NODES_MAX - 1))
    }

    /// Records that the limit is active on another node, which may only have joined this one.
    pub(super) fn note_follower(&mut self, now: Duration) {
        self.follower_end = now + VALID_FOR;
    }

    pub(super) fn has_follower(&self, now: Duration) -> bool {
        now < self.follower_end
    }

    /// Records that this node has refuted the limit. The others may take longer for that, and must
    /// not start it again meanwhile.
    pub(super) fn note_refutation(&mut self, was_proved: bool, now: Duration) {
        *self = PeerLimits {
            doubt_end: now + DRAIN_MAX,
            refuted: was_proved.then_some(now),
            ..PeerLimits::default()
        };
    }

    /// Records that this node has started a limit, so that it listens to the others again.
    pub(super) fn note_start(&mut self) {
        self.refuted = None;
    }

    /// Returns the report of a recent refutation.
    pub(super) fn refutation(&self, now: Duration) -> Option<LimitReport> {
        let is_recent = self.refuted.is_some_and(|time| now < time + VALID_FOR);
        is_recent.then_some(LimitReport::Refutation)
    }
}
