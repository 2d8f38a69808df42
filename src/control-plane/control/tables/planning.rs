//! Turns a configuration and the results of DNS into a table that is sent to every worker: plans
//! it, opens new listeners, and publishes it; if a step fails, everything stays as it is.
//!
//! A table is planned on a copy of the registry, so that a failure leaves no trace. The
//! configuration is stored after its listeners are bound and before its table is published. So a
//! configuration whose listeners cannot be bound is never stored, and one that cannot be stored is
//! never published.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use tokio::sync::watch;
use weir_access_log::LogHandle;
use weir_balance::admission::token::Issuers;
use weir_balance::table::{Group, Table};
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_config::{Config, ObjectList, OwnInterfaces};
use weir_host::listen::{self, ListenError, ReplacementFile};
use weir_link::ListenSocket;
use weir_link::control_side::PublishError;
use weir_planner::compile::{
    OpenListener, Plan, PlanWarning, RejectedBackend, Resolved, plan_with_pauses,
};
use weir_planner::registry::Registry;
use weir_runtime::cpu::yield_cpu::yield_to_workers;
use weir_runtime::net;
use weir_runtime::process::user;
use weir_runtime::udp::is_udp;

use crate::cluster::ClusterHandle;
use crate::quic_ports::QuicPorts;
use crate::tables::log_labels::LogLabels;
use crate::tables::metadata::TableMetadata;
use crate::tables::publisher::Publisher;

/// Maximum number of backends per table that are logged because their addresses are rejected.
const REJECTED_LOGGED_MAX: usize = 20;

/// Number of epochs for which an object that left the configuration keeps its counters. A limit is
/// needed because a name can resolve to new addresses for ever.
const REMEMBERED_EPOCHS: usize = 16;

/// Maximum memory for replaced tables that requests still need. Beyond it, newly discovered
/// addresses are published only later. Two replaced tables are always permitted, however large.
const REPLACED_BYTES_MAX: usize = 256 << 20;

