//! The window for the request bodies of one connection, which grows out of the worker's pool (RFC
//! 9000 section 4.1).
//!
//! quinn-proto gives every stream the same window, and cannot change it. So that one is large, and
//! the window of the connection bounds the memory. It grows for two reasons: bodies are forwarded
//! as fast as it lets them come, or uploads that are not read are about to fill it. It never grows
//! by more than the open streams can use.

use std::time::{Duration, Instant};

use quinn_proto::Connection;
use weir_config::Http3;
use weir_http::h2::{ForwardingRate, WindowGrowth, WindowPool};

/// Time for which an upload must have unread bytes before it counts as stalled.
const STALL_TIME: Duration = Duration::from_millis(25);

/// Time for which stalled uploads may fill the window before the client is asked to use another
/// connection. It is also the time between reviews while the client sends nothing.
const FULL_TIME: Duration = Duration::from_secs(1);

pub(crate) struct QuicReceiveWindow {
    initial: u32,
    stream_window: u32,
    size: u32,
    growth: WindowGrowth,
    rate: ForwardingRate,
    /// The sum of [`UploadState::claim`] over all requests.
    claims: u64,
    /// An upper bound for the unread bytes of all streams, which quinn-proto does not report.
    unread: u32,
    /// The part of the window that stalled uploads held at the last review.
    held: u32,
    /// Bytes that were read since the last forced MAX_DATA frame.
    unannounced: u32,
    /// True if a datagram has arrived since the last review.
    has_received: bool,
    review_at: Option<Instant>,
    full_since: Option<Instant>,
}

/// The part that one request has in the window of its connection.
#[derive(Default)]
pub(crate) struct UploadState {
    /// The most that the client can send before more is read: the window of the stream, or the rest
    /// of the body.
    claim: u32,
    unread_since: Option<Instant>,
}

/// A summary of the data that one read took from a stream.
#[derive(Default)]
pub(crate) struct ReadSummary {
    pub(crate) bytes: u32,
    /// True if it has taken all that had arrived.
    pub(crate) is_drained: bool,
    /// The most that may follow of the body.
    pub(crate) body_left: u64,
}

impl UploadState {
    /// Records that bytes wait to be read.
    pub(crate) fn readable(&mut self, now: Instant) {
        self.unread_since.get_or_insert(now);
    }

    /// Returns the most that the request can hold if it is stalled, and otherwise 0.
    pub(crate) fn stalled_claim(&self, now: Instant) -> u64 {
        match self.unread_since {
            Some(began) if began + STALL_TIME <= now => self.claim.into(),
            _ => 0,
        }
    }
}

impl QuicReceiveWindow {
    pub(crate) fn new(limits: &Http3, pool: WindowPool, now_micros: u64) -> QuicReceiveWindow {
        // The configuration permits at most 64 MiB for both.
        let initial = limits.connection_window.0 as u32;
        QuicReceiveWindow {
            initial,
            stream_window: limits.stream_window.0 as u32,
            size: initial,
            growth: WindowGrowth::new(pool),
            rate: ForwardingRate::new(now_micros),
            claims: 0,
            unread: 0,
            held: 0,
            unannounced: 0,
            has_received: false,
            review_at: None,
            full_since: None,
        }
    }

    /// Counts a datagram of the client.
    pub(crate) fn received(&mut self, bytes: usize, now: Instant) {
        self.unread = self.unread.saturating_add(bytes as u32);
        self.has_received = true;
        self.plan_review(now + STALL_TIME);
    }

