//! The arguments of the commands that move a shard key with its data.

use std::time::Duration;

use clap::Args;

use super::MapKey;

/// Arguments of `weir ctl shard hold`.
#[derive(Args, Clone, Debug)]
pub struct HoldArgs {
    #[command(flatten)]
    pub entry: MapKey,
    /// End the hold after this time, and leave the key where it was
    #[arg(long = "for", value_name = "TIME", default_value = "30s")]
    #[arg(value_parser = weir_config::duration)]
    pub limit: Duration,
    /// Fail if requests in flight or other nodes take longer than this; at most 50s
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = timeout)]
    pub timeout: Duration,
}

/// Arguments of `weir ctl shard move`.
#[derive(Args, Clone, Debug)]
pub struct MoveArgs {
    #[command(flatten)]
    pub hold: HoldArgs,
    /// The new group of the key
    pub group: String,
    /// Shell command that copies the data while the key is held. It runs on this machine, with
    /// WEIR_RULE, WEIR_KEY, WEIR_FROM and WEIR_TO set. If it fails, the key stays. It is ended if
    /// the hold ends or this command is interrupted
    #[arg(long, value_name = "COMMAND")]
    pub run: Option<String>,
    /// The group that has the data now. --run needs it if the rule has redirect_to
    #[arg(long, value_name = "GROUP")]
    pub from: Option<String>,
}

/// Arguments of `weir ctl shard release`.
#[derive(Args, Clone, Debug)]
pub struct ReleaseArgs {
    #[command(flatten)]
    pub entry: MapKey,
    /// The id that `hold` has printed; fail if that hold has ended
    #[arg(long)]
    pub id: Option<u64>,
    /// The new group of the key [default: it stays where it was]
    #[arg(long, value_name = "GROUP", requires = "id")]
    pub to: Option<String>,
}

/// The client waits a minute for a response.
fn timeout(text: &str) -> Result<Duration, &'static str> {
    let time = weir_config::duration(text).ok();
    time.filter(|time| (1..=50).contains(&time.as_secs()))
        .ok_or("write a time from 1s to 50s")
}
