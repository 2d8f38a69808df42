//! Translates Ingresses and the annotations of ingress-nginx.

pub(crate) mod annotations;
pub(crate) mod authentication;
pub(crate) mod canaries;
pub(crate) mod host_routes;
pub(crate) mod ingresses;
pub(crate) mod locations;
pub(crate) mod passthrough;
pub(crate) mod servers;
pub(crate) mod snippets;
pub(crate) mod variables;
