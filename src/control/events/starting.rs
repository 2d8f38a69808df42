//! Starts the control loop: opens sockets, takes over those of another process, and publishes the
//! first table.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use weir_base::epoch::Epoch;
use weir_config::{Cluster, Config, Members, StoreConfig};
use weir_planner::compile::Resolved;
use weir_runtime::kick_waiter::KickWaiter;
use weir_telemetry::exposition::BackendDetail;
use weir_telemetry::stats::ControlStats;

use super::discovery::BackendsFiles;
use super::store_sync::SharedStoreState;
use super::upgrading::UpgradeState;
use super::{Control, LOOK_EVERY};
use crate::access_log::LogHandle;
use crate::admin::{self, ApiContext, Interface, KeyShares, Profile};
use crate::bootstrap;
use crate::certificates::{CertificateWatch, host_certificates};
use crate::change::{ChangeQueue, Snapshot};
use crate::cluster;
use crate::collector::collect;
use crate::document::{Document, Section};
use crate::handle::Handle;
use crate::health::{HealthHandle, HeartbeatSocket};
use crate::health_thread::HealthThread;
use crate::housekeeping::Housekeeping;
use crate::monitor::Monitor;
use crate::notify::Notifier;
use crate::planning::{PlanError, TablePlanner};
use crate::publisher::Publisher;
use crate::resolver::Follower;
use crate::setup::{ControlSetup, ReadyNode};
use crate::signals::SignalSource;
use crate::store::{Content, Following, Reachability, Revision, StoreError};
use crate::upgrade::{HandedState, InheritedState, TakeoverClaim};

/// Maximum time for which the start waits for the addresses of the store's members.
const STORE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of listeners that are named in the log at the start, or after a change.
pub(super) const LISTENERS_LOGGED_MAX: usize = 10;

impl Control {
    pub(crate) async fn start(mut setup: ControlSetup) -> io::Result<Self> {
        let orders = SignalSource::new(setup.signals, setup.orders.take())?;
        let publisher = Publisher::new(std::mem::take(&mut setup.ends));
        let (stats, mut claim) = (Arc::<ControlStats>::default(), setup.claim.take());
        let mut handed = claim.as_mut().map(TakeoverClaim::take).unwrap_or_default();
        let mut plans = plans_of(&setup.initial.config, &publisher, &mut handed).await?;
        let first = first_snapshot(setup.initial.stated(), &handed.state);
        let cluster = setup.initial.config.cluster.as_ref();
        let observing = cluster.map(cluster::CheckSharing::of);
        let from = (setup.initial.config.heartbeat.as_ref(), cluster);
        let health = HealthHandle::since(&stats, handed.state.origin, observing.clone(), from);
        let (handle, changes) = Handle::new(first, plans.view(), publisher.watch(), health.clone());
        let shown = (&handle, &plans, &publisher, &stats);
        let monitor = Monitor::new(cluster::name_of(cluster), &setup.worker_stats, &health);
        // The control loop and the admin pages share one subscription: when the loop cannot serve a
        // revision, it records the reason there, and the pages show it.
        let following = setup.initial.store.follow();
        let (sharing, others) = (cluster.zip(observing), (&monitor, &following));
        let limits = cluster::LimitSharing::default();
        if claim.is_some() {
            limits.begin_takeover();
        }
        let gossip = open_gossip(sharing, shown, others, (&limits, &mut handed)).await?;
        let sources = sources_of(&mut setup, shown, (&monitor, &gossip, &following), &orders);
        plans.cluster = gossip.as_ref().map(cluster::ClusterSocket::cluster);
        let (config, states) = (setup.initial.config, setup.initial.states);
        let mut upgrade = UpgradeState::new(setup.upgrades, claim, &handed.state);
        let (interface, udp) = open_interfaces(&config, sources, &mut handed, &mut upgrade).await?;
        let control = Control {
            started_with: config.clone(),
            config_path: setup.config_path,
            shared_store: SharedStoreState::new(following, setup.initial.marker),
            store: Some(setup.initial.store),
            lasting: setup.initial.lasting,
            revision: setup.initial.revision,
            process: setup.initial.process,
            document: setup.initial.document,
            vault: setup.initial.vault,
            handle,
            changes: ChangeQueue::new(changes),
            underway: None,
            lookups: Vec::new(),
            file: setup.initial.file,
            reload_wanted: false,
            resolved: Resolved::default(),
            members: Members::default(),
            merged: config.clone(),
            follower: Follower::new(&config.dns),
            config,
            files: BackendsFiles::new(),
            certificates: CertificateWatch::new(setup.certificates),
            plans,
            health,
            monitor,
            publisher,
            kicks: KickWaiter::new(setup.kick)?,
            look: interval(LOOK_EVERY),
            publish_at: None,
            orders,
            stats,
            log: setup.access_log,
            collector: setup.collecting.map(|to| tokio::spawn(collect(to))),
            health_thread: None,
            on_ready: setup.on_ready,
            interface,
            heartbeats: udp,
            gossip,
            limits,
            upgrade,
            notifier: Notifier::new(setup.signals),
            reloading: false,
            serves: false,
            upkeep: Housekeeping::new(setup.worker_stats, setup.gauges),
            awaited: None,
            ending: None,
        };
        control.begin_life(&handed.state, states).await
    }

