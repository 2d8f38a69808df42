//! The sections that configure the node itself. Each file is named after its section.

pub(crate) mod access_log;
pub(crate) mod acme;
pub(crate) mod admin;
pub(crate) mod buffer;
pub(crate) mod cluster;
pub(crate) mod dns;
pub(crate) mod heartbeat;
pub(crate) mod kubernetes;
pub(crate) mod log;
pub(crate) mod overload;
pub(crate) mod process;
pub(crate) mod shutdown;
pub(crate) mod store;
pub(crate) mod tls;
pub(crate) mod tracing;
pub(crate) mod upgrade;
