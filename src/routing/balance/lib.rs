//! Routing, without I/O: from the contents of a request to the backend that serves it.
//!
//! A worker reads everything from one immutable [`table`]. [`route`] finds the site, route and
//! group of a request, [`admission`] decides whether its client may pass, [`rules`] change the
//! request and its response, and [`backends`] chooses a backend of the group.

pub mod admission;
pub mod backends;
mod expression;
pub mod failure;
#[cfg(test)]
mod fuzz;
pub mod route;
pub mod rules;
pub mod table;
pub mod table_changes;
