//! Flow control windows (RFC 9113 section 5.2), the same for a stream and for the connection.
//!
//! A peer can send no more than one window in a round trip. So the window of a stream doubles while
//! a whole window is forwarded within [`ROUND_TRIPS`], and the window of the connection grows by as
//! much, which leaves the other streams as much room as before. If the receiver then stalls, all of
//! a window may arrive and wait here. That is why windows grow out of a [`WindowPool`], which all
//! connections of a worker share, also those of HTTP/3.

use std::cell::Cell;
use std::rc::Rc;

/// Largest size of a window.
const WINDOW_MAX: i64 = i32::MAX as i64;

/// The initial size of every window until it is changed.
pub(super) const INITIAL: u32 = 65_535;

/// The number of bytes of DATA that the peer allows us to send. May be negative after the peer has
/// lowered the initial size.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendWindow(i64);

/// A window that would grow beyond its largest size.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WindowOverflow;

impl SendWindow {
    pub(super) fn new(size: u32) -> Self {
        Self(i64::from(size))
    }

    /// Returns the number of bytes that may be sent now.
    #[inline]
    pub(super) fn room(self) -> usize {
        usize::try_from(self.0).unwrap_or(0)
    }

    #[inline]
    pub(super) fn take(&mut self, bytes: usize) {
        self.0 -= bytes as i64;
    }

    /// Enlarges the window, or shrinks it if `change` is negative.
    pub(super) fn change(&mut self, change: i64) -> Result<(), WindowOverflow> {
        self.0 += change;
        if self.0 > WINDOW_MAX {
            return Err(WindowOverflow);
        }
        Ok(())
    }
}

/// The number of bytes of DATA that the peer may send. Received bytes open the window again only
/// after they were forwarded, so a slow receiver slows down the sender.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReceiveWindow {
    size: u32,
    /// Bytes that the peer may send now.
    open: u32,
    /// Forwarded bytes for which no WINDOW_UPDATE was sent yet.
    passed_on: u32,
}

impl ReceiveWindow {
    pub(super) fn new(size: u32) -> Self {
        Self {
            size,
            open: size,
            passed_on: 0,
        }
    }

    /// Counts received bytes; returns false if the peer had no right to send them.
    #[inline]
    pub(super) fn receive(&mut self, bytes: u32) -> bool {
        let open = self.open.checked_sub(bytes);
        self.open = open.unwrap_or(0);
        open.is_some()
    }

    /// Counts forwarded bytes. Once they make up half of the window, returns the increment for a
    /// WINDOW_UPDATE: fewer updates cost less, and the peer still never has to wait for one. If
    /// less than half of the window is open, because other streams hold the rest, the increment is
    /// due as soon as it would double the open part.
    #[inline]
    pub(super) fn pass_on(&mut self, bytes: u32) -> Option<u32> {
        self.passed_on += bytes;
        let enough = self.size.div_ceil(2).min(self.open).max(1);
        if self.passed_on < enough {
            return None;
        }
        self.open += self.passed_on;
        Some(std::mem::take(&mut self.passed_on))
    }

    pub(super) fn size(&self) -> u32 {
        self.size
    }

    /// Enlarges the window with the next WINDOW_UPDATE.
    pub(super) fn grow(&mut self, bytes: u32) {
        self.size += bytes;
        self.passed_on += bytes;
    }

    /// Shrinks the window by not reopening it for the given number of forwarded bytes.
    pub(super) fn shrink(&mut self, bytes: u32) {
        self.size -= bytes;
    }

    /// Reports whether the peer may already send this many bytes.
    pub(super) fn is_open_for(&self, bytes: u64) -> bool {
        u64::from(self.open) >= bytes
    }
}

/// Bytes by which the windows of all connections that share a pool may exceed their initial size:
/// enough to receive 1.3 Gbit/s over a round trip of 200 ms.
const POOL_BYTES: u32 = 32 * 1024 * 1024;

/// A connection may take one part in this many of what is left in the pool. So the first one gets
/// 3.5 MiB, each of a hundred 300 KiB, and none can take everything.
const SHARE: u32 = 8;

/// Measures how fast the bytes of a stream are forwarded.
#[derive(Clone, Copy, Debug)]
pub struct ForwardingRate {
    since_micros: u64,
    bytes: u32,
}

/// A window grows if as many bytes are forwarded within this many round trips. If nothing but the
/// window limits the peer, it takes one.
const ROUND_TRIPS: u64 = 2;

impl ForwardingRate {
    #[must_use]
    pub fn new(now_micros: u64) -> Self {
        Self {
            since_micros: now_micros,
            bytes: 0,
        }
    }

    /// Counts forwarded bytes. Returns whether a larger window may make the peer faster.
    pub fn outgrows(
        &mut self,
        window: u32,
        bytes: u32,
        now_micros: u64,
        round_trip_micros: u64,
    ) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        // The first window may be a byte smaller, until the peer has read our settings.
        if self.bytes < window - window / 8 {
            return false;
        }
        let elapsed = now_micros.saturating_sub(self.since_micros);
        *self = Self::new(now_micros);
        elapsed <= round_trip_micros.saturating_mul(ROUND_TRIPS)
    }
}

/// The memory by which windows may grow, shared by the connections of a worker.
#[derive(Clone, Debug, Default)]
pub struct WindowPool(Rc<PoolState>);

#[derive(Debug, Default)]
struct PoolState {
    taken: Cell<u32>,
    is_closed: Cell<bool>,
}

impl WindowPool {
    /// Decides whether windows may grow further; they may not while memory is scarce.
    pub fn set_closed(&self, is_closed: bool) {
        self.0.is_closed.set(is_closed);
    }

    /// Returns the number of bytes that connections have taken.
    #[must_use]
    pub fn taken(&self) -> u32 {
        self.0.taken.get()
    }
}

