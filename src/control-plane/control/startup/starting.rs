//! Starts the control side: opens sockets, takes over those of another process, and publishes the
//! first table.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use weir_config::{Config, StoreConfig};
use weir_host::admin_paths;
use weir_planner::compile::Resolved;
use weir_runtime::clock::ticks;
use weir_runtime::kick_waiter::KickWaiter;
use weir_runtime::task::{spawn, spawn_blocking};
use weir_store::Following;
use weir_telemetry::stats::ControlStats;

use crate::acme::ChallengeServer;
use crate::certificates::CertificateWatch;
use crate::changes::discovery::Discovery;
use crate::changes::file::ReloadedFile;
use crate::changes::request::{ChangeQueue, Snapshot};
use crate::changes::store_sync::{ReachabilityLog, StoreSync};
use crate::changes::trials::TrialJudge;
use crate::changes::{Changes, EVALUATION_MAX, ValidConfig, supervision};
use crate::cluster::{self, CheckSharing, ClusterSocket, LimitSharing};
use crate::handle::Handle;
use crate::health::{HealthHandle, HeartbeatSocket};
use crate::holds::HoldService;
use crate::inquiries::WorkerInquiries;
use crate::interfaces::admin_interface::{
    AdminSockets, ControlState, LogState, OpenAdmin, StoreState,
};
use crate::interfaces::collector::collect;
use crate::interfaces::token_keys;
use crate::monitor::Monitor;
use crate::process::housekeeping::Housekeeping;
use crate::process::notify::Notifier;
use crate::process::signals::SignalSource;
use crate::quic_ports::QuicPorts;
use crate::shard_keys::ShardKeyService;
use crate::startup::bootstrap::InitialConfig;
use crate::startup::setup::ControlSetup;
use crate::supervisor::carrying::Carrying;
use crate::supervisor::services::{AcmeServices, ControlServices};
use crate::supervisor::upgrading::UpgradeState;
use crate::supervisor::{LOOK_EVERY, Supervisor};
use crate::tables::planning::TablePlanner;
use crate::tables::publisher::Publisher;
use crate::tables::{ADOPTION_EXPECTED, NodeTables};
use crate::upgrade::{InheritedState, TakeoverClaim};
use crate::writers::Writers;

/// Maximum time for which the start waits for the addresses of the store's members.
const STORE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts that the others are built from.
struct StartingParts {
    tables: NodeTables,
    handle: Handle,
    queue: ChangeQueue,
    signals: SignalSource,
    certificates: CertificateWatch,
    checks: Option<CheckSharing>,
    /// `Changes` and the admin pages share one subscription: when a revision cannot be served, the
    /// reason is recorded there, and the pages show it.
    following: Option<Following>,
}

/// Creates both halves of the control side, and publishes the first table.
pub(crate) async fn start(
    mut setup: ControlSetup,
    open_admin: OpenAdmin,
) -> io::Result<(Changes, Supervisor)> {
    let mut claim = setup.claim.take();
    let mut handed = claim.as_mut().map(TakeoverClaim::take).unwrap_or_default();
    let mut parts = StartingParts::new(&mut setup, &mut handed).await?;
    let is_takeover = claim.is_some();
    if is_takeover {
        parts.tables.limits.begin_takeover();
    }
    let (services, carrying) = parts
        .open_services(&mut setup, &mut handed, open_admin)
        .await?;
    let mut upgrade = UpgradeState::new(setup.launcher, claim, &handed.state);
    upgrade.open_socket(&setup.initial.config, handed.socket.take())?;
    let (link, to_supervisor) = supervision::link(upgrade.mode(), setup.initial.config.clone());
    let initial = setup.initial;
    let stats = Arc::clone(&parts.tables.stats);
    let mut resolved = Resolved::default();
    resolved.tls.tickets = cluster::load_ticket_keys(initial.config.cluster.as_ref())?;
    let trials = parts.trial_judge(&initial.config);
    let mut changes = Changes {
        revision: initial.revision,
        queue: parts.queue,
        evaluation_max: EVALUATION_MAX,
        adoption_max: ADOPTION_EXPECTED,
        lookups: Default::default(),
        discovery: Discovery::new(
            &initial.config,
            resolved,
            parts.certificates,
            &parts.handle,
            stats.clone(),
        ),
        store: store_sync(&initial, parts.following, stats.clone()),
        file: ReloadedFile {
            path: setup.config_path,
            split: initial.file,
            last_valid: None,
            started_with: initial.config.clone(),
            is_overridden: initial.lasting,
            access_log: parts.tables.access_log(),
            reloads: Arc::clone(parts.signals.reloads()),
            stats,
            effects: Vec::new(),
        },
        current: ValidConfig {
            process: initial.process,
            document: initial.document,
            config: initial.config,
            with_trial: None,
        },
        tables: Rc::new(RefCell::new(parts.tables)),
        handle: parts.handle.clone(),
        supervisor: to_supervisor,
    };
    let mut supervisor = Supervisor {
        changes: link,
        tables: Rc::clone(&changes.tables),
        handle: parts.handle,
        services,
        signals: parts.signals,
        kicks: KickWaiter::new(setup.kick)?,
        look: ticks(LOOK_EVERY),
        upkeep: Housekeeping::new(setup.worker_stats, setup.gauges),
        upgrade,
        carrying,
        notifier: Notifier::new(setup.signals),
        on_ready: setup.on_ready,
        serves: false,
        drain_at: None,
        ending: None,
    };
    // During a takeover the old process still responds on these sockets.
    if !is_takeover {
        supervisor.services.listen(&supervisor.handle);
    }
    let gossip = supervisor.services.gossip.as_ref();
    if let Err(error) = changes.start(initial.states, &handed.state, gossip).await {
        supervisor.services.leave_cluster().await;
        return Err(error);
    }
    changes.tables.borrow().planner.issuers().forget_inherited();
    spawn_blocking(weir_runtime::process::memory::trim);
    supervisor.services.trials = Some(trials.start());
    Ok((changes, supervisor))
}

