//! Tests of changes in progress: which wait, which are rejected, and what happens when the store
//! fails.

mod differential;
mod random_changes;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use weir_base::limits::CHANGES_MAX;
use weir_document::{Operation, split};
use weir_link::worker_side::WorkerEnd;
use weir_store::{MemoryStore, Store, StoreFuture, Write};
use weir_telemetry::stats::ControlStats;

use super::discovery::DiscoveryEvent;
use super::supervision::ChangeStatus;
use super::*;
use crate::changes::request::{AppliedChange, ChangeConditions};
use crate::discovery::resolver;
use crate::process::signals::ControlSignal;
use crate::startup::bootstrap::{self, InitialConfig};
use crate::supervisor::tests::{free_address, setup, text};
use crate::upgrade::HandedState;

/// A control side whose workers do not run.
pub(crate) struct Asleep {
    pub(crate) control: Control,
    pub(super) state: crate::interfaces::admin_interface::ControlState,
    dir: tempfile::TempDir,
    pub(super) workers: Vec<WorkerEnd>,
}

/// Both halves of the control side, which run only while a test waits `beside` them.
pub(crate) struct Control {
    pub(crate) handle: Handle,
    pub(super) stats: Arc<ControlStats>,
    pub(super) store: Arc<dyn Store>,
    pub(super) signals: mpsc::Sender<ControlSignal>,
    status: watch::Receiver<ChangeStatus>,
    running: Pin<Box<dyn Future<Output = ()>>>,
}

impl Control {
    pub(super) fn config(&self) -> Config {
        self.status.borrow().config.clone()
    }
}

pub(crate) async fn start(change: impl FnOnce(InitialConfig) -> InitialConfig) -> Asleep {
    start_with(change, |_| {}).await
}

/// Starts a node, and calls `first` before it runs.
pub(super) async fn start_with(
    change: impl FnOnce(InitialConfig) -> InitialConfig,
    first: impl FnOnce(&mut Changes),
) -> Asleep {
    let text = text(free_address(), &[("web", free_address())], "");
    start_from(&text, change, first).await
}

