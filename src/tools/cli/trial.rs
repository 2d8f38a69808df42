//! The arguments of `weir ctl` for changes on trial.

use clap::{Args, Subcommand};

/// The trial of a change.
#[derive(Args, Clone, Debug)]
pub struct TrialArgs {
    /// Give the change to a share of the clients for this time, such as 5m. weir compares them with
    /// the others, and then makes the change for all or reverts it
    #[arg(
        long = "trial",
        global = true,
        help_heading = "Changes",
        value_name = "DURATION"
    )]
    pub trial_duration: Option<String>,
    /// With --trial: the percentage of the clients that get the change, 1 to 50 [default: 10]
    #[arg(
        long = "share",
        global = true,
        help_heading = "Changes",
        value_name = "PERCENT"
    )]
    pub trial_share: Option<u8>,
    /// With --trial: what happens if there is too little traffic to judge [default: revert]
    #[arg(long, global = true, help_heading = "Changes", value_name = "ACTION")]
    #[arg(value_parser = ["revert", "keep"])]
    pub if_unsure: Option<String>,
}

/// The commands for the change on trial.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum TrialCommand {
    /// End the trial now: all clients get the change
    Accept,
    /// End the trial now: all clients get the previous configuration
    Revert,
    /// Compare the errors and latency of the clients on trial with the others, or show the result
    /// of the last trial
    Show,
    /// Wait until the trial has ended, and show the result; the exit code is 1 if it was reverted
    Wait,
}
