//! The admin API from outside: every verb, every error, and what survives a kill.

mod boundaries;
mod budgets;
mod conditions;
mod ctl;
mod described;
mod explain;
mod export;
mod handover;
mod history;
mod objects;
mod overview;
mod plan;
mod roles;
mod security;
mod servers;
mod sites;
mod store;
mod transactions;
pub mod trials;
mod unconfigured;
