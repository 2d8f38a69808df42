//! Tests of the whole control plane, with workers that serve no traffic: start, reload, drain,
//! death of a worker.

use std::cell::LazyCell;
use std::net::{SocketAddr, TcpListener as Blocker, TcpStream};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::mpsc as channel;
use std::thread::JoinHandle as Thread;

use tokio::sync::mpsc;
use weir_base::epoch::Epoch;
use weir_base::limits::CHANGES_MAX;
use weir_document::split;
use weir_link::link;
use weir_link::worker_side::WorkerEnd;
use weir_runtime::kick::Kick;
use weir_runtime::process::resource_usage::ResourceSampler;

use super::predecessor::Predecessor;
use super::*;
use crate::certificates::CertificateReader;
use crate::changes::Changes;
use crate::changes::request::{ChangeConditions, ChangeError};
use crate::interfaces::admin_interface::{AdminInterface, AdminSockets, ControlState, OpenAdmin};
use crate::startup::bootstrap::InitialConfig;
use crate::startup::setup::{ControlSetup, run};
use crate::tests::fake_worker::{self, WorkerBehaviour};
use crate::upgrade::{HandedState, Handoff, UpgradeOutbox, UpgradeStep};

const NEW_PROCESS: u32 = 1;

const PATIENCE: Duration = Duration::from_secs(20);

struct Node {
    dir: tempfile::TempDir,
    state: LazyCell<ControlState, Box<dyn FnOnce() -> ControlState>>,
    orders: mpsc::Sender<ControlSignal>,
    ready: channel::Receiver<ReadyNode>,
    control: Thread<io::Result<ExitOutcome>>,
    workers: Vec<Thread<()>>,
}

/// An admin interface that holds its address and never responds.
struct SilentAdmin(Blocker);

impl AdminInterface for SilentAdmin {
    fn address(&self) -> Option<SocketAddr> {
        self.0.local_addr().ok()
    }

    fn login_link(&self) -> Option<String> {
        None
    }

    fn duplicates(&self) -> io::Result<AdminSockets> {
        Ok(AdminSockets::default())
    }

    fn respond(&mut self) {}

    fn close(&mut self) {}

    fn finish(&self, _: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>> {
        Box::pin(async {})
    }
}

/// Opens a `SilentAdmin`, and gives the test the state that a real one would show.
pub(crate) fn silent_admin(states: channel::Sender<ControlState>) -> OpenAdmin {
    Box::new(move |config, state, _| {
        let admin = config.admin.as_ref().unwrap();
        let listener = Blocker::bind(admin.address.unwrap())?;
        let _ = states.send(state);
        Ok(Box::new(SilentAdmin(listener)))
    })
}

/// Returns a free port on a loopback address that no other test uses.
pub(crate) fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [process, _, _, _] = std::process::id().to_le_bytes();
    let ip = [127, 1, process, NEXT.fetch_add(1, Relaxed)];
    Blocker::bind((std::net::Ipv4Addr::from(ip), 0))
        .unwrap()
        .local_addr()
        .unwrap()
}

/// Returns a configuration with these listeners (name and address), one group, and the lines in
/// `more`.
pub(crate) fn text(admin: SocketAddr, listeners: &[(&str, SocketAddr)], more: &str) -> String {
    let mut text = format!(
        "{more}\n[admin]\naddress = \"{admin}\"\n\
         token = \"0123456789abcdef\"\n[[group]]\nname = \"app\"\n\
         backends = [\"127.0.0.1:9\", \"localhost:9\"]\n[[site]]\ngroup = \"app\"\n"
    );
    for (name, address) in listeners {
        text.push_str(&format!(
            "[[listener]]\nname = \"{name}\"\naddress = \"{address}\"\n"
        ));
    }
    text
}

fn path(dir: &Path) -> PathBuf {
    dir.join("weir.toml")
}

/// Loads the initial configuration from this text.
fn initial(text: &str) -> InitialConfig {
    let config = weir_config::load(text, "weir.toml").expect("a valid configuration");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime
        .block_on(crate::startup::bootstrap::load_initial_config(
            split(text).unwrap(),
            &config,
            &HandedState::default(),
        ))
        .unwrap()
}

