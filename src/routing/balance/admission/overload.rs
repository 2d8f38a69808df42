//! Overload protection: how close the node is to its limits, and its actions.
//!
//! Every worker looks at the same few readings (client connections, descriptors, memory, time lost
//! waiting for memory), each against its limit, and the highest pressure decides. As it rises,
//! three actions begin one after the other: connections are closed after their response, idle
//! connections are closed, new connections are rejected. An action ends some percent below its
//! threshold, so that it does not flap. Each worker decides for itself and sheds its own part, so
//! nothing is shared or locked.
//!
//! Models: Envoy's overload manager (resource monitors, actions by threshold), HAProxy's `maxconn`
//! with its reserve, sozu's `max_connections` with its hysteresis. Does no I/O: readings are passed
//! in.

use strum::VariantArray;
use weir_config::{Overload, RejectWith};
pub use weir_telemetry::overload::{OverloadAction, Resource};

/// Current resource usage, over all workers. A limit of zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceReading {
    pub connections: u64,
    pub descriptors: u64,
    /// The limit on open descriptors.
    pub descriptors_max: u64,
    /// Memory of the process in bytes.
    pub memory: u64,
    /// Memory of the cgroup that cannot be reclaimed, and its limit, in bytes.
    pub cgroup: (u64, u64),
    /// The part of the last ten seconds in which a task waited for memory, in thousandths.
    pub stall: u32,
}

/// The usage of each resource in thousandths of its limit; may exceed 1000.
pub type ResourcePressures = [u32; Resource::VARIANTS.len()];

impl ResourceReading {
    /// Returns the usage of each resource in thousandths of its limit.
    #[must_use]
    pub fn pressures(&self, limits: &Overload) -> ResourcePressures {
        let connections_max = limits.connections_max.map_or(0, u64::from);
        let own = part(self.memory, limits.memory_max.map_or(0, |bytes| bytes.0));
        let cgroup = part(self.cgroup.0, self.cgroup.1);
        let memory_pressure_max = limits.memory_pressure_max.map_or(0, thousandths);
        [
            part(self.connections, connections_max),
            part(self.descriptors, self.descriptors_max),
            own.max(cgroup),
            part(u64::from(self.stall), u64::from(memory_pressure_max)),
        ]
    }

    /// Returns how many more connections (or descriptors, if they run out first) fit before new
    /// connections are treated worse than `current`, their current treatment.
    #[must_use]
    pub fn room(&self, limits: &Overload, current: Admission) -> u64 {
        let worse = match current {
            Admission::Admitted => threshold(limits, OverloadAction::Reject),
            Admission::Responded => beyond(limits),
            Admission::Reset => None,
        };
        let Some(worse) = worse else {
            return u64::MAX;
        };
        self.over_counted(limits, |used, most| below(most, worse).saturating_sub(used))
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns how many more sockets of `bytes` each fit before the first action begins.
    #[must_use]
    pub fn spare_sockets(&self, limits: &Overload, bytes: u64) -> u64 {
        let first = thousandths(limits.first_action_at());
        let memory_max = limits.memory_max.map_or(0, |bytes| bytes.0);
        let resources = [
            (self.descriptors, self.descriptors_max, 1),
            (self.memory, memory_max, bytes),
            (self.cgroup.0, self.cgroup.1, bytes),
        ];
        let limited = resources.into_iter().filter(|(_, most, _)| *most > 0);
        let spare =
            limited.map(|(used, most, each)| below(most, first).saturating_sub(used) / each);
        spare.min().unwrap_or(u64::MAX)
    }

    /// Returns how many connections must be closed before weir can stop closing idle ones. If
    /// memory is short the number is unknown, because it depends on how much each connection frees.
    #[must_use]
    pub fn excess(&self, limits: &Overload) -> Excess {
        let Some(close) = threshold(limits, OverloadAction::CloseIdle) else {
            return Excess::Nothing;
        };
        let end = close.saturating_sub(thousandths(limits.hysteresis));
        let counted = self
            .over_counted(limits, |used, most| used.saturating_sub(below(most, end)))
            .max()
            .unwrap_or(0);
        let [_, _, memory, stall] = self.pressures(limits);
        match counted {
            0 if memory.max(stall) > end => Excess::Unknown,
            0 => Excess::Nothing,
            counted => Excess::Connections(counted),
        }
    }

    /// Returns how many connections or descriptors must be freed so that `wanted` further ones fit
    /// below `reject_at`.
    #[must_use]
    pub fn missing_for(&self, wanted: u64, limits: &Overload) -> u64 {
        let reject = threshold(limits, OverloadAction::Reject).unwrap_or(1000);
        self.over_counted(limits, |used, most| {
            (used + wanted).saturating_sub(below(most, reject))
        })
        .max()
        .unwrap_or(0)
    }

    /// Returns whether connections or descriptors are closer to their limit; `None` if both are
    /// far from it, if `close_idle_at` is off, or if a lack of memory rejects clients anyway.
    #[must_use]
    pub fn scarce_sockets(&self, limits: &Overload) -> Option<Resource> {
        let close = threshold(limits, OverloadAction::CloseIdle)?;
        let reject = threshold(limits, OverloadAction::Reject).unwrap_or(1000);
        let from = close
            .min(reject)
            .saturating_sub(thousandths(limits.hysteresis));
        let [connections, descriptors, memory, stall] = self.pressures(limits);
        if connections.max(descriptors) <= from || memory.max(stall) >= reject {
            None
        } else if connections > descriptors {
            Some(Resource::Connections)
        } else {
            Some(Resource::Descriptors)
        }
    }

    /// Returns `of(used, most)` for each resource that is counted in connections and has a limit.
    fn over_counted(
        &self,
        limits: &Overload,
        of: impl Fn(u64, u64) -> u64,
    ) -> impl Iterator<Item = u64> {
        let connections_max = limits.connections_max.map_or(0, u64::from);
        let counted = [
            (self.connections, connections_max),
            (self.descriptors, self.descriptors_max),
        ];
        let limited = counted.into_iter().filter(|(_, most)| *most > 0);
        limited.map(move |(used, most)| of(used, most))
    }
}

/// Returns the usage at which an action begins, in thousandths.
fn threshold(limits: &Overload, action: OverloadAction) -> Option<u32> {
    let percent = match action {
        OverloadAction::DisableKeepalive => limits.disable_keepalive_at,
        OverloadAction::CloseIdle => limits.close_idle_at,
        OverloadAction::Reject => limits.reject_at,
    };
    percent.map(thousandths)
}

/// Returns the usage at which all new connections are reset: half-way between the threshold of
/// [`OverloadAction::Reject`] and the limit.
fn beyond(limits: &Overload) -> Option<u32> {
    threshold(limits, OverloadAction::Reject).map(|reject| (reject + 1000) / 2)
}

fn thousandths(percent: u32) -> u32 {
    percent * 10
}

fn part(used: u64, most: u64) -> u32 {
    if most == 0 {
        return 0;
    }
    let thousandths = u128::from(used) * 1000 / u128::from(most);
    u32::try_from(thousandths).unwrap_or(u32::MAX)
}

/// Returns this many thousandths of `most`.
fn below(most: u64, thousandths: u32) -> u64 {
    let part = u128::from(most) * u128::from(thousandths) / 1000;
    u64::try_from(part).unwrap_or(u64::MAX)
}

/// The treatment of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is accepted.
    Admitted,
    /// The first request on the connection gets a 503, if the protocol allows a response.
    Responded,
    /// It is reset.
    Reset,
}

