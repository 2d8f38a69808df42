//! The state of a trial on one node, which its tables share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use crate::split::ClientSplit;
use crate::tally::TrialTally;

/// A trial as the workers see it. It is closed at first: clients get the change only while
/// something judges it.
pub struct LiveTrial {
    pub id: u64,
    pub split: ClientSplit,
    /// The sites that are compared, by name.
    pub sites: BTreeMap<Arc<str>, Arc<TrialTally>>,
    /// The groups that are compared, by name.
    pub groups: BTreeMap<Arc<str>, Arc<TrialTally>>,
    gate: Arc<TrialGate>,
}

#[derive(Default)]
struct TrialGate {
    is_open: AtomicBool,
    stopped_because: OnceLock<String>,
}

impl LiveTrial {
    /// Creates a trial that compares nothing yet. If `before` is the same trial, it continues.
    #[must_use]
    pub fn new(id: u64, split: ClientSplit, before: Option<&LiveTrial>) -> LiveTrial {
        let before = before.filter(|before| before.id == id);
        LiveTrial {
            id,
            split,
            sites: before.map(|trial| trial.sites.clone()).unwrap_or_default(),
            groups: before.map(|trial| trial.groups.clone()).unwrap_or_default(),
            gate: before
                .map(|trial| Arc::clone(&trial.gate))
                .unwrap_or_default(),
        }
    }

    /// Compares exactly these sites and groups. Those that were compared before keep their counts.
    #[must_use]
    pub fn comparing(mut self, sites: &[Arc<str>], groups: &[Arc<str>]) -> LiveTrial {
        for (tallies, names) in [(&mut self.sites, sites), (&mut self.groups, groups)] {
            let mut known = std::mem::take(tallies);
            for name in names {
                tallies.insert(Arc::clone(name), known.remove(name).unwrap_or_default());
            }
        }
        self
    }

    /// Returns everything that is compared, with a name such as `site shop`.
    pub fn comparisons(&self) -> impl Iterator<Item = (String, &TrialTally)> {
        let kinds = [("site", &self.sites), ("group", &self.groups)].into_iter();
        kinds.flat_map(|(kind, tallies)| {
            let named = tallies.iter();
            named.map(move |(name, tally)| (format!("{kind} {name}"), &**tally))
        })
    }

    /// Reports whether the clients on trial get the change.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.gate.is_open.load(Relaxed)
    }

    pub fn open(&self) {
        self.gate.is_open.store(true, Relaxed);
    }

    /// Switches all clients back to the previous configuration from their next request on. This
    /// needs neither the store nor a new table.
    pub fn stop(&self, reason: &str) {
        self.gate.is_open.store(false, Relaxed);
        self.gate.stopped_because.get_or_init(|| reason.to_owned());
    }

    /// Returns why the trial was stopped on this node, if it was.
    #[must_use]
    pub fn stopped_because(&self) -> Option<&str> {
        self.gate.stopped_because.get().map(String::as_str)
    }
}