/// Returns a setup with this file, and its workers.
pub(crate) fn setup(
    dir: &Path,
    text: &str,
    initial: InitialConfig,
) -> (ControlSetup, Vec<WorkerEnd>) {
    std::fs::write(path(dir), text).unwrap();
    let kick = Kick::new().unwrap();
    let (ends, workers): (Vec<_>, Vec<_>) = (0..2).map(|_| link(&kick).unwrap()).unzip();
    let setup = ControlSetup {
        initial,
        config_path: path(dir),
        certificates: CertificateReader::default(),
        ends,
        kick,
        worker_stats: (0..2).map(|_| Arc::default()).collect(),
        gauges: Arc::new(ResourceSampler::open()),
        access_log: None,
        dump_requesters: Vec::new(),
        collecting: None,
        on_ready: None,
        claim: None,
        launcher: None,
        signals: false,
        orders: None,
    };
    (setup, workers)
}

fn start(habit: WorkerBehaviour, text: &str) -> Node {
    let dir = tempfile::tempdir().unwrap();
    let (orders, receiver) = mpsc::channel(8);
    let (states, state) = channel::channel();
    let (told, ready) = channel::channel();
    let (setup, workers) = setup(dir.path(), text, initial(text));
    // The setup is built on the control thread, because its callback for readiness need not be
    // `Send`.
    let ControlSetup {
        initial,
        config_path,
        ends,
        kick,
        worker_stats,
        gauges,
        ..
    } = setup;
    let control = std::thread::spawn(move || {
        let setup = ControlSetup {
            initial,
            config_path,
            certificates: CertificateReader::default(),
            ends,
            kick,
            worker_stats,
            gauges,
            access_log: None,
            dump_requesters: Vec::new(),
            collecting: None,
            on_ready: Some(Box::new(move |ready| told.send(ready).unwrap())),
            claim: None,
            launcher: None,
            signals: false,
            orders: Some(receiver),
        };
        run(setup, silent_admin(states), None)
    });
    let workers = fake_worker::start(workers, habit);
    Node {
        dir,
        state: LazyCell::new(Box::new(move || state.recv_timeout(PATIENCE).unwrap())),
        orders,
        ready,
        control,
        workers,
    }
}

impl Node {
    fn order(&self, order: ControlSignal) {
        self.orders.blocking_send(order).unwrap();
    }

    fn reload(&self, text: &str) {
        std::fs::write(path(self.dir.path()), text).unwrap();
        self.order(ControlSignal::Reload);
    }

    fn progress(&self) -> PublishProgress {
        self.state.progress.borrow().clone()
    }

