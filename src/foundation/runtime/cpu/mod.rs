//! The CPUs that threads run on, and how the threads share them.

pub mod control_cpu;
pub mod cpus;
pub mod priority;
pub mod yield_cpu;
