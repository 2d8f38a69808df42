//! `[log]`: weir's own log.

use std::path::PathBuf;

use crate::reader::macros::{choices, section};

section! {
    /// weir's own log, on standard error.
    pub struct Log {
        /// The least urgent level that is printed. A reload or `weir ctl log-level` changes it.
        level: LogLevel = LogLevel::Info;
        /// The format of its lines.
        format: LogFormat = LogFormat::Text;
        /// The directory for the access logs of sites.
        site_directory: PathBuf = "/var/log/weir".into();
    }
}

choices! {
    pub enum LogLevel {
        /// A permanent failure.
        Error = "error",
        /// Worth an alert.
        Warn = "warn",
        /// State changes.
        Info = "info",
        /// Deviations from the expected.
        Debug = "debug",
        /// Every request.
        Trace = "trace",
    }
}

choices! {
    pub enum LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line.
        Json = "json",
    }
}
