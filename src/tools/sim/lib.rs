//! The simulator: shows how a policy would perform on a fleet, in virtual time.
//!
//! Only backends, clients and failures are simulated: tables are compiled from a checked
//! configuration, and attempts, loads and the health tracker are weir's own. The simulator may only
//! import pure modules, so it compiles only as long as that logic is pure. Models of other
//! balancers are in `rivals`, for comparison.
//!
//! Time is virtual and random numbers come from a seed, so a run is determined by its scenario, its
//! policy and its seed.

mod backend;
mod balancer;
pub mod command;
mod conversations;
mod event_queue;
mod outcome;
pub mod plot;
pub mod rebalancing;
pub mod replay;
mod reports;
mod rivals;
mod rng;
pub mod scenario;
mod scoreboard;
mod server;
pub mod summary;
#[cfg(test)]
mod tests;
mod world;

pub use outcome::{Failed, FinishedRequest, KindOutcome, RunResult};
pub use rng::Work;
pub use scenario::{Entrant, Scenario};
pub use server::Discipline;
pub use world::{ReplayedRequest, RunSettings};
