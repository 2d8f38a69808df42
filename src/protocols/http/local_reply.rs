//! The responses that weir generates itself: short, plain text, complete (RFC 9110 15).
//!
//! They state the problem in one line and reveal nothing internal. Errors are marked `no-store`,
//! because some of them (404, 405, 414, 501) may otherwise be cached for long.

use super::grpc::GrpcStatus;
use super::head::Version;
use crate::h1::encode::{
    OwnField, write_checked_field, write_field, write_number, write_own, write_status_line,
};

/// Supported methods, for the Allow field of a 405 and of a response to OPTIONS (RFC 9110 10.2.1).
const ALLOW: &[u8] = b"GET, HEAD, POST, PUT, DELETE, OPTIONS, PATCH";

/// A response that weir generates itself.
#[derive(Clone, Copy, Debug)]
pub struct LocalReply<'a> {
    pub status: u16,
    /// An explanation for the reader, after the reason phrase; may be empty.
    pub detail: &'a str,
    /// Media type and text of the body. Without it, the body consists of the status and `detail`.
    pub page: Option<(&'a str, &'a str)>,
    /// The address of a redirect.
    pub location: Option<&'a [u8]>,
    /// True to send `Connection: close`.
    pub close: bool,
    /// True if the request was HEAD: sends the same head without the body.
    pub head_only: bool,
    /// The gRPC status to send. A gRPC client expects it instead of an HTTP status and a body.
    pub grpc_status: Option<GrpcStatus>,
    /// True if weir rejects the request before routing it. Only then does a 204 or 405 have an
    /// Allow field: weir does not know which methods the resource behind a route supports.
    pub is_about_proxy: bool,
    /// Seconds for Retry-After (RFC 9110 10.2.3).
    pub retry_after: Option<u32>,
    /// Request ID to send as X-Request-Id.
    pub request_id: Option<&'a [u8]>,
    /// Further fields.
    pub own: &'a [OwnField<'a>],
    /// The client's HTTP version; with 1.0, a connection that stays open needs an explicit
    /// keep-alive.
    pub version: Version,
}

