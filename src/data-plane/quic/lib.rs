//! HTTP/3 over QUIC without sockets: datagrams in, HTTP/1.1 requests out, and back again.
#![doc = include_str!("README.md")]

mod backlog;
pub mod client;
mod connection;
mod endpoint;
mod event;
mod guard;
mod handshake;
mod request_stream;
mod settings;

pub use endpoint::QuicEndpoint;
pub use event::{QuicClient, QuicEvent, ReadProgress, WriteProgress};
pub use guard::GuardedEndpoint;
