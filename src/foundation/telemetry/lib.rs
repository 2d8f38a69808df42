//! Counters of each worker, histograms, metrics pages, traces and the access log. Pure.

pub mod access_log;
mod batch_histogram;
pub mod cluster;
pub mod counter;
pub mod exposition;
pub mod health;
pub mod histogram;
pub mod http3;
pub mod outcome;
pub mod overload;
pub mod panics;
pub mod prefix;
pub mod quantiles;
mod route_status;
pub mod spans;
pub mod stats;
pub mod top;
pub mod totals;
pub mod traffic;