    /// Starts to check backends and to measure them, on a thread of its own.
    pub(crate) fn start_checks(&mut self, thread: HealthThread) {
        let entered = thread.enter();
        self.health.start();
        self.monitor.start();
        drop(entered);
        self.health_thread = Some(thread);
    }

    /// Opens the interfaces and publishes the first table.
    async fn begin_life(
        mut self,
        before: &HandedState,
        mut states: Vec<Content>,
    ) -> io::Result<Self> {
        self.resolved.tls.tickets = cluster::ticket_keys_of(self.config.cluster.as_ref())?;
        self.look
            .set_missed_tick_behavior(MissedTickBehavior::Delay);
        // During a takeover the old process still answers on these sockets.
        if !self.upgrade.is_taking() {
            self.listen();
            if let Some(newer) = self.catch_up(before).await {
                states.insert(0, newer);
            }
        }
        self.look_first().await;
        let mut states = states.into_iter();
        let mut state = states.next();
        while let Err(refused) = self.publish_first(before).await {
            state = Some(self.go_back(&mut states, before, refused).await?);
        }
        if let Some(following) = &self.shared_store.following {
            following.served.store(state.map(Arc::new));
            let newest = following.feed.borrow().content.revision;
            if newest > self.revision {
                // The revision is retried soon, and then the actual reason replaces this one.
                self.not_served(newest, "it could not be served at startup".to_owned());
            }
        }
        self.note_ignored_file(true);
        Ok(self)
    }

    /// Reads a shared store once more after this node is registered there, and returns the state if
    /// it is newer than the one to start with. From the registration on, other nodes wait for this
    /// one before they report that all nodes serve a change. So the first table must have every
    /// change that was made before.
    async fn catch_up(&mut self, before: &HandedState) -> Option<Content> {
        let (gossip, store) = (self.gossip.as_ref()?, self.store.clone()?);
        let known = {
            let feed = self.shared_store.following.as_ref()?.feed.borrow();
            // The start has waited for the store already.
            (feed.sight == Reachability::Current).then_some(feed.content.revision)?
        };
        let within = 2 * self.config.store.as_ref()?.timeout;
        let reading = async {
            gossip.registered().await;
            store.load().await
        };
        let content = match timeout(within, reading).await {
            Ok(Ok(content)) => content,
            Ok(Err(StoreError::Failed(why))) => {
                tracing::warn!(why, "the store was not read again before the start");
                return None;
            }
            _ => {
                tracing::warn!(?within, "not registered in the store before the start");
                return None;
            }
        };
        if content.revision <= known {
            return None;
        }
        // If this node cannot serve the state, that is reported once it runs (`store_sync`).
        let read = bootstrap::read("etcd", &self.process, &self.vault, &content);
        let (document, config) = read.ok()?;
        self.shared_store.begin_revision(content.revision);
        self.start_with(content.revision, document, config, before);
        Some(content)
    }

