//! The admin interface, configuration export and the span exporter.

pub mod admin_interface;
pub mod collector;
pub mod export;
pub mod private_socket;
