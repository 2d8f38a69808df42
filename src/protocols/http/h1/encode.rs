//! Writes the head for the other side: canonical HTTP/1.1 from the parsed head.
//!
//! The start line, Host, framing and connection fields are always generated here; the remaining
//! fields are copied in order as `name: value`. Lines that are already in exactly this form in the
//! buffer are copied in one piece, which yields the same bytes.

use httparse::Header;
use weir_base::cold::unlikely;
use weir_base::trace::TEXT_BYTES as TRACEPARENT_BYTES;

use super::body::BodyFraming;
use super::framing::Framing;
use super::passthrough::{
    begins_as_written, has_status_line_as_written, length_as_written, write_kept, write_lines,
};
use super::request::{LOOP_NAME, RequestHead};
use super::response::{ResponseHead, has_no_body};
use crate::fields::{FieldKind, FieldSet, is_folded, is_value_byte, trim};
use crate::head::{Method, Version};
use crate::local_reply::reason_phrase;

/// Number of bytes reserved for the fields we add to a head, so that one `reserve` is enough.
const ADDED_BYTES: usize = 256;

/// The fields that inform the backend about the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarding {
    /// `Forwarded` (RFC 7239).
    Forwarded,
    /// No such field.
    None,
    /// `X-Forwarded-For` and `X-Forwarded-Proto`.
    XForwarded,
}

/// Changes to a request on its way to the backend.
#[derive(Clone, Copy, Debug)]
pub struct RequestEdits<'a> {
    /// Host for an HTTP/1.0 request that has none.
    pub host: &'a str,
    /// The forwarding fields we write. All such fields from an untrusted peer are dropped. To those
    /// of a trusted peer we append ours, and drop the fields of the other kind (`Forwarded` or
    /// `X-Forwarded-*`), because no trusted proxy has checked them. With `Forwarding::None`, all
    /// fields of a trusted peer pass unchanged.
    pub forwarding: Forwarding,
    /// True if the peer is a trusted proxy: append to its fields instead of replacing them.
    pub trust_forwarded: bool,
    /// The name, in lower case, of the header in which trusted proxies name the client. The header
    /// is dropped if it comes from another peer or is spelled with underscores.
    pub client_header: Option<&'a str>,
    /// The client's address as text.
    pub client: &'a str,
    /// The client's address from the `client_address_header` of a trusted proxy, or empty. If the
    /// proxy has sent no X-Forwarded-For or Forwarded, the field to the backend begins with it.
    pub named_client: &'a str,
    /// `http` or `https`.
    pub proto: &'a str,
    /// The client's certificate in the format of Client-Cert (RFC 9440).
    pub client_certificate: Option<&'a [u8]>,
    /// Our pseudonym for Via (RFC 9110 7.6.3).
    pub via: Option<&'a str>,
    /// The X-Request-Id to send, instead of the client's.
    pub request_id: Option<&'a [u8]>,
    /// The trace context to send, if tracing is enabled.
    pub trace: Option<&'a TraceEdit>,
}

/// The trace fields of a request.
#[derive(Clone, Copy, Debug)]
pub struct TraceEdit {
    /// `traceparent`, which replaces the client's.
    pub parent: [u8; TRACEPARENT_BYTES],
    /// True if the client's `tracestate` belongs to this trace and is forwarded.
    pub keeps_state: bool,
}

/// A field that weir itself adds to a response.
#[derive(Clone, Copy, Debug)]
pub struct OwnField<'a> {
    pub name: &'a [u8],
    /// The value; the field is omitted if its value could break the head.
    pub value: &'a [u8],
    /// True if fields of this name from the backend are dropped, because clients must be able to
    /// trust ours.
    pub replaces: bool,
}

/// Changes to a response on its way to the client.
#[derive(Clone, Copy, Debug)]
pub struct ResponseEdits<'a> {
    /// The method of the request: a response to HEAD has no body, whatever its fields declare.
    pub method: Method,
    /// The client's HTTP version.
    pub client: Version,
    /// True to send `Connection: close`. It is always sent when only closing can end the body.
    pub close: bool,
    /// The framing in which the body will be sent, as passed to `Body::new`.
    pub output: BodyFraming,
    /// Our pseudonym for Via.
    pub via: Option<&'a str>,
    /// Request ID to send as X-Request-Id, instead of the backend's.
    pub request_id: Option<&'a [u8]>,
    /// Fields to add.
    pub own: &'a [OwnField<'a>],
    /// Date to add if the backend sent none, as RFC 9110 6.6.1 requires of a proxy with a clock.
    pub date: Option<&'a [u8]>,
    /// True if the response is a 101 that was checked against the request, so that the connection
    /// becomes a tunnel.
    pub upgrade: bool,
}

