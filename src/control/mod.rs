//! The control plane: plans routing tables, publishes them to the workers, and serves the admin
//! API.
//!
//! It never touches a request. Workers receive messages from it only through their channels, and
//! their counters are read without involving them.

pub mod access_log;
mod acme;
pub mod admin;
pub mod apply_marker;
pub mod authentication;
pub mod bootstrap;
pub mod certificates;
mod change;
mod changes;
mod clock;
mod cluster;
pub mod collector;
pub mod config_file;
pub mod document;
pub mod export;
mod external_health_batch;
pub mod files;
mod handle;
mod health;
mod health_thread;
mod housekeeping;
pub mod listen;
mod log_labels;
mod monitor;
pub mod named_files;
mod notify;
mod planning;
mod process;
mod publisher;
mod reload;
mod resolve_config;
mod resolver;
mod servers;
pub mod setup;
pub mod signals;
mod starting;
pub mod store;
mod supervisor;
mod table_metadata;
mod tables;
#[cfg(test)]
mod tests;
pub mod upgrade;
mod yield_cpu;
