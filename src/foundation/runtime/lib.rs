//! The interface to the kernel: the only module with `unsafe` code, and the only one that knows
//! io_uring, epoll, cgroups and CPUs.

pub mod buffer_files;
mod buffer_ring;
pub mod buffers;
pub mod clock;
pub mod control_cpu;
pub mod cpus;
pub mod datagrams;
pub mod driver;
pub mod epoll;
mod epoll_socket;
pub mod executor;
pub mod files;
pub mod kick;
pub mod kick_waiter;
pub mod limits;
pub mod links;
pub mod memory;
pub mod name_service;
pub mod net;
mod posting;
pub mod priority;
pub mod probe;
mod probe_ring;
mod queues;
pub mod random;
mod receive_limit;
pub mod resource_usage;
pub mod reuseport;
pub mod ring;
mod sends;
#[cfg(test)]
mod tests;
pub mod user;
pub mod watch;
pub mod yield_cpu;