/// Appends the canonical HTTP/1.1 head of the request, for a persistent upstream connection.
#[inline(always)]
pub fn write_request(out: &mut Vec<u8>, head: &RequestHead<'_, '_>, edits: &RequestEdits<'_>) {
    out.reserve(head.bytes.len() + ADDED_BYTES);
    let begins_well = begins_as_written(head);
    if unlikely(!begins_well) {
        write_request_line(out, head);
        let host = match head.authority() {
            b"" => edits.host.as_bytes(),
            authority => authority,
        };
        write_field(out, b"Host", host);
    }
    let mut dropped = replaced_fields(head, edits);
    let length = length_as_written(head.fields, head.census);
    if let Some(index) = length {
        dropped = dropped.without(index);
    }
    if begins_well {
        write_lines(out, head.bytes, head.fields, 0, dropped.without(0));
    } else {
        write_kept(out, head.bytes, head.fields, head.census, dropped);
    }
    match head.framing() {
        Framing::Chunked => write_field(out, b"Transfer-Encoding", b"chunked"),
        Framing::Length(value) if length.is_none() => write_number(out, b"Content-Length", value),
        Framing::Empty | Framing::Length(_) | Framing::UntilClose => {}
    }
    if unlikely(head.expects_continue()) {
        write_field(out, b"Expect", b"100-continue");
    }
    if let Some(count) = unlikely(head.max_forwards) {
        write_number(out, b"Max-Forwards", count);
    }
    if let Some(protocols) = unlikely(head.upgrade()) {
        write_field(out, b"Connection", b"upgrade");
        write_field(out, b"Upgrade", protocols);
    }
    write_forwarding(out, head, edits);
    if let Some(certificate) = unlikely(edits.client_certificate) {
        write_field(out, b"Client-Cert", certificate);
    }
    write_via(out, head.version(), edits.via);
    if let Some(id) = edits.request_id {
        write_checked_field(out, b"X-Request-Id", id);
    }
    if let Some(trace) = edits.trace {
        write_field(out, b"traceparent", &trace.parent);
    }
    if unlikely(may_run_in_a_circle(head)) {
        write_field(out, b"CDN-Loop", LOOP_NAME);
    }
    out.extend_from_slice(b"\r\n");
}

/// Returns the fields that the request does not keep: those of the client's connection, and those
/// that weir writes itself.
#[inline(always)]
fn replaced_fields(head: &RequestHead<'_, '_>, edits: &RequestEdits<'_>) -> FieldSet {
    let mut dropped = head.dropped.union(dropped_forwarding(head, edits));
    if edits.request_id.is_some() {
        dropped = dropped.union(head.census.by_kind(FieldKind::RequestId));
    }
    if unlikely(head.max_forwards.is_some()) {
        dropped = dropped.union(head.census.by_kind(FieldKind::MaxForwards));
    }
    if let Some(name) = unlikely(edits.client_header) {
        let like = fields_like(head.fields, name.as_bytes());
        // A trusted proxy sets the header itself. A field that backends take for the same header,
        // such as CF_Connecting_IP, comes from the proxy's client.
        dropped = dropped.union(if edits.trust_forwarded {
            like.difference(fields_named(head.fields, name.as_bytes()))
        } else {
            like
        });
    }
    if let Some(trace) = edits.trace {
        dropped = dropped.union(fields_named(head.fields, b"traceparent"));
        if !trace.keeps_state {
            dropped = dropped.union(fields_named(head.fields, b"tracestate"));
        }
    }
    dropped
}

fn write_request_line(out: &mut Vec<u8>, head: &RequestHead<'_, '_>) {
    out.extend_from_slice(head.method_text());
    out.push(b' ');
    if head.target().first() == Some(&b'?') {
        out.push(b'/');
    }
    out.extend_from_slice(head.target());
    out.extend_from_slice(b" HTTP/1.1\r\n");
}

