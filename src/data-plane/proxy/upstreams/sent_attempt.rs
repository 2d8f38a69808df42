//! One attempt of a request or a relayed connection at a backend, with its connection.

use weir_balance::backends::attempt::{AttemptGuard, HeldClaim};
use weir_balance::table::Group;
use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::id::{BackendIndex, WorkerId};
use weir_base::slab::Key;

pub(crate) struct SentAttempt {
    pub(crate) guard: AttemptGuard,
    /// The connection; `None` after the attempt has ended.
    pub(crate) upstream: Option<Key>,
    pub(crate) sent_micros: u64,
    /// Valid once it `is_connected`. An `Option` would make each idle relay larger.
    connect_micros: u32,
    is_connected: bool,
    /// True for a hedge, until a response begins.
    is_hedge: bool,
    /// True while it counts among the long connections of its backend.
    is_long: bool,
}

impl SentAttempt {
    #[inline(always)]
    pub(crate) fn new(
        guard: AttemptGuard,
        upstream: Key,
        is_connected: bool,
        now_micros: u64,
    ) -> SentAttempt {
        SentAttempt {
            is_hedge: guard.reason() == SelectionReason::Hedge,
            guard,
            upstream: Some(upstream),
            sent_micros: now_micros,
            connect_micros: 0,
            is_connected,
            is_long: false,
        }
    }

    #[inline]
    pub(crate) fn backend(&self) -> BackendIndex {
        self.guard.backend()
    }

    #[inline]
    pub(crate) fn reason(&self) -> SelectionReason {
        self.guard.reason()
    }

    /// Reports whether this is a hedge whose response has not begun.
    pub(crate) fn is_hedge(&self) -> bool {
        self.is_hedge
    }

    /// Returns whether this is a hedge that has not won yet, and records that it has.
    #[inline]
    pub(super) fn win_as_hedge(&mut self) -> bool {
        std::mem::take(&mut self.is_hedge)
    }

    /// Records that its connection is established.
    pub(super) fn connected(&mut self, now_micros: u64) {
        let micros = now_micros.saturating_sub(self.sent_micros);
        self.connect_micros = u32::try_from(micros).unwrap_or(u32::MAX);
        self.is_connected = true;
    }

    /// Returns how long its connection took to establish; `None` before that.
    #[inline]
    pub(crate) fn connect_micros(&self) -> Option<u32> {
        self.is_connected.then_some(self.connect_micros)
    }

    /// Returns when its connection was established.
    pub(crate) fn connected_micros(&self) -> Option<u64> {
        Some(self.sent_micros + u64::from(self.connect_micros()?))
    }

    /// Counts it among the long connections of its backend, once, unless it has ended.
    pub(super) fn count_as_long(&mut self, group: &Group, worker: WorkerId) {
        if self.upstream.is_some() && !std::mem::replace(&mut self.is_long, true) {
            let stats = &group.backends()[self.backend().index()].stats;
            stats.for_worker(worker).long_connections.up();
        }
    }

    /// Records that the backend has finished with this attempt; see [`AttemptGuard::end`].
    #[inline(always)]
    pub(crate) fn end(&mut self, group: &Group, worker: WorkerId, claim: Option<&mut HeldClaim>) {
        group.leave(self.backend(), worker);
        if unlikely(std::mem::take(&mut self.is_long)) {
            let stats = &group.backends()[self.backend().index()].stats;
            stats.for_worker(worker).long_connections.down();
        }
        self.guard.end(group, claim);
    }
}