/// The window capacity that a connection has borrowed from a pool. It is returned on drop.
#[derive(Debug, Default)]
pub struct WindowGrowth {
    pool: Option<WindowPool>,
    taken: u32,
    /// Bytes by which the window of the connection is too large, because the streams for which it
    /// grew do not need them any more.
    surplus: u32,
}

impl WindowGrowth {
    #[must_use]
    pub fn new(pool: WindowPool) -> Self {
        Self {
            pool: Some(pool),
            ..Self::default()
        }
    }

    /// Takes up to `wanted` bytes for a stream; returns how many.
    pub fn take(&mut self, wanted: u32) -> u32 {
        self.take_up_to(wanted, 0)
    }

    /// Takes up to `wanted` bytes to make room beside stalled streams; returns how many. That may
    /// exceed the share of a connection, as long as half of the pool remains for others.
    pub fn take_for_stalled(&mut self, wanted: u32) -> u32 {
        self.take_up_to(wanted, POOL_BYTES / 2)
    }

    #[must_use]
    pub fn taken(&self) -> u32 {
        self.taken
    }

    /// Reports whether the bytes that no stream needs exceed the largest share of a connection.
    #[must_use]
    pub fn has_large_surplus(&self) -> bool {
        self.surplus > POOL_BYTES / SHARE
    }

    /// Takes the share of a connection, or more until `level` bytes of the pool are taken.
    fn take_up_to(&mut self, wanted: u32, level: u32) -> u32 {
        let Some(WindowPool(pool)) = &self.pool else {
            return 0;
        };
        if pool.is_closed.get() {
            return 0;
        }
        let share = (POOL_BYTES - pool.taken.get()) / SHARE;
        let below_level = level.saturating_sub(pool.taken.get());
        let available = share.saturating_sub(self.taken).max(below_level);
        let granted = available.min(wanted);
        pool.taken.set(pool.taken.get() + granted);
        self.taken += granted;
        granted
    }

    /// Records that a stream no longer needs what it has taken.
    pub fn release(&mut self, bytes: u32) {
        self.surplus += bytes;
    }

    /// Returns the amount by which the connection window shrinks now that `forwarded` bytes were
    /// forwarded.
    #[inline]
    pub fn reclaim(&mut self, forwarded: u32) -> u32 {
        let bytes = self.surplus.min(forwarded);
        if bytes > 0 {
            self.surplus -= bytes;
            self.give_back(bytes);
        }
        bytes
    }

    fn give_back(&mut self, bytes: u32) {
        if let Some(WindowPool(pool)) = &self.pool {
            pool.taken.set(pool.taken.get() - bytes);
            self.taken -= bytes;
        }
    }
}

impl Drop for WindowGrowth {
    fn drop(&mut self) {
        self.give_back(self.taken);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_opens_again_after_half_of_it_was_passed_on() {
        let mut window = ReceiveWindow::new(100);
        assert!(window.receive(50));
        assert_eq!(window.pass_on(49), None);
        assert_eq!(window.pass_on(1), Some(50));
        assert!(window.receive(100) && !window.receive(1));
    }

    #[test]
    fn window_opens_again_when_no_more_is_left_than_was_passed_on() {
        let mut window = ReceiveWindow::new(100);
        assert!(window.receive(90));
        assert_eq!(window.pass_on(9), None);
        assert_eq!(window.pass_on(1), Some(10));
        assert!(window.receive(20));
        assert_eq!(window.pass_on(0), None);
        assert_eq!(window.pass_on(1), Some(1));
    }

    #[test]
    fn connections_share_a_pool() {
        let pool = WindowPool::default();
        let mut all: Vec<_> = (0..100).map(|_| WindowGrowth::new(pool.clone())).collect();
        assert_eq!(all[0].take(u32::MAX), POOL_BYTES / SHARE);
        drop(all.remove(0));
        assert_eq!(pool.taken(), 0);
        for wanted in (16..22).map(|bits| 1 << bits) {
            for growth in &mut all {
                growth.take(wanted);
            }
        }
        let parts = all.iter().map(|growth| growth.taken);
        assert_eq!(parts.clone().sum::<u32>(), pool.taken());
        assert!(parts.clone().min() > Some(150_000) && parts.max() < Some(1_000_000));
        pool.set_closed(true);
        assert_eq!(WindowGrowth::new(pool).take(1), 0);
    }

    #[test]
    fn stalled_streams_get_only_a_share_of_the_second_half() {
        let pool = WindowPool::default();
        let mut first = WindowGrowth::new(pool.clone());
        assert_eq!(first.take_for_stalled(u32::MAX), POOL_BYTES / 2);
        assert_eq!(first.take_for_stalled(1), 0);
        let mut second = WindowGrowth::new(pool);
        assert_eq!(second.take_for_stalled(u32::MAX), POOL_BYTES / 2 / SHARE);
    }

    #[test]
    fn what_a_stream_has_released_is_returned_with_the_next_bytes() {
        let pool = WindowPool::default();
        let mut growth = WindowGrowth::new(pool.clone());
        assert_eq!(growth.take(100), 100);
        growth.release(100);
        assert_eq!([60, 60, 60].map(|bytes| growth.reclaim(bytes)), [60, 40, 0]);
        assert_eq!(pool.taken(), 0);
    }

    #[test]
    fn send_window_may_be_negative_but_not_too_large() {
        let mut window = SendWindow::new(10);
        window.take(10);
        assert_eq!(window.change(-5), Ok(()));
        assert_eq!(window.room(), 0);
        assert_eq!(window.change(6), Ok(()));
        assert_eq!(window.room(), 1);
        assert_eq!(window.change(WINDOW_MAX), Err(WindowOverflow));
    }
}
