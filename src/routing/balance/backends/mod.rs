//! Chooses the backend of a group that serves a request.
//!
//! Each [`attempt`] leaves out the backends that their [`availability`] or the [`judgement`] of
//! their traffic rules out. The group's [`policy`] ranks the rest, usually by their [`load`]. If
//! all have reached their [`limit`], the request waits in the group's [`queue`].

pub mod attempt;
pub mod auto_limit;
pub mod availability;
pub mod breaker;
pub mod connection_settings;
pub mod judgement;
pub mod limit;
pub mod load;
pub mod policy;
pub mod prefix;
pub mod queue;
pub mod rebalance;
pub mod restart;
pub mod retry_after;
pub mod retry_budget;
pub mod shared_limits;
pub mod source_addresses;
pub mod sticky;
#[cfg(test)]
mod tests;
pub mod wait_reason;
