//! Decides which hosts and ports each namespace may use.

pub(crate) mod owners;
pub(crate) mod rights;
