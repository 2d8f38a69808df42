//! Parses a response head from a backend (RFC 9112 4); an ambiguous one becomes a 502.
//!
//! Responses are checked as strictly as requests: a backend that is confused about framing would
//! otherwise corrupt the next exchange on the connection. Only a repeated equal Content-Length is
//! accepted (RFC 9110 8.6).

use std::mem::MaybeUninit;

use httparse::Header;

use super::body::BodyFraming;
use super::framing::{self, Declared, Framing};
use crate::connection::{ConnectionOptions, upgrade_value};
use crate::fields::{Census, FieldKind, FieldSet, find, is_same, list, number};
use crate::head::{
    FIELDS_MAX, FieldStorage, HeadLimits, Method, NoHead, Parsed, Version, syntax_rejection,
};
use crate::rejection::{Rejection, RejectionReason};

/// A response head that was parsed completely.
#[derive(Clone, Copy, Debug)]
pub struct ResponseHead<'s, 'b> {
    pub(crate) bytes: &'b [u8],
    pub(crate) fields: &'s [Header<'b>],
    pub(crate) census: &'s Census,
    /// Fields never forwarded, whatever the edits are.
    pub(crate) dropped: FieldSet,
    pub(crate) reason: &'b str,
    pub(crate) upgrade_offer: Option<&'b [u8]>,
    declared: Declared,
    status: u16,
    version: Version,
    keeps_alive: bool,
    switches: bool,
}

/// The way to send a body to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The framing to pass to `Body::new` and `write_response`.
    pub output: BodyFraming,
    /// True if only closing the client's connection can mark the end of the body.
    pub until_close: bool,
}

impl<'s, 'b> ResponseHead<'s, 'b> {
    /// Returns the length of the head in the buffer.
    #[must_use]
    pub fn head_len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the status, 100 to 999 (RFC 9110 15).
    #[must_use]
    pub fn status(&self) -> u16 {
        self.status
    }

    /// Returns the backend's HTTP version.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the framing of the body, which depends on the method of the request (RFC 9112 6.3).
    #[must_use]
    pub fn framing(&self, request: Method) -> Framing {
        if request == Method::Head || self.has_no_body_by_status() {
            return Framing::Empty;
        }
        match self.declared {
            Declared::Chunked => Framing::Chunked,
            Declared::Length(length) => Framing::Length(length),
            Declared::Nothing => Framing::UntilClose,
        }
    }

    /// Returns how to send the body: by its length if that is known; otherwise in chunks, or to an
    /// HTTP/1.0 client until the connection closes.
    #[must_use]
    pub fn delivery(&self, request: Method, client: Version) -> Delivery {
        let has_end = matches!(self.framing(request), Framing::Empty | Framing::Length(_));
        if has_end {
            return Delivery {
                output: BodyFraming::Raw,
                until_close: false,
            };
        }
        match client {
            Version::Http10 => Delivery {
                output: BodyFraming::Raw,
                until_close: true,
            },
            Version::Http11 | Version::Http2 | Version::Http3 => Delivery {
                output: BodyFraming::Chunked,
                until_close: false,
            },
        }
    }

    /// Reports whether the backend's connection may be reused, once the body is complete and if its
    /// framing is not `UntilClose` (RFC 9112 9.3). Also false if the fields declare a body that the
    /// status forbids: the next bytes may be that body instead of a response.
    #[must_use]
    pub fn keeps_alive(&self) -> bool {
        self.keeps_alive
    }

    /// Returns the seconds after which the backend closes the idle connection, if it announces them
    /// in a Keep-Alive field (RFC 2068 19.7.1.1).
    #[inline]
    #[must_use]
    pub fn keep_alive_timeout(&self) -> Option<u64> {
        if !self.census.has(&[FieldKind::Hop]) {
            return None;
        }
        self.census
            .by_kind(FieldKind::Hop)
            .iter()
            .map(|index| &self.fields[index])
            .filter(|field| is_same(field.name.as_bytes(), b"keep-alive"))
            .flat_map(|field| list(field.value))
            .find_map(parse_timeout)
    }

    /// Reports whether this is a 1xx other than 101, which the final response follows (RFC 9110
    /// 15.2).
    #[must_use]
    pub fn is_interim(&self) -> bool {
        self.status < 200 && self.status != 101
    }

