//! Translates the Gateways, routes and policies of the Gateway API.

pub(crate) mod gateways;
pub(crate) mod policies;
pub(crate) mod routes;
pub(crate) mod rules;
