//! The relays of TCP and UDP.

mod backend_limits;
mod backpressure;
mod bulk;
mod closing;
mod connecting;
mod failover;
mod handover;
mod limits;
mod placing;
mod prompt;
mod protocols;
mod silence;
mod sni;
mod sources;
mod udp;
