//! Writes the fields of an HTTP/2 message as an HTTP/1.1 head (RFC 9113 section 8).
//!
//! The head then goes through the parser for HTTP/1.1, which has the rules for targets, hosts,
//! lengths and limits. This module checks only what that parser can no longer see: pseudo fields,
//! and bytes that would become a line end or another field. It removes blanks around a value, as in
//! HTTP/1.1. A malformed request becomes a head that the parser rejects, so that its client gets a
//! response: Go repeats a request without end if its stream is only reset. The stream of any other
//! malformed message is reset.

use std::ops::Range;

use super::Room;
use crate::fields::{FieldKind, classify, is_token_byte, is_value_byte, number, trim};
use crate::h1::response::has_no_body;
use crate::local_reply::reason_phrase;

/// The part of a message that violates RFC 9113 section 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Malformed {
    /// The pseudo fields, or what they say together with other fields.
    Start,
    /// The name of a field, or a field that HTTP/2 does not permit.
    Name,
    Value,
}

type Checked<T> = Result<T, Malformed>;

/// The part of a message that the fields belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Request,
    /// A response; `to_head` if the request was HEAD.
    Response {
        to_head: bool,
    },
    /// Trailers, which only a chunked body can carry in HTTP/1.1.
    Trailers {
        is_chunked: bool,
    },
}

/// The body that follows a head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incoming {
    /// The head is still to come.
    Head,
    /// There is no body, but the peer has not ended the stream yet. Until it does, the empty line
    /// after the head is held back, so that a message with forbidden data is never forwarded.
    Empty,
    /// This many bytes are left.
    Length(u64),
    /// The length is unknown, so the body is chunked in HTTP/1.1.
    Chunked,
    /// The request will be rejected, because its head is malformed or too large.
    Ignored,
    /// The peer sends nothing more.
    Ended,
}

impl Incoming {
    /// Whether DATA of this length may come next, by the declared length of the body.
    pub(crate) fn admits(self, length: u64, is_end: bool) -> bool {
        match self {
            Incoming::Length(left) if is_end => length == left,
            Incoming::Length(left) => length <= left,
            Incoming::Empty => length == 0,
            Incoming::Chunked | Incoming::Ignored => true,
            Incoming::Head | Incoming::Ended => false,
        }
    }
}

/// A head that was written to `Room::text`.
#[derive(Debug)]
pub(crate) struct TranslatedHead {
    /// The position at which it begins.
    pub(crate) start: usize,
    pub(crate) body: Incoming,
    /// True for a HEAD request.
    pub(crate) is_head: bool,
    /// True for a malformed request, which will be rejected.
    pub(crate) is_malformed: bool,
}

impl Room {
    /// Returns the text of the head that was written last.
    pub(crate) fn head_text(&self, head: &TranslatedHead) -> &[u8] {
        &self.text[head.start..]
    }
}

impl TranslatedHead {
    /// Creates the head of a message that begins at `start`.
    pub(crate) fn new(start: usize, body: Incoming, is_head: bool) -> Self {
        Self {
            start,
            body,
            is_head,
            is_malformed: false,
        }
    }
}

#[derive(Debug, Default)]
struct PseudoFields {
    authority: Option<Range<usize>>,
    method: Option<Range<usize>>,
    path: Option<Range<usize>>,
    scheme: Option<Range<usize>>,
    status: Option<Range<usize>>,
}

/// Collects the fields of one section.
pub(crate) struct HeadWriter<'r> {
    section: Section,
    text: &'r mut Vec<u8>,
    /// The pieces of Cookie, which HTTP/1.1 needs in one field (RFC 9113 section 8.2.3).
    cookies: &'r mut Vec<u8>,
    /// Maximum length of the head in bytes. A longer head is cut there, and the parser rejects it.
    bytes_max: usize,
    pseudo: PseudoFields,
    /// The offset of the head in `text`, which follows the values of the pseudo fields. `None`
    /// before the first ordinary field.
    start: Option<usize>,
    length: Option<u64>,
    is_full: bool,
    result: Checked<()>,
}

