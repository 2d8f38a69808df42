//! Parses a request head (RFC 9112 3), and rejects every ambiguous one.
//!
//! Everything that a backend might interpret differently is rejected here: framing, Host, target
//! form, line ends. `RequestHead` describes the result and borrows the buffer; `write_request`
//! generates the forwarded head from it.

use std::mem::MaybeUninit;

use httparse::Header;
use weir_base::cold::unlikely;

use super::framing::{self, Declared, Framing};
use crate::connection::{ConnectionOptions, upgrade_value};
use crate::fields::{Census, FieldKind, FieldSet, find, list, number};
use crate::head::{
    FIELDS_MAX, FieldStorage, HeadLimits, Method, NoHead, Parsed, Version, offset, syntax_rejection,
};
use crate::host::Authority;
use crate::rejection::{Rejection, RejectionReason};
use crate::target::RequestTarget;

/// Maximum number of empty lines before a request line; RFC 9112 2.2 asks to accept at least one.
const LEADING_LINES_MAX: usize = 2;

/// Number of times that weir may add itself to the CDN-Loop of a request. A request that passes
/// more often runs in a circle: a backend leads back to a listener.
const HOPS_MAX: usize = 20;

/// Our name in CDN-Loop (RFC 8586).
pub(crate) const LOOP_NAME: &[u8] = b"weir";

/// Maximum length of a method in bytes. Registered methods have at most 17 (UPDATEREDIRECTREF).
pub(crate) const METHOD_BYTES_MAX: usize = 32;

/// A request head that was parsed completely.
#[derive(Clone, Copy, Debug)]
pub struct RequestHead<'s, 'b> {
    pub(crate) bytes: &'b [u8],
    pub(crate) fields: &'s [Header<'b>],
    pub(crate) census: &'s Census,
    /// Fields never forwarded, whatever the edits are.
    pub(crate) dropped: FieldSet,
    /// Fields that `fields_named` leaves out.
    hidden: FieldSet,
    pub(crate) max_forwards: Option<u64>,
    method_text: &'b [u8],
    target: &'b [u8],
    path: &'b [u8],
    authority: Authority<'b>,
    upgrade: Option<&'b [u8]>,
    framing: Framing,
    head_len: usize,
    method: Method,
    version: Version,
    keeps_alive: bool,
    expects_continue: bool,
}

impl<'s, 'b> RequestHead<'s, 'b> {
    /// Returns the length of the head in the buffer, including leading empty lines.
    #[must_use]
    pub fn head_len(&self) -> usize {
        self.head_len
    }

    /// Returns the method; `Other` if it is not a known one.
    #[must_use]
    pub fn method(&self) -> Method {
        self.method
    }

