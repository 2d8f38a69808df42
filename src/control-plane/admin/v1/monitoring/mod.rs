//! The endpoints that show traffic, requests and connections.

pub(crate) mod busiest;
pub(crate) mod connections;
pub(crate) mod requests;
pub(crate) mod traffic;
