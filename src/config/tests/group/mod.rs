//! Groups and their backends.

use super::*;

mod affinity;
mod backends;
mod discovery;
mod health_check;
mod outlier_and_retry;
mod probe_and_scrape;
mod removed;
