//! The interface to the kernel: the only module with `unsafe` code, and the only one that knows
//! io_uring, epoll, cgroups and CPUs.

pub mod buffers;
pub mod clock;
pub mod cpu;
pub mod datagrams;
pub mod driver;
pub mod epoll;
pub mod executor;
pub mod fs;
pub mod kick;
pub mod kick_waiter;
pub mod name_service;
pub mod net;
pub mod probe;
pub mod process;
pub mod random;
pub mod reuseport;
pub mod ring;
pub mod task;
#[cfg(test)]
mod tests;
pub mod udp;
