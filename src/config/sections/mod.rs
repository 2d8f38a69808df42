//! The declarations of all sections.

pub(crate) mod group;
pub(crate) mod listener;
pub(crate) mod node;
pub(crate) mod rate_limit;
pub(crate) mod rules;
pub(crate) mod shard;
pub(crate) mod site;
pub(crate) mod tls;
