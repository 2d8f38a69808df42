//! SplitMix64, for numbers that must look random but need not be secret.

/// The step between the values of a sequence: odd, and 2^64 divided by the golden ratio.
pub const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// Scrambles a number, so that each of its bits affects every bit of the result. Different numbers
/// give different results. Nodes compare some of these, so they must never change.
#[inline]
#[must_use]
pub fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
