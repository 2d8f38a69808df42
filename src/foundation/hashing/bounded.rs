//! Consistent hashing with bounded loads: no member gets more than its share times a factor.
//!
//! A key goes to the first of its candidates that is below its capacity. So the factor limits how
//! unequal loads can be, and a key with too many requests spreads over several members, always the
//! same ones. The capacities add up to more than the total load, so normally some member is below
//! its own. But the counters of several workers are read one after the other, so the total may be
//! wrong and all members may seem full. Then the first candidate gets the key: the bound only
//! spreads load. Requests are rejected only by hard limits, in the caller's filter.
//!
//! With few requests in flight, chance alone exceeds a member's share all the time, although no
//! member is busy. So a member below a floor keeps its keys.
//!
//! See Mirrokni, Thorup and Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2018.

/// The default floor.
pub const FLOOR: u32 = 8;

/// The least percentage at which the members can hold the whole load.
pub const PERCENT_MIN: u32 = 100;

/// Returns the largest load a member may have, including the request to be placed: `percent` of its
/// share of `load_total + 1`, rounded up. Percentages below [`PERCENT_MIN`] are raised to it. A
/// member of weight 0 has no capacity.
#[must_use]
pub fn capacity(load_total: u64, weight: u32, weight_total: u64, percent: u32) -> u64 {
    if weight == 0 || weight_total == 0 {
        return 0;
    }
    let percent = u128::from(percent.max(PERCENT_MIN));
    // This cannot overflow: the first two factors are less than 2^32, and the third is at most
    // 2^64.
    let share = percent * u128::from(weight) * (u128::from(load_total) + 1);
    let whole = u128::from(weight_total) * 100;
    u64::try_from(share.div_ceil(whole)).unwrap_or(u64::MAX)
}

/// A bound on the loads of the members a key may go to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadBound {
    pub load_total: u64,
    pub weight_total: u64,
    /// The largest load of a member, in percent of its share.
    pub percent: u32,
    /// A member with less load than this is never skipped.
    pub floor: u32,
}

impl LoadBound {
    /// Returns whether a member of `weight` with `load` can take one more request.
    #[inline]
    #[must_use]
    pub fn admits(&self, load: u64, weight: u32) -> bool {
        weight > 0 && load < u64::from(self.floor)
            || load < capacity(self.load_total, weight, self.weight_total, self.percent)
    }
}

/// Returns the first of `candidates` that is below its capacity, else the first of all; `None`
/// without candidates. `load_of` returns the load and the weight of a member.
pub fn pick(
    candidates: impl Iterator<Item = u32>,
    bound: &LoadBound,
    load_of: impl Fn(u32) -> (u64, u32),
) -> Option<u32> {
    let mut first = None;
    for candidate in candidates {
        let (load, weight) = load_of(candidate);
        if bound.admits(load, weight) {
            return Some(candidate);
        }
        first = first.or(Some(candidate));
    }
    first
}