/// Appends the canonical HTTP/1.1 head of the response.
#[inline(always)]
pub fn write_response(out: &mut Vec<u8>, head: &ResponseHead<'_, '_>, edits: &ResponseEdits<'_>) {
    out.reserve(head.bytes.len() + ADDED_BYTES);
    let begins_well = has_status_line_as_written(head);
    if unlikely(!begins_well) {
        write_status_line(out, head.status(), head.reason);
    }
    let mut dropped = head.dropped;
    if edits.request_id.is_some() {
        dropped = dropped.union(head.census.by_kind(FieldKind::RequestId));
    }
    let is_chunked = edits.output == BodyFraming::Chunked
        && edits.method != Method::Head
        && !has_no_body(head.status());
    if !is_chunked {
        dropped = dropped.union(head.census.by_kind(FieldKind::Trailer));
    }
    for own in edits.own.iter().filter(|own| own.replaces) {
        dropped = dropped.union(fields_named(head.fields, own.name));
    }
    let length = if is_chunked {
        None
    } else {
        head.declared_length()
    };
    let stays = length.and_then(|_| length_as_written(head.fields, head.census));
    if let Some(index) = stays {
        dropped = dropped.without(index);
    }
    if begins_well {
        write_lines(out, head.bytes, head.fields, 0, dropped);
    } else {
        write_kept(out, head.bytes, head.fields, head.census, dropped);
    }
    if is_chunked {
        write_field(out, b"Transfer-Encoding", b"chunked");
    } else if let (Some(length), None) = (length, stays) {
        write_number(out, b"Content-Length", length);
    }
    let delivered_until_close = !is_chunked
        && matches!(
            head.framing(edits.method),
            Framing::Chunked | Framing::UntilClose
        );
    write_connection(out, head, edits, delivered_until_close);
    write_via(out, head.version(), edits.via);
    if let Some(id) = edits.request_id {
        write_checked_field(out, b"X-Request-Id", id);
    }
    write_own(out, edits.own);
    if let Some(date) = edits.date
        && head.status() >= 200
        && head.census.by_kind(FieldKind::Date).is_empty()
    {
        write_field(out, b"Date", date);
    }
    out.extend_from_slice(b"\r\n");
}

