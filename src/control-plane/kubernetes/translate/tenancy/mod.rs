//! Decides which hosts, Secrets and budgets each namespace may use.

pub(crate) mod admission;
pub(crate) mod claims;
pub(crate) mod owners;
pub(crate) mod references;
pub(crate) mod review;