impl StartingParts {
    async fn new(setup: &mut ControlSetup, handed: &mut InheritedState) -> io::Result<Self> {
        let signals = SignalSource::new(setup.signals, setup.orders.take())?;
        let publisher = Publisher::new(std::mem::take(&mut setup.ends));
        let initial = &mut setup.initial;
        let stats = Arc::<ControlStats>::default();
        let planner = create_planner(&initial.config, &publisher, handed).await?;
        let before = &handed.state;
        let first = Snapshot::after(
            before,
            initial.revision,
            &initial.process,
            &initial.document,
        );
        let cluster = initial.config.cluster.as_ref();
        let checks = cluster.map(CheckSharing::from_settings);
        let heartbeat = initial.config.heartbeat.as_ref();
        let health =
            HealthHandle::with_origin(&stats, before.origin, checks.clone(), heartbeat, cluster);
        if let Some(zone) = &initial.config.zone {
            health.set_zone(zone);
        }
        let (handle, queue) = Handle::new(first, planner.view(), publisher.watch(), health.clone());
        let tables = NodeTables {
            planner,
            publisher,
            monitor: Monitor::new(
                cluster::local_node_name(cluster),
                &setup.worker_stats,
                &health,
            ),
            health,
            limits: LimitSharing::default(),
            log: setup.access_log.take(),
            stats,
            marker: std::mem::take(&mut initial.marker),
            awaited: None,
            logs_epochs: initial.config.kubernetes.is_none(),
            logged_listeners: None,
        };
        Ok(StartingParts {
            tables,
            handle,
            queue: ChangeQueue::new(queue),
            signals,
            certificates: CertificateWatch::new(setup.certificates.clone()),
            checks,
            following: initial.store.follow(),
        })
    }

    /// Opens the cluster socket, the admin interface, and the sockets for heartbeats and DNS
    /// challenges. Sockets that were handed over are reused if their addresses are the same.
    async fn open_services(
        &mut self,
        setup: &mut ControlSetup,
        handed: &mut InheritedState,
        open_admin: OpenAdmin,
    ) -> io::Result<(ControlServices, Carrying)> {
        let gossip = self.open_gossip(&setup.initial.config, handed).await?;
        self.tables.planner.cluster = gossip.as_ref().map(ClusterSocket::cluster);
        let node = self.node_state(setup);
        HoldService::start(&node, &setup.initial.config, &handed.state);
        Writers::start(&node, &setup.initial.config, &handed.state);
        let shard_keys = ShardKeyService {
            keys: node.monitor.shard_keys().clone(),
            workers: node.dump_requesters.clone(),
            has_shared_store: self.following.is_some(),
        };
        let carrying = Carrying::new(&node);
        let sockets = AdminSockets {
            tcp: std::mem::take(&mut handed.admin),
            unix: handed.admin_unix.take(),
        };
        let admin = open_admin(&setup.initial.config, node, sockets)?;
        let heartbeats = match &setup.initial.config.heartbeat {
            Some(socket) => Some(HeartbeatSocket::open(socket, handed.heartbeat.take()).await?),
            None => None,
        };
        let dns = match setup.initial.config.acme.dns_address {
            Some(at) => Some(ChallengeServer::open(at, std::mem::take(&mut handed.dns))?),
            None => None,
        };
        let services = ControlServices {
            admin,
            heartbeats,
            gossip,
            store: Arc::downgrade(&setup.initial.store),
            node: cluster::local_node_name(setup.initial.config.cluster.as_ref()),
            reporting: None,
            reachability: self.following.as_ref().map(ReachabilityLog::new),
            health_thread: None,
            acme: AcmeServices {
                orders: self.certificates.orders.clone(),
                dns,
            },
            ordering: None,
            trials: None,
            shard_keys: Some(shard_keys),
            rebalancing: None,
            retiring: None,
            collector: (setup.collecting.take()).map(|to| spawn(collect(to))),
        };
        Ok((services, carrying))
    }

