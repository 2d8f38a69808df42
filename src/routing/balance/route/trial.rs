//! Leads the clients on trial to the version on trial of their site.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use weir_trial::{ClientCell, LiveTrial};

/// The sites of a listener that have two versions. Those on trial come after all others, and no
/// host leads to them.
#[derive(Clone)]
pub struct ListenerTrial {
    pub state: Arc<LiveTrial>,
    /// The position of each version on trial, by that of the current one.
    pub positions: BTreeMap<u32, u32>,
}

impl ListenerTrial {
    /// Returns the site that this client gets instead of the one at `site` while the trial is open.
    #[must_use]
    pub fn site_for(&self, site: u32, client: IpAddr) -> Option<u32> {
        let on_trial = self.positions.get(&site)?;
        let cell = self.state.split.client_cell(client);
        cell.is_some_and(ClientCell::is_on_trial)
            .then_some(*on_trial)
    }
}
