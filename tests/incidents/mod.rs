//! What clients get while backends fail: whole workers and the health tracker on virtual time.
//!
//! These tests need both planes, so they live outside of `src`. They are compiled with the tests of
//! `weir-proxy`, whose simulated network they use: `cargo test -p weir-proxy incidents::`.
//! All of them count what their clients have received, and compare weir's reports with that.
//!
//! | module | content |
//! |---|---|
//! | [`table`] | every pair of failure, extent, choice, traffic and clients |
//! | [`no_harm`] | generated traffic without failures, which the protections must leave alone |
//! | [`ejections`] | single situations in which a backend must lose its traffic, or must not |
//! | [`sessions`] | sticky clients with limits, retries and hostile neighbours |
//! | [`overload`] | floods, costly URLs and clients that leave, under fixed and adaptive limits |
//! | [`failover`] | one backend at a time, and tiers of backups |

mod clients;
mod ejections;
mod failover;
mod no_harm;
mod node;
mod overload;
mod servers;
mod sessions;
mod table;

/// Times are in microseconds since the world began.
const MILLI: u64 = 1000;
const SECOND: u64 = 1_000_000;