    /// Opens the connection to the other nodes, if the node is part of a cluster.
    async fn open_gossip(
        &self,
        config: &Config,
        handed: &mut InheritedState,
    ) -> io::Result<Option<ClusterSocket>> {
        let (Some(cluster), Some(checks)) = (&config.cluster, self.checks.clone()) else {
            return Ok(None);
        };
        let own = cluster::OwnState {
            handle: self.handle.clone(),
            view: self.tables.planner.view(),
            store: self.following.clone(),
            ready_age_max: config.store.as_ref().and_then(|store| store.ready_age_max),
        };
        self.tables.monitor.join_cluster();
        let socket = ClusterSocket::open(
            cluster,
            handed.gossip.take(),
            own,
            checks,
            self.tables.publisher.watch(),
            self.tables.monitor.clone(),
            self.tables.limits.clone(),
        );
        socket.await.map(Some)
    }

    fn trial_judge(&self, config: &Config) -> TrialJudge {
        let store = self.following.as_ref().map(|store| store.feed.clone());
        TrialJudge {
            node: cluster::local_node_name(config.cluster.as_ref()),
            handle: self.handle.clone(),
            // Without a store in common, a trial concerns this node alone.
            cluster: if store.is_some() {
                self.tables.planner.cluster.clone()
            } else {
                None
            },
            store,
            stats: Arc::clone(&self.tables.stats),
            opened: None,
        }
    }

    /// Collects the state that the admin interface shows.
    fn node_state(&self, setup: &mut ControlSetup) -> ControlState {
        let tables = &self.tables;
        let store = setup.initial.config.store.as_ref();
        ControlState {
            handle: self.handle.clone(),
            view: tables.planner.view(),
            progress: tables.publisher.watch(),
            workers: setup.worker_stats.clone(),
            control: Arc::clone(&tables.stats),
            store: StoreState {
                following: self.following.clone(),
                // Weak, because the store is closed when another process takes over.
                shared: (self.following.as_ref()).map(|_| Arc::downgrade(&setup.initial.store)),
                vault: setup.initial.vault.clone(),
                ready_age_max: store.and_then(|store| store.ready_age_max),
            },
            cluster: tables.planner.cluster.clone(),
            monitor: tables.monitor.clone(),
            logs: LogState {
                stats: tables.log.as_ref().map(|log| Arc::clone(log.stats())),
                access_log: tables.access_log(),
                site_directory: setup.initial.config.log.site_directory.clone(),
            },
            dump_requesters: WorkerInquiries::new(std::mem::take(&mut setup.dump_requesters)),
            config_path: setup.config_path.clone(),
            certificates: setup.certificates.clone(),
            reloads: Arc::clone(self.signals.reloads()),
            resources: Arc::clone(&setup.gauges),
        }
    }
}

fn store_sync(
    initial: &InitialConfig,
    following: Option<Following>,
    stats: Arc<ControlStats>,
) -> StoreSync {
    let is_file = initial.lasting && following.is_none();
    let settings = if is_file {
        initial.config.store.as_ref()
    } else {
        None
    };
    let path = settings.map(|store| store.path.clone());
    let store = Arc::clone(&initial.store);
    let vault = initial.vault.clone();
    StoreSync::new(store, path, vault, following, stats)
}

/// Creates the planner, with the listeners that were handed over.
async fn create_planner(
    config: &Config,
    publisher: &Publisher,
    handed: &mut InheritedState,
) -> io::Result<TablePlanner> {
    let seed =
        cluster::load_client_seed(config.cluster.as_ref(), handed.state.token_keys.client_seed)?;
    let listeners = std::mem::take(&mut handed.listeners);
    let members = config.store.iter().flat_map(StoreConfig::members);
    let (tell, mut store) = watch::channel(Vec::new());
    spawn(cluster::follow_addresses(members.collect(), None, tell));
    // The planner must know the addresses of the store, because backends that lead to the store are
    // rejected. If DNS does not respond, the start continues without them: backends that are given
    // by name have no addresses then either, and later a new table is planned.
    let _ = timeout(STORE_LOOKUP_TIMEOUT, store.changed()).await;
    // Clients look for a node at the default socket paths, even if this node's admin interface has
    // only a TCP address. A listener at such a path would get their tokens.
    let sockets = admin_paths::sockets_of_nodes();
    let own = sockets.iter().fold(config.own_interfaces(), |own, path| {
        own.with_socket("admin", Some(path))
    });
    let mut planner = TablePlanner::new(publisher.workers(), seed, own, store, listeners);
    planner.quic = QuicPorts::inherit(&handed.state.quic, std::mem::take(&mut handed.quic));
    let inherited = std::mem::take(&mut handed.state.token_keys).into_sets();
    planner.set_issuers(token_keys::start(inherited));
    Ok(planner)
}
