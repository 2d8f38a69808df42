//! The end of a wait in a queue.

use std::time::Duration;

use weir_base::time::ticks::ticks;

/// The longest time that a request or a connection in a queue does not notice a new table.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The time at which a request or a connection has been in a queue for too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WaitEnd {
    micros: u64,
}

impl WaitEnd {
    pub(crate) fn after(timeout: Duration, now_micros: u64) -> WaitEnd {
        let timeout = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
        let micros = now_micros.saturating_add(timeout);
        WaitEnd { micros }
    }

    /// Returns the number of ticks until the wait ends or must look for a new table; `None` if it
    /// has ended.
    pub(crate) fn next_check(self, now_micros: u64) -> Option<u64> {
        let left = Duration::from_micros(self.micros.saturating_sub(now_micros));
        (!left.is_zero()).then(|| ticks(left.min(CHECK_INTERVAL)))
    }

    pub(crate) fn first_check(self, now_micros: u64) -> u64 {
        self.next_check(now_micros).unwrap_or(0)
    }
}
