//! The request target (RFC 9112 3.2): its form, its path, and the authority it specifies.
//!
//! Targets are never normalised: router and backend must see the same bytes, so dot segments,
//! escapes and empty segments pass unchanged. Fragments, non-ASCII bytes, schemes other than
//! http(s), userinfo, and every form that does not fit the method are rejected.

use super::head::Method;
use super::host::Authority;
use super::rejection::{Rejection, RejectionReason};

/// A valid target and its parts.
pub(super) struct RequestTarget<'b> {
    /// The target to forward.
    pub(super) text: &'b [u8],
    /// The path for routing.
    pub(super) path: &'b [u8],
    /// The authority of an absolute-form target; overrides Host.
    pub(super) authority: Option<Authority<'b>>,
}

impl<'b> RequestTarget<'b> {
    /// Parses origin-form, absolute-form or asterisk-form (RFC 9112 3.2).
    #[inline(always)]
    pub(super) fn parse(text: &'b [u8], method: Method) -> Result<Self, Rejection> {
        if !text.is_ascii() {
            return Err(Rejection::bad(RejectionReason::TargetByte));
        }
        if text.first() == Some(&b'/') {
            return Ok(Self {
                text,
                path: strip_query(text)?,
                authority: None,
            });
        }
        Self::parse_other_forms(text, method)
    }

    #[cold]
    fn parse_other_forms(text: &'b [u8], method: Method) -> Result<Self, Rejection> {
        if text == b"*" && method == Method::Options {
            return Ok(Self {
                text,
                path: text,
                authority: None,
            });
        }
        let rest = strip_scheme(text).ok_or(Rejection::bad(RejectionReason::TargetForm))?;
        let end = rest
            .iter()
            .position(|b| matches!(b, b'/' | b'?' | b'#'))
            .unwrap_or(rest.len());
        let authority = Some(Authority::parse(&rest[..end])?);
        let text = match &rest[end..] {
            // The last proxy sends `*` if the URI of an OPTIONS request has no path (RFC 9112
            // 3.2.4).
            [] if method == Method::Options => b"*",
            [] => b"/",
            text => text,
        };
        let path = strip_query(text)?;
        Ok(Self {
            text,
            path: if path.is_empty() { b"/" } else { path },
            authority,
        })
    }
}

fn strip_scheme(text: &[u8]) -> Option<&[u8]> {
    [&b"http://"[..], b"https://"]
        .into_iter()
        .find_map(|scheme| {
            let (start, rest) = text.split_at_checked(scheme.len())?;
            start.eq_ignore_ascii_case(scheme).then_some(rest)
        })
}

/// Returns the part before the query. Rejects a fragment, which must not be sent and which parsers
/// interpret differently.
#[inline]
fn strip_query(target: &[u8]) -> Result<&[u8], Rejection> {
    match memchr::memchr2(b'?', b'#', target) {
        None => Ok(target),
        Some(at) if memchr::memchr(b'#', &target[at..]).is_some() => {
            Err(Rejection::bad(RejectionReason::TargetFragment))
        }
        Some(at) => Ok(&target[..at]),
    }
}
