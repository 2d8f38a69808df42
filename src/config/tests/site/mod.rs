//! Sites and their routes.

use super::*;

mod access;
mod authentication;
mod defaults;
mod https;
mod mirrors;
mod routes;
mod rules;
mod tls;
