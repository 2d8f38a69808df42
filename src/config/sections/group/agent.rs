//! `[group.agent]`: HAProxy's agent protocol.

use std::time::Duration;

use super::health_check::{INTERVAL, sent};
use crate::reader::fields::SECOND;
use crate::reader::macros::section;
use crate::reader::secrets::sensitive::Sensitive;

section! {
    /// Agent checks, as in HAProxy: weir connects to a process on the backend's machine, which
    /// replies with one line of words: up, down, fail, stopped (the last three with an optional #
    /// and reason), ready, drain, maint, 75% or weight:N (a share of the configured weight, or a
    /// weight up to it; 0 drains), maxconn:N (maximum requests in flight; 0 for no limit). What a
    /// line does not mention keeps its last value, which only the agent can change; removing this
    /// section and adding it again forgets all values. An unreachable agent is ignored and does not
    /// count as a failure. The nodes of a cluster share the queries: see cluster.checking_nodes.
    pub struct AgentConfig {
        /// Port of the agents. Without it only backends with an agent_port are queried.
        port: Option<u16>, in 1..=u16::MAX, like 9777;
        /// Time between two queries.
        interval: Duration = 2 * SECOND, in INTERVAL;
        /// Timeout of a query. Default: the interval.
        timeout: Duration = interval;
        /// A string to send before the reply is read.
        send: Option<Sensitive>, as sent, like "app\n";
    }
}
