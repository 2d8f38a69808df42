//! Fault tests: ten backend processes are killed, stopped, reset, slowed down and redeployed under
//! an open-loop load, and every request is accounted for.
//!
//! `cargo test` runs every scenario at a few hundred requests per second, with limits that a busy
//! machine can meet. To run them at full scale:
//!
//! ```sh
//! WEIR_FAULT_RATE=20000 cargo test --release --test chaos_backends -- --test-threads 1 --nocapture
//! WEIR_FAULT_MINUTES=30 cargo test --release --test chaos_backends -- schedule --nocapture
//! ```
//!
//! From 5,000 requests per second on, the limits are those for production: passive detection within
//! 100 ms. `WEIR_FAULT_SEED` selects another schedule; a seed always gives the same schedule.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails by panicking, helpers of tests included"
)]
#![allow(
    unreachable_pub,
    reason = "everything in a test binary is unreachable from outside"
)]

mod backend;
mod between;
mod broken;
mod flapping;
mod fleet;
mod load;
mod one_of_ten;
mod outage;
mod relay;
mod schedule;
mod server;
/// Shared with the whole-proxy tests.
#[allow(dead_code, unused_imports, reason = "they use more of it")]
#[path = "../../e2e/support/mod.rs"]
mod support;
mod tally;