    /// Returns the protocol of a well-formed 101. The caller rejects any 101 unless this is `Some`
    /// and the request's `upgrade()` was too.
    #[must_use]
    pub fn upgrade(&self) -> Option<&'b [u8]> {
        if self.switches {
            self.upgrade_offer
        } else {
            None
        }
    }

    /// Returns the first field of that name as the backend sent it.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'b [u8]> {
        find(self.fields, name)
    }

    /// Returns all fields as the backend sent them, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&'b str, &'b [u8])> + use<'s, 'b> {
        self.fields.iter().map(|field| (field.name, field.value))
    }

    /// Returns the Content-Length to send when no body follows. In a response to HEAD and in a 304
    /// it states how long the body would be (RFC 9110 8.6).
    pub(crate) fn declared_length(&self) -> Option<u64> {
        match self.declared {
            Declared::Length(length) if self.status >= 200 && self.status != 204 => Some(length),
            _ => None,
        }
    }

    fn has_no_body_by_status(&self) -> bool {
        has_no_body(self.status)
    }
}

/// Returns the value of a Keep-Alive parameter if it is `timeout`.
fn parse_timeout(parameter: &[u8]) -> Option<u64> {
    let (name, value) = parameter.split_at_checked("timeout".len())?;
    if !name.eq_ignore_ascii_case(b"timeout") {
        return None;
    }
    match value.trim_ascii().strip_prefix(b"=")?.trim_ascii() {
        [b'"', digits @ .., b'"'] | digits => number(digits, 9),
    }
}

/// Reports whether a response with this status ends with its head (RFC 9112 6.3, case 1).
pub(crate) fn has_no_body(status: u16) -> bool {
    status < 200 || status == 204 || status == 304
}

/// Parses a response head from the start of `bytes`. The reason of a rejection is for the log; the
/// client gets a 502.
#[inline(always)]
pub fn parse_response<'s, 'b>(
    bytes: &'b [u8],
    limits: &HeadLimits,
    storage: &'s mut FieldStorage<'b>,
) -> Parsed<ResponseHead<'s, 'b>> {
    let window = &bytes[..bytes.len().min(limits.head_bytes)];
    if matches!(window.first(), Some(b'\r' | b'\n')) {
        return Err(Rejection::bad(RejectionReason::EmptyLines).into());
    }
    let slots = &mut storage.slots[..limits.fields.min(FIELDS_MAX)];
    let mut tokens = httparse::Response::new(&mut []);
    let config = httparse::ParserConfig::default();
    match config.parse_response_with_uninit_headers(&mut tokens, window, slots) {
        Ok(httparse::Status::Complete(len)) => {
            understand(&window[..len], tokens, &mut storage.census)
        }
        Ok(httparse::Status::Partial) if window.len() == limits.head_bytes => {
            Err(Rejection::new(431, RejectionReason::HeadTooLarge).into())
        }
        Ok(httparse::Status::Partial) => Err(NoHead::Partial),
        Err(error) => Err(NoHead::Rejected(syntax_rejection(error, window))),
    }
}

#[inline(always)]
fn understand<'s, 'b>(
    head: &'b [u8],
    tokens: httparse::Response<'s, 'b>,
    room: &'s mut MaybeUninit<Census>,
) -> Parsed<ResponseHead<'s, 'b>> {
    let fields: &'s [Header<'b>] = tokens.headers;
    let status = tokens.code.unwrap_or_default();
    let version = if tokens.version == Some(0) {
        Version::Http10
    } else {
        Version::Http11
    };
    if status < 100 {
        return Err(Rejection::bad(RejectionReason::StatusLine).into());
    }
    let census = Census::take(room, head, fields)?;
    let declared = framing::for_response(fields, census, version)?;
    let options = ConnectionOptions::read(fields, census)?;
    let upgrade_offer = if options.upgrade && version == Version::Http11 {
        upgrade_value(fields, census)
    } else {
        None
    };
    let forbids_body = status < 200 || status == 204;
    let declares_body = !matches!(declared, Declared::Nothing | Declared::Length(0));
    let keeps = !options.close && (version == Version::Http11 || options.keep_alive);
    Ok(ResponseHead {
        bytes: head,
        fields,
        census,
        dropped: options.nominated.union(census.any(&[
            FieldKind::Connection,
            FieldKind::ContentLength,
            FieldKind::Hop,
            FieldKind::TransferEncoding,
            FieldKind::Twin,
            FieldKind::Upgrade,
        ])),
        reason: tokens.reason.unwrap_or_default(),
        upgrade_offer,
        declared,
        status,
        version,
        keeps_alive: keeps && !(forbids_body && declares_body),
        switches: status == 101,
    })
}

/// Reports whether `bytes` contain a head and the whole body that its `Content-Length` announces.
#[must_use]
pub fn is_whole_response(bytes: &[u8]) -> bool {
    parse_response(bytes, &HeadLimits::default(), &mut FieldStorage::new())
        .is_ok_and(|head| head.declared_length() == Some((bytes.len() - head.head_len()) as u64))
}
