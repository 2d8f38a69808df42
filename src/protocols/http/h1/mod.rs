//! HTTP/1.1 messages: parses heads and bodies, and writes them in canonical form (RFC 9112).

pub(crate) mod body;
pub(crate) mod chunk;
pub(crate) mod encode;
pub(crate) mod framing;
pub(crate) mod legacy;
pub(crate) mod passthrough;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod trailers;