    /// Returns the method as sent.
    #[must_use]
    pub fn method_text(&self) -> &'b [u8] {
        self.method_text
    }

    /// Returns the target to forward: origin-form, or `*` (RFC 9112 3.2). It begins with `?` only
    /// for an absolute-form target with a query and no path; `write_request` adds the `/`.
    #[must_use]
    pub fn target(&self) -> &'b [u8] {
        self.target
    }

    /// Returns the path, byte for byte as forwarded, without the query.
    #[must_use]
    pub fn path(&self) -> &'b [u8] {
        self.path
    }

    /// Returns the effective host without its port, in the client's spelling. Empty only for
    /// HTTP/1.0 without Host.
    #[must_use]
    pub fn host(&self) -> &'b [u8] {
        self.authority.host
    }

    /// Returns host and port as forwarded in the Host field; the target's if it was in
    /// absolute-form (RFC 9112 3.2.2).
    #[must_use]
    pub fn authority(&self) -> &'b [u8] {
        self.authority.text
    }

    /// Returns the version of the client's message; forwarded requests are always HTTP/1.1.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the framing of the body; never `UntilClose` (RFC 9112 6.3).
    #[must_use]
    pub fn framing(&self) -> Framing {
        self.framing
    }

    /// Reports whether the client wants another exchange on this connection (RFC 9112 9.3).
    #[must_use]
    pub fn keeps_alive(&self) -> bool {
        self.keeps_alive
    }

    /// Reports whether the client waits for 100 (Continue) before it sends the body (RFC 9110
    /// 10.1.1).
    #[must_use]
    pub fn expects_continue(&self) -> bool {
        self.expects_continue
    }

    /// Returns the protocols offered by a valid pair of Connection: upgrade and Upgrade (RFC 9110
    /// 7.8). A 101 is acceptable only if this is `Some`, and only once the request body is
    /// complete.
    #[must_use]
    pub fn upgrade(&self) -> Option<&'b [u8]> {
        self.upgrade
    }

    /// Returns the first field of that name as the client sent it.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'b [u8]> {
        find(self.fields, name)
    }

    /// Returns all fields as the client sent them, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&'b str, &'b [u8])> + use<'s, 'b> {
        self.fields.iter().map(|field| (field.name, field.value))
    }

    /// Returns the values of all fields of that name that may reach the backend. Omits fields
    /// nominated by Connection, and fields such as `Content_Length`, whose name equals one that we
    /// act on if `_` is read as `-`.
    pub fn fields_named(&self, name: &str) -> impl DoubleEndedIterator<Item = &'b [u8]> {
        self.fields_where(move |field| field.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }

    /// Returns the fields whose names pass a test, with the same omissions.
    #[inline]
    pub fn fields_where(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> impl DoubleEndedIterator<Item = (&'b str, &'b [u8])> {
        let all = self.fields.iter().enumerate();
        all.filter(move |(index, field)| is_wanted(field.name) && !self.hidden.contains(*index))
            .map(|(_, field)| (field.name, field.value))
    }

    /// Returns the same head for a client that has already received 100 (Continue).
    #[must_use]
    pub fn without_expectation(self) -> Self {
        RequestHead {
            expects_continue: false,
            ..self
        }
    }

    /// Marks the head as that of a stream of HTTP/2 or HTTP/3, which carries only one request.
    pub fn set_stream(&mut self, version: Version) {
        self.version = version;
        self.keeps_alive = false;
    }
}

/// Parses a request head from the start of `bytes`.
///
/// Rejections: 400 for bad or ambiguous syntax, 405 or 501 for unsupported methods, 414 and 431 for
/// size, 417 for an unknown expectation, 501 for an unknown transfer coding, 505 for an unsupported
/// version. One rejection is not an error: 204 for OPTIONS with `Max-Forwards: 0`, to which weir
/// itself must respond (RFC 9110 7.6.2).
#[inline(always)]
pub fn parse_request<'s, 'b>(
    bytes: &'b [u8],
    limits: &HeadLimits,
    storage: &'s mut FieldStorage<'b>,
) -> Parsed<RequestHead<'s, 'b>> {
    let window = &bytes[..bytes.len().min(limits.head_bytes)];
    let is_full = window.len() == limits.head_bytes;
    let skipped = match leading_lines(window) {
        Ok(Some(skipped)) => skipped,
        Ok(None) if is_full => {
            return Err(Rejection::new(431, RejectionReason::HeadTooLarge).into());
        }
        Ok(None) => return Err(NoHead::Partial),
        Err(rejection) => return Err(NoHead::Rejected(rejection)),
    };
    let slots = &mut storage.slots[..limits.fields.min(FIELDS_MAX)];
    let mut tokens = httparse::Request::new(&mut []);
    match tokens.parse_with_uninit_headers(&window[skipped..], slots) {
        Ok(httparse::Status::Complete(len)) => {
            let head = &window[skipped..skipped + len];
            understand(head, skipped, tokens, limits, &mut storage.census)
        }
        Ok(httparse::Status::Partial) => unfinished(is_full, tokens.path, limits),
        Err(httparse::Error::Version) => {
            match version_rejection(&window[skipped..], tokens.path.unwrap_or_default()) {
                Some(rejection) => Err(NoHead::Rejected(rejection)),
                None => unfinished(is_full, tokens.path, limits),
            }
        }
        Err(error) => Err(NoHead::Rejected(syntax_rejection(
            error,
            &window[skipped..],
        ))),
    }
}

