//! Whole clusters in one thread.

mod fleet;
mod recorded;
mod simulated;
