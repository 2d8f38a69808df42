//! The admin interface, configuration export, the span exporter and the keys of token issuers.

pub mod admin_interface;
pub mod collector;
mod connector;
pub mod export;
pub mod private_socket;
pub(crate) mod token_keys;
