//! The endpoints below `/v1/shards/NAME`.

pub(crate) mod handover;
pub(crate) mod holds;
pub(crate) mod map_entries;
pub(crate) mod shard_load;
