//! Zones: where requests arrive, and the reports by which nodes divide them.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_balance::backends::policy::ZoneId;
use weir_health::tracker::TICK;

use super::World;

impl World<'_> {
    /// Returns the node to which a client sends its request.
    pub(super) fn draw_node(&mut self) -> usize {
        let skew = self.entrant.nodes.skew;
        if skew > 0.0 && self.places.share() < skew {
            return 0;
        }
        self.places.below(self.up.len())
    }

    /// Lets the nodes exchange their numbers of requests, in one tick of each second.
    pub(super) fn divide_among_zones(&mut self) {
        let tick = TICK.as_secs_f64();
        if !self.balancers[0].group().policy().has_zones() || (self.now + tick / 2.0).fract() > tick
        {
            return;
        }
        let zones = (0..self.entrant.nodes.zones)
            .map(|zone| ZoneId::new(&zone.to_string()))
            .cycle();
        let mut requests = BTreeMap::new();
        for (balancer, zone) in self.balancers.iter_mut().zip(zones.clone()) {
            let table = balancer.table();
            balancer
                .recent
                .update(&table.groups[0], Duration::from_secs(1));
            *requests.entry(zone).or_default() += u64::from(balancer.recent.count());
        }
        for (balancer, zone) in self.balancers.iter().zip(zones) {
            balancer.group().zones().divide(zone, &requests);
        }
    }
}
