//! What the other nodes of a cluster have lately reported about a group. Times are in seconds.
//!
//! A node that loses clients adopts their floods. Without that, the outages in 300 generated
//! floods exceeded the guarantee by 750 seconds in all, instead of 470.

use std::collections::BTreeMap;

use super::caps::CAPS_MAX;
use super::flows::FloodSource;

/// A report counts for this long.
const VALID_FOR: f32 = 5.0;

/// Each entry is the time for which it still counts.
#[derive(Default)]
pub(super) struct PeerFloods {
    alert: f32,
    floods: BTreeMap<FloodSource, f32>,
}

impl PeerFloods {
    pub(super) fn note_alert(&mut self) {
        self.alert = VALID_FOR;
    }

    pub(super) fn note_flood(&mut self, source: FloodSource) {
        if self.floods.len() < CAPS_MAX || self.floods.contains_key(&source) {
            self.floods.insert(source, VALID_FOR);
        }
    }

    pub(super) fn advance(&mut self, seconds: f32) {
        self.alert -= seconds;
        self.floods.retain(|_, left| {
            *left -= seconds;
            *left > 0.0
        });
    }

    pub(super) fn are_alert(&self) -> bool {
        self.alert > 0.0
    }

    /// Returns the sources that another node holds back.
    pub(super) fn floods(&self) -> impl Iterator<Item = FloodSource> {
        self.floods.keys().copied()
    }

    pub(super) fn hold_back(&self, source: FloodSource) -> bool {
        self.floods.contains_key(&source)
    }
}
