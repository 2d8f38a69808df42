//! The endpoints that show traffic, requests and connections.

pub(crate) mod connections;
pub(crate) mod monitor;
pub(crate) mod requests;
pub(crate) mod top;
pub(crate) mod traffic;
