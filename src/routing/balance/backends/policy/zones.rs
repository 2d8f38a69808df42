//! Zones: a node keeps requests in its own zone, as far as that has capacity.
//!
//! Let `c` be a zone's share of the usable weight, and `t` its share of the group's requests. A
//! node keeps `min(1, 1.1 * c / t)` of its requests, and gives the rest to the other zones in
//! proportion to their `c - t`. The control plane computes these shares once a second. A pick draws
//! a zone, and the policy chooses within it. If it finds nothing there, it chooses among all zones.
//!
//! A few picks ignore zones. Backends are judged by comparison, so a node that used only its own
//! zone could not notice that all of it is slow or failing. Both that and `t` take seconds, so
//! zones are also ignored while requests pile up at the chosen backend.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use weir_base::id::BackendIndex;
use weir_hashing::hash_key;

use super::{PickRequest, PickState, Policy, pick_among};
use crate::backends::availability::{RAMP_FULL, Results};
use crate::table::{Backend, Group};

/// Maximum number of zones in a group. The backends of further ones count as without a zone.
const ZONES_MAX: usize = 16;

/// A zone keeps its requests up to this multiple of the mean load.
const LOAD_MAX: f64 = 1.1;

/// The share of the picks that ignore zones.
const COMPARING: f64 = 0.02;

/// A zone loses capacity if it takes this many times as long as the fastest.
const SLOW_FROM: f64 = 2.5;

/// Requests that are added to those of each zone, so that a few cause no traffic between zones.
const ASSUMED_REQUESTS: f64 = 20.0;

/// Requests pile up at a backend that has this many more than twice the usual number.
const SURGE_FROM: f32 = 6.0;

/// The weight of one second in that usual number.
const USUAL_STEP: f32 = 0.05;

/// The time over which requests are counted.
const MEMORY: Duration = Duration::from_secs(10);

/// Identifies a zone on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ZoneId(pub u32);

impl ZoneId {
    #[must_use]
    pub fn new(name: &str) -> ZoneId {
        ZoneId(hash_key(0, name.as_bytes()) as u32)
    }
}

/// The recent requests of one node to a group. Older ones count less.
pub struct GroupRequestCount {
    results: Results,
    count: f64,
}

impl GroupRequestCount {
    #[must_use]
    pub fn new(group: &Group) -> GroupRequestCount {
        GroupRequestCount {
            results: group.standing().results(),
            count: 0.0,
        }
    }

    /// Adds the requests of the time that has `passed` since the last call.
    pub fn update(&mut self, group: &Group, passed: Duration) {
        let before = std::mem::replace(&mut self.results, group.standing().results());
        let new = self.results.since(before);
        self.count *= (-passed.div_duration_f64(MEMORY)).exp();
        self.count += f64::from(new.well) + f64::from(new.failed);
    }

    #[must_use]
    pub fn count(&self) -> u32 {
        self.count as u32
    }
}

/// The zones of the regular backends of a group.
pub(super) struct GroupZones {
    zones: Box<[ZonePolicy]>,
    /// The index of this node's zone; out of range if that has no backends.
    own: AtomicUsize,
}

struct ZonePolicy {
    /// `None` for the backends without a zone.
    name: Option<Box<str>>,
    policy: Policy,
    /// Its share of this node's picks, in units of 2^-32.
    share: AtomicU32,
    /// The usual requests in flight for each unit of weight, as the bits of a float. Infinite until
    /// it is known.
    usual_load: AtomicU32,
}

impl GroupZones {
    /// Creates the zones; `policy_among` builds a policy for the backends that a filter accepts.
    pub(super) fn new(
        backends: &[Backend],
        mut policy_among: impl FnMut(&dyn Fn(&Backend) -> bool) -> Policy,
    ) -> GroupZones {
        let all: BTreeSet<&str> = backends.iter().filter_map(Backend::zone).collect();
        let names: Vec<&str> = all.into_iter().take(ZONES_MAX).collect();
        let zones = names
            .iter()
            .copied()
            .map(Some)
            .chain([None])
            .map(|name| ZonePolicy {
                name: name.map(Box::from),
                policy: policy_among(&|backend| {
                    backend.zone().filter(|zone| names.contains(zone)) == name
                }),
                share: AtomicU32::new(0),
                usual_load: AtomicU32::new(f32::INFINITY.to_bits()),
            });
        GroupZones {
            zones: zones.filter(|zone| !zone.policy.ready.is_empty()).collect(),
            own: AtomicUsize::new(usize::MAX),
        }
    }

    pub(super) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.zones.iter().map(|zone| &zone.policy)
    }

    /// Draws the zone of a pick, and returns its index and its policy. Retries ignore zones,
    /// because the backends of a zone often fail together.
    pub(super) fn draw(
        &self,
        state: &mut PickState,
        ask: &PickRequest<'_>,
    ) -> Option<(usize, &Policy)> {
        if ask.tried.iter().next().is_some() {
            return None;
        }
        let mut left = (state.random() >> 32) as u32;
        for (index, zone) in self.zones.iter().enumerate() {
            match left.checked_sub(zone.share.load(Relaxed)) {
                Some(rest) => left = rest,
                None => return Some((index, &zone.policy)),
            }
        }
        None
    }

    /// Chooses a regular backend, if there is an eligible one in any zone.
    #[inline(never)]
    pub(super) fn pick(
        &self,
        group: &Group,
        state: &mut PickState,
        ask: &PickRequest<'_>,
    ) -> Option<BackendIndex> {
        let own = self.own.load(Relaxed);
        let drawn = self.draw(state, ask);
        if drawn.is_none() && own >= self.zones.len() {
            return None;
        }
        // A worker has one cursor, which keeps the turns of its own zone.
        let mut elsewhere = state.fork();
        let in_zone = drawn.and_then(|(zone, policy)| {
            let state = if zone == own { state } else { &mut elsewhere };
            let index = pick_among(group, policy, state, ask).ok()?;
            (!group.zones().avoids(index.0) && !self.zones[zone].has_surge(index.0))
                .then_some(index)
        });
        in_zone.or_else(|| pick_among(group, group.policy(), &mut elsewhere, ask).ok())
    }
}

