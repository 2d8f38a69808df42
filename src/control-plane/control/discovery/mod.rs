//! Finds backends in DNS and in files.

pub mod files;
pub(crate) mod resolve_config;
pub(crate) mod resolver;
