//! The arguments of `weir sim`.

use std::path::PathBuf;

use clap::Args;

const AFTER: &str = "\
Examples:
  weir sim benches/scenarios/contended.toml
  weir sim benches/scenarios/half-slow.toml --policy least_request --policy haproxy_leastconn
  weir sim benches/scenarios/contended.toml --jsonl | head -1
  weir sim benches/scenarios/techniques/*.toml --markdown
  weir sim benches/scenarios/small.toml --policy peak_ewma --seeds 1 --csv requests.csv
  weir sim benches/scenarios/replay.toml --replay access.log --policy peak_ewma";

/// Arguments of `weir sim`.
#[derive(Args, Clone, Debug)]
#[command(after_help = AFTER)]
pub struct Sim {
    /// Scenario files
    #[arg(required = true, value_name = "FILE")]
    pub scenario: Vec<PathBuf>,
    /// Policy to compare, instead of those in the file: an entrant of the file, a policy of weir,
    /// or a model of another load balancer; may be repeated
    #[arg(long, value_name = "NAME")]
    pub policy: Vec<String>,
    /// First seed
    #[arg(long, value_name = "NUMBER")]
    pub seed: Option<u64>,
    /// Number of seeds
    #[arg(long, value_name = "COUNT")]
    pub seeds: Option<u64>,
    /// Measured time per run, in seconds, after the warmup
    #[arg(long, value_name = "SECONDS")]
    pub duration: Option<f64>,
    /// Number of parallel runs [default: the number of CPUs]
    #[arg(long, value_name = "COUNT")]
    pub jobs: Option<usize>,
    /// Write the backend of each request to this file
    #[arg(long, value_name = "FILE")]
    pub csv: Option<PathBuf>,
    /// Replay this JSON access log: its arrivals, service times and backends replace those of
    /// the scenario
    #[arg(long, value_name = "FILE")]
    pub replay: Option<PathBuf>,
    /// Group of the log to replay [default: the one with the most requests]
    #[arg(long, value_name = "NAME", requires = "replay")]
    pub group: Option<String>,
    /// Write a chart of the tail latencies to this file, as SVG
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// Print JSON lines, one per run and one per policy, instead of a table
    #[arg(long)]
    pub jsonl: bool,
    /// Print one Markdown table of all scenarios: p95/p99 in ms, the confidence interval of p99,
    /// and the share of successful requests if some failed
    #[arg(long, conflicts_with_all = ["jsonl", "svg"])]
    pub markdown: bool,
}
