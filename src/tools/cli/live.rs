//! The arguments of the commands of `weir ctl` that show what happens right now.

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};
use strum::VariantArray;
use weir_config::{LogLevel, duration};
use weir_state::{RankBy, RequestPhase};

/// The commands about the current traffic of the node that receives the request.
#[derive(Clone, Debug, Subcommand)]
pub enum LiveCommand {
    /// Close connections of clients (HAProxy: shutdown session)
    #[command(subcommand)]
    Connection(ConnectionCommand),
    /// Show the last invalid requests and responses, without their secrets (HAProxy: show errors)
    Errors {
        /// Only this listener
        #[arg(long, value_name = "NAME")]
        listener: Option<String>,
        /// Only responses of this group
        #[arg(long, value_name = "NAME")]
        group: Option<String>,
    },
    /// Show or set the level of weir's own log
    LogLevel {
        /// The new level; it lasts until a restart, or until a reload changes the level
        #[arg(value_parser = PossibleValuesParser::new(
            LogLevel::ALL.iter().map(|level| level.name())
        ))]
        level: Option<String>,
    },
    /// Find out why a client gets 429; clear or set its rate (HAProxy: show table)
    #[command(subcommand)]
    RateLimit(RateLimitCommand),
    /// List the requests in progress (HAProxy: show sess)
    #[command(subcommand)]
    Request(RequestCommand),
    /// Show the busiest clients, paths or hosts of the last minutes
    Top {
        /// The list to show; backend is deprecated, because weir top and weir ctl status have it
        #[arg(value_enum)]
        list: TopList,
        /// The figure to rank by; time is that of all requests together, mean finds the slowest
        #[arg(long, value_name = "FIGURE", default_value = "requests", value_parser = rank_by())]
        by: RankBy,
        /// Complete minutes to count before the one in progress, at most 5
        #[arg(long, value_name = "NUMBER", default_value_t = 1)]
        minutes: u8,
        /// Number of rows [default: 20, and all further ones above 0.5 %]
        #[arg(short = 'n', long, value_name = "NUMBER")]
        lines: Option<usize>,
    },
}

pub(crate) fn rank_by() -> impl TypedValueParser<Value = RankBy> {
    PossibleValuesParser::new(RankBy::VARIANTS.iter().map(|by| by.name()))
        .try_map(|name| name.parse::<RankBy>())
}

fn phase() -> PossibleValuesParser {
    PossibleValuesParser::new(RequestPhase::VARIANTS.iter().map(|phase| phase.name()))
}

/// A list of `weir ctl top`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TopList {
    #[value(alias = "clients")]
    Client,
    #[value(alias = "paths", alias = "url")]
    Path,
    #[value(alias = "hosts")]
    Host,
    #[value(alias = "backends")]
    Backend,
}

/// The commands for requests.
#[derive(Clone, Debug, Subcommand)]
pub enum RequestCommand {
    /// List the requests in progress, the oldest first
    List {
        #[command(flatten)]
        filter: RequestSelection,
        /// Number of rows, at most 1000
        #[arg(short = 'n', long, value_name = "NUMBER", default_value_t = 50)]
        lines: usize,
    },
}

/// The commands for connections.
#[derive(Clone, Debug, Subcommand)]
pub enum ConnectionCommand {
    /// Close the connections that match every filter, and abort their requests
    #[command(arg_required_else_help = true)]
    Close {
        /// One connection, or one stream of HTTP/2 or HTTP/3, by its id in `request list`
        id: Option<String>,
        /// Spread them over this time, such as 10m; requests may finish until its end
        #[arg(long, value_name = "TIME", value_parser = duration)]
        within: Option<Duration>,
        #[command(flatten)]
        filter: RequestSelection,
    },
}

/// Conditions on requests and connections.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Filters")]
pub struct RequestSelection {
    /// Only this client: an address, or a network such as 10.0.0.0/8
    #[arg(long, value_name = "ADDRESS")]
    pub client: Option<String>,
    /// Only this listener
    #[arg(long, value_name = "NAME")]
    pub listener: Option<String>,
    /// Only this group
    #[arg(long, value_name = "NAME")]
    pub group: Option<String>,
    /// Only this backend: its id, or GROUP/ID
    #[arg(long, value_name = "ID")]
    pub backend: Option<String>,
    /// Only this host
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Only paths that begin with this
    #[arg(long, value_name = "PREFIX")]
    pub path: Option<String>,
    /// Only this phase: wait is for the backend's response, tunnel a WebSocket or TCP connection
    #[arg(long, value_parser = phase())]
    pub phase: Option<String>,
    /// Only requests older than this, such as 10s
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub older: Option<Duration>,
}

/// The commands for the rate limits of clients.
#[derive(Clone, Debug, Subcommand)]
pub enum RateLimitCommand {
    /// Forget the requests of a client, and a rate that was set for it
    Clear(LimitedClientName),
    /// List the clients that were rejected in the last five minutes, or have a rate of their own
    List,
    /// Give a client a rate of its own for some time, on the node that receives the request
    Set {
        #[command(flatten)]
        client: LimitedClientName,
        /// Number of requests in the time --per
        #[arg(long, value_name = "NUMBER")]
        requests: u32,
        /// The time for --requests
        #[arg(long, value_name = "TIME", default_value = "1s")]
        per: String,
        /// Number of requests that may come at once [default: --requests]
        #[arg(long, value_name = "NUMBER")]
        burst: Option<u32>,
        /// Time for which the rate applies, unless weir is restarted or upgraded
        #[arg(long = "for", value_name = "TIME", default_value = "1h")]
        lasts: String,
    },
    /// Show what a client has left of each limit, and which has rejected it
    Show(LimitedClientName),
}

/// A client of rate limits.
#[derive(Args, Clone, Debug)]
pub struct LimitedClientName {
    /// Address of the client
    #[arg(
        value_name = "ADDRESS",
        required_unless_present = "key",
        conflicts_with = "key"
    )]
    pub client: Option<String>,
    /// Instead of the address: the client's key, for limits that have one
    #[arg(long)]
    pub key: Option<String>,
    /// Only this limit, by its name in `rate-limit show`
    #[arg(long, value_name = "NAME")]
    pub limit: Option<String>,
}
