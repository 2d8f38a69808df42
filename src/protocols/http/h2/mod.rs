//! HTTP/2 without I/O (RFC 9113): bytes of a connection in, HTTP/1.1 messages of its streams out,
//! and back again.
//!
//! A [`Connection`] turns each stream into the bytes of one HTTP/1.1 message, and the bytes of an
//! HTTP/1.1 message into frames. So there is one parser for heads, one router and one set of rules
//! against request smuggling, and the code that serves HTTP/1.1 also serves streams.
//!
//! Decisions and limits are in README.md.

pub(crate) mod abuse_budget;
mod connection;
mod dynamic_table;
mod event;
mod flow_control;
mod frame;
mod frame_reader;
pub(crate) mod from_http1;
#[cfg(test)]
pub(crate) mod fuzz;
mod headers;
pub(crate) mod hpack_decode;
mod hpack_skip;
pub(crate) mod huffman;
mod sending;
mod settings;
pub(crate) mod static_table;
mod stream;
pub(crate) mod to_http1;

pub use abuse_budget::AbuseCounts;
pub use connection::{Connection, PREFACE};
pub use event::StreamEvent;
pub use flow_control::{ForwardingRate, WindowGrowth, WindowPool};
pub use frame::ErrorCode;
pub use sending::head_end;
pub use settings::Http2Settings;
pub use stream::StreamId;

/// Memory that all connections of a worker share while they read: decoded strings and heads.
#[derive(Debug, Default)]
pub struct Room {
    cookies: Vec<u8>,
    strings: Vec<u8>,
    text: Vec<u8>,
}

#[cfg(test)]
mod tests;
