//! Judges backends by the outcomes of their requests, before any policy ranks them.
//!
//! Every judgement compares a backend with the rest of its group, because a fault that all of them
//! share is no reason to avoid one. There are three, from the mildest to the most severe:
//!
//! | judgement | evidence | effect |
//! |---|---|---|
//! | less [`trust`] | more errors, or slower | a handicap in policies that rank by load |
//! | [`suspension`] | serves none of the requests that others serve | gets only probes |
//! | ejection ([`outlier`]) | a run of failures of several clients | is down for a while |
//!
//! Workers report each attempt to [`observer`], which updates the [`history`] of its backend and of
//! its [`url_class`]. [`filter`] applies suspensions to a pick, and [`avoidance`] explains the
//! result to operators. README.md has the decisions.

mod atomics;
mod avoidance;
mod classifier;
mod filter;
mod history;
mod norm;
mod observer;
pub mod outlier;
mod suspension;
#[cfg(test)]
mod tests;
mod trust;
mod url_class;
mod victims;

pub use avoidance::{Avoidance, Estimate, estimate};
pub(super) use classifier::significant_segments;
pub use filter::AttemptPurpose;
pub(super) use filter::SuspensionFilter;
pub use history::GroupHistory;
pub use norm::{GroupNorm, Norms};
pub use observer::{AttemptProgress, ProbedLoad};
pub use trust::Reputation;
pub(super) use trust::{Reputations, SharedReputation};
pub(super) use url_class::{CLASSES, ClassSet, POLL_MILLIS_MIN, WORK_MILLIS_MIN};
pub use url_class::{RequestProfile, UrlClass};
