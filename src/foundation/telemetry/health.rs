//! The control thread's counters for the health of backends.
//!
//! All label values are listed here, so that every metric is exposed from the start, with 0, and
//! rates include its first increase.

use crate::counter::Counter;

/// Counters for a fixed list of label values.
#[derive(Debug)]
pub struct LabelledCounters<const N: usize> {
    words: &'static [&'static str; N],
    counts: [Counter; N],
}

impl<const N: usize> LabelledCounters<N> {
    pub(super) fn new(words: &'static [&'static str; N]) -> Self {
        LabelledCounters {
            words,
            counts: std::array::from_fn(|_| Counter::default()),
        }
    }

    /// Adds one to the counter of the label value `word`, which must be in the list. Calls
    /// must not overlap.
    pub fn inc(&self, word: &str) {
        let at = self.words.iter().position(|known| *known == word);
        debug_assert!(at.is_some(), "{word} must be in the list");
        if let Some(at) = at {
            self.counts[at].inc();
        }
    }

    /// Returns every label value with its count.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.counts.iter().map(Counter::read);
        self.words.iter().copied().zip(counts)
    }
}

#[derive(Debug)]
pub struct HealthStats {
    /// Agent queries by result.
    pub agents: LabelledCounters<3>,
    /// Active checks by result.
    pub checks: LabelledCounters<2>,
    /// Load probes by result.
    pub load_probes: LabelledCounters<3>,
    /// Scrapes of backend metrics by result.
    pub scrapes: LabelledCounters<2>,
    /// State changes of group circuit breakers, by new state.
    pub breakers: LabelledCounters<3>,
    /// Heartbeats accepted, by whether the load they report was believed.
    pub heartbeats: LabelledCounters<2>,
    /// Heartbeats rejected, by reason.
    pub rejected: LabelledCounters<10>,
    /// Status changes of backends, by the source that caused them.
    pub transitions: LabelledCounters<7>,
}

impl Default for HealthStats {
    fn default() -> Self {
        HealthStats {
            agents: LabelledCounters::new(&["ok", "not_understood", "unreachable"]),
            checks: LabelledCounters::new(&["failed", "passed"]),
            scrapes: LabelledCounters::new(&["read", "unreachable"]),
            load_probes: LabelledCounters::new(&["ok", "not_understood", "unreachable"]),
            breakers: LabelledCounters::new(&["closed", "half_open", "open"]),
            heartbeats: LabelledCounters::new(&["full", "without_load"]),
            rejected: LabelledCounters::new(&[
                "contradictory",
                "future",
                "impossible",
                "malformed",
                "misdirected",
                "out_of_order",
                "replayed",
                "stale",
                "unauthorized",
                "unknown",
            ]),
            transitions: LabelledCounters::new(&[
                "agent",
                "check",
                "ejection",
                "heartbeat",
                "node",
                "operator",
                "verdict",
            ]),
        }
    }
}

/// Ejections of the backends of one group.
#[derive(Debug)]
pub struct EjectionStats {
    pub by_cause: LabelledCounters<5>,
}

impl Default for EjectionStats {
    fn default() -> Self {
        EjectionStats {
            by_cause: LabelledCounters::new(&[
                "consecutive_5xx",
                "consecutive_broken_responses",
                "consecutive_connect_failures",
                "consecutive_no_response",
                "consecutive_stalled_responses",
            ]),
        }
    }
}

impl HealthStats {
    /// Counts an accepted heartbeat; `discounted` means that the load it reports was not believed.
    pub fn count_heartbeat(&self, discounted: bool) {
        let word = if discounted { "without_load" } else { "full" };
        self.heartbeats.inc(word);
    }
}
