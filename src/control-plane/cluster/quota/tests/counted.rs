//! The requests that one node has in flight to a backend, counted for simulations, here and in
//! `control`.

use super::{LimitedSlots, Moment};

#[derive(Default)]
pub(crate) struct SimulatedSlots {
    pub(crate) limit: u32,
    /// When each request ends, on the simulated clock.
    pub(crate) under_way: Vec<Moment>,
    /// Requests that found no slot since the simulation last reset this.
    pub(crate) waiting: u32,
    pub(crate) is_rest_used: bool,
}

impl SimulatedSlots {
    /// Begins a request if there is a slot; returns whether there was.
    pub(crate) fn begin(&mut self, end: Moment) -> bool {
        let has_slot = (self.under_way.len() as u32) < self.limit;
        if has_slot {
            self.under_way.push(end);
        } else {
            self.waiting += 1;
        }
        has_slot
    }
}

impl LimitedSlots for SimulatedSlots {
    fn taken(&self, _: u64) -> u32 {
        self.under_way.len() as u32
    }

    fn needed(&mut self, key: u64) -> u32 {
        self.taken(key) + self.waiting
    }

    fn set(&mut self, _: u64, limit: u32) {
        self.limit = limit;
    }

    fn set_rest_used(&mut self, _: u64, is_rest_used: bool) {
        self.is_rest_used = is_rest_used;
    }
}
