//! The state of shard rules: maps, moved keys, handovers and holds.

pub(crate) mod handover;
pub(crate) mod holds;
pub(crate) mod kept_entries;
pub(crate) mod map_entries;
pub(crate) mod moved_keys;
pub(crate) mod moves;
pub(crate) mod shared_map;
pub(crate) mod stored_maps;
