//! Routing, without I/O: from the contents of a request to the backend that serves it.

// `queue.rs` imports its locks and atomics from its parent module, so that `tests/queue_model.rs`
// can replace them.
use std::sync;

pub mod access;
pub mod attempt;
pub mod authentication;
pub mod availability;
pub mod breaker;
pub mod client_limits;
mod conditions;
pub mod connection_settings;
pub mod failure;
pub mod fair_queue;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod handshake;
pub mod hosts;
pub mod latency;
pub mod limit;
pub mod load;
pub mod matcher;
pub mod network_set;
pub mod outlier;
pub mod overload;
pub mod own_rates;
pub mod path_guard;
pub mod policy;
pub mod queue;
mod radix;
pub mod rate_reports;
mod rate_table;
pub mod redirect;
mod remote_load;
pub mod response_observer;
pub mod restart;
pub mod retry;
pub mod retry_after;
pub mod rules;
pub mod shard;
pub mod site;
pub mod slots;
pub mod sni;
pub mod source_addresses;
pub mod sticky;
pub mod table;
pub mod table_changes;
#[cfg(test)]
mod tests;
pub mod trial;
