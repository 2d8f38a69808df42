//! The search for keys, and for the text of the policy `prefix`, in the body of a request.
//!
//! Head and body are collected in the client's buffer. A decoder and a scanner process each byte
//! once for each search, until it has a result, the body ends, or its content is longer than the
//! search's limit. When nothing further is needed, the request is routed and forwarded as it was
//! collected. The limit applies to the content, whatever the chunks in which it arrives; the chunk
//! sizes may take as much again. So memory is bounded by twice the limit, the head and one receive.
//! It counts against the space for buffered bodies until a backend has taken it.

use std::cell::{RefCell, RefMut};

use weir_balance::backends::prefix::text::{MarkedText, TextScanner, TextSource};
use weir_balance::route::shard::body::{BodyKey, BodyScanner};
use weir_balance::route::shard::json::Scan;
use weir_balance::route::shard::json::guard::KeyGuard;
use weir_balance::route::shard::key::{Extracted, KeyRoom};
use weir_balance::route::site::RoutePosition;
use weir_balance::table::Listener;
use weir_base::time::ticks::Timeout;
use weir_http::{Body, BodyFraming, BodyLimits, Framing, Rejection, RequestHead};

use crate::exchange::request_limits;
use crate::transport::HELD_MAX;
use crate::transport::spool::space::{BufferStore, SearchLease, SpaceUsage};

pub(crate) const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// Number of bytes that the chunk sizes may take in any body, however little content it has.
const CHUNK_SIZES_BYTES: usize = 4096;

/// Number of bytes of a body that are collected even if there is no space: as many as a search with
/// the default limit may need.
const GRANTED_BYTES: usize = 2 * HELD_MAX + CHUNK_SIZES_BYTES;

/// The searches in the body of a request, as far as they were needed.
pub(crate) struct BodyKeyScan {
    /// When the request was first routed, in microseconds since 1970.
    pub(crate) routed_micros: u64,
    /// When the client last sent a part of the body, by the clock of the worker.
    pub(crate) arrived_micros: u64,
    /// True if the client was sent 100 (Continue).
    pub(crate) continued: bool,
    /// True if another body has taken its space.
    pub(crate) is_displaced: bool,
    head_len: usize,
    framing: Framing,
    limits: BodyLimits,
    /// The longest pause in the body.
    pub(crate) body_timeout: Timeout,
    /// Counts the bytes that were collected.
    memory: SearchLease,
    /// Only the last can be incomplete, because routing stops there.
    searches: RefCell<Vec<BodySearch>>,
}

/// One search.
struct BodySearch {
    target: SearchTarget,
    /// Maximum number of bytes of the content that are scanned.
    scanned_max: usize,
    body: Body,
    /// Number of body bytes read, including their framing.
    read: usize,
    /// Number of bytes of the content that were scanned.
    scanned: usize,
    /// True if the rest of the content is not scanned.
    is_cut: bool,
    /// True if a shard rule has asked for its key.
    chooses_group: bool,
    /// Set if the framing is invalid.
    rejection: Option<Rejection>,
}

enum SearchTarget {
    Key {
        key: BodyKey,
        bytes_max: usize,
        scanner: Box<BodyScanner>,
    },
    Text(Box<TextScanner>),
}

impl BodyKeyScan {
    pub(crate) fn new(
        head: &RequestHead<'_, '_>,
        listener: &Listener,
        route: Option<RoutePosition>,
        routed_micros: u64,
        memory: SearchLease,
    ) -> BodyKeyScan {
        BodyKeyScan {
            routed_micros,
            arrived_micros: 0,
            continued: false,
            is_displaced: false,
            head_len: head.head_len(),
            framing: head.framing(),
            limits: request_limits(listener, route),
            body_timeout: listener.body_timeout(route),
            memory,
            searches: RefCell::default(),
        }
    }

    /// Continues the current search. `request` is the part of the request received so far, which is
    /// counted. Returns whether more of it is needed.
    pub(crate) fn advance(&mut self, request: &[u8]) -> bool {
        self.memory.resize(request.len() as u64);
        let body = request.get(self.head_len..).unwrap_or_default();
        let search = self.searches.get_mut().last_mut();
        search.is_some_and(|search| search.advance(body))
    }

    /// Reports whether there is space to collect more of `request`.
    pub(crate) fn may_grow(&mut self, request: &[u8], store: &BufferStore) -> bool {
        !self.is_displaced
            && (request.len() <= self.head_len + GRANTED_BYTES || self.memory.may_grow(store))
    }

    pub(crate) fn usage(&self) -> SpaceUsage {
        self.memory.usage()
    }

    /// Returns guards against second values of the keys that have chosen the group.
    #[cold]
    pub(crate) fn guards(&self) -> Vec<KeyGuard> {
        let searches = self.searches.borrow();
        let guards = searches.iter().filter_map(|search| match &search.target {
            SearchTarget::Key { scanner, .. } if search.chooses_group => scanner.guard(),
            _ => None,
        });
        guards.collect()
    }

    /// Returns how much of the body the searches have read.
    pub(crate) fn searched_bytes(&self) -> usize {
        self.searches
            .borrow()
            .iter()
            .map(|search| search.read)
            .max()
            .unwrap_or(0)
    }

    /// Stops counting the bytes that were collected.
    pub(crate) fn release_memory(&mut self) {
        self.memory.resize(0);
    }

    /// Returns the framing error in the body, if one was found.
    pub(crate) fn rejection(&self) -> Option<Rejection> {
        self.searches.borrow().last()?.rejection
    }
}