/// The reason why no new epoch was published. The current table stays in use.
#[derive(Debug)]
pub(crate) enum PlanError {
    /// Addresses that cannot be listened on.
    Listen(Vec<ListenError>),
    /// A group that connects from the addresses of clients, which this process may not.
    Privilege(Arc<str>),
    /// Workers that cannot take a table.
    Publish(PublishError),
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlanError::Listen(errors) => {
                for (position, error) in errors.iter().enumerate() {
                    let separator = if position == 0 { "" } else { "; " };
                    write!(f, "{separator}{error}")?;
                }
                if errors.iter().any(ListenError::is_privileged_port) {
                    write_low_port_advice(f, 80)?;
                }
                Ok(())
            }
            PlanError::Privilege(group) => write!(
                f,
                "group \"{group}\" has source = \"client\", which needs CAP_NET_RAW; add the \
                 drop-in client-source.conf to the systemd unit and restart weir, or start it \
                 again as root (`sudo weir run --takeover` loses no connection)"
            ),
            PlanError::Publish(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for PlanError {}

/// Writes how to allow this process the ports from `port` to 1023.
pub(crate) fn write_low_port_advice(f: &mut fmt::Formatter<'_>, port: u16) -> fmt::Result {
    f.write_str("; only root may use ports below 1024, unless you allow it: ")?;
    if user::ignores_file_capabilities() {
        f.write_str(
            "start weir again as root, which binds the port before it switches to its user (`sudo \
             weir run --takeover` loses no connection), or run ",
        )?;
    } else {
        let program = std::env::current_exe().unwrap_or_else(|_| "weir".into());
        let program = program.display();
        write!(
            f,
            "run `sudo setcap 'cap_net_bind_service=+ep' {program}`, or "
        )?;
    }
    write!(
        f,
        "`sudo sysctl net.ipv4.ip_unprivileged_port_start={port}` for all programs, or add \
         AmbientCapabilities=CAP_NET_BIND_SERVICE to the systemd unit",
    )
}

/// The addresses of the network interfaces. Reading them takes longer than a small change,
/// especially beside many containers.
struct MachineAddresses {
    addresses: Vec<IpAddr>,
    read_at: Instant,
}

impl MachineAddresses {
    const AGE_MAX: Duration = Duration::from_millis(100);

    fn read() -> MachineAddresses {
        MachineAddresses {
            addresses: net::machine_addresses(),
            read_at: Instant::now(),
        }
    }

    fn recent(&mut self) -> Vec<IpAddr> {
        if self.read_at.elapsed() >= Self::AGE_MAX {
            *self = MachineAddresses::read();
        }
        self.addresses.clone()
    }
}

/// The planner, which holds the current table and the state needed to build the next one.
pub(crate) struct TablePlanner {
    registry: Registry,
    /// Addresses where weir has listened for operators, backends and nodes since its start.
    own: OwnInterfaces,
    /// The addresses of the store's members.
    store: watch::Receiver<Vec<SocketAddr>>,
    machine: MachineAddresses,
    /// The guarded addresses that the current table was planned with.
    guarded: Vec<IpAddr>,
    /// The cluster, if the node is part of one.
    pub(crate) cluster: Option<ClusterHandle>,
    /// The last epochs, oldest first.
    published: VecDeque<Epoch>,
    /// The published tables that some worker may still have.
    tables: BTreeMap<Epoch, Weak<Table>>,
    view: Arc<ArcSwapOption<TableMetadata>>,
    labels: LogLabels,
    /// Sockets that another process has handed over, for the first table.
    handed: BTreeMap<Address, Vec<OwnedFd>>,
    /// Sockets that the workers accept on; those of one address are in the order of workers.
    sockets: Vec<(Address, Weak<OwnedFd>)>,
    pub(crate) quic: QuicPorts,
    /// False once this process accepts no new connections.
    listens: bool,
    /// True if the workers have the privilege for `source = "client"`. The control thread gives it
    /// up after the start.
    may_connect_as_client: bool,
}

impl TablePlanner {
    /// Creates a planner without a table, for `workers` workers of a process with these interfaces
    /// and a store at these addresses. The first table uses the sockets that were handed over.
    #[must_use]
    pub(crate) fn new(
        workers: usize,
        client_seed: u64,
        own: OwnInterfaces,
        store: watch::Receiver<Vec<SocketAddr>>,
        handed: BTreeMap<Address, Vec<OwnedFd>>,
    ) -> Self {
        TablePlanner {
            registry: Registry::new(workers).with_seed(client_seed),
            own,
            store,
            machine: MachineAddresses::read(),
            guarded: Vec::new(),
            cluster: None,
            published: VecDeque::with_capacity(REMEMBERED_EPOCHS),
            tables: BTreeMap::new(),
            view: Arc::default(),
            labels: LogLabels::default(),
            handed,
            sockets: Vec::new(),
            quic: QuicPorts::default(),
            listens: true,
            may_connect_as_client: net::may_connect_as_client(),
        }
    }

    pub(crate) fn client_seed(&self) -> u64 {
        self.registry.client_seed()
    }

    /// Returns the keys that verify tokens.
    pub(crate) fn issuers(&self) -> &Issuers {
        &self.registry.issuers
    }

    pub(crate) fn set_issuers(&mut self, issuers: Arc<Issuers>) {
        self.registry.issuers = issuers;
    }

    /// Records that states in this group were set without a table.
    pub(crate) fn restate_group(&mut self, name: &Arc<str>) {
        self.registry.restate_group(name);
    }

    /// Opens no sockets for further tables, because this process accepts no new connections.
    pub(crate) fn stop_listening(&mut self) {
        self.listens = false;
    }

    /// Reports whether this process opens sockets for new listeners.
    pub(crate) fn listens(&self) -> bool {
        self.listens
    }

    /// Duplicates all sockets that the workers accept on, those of one address in the order of
    /// workers.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub(crate) fn duplicates(&self) -> io::Result<Vec<(Address, OwnedFd)>> {
        let open = self
            .sockets
            .iter()
            .filter_map(|(address, fd)| Some((address.clone(), fd.upgrade()?)));
        open.map(|(address, fd)| Ok((address, fd.try_clone()?)))
            .collect()
    }

    /// Duplicates the socket at this address, if there is one.
    fn socket_at(&self, address: &Address) -> Option<OwnedFd> {
        let mut sockets = self.sockets.iter().filter(|(at, _)| at == address);
        sockets.find_map(|(_, fd)| fd.upgrade()?.try_clone().ok())
    }

    /// Returns the metadata of the current table.
    #[must_use]
    pub(crate) fn view(&self) -> Arc<ArcSwapOption<TableMetadata>> {
        Arc::clone(&self.view)
    }

    /// Returns the current listeners and the addresses they are bound to.
    #[must_use]
    pub(crate) fn listening(&self) -> Vec<(Arc<str>, Address)> {
        let live = self.registry.listeners().filter(|entry| entry.live);
        live.map(|entry| (entry.name, entry.address)).collect()
    }

    /// Returns the addresses of this machine, the store and the other nodes, where backends may be
    /// rejected.
    fn guarded_addresses(&self, machine: &[IpAddr]) -> Vec<IpAddr> {
        let nodes = self.cluster.as_ref().map(ClusterHandle::addresses);
        let mut addresses = nodes.unwrap_or_default().others;
        addresses.extend(self.store.borrow().iter().map(SocketAddr::ip));
        addresses.extend(machine);
        addresses
    }

    /// Reports whether a guarded address has appeared since the current table was planned.
    /// Link-local addresses do not count, because they come and go with containers.
    pub(crate) fn has_new_address(&mut self) -> bool {
        self.machine = MachineAddresses::read();
        let addresses = self.guarded_addresses(&self.machine.addresses);
        addresses.iter().any(|address| {
            let is_local = matches!(address, IpAddr::V6(it) if it.is_unicast_link_local());
            !is_local && !self.guarded.contains(address)
        })
    }

    /// Plans the table of `epoch` and binds its new listeners. Nothing is published yet, and
    /// dropping the result leaves no trace.
    ///
    /// # Errors
    /// If an address cannot be bound or a worker could not take the table now.
    pub(crate) fn prepare(
        &mut self,
        config: &Config,
        resolved: &Resolved,
        epoch: Epoch,
        publisher: &Publisher,
    ) -> Result<PreparedTable, PlanError> {
        publisher.check_room().map_err(PlanError::Publish)?;
        if !self.may_connect_as_client
            && let Some(group) = config
                .groups
                .iter()
                .find(|group| group.connects_as_client())
        {
            return Err(PlanError::Privilege(Arc::clone(&group.name)));
        }
        self.release(publisher);
        let mut registry = self.registry.clone();
        let machine = self.machine.recent();
        let guarded = self.guarded_addresses(&machine);
        let own = self
            .own
            .on_machine(machine, config)
            .with_store(self.store.borrow().iter().copied());
        let nodes = self.cluster.as_ref().map(ClusterHandle::addresses);
        let own = own.with_nodes(nodes.unwrap_or_default());
        let own = own.with_files(config, file_at);
        let known = (resolved, &own);
        let Plan {
            table,
            mut open,
            warnings,
            ..
        } = plan_with_pauses(config, known, epoch, &mut registry, &mut yield_to_workers);
        if !self.listens {
            open.clear();
        }
        yield_to_workers();
        let rejected = log_warnings(warnings, epoch);
        reject_paths(&table, &open, &own, config)?;
        let mut handed = std::mem::take(&mut self.handed);
        for OpenListener { address, .. } in &open {
            // A path has only one socket, which the workers may still have from a removed listener.
            if let Address::Unix(_) = address {
                let socket = self.socket_at(address);
                handed.entry(address.clone()).or_default().extend(socket);
            }
        }
        for wanted in &mut open {
            wanted.share_port |= self.has_port(wanted, &table, &handed);
        }
        let (mut sockets, files) = open_all(&table, open, publisher.workers(), handed)?;
        let quic = self.listens.then(|| self.quic.open(&table, &mut sockets));
        Ok(PreparedTable {
            quic: quic.transpose().map_err(PlanError::Listen)?,
            table,
            sockets,
            files,
            registry,
            rejected,
            guarded,
        })
    }

    /// Reports whether weir itself has the port of a new listener open, which the listener may then
    /// share: one that moves from an address to a wildcard overlaps with its previous sockets until
    /// the table is published.
    fn has_port(
        &self,
        wanted: &OpenListener,
        table: &Table,
        handed: &BTreeMap<Address, Vec<OwnedFd>>,
    ) -> bool {
        let is_same_port = |address: &Address| {
            let address = address.socket_addr();
            address.is_some_and(|address| address.port() == wanted.address.port())
        };
        let open = self.sockets.iter().filter(|(at, _)| is_same_port(at));
        let handed = handed.iter().filter(|(at, _)| is_same_port(at));
        open.filter_map(|(_, fd)| fd.upgrade())
            .any(|fd| fits(&fd, wanted, table))
            || handed
                .flat_map(|(_, fds)| fds)
                .any(|fd| fits(fd, wanted, table))
    }

    /// Frees the slots of objects that left the configuration long ago and that no worker uses.
    fn release(&mut self, publisher: &Publisher) {
        let remembered = match self.published.len() {
            REMEMBERED_EPOCHS => self.published.front().copied().unwrap_or_default(),
            _ => Epoch::default(),
        };
        let held = publisher.watch().borrow().held();
        self.registry.release(remembered, &held);
        if self.registry.is_crowded() {
            self.registry.release(Epoch(u64::MAX), &held);
        }
    }

    /// Reports whether discovered addresses can be published. Requests keep the tables they began
    /// with, so addresses that change all the time could otherwise fill the memory.
    pub(crate) fn has_room(&mut self, publisher: &Publisher) -> bool {
        if self.registry.is_full() {
            self.release(publisher);
        }
        let held = publisher.watch().borrow().held();
        let newest = self.tables.last_key_value().map(|(epoch, _)| *epoch);
        self.tables
            .retain(|epoch, _| Some(*epoch) == newest || held.binary_search(epoch).is_ok());
        let tables: Vec<_> = self.tables.values().filter_map(Weak::upgrade).collect();
        let groups: Vec<_> = tables.iter().map(|table| &table.groups).collect();
        !self.registry.is_full() && has_room_beside(&groups, Group::memory_bytes)
    }

    /// Returns the backends that the prepared table leaves out because of their addresses, but the
    /// current one does not.
    #[must_use]
    pub(crate) fn newly_rejected(&self, prepared: &PreparedTable) -> Vec<RejectedBackend> {
        let view = self.view.load();
        let current: HashSet<&RejectedBackend> =
            view.iter().flat_map(|view| &view.rejected).collect();
        let rejected = prepared.rejected.iter();
        rejected
            .filter(|backend| !current.contains(backend))
            .cloned()
            .collect()
    }

    /// Publishes a prepared table.
    ///
    /// # Errors
    /// If a worker cannot take the table.
    pub(crate) fn publish(
        &mut self,
        prepared: PreparedTable,
        publisher: &mut Publisher,
        log: Option<&LogHandle>,
    ) -> Result<Epoch, PlanError> {
        let PreparedTable {
            table,
            mut sockets,
            files,
            registry,
            rejected,
            guarded,
            quic,
        } = prepared;
        if !self.listens {
            // The process has begun to drain since the table was prepared.
            sockets.iter_mut().for_each(Vec::clear);
        }
        publisher.check_room().map_err(PlanError::Publish)?;
        let epoch = table.epoch;
        let published = Arc::downgrade(&table);
        let before = self.view.load_full();
        let view = TableMetadata::new(
            Arc::clone(&table),
            registry.clone(),
            rejected,
            before.as_deref(),
        );
        if let Some(log) = log {
            self.labels.follow(&view.table, log);
        }
        let open = sockets
            .iter()
            .flatten()
            .filter(|socket| socket.quic.is_none());
        let open: Vec<_> = open
            .map(|socket| (socket.address.clone(), Arc::downgrade(&socket.fd)))
            .collect();
        publisher
            .publish(table, sockets)
            .map_err(PlanError::Publish)?;
        files.into_iter().for_each(ReplacementFile::install);
        yield_to_workers();
        self.tables.retain(|_, table| table.strong_count() > 0);
        self.tables.insert(epoch, published);
        self.sockets.retain(|(_, fd)| fd.strong_count() > 0);
        self.sockets.extend(open);
        if let Some(quic) = quic {
            self.quic = quic;
        }
        self.view.store(Some(Arc::new(view)));
        (self.registry, self.guarded) = (registry, guarded);
        yield_to_workers();
        if self.published.len() == REMEMBERED_EPOCHS {
            self.published.pop_front();
        }
        self.published.push_back(epoch);
        Ok(epoch)
    }
}

/// Logs the warnings of a plan, and returns the backends that it leaves out.
fn log_warnings(warnings: Vec<PlanWarning>, epoch: Epoch) -> Vec<RejectedBackend> {
    let mut rejected = Vec::new();
    for warning in warnings {
        if rejected.len() < REJECTED_LOGGED_MAX
            || !matches!(warning, PlanWarning::BackendRejected(_))
        {
            tracing::warn!(%epoch, "{warning}");
        }
        if let PlanWarning::BackendRejected(backend) = warning {
            rejected.push(backend);
        }
    }
    if let more @ 1.. = rejected.len().saturating_sub(REJECTED_LOGGED_MAX) {
        tracing::warn!(%epoch, "{more} more backends are not used because of their addresses");
    }
    rejected
}

/// Identifies the file to which a path leads by its device and inode number.
fn file_at(path: &Path) -> Option<(u64, u64)> {
    let found = std::fs::metadata(path).ok()?;
    Some((found.dev(), found.ino()))
}

/// Reports whether memory permits another table, given the groups of those in use, the newest last.
/// A group that several tables share counts once.
fn has_room_beside<G>(tables: &[&ObjectList<G>], bytes_of: impl Fn(&G) -> usize) -> bool {
    let mut counted = HashSet::new();
    let mut sizes = tables.iter().rev().map(|groups| {
        let own = groups
            .iter()
            .filter(|group| counted.insert(Arc::as_ptr(group)));
        own.map(|group| bytes_of(group)).sum::<usize>()
    });
    let newest = sizes.next().unwrap_or_default();
    sizes.sum::<usize>() <= REPLACED_BYTES_MAX.max(2 * newest)
}

/// A table with its sockets, ready to be sent.
pub(crate) struct PreparedTable {
    pub table: Arc<Table>,
    sockets: Vec<Vec<ListenSocket>>,
    /// The files of sockets that replace those of other processes.
    files: Vec<ReplacementFile>,
    registry: Registry,
    rejected: Vec<RejectedBackend>,
    guarded: Vec<IpAddr>,
    /// `None` if this process accepts no new connections.
    quic: Option<QuicPorts>,
}

/// Rejects listeners at the path of a unix socket of weir's own interfaces, or at a path that only
/// the node's own file may name.
fn reject_paths(
    table: &Table,
    open: &[OpenListener],
    own: &OwnInterfaces,
    config: &Config,
) -> Result<(), PlanError> {
    let taken = open.iter().filter_map(|listener| {
        let rejection = match listener.address {
            Address::Unix(_) => own.rejects_listener(&listener.address, config)?,
            Address::Ip(_) => return None,
        };
        Some(ListenError {
            listener: table.listener(listener.slot)?.config.name.to_string(),
            address: listener.address.clone(),
            source: io::Error::other(format!("this {rejection}")),
        })
    });
    match taken.collect::<Vec<_>>() {
        taken if taken.is_empty() => Ok(()),
        taken => Err(PlanError::Listen(taken)),
    }
}

/// Reports whether a socket is of the listener's kind. TCP and UDP can have the same address.
fn fits(socket: &OwnedFd, wanted: &OpenListener, table: &Table) -> bool {
    let listener = table.listener(wanted.slot);
    listener.is_some_and(|listener| listener.config.protocol.is_udp()) == is_udp(socket.as_fd())
}

/// Opens the sockets of each worker, or returns every error. Uses sockets that were handed over.
fn open_all(
    table: &Table,
    open: Vec<OpenListener>,
    workers: usize,
    mut handed: BTreeMap<Address, Vec<OwnedFd>>,
) -> Result<(Vec<Vec<ListenSocket>>, Vec<ReplacementFile>), PlanError> {
    let mut by_worker: Vec<_> = (0..workers)
        .map(|_| Vec::with_capacity(open.len()))
        .collect();
    let mut files = Vec::new();
    let mut errors = Vec::new();
    for wanted in open {
        let listener = table.listener(wanted.slot).map(|listener| &listener.config);
        let name = listener.map_or("", |listener| &listener.name);
        let has_others = listener.is_some_and(|listener| listener.addresses.len() > 1);
        let handed = handed.entry(wanted.address.clone()).or_default();
        let handed = handed
            .extract_if(.., |fd| fits(fd, &wanted, table))
            .collect();
        let opened = if listener.is_some_and(|listener| listener.protocol.is_udp()) {
            listen::open_udp(wanted, name, workers, handed).map(|sockets| (sockets, None))
        } else {
            listen::open(wanted, name, workers, handed)
        };
        match opened {
            Ok((sockets, file)) => {
                files.extend(file);
                for (position, socket) in sockets.into_iter().enumerate() {
                    by_worker[position % workers].push(socket);
                }
            }
            Err(error) if has_others && error.is_lack_of_ipv6() => {
                tracing::warn!("listener {name} does not serve [::]: this machine has no IPv6");
            }
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() {
        Ok((by_worker, files))
    } else {
        Err(PlanError::Listen(errors))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_waits_while_replaced_tables_take_too_much_memory() {
        let one_group = |megabytes: usize| ObjectList::from_iter([Arc::new(megabytes << 20)]);
        for (megabytes, tables, has_room) in [
            (80, 4, true),
            (100, 4, false),
            (100, 3, true),
            (1000, 4, false),
            (1000, 3, true),
        ] {
            let groups: Vec<_> = (0..tables).map(|_| one_group(megabytes)).collect();
            let found = has_room_beside(&Vec::from_iter(&groups), |bytes| *bytes);
            assert_eq!(found, has_room, "{megabytes}");
        }
        assert!(has_room_beside(&[&one_group(1000); 9], |bytes| *bytes));
    }
}