impl<'r> HeadWriter<'r> {
    /// Begins a section. Also returns the memory for decoded strings.
    pub(crate) fn new(
        section: Section,
        bytes_max: usize,
        room: &'r mut Room,
    ) -> (Self, &'r mut Vec<u8>) {
        room.text.clear();
        room.cookies.clear();
        let writer = Self {
            section,
            text: &mut room.text,
            cookies: &mut room.cookies,
            bytes_max,
            pseudo: PseudoFields::default(),
            start: None,
            length: None,
            is_full: false,
            result: Ok(()),
        };
        (writer, &mut room.strings)
    }

    /// Adds a field. An error is reported by [`HeadWriter::finish`], because the rest of the header
    /// block must be decoded all the same.
    #[inline]
    pub(crate) fn field(&mut self, name: &[u8], value: &[u8]) {
        if self.result.is_err() || self.is_full {
            return;
        }
        let used = self.text.len() + self.cookies.len() - self.start.unwrap_or(0);
        if used + name.len() + value.len() + 4 > self.bytes_max {
            self.is_full = true;
            return;
        }
        self.result = match name.first() {
            Some(b':') => self.pseudo_field(name, value),
            _ => self.ordinary_field(name, value),
        };
    }

    /// Treats the section as too large, because only its beginning was decoded.
    pub(crate) fn cut_off(&mut self) {
        self.is_full = true;
    }

    fn pseudo_field(&mut self, name: &[u8], value: &[u8]) -> Checked<()> {
        let place = match (self.section, name) {
            (Section::Request, b":authority") => &mut self.pseudo.authority,
            (Section::Request, b":method") => &mut self.pseudo.method,
            (Section::Request, b":path") => &mut self.pseudo.path,
            (Section::Request, b":scheme") => &mut self.pseudo.scheme,
            (Section::Response { .. }, b":status") => &mut self.pseudo.status,
            _ => return Err(Malformed::Start),
        };
        let is_visible = value.iter().all(|byte| matches!(byte, b'!'..=b'~'));
        if self.start.is_some() || place.is_some() || !is_visible {
            return Err(Malformed::Start);
        }
        let start = self.text.len();
        self.text.extend_from_slice(value);
        *place = Some(start..self.text.len());
        Ok(())
    }

    #[inline]
    fn ordinary_field(&mut self, name: &[u8], value: &[u8]) -> Checked<()> {
        if self.start.is_none() {
            self.write_start()?;
        }
        if name.is_empty() || !name.iter().all(|byte| NAME_BYTES[usize::from(*byte)]) {
            return Err(Malformed::Name);
        }
        let value = trim(value);
        // Without an early exit, the compiler checks many bytes at a time.
        if !value
            .iter()
            .fold(true, |is_valid, byte| is_valid & is_value_byte(*byte))
        {
            return Err(Malformed::Value);
        }
        match classify(name) {
            FieldKind::Connection | FieldKind::TransferEncoding | FieldKind::Upgrade => {
                return Err(Malformed::Name);
            }
            FieldKind::Hop => match name {
                b"keep-alive" | b"proxy-connection" => return Err(Malformed::Name),
                b"te" if value != b"trailers" => return Err(Malformed::Value),
                _ => {}
            },
            FieldKind::Host => {
                if let Some(authority) = self.pseudo.authority.clone() {
                    let is_same = value.eq_ignore_ascii_case(&self.text[authority]);
                    return if is_same {
                        Ok(())
                    } else {
                        Err(Malformed::Value)
                    };
                }
            }
            FieldKind::ContentLength if !matches!(self.section, Section::Trailers { .. }) => {
                if self.length.is_some() {
                    return Err(Malformed::Value);
                }
                let length = number(value, 19);
                self.length = Some(length.ok_or(Malformed::Value)?);
                write_line(self.text, b"Content-Length", value);
                return Ok(());
            }
            _ => {}
        }
        if self.section == Section::Request && name == b"cookie" {
            let separator: &[u8] = if self.cookies.is_empty() { b"" } else { b"; " };
            self.cookies.extend_from_slice(separator);
            self.cookies.extend_from_slice(value);
        } else {
            write_line(self.text, name, value);
        }
        Ok(())
    }