/// Returns the fields of this name, ignoring case.
fn fields_named(fields: &[Header<'_>], name: &[u8]) -> FieldSet {
    let mut found = FieldSet::EMPTY;
    for (index, field) in fields.iter().enumerate() {
        if field.name.as_bytes().eq_ignore_ascii_case(name) {
            found.insert(index);
        }
    }
    found
}

/// Returns the fields whose name many backends treat as equal to `name`, because they ignore case
/// and read `_` as `-`. `name` is in lower case.
fn fields_like(fields: &[Header<'_>], name: &[u8]) -> FieldSet {
    let mut found = FieldSet::EMPTY;
    for (index, field) in fields.iter().enumerate() {
        if is_folded(field.name.as_bytes(), name) {
            found.insert(index);
        }
    }
    found
}

#[inline]
pub(crate) fn write_own(out: &mut Vec<u8>, own: &[OwnField<'_>]) {
    for field in own {
        write_checked_field(out, field.name, field.value);
    }
}

/// Writes Connection, and Upgrade where it has a meaning: in the 101 of an agreed upgrade and as
/// the advice of a 426 (RFC 9110 15.5.22). Interim responses have no connection fields.
#[inline]
fn write_connection(
    out: &mut Vec<u8>,
    head: &ResponseHead<'_, '_>,
    edits: &ResponseEdits<'_>,
    until_close: bool,
) {
    if head.is_interim() {
        return;
    }
    let close = edits.close || until_close;
    match head.upgrade_offer {
        Some(protocol) if head.status() == 101 && edits.upgrade => {
            write_field(out, b"Connection", b"upgrade");
            return write_field(out, b"Upgrade", protocol);
        }
        Some(protocols) if head.status() == 426 => {
            let options: &[u8] = if close { b"close, upgrade" } else { b"upgrade" };
            write_field(out, b"Connection", options);
            return write_field(out, b"Upgrade", protocols);
        }
        _ => {}
    }
    if unlikely(close) {
        write_field(out, b"Connection", b"close");
    } else if unlikely(edits.client == Version::Http10) {
        write_field(out, b"Connection", b"keep-alive");
    }
}

/// Reports whether the request may have passed weir before, because it has a field that weir adds.
/// Only such requests get a CDN-Loop.
#[inline]
fn may_run_in_a_circle(head: &RequestHead<'_, '_>) -> bool {
    head.census.has(&[
        FieldKind::CdnLoop,
        FieldKind::Forwarded,
        FieldKind::ForwardedFor,
        FieldKind::RequestId,
    ])
}

/// Returns the client's forwarding fields that must not reach the backend unchanged.
#[inline]
fn dropped_forwarding(head: &RequestHead<'_, '_>, edits: &RequestEdits<'_>) -> FieldSet {
    let kinds: &[FieldKind] = match (edits.trust_forwarded, edits.forwarding) {
        (false, _) => &[
            FieldKind::Forwarded,
            FieldKind::ForwardedFor,
            FieldKind::ForwardedOther,
            FieldKind::ForwardedProto,
        ],
        (true, Forwarding::None) => &[],
        (true, Forwarding::XForwarded) => &[FieldKind::Forwarded, FieldKind::ForwardedFor],
        (true, Forwarding::Forwarded) => &[
            FieldKind::Forwarded,
            FieldKind::ForwardedFor,
            FieldKind::ForwardedOther,
            FieldKind::ForwardedProto,
        ],
    };
    head.census.any(kinds)
}

#[inline]
fn write_forwarding(out: &mut Vec<u8>, head: &RequestHead<'_, '_>, edits: &RequestEdits<'_>) {
    match edits.forwarding {
        Forwarding::None => {}
        Forwarding::XForwarded => {
            out.extend_from_slice(b"X-Forwarded-For: ");
            write_trusted(out, head, edits, FieldKind::ForwardedFor);
            out.extend_from_slice(edits.client.as_bytes());
            out.extend_from_slice(b"\r\n");
            let passed =
                edits.trust_forwarded && !head.census.by_kind(FieldKind::ForwardedProto).is_empty();
            if !passed {
                write_field(out, b"X-Forwarded-Proto", edits.proto.as_bytes());
            }
        }
        Forwarding::Forwarded => {
            out.extend_from_slice(b"Forwarded: ");
            write_trusted(out, head, edits, FieldKind::Forwarded);
            write_node(out, edits.client, true);
            for part in [";proto=", edits.proto, "\r\n"] {
                out.extend_from_slice(part.as_bytes());
            }
        }
    }
}

/// Writes the list elements that a trusted peer sent, each followed by a comma, so that ours can be
/// appended.
#[inline]
fn write_trusted(
    out: &mut Vec<u8>,
    head: &RequestHead<'_, '_>,
    edits: &RequestEdits<'_>,
    kind: FieldKind,
) {
    if !edits.trust_forwarded {
        return;
    }
    if head.census.by_kind(kind).is_empty() && !edits.named_client.is_empty() {
        write_node(out, edits.named_client, kind == FieldKind::Forwarded);
        out.extend_from_slice(b", ");
    }
    for index in head.census.by_kind(kind).iter() {
        let value = head.fields[index].value;
        if !value.is_empty() {
            out.extend_from_slice(value);
            out.extend_from_slice(b", ");
        }
    }
}

/// Writes an address as an element of X-Forwarded-For, or of `Forwarded` if `is_pair` is set.
#[inline]
fn write_node(out: &mut Vec<u8>, address: &str, is_pair: bool) {
    // An IPv6 address is quoted because of its colons (RFC 7239 section 6).
    let parts = match (is_pair, address.contains(':')) {
        (false, _) => ["", address, ""],
        (true, false) => ["for=", address, ""],
        (true, true) => ["for=\"[", address, "]\""],
    };
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
}

/// Writes `HTTP/1.1 status reason`, with the standard reason if none was given.
pub(crate) fn write_status_line(out: &mut Vec<u8>, status: u16, reason: &str) {
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(itoa::Buffer::new().format(status).as_bytes());
    out.push(b' ');
    out.extend_from_slice(match trim(reason.as_bytes()) {
        b"" => reason_phrase(status).as_bytes(),
        reason => reason,
    });
    out.extend_from_slice(b"\r\n");
}

#[inline]
pub(crate) fn write_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    out.extend_from_slice(name);
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// Writes a field whose value we have not parsed, unless it could break the head.
#[inline]
pub(crate) fn write_checked_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    if !value.is_empty()
        && trim(value).len() == value.len()
        && value.iter().all(|b| is_value_byte(*b))
    {
        write_field(out, name, value);
    }
}

#[inline]
pub(crate) fn write_number(out: &mut Vec<u8>, name: &[u8], number: u64) {
    write_field(out, name, itoa::Buffer::new().format(number).as_bytes());
}

/// Writes `Via: 1.1 pseudonym`, with the version in which the message was received (RFC 9110
/// 7.6.3).
#[inline]
fn write_via(out: &mut Vec<u8>, received: Version, pseudonym: Option<&str>) {
    let Some(pseudonym) = unlikely(pseudonym) else {
        return;
    };
    let version: &[u8] = match received {
        Version::Http10 => b"Via: 1.0 ",
        Version::Http11 => b"Via: 1.1 ",
        Version::Http2 => b"Via: 2 ",
        Version::Http3 => b"Via: 3 ",
    };
    out.extend_from_slice(version);
    out.extend_from_slice(pseudonym.as_bytes());
    out.extend_from_slice(b"\r\n");
}
