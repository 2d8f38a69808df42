//! Whole clusters in one thread.

mod fleet;
mod simulated;
