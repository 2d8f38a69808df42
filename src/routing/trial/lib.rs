//! Changes on trial: which clients get the change, what is counted, and whether it does harm.
#![doc = include_str!("README.md")]

mod judge;
mod live;
mod rank_test;
mod split;
mod tally;
#[cfg(test)]
mod tests;

pub use judge::{
    CLIENTS_MIN, ClientFigures, REQUESTS_MIN, TrialFinding, TrialLook, TrialMeasure, TrialSample,
};
pub use live::LiveTrial;
pub use split::{ClientCell, ClientSplit, PERCENT_MAX};
pub use tally::{JudgedRequest, TrialTally};
