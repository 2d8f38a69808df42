//! A cluster as in production: weir and etcd run as processes, each in its own network namespace,
//! on a bridge that can drop traffic between any two of them, in one direction or both.
//!
//! CI runs a short version, with each fault once. The soak is the same test for a given time:
//!
//! ```sh
//! WEIR_CHAOS_MINUTES=60 cargo test --test chaos_cluster -- faults --ignored --nocapture
//! ```
//!
//! tests/chaos/README.md lists the other variables. The tests need root, `ip`, `nft`, etcd,
//! keepalived and a C compiler.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails by panicking, helpers of tests included"
)]
#![allow(
    unreachable_pub,
    reason = "everything in a test binary is unreachable from outside"
)]

mod alike;
mod author;
mod backends;
mod clock;
mod connection;
mod faults;
mod growth;
mod hangs;
mod incidents;
mod judge;
mod load;
/// Shared with tests/e2e/changes.
#[allow(dead_code, reason = "it uses more of it")]
#[path = "../../e2e/changes/model.rs"]
mod model;
mod moves;
mod network;
mod node;
mod schedule;
mod stage;
/// Shared with the whole-proxy tests.
#[allow(dead_code, unused_imports, reason = "they use more of it")]
#[path = "../../e2e/support/mod.rs"]
mod support;
mod takeover;
