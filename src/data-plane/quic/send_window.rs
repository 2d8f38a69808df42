//! The memory in which a connection keeps responses until they are acknowledged.
//!
//! It grows out of the worker's pool to a multiple of what the path carries in a round trip. Only
//! acknowledgements raise that estimate, and a connection keeps no more than it has sent in the
//! last second. So a client must receive quickly to get a large window, and go on to keep it.

use std::time::{Duration, Instant};

use quinn_proto::Connection;
use weir_http::h2::{WindowGrowth, WindowPool};

/// The size that every connection has without the pool.
pub(crate) const INITIAL_SEND_WINDOW: u32 = 512 * 1024;

/// Number of round trips of data that the window holds: one in flight, one that waits behind a lost
/// packet, and one into which the congestion window can grow.
const ROUND_TRIPS: f64 = 3.0;

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct QuicSendWindow {
    size: u32,
    growth: WindowGrowth,
    /// Bytes that were written since the last review.
    written: u32,
    /// Bytes that were written since the client last acknowledged all responses.
    unflushed: u32,
    review_at: Option<Instant>,
}

impl QuicSendWindow {
    pub(crate) fn new(pool: WindowPool) -> QuicSendWindow {
        QuicSendWindow {
            size: INITIAL_SEND_WINDOW,
            growth: WindowGrowth::new(pool),
            written: 0,
            unflushed: 0,
            review_at: None,
        }
    }

    /// Records that a stream has taken bytes. That proves that the connection holds no more than
    /// the current size, so the pool gets back the rest.
    pub(crate) fn wrote(&mut self, bytes: usize) {
        self.written = self.written.saturating_add(bytes as u32);
        self.unflushed = self.unflushed.saturating_add(bytes as u32);
        self.growth.reclaim(u32::MAX);
    }

    /// Enlarges the window after a blocked write, if the path can carry more.
    pub(crate) fn blocked(&mut self, quic: &mut Connection, now: Instant) {
        if self.written < self.size {
            return;
        }
        let granted = self
            .growth
            .take(useful_size(quic).saturating_sub(self.size));
        if granted > 0 {
            self.size += granted;
            quic.set_send_window(self.size.into());
            self.review_at.get_or_insert(now + REVIEW_INTERVAL);
        }
    }

    /// Returns everything to the pool, because the client has acknowledged all responses.
    pub(crate) fn flushed(&mut self, quic: &mut Connection) {
        self.shrink_to(INITIAL_SEND_WINDOW, quic);
        self.growth.reclaim(u32::MAX);
        self.written = 0;
        self.unflushed = 0;
        self.review_at = None;
    }

    /// Returns when [`QuicSendWindow::review`] is due.
    pub(crate) fn review_at(&self) -> Option<Instant> {
        self.review_at
    }

    /// Shrinks the window to what is in use. Returns true if the pool waits for the proof of a
    /// write.
    pub(crate) fn review(&mut self, quic: &mut Connection, now: Instant) -> bool {
        let written = std::mem::take(&mut self.written);
        self.shrink_to(written.min(useful_size(quic)), quic);
        let has_growth = self.growth.taken() > 0;
        self.review_at = has_growth.then_some(now + REVIEW_INTERVAL);
        self.growth.taken() > self.size - INITIAL_SEND_WINDOW
    }

    fn shrink_to(&mut self, size: u32, quic: &mut Connection) {
        let size = size.clamp(INITIAL_SEND_WINDOW, self.size);
        self.growth.release(self.size - size);
        self.size = size;
        quic.set_send_window(size.into());
    }

    /// Returns an upper bound for the bytes that wait for an acknowledgement.
    pub(crate) fn held_bytes(&self) -> usize {
        let size = INITIAL_SEND_WINDOW + self.growth.taken();
        self.unflushed.min(size) as usize
    }
}

/// Returns the size from which a larger window makes the connection no faster.
fn useful_size(quic: &Connection) -> u32 {
    // The part of the congestion window that only waits in a queue does not count.
    let unqueued = quic.min_rtt().div_duration_f64(quic.rtt()).min(1.0);
    (quic.congestion_state().window() as f64 * unqueued * ROUND_TRIPS) as u32
}
