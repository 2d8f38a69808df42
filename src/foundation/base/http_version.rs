//! The version of HTTP that a client or a backend speaks.

/// Protocol version of an accepted message (RFC 9112 2.3). Any other is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Http10,
    Http11,
    /// A stream of HTTP/2. Its message is handled as HTTP/1.1.
    Http2,
    /// A stream of HTTP/3. Its message is handled as HTTP/1.1.
    Http3,
}
