//! The messages in which nodes report their measurements and limits.

pub(crate) mod demand_message;
pub(crate) mod key_message;
pub(crate) mod measurement;
pub(crate) mod rate_message;
pub(crate) mod traffic_message;
