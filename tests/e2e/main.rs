//! Whole-proxy tests: the real binary as a process, real sockets, and simulated backends.
//!
//! All tests share one binary, because linking the proxy's dependencies for each would make the
//! suite slow. `WEIR_TEST_PROXY=haproxy` or `nginx` runs the same tests against another proxy
//! (support/peer.rs), to validate the tests themselves.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails by panicking, helpers of tests included"
)]
#![allow(
    unreachable_pub,
    reason = "everything in a test binary is unreachable from outside"
)]

mod api;
mod bench;
mod changes;
mod cluster;
mod dashboard;
mod discovery;
mod examples;
mod fixtures;
mod health;
mod import;
mod kernel;
mod kubernetes;
mod l4;
mod l7;
mod life;
mod observability;
mod overload;
mod process;
mod recorded;
mod reload;
mod soak;
mod support;
mod tls;
mod tools;
mod tuning;
mod unix;
mod upgrade;
mod vectors;