    /// Writes the first line, and Host.
    fn write_start(&mut self) -> Checked<()> {
        let start = self.text.len();
        self.start = Some(start);
        match self.section {
            Section::Request => self.write_request_line(),
            Section::Response { .. } => {
                let digits = self.pseudo.status.clone().ok_or(Malformed::Start)?;
                let status = number(&self.text[digits], 3).ok_or(Malformed::Start)? as u16;
                // 101 has no meaning in HTTP/2 (RFC 9113 section 8.6).
                if status < 100 || status == 101 {
                    return Err(Malformed::Start);
                }
                crate::h1::encode::write_status_line(self.text, status, reason_phrase(status));
                Ok(())
            }
            Section::Trailers { .. } => {
                self.text.extend_from_slice(b"0\r\n");
                Ok(())
            }
        }
    }

    fn write_request_line(&mut self) -> Checked<()> {
        let PseudoFields {
            authority,
            method,
            path,
            scheme,
            ..
        } = &self.pseudo;
        let method = method.clone().ok_or(Malformed::Start)?;
        let method_text = &self.text[method.clone()];
        if method_text.is_empty() || !method_text.iter().all(|byte| is_token_byte(*byte)) {
            return Err(Malformed::Start);
        }
        let target = if method_text == b"CONNECT" {
            if path.is_some() || scheme.is_some() {
                return Err(Malformed::Start);
            }
            authority.clone().ok_or(Malformed::Start)?
        } else {
            let scheme = scheme.clone().ok_or(Malformed::Start)?;
            let path = path.clone().ok_or(Malformed::Start)?;
            let is_http = matches!(&self.text[scheme], b"http" | b"https");
            let is_path = match &self.text[path.clone()] {
                [b'/', ..] => true,
                text => text == b"*" && method_text == b"OPTIONS",
            };
            if !is_http || !is_path {
                return Err(Malformed::Start);
            }
            path
        };
        self.text.extend_from_within(method);
        self.text.push(b' ');
        self.text.extend_from_within(target);
        self.text.extend_from_slice(b" HTTP/1.1\r\n");
        if let Some(authority) = authority.clone() {
            self.text.extend_from_slice(b"Host: ");
            self.text.extend_from_within(authority);
            self.text.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    /// Ends the section; `is_end` is true if nothing follows it on its stream. Only the head of a
    /// request is never an error.
    pub(crate) fn finish(mut self, is_end: bool) -> Checked<TranslatedHead> {
        match self.complete(is_end) {
            Err(malformed) if self.section == Section::Request => {
                Ok(self.reject(malformed, is_end))
            }
            result => result,
        }
    }

    fn complete(&mut self, is_end: bool) -> Checked<TranslatedHead> {
        self.result?;
        if self.is_full && !matches!(self.section, Section::Trailers { .. }) {
            return Ok(self.fill(is_end));
        }
        if self.start.is_none() {
            self.write_start()?;
        }
        let start = self.start.unwrap_or(0);
        let is_head = self.is_head();
        if !self.cookies.is_empty() {
            write_line(self.text, b"Cookie", self.cookies);
        }
        let body = match self.section {
            Section::Request => self.request_body(is_end)?,
            Section::Response { to_head } => self.response_body(to_head, is_end)?,
            Section::Trailers { .. } if !is_end => return Err(Malformed::Start),
            Section::Trailers { is_chunked } => {
                if !is_chunked {
                    self.text.truncate(start);
                    return Ok(TranslatedHead::new(start, Incoming::Ended, is_head));
                }
                if self.is_full {
                    self.fill_trailers(start);
                }
                Incoming::Ended
            }
        };
        if body != Incoming::Empty {
            self.text.extend_from_slice(b"\r\n");
        }
        Ok(TranslatedHead::new(start, body, is_head))
    }

    fn request_body(&mut self, is_end: bool) -> Checked<Incoming> {
        match self.length {
            Some(0) | None if is_end => Ok(Incoming::Ended),
            Some(_) if is_end => Err(Malformed::Value),
            Some(0) => Ok(Incoming::Empty),
            Some(length) => Ok(Incoming::Length(length)),
            None => Ok(self.announce_chunks()),
        }
    }

    fn response_body(&mut self, to_head: bool, is_end: bool) -> Checked<Incoming> {
        let digits = self.pseudo.status.clone();
        let status = digits
            .and_then(|digits| number(&self.text[digits], 3))
            .unwrap_or(0) as u16;
        if status < 200 {
            // The head of the final response follows.
            return if is_end {
                Err(Malformed::Start)
            } else {
                Ok(Incoming::Head)
            };
        }
        if to_head || has_no_body(status) {
            return Ok(if is_end {
                Incoming::Ended
            } else {
                Incoming::Empty
            });
        }
        match self.length {
            Some(0) if is_end => Ok(Incoming::Ended),
            Some(0) => Ok(Incoming::Empty),
            Some(_) if is_end => Err(Malformed::Value),
            Some(length) => Ok(Incoming::Length(length)),
            None if is_end => {
                write_line(self.text, b"Content-Length", b"0");
                Ok(Incoming::Ended)
            }
            None => Ok(self.announce_chunks()),
        }
    }

    fn announce_chunks(&mut self) -> Incoming {
        write_line(self.text, b"Transfer-Encoding", b"chunked");
        Incoming::Chunked
    }

    /// Ends the head of a malformed request so that the parser rejects it, for a reason that
    /// describes the error.
    #[cold]
    fn reject(&mut self, malformed: Malformed, is_end: bool) -> TranslatedHead {
        match malformed {
            Malformed::Start => {
                self.begin_invalid(b"? ");
                // The log shows what was asked for.
                if let Some(path) = self.pseudo.path.clone() {
                    self.text.extend_from_within(path);
                }
                self.text.extend_from_slice(b" HTTP/1.1\r\n");
            }
            Malformed::Name => self.text.extend_from_slice(b"?: \r\n"),
            Malformed::Value => self.text.extend_from_slice(b"x: \0\r\n"),
        }
        self.text.extend_from_slice(b"\r\n");
        TranslatedHead {
            is_malformed: true,
            ..self.rejected(is_end)
        }
    }

    /// Restarts the head with the beginning of an invalid first line.
    fn begin_invalid(&mut self, line: &[u8]) {
        self.start = Some(self.text.len());
        self.text.extend_from_slice(line);
    }

    /// Pads the head to its maximum length without ending it, so that the parser rejects it as too
    /// large. It rejects the target instead if that alone was too long, and is missing here.
    #[cold]
    fn fill(&mut self, is_end: bool) -> TranslatedHead {
        if self.start.is_none() && self.write_start().is_err() {
            self.begin_invalid(b"GET /");
        }
        let start = self.start.unwrap_or(0);
        self.text.resize(start + self.bytes_max, b'x');
        self.rejected(is_end)
    }

    /// Pads the trailers that begin at `start` beyond their maximum length, so that the parser
    /// rejects them as too large. If its limit has been raised since, it rejects the bare LF.
    #[cold]
    fn fill_trailers(&mut self, start: usize) {
        self.text
            .resize(start + b"0\r\n".len() + self.bytes_max, b'x');
        self.text.extend_from_slice(b"x\n");
    }

    fn rejected(&self, is_end: bool) -> TranslatedHead {
        let body = if is_end {
            Incoming::Ended
        } else {
            Incoming::Ignored
        };
        TranslatedHead::new(self.start.unwrap_or(0), body, self.is_head())
    }

    fn is_head(&self) -> bool {
        let method = self.pseudo.method.clone();
        method.is_some_and(|method| &self.text[method] == b"HEAD")
    }
}

/// Bytes of a field name: those of a token without upper-case letters (RFC 9113 section 8.2.1).
const NAME_BYTES: [bool; 256] = {
    let mut table = [false; 256];
    let tokens = b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyz";
    let mut at = 0;
    while at < tokens.len() {
        table[tokens[at] as usize] = true;
        at += 1;
    }
    table
};

#[inline]
fn write_line(text: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    text.reserve(name.len() + value.len() + 4);
    text.extend_from_slice(name);
    text.extend_from_slice(b": ");
    text.extend_from_slice(value);
    text.extend_from_slice(b"\r\n");
}
