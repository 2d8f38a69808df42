//! The user, limits and resource usage of this process.

pub mod limits;
pub mod memory;
pub mod resource_usage;
pub mod user;
