//! Counts the work in each iteration of the workers of this thread.

use std::cell::Cell;

/// The most that one iteration has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IterationWork {
    /// Connections that walks have visited.
    pub(super) visits: usize,
    /// Operations that were handed to the driver.
    pub(super) operations: usize,
}

thread_local! {
    static VISITS: Cell<usize> = const { Cell::new(0) };
    static TRANSFERS: Cell<usize> = const { Cell::new(0) };
    static MOST: Cell<IterationWork> = Cell::default();
}

pub(crate) fn count_visit() {
    VISITS.set(VISITS.get() + 1);
}

pub(super) fn end_iteration(operations: usize) {
    let most = MOST.get();
    MOST.set(IterationWork {
        visits: most.visits.max(VISITS.take()),
        operations: most.operations.max(operations),
    });
}

/// Returns the maxima since the last call.
pub(super) fn take() -> IterationWork {
    MOST.take()
}

pub(super) fn count_transfer() {
    TRANSFERS.set(TRANSFERS.get() + 1);
}

/// Returns the number of sends and receives since the last call.
pub(super) fn take_transfers() -> usize {
    TRANSFERS.take()
}
