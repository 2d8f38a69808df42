//! The seeded hash that all placements use.
//!
//! XXH3 with 64 bits and a seed: published, the same on every architecture, toolchain and build,
//! and pinned by vectors that a second implementation computed (`tests/key.rs`). The seed belongs
//! to the cluster; without one a client could compute keys that all meet on one backend. Rejected:
//! the hasher of the standard library, which may change with any release.
//!
//! Each level of a decision needs a seed of its own, such as `hash_key(seed, b"group/app")`: if
//! maglev chose a group and then a backend by the same hash, only some rows of the second table
//! would ever be used, and some backends would get nothing.

/// Returns the hash of `bytes` under `seed`.
#[inline]
#[must_use]
pub fn hash_key(seed: u64, bytes: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(bytes, seed)
}

/// Scales `hash` to a number below `places`, in proportion; 0 if `places` is 0.
#[inline]
pub(super) const fn scale(hash: u64, places: u32) -> u32 {
    ((hash as u128 * places as u128) >> 64) as u32
}