    /// Sets the configuration of the first table.
    fn start_with(
        &mut self,
        revision: Revision,
        document: Document,
        config: Config,
        before: &HandedState,
    ) {
        let stated = (revision, &self.process, &document);
        self.handle.replace(first_snapshot(stated, before));
        self.revision = revision;
        self.document = document;
        self.merged = config.clone();
        self.config = config;
    }

    /// Falls back to an earlier state, because this machine cannot serve the newest. The newest is
    /// retried as soon as the node runs (`store_sync`), and `/v1/status` shows why it is not
    /// served.
    async fn go_back(
        &mut self,
        states: &mut impl Iterator<Item = Content>,
        before: &HandedState,
        refused: PlanError,
    ) -> io::Result<Content> {
        let usable = states.find_map(|state| {
            let (document, config) =
                bootstrap::read("copy", &self.process, &self.vault, &state).ok()?;
            Some((state, document, config))
        });
        let Some((state, document, config)) = usable else {
            let hint = match refused {
                PlanError::Listen(_) if self.lasting => {
                    "; listeners come from [store]; to give this node other addresses, set \
                     `listen` in the file"
                }
                _ => "",
            };
            return Err(io::Error::other(format!("{refused}{hint}")));
        };
        tracing::error!(revision = %self.revision, error = %refused, serves = %state.revision,
            "cannot serve this revision of the store, serving an earlier one");
        self.start_with(state.revision, document, config, before);
        self.look_first().await;
        Ok(state)
    }

    /// Starts to serve the admin interface, heartbeats and the cluster socket.
    pub(super) fn listen(&mut self) {
        self.interface.answer();
        if let Some(socket) = &mut self.heartbeats {
            socket.listen(&self.health);
        }
        if let Some(gossip) = &mut self.gossip {
            gossip.listen(self.store.as_deref());
        }
    }

    /// Opens all interfaces, and reports that the node is ready.
    pub(super) fn open_for_all(&mut self) {
        self.listen();
        let listening = self.plans.listening();
        for (name, address) in listening.iter().take(LISTENERS_LOGGED_MAX) {
            tracing::info!("listener {name} serves {address}");
        }
        for line in host_certificates(&self.config, &self.resolved.tls.files) {
            tracing::info!("{line}");
        }
        let cluster = self.gossip.as_ref().map(cluster::ClusterSocket::cluster);
        self.certificates.orders.start(&self.handle, cluster);
        self.notifier.ready(self.handle.snapshot().epoch);
        if let Some(on_ready) = self.on_ready.take() {
            on_ready(ReadyNode {
                listeners: self.plans.listening(),
                admin: self.interface.address(),
                sessions: self.interface.sessions(),
                handle: self.handle.clone(),
            });
        }
    }
}

type Shown<'a> = (
    &'a Handle,
    &'a TablePlanner,
    &'a Publisher,
    &'a Arc<ControlStats>,
);

/// Creates the planner, with the listeners that were handed over.
async fn plans_of(
    config: &Config,
    publisher: &Publisher,
    handed: &mut InheritedState,
) -> io::Result<TablePlanner> {
    let seed = cluster::client_seed_of(config.cluster.as_ref())?;
    let listeners = std::mem::take(&mut handed.listeners);
    let members = config.store.iter().flat_map(StoreConfig::members);
    let (tell, mut store) = watch::channel(Vec::new());
    tokio::spawn(cluster::follow_addresses(members.collect(), None, tell));
    // The planner must know the addresses of the store, because backends that lead to the store are
    // refused. If DNS does not respond, the start continues without them: backends that are given
    // by name have no addresses then either, and later a new table is planned.
    let _ = timeout(STORE_LOOKUP_TIMEOUT, store.changed()).await;
    // Clients look for a node at the default socket paths, even if this node's admin interface has
    // only a TCP address. A listener at such a path would get their tokens.
    let sockets = admin::paths::sockets_of_nodes();
    let own = sockets.iter().fold(config.own_interfaces(), |own, path| {
        own.with_socket("admin", Some(path))
    });
    Ok(TablePlanner::new(
        publisher.workers(),
        seed,
        own,
        store,
        listeners,
    ))
}