/// Returns the length of the accepted empty lines; `None` if more bytes are needed to decide.
#[inline]
fn leading_lines(bytes: &[u8]) -> Result<Option<usize>, Rejection> {
    let mut at = 0;
    loop {
        match &bytes[at..] {
            [] | [b'\r'] => return Ok(None),
            [b'\r', b'\n', ..] if at < 2 * LEADING_LINES_MAX => at += 2,
            [b'\r' | b'\n', ..] => return Err(Rejection::bad(RejectionReason::EmptyLines)),
            _ => return Ok(Some(at)),
        }
    }
}

#[cold]
fn unfinished<T>(is_full: bool, path: Option<&str>, limits: &HeadLimits) -> Parsed<T> {
    if !is_full {
        return Err(NoHead::Partial);
    }
    match path {
        Some(path) if path.len() <= limits.target_bytes => {
            Err(Rejection::new(431, RejectionReason::HeadTooLarge).into())
        }
        _ => Err(Rejection::new(414, RejectionReason::TargetTooLong).into()),
    }
}

/// Returns 505 for a well-formed unsupported version, 400 for anything else; `None` if more bytes
/// are needed to decide.
#[cold]
fn version_rejection(head: &[u8], path: &str) -> Option<Rejection> {
    let text = &head[(offset(head, path.as_bytes()) + path.len() + 1).min(head.len())..];
    for (at, expected) in b"HTTP/d.d\r".iter().enumerate() {
        let byte = text.get(at)?;
        let fits = if *expected == b'd' {
            byte.is_ascii_digit()
        } else {
            byte == expected
        };
        if !fits {
            return Some(Rejection::bad(RejectionReason::Version));
        }
    }
    Some(Rejection::new(505, RejectionReason::Version))
}

#[inline(always)]
fn understand<'s, 'b>(
    head: &'b [u8],
    skipped: usize,
    tokens: httparse::Request<'s, 'b>,
    limits: &HeadLimits,
    room: &'s mut MaybeUninit<Census>,
) -> Parsed<RequestHead<'s, 'b>> {
    let fields: &'s [Header<'b>] = tokens.headers;
    let method_text = tokens.method.unwrap_or_default().as_bytes();
    let target = tokens.path.unwrap_or_default().as_bytes();
    let version = if tokens.version == Some(0) {
        Version::Http10
    } else {
        Version::Http11
    };
    if target.len() > limits.target_bytes {
        return Err(Rejection::new(414, RejectionReason::TargetTooLong).into());
    }
    let census = Census::take(room, head, fields)?;
    let method = allowed_method(method_text)?;
    let target = RequestTarget::parse(target, method)?;
    let authority = effective_host(target.authority, fields, census, version)?;
    let framing = match framing::for_request(fields, census, version)? {
        Declared::Chunked => Framing::Chunked,
        Declared::Length(length) => Framing::Length(length),
        Declared::Nothing => Framing::Empty,
    };
    if method == Method::Trace && framing != Framing::Empty {
        return Err(Rejection::bad(RejectionReason::TraceBody).into());
    }
    let options = ConnectionOptions::read(fields, census)?;
    let upgrade = if options.upgrade && version == Version::Http11 {
        upgrade_value(fields, census)
    } else {
        None
    };
    Ok(RequestHead {
        bytes: head,
        fields,
        census,
        dropped: options.nominated.union(always_dropped(census, framing)),
        hidden: options.nominated.union(census.by_kind(FieldKind::Twin)),
        max_forwards: check_hops(method, fields, census)?,
        method_text,
        target: target.text,
        path: target.path,
        authority,
        upgrade,
        framing,
        head_len: skipped + head.len(),
        method,
        version,
        keeps_alive: !options.close && (version == Version::Http11 || options.keep_alive),
        expects_continue: expectation(fields, census, version)?
            && !matches!(framing, Framing::Empty | Framing::Length(0)),
    })
}

