//! Types shared by request and response heads, and the tokenising they have in common.
//!
//! httparse does the tokenising. It accepts bare LF and any number of empty lines, so both are
//! checked here again. A head is examined only up to `head_bytes`, even if the buffer holds more.
//! So the result never depends on how the bytes were split into reads.

use std::mem::MaybeUninit;

use httparse::Header;
pub use weir_base::http_version::Version;

use super::fields::Census;
use super::rejection::{Rejection, RejectionReason};

/// Maximum number of fields in any head; `HeadLimits::fields` can only be lower.
pub const FIELDS_MAX: usize = 128;

/// Limits for one head. A head that exceeds them is rejected with 431, or with 414 if its target is
/// too long (RFC 6585 5, RFC 9110 15.5.15).
#[derive(Clone, Copy, Debug)]
pub struct HeadLimits {
    /// Maximum length of the head in bytes, including the empty line that ends it.
    pub head_bytes: usize,
    /// Maximum number of field lines; it cannot exceed `FIELDS_MAX`.
    pub fields: usize,
    /// Maximum length of the request target in bytes; RFC 9112 3 recommends at least 8000.
    pub target_bytes: usize,
}

impl Default for HeadLimits {
    fn default() -> Self {
        Self {
            head_bytes: 16 * 1024,
            fields: 100,
            target_bytes: 8 * 1024,
        }
    }
}

/// Memory for the parsed fields of one head, on the caller's stack. Creating it costs next to
/// nothing.
pub struct FieldStorage<'b> {
    pub(super) slots: [MaybeUninit<Header<'b>>; FIELDS_MAX],
    pub(super) census: MaybeUninit<Census>,
}

impl FieldStorage<'_> {
    /// Creates empty storage; the slots are not initialised.
    #[inline]
    #[must_use]
    pub fn new() -> Self {
        Self {
            slots: [const { MaybeUninit::uninit() }; FIELDS_MAX],
            census: MaybeUninit::uninit(),
        }
    }
}

impl Default for FieldStorage<'_> {
    fn default() -> Self {
        Self::new()
    }
}

/// The result of parsing a head: a complete and valid head, or the reason why there is none.
pub type Parsed<T> = Result<T, NoHead>;

/// The reason why there is no head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoHead {
    /// Valid so far: read more and parse again from the start.
    Partial,
    /// Respond with this status (502 if the head came from a backend) and close.
    Rejected(Rejection),
}

impl From<Rejection> for NoHead {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Rewrites the versions HTTP/1.2 to 1.9 in the first line of a head as HTTP/1.1, because a message
/// of a later minor version is processed as if it had the highest known version (RFC 9110 2.5).
/// Returns false if the line has no such version.
#[cold]
pub fn lower_version(head: &mut [u8]) -> bool {
    let line = head
        .split_mut(|byte| matches!(byte, b'\r' | b'\n'))
        .find(|line| !line.is_empty());
    let version = match line.unwrap_or_default() {
        // A status line begins with the version, a request line ends with it.
        [version @ .., _] if version.starts_with(b"HTTP/") => version.get_mut(..8),
        line => line.last_chunk_mut::<8>().map(|version| &mut version[..]),
    };
    match version {
        Some(
            [
                b'H',
                b'T',
                b'T',
                b'P',
                b'/',
                b'1',
                b'.',
                minor @ b'2'..=b'9',
            ],
        ) => {
            *minor = b'1';
            true
        }
        _ => false,
    }
}

/// Request method (RFC 9110 9). Methods are case-sensitive: `get` is `Other`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Always rejected: weir is not a tunnel.
    Connect,
    /// RFC 9110 9.3.5
    Delete,
    /// RFC 9110 9.3.1
    Get,
    /// RFC 9110 9.3.2
    Head,
    /// RFC 9110 9.3.7
    Options,
    /// Any other token.
    Other,
    /// RFC 5789
    Patch,
    /// RFC 9110 9.3.3
    Post,
    /// RFC 9110 9.3.4
    Put,
    /// RFC 9110 9.3.8
    Trace,
}

impl Method {
    /// Returns the method that a token names.
    #[must_use]
    pub(crate) fn from_token(token: &[u8]) -> Self {
        match token {
            b"GET" => Self::Get,
            b"POST" => Self::Post,
            b"HEAD" => Self::Head,
            b"PUT" => Self::Put,
            b"DELETE" => Self::Delete,
            b"OPTIONS" => Self::Options,
            b"PATCH" => Self::Patch,
            b"TRACE" => Self::Trace,
            b"CONNECT" => Self::Connect,
            _ => Self::Other,
        }
    }

    /// Returns the method of a request that may be incomplete or invalid.
    #[must_use]
    pub fn at_start(request: &[u8]) -> Self {
        let line = request.trim_ascii_start();
        Self::from_token(line.split(|byte| *byte == b' ').next().unwrap_or_default())
    }

    /// Reports whether repeating the request has the same intended effect (RFC 9110 9.2.2).
    #[must_use]
    pub fn is_idempotent(self) -> bool {
        matches!(
            self,
            Self::Delete | Self::Get | Self::Head | Self::Options | Self::Put | Self::Trace
        )
    }
}

/// Returns the offset of `part` in `whole`. `part` must be a slice of `whole`.
#[inline]
pub(super) fn offset(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr().addr().wrapping_sub(whole.as_ptr().addr())
}

/// Converts an httparse error to a rejection; `head` serves only to recognise an obs-fold (RFC 9112
/// 5.2).
#[cold]
pub(super) fn syntax_rejection(error: httparse::Error, head: &[u8]) -> Rejection {
    match error {
        httparse::Error::HeaderName if has_fold(head) => Rejection::bad(RejectionReason::ObsFold),
        httparse::Error::HeaderName => Rejection::bad(RejectionReason::FieldName),
        httparse::Error::HeaderValue => Rejection::bad(RejectionReason::FieldValue),
        httparse::Error::NewLine => Rejection::bad(RejectionReason::LineEnd),
        httparse::Error::Status => Rejection::bad(RejectionReason::StatusLine),
        httparse::Error::Token => Rejection::bad(RejectionReason::RequestLine),
        httparse::Error::TooManyHeaders => Rejection::new(431, RejectionReason::TooManyFields),
        httparse::Error::Version => Rejection::bad(RejectionReason::Version),
    }
}

fn has_fold(head: &[u8]) -> bool {
    let end = memchr::memmem::find(head, b"\r\n\r\n").unwrap_or(head.len());
    head[..end]
        .windows(2)
        .any(|pair| matches!(pair, b"\n " | b"\n\t"))
}
