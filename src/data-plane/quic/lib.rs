//! HTTP/3 over QUIC without sockets: datagrams in, HTTP/1.1 requests out, and back again.
#![doc = include_str!("README.md")]

mod backlog;
pub mod client;
mod congestion;
mod connection;
mod endpoint;
mod event;
mod guard;
mod handshake;
mod receive_window;
mod request_stream;
mod send_window;
mod settings;

pub use endpoint::QuicEndpoint;
pub use event::{QuicClient, QuicEvent, ReadProgress, WriteProgress};
pub use guard::GuardedEndpoint;
