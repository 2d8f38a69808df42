//! The HTTP/1.1 layer: parses heads and bodies, and writes them in canonical form (RFC 9110, RFC
//! 9112).
//!
//! Pure: no socket, no clock, no allocation for an ordinary head. Forwarded heads are always
//! generated from the parsed message, so that the next parser cannot read them differently; input
//! that two parsers might read differently is rejected instead of repaired.
//!
//! A caller parses a head (`parse_request`, `parse_response`), carries its body with a `Body`, and
//! writes the head for the other side (`write_request`, `write_response`) or a response of our own
//! (`write_local_reply`).

mod connection;
mod fields;
mod forwarded;
#[cfg(test)]
mod fuzz;
pub mod grpc;
mod h1;
pub mod h2;
pub mod h3;
mod head;
mod host;
mod local_reply;
mod masked;
mod message_stream;
pub mod proxy_protocol;
mod rejection;
mod target;
mod unreadable;
pub mod websocket;

pub use forwarded::{forwarded_client, forwarded_over_https};
pub use h1::body::{Body, BodyFraming, BodyLimits, with_length};
pub use h1::chunk::write_chunk;
pub use h1::encode::{
    Forwarding, OwnField, RequestEdits, ResponseEdits, TraceEdit, write_request, write_response,
};
pub use h1::framing::Framing;
pub use h1::legacy::{LegacyHead, rewrite_response};
pub use h1::request::{RequestHead, parse_request};
pub use h1::response::{Delivery, ResponseHead, is_whole_response, parse_response};
pub use head::{
    FIELDS_MAX, FieldStorage, HeadLimits, Method, NoHead, Parsed, Version, lower_version,
};
pub use local_reply::{LocalReply, reason_phrase, write_local_reply};
pub use masked::{MaskedHead, masked_target};
pub use message_stream::MessageStream;
pub use rejection::{Rejection, RejectionReason};
pub use unreadable::UnreadableRequest;

#[cfg(test)]
mod tests;