/// A request as far as it has arrived, with the searches in its body.
#[derive(Clone, Copy)]
pub(crate) struct ArrivedBody<'a> {
    pub(crate) scan: &'a BodyKeyScan,
    /// The request from its head on; empty if only earlier results are at hand.
    pub(crate) request: &'a [u8],
    /// True if the request does not wait for more, so that searches end with what is here.
    pub(crate) is_final: bool,
    /// True if shard rules read it, and not policies.
    pub(crate) chooses_group: bool,
}

impl ArrivedBody<'_> {
    /// Returns a key of at most `key_bytes_max` bytes, copied to `room`, or [`Extracted::Unread`]
    /// if more of the request is needed. A key counts as oversized if it lies beyond its limit, or
    /// if the body is longer than the listener allows.
    pub(crate) fn key<'k>(
        &self,
        wanted: &BodyKey,
        key_bytes_max: usize,
        room: &'k mut KeyRoom,
    ) -> Extracted<'k> {
        let is_wanted = |target: &SearchTarget| match target {
            SearchTarget::Key { key, bytes_max, .. } => {
                key == wanted && *bytes_max == key_bytes_max
            }
            SearchTarget::Text(_) => false,
        };
        let search = self.search(is_wanted, wanted.body_bytes_max, || SearchTarget::Key {
            key: wanted.clone(),
            bytes_max: key_bytes_max,
            scanner: Box::new(BodyScanner::new(&wanted.place, key_bytes_max)),
        });
        match &search.target {
            SearchTarget::Key { scanner, .. } if search.target.is_done() => {
                scanner.key().copied(room)
            }
            _ => search.unfinished(),
        }
    }

    /// Returns whether more of the request is needed for its text.
    pub(crate) fn lacks_text(&self, source: &TextSource) -> bool {
        let search = self.text_search(source);
        !search.target.is_done() && search.unfinished() == Extracted::Unread
    }

    /// Returns the text, as far as it has arrived.
    pub(crate) fn text(&self, source: &TextSource) -> Option<MarkedText> {
        match &self.text_search(source).target {
            SearchTarget::Key { .. } => None,
            SearchTarget::Text(scanner) => scanner.text(),
        }
    }

    fn text_search(&self, source: &TextSource) -> RefMut<'_, BodySearch> {
        self.search(
            |target| matches!(target, SearchTarget::Text(scanner) if scanner.source() == source),
            source.body_bytes_max(),
            || SearchTarget::Text(Box::new(TextScanner::new(source))),
        )
    }

    /// Continues the search whose target `is_wanted`, or begins one for a new `target`.
    fn search(
        &self,
        is_wanted: impl Fn(&SearchTarget) -> bool,
        scanned_max: usize,
        target: impl FnOnce() -> SearchTarget,
    ) -> RefMut<'_, BodySearch> {
        let scan = self.scan;
        let mut searches = scan.searches.borrow_mut();
        let known = searches.iter().position(|search| is_wanted(&search.target));
        let at = known.unwrap_or_else(|| {
            searches.push(BodySearch {
                target: target(),
                scanned_max,
                body: Body::new(scan.framing, BodyFraming::Raw, scan.limits),
                read: 0,
                scanned: 0,
                is_cut: false,
                chooses_group: false,
                rejection: None,
            });
            searches.len() - 1
        });
        let search = &mut searches[at];
        search.advance(self.request.get(scan.head_len..).unwrap_or_default());
        search.is_cut |= self.is_final;
        search.chooses_group |= self.chooses_group;
        RefMut::map(searches, |searches| &mut searches[at])
    }
}

impl BodySearch {
    /// Scans the new part of the body. Returns whether more of it is needed.
    fn advance(&mut self, body: &[u8]) -> bool {
        if self.needs_more()
            && let Err(rejection) = self.scan(body)
        {
            self.rejection = Some(rejection);
        }
        self.needs_more()
    }

    fn needs_more(&self) -> bool {
        self.rejection.is_none() && !self.target.is_done() && self.unfinished() == Extracted::Unread
    }

    fn scan(&mut self, body: &[u8]) -> Result<(), Rejection> {
        let rest = self.scanned_max - self.scanned;
        let piece = body.get(self.read..).unwrap_or_default();
        let mut decoded = Vec::new();
        let content = if self.body.is_verbatim() {
            let taken = self.body.take_verbatim(piece.len().min(rest));
            self.read += taken;
            self.is_cut = taken == rest && !self.body.is_done();
            &piece[..taken]
        } else {
            let read_max = 2 * self.scanned_max + CHUNK_SIZES_BYTES;
            let piece = &piece[..piece.len().min(read_max - self.read)];
            self.read += self.body.transcode(piece, &mut decoded)?;
            let is_at_end = self.read == read_max && !self.body.is_done();
            self.is_cut = decoded.len() > rest || is_at_end;
            &decoded[..decoded.len().min(rest)]
        };
        self.scanned += content.len();
        self.target
            .feed(content, !self.is_cut && self.body.is_done());
        Ok(())
    }

    /// Returns the result while the scanner has none.
    fn unfinished(&self) -> Extracted<'static> {
        if self.is_cut || self.body.is_oversized() {
            Extracted::Oversized
        } else {
            Extracted::Unread
        }
    }
}

impl SearchTarget {
    /// Scans the next piece of the content.
    fn feed(&mut self, content: &[u8], is_last: bool) {
        match self {
            SearchTarget::Key { scanner, .. } => {
                if scanner.feed(content) == Scan::More && is_last {
                    scanner.finish();
                }
            }
            SearchTarget::Text(scanner) => {
                scanner.feed(content);
                if is_last {
                    scanner.finish();
                }
            }
        }
    }

    fn is_done(&self) -> bool {
        match self {
            SearchTarget::Key { scanner, .. } => scanner.key() != Extracted::Unread,
            SearchTarget::Text(scanner) => scanner.is_done(),
        }
    }
}
