//! What a data plane is made from. It outlives one that has panicked.

use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;

use weir_balance::admission::shortage::{Reclaimer, ResourceShortage};
use weir_balance::backends::queue::Wakeups;
use weir_base::id::WorkerId;
use weir_link::authentication::Authenticator;
use weir_runtime::driver::Driver;
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_telemetry::access_log::AccessLogSender;
use weir_telemetry::stats::WorkerStats;

use super::data_plane::DataPlane;
use crate::WorkerSetup;
use crate::context::WorkerContext;
use crate::http::Http;
use crate::http::route::authentication::Authentications;
use crate::journal::Journal;
use crate::listeners::Listeners;
use crate::listeners::inboxes::ClientInbox;
use crate::listeners::pressure::Pressure;
use crate::tcp::Relays;
use crate::transport::Connections;
use crate::transport::spool::space::{BufferSpace, BufferStore};
use crate::upstreams::Upstreams;
use crate::upstreams::shared_pool::SharedPool;
use crate::upstreams::stateful::StatefulKeys;

pub(super) struct WorkerResources {
    worker: WorkerId,
    seed: u64,
    traces: Option<u32>,
    inbox: Rc<ClientInbox>,
    waker: Waker,
    stats: Arc<WorkerStats>,
    gauges: Arc<ResourceSampler>,
    shared_pool: Arc<SharedPool>,
    socket_shortage: Arc<ResourceShortage>,
    buffer_space: Arc<BufferSpace>,
    authenticator: Arc<dyn Authenticator>,
}

impl WorkerResources {
    pub(super) fn new(setup: &WorkerSetup) -> WorkerResources {
        let waker = Waker::from(Arc::new(setup.link.kicked.clone()));
        setup.shared_pool.join(waker.clone());
        let inbox = ClientInbox::new(Arc::clone(&setup.inboxes), setup.worker, waker.clone());
        WorkerResources {
            worker: setup.worker,
            seed: setup.seed,
            traces: setup.traces,
            inbox: Rc::new(inbox),
            waker,
            stats: Arc::clone(&setup.stats),
            gauges: Arc::clone(&setup.gauges),
            shared_pool: Arc::clone(&setup.shared_pool),
            socket_shortage: Arc::clone(&setup.inboxes.shortage),
            buffer_space: Arc::clone(&setup.buffer_space),
            authenticator: Arc::clone(&setup.authenticator),
        }
    }

    /// Changes the seed, so that the next data plane repeats no request id.
    pub(super) fn reseed(&mut self) {
        self.seed = RandomState::new().hash_one(self.seed);
    }

    /// Creates a data plane without a table.
    pub(super) fn data_plane<D: Driver>(
        &self,
        log: Option<AccessLogSender>,
        driver: D,
    ) -> DataPlane<D> {
        let WorkerResources { worker, seed, .. } = *self;
        let stats = || Arc::clone(&self.stats);
        let waker = || self.waker.clone();
        let store = BufferStore::new(Arc::clone(&self.buffer_space), worker, stats(), waker());
        let sockets = Reclaimer::new(Arc::clone(&self.socket_shortage), worker, waker());
        let authentications = Authentications::new(Arc::clone(&self.authenticator), waker(), seed);
        let shared_pool = Arc::clone(&self.shared_pool);
        DataPlane {
            cx: WorkerContext {
                worker,
                listeners: Listeners::new(worker),
                stateful: StatefulKeys::new(stats()),
                upstreams: Upstreams::new(worker, seed, Wakeups::new(waker()), shared_pool),
                journal: Journal::new(worker, seed, log, self.traces, stats()),
                pressure: Pressure::new(
                    worker,
                    stats(),
                    Arc::clone(&self.gauges),
                    sockets,
                    &driver,
                ),
                conns: Connections::new(driver, store, stats()),
            },
            http: Http::new(authentications),
            relays: Relays::default(),
            udp: None,
            inbox: Rc::clone(&self.inbox),
            is_kicked: false,
        }
    }
}
