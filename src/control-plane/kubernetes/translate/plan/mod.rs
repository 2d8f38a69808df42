//! The listeners, sites, conditions and groups that Gateways and Ingresses are translated into.

pub(crate) mod access;
pub(crate) mod addresses;
pub(crate) mod backends;
pub(crate) mod filters;
pub(crate) mod listeners;
pub(crate) mod matches;
pub(crate) mod patterns;
pub(crate) mod review;
pub(crate) mod sites;
pub(crate) mod sockets;