/// Starts a node with this file, which needs an `[admin]` section.
async fn start_from(
    text: &str,
    change: impl FnOnce(InitialConfig) -> InitialConfig,
    first: impl FnOnce(&mut Changes),
) -> Asleep {
    let dir = tempfile::tempdir().unwrap();
    let config = weir_config::load(text, "weir.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let initial =
        bootstrap::load_initial_config(split(text).unwrap(), &config, &HandedState::default())
            .await
            .unwrap();
    let (mut setup, workers) = setup(dir.path(), text, change(initial));
    let (store, (signals, received)) = (Arc::clone(&setup.initial.store), mpsc::channel(8));
    setup.orders = Some(received);
    let (states, state) = std::sync::mpsc::channel();
    let open_admin = crate::supervisor::tests::silent_admin(states);
    let (mut changes, mut supervisor) = crate::startup::starting::start(setup, open_admin)
        .await
        .unwrap();
    // Otherwise the speed of the machine would decide which changes are made together.
    changes.evaluation_max = Duration::MAX;
    // These workers adopt no table.
    changes.adoption_max = Duration::ZERO;
    first(&mut changes);
    let stats = Arc::clone(&changes.tables.borrow().stats);
    let control = Control {
        handle: changes.handle.clone(),
        stats,
        store,
        signals,
        status: supervisor.changes.status.clone(),
        running: Box::pin(async move {
            tokio::select! {
                outcome = supervisor.run() => panic!("{outcome:?}"),
                never = changes.run() => match never {},
            }
        }),
    };
    Asleep {
        control,
        state: state.recv().unwrap(),
        dir,
        workers,
    }
}

/// Runs the control side until a future completes, and returns the future's output.
pub(super) async fn beside<T>(control: &mut Control, doing: impl Future<Output = T>) -> T {
    tokio::select! {
        result = doing => result,
        () = &mut control.running => unreachable!("the loops have no end"),
    }
}

/// Runs the control side until a condition holds.
pub(super) async fn run_until(control: &mut Control, holds: impl Fn(&Control) -> bool) {
    let begun = Instant::now();
    while !holds(control) {
        assert!(begun.elapsed() < Duration::from_secs(60), "not reached");
        beside(control, tokio::time::sleep(Duration::from_millis(1))).await;
    }
}

/// Sets the retries of the only group.
pub(super) async fn retries(
    control: &mut Control,
    count: u32,
) -> Result<AppliedChange, ChangeError> {
    let handle = control.handle.clone();
    let op = Operation::Patch {
        path: ObjectPath::Group("app".into()),
        value: [("retries".to_owned(), count.into())].into_iter().collect(),
    };
    beside(control, async move {
        handle.change(vec![op], ChangeConditions::default()).await
    })
    .await
}

pub(super) fn published(control: &Control) -> Epoch {
    control.handle.progress.borrow().published
}

/// A store that fails or waits on demand.
#[derive(Clone, Default)]
pub(super) struct Fragile {
    pub(super) inner: MemoryStore,
    pub(super) fails: Arc<Mutex<bool>>,
    /// Each commit holds this lock.
    disk: Arc<tokio::sync::Mutex<()>>,
}

impl Store for Fragile {
    fn load(&self) -> StoreFuture<Content> {
        self.inner.load()
    }

    fn commit(&self, expected: Revision, writes: Vec<Write>) -> StoreFuture<Revision> {
        if *self.fails.lock().unwrap() {
            Box::pin(async { Err(StoreError::Failed("no space left".into())) })
        } else {
            let store = self.clone();
            Box::pin(async move {
                let _disk = store.disk.lock().await;
                store.inner.commit(expected, writes).await
            })
        }
    }
}

/// Replaces the store of an initial configuration with `store`, which must be at revision 1.
pub(super) fn behind(initial: InitialConfig, store: &Fragile) -> InitialConfig {
    InitialConfig {
        store: Arc::new(store.clone()),
        revision: Revision(1),
        ..initial
    }
}

#[tokio::test]
async fn change_that_cannot_be_stored_is_not_published() {
    let store = Fragile::default();
    store.inner.commit(Revision(0), Vec::new()).await.unwrap();
    let mut node = start(|initial| behind(initial, &store)).await;
    let control = &mut node.control;
    *store.fails.lock().unwrap() = true;
    let rejected = retries(control, 7).await.unwrap_err();
    assert_eq!(rejected, ChangeError::Store("no space left".into()));
    assert_eq!(
        (published(control), control.config().groups[0].retries),
        (Epoch::from_revision(1), 2)
    );
    *store.fails.lock().unwrap() = false;
    let done = retries(control, 7).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(2));
    assert_eq!(
        (published(control), control.config().groups[0].retries),
        (Epoch::from_revision(2), 7)
    );
}

#[tokio::test]
async fn change_to_a_store_that_has_changed_meanwhile_is_a_conflict() {
    let store = Fragile::default();
    store.inner.commit(Revision(0), Vec::new()).await.unwrap();
    let mut node = start(|initial| behind(initial, &store)).await;
    store.inner.commit(Revision(1), Vec::new()).await.unwrap();
    let rejected = retries(&mut node.control, 7).await.unwrap_err();
    assert!(matches!(rejected, ChangeError::Conflict(_)), "{rejected:?}");
    assert_eq!(published(&node.control), Epoch::from_revision(1));
}

fn more_retries() -> Operation {
    Operation::Patch {
        path: ObjectPath::Group("app".into()),
        value: [("retries".to_owned(), 7.into())].into_iter().collect(),
    }
}