    /// Adapts the window after a read from a request.
    pub(crate) fn after_read(
        &mut self,
        upload: &mut UploadState,
        read: &ReadSummary,
        quic: &mut Connection,
        now: Instant,
        now_micros: u64,
    ) {
        if read.is_drained {
            upload.unread_since = None;
        } else {
            upload.readable(now);
        }
        self.unread = self.unread.saturating_sub(read.bytes);
        self.growth.reclaim(read.bytes);
        let claim = read.body_left.min(self.stream_window.into()) as u32;
        self.set_claim(upload, claim, quic);
        self.plan_review(now + STALL_TIME);
        if claim > 0 {
            let free = self.size.saturating_sub(self.held).max(self.initial);
            let round_trip = quic.min_rtt().as_micros() as u64;
            if self.rate.outgrows(free, read.bytes, now_micros, round_trip) {
                let granted = self.growth.take(self.shortfall(self.claims).min(free));
                self.resize(self.size + granted, quic);
            }
        }
        self.announce(read.bytes, quic);
    }

    /// Forgets a request that has ended.
    pub(crate) fn remove(&mut self, upload: &mut UploadState, quic: &mut Connection) {
        self.set_claim(upload, 0, quic);
    }

    /// Returns when [`QuicReceiveWindow::review`] is due.
    pub(crate) fn review_at(&self) -> Option<Instant> {
        self.review_at
    }

    /// Makes room beside stalled uploads, which can hold `stalled` bytes. Returns false if the
    /// client should use another connection for further requests.
    pub(crate) fn review(&mut self, stalled: u64, quic: &mut Connection, now: Instant) -> bool {
        self.held = stalled.min(self.unread.into()) as u32;
        if self.size.saturating_sub(self.held) < self.initial / 2 {
            let granted = self.growth.take_for_stalled(self.shortfall(stalled));
            self.resize(self.size + granted, quic);
        }
        if self.size.saturating_sub(self.held) < self.initial / 4 {
            self.full_since.get_or_insert(now);
        } else {
            self.full_since = None;
        }
        let has_received = std::mem::take(&mut self.has_received);
        self.review_at = None;
        self.plan_review(now + if has_received { STALL_TIME } else { FULL_TIME });
        // Credit cannot be taken back, so after cancelled uploads only the end of the connection
        // returns it to the pool.
        let is_hoarding = self.growth.has_large_surplus();
        !is_hoarding && self.full_since.is_none_or(|began| now < began + FULL_TIME)
    }

    /// Plans a review, unless the open uploads are too small to fill the window.
    fn plan_review(&mut self, at: Instant) {
        if self.claims >= u64::from(self.initial / 2) {
            self.review_at = Some(self.review_at.map_or(at, |before| before.min(at)));
        }
    }

    /// Returns the amount by which the window must grow to keep its initial size in addition to
    /// `claims` bytes.
    fn shortfall(&self, claims: u64) -> u32 {
        let claims = u32::try_from(claims).unwrap_or(u32::MAX);
        claims.saturating_sub(self.size - self.initial)
    }

    /// Shrinks the window as the end of a body comes near, so that its last bytes repay the pool.
    fn set_claim(&mut self, upload: &mut UploadState, claim: u32, quic: &mut Connection) {
        self.claims -= u64::from(upload.claim);
        self.claims += u64::from(claim);
        upload.claim = claim;
        let excess = u64::from(self.size - self.initial).saturating_sub(self.claims) as u32;
        self.growth.release(excess);
        self.resize(self.size - excess, quic);
    }

    fn resize(&mut self, size: u32, quic: &mut Connection) {
        if std::mem::replace(&mut self.size, size) != size {
            quic.set_receive_window(size.into());
        }
    }

    /// Makes sure that the client learns of bytes that were read. quinn-proto waits for an eighth
    /// of the window, which may be more than stalled uploads leave. But it announces any increase.
    fn announce(&mut self, bytes: u32, quic: &mut Connection) {
        if self.size == self.initial {
            return;
        }
        self.unannounced += bytes;
        if self.unannounced >= self.initial / 8 {
            self.unannounced = 0;
            quic.set_receive_window((self.size - 1).into());
            quic.set_receive_window(self.size.into());
        }
    }

    /// Returns an upper bound for the bytes that have arrived and were not read.
    pub(crate) fn held_bytes(&self) -> usize {
        self.unread.min(self.size) as usize
    }
}