/// Returns the fields that are regenerated or not sent at all.
#[inline(always)]
fn always_dropped(census: &Census, framing: Framing) -> FieldSet {
    let dropped = census.any(&[
        FieldKind::Connection,
        FieldKind::ContentLength,
        FieldKind::Expect,
        FieldKind::Hop,
        FieldKind::Host,
        FieldKind::TransferEncoding,
        FieldKind::Twin,
        FieldKind::Upgrade,
    ]);
    match framing {
        // Trailer announces trailers, which only a chunked body can carry (RFC 9110 6.6.2).
        Framing::Chunked => dropped,
        _ => dropped.union(census.by_kind(FieldKind::Trailer)),
    }
}

#[inline]
fn allowed_method(text: &[u8]) -> Result<Method, Rejection> {
    if text.len() > METHOD_BYTES_MAX {
        return Err(Rejection::new(501, RejectionReason::MethodTooLong));
    }
    match Method::from_token(text) {
        Method::Connect => Err(Rejection::new(501, RejectionReason::Connect)),
        method => Ok(method),
    }
}

/// Requires exactly one valid Host in HTTP/1.1, at most one in 1.0; the target's authority takes
/// precedence over it (RFC 9112 3.2, 3.2.2).
#[inline(always)]
fn effective_host<'b>(
    from_target: Option<Authority<'b>>,
    fields: &[Header<'b>],
    census: &Census,
    version: Version,
) -> Result<Authority<'b>, Rejection> {
    let hosts = census.by_kind(FieldKind::Host);
    if hosts.is_several() {
        return Err(Rejection::bad(RejectionReason::HostRepeated));
    }
    let from_field = match hosts.first() {
        Some(index) if fields[index].value.is_empty() && version == Version::Http10 => {
            Authority::NONE
        }
        Some(index) => Authority::parse(fields[index].value)?,
        None if version == Version::Http10 => Authority::NONE,
        None => return Err(Rejection::bad(RejectionReason::HostMissing)),
    };
    Ok(from_target.unwrap_or(from_field))
}

/// Reports whether 100-continue is expected; HTTP/1.0 cannot expect anything (RFC 9110 10.1.1).
#[inline]
fn expectation(
    fields: &[Header<'_>],
    census: &Census,
    version: Version,
) -> Result<bool, Rejection> {
    let expects = census.by_kind(FieldKind::Expect);
    if expects.is_empty() || version == Version::Http10 {
        return Ok(false);
    }
    if expects
        .iter()
        .all(|index| fields[index].value.eq_ignore_ascii_case(b"100-continue"))
    {
        return Ok(true);
    }
    Err(Rejection::new(417, RejectionReason::Expectation))
}

/// Checks the fields that count the proxies on the way. Returns the Max-Forwards to send.
#[inline]
fn check_hops(
    method: Method,
    fields: &[Header<'_>],
    census: &Census,
) -> Result<Option<u64>, Rejection> {
    if !unlikely(census.has(&[FieldKind::CdnLoop, FieldKind::MaxForwards])) {
        return Ok(None);
    }
    let passed = census
        .by_kind(FieldKind::CdnLoop)
        .iter()
        .flat_map(|index| list(fields[index].value));
    match passed.filter(|name| *name == LOOP_NAME).count() {
        ..HOPS_MAX => max_forwards(method, fields, census),
        _ => Err(Rejection::new(508, RejectionReason::Loop)),
    }
}

/// Returns the Max-Forwards to send, one less than received. The field has a meaning only for TRACE
/// and OPTIONS (RFC 9110 7.6.2).
fn max_forwards(
    method: Method,
    fields: &[Header<'_>],
    census: &Census,
) -> Result<Option<u64>, Rejection> {
    let set = census.by_kind(FieldKind::MaxForwards);
    if set.is_empty() || !matches!(method, Method::Options | Method::Trace) {
        return Ok(None);
    }
    if set.is_several() {
        return Err(Rejection::bad(RejectionReason::MaxForwards));
    }
    let text = set.first().map_or(&b""[..], |index| fields[index].value);
    match number(text, 9) {
        None => Err(Rejection::bad(RejectionReason::MaxForwards)),
        Some(0) if method == Method::Options => {
            Err(Rejection::new(204, RejectionReason::MaxForwardsZero))
        }
        Some(0) => Err(Rejection::new(405, RejectionReason::MaxForwardsZero)),
        Some(count) => Ok(Some(count - 1)),
    }
}