/// The current overload state of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OverloadState {
    on: [bool; OverloadAction::VARIANTS.len()],
    beyond: bool,
    resets: bool,
}

impl OverloadState {
    /// Updates the state from new readings; returns the actions that begin.
    pub fn judge(
        &mut self,
        limits: &Overload,
        pressures: &ResourcePressures,
    ) -> [bool; OverloadAction::VARIANTS.len()] {
        let pressure = pressures.iter().copied().max().unwrap_or(0);
        let before = self.on;
        for (on, &action) in self.on.iter_mut().zip(OverloadAction::VARIANTS) {
            *on = threshold(limits, action).is_some_and(|from| {
                if *on {
                    // An action ends at the same pressure at which `ResourceReading::excess`
                    // returns nothing to close.
                    pressure > from.saturating_sub(thousandths(limits.hysteresis))
                } else {
                    pressure >= from
                }
            });
        }
        self.beyond = beyond(limits).is_some_and(|from| pressure >= from);
        self.resets = limits.reject_with == RejectWith::Reset;
        std::array::from_fn(|index| self.on[index] && !before[index])
    }

    /// Returns whether an action is active.
    #[inline]
    #[must_use]
    pub fn does(&self, action: OverloadAction) -> bool {
        self.on[action as usize]
    }

    /// Returns the treatment of new connections.
    #[inline]
    #[must_use]
    pub fn admission(&self) -> Admission {
        if !self.does(OverloadAction::Reject) {
            Admission::Admitted
        } else if self.beyond || self.resets {
            Admission::Reset
        } else {
            Admission::Responded
        }
    }
}

/// The amount by which the connections exceed the level at which closing idle ones stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excess {
    /// This number of connections, over all workers.
    Connections(u64),
    /// No excess.
    Nothing,
    /// An excess that cannot be counted in connections.
    Unknown,
}

impl Excess {
    /// Returns how many of its `own` connections a worker closes before the next reading: an equal
    /// part of the excess, or a small number if the excess is unknown.
    #[must_use]
    pub fn share(self, workers: usize, own: usize) -> usize {
        /// If the excess is unknown, a worker closes 1/`PART` of its connections before the next
        /// reading, and at least `PART`.
        const PART: usize = 32;
        let wanted = match self {
            Excess::Connections(count) => count.div_ceil(workers.max(1) as u64),
            Excess::Nothing => 0,
            Excess::Unknown => own.div_ceil(PART).max(PART) as u64,
        };
        usize::try_from(wanted).unwrap_or(usize::MAX).min(own)
    }
}

#[cfg(test)]
mod tests;
