//! Finds backends in DNS and in files, and reads the files of networks.

pub mod files;
pub mod networks;
pub(crate) mod resolve_config;
pub(crate) mod resolver;
