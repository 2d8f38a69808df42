//! Checks that involve several sections or objects.

pub(crate) mod advice;
pub(crate) mod labels;
pub(crate) mod own_interfaces;
pub(crate) mod rate_zones;
pub(crate) mod shard_chains;
pub(crate) mod table_space;
pub(crate) mod unreachable_routes;
