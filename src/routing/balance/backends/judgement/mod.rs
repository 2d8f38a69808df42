//! Judges backends by the outcomes of their requests, before any policy ranks them.
//!
//! Every judgement compares a backend with the rest of its group, because a fault that all of them
//! share is no reason to pass over one. A backend has a score and a state:
//!
//! - [`trust`] falls with errors and slowness. It is a handicap in policies that rank by load, and
//!   never excludes a backend.
//! - [`ejection`] leaves a backend only probes. A worker begins it after a run of failures
//!   ([`outlier`]), and the [`review`] for requests that the backend has missed.
//!
//! Workers report each attempt to [`observer`], which updates the [`history`] of its backend and of
//! its [`url_class`]. [`backlog`] decides whether a silent backend is only behind. [`filter`]
//! applies ejections to a pick, and [`impairment`] explains the result to operators. [`waits`]
//! judges the same requests for the status, from the side of their clients. README.md has the
//! decisions.

mod atomics;
mod backlog;
mod classifier;
mod ejection;
mod filter;
mod flood;
mod history;
mod impairment;
mod norm;
mod observer;
mod outlier;
mod probes;
mod review;
#[cfg(test)]
mod tests;
mod trust;
mod unserved;
mod url_class;
mod usual_rate;
mod waits;

pub(super) use classifier::significant_segments;
pub use ejection::{Ejection, EjectionCause, EjectionScope};
pub use filter::{AttemptPurpose, EjectionFilter, GroupVerdicts};
pub use history::GroupHistory;
pub use impairment::{Estimate, Impairment, estimate};
pub use norm::{GroupNorm, Norms};
pub use observer::{AttemptProgress, BackendJudge, ProbedLoad};
pub use review::review_ejections;
pub use trust::Reputation;
pub(super) use trust::{Reputations, SharedReputation};
pub(super) use url_class::{CLASSES, ClassSet, LATE_MIN, POLL_MILLIS_MIN, late_after};
pub use url_class::{RequestProfile, UrlClass};
pub use waits::ClientWait;
