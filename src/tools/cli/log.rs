//! The arguments of `weir ctl log`.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::{Args, ValueEnum};
use weir_config::{Network, duration, network};
use weir_state::RankBy;

use super::live::rank_by;

/// Which requests `weir ctl log` shows, and from where. They must match every filter.
#[derive(Args, Clone, Debug, Default)]
pub struct LogArgs {
    /// Wait for further requests, as tail -f does
    #[arg(short, long)]
    pub follow: bool,
    /// Show only the last NUMBER requests [default: 10 with --follow, otherwise all], or NUMBER
    /// rows of a summary [default: 20]
    #[arg(short = 'n', long, value_name = "NUMBER")]
    pub lines: Option<usize>,
    /// Only these statuses, such as 404 or 5xx; several with commas
    #[arg(
        long,
        value_name = "STATUS",
        value_delimiter = ',',
        help_heading = "Filters"
    )]
    pub status: Vec<StatusFilter>,
    /// Only requests that failed, were shed or were abandoned; in other formats than JSON, only 5xx
    #[arg(long, help_heading = "Filters")]
    pub unserved: bool,
    /// Only the hosts of this site; if the site has an access log of its own, read that
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "file",
        help_heading = "Filters"
    )]
    pub site: Option<String>,
    /// Only this group
    #[arg(long, value_name = "NAME", help_heading = "Filters")]
    pub group: Option<String>,
    /// Only this backend: its id, or GROUP/ID
    #[arg(long, value_name = "ID", help_heading = "Filters")]
    pub backend: Option<String>,
    /// Only paths that begin with this
    #[arg(long, value_name = "PREFIX", help_heading = "Filters")]
    pub path: Option<String>,
    /// Only this client: an address, or a network such as 10.0.0.0/8
    #[arg(long, value_name = "ADDRESS", value_parser = network, help_heading = "Filters")]
    pub client: Option<Network>,
    /// Only requests that took longer than this, such as 500ms
    #[arg(long, value_name = "TIME", value_parser = duration, help_heading = "Filters")]
    pub slower: Option<Duration>,
    /// Only since this time: 10m for the last ten minutes, or a time in UTC such as
    /// 2026-12-31T23:00
    #[arg(long, value_name = "TIME", help_heading = "Filters")]
    pub since: Option<Since>,
    /// Only the request with this X-Request-Id
    #[arg(long, value_name = "ID", help_heading = "Filters")]
    pub request_id: Option<String>,
    /// Instead of the requests, show their number and percentiles by status, backend and path
    #[arg(
        long,
        group = "sums",
        conflicts_with = "follow",
        help_heading = "Summaries"
    )]
    pub summary: bool,
    /// Instead of the requests, show the busiest paths, clients and so on, with percentiles
    #[arg(long, value_name = "WHAT", value_enum, num_args = 0..=1, default_missing_value = "path")]
    #[arg(group = "sums", conflicts_with = "follow", help_heading = "Summaries")]
    pub top: Option<SummaryKey>,
    /// The figure to rank by; mean finds the slowest [default: requests]
    #[arg(long, value_name = "FIGURE", value_parser = rank_by(), requires = "sums")]
    #[arg(help_heading = "Summaries")]
    pub by: Option<RankBy>,
    /// Read this file instead of the node's current log: JSON of weir, or combined or httplog of
    /// any server; - is stdin
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

/// The value by which a summary counts requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SummaryKey {
    Backend,
    Client,
    Host,
    #[value(alias = "url")]
    Path,
    Status,
}

/// A status, or a class of them such as `5xx`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusFilter {
    first: u16,
    last: u16,
}

impl StatusFilter {
    /// Reports whether the filter includes a status.
    #[must_use]
    pub fn includes(self, status: u16) -> bool {
        (self.first..=self.last).contains(&status)
    }
}

impl FromStr for StatusFilter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let class = text.strip_suffix("xx").or(text.strip_suffix("XX"));
        let number = class.unwrap_or(text).parse::<u16>();
        match (number, class) {
            (Ok(class @ 1..=5), Some(_)) => Ok(StatusFilter {
                first: class * 100,
                last: class * 100 + 99,
            }),
            (Ok(status @ 100..=599), None) => Ok(StatusFilter {
                first: status,
                last: status,
            }),
            _ => Err("write a status such as 502, or 5xx for all of them"),
        }
    }
}

/// The time from which on requests are shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Since {
    /// The length of time until now.
    Ago(Duration),
    /// The beginning of a time as written in the log, such as `2026-12-31T23:00`.
    Time(String),
}

impl FromStr for Since {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const SHAPE: &str = "0000-00-00T00:00:00.000Z";
        if let Ok(time) = duration(text) {
            return Ok(Since::Ago(time));
        }
        let time = text.replacen(' ', "T", 1);
        let shape: String = time
            .chars()
            .map(|c| if c.is_ascii_digit() { '0' } else { c })
            .collect();
        if shape.len() >= "0000-00-00".len() && SHAPE.starts_with(&shape) {
            Ok(Since::Time(time))
        } else {
            Err("write 10m for the last ten minutes, or a time: 2026-12-31T23:00")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_a_number_or_a_class() {
        let includes = |text: &str, status| text.parse::<StatusFilter>().unwrap().includes(status);
        assert!(includes("502", 502) && !includes("502", 503));
        assert!(includes("5xx", 500) && includes("5XX", 599) && !includes("5xx", 499));
        for text in ["", "xx", "6xx", "50x", "0", "1000"] {
            assert!(text.parse::<StatusFilter>().is_err(), "{text}");
        }
    }

    #[test]
    fn since_is_a_duration_or_the_beginning_of_a_time() {
        let time = |text: &str| Ok(Since::Time(text.to_owned()));
        assert_eq!("10m".parse(), Ok(Since::Ago(Duration::from_secs(600))));
        assert_eq!("2026-12-31".parse(), time("2026-12-31"));
        assert_eq!("2026-12-31 23:00".parse(), time("2026-12-31T23:00"));
        for text in ["", "yesterday", "2026", "2026-12-31T23:00+01:00", "10"] {
            assert!(text.parse::<Since>().is_err(), "{text}");
        }
    }
}
