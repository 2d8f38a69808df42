//! Observability: metrics equal the traffic sent, and each request has one log line.

mod access_log;
mod counts;
mod ctl_log;
mod failures;
mod live;
mod outages;
mod routes;
mod traces;
mod truth;
