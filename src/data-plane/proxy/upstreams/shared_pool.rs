//! Idle connections that the workers of a node give to each other.
//!
//! A worker normally keeps its idle connections for itself. But if connections to a backend are
//! limited, another worker may not be allowed to open one. It then asks the others, and a worker
//! with an idle connection moves it to this pool, with its permits. So any worker can use a
//! connection that the limit permits, and the backend never sees one close while another opens.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use weir_balance::backends::connection_settings::ConnectionSettings;
use weir_base::cold::unlikely;
use weir_base::id::BackendSlot;

use crate::transport::pooling::HeldPermits;

/// An idle connection that belongs to no worker.
pub(crate) struct SharedConnection {
    pub(crate) socket: OwnedFd,
    pub(crate) permits: HeldPermits,
    /// The settings that it was opened with.
    pub(crate) settings: Arc<ConnectionSettings>,
    /// When it came here, in microseconds since 1970.
    pub(crate) since_micros: u64,
}

/// Idle connections to backends with a limit on connections.
#[derive(Default)]
pub struct SharedPool {
    /// The number of connections, which is read without the lock.
    count: AtomicUsize,
    /// The number of times a worker has asked for connections.
    requests: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    idle: BTreeMap<BackendSlot, Vec<SharedConnection>>,
    /// Wakes each worker.
    workers: Vec<Waker>,
}

impl Wake for SharedPool {
    fn wake(self: Arc<Self>) {
        self.request();
    }
}

impl SharedPool {
    /// Adds a worker that may have idle connections.
    pub(crate) fn join(&self, worker: Waker) {
        self.state.lock().workers.push(worker);
    }

    /// Wakes the workers, so that they put idle connections here for a worker that needs them.
    pub(crate) fn request(&self) {
        self.requests.fetch_add(1, Ordering::AcqRel);
        self.state
            .lock()
            .workers
            .iter()
            .for_each(Waker::wake_by_ref);
    }

    /// Returns the number of times a worker has asked for connections.
    #[inline]
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::Acquire)
    }

    /// Returns whether there is a connection to a backend.
    #[inline]
    pub(crate) fn has(&self, backend: BackendSlot) -> bool {
        unlikely(self.count.load(Ordering::Acquire) > 0) && self.has_one(backend)
    }

    #[cold]
    fn has_one(&self, backend: BackendSlot) -> bool {
        self.state.lock().idle.contains_key(&backend)
    }

    pub(crate) fn put(&self, backend: BackendSlot, connection: SharedConnection) {
        let mut state = self.state.lock();
        state.idle.entry(backend).or_default().push(connection);
        self.count_again(&state);
    }

    /// Removes and returns a connection to a backend.
    #[inline]
    pub(crate) fn take(&self, backend: BackendSlot) -> Option<SharedConnection> {
        if unlikely(self.count.load(Ordering::Acquire) > 0) {
            self.take_one(backend)
        } else {
            None
        }
    }

    #[cold]
    fn take_one(&self, backend: BackendSlot) -> Option<SharedConnection> {
        let mut state = self.state.lock();
        let idle = state.idle.get_mut(&backend)?;
        let taken = idle.pop();
        if idle.is_empty() {
            state.idle.remove(&backend);
        }
        self.count_again(&state);
        taken
    }

    /// Removes and returns the connections that came before `micros` and that no worker has needed.
    pub(crate) fn take_older(&self, micros: u64) -> Vec<SharedConnection> {
        let mut old = Vec::new();
        if self.count.load(Ordering::Acquire) > 0 {
            let mut state = self.state.lock();
            for idle in state.idle.values_mut() {
                old.extend(idle.extract_if(.., |connection| connection.since_micros < micros));
            }
            state.idle.retain(|_, idle| !idle.is_empty());
            self.count_again(&state);
        }
        old
    }

    fn count_again(&self, state: &State) {
        let count = state.idle.values().map(Vec::len).sum();
        self.count.store(count, Ordering::Release);
    }
}
