//! New connections that workers pass to each other, for `steering = "even"`.
//!
//! An inbox takes a connection only from a worker with the same table, and its owner empties it
//! before it changes tables or drains. So the listener of a connection still exists when it is
//! served. Connections of other listeners never come here, and take no lock.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::Mutex;
use weir_balance::admission::shortage::ResourceShortage;
use weir_balance::backends::limit::Permit;
use weir_base::epoch::Epoch;
use weir_base::id::{ListenerSlot, WorkerId};

/// The inboxes of all workers.
#[derive(Default)]
pub struct ClientInboxes {
    states: Mutex<BTreeMap<u16, InboxState>>,
    /// Lets a new connection displace one on any worker.
    pub(crate) shortage: Arc<ResourceShortage>,
}

struct InboxState {
    /// The table of its owner; `None` while it is closed.
    epoch: Option<Epoch>,
    clients: VecDeque<AcceptedClient>,
    has_clients: Arc<AtomicBool>,
    waker: Waker,
}

/// A connection on which no operation has been started.
pub(crate) struct AcceptedClient {
    pub(crate) listener: ListenerSlot,
    pub(crate) socket: OwnedFd,
    pub(crate) permit: Permit,
}

/// One worker's access to the inboxes.
pub(crate) struct ClientInbox {
    worker: WorkerId,
    all: Arc<ClientInboxes>,
    has_clients: Arc<AtomicBool>,
}

impl ClientInbox {
    /// Adds a closed inbox for a worker.
    pub(crate) fn new(all: Arc<ClientInboxes>, worker: WorkerId, waker: Waker) -> ClientInbox {
        let has_clients = Arc::default();
        let state = InboxState {
            epoch: None,
            clients: VecDeque::new(),
            has_clients: Arc::clone(&has_clients),
            waker,
        };
        all.states.lock().insert(worker.0, state);
        ClientInbox {
            worker,
            all,
            has_clients,
        }
    }

    /// Takes connections from the workers with this table, or from none.
    pub(crate) fn open_for(&self, epoch: Option<Epoch>) {
        if let Some(own) = self.all.states.lock().get_mut(&self.worker.0) {
            own.epoch = epoch;
        }
    }

    /// Passes a client to the worker with the fewest connections; returns it if that is this one.
    #[cold]
    pub(crate) fn spread(
        &self,
        client: AcceptedClient,
        connections: impl Fn(WorkerId) -> u32,
    ) -> Option<AcceptedClient> {
        let mut all = self.all.states.lock();
        let epoch = all.get(&self.worker.0).and_then(|own| own.epoch);
        let least = all
            .iter_mut()
            .filter(|(_, inbox)| epoch.is_some() && inbox.epoch == epoch)
            .min_by_key(|(worker, inbox)| {
                let count = connections(WorkerId(**worker)) as usize + inbox.clients.len();
                (count, **worker != self.worker.0)
            });
        let Some((_, inbox)) = least.filter(|(worker, _)| **worker != self.worker.0) else {
            return Some(client);
        };
        inbox.clients.push_back(client);
        inbox.has_clients.store(true, Ordering::SeqCst);
        let waker = inbox.waker.clone();
        drop(all);
        waker.wake();
        None
    }

    pub(crate) fn pop(&self) -> Option<AcceptedClient> {
        if !self.has_clients.load(Ordering::SeqCst) {
            return None;
        }
        let mut all = self.all.states.lock();
        let clients = &mut all.get_mut(&self.worker.0)?.clients;
        self.has_clients.store(clients.len() > 1, Ordering::SeqCst);
        clients.pop_front()
    }
}

impl Drop for ClientInbox {
    fn drop(&mut self) {
        // Permits wake other workers when they are dropped, which must not happen under the lock.
        let _own = self.all.states.lock().remove(&self.worker.0);
    }
}
