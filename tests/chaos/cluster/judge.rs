//! Checks the responses that clients received against the expected content of each epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::connection::Transport;
use crate::load::Seen;
use crate::model::History;

/// The result of the check.
#[derive(Debug, Default)]
pub struct Verdict {
    pub responses: u64,
    pub served: BTreeMap<Transport, u64>,
    pub epochs: usize,
    pub excused: u64,
    /// Responses that contradict the epoch they carry, or have the wrong content.
    pub wrong: Vec<String>,
    pub lost: BTreeMap<String, u64>,
    pub went_back: BTreeMap<String, u64>,
}

impl Verdict {
    /// Checks the responses of all clients.
    pub fn of(seen: Vec<Seen>, history: &History) -> Verdict {
        let mut verdict = Verdict::default();
        let mut epochs = BTreeSet::new();
        for seen in seen {
            for ((epoch, tenant, backend), count) in seen.responses {
                verdict.responses += count;
                epochs.insert(epoch);
                if !history.allows(epoch, tenant, &backend) {
                    let told = format!("{count} x epoch {epoch}, tenant {tenant}: {backend}");
                    verdict.wrong.push(told);
                }
            }
            verdict.excused += seen.excused;
            verdict.wrong.extend(seen.wrong);
            for (transport, count) in seen.served {
                *verdict.served.entry(transport).or_default() += count;
            }
            for (why, count) in seen.lost {
                *verdict.lost.entry(why).or_default() += count;
            }
            verdict.went_back.extend(seen.went_back);
        }
        verdict.epochs = epochs.len();
        verdict
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "responses: {:?}, of {} epochs",
            self.served, self.epochs
        )?;
        writeln!(out, "wrong responses: {}", self.wrong.len())?;
        writeln!(
            out,
            "older epochs: {}",
            self.went_back.values().sum::<u64>()
        )?;
        write!(
            out,
            "lost requests: {}, and {} at a node that was killed, stopped or paused",
            self.lost.values().sum::<u64>(),
            self.excused
        )
    }
}

#[test]
fn a_response_that_contradicts_its_epoch_is_found() {
    use crate::model::World;
    let history = History::new(3, World::first());
    let saw = |epoch, tenant, backend: &str| {
        let mut seen = Seen::default();
        seen.responses
            .insert((epoch, tenant, backend.to_owned()), 2);
        Verdict::of(vec![seen], &history)
    };
    // The first tenant belongs to the first group, which has the first three backends.
    assert!(saw(3, 0, "backend-2").wrong.is_empty());
    assert_eq!(saw(9, 0, "backend-2").responses, 2);
    for (epoch, tenant, backend) in [
        (3, 1, "backend-2"),
        (3, 0, "backend-3"),
        (2, 0, "backend-0"),
    ] {
        let verdict = saw(epoch, tenant, backend);
        assert_eq!(verdict.wrong.len(), 1, "{verdict:?}");
    }
}
