//! Puts off closing the sockets of peers that have left, while a crowd is leaving.
//!
//! Completions are handled in order, so a request that arrives behind the ends of 20,000
//! connections waits for all of them. Most of that time goes into closing the sockets, which is not
//! urgent.
//!
//! A crowd is recognized by more departures than arrivals, which needs no clock. Each new socket
//! closes one that waits, so the worker never holds more descriptors than it did before.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use weir_base::cold::unlikely;
use weir_runtime::driver::Driver;

/// Number of departures beyond the arrivals from which on sockets wait. As many are closed in an
/// iteration without departures.
const SURPLUS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Departures {
    waiting: VecDeque<OwnedFd>,
    /// Departures minus arrivals, since the last iteration without a departure.
    surplus: usize,
    /// True if a peer has left in this iteration.
    is_ongoing: bool,
}

impl Departures {
    /// Records a new socket.
    #[inline]
    pub(super) fn arrived(&mut self, driver: &mut impl Driver) {
        match unlikely(self.waiting.pop_front()) {
            Some(socket) => driver.close(socket),
            None => self.surplus = self.surplus.saturating_sub(1),
        }
    }

    /// Closes the socket of a peer that has left, now or later.
    pub(super) fn close(&mut self, socket: OwnedFd, driver: &mut impl Driver) {
        self.is_ongoing = true;
        if self.surplus < SURPLUS_MAX {
            self.surplus += 1;
            driver.close(socket);
        } else {
            self.waiting.push_back(socket);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Ends an iteration of the loop.
    #[inline]
    pub(crate) fn end_iteration(&mut self, driver: &mut impl Driver) {
        let is_ongoing = std::mem::take(&mut self.is_ongoing);
        if unlikely(!self.waiting.is_empty()) {
            self.close_waiting(if is_ongoing { 1 } else { SURPLUS_MAX }, driver);
        } else if !is_ongoing {
            self.surplus = 0;
        }
    }

    /// Closes at most `count` of the sockets that wait.
    #[cold]
    pub(crate) fn close_waiting(&mut self, count: usize, driver: &mut impl Driver) {
        for socket in self.waiting.drain(..count.min(self.waiting.len())) {
            driver.close(socket);
        }
        if self.waiting.is_empty() {
            self.waiting.shrink_to_fit();
        }
    }
}
