//! The control plane: plans routing tables and publishes them to the workers.
//!
//! It never touches a request. Workers receive messages from it only through their channels, and
//! their counters are read without involving them.

mod acme;
pub mod admin_interface;
pub mod apply_marker;
pub mod bootstrap;
pub mod certificates;
pub mod change_request;
mod changes;
pub mod cluster;
pub mod collector;
pub mod export;
mod external_health_batch;
pub mod files;
pub mod handle;
pub mod health;
mod health_thread;
mod housekeeping;
mod log_labels;
pub mod log_level;
pub mod monitor;
pub mod named_files;
mod notify;
mod planning;
pub mod private_socket;
pub mod process;
pub mod publisher;
mod quic_ports;
pub mod reload;
mod resolve_config;
mod resolver;
pub mod servers;
pub mod setup;
pub mod signals;
mod starting;
mod supervisor;
pub mod table_metadata;
mod tables;
#[cfg(test)]
mod tests;
mod trials;
pub mod upgrade;

use weir_host::config_file;