/// Starts a change that waits for the store until the guard is dropped.
async fn stalled_change(
    op: Operation,
) -> (
    Asleep,
    tokio::sync::OwnedMutexGuard<()>,
    tokio::task::JoinHandle<Result<AppliedChange, ChangeError>>,
) {
    let store = Fragile::default();
    store.inner.commit(Revision(0), Vec::new()).await.unwrap();
    let mut node = start(|initial| behind(initial, &store)).await;
    let disk = Arc::clone(&store.disk).lock_owned().await;
    let (handle, users) = (node.control.handle.clone(), Arc::strong_count(&store.disk));
    let waiting =
        tokio::spawn(async move { handle.change(vec![op], ChangeConditions::default()).await });
    run_until(&mut node.control, |_| {
        Arc::strong_count(&store.disk) > users
    })
    .await;
    (node, disk, waiting)
}

#[tokio::test]
async fn reload_during_a_change_runs_after_it() {
    let (mut node, disk, waiting) = stalled_change(more_retries()).await;
    let control = &mut node.control;
    control.signals.try_send(ControlSignal::Reload).unwrap();
    run_until(control, |it| {
        it.signals.capacity() == it.signals.max_capacity()
    })
    .await;
    drop(disk);
    run_until(control, |it| published(it) == Epoch::from_revision(3)).await;
    let done = waiting.await.unwrap().unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(2));
    assert_eq!(
        control.config().groups[0].retries,
        2,
        "the reload came last"
    );
}

#[tokio::test]
async fn state_of_a_backend_takes_effect_only_when_it_is_stored() {
    let maint = Operation::Patch {
        path: "groups/app/backends/127.0.0.1:9".parse().unwrap(),
        value: [("state".to_owned(), "maint".into())].into_iter().collect(),
    };
    let (mut node, disk, waiting) = stalled_change(maint).await;
    let view = node.control.handle.view.load_full().unwrap();
    let backend = &view.table.groups[0].backends()[0];
    assert!(!backend.is_out());
    drop(disk);
    beside(&mut node.control, waiting).await.unwrap().unwrap();
    assert!(backend.is_out());
}

#[tokio::test]
async fn signal_to_drain_does_not_wait_for_the_store() {
    let (mut node, disk, waiting) = stalled_change(more_retries()).await;
    let control = &mut node.control;
    control.signals.try_send(ControlSignal::Drain).unwrap();
    let draining = weir_state::LifecyclePhase::Draining;
    run_until(control, |it| it.handle.progress.borrow().phase == draining).await;
    drop(disk);
    // The change is stored, so the remaining connections get it too.
    beside(control, waiting).await.unwrap().unwrap();
    let rejected = retries(control, 8).await.unwrap_err();
    assert_eq!(
        (rejected, published(control)),
        (ChangeError::Ending, Epoch::from_revision(2))
    );
}

#[tokio::test]
async fn new_dns_addresses_make_an_epoch_and_failed_lookups_do_not() {
    let moved: SocketAddr = "10.9.8.7:9".parse().unwrap();
    let found = || resolver::CachedAnswer::new(resolver::DnsAnswer::Addresses(vec![moved]), None);
    let node = start_with(
        |initial| initial,
        |changes| {
            for (reply, epoch) in [
                (Err("no answer".to_owned()), "1"),
                (Ok(found()), "1.1"),
                (Ok(found()), "1.1"),
                (Err("no answer".to_owned()), "1.1"),
            ] {
                let localhost = resolver::Question::Host("localhost".into(), 9);
                let round = resolver::Resolutions::from_answers(vec![(localhost, reply)]);
                changes.found(DiscoveryEvent::Names(round));
                assert_eq!(
                    changes.handle.progress.borrow().published.to_string(),
                    epoch
                );
            }
        },
    );
    let control = node.await.control;
    let view = control.handle.view.load_full().unwrap();
    let backends = view.table.groups[0].backends().iter();
    let addresses: Vec<_> = backends.map(|b| b.address.clone()).collect();
    assert_eq!(addresses, ["127.0.0.1:9".parse().unwrap(), moved]);
    assert_eq!(control.stats.resolve_failures.read(), 2);
    let snapshot = control.handle.snapshot();
    assert_eq!(snapshot.epoch, Epoch::from_revision(1).next_found());
    let stored = control.store.load().await.unwrap().revision;
    assert_eq!((stored, snapshot.revision), (Revision(1), Revision(1)));
}

