//! What the other nodes of a cluster have lately reported about a group. Times are in seconds.
//!
//! A node that loses clients adopts their floods. Without that, the outages in 300 generated
//! floods exceeded the guarantee by 750 seconds in all, instead of 470.

use std::collections::BTreeMap;

use weir_base::key_load::{FloodAlert, FloodVerdict};

use super::caps::CAPS_MAX;
use super::flows::FloodSource;

/// A report counts for this long, and one about an isolation for the second time.
const VALID_FOR: f32 = 5.0;
const ISOLATION_VALID_FOR: f32 = 2.0;

/// Each entry is the time for which it still counts.
#[derive(Default)]
pub(super) struct PeerFloods {
    alert: f32,
    draining: f32,
    floods: BTreeMap<FloodSource, f32>,
    victims: BTreeMap<FloodSource, f32>,
}

impl PeerFloods {
    pub(super) fn note_alert(&mut self, alert: FloodAlert) {
        if alert != FloodAlert::None {
            self.alert = VALID_FOR;
        }
        if matches!(alert, FloodAlert::Isolation | FloodAlert::Draining) {
            self.draining = ISOLATION_VALID_FOR;
        }
    }

    pub(super) fn note_verdict(&mut self, source: FloodSource, verdict: FloodVerdict) {
        let (sources, time) = match verdict {
            FloodVerdict::Flood => (&mut self.floods, VALID_FOR),
            FloodVerdict::Victim => (&mut self.victims, ISOLATION_VALID_FOR),
        };
        if sources.len() < CAPS_MAX || sources.contains_key(&source) {
            sources.insert(source, time);
        }
    }

    pub(super) fn advance(&mut self, seconds: f32) {
        self.alert -= seconds;
        self.draining -= seconds;
        for sources in [&mut self.floods, &mut self.victims] {
            sources.retain(|_, left| {
                *left -= seconds;
                *left > 0.0
            });
        }
    }

    pub(super) fn are_alert(&self) -> bool {
        self.alert > 0.0
    }

    /// Reports whether another node has yet to see if an isolation helps.
    pub(super) fn are_draining(&self) -> bool {
        self.draining > 0.0
    }

    /// Returns the sources that another node holds back.
    pub(super) fn floods(&self) -> impl Iterator<Item = FloodSource> {
        self.floods.keys().copied()
    }

    pub(super) fn hold_back(&self, source: FloodSource) -> bool {
        self.floods.contains_key(&source)
    }

    pub(super) fn have_cleared(&self, source: FloodSource) -> bool {
        self.victims.contains_key(&source)
    }
}
