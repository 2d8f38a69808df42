//! The sections that configure the node itself. Each file is named after its section.

pub(crate) mod access_log;
pub(crate) mod acme;
pub(crate) mod admin;
pub(crate) mod buffer;
pub(crate) mod cluster;
pub(crate) mod kubernetes;
pub(crate) mod process;
pub(crate) mod store;