/// Opens the connection to the other nodes, if the node is part of a cluster.
async fn open_gossip(
    place: Option<(&Cluster, cluster::CheckSharing)>,
    (handle, plans, publisher, _): Shown<'_>,
    (monitor, following): (&Monitor, &Option<Following>),
    (limits, handed): (&cluster::LimitSharing, &mut InheritedState),
) -> io::Result<Option<cluster::ClusterSocket>> {
    let Some((cluster, observing)) = place else {
        return Ok(None);
    };
    let own = cluster::OwnState {
        handle: handle.clone(),
        view: plans.view(),
        store: following.clone(),
    };
    let (handed, progress) = (handed.gossip.take(), publisher.watch());
    let socket = cluster::ClusterSocket::open(
        cluster,
        handed,
        own,
        observing,
        progress,
        monitor.clone(),
        limits.clone(),
    )
    .await?;
    Ok(Some(socket))
}

/// Collects the state that the admin interface shows.
fn sources_of(
    setup: &mut ControlSetup,
    (handle, plans, publisher, stats): Shown<'_>,
    (monitor, gossip, following): (
        &Monitor,
        &Option<cluster::ClusterSocket>,
        &Option<Following>,
    ),
    orders: &SignalSource,
) -> ApiContext {
    let store = setup.initial.config.store.as_ref();
    ApiContext {
        handle: handle.clone(),
        view: plans.view(),
        progress: publisher.watch(),
        workers: setup.worker_stats.clone(),
        control: Arc::clone(stats),
        store: following.clone(),
        // Weak, because the control loop closes the store when another process takes over.
        shared: following
            .as_ref()
            .map(|_| Arc::downgrade(&setup.initial.store)),
        vault: setup.initial.vault.clone(),
        ready_age_max: store.and_then(|store| store.ready_age_max),
        cluster: gossip.as_ref().map(cluster::ClusterSocket::cluster),
        monitor: monitor.clone(),
        log: setup.access_log.as_ref().map(|log| Arc::clone(log.stats())),
        access_log: setup
            .access_log
            .as_ref()
            .and_then(LogHandle::output)
            .cloned(),
        site_logs: setup.initial.config.log.site_directory.clone(),
        detail: BackendDetail::default(),
        pages: Arc::default(),
        dump_requesters: std::mem::take(&mut setup.dump_requesters).into(),
        shares: KeyShares::default(),
        profile: Profile::default(),
        started: SystemTime::now(),
        config_path: setup.config_path.clone(),
        certificates: setup.certificates.clone(),
        reloads: Arc::clone(orders.reloads()),
    }
}

/// Opens the admin interface, the heartbeat socket and the upgrade socket. Sockets that were handed
/// over are reused if their addresses are the same.
async fn open_interfaces(
    config: &Config,
    sources: ApiContext,
    handed: &mut InheritedState,
    upgrade: &mut UpgradeState,
) -> io::Result<(Interface, Option<HeartbeatSocket>)> {
    let sockets = admin::Sockets {
        tcp: std::mem::take(&mut handed.admin),
        unix: handed.admin_unix.take(),
    };
    let interface = match &config.admin {
        Some(admin) => Interface::open(admin, sources, sockets)?,
        None => Interface::default(),
    };
    let heartbeats = match &config.heartbeat {
        Some(socket) => Some(HeartbeatSocket::open(socket, handed.heartbeat.take()).await?),
        None => None,
    };
    upgrade.open_socket(config, handed.socket.take())?;
    Ok((interface, heartbeats))
}

/// Returns the first snapshot. After a takeover, its epoch is higher than every epoch of the
/// previous process, unless that had another store, whose revisions were ahead. Its revision stays
/// the same if the configuration does, so that conditions of clients still hold.
fn first_snapshot(
    (revision, process, document): (Revision, &Section, &Document),
    before: &HandedState,
) -> Snapshot {
    let mut epoch = revision.epoch();
    if before.epoch > Epoch(0) && before.epoch.revision() <= revision.0 {
        epoch = epoch.max(before.epoch.next_found());
    }
    Snapshot::first(revision, epoch, process, document)
}
