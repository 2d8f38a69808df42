//! The arguments of `weir ctl shard hot-keys` and `weir ctl shard rebalance`.

use clap::Args;

/// Arguments of `weir ctl shard hot-keys`.
#[derive(Args, Clone, Debug)]
pub struct HotKeysArgs {
    /// Name of the rule
    pub name: String,
    /// The figure to rank by; time is the time until backends respond
    #[arg(long, value_parser = ["time", "requests", "connections"], default_value = "time")]
    pub by: String,
    /// Only this group
    #[arg(long, value_name = "NAME")]
    pub group: Option<String>,
    /// Number of keys of each group; at most 32 are known
    #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 5)]
    pub lines: usize,
    /// Also show keys that may be credentials, such as cookies
    #[arg(long)]
    pub with_secrets: bool,
}

/// Arguments of `weir ctl shard rebalance`.
#[derive(Args, Clone, Debug)]
pub struct ShardRebalanceArgs {
    /// Name of the rule
    pub name: String,
    /// Make the moves. They are planned again, so they may differ from an earlier proposal
    #[arg(long)]
    pub apply: bool,
    /// For this time, such as 10m, the previous group of a key is its second choice
    #[arg(long, value_name = "TIME", requires = "apply")]
    pub handover: Option<String>,
}