    fn until(&self, what: &str, holds: impl Fn(&Node) -> bool) {
        let start = std::time::Instant::now();
        while !holds(self) {
            assert!(start.elapsed() < PATIENCE, "not reached: {what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn until_adopted(&self, epoch: u64) {
        self.until("epoch", |node| {
            let (progress, epoch) = (node.progress(), Epoch::from_revision(epoch));
            progress.published == epoch && progress.is_adopted(epoch)
        });
    }

    fn until_refused(&self, times: u64) {
        self.until("refusal", |node| {
            node.state.control.reload_failures.read() == times
        });
    }

    fn end(self) -> ExitOutcome {
        let outcome = self.control.join().unwrap().unwrap();
        self.workers
            .into_iter()
            .for_each(|worker| worker.join().unwrap());
        outcome
    }
}

#[test]
fn ready_node_reports_its_addresses_and_drains_cleanly() {
    let (admin, web) = (free_address(), free_address());
    let node = start(WorkerBehaviour::Good, &text(admin, &[("web", web)], ""));
    let ready = node.ready.recv_timeout(PATIENCE).unwrap();
    assert_eq!(ready.listeners, [("web".into(), web.into())]);
    assert_eq!(ready.admin, Some(admin));
    assert_eq!(node.progress().phase, LifecyclePhase::Serving);
    TcpStream::connect(web).unwrap();
    let view = node.state.view.load_full().unwrap();
    let of = |id: &str| view.backends().iter().filter(|it| &*it.id == id).count();
    assert_eq!(of("127.0.0.1:9"), 1);
    assert!(of("localhost:9") >= 1);
    node.order(ControlSignal::Drain);
    assert_eq!(node.end(), ExitOutcome::Ended { cut: 0 });
    assert!(TcpStream::connect(web).is_err());
}

#[test]
fn reload_opens_and_closes_listeners() {
    let (admin, one, two) = (free_address(), free_address(), free_address());
    let node = start(WorkerBehaviour::Good, &text(admin, &[("one", one)], ""));
    node.until_adopted(1);
    node.reload(&text(admin, &[("one", one), ("two", two)], "workers = 2"));
    node.until_adopted(2);
    TcpStream::connect(one).unwrap();
    TcpStream::connect(two).unwrap();
    node.reload(&text(admin, &[("two", two)], ""));
    node.until_adopted(3);
    assert!(TcpStream::connect(one).is_err());
    TcpStream::connect(two).unwrap();
    let view = node.state.view.load_full().unwrap();
    let live: Vec<bool> = view.listeners().iter().map(|it| it.live).collect();
    assert_eq!(live, [false, true]);
    node.order(ControlSignal::Stop);
    assert!(node.end().is_success());
}

#[test]
fn rejected_reload_changes_nothing_and_the_next_one_works() {
    let (admin, one, two) = (free_address(), free_address(), free_address());
    let node = start(WorkerBehaviour::Good, &text(admin, &[("one", one)], ""));
    node.until_adopted(1);
    node.reload("this is not TOML");
    node.until_refused(1);
    let taken = Blocker::bind(two).unwrap();
    node.reload(&text(admin, &[("two", two)], ""));
    node.until_refused(2);
    assert_eq!(node.progress().published, Epoch::from_revision(1));
    TcpStream::connect(one).unwrap();
    drop(taken);
    node.reload(&text(admin, &[("two", two)], ""));
    node.until_adopted(2);
    TcpStream::connect(two).unwrap();
    node.order(ControlSignal::Stop);
    assert!(node.end().is_success());
}

#[test]
fn second_drain_signal_aborts_the_remaining_connections() {
    let (admin, web) = (free_address(), free_address());
    let node = start(
        WorkerBehaviour::NeverDrains,
        &text(admin, &[("web", web)], ""),
    );
    node.until_adopted(1);
    node.order(ControlSignal::Drain);
    node.until("draining", |node| {
        node.progress().phase == LifecyclePhase::Draining
    });
    node.order(ControlSignal::Drain);
    assert_eq!(node.end(), ExitOutcome::Ended { cut: 2 });
}

#[test]
fn drain_timeout_aborts_the_remaining_connections() {
    let (admin, web) = (free_address(), free_address());
    let more = "[shutdown]\ndrain_timeout = \"0s\"";
    let node = start(
        WorkerBehaviour::NeverDrains,
        &text(admin, &[("web", web)], more),
    );
    node.until_adopted(1);
    node.order(ControlSignal::Drain);
    assert_eq!(node.end(), ExitOutcome::Ended { cut: 2 });
}

#[test]
fn process_fails_if_its_workers_die() {
    let (admin, web) = (free_address(), free_address());
    let node = start(
        WorkerBehaviour::DiesAt(2),
        &text(admin, &[("web", web)], ""),
    );
    node.until_adopted(1);
    node.reload(&text(admin, &[("web", web)], "workers = 2"));
    let outcome = node.end();
    assert_eq!(outcome, ExitOutcome::Died(vec![WorkerId(0), WorkerId(1)]));
    assert!(!outcome.is_success());
}

#[test]
fn address_in_use_fails_the_start_and_stops_the_workers() {
    let (admin, web) = (free_address(), free_address());
    let taken = Blocker::bind(admin).unwrap();
    let node = start(WorkerBehaviour::Good, &text(admin, &[("web", web)], ""));
    let error = node.control.join().unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    node.workers
        .into_iter()
        .for_each(|worker| worker.join().unwrap());
    drop(taken);
    let taken = Blocker::bind(web).unwrap();
    let node = start(WorkerBehaviour::Good, &text(admin, &[("web", web)], ""));
    let error = node.control.join().unwrap().unwrap_err().to_string();
    assert!(
        error.contains("listener \"web\" cannot listen on"),
        "{error}"
    );
    node.workers
        .into_iter()
        .for_each(|worker| worker.join().unwrap());
    drop(taken);
}

/// Starts both halves, for a test that runs them step by step, and their workers.
async fn by_steps(dir: &Path, text: &str) -> (Supervisor, Changes, Vec<WorkerEnd>) {
    let config = weir_config::load(text, "weir.toml").unwrap();
    let (split, before) = (split(text).unwrap(), HandedState::default());
    let initial = crate::startup::bootstrap::load_initial_config(split, &config, &before);
    let (setup, workers) = setup(dir, text, initial.await.unwrap());
    let admin = silent_admin(channel::channel().0);
    let (changes, supervisor) = crate::startup::starting::start(setup, admin).await.unwrap();
    (supervisor, changes, workers)
}

/// Begins a handover, and returns what the new process would get.
async fn freeze(supervisor: &mut Supervisor, changes: &mut Changes) -> Handoff {
    let (respond, handoff) = tokio::sync::oneshot::channel();
    supervisor.step_upgrade(UpgradeStep::Freeze(respond));
    assert!(!supervisor.handle.health().is_handed_over());
    tokio::select! {
        handoff = handoff => handoff.unwrap(),
        outcome = supervisor.run() => panic!("{outcome:?}"),
        never = changes.run() => match never {},
    }
}

#[tokio::test]
async fn flood_of_datagrams_leaves_time_for_other_tasks() {
    const DATAGRAMS: u64 = 200;
    let (admin, web, bind) = (free_address(), free_address(), free_address());
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let more = format!("[cluster]\nbind = \"{bind}\"\nkey_file = {key:?}\n");
    let text = text(admin, &[("web", web)], &more);
    let (supervisor, _changes, _workers) = by_steps(dir.path(), &text).await;
    let stats = supervisor.services.gossip.as_ref().unwrap().cluster().stats;
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for _ in 0..DATAGRAMS {
        socket.send_to(b"nonsense", bind).unwrap();
    }
    let rejected = || stats.rejected.iter().map(|(_, count)| count).sum::<u64>();
    let (begun, mut is_seen_between) = (std::time::Instant::now(), false);
    while rejected() < DATAGRAMS {
        assert!(begun.elapsed() < Duration::from_secs(10), "{}", rejected());
        is_seen_between |= rejected() > 0;
        tokio::task::yield_now().await;
    }
    assert!(is_seen_between, "all datagrams were handled in one turn");
}

#[tokio::test]
async fn change_that_waits_at_a_takeover_is_rejected() {
    let (admin, web) = (free_address(), free_address());
    let dir = tempfile::tempdir().unwrap();
    let text = text(admin, &[("web", web)], "");
    let (mut supervisor, changes, _workers) = by_steps(dir.path(), &text).await;
    let handle = supervisor.handle.clone();
    let asking =
        tokio::spawn(async move { handle.change(Vec::new(), ChangeConditions::default()).await });
    let start = Instant::now();
    while supervisor.handle.changes.capacity() == CHANGES_MAX {
        assert!(start.elapsed() < PATIENCE, "the change was not received");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // The loop that would have made the change no longer runs.
    supervisor.step_upgrade(UpgradeStep::Given(Ok((
        NEW_PROCESS,
        UpgradeOutbox::unsent().0,
    ))));
    assert!(supervisor.step().await.unwrap().is_none());
    changes.close();
    let outcome = supervisor.end(ExitOutcome::Ended { cut: 0 }).await;
    assert!(outcome.is_success());
    assert_eq!(asking.await.unwrap().unwrap_err(), ChangeError::HandingOver);
}

#[tokio::test]
async fn health_checks_end_when_another_process_gets_all_requests() {
    let (admin, web) = (free_address(), free_address());
    let dir = tempfile::tempdir().unwrap();
    let more = "[shutdown]\ndrain_timeout = \"0s\"";
    let text = text(admin, &[("web", web)], more);
    let (mut supervisor, _changes, _workers) = by_steps(dir.path(), &text).await;
    supervisor.start_checks(HealthThread::start().unwrap());
    supervisor.step_upgrade(UpgradeStep::Given(Ok((
        NEW_PROCESS,
        UpgradeOutbox::unsent().0,
    ))));
    assert!(supervisor.step().await.unwrap().is_none());
    assert!(supervisor.services.health_thread.is_none());
}

#[tokio::test]
async fn drain_signal_to_both_processes_of_an_upgrade_aborts_no_connections() {
    for is_passed_first in [false, true] {
        let (admin, web) = (free_address(), free_address());
        let dir = tempfile::tempdir().unwrap();
        let text = text(admin, &[("web", web)], "");
        let (mut supervisor, _changes, _workers) = by_steps(dir.path(), &text).await;
        supervisor.step_upgrade(UpgradeStep::Given(Ok((
            NEW_PROCESS,
            UpgradeOutbox::unsent().0,
        ))));
        for is_passed in [is_passed_first, !is_passed_first] {
            if is_passed {
                supervisor.step_upgrade(UpgradeStep::Signal(ControlSignal::Drain));
            } else {
                supervisor.handle_signal(ControlSignal::Drain);
            }
            let ending = supervisor.ending.as_ref().unwrap();
            assert!(!ending.is_replaced && !ending.stopped);
        }
        supervisor.handle_signal(ControlSignal::Drain);
        assert!(supervisor.ending.as_ref().unwrap().stopped);
    }
}

/// The process from two upgrades ago may be slow.
#[tokio::test]
async fn new_process_learns_whether_those_before_it_serve_the_current_configuration() {
    let (admin, web) = (free_address(), free_address());
    let dir = tempfile::tempdir().unwrap();
    let text = text(admin, &[("web", web)], "");
    let (mut supervisor, mut changes, workers) = by_steps(dir.path(), &text).await;
    let _threads = fake_worker::start(workers, WorkerBehaviour::Good);
    while !supervisor.serves {
        supervisor.step().await.unwrap();
    }
    let (outbox, mut configs) = UpgradeOutbox::unsent();
    let current = supervisor.handle.snapshot();
    let predecessor = Predecessor::new(outbox, Default::default(), Arc::clone(&current));
    supervisor.upgrade.predecessor = Some(predecessor);
    supervisor.step_upgrade(UpgradeStep::PredecessorServes(Epoch(0)));
    supervisor.step_upgrade(UpgradeStep::Concluded(Ok(false)));
    for is_served in [false, true] {
        let handed = freeze(&mut supervisor, &mut changes)
            .await
            .state
            .content_hash;
        assert_eq!(handed == current.content_hash(), is_served);
        // The process before this one is led during the handover, too.
        assert_eq!(configs.next().is_some(), !is_served);
        supervisor.step_upgrade(UpgradeStep::PredecessorServes(current.epoch));
        supervisor.step_upgrade(UpgradeStep::Given(Err("it has ended".to_owned())));
    }
}

#[tokio::test]
async fn state_of_backends_counts_as_handed_over_until_an_upgrade_fails() {
    let (admin, web) = (free_address(), free_address());
    let dir = tempfile::tempdir().unwrap();
    let text = text(admin, &[("web", web)], "");
    let (mut supervisor, mut changes, _workers) = by_steps(dir.path(), &text).await;
    freeze(&mut supervisor, &mut changes).await;
    assert!(supervisor.handle.health().is_handed_over());
    supervisor.step_upgrade(UpgradeStep::Given(Err("it has ended".to_owned())));
    assert!(!supervisor.handle.health().is_handed_over());
}