#[tokio::test]
async fn library_can_make_all_five_server_calls() {
    let mut node = start(|initial| initial).await;
    let handle = node.control.handle.clone();
    let calls = async {
        let added = handle
            .add_server(None, "s9", "127.0.0.1:10", 3)
            .await
            .unwrap();
        let same = handle
            .add_server(None, "s9", "127.0.0.1:10", 3)
            .await
            .unwrap();
        assert_eq!(same.after.epoch, added.after.epoch);
        let other = handle.add_server(None, "s9", "127.0.0.1:11", 3).await;
        assert!(matches!(other, Err(ChangeError::Exists(_))), "{other:?}");
        handle.health_check_failed(None, "s9").await.unwrap();
        handle.health_check_passed(Some("app"), "s9").await.unwrap();
        handle.remove_server(None, "127.0.0.1:9").await.unwrap();
        handle.remove_server(None, "localhost:9").await.unwrap();
        let next = handle.get_next_server(None, None).unwrap();
        assert_eq!((&*next.server_id, next.address.port()), ("s9", 10));
        let last = handle.remove_server(None, "s9").await;
        assert!(matches!(last, Err(ChangeError::Invalid(_))), "{last:?}");
        next.epoch
    };
    let epoch = beside(&mut node.control, calls).await;
    assert_eq!(epoch, Epoch::from_revision(6));
}

#[tokio::test]
async fn changes_beyond_the_queue_are_rejected_at_once() {
    let mut node = start(|initial| initial).await;
    let control = &mut node.control;
    let handle = control.handle.clone();
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..CHANGES_MAX + 3 {
        let handle = handle.clone();
        waiting.spawn(async move { handle.change(Vec::new(), ChangeConditions::default()).await });
    }
    // A single yield is not enough, because the runtime then polls only some of the tasks.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    let mut busy = 0;
    let mut done = 0;
    while busy + done < CHANGES_MAX + 3 {
        tokio::select! {
            Some(reply) = waiting.join_next() => match reply.unwrap() {
                Ok(_) => done += 1,
                Err(rejection) => {
                    assert_eq!(rejection, ChangeError::Busy);
                    busy += 1;
                }
            },
            () = &mut control.running => {}
        }
    }
    assert_eq!((busy, done), (3, CHANGES_MAX));
}

/// The same calls without conditions, for tests. The API always passes conditions.
impl Handle {
    pub(crate) async fn add_server(
        &self,
        group: Option<&str>,
        server_id: &str,
        address: &str,
        weight: u16,
    ) -> Result<AppliedChange, ChangeError> {
        let path = self.server_path(group, server_id).await?;
        let put = servers::server_put(&path, address, weight);
        let conditions = ChangeConditions {
            absent: vec![path],
            ..ChangeConditions::default()
        };
        self.accept_identical(self.change(vec![put], conditions).await, address, weight)
    }

    pub(crate) async fn remove_server(
        &self,
        group: Option<&str>,
        server_id: &str,
    ) -> Result<AppliedChange, ChangeError> {
        let path = self.find_server(group, server_id).await?;
        self.change(
            vec![Operation::Delete { path }],
            ChangeConditions::default(),
        )
        .await
    }

    pub(crate) async fn health_check_passed(
        &self,
        group: Option<&str>,
        server_id: &str,
    ) -> Result<AppliedChange, ChangeError> {
        let path = self.find_server(group, server_id).await?;
        self.judge_server_at(&path, true, ChangeConditions::default())
            .await
    }

    pub(crate) async fn health_check_failed(
        &self,
        group: Option<&str>,
        server_id: &str,
    ) -> Result<AppliedChange, ChangeError> {
        let path = self.find_server(group, server_id).await?;
        self.judge_server_at(&path, false, ChangeConditions::default())
            .await
    }
}