impl ZonePolicy {
    fn id(&self) -> Option<ZoneId> {
        self.name.as_deref().map(ZoneId::new)
    }

    fn has_surge(&self, index: u32) -> bool {
        let usual = f32::from_bits(self.usual_load.load(Relaxed));
        let most = SURGE_FROM + 2.0 * usual * f32::from(self.policy.weight(index));
        self.policy.in_flight(index) as f32 > most
    }

    fn follow_load(&self) {
        let ready = self.policy.ready.iter();
        let weights: f32 = ready
            .clone()
            .map(|index| f32::from(self.policy.weight(*index)))
            .sum();
        let load = ready
            .map(|index| self.policy.in_flight(*index) as f32)
            .sum::<f32>()
            / weights;
        let usual = match f32::from_bits(self.usual_load.load(Relaxed)) {
            f32::INFINITY => load,
            before => before + (load - before) * USUAL_STEP,
        };
        self.usual_load.store(usual.to_bits(), Relaxed);
    }

    /// Returns the usable weight, and how long its backends take in comparison with the group.
    fn weight_and_pace(&self, group: &Group) -> (f64, f64) {
        let mut total = 0.0;
        let mut log_paces = 0.0;
        for &index in &self.policy.ready {
            let backend = &group.backends()[index as usize];
            if backend.is_in_rotation() && !backend.is_ejected() && !group.zones().avoids(index) {
                let ramp = f64::from(backend.standing.word().ramp()) / f64::from(RAMP_FULL);
                let weight = f64::from(backend.weight) * ramp;
                total += weight;
                log_paces += weight * f64::from(backend.load.reputation().pace()).ln();
            }
        }
        if total > 0.0 {
            (total, (log_paces / total).exp())
        } else {
            (0.0, f64::INFINITY)
        }
    }
}

/// The division of a group's requests among its zones.
#[derive(Clone, Copy)]
pub struct ZoneRouting<'a> {
    pub(crate) group: &'a Group,
}

impl<'a> ZoneRouting<'a> {
    /// Reports whether the policy would pass over a backend if it could choose among all zones.
    fn avoids(self, index: u32) -> bool {
        let reputation = self.group.policy().reputation(index);
        self.group.policy().ranks_by_load() && reputation.is_evidently_failing()
            || self.group.adaptive().is_some() && reputation.is_evidently_slow()
    }

    /// Sets the shares of the zones for a node in the zone `own`. `requests` are the recent ones of
    /// all nodes, by their zones; without any, all zones are assumed to have as many.
    pub fn divide(self, own: ZoneId, requests: &BTreeMap<ZoneId, u64>) {
        let Some(GroupZones {
            zones,
            own: own_index,
        }) = self.group.policy().zones.as_deref()
        else {
            return;
        };
        let mut traffic: BTreeMap<ZoneId, f64> = zones
            .iter()
            .filter_map(ZonePolicy::id)
            .chain([own])
            .map(|zone| (zone, ASSUMED_REQUESTS))
            .collect();
        for (zone, count) in requests {
            *traffic.entry(*zone).or_default() += *count as f64;
        }
        let all_traffic: f64 = traffic.values().sum();
        let capacities = self.capacities(zones);
        let position = zones.iter().position(|zone| zone.id() == Some(own));
        let kept = position.map_or(0.0, |at| {
            (LOAD_MAX * capacities[at] * all_traffic / traffic[&own]).min(1.0)
        });
        let spare = Vec::from_iter(zones.iter().zip(&capacities).map(|(zone, capacity)| {
            let used = zone.id().map_or(0.0, |id| traffic[&id] / all_traffic);
            (capacity - used).max(0.0)
        }));
        let all_spare = spare.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        for (at, zone) in zones.iter().enumerate() {
            let share = if position == Some(at) {
                kept
            } else {
                (1.0 - kept) * spare[at] / all_spare
            };
            let units = share * (1.0 - COMPARING) * f64::from(u32::MAX);
            zone.share.store(units as u32, Relaxed);
            zone.follow_load();
        }
        own_index.store(position.unwrap_or(usize::MAX), Relaxed);
    }

    /// Returns each zone's share of the capacity.
    fn capacities(self, zones: &[ZonePolicy]) -> Vec<f64> {
        let measured = Vec::from_iter(zones.iter().map(|zone| zone.weight_and_pace(self.group)));
        let fastest = measured
            .iter()
            .map(|(_, pace)| *pace)
            .fold(f64::INFINITY, f64::min);
        let weights = measured.iter().map(|&(weight, pace)| {
            if self.group.adaptive().is_some() && pace > SLOW_FROM * fastest {
                weight * (SLOW_FROM * fastest / pace).powi(4)
            } else {
                weight
            }
        });
        let total = weights.clone().sum::<f64>().max(f64::MIN_POSITIVE);
        weights.map(|weight| weight / total).collect()
    }

    /// Returns the zones to which this node directs requests, each with its share of them.
    pub fn shares(self) -> impl Iterator<Item = (Option<&'a str>, f64)> {
        self.group
            .policy()
            .zones
            .iter()
            .flat_map(|zones| &zones.zones)
            .map(|zone| {
                let share = f64::from(zone.share.load(Relaxed)) / f64::from(u32::MAX);
                (zone.name.as_deref(), share)
            })
            .filter(|(_, share)| *share > 0.0)
    }
}
