//! The search for shard keys in the body of a request.
//!
//! Head and body are collected in the client's buffer. A decoder and a scanner process each byte
//! once for each key, until the key is found, the body ends, or its content is longer than the
//! rule's limit. When no further key is needed, the request is routed and forwarded as it was
//! collected. The limit applies to the content, whatever the chunks in which it arrives; the chunk
//! sizes may take as much again. So memory is bounded by twice the limit, the head and one receive.

use std::cell::RefCell;

use weir_balance::route::shard::body::{BodyKey, BodyScanner};
use weir_balance::route::shard::json::Scan;
use weir_balance::route::shard::key::{Extracted, KeyRoom};
use weir_balance::route::site::RoutePosition;
use weir_balance::table::Listener;
use weir_base::ticks::Timeout;
use weir_http::{Body, BodyFraming, BodyLimits, Framing, Refusal, RequestHead};

use crate::exchange::request_limits;

pub(crate) const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Number of bytes that the chunk sizes may take in any body, however little content it has.
const CHUNK_SIZES_BYTES: usize = 4096;

/// The keys in the body of a request, as far as they were needed.
pub(crate) struct BodyKeyScan {
    /// When the request was first routed, in microseconds since 1970.
    pub(crate) routed_micros: u64,
    /// True if the client was sent 100 (Continue).
    pub(crate) continued: bool,
    head_len: usize,
    framing: Framing,
    limits: BodyLimits,
    /// The longest pause in the body.
    pub(crate) body_timeout: Timeout,
    /// One search for each key. Only the last can be incomplete, because routing stops there.
    searches: RefCell<Vec<KeySearch>>,
}

/// The search for one key.
struct KeySearch {
    key: BodyKey,
    key_bytes_max: usize,
    scanner: BodyScanner,
    body: Body,
    /// Number of body bytes read, including their framing.
    read: usize,
    /// Number of bytes of the content that were scanned.
    scanned: usize,
    /// True if the content is longer than the rule's limit.
    is_cut: bool,
    /// Set if the framing is invalid.
    refusal: Option<Refusal>,
}

impl BodyKeyScan {
    pub(crate) fn new(
        head: &RequestHead<'_, '_>,
        listener: &Listener,
        route: Option<RoutePosition>,
        routed_micros: u64,
    ) -> BodyKeyScan {
        BodyKeyScan {
            routed_micros,
            continued: false,
            head_len: head.head_len(),
            framing: head.framing(),
            limits: request_limits(listener.body_bytes_max(route)),
            body_timeout: listener.body_timeout(route),
            searches: RefCell::default(),
        }
    }

    /// Continues the present search. `request` is the request as far as it has arrived. Returns
    /// whether more of it is needed.
    pub(crate) fn advance(&mut self, request: &[u8]) -> bool {
        let body = request.get(self.head_len..).unwrap_or_default();
        let search = self.searches.get_mut().last_mut();
        search.is_some_and(|search| search.advance(body))
    }

    /// Returns a key of at most `key_bytes_max` bytes, copied to `room`, or [`Extracted::Unread`]
    /// if more of the `request` is needed.
    pub(crate) fn find<'k>(
        &self,
        key: &BodyKey,
        key_bytes_max: usize,
        request: &[u8],
        room: &'k mut KeyRoom,
    ) -> Extracted<'k> {
        let body = request.get(self.head_len..).unwrap_or_default();
        let mut searches = self.searches.borrow_mut();
        let at = searches
            .iter()
            .position(|search| search.key == *key && search.key_bytes_max == key_bytes_max)
            .unwrap_or_else(|| {
                searches.push(KeySearch {
                    key: key.clone(),
                    key_bytes_max,
                    scanner: BodyScanner::new(&key.place, key_bytes_max),
                    body: Body::new(self.framing, BodyFraming::Raw, self.limits),
                    read: 0,
                    scanned: 0,
                    is_cut: false,
                    refusal: None,
                });
                searches.len() - 1
            });
        searches[at].advance(body);
        searches[at].found().copied(room)
    }

    /// Returns the mistake in the framing of the body, if one was found.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.searches.borrow().last()?.refusal
    }
}

impl KeySearch {
    /// Scans the new part of the body. Returns whether more of it is needed.
    fn advance(&mut self, body: &[u8]) -> bool {
        if self.needs_more()
            && let Err(refusal) = self.scan(body)
        {
            self.refusal = Some(refusal);
        }
        self.needs_more()
    }

    fn needs_more(&self) -> bool {
        self.refusal.is_none() && self.found() == Extracted::Unread
    }

    fn scan(&mut self, body: &[u8]) -> Result<(), Refusal> {
        let rest = self.key.body_bytes_max - self.scanned;
        let piece = body.get(self.read..).unwrap_or_default();
        let mut decoded = Vec::new();
        let content = if self.body.is_verbatim() {
            let taken = self.body.take_verbatim(piece.len().min(rest));
            self.read += taken;
            self.is_cut = taken == rest && !self.body.is_done();
            &piece[..taken]
        } else {
            let read_max = 2 * self.key.body_bytes_max + CHUNK_SIZES_BYTES;
            let piece = &piece[..piece.len().min(read_max - self.read)];
            self.read += self.body.transcode(piece, &mut decoded)?;
            let is_at_end = self.read == read_max && !self.body.is_done();
            self.is_cut = decoded.len() > rest || is_at_end;
            &decoded[..decoded.len().min(rest)]
        };
        self.scanned += content.len();
        let scan = self.scanner.feed(content);
        if scan == Scan::More && !self.is_cut && self.body.is_done() {
            self.scanner.finish();
        }
        Ok(())
    }

    /// Returns the key, if it was found. It counts as oversized if it lies beyond the rule's limit,
    /// or if the body is longer than the listener allows.
    fn found(&self) -> Extracted<'_> {
        match self.scanner.key() {
            Extracted::Unread if self.is_cut || self.body.is_oversized() => Extracted::Oversized,
            found => found,
        }
    }
}