impl<'a> LocalReply<'a> {
    /// Creates a response with this status and explanation, and nothing else.
    #[must_use]
    pub fn new(status: u16, detail: &'a str) -> LocalReply<'a> {
        LocalReply {
            status,
            detail,
            page: None,
            location: None,
            close: false,
            head_only: false,
            grpc_status: None,
            is_about_proxy: false,
            retry_after: None,
            request_id: None,
            own: &[],
            version: Version::Http11,
        }
    }
}

/// Appends the response; `date` is the value of the Date field (RFC 9110 6.6.1).
pub fn write_local_reply(out: &mut Vec<u8>, response: &LocalReply<'_>, date: &[u8]) {
    if let Some(status) = response.grpc_status {
        return write_grpc_reply(out, response, status, date);
    }
    let has_body = response.status >= 200 && response.status != 204 && response.status != 304;
    let reason = reason_phrase(response.status);
    write_status_line(out, response.status, reason);
    if response.status >= 200 {
        write_field(out, b"Date", date);
    }
    if has_body {
        let detail = if response.detail.is_empty() {
            0
        } else {
            2 + response.detail.len()
        };
        let (kind, length) = match response.page {
            Some((kind, text)) => (kind, text.len()),
            None => ("text/plain; charset=utf-8", 4 + reason.len() + detail + 1),
        };
        write_checked_field(out, b"Content-Type", kind.as_bytes());
        write_number(out, b"Content-Length", length as u64);
    }
    if response.status >= 400 {
        write_field(out, b"Cache-Control", b"no-store");
    }
    if response.is_about_proxy && matches!(response.status, 204 | 405) {
        write_field(out, b"Allow", ALLOW);
    }
    if let Some(seconds) = response.retry_after {
        write_number(out, b"Retry-After", u64::from(seconds));
    }
    if let Some(location) = response.location {
        write_checked_field(out, b"Location", location);
    }
    if let Some(id) = response.request_id {
        write_checked_field(out, b"X-Request-Id", id);
    }
    write_own(out, response.own);
    if response.status >= 200 {
        if response.close {
            write_field(out, b"Connection", b"close");
        } else if response.version == Version::Http10 {
            write_field(out, b"Connection", b"keep-alive");
        }
    }
    out.extend_from_slice(b"\r\n");
    if !has_body || response.head_only {
        return;
    }
    if let Some((_, text)) = response.page {
        out.extend_from_slice(text.as_bytes());
    } else {
        out.extend_from_slice(itoa::Buffer::new().format(response.status).as_bytes());
        out.push(b' ');
        out.extend_from_slice(reason.as_bytes());
        if !response.detail.is_empty() {
            out.extend_from_slice(b": ");
            out.extend_from_slice(response.detail.as_bytes());
        }
        out.push(b'\n');
    }
}

/// Appends a gRPC response that consists of its head only, with the status of the call in it.
#[cold]
fn write_grpc_reply(out: &mut Vec<u8>, response: &LocalReply<'_>, status: GrpcStatus, date: &[u8]) {
    let message = match response.detail {
        "" => reason_phrase(response.status),
        detail => detail,
    };
    write_status_line(out, 200, reason_phrase(200));
    write_field(out, b"Date", date);
    write_field(out, b"Content-Type", b"application/grpc");
    write_number(out, b"Content-Length", 0);
    write_number(out, b"Grpc-Status", status as u64);
    write_checked_field(out, b"Grpc-Message", message.as_bytes());
    if let Some(id) = response.request_id {
        write_checked_field(out, b"X-Request-Id", id);
    }
    write_own(out, response.own);
    out.extend_from_slice(b"\r\n");
}

/// Returns the standard phrase of a registered status, or one for its class (RFC 9110 15).
#[must_use]
pub fn reason_phrase(status: u16) -> &'static str {
    match status {
        100 => "Continue",
        101 => "Switching Protocols",
        103 => "Early Hints",
        200 => "OK",
        201 => "Created",
        202 => "Accepted",
        203 => "Non-Authoritative Information",
        204 => "No Content",
        205 => "Reset Content",
        206 => "Partial Content",
        300 => "Multiple Choices",
        301 => "Moved Permanently",
        302 => "Found",
        303 => "See Other",
        304 => "Not Modified",
        307 => "Temporary Redirect",
        308 => "Permanent Redirect",
        500 => "Internal Server Error",
        501 => "Not Implemented",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        505 => "HTTP Version Not Supported",
        507 => "Insufficient Storage",
        508 => "Loop Detected",
        511 => "Network Authentication Required",
        _ => match status / 100 {
            1 => "Informational",
            2 => "Success",
            3 => "Redirection",
            4 => client_error_phrase(status),
            5 => "Server Error",
            _ => "Unknown",
        },
    }
}

fn client_error_phrase(status: u16) -> &'static str {
    match status {
        400 => "Bad Request",
        401 => "Unauthorized",
        402 => "Payment Required",
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        406 => "Not Acceptable",
        407 => "Proxy Authentication Required",
        408 => "Request Timeout",
        409 => "Conflict",
        410 => "Gone",
        411 => "Length Required",
        412 => "Precondition Failed",
        413 => "Content Too Large",
        414 => "URI Too Long",
        415 => "Unsupported Media Type",
        416 => "Range Not Satisfiable",
        417 => "Expectation Failed",
        421 => "Misdirected Request",
        422 => "Unprocessable Content",
        425 => "Too Early",
        426 => "Upgrade Required",
        428 => "Precondition Required",
        429 => "Too Many Requests",
        431 => "Request Header Fields Too Large",
        451 => "Unavailable For Legal Reasons",
        _ => "Client Error",
    }
}
