//! The node's cluster socket. It is bound and its keys are read at the start, so that errors are
//! reported before anything is served; messages are exchanged once the node's interfaces are open.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weir_cluster::facts::FactTable;
use weir_cluster::{
    ClusterKeys, KeyError, Membership, NAME_BYTES_MAX, NodeIdentity, NodeSettings, derived_keys,
};
use weir_document::Vault;
use weir_runtime::clock::unix_micros;
use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text};
use weir_runtime::task::spawn;
use weir_store::{Registered, Registration, SigningKeys, Store};
use weir_tls::TicketKeys;

use super::check_sharing::CheckSharing;
use super::limit_sharing::LimitSharing;
use super::own_state::OwnState;
use super::rate_sharing::RateSharing;
use super::readiness::ClusterReadiness;
use super::task::ClusterTask;
use super::warnings::Warnings;
use super::{ClusterHandle, ClusterView, seeds};
use crate::monitor::Monitor;
use crate::tables::publisher::PublishProgress;

/// Time limit for leaving the cluster.
const LEAVE_WITHIN: Duration = Duration::from_millis(500);

const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The socket and the tasks of a node in a cluster.
pub struct ClusterSocket {
    address: SocketAddr,
    /// A duplicate of the socket, for handing over.
    duplicate: OwnedFd,
    cluster: ClusterHandle,
    waiting: Option<(ClusterTask, Vec<weir_config::HostAddress>)>,
    tasks: Vec<JoinHandle<()>>,
    leave: Option<oneshot::Sender<()>>,
    /// The registration in the store.
    registration: Option<Registration>,
}

impl ClusterSocket {
    /// Opens the socket, or reuses the one that was handed over if it has the same address.
    ///
    /// # Errors
    /// If the address cannot be bound, or the key file cannot be used.
    pub(crate) async fn open(
        settings: &weir_config::Cluster,
        handed: Option<(SocketAddr, OwnedFd)>,
        own: OwnState,
        observing: CheckSharing,
        progress: watch::Receiver<PublishProgress>,
        monitor: Monitor,
        limits: LimitSharing,
    ) -> io::Result<ClusterSocket> {
        let keys = read_keys(settings)?;
        let socket = bind("cluster.bind", settings.bind, handed).await?;
        // Many nodes respond to one event at the same time. The kernel may grant less.
        let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        let origin = observing.origin();
        let me = NodeIdentity {
            name: local_node_name(Some(settings)),
            generation: unix_micros(),
            address: settings.advertise,
        };
        let state = own.state(&progress.borrow());
        let readiness = ClusterReadiness::new(settings);
        readiness.follow_store(&state, &observing);
        let (show, roll) = watch::channel(Arc::new(ClusterView {
            me: me.clone(),
            state,
            peers: Vec::new(),
            registered: None,
        }));
        let is_replica = own.handle.snapshot().process.contains_key("kubernetes");
        let shares_limits = settings.global_limits && (own.store.is_some() || is_replica);
        let sharing = shares_limits.then_some(limits);
        if let Some(limits) = &sharing {
            limits.share_with_nodes(origin);
        }
        let cluster = ClusterHandle {
            roll,
            sharing: sharing.clone(),
            observing: observing.clone(),
            wanted: Arc::default(),
            stats: Arc::default(),
            origin,
        };
        if own.store.is_none() {
            own.handle.shared_results.start();
        } else {
            observing.await_registrations();
        }
        let life = ClusterTask {
            circle: new_membership(me, keys),
            rates: RateSharing::default(),
            socket,
            origin,
            own,
            progress,
            show,
            stats: Arc::clone(&cluster.stats),
            sharing,
            observing,
            monitor,
            measurements: FactTable::default(),
            registered: None,
            warnings: Warnings::default(),
            readiness,
        };
        Ok(ClusterSocket {
            address: settings.bind,
            duplicate,
            cluster,
            waiting: Some((life, settings.seeds.clone())),
            tasks: Vec::new(),
            leave: None,
            registration: None,
        })
    }

    /// Returns a handle to the state of the cluster.
    pub(crate) fn cluster(&self) -> ClusterHandle {
        self.cluster.clone()
    }

    /// Starts to exchange messages, in a task, and to register the node in a store, which may
    /// provide the addresses of other nodes.
    pub(crate) fn listen(&mut self, store: Option<&dyn Store>) {
        let Some((mut life, given)) = self.waiting.take() else {
            return;
        };
        let (tell, addresses) = watch::channel(Vec::new());
        let (leave, left) = oneshot::channel();
        self.leave = Some(leave);
        let identity = life.circle.me().clone();
        let me = Registered {
            node: identity.name,
            address: identity.address,
            generation: identity.generation,
        };
        let wanted = Arc::clone(&self.cluster.wanted);
        self.registration = store.and_then(|store| store.meet(me, wanted));
        let met = self
            .registration
            .as_ref()
            .map(|registration| registration.others.clone());
        life.registered.clone_from(&met);
        self.tasks.push(spawn(life.run(addresses, left)));
        self.tasks.push(spawn(seeds::follow(given, met, tell)));
    }

    /// Waits until the node is registered in the store, if it registers there.
    pub(crate) async fn registered(&self) {
        if let Some(registration) = &self.registration {
            let mut others = registration.others.clone();
            let _ = others.wait_for(|others| others.read_at.is_some()).await;
        }
    }

    /// Duplicates the socket for another process.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub(crate) fn duplicate(&self) -> io::Result<(SocketAddr, OwnedFd)> {
        Ok((self.address, self.duplicate.try_clone()?))
    }

    /// Ends the tasks, but leaves the registration in the store for the new process of an upgrade
    /// to replace. Until then, `?wait=cluster` on other nodes would otherwise overlook this one.
    pub(crate) fn hand_over(self) {
        if let Some(registration) = &self.registration {
            registration.task.abort();
        }
    }

    /// Announces that this node leaves, so that the others need not detect it.
    pub(crate) async fn leave(mut self) {
        drop(self.leave.take());
        if let Some(life) = self.tasks.first_mut() {
            let _ = timeout(LEAVE_WITHIN, life).await;
        }
        if let (Some(seeds), Some(registration)) = (self.tasks.get(1), self.registration.take()) {
            seeds.abort();
            // The registration ends with the last receiver.
            drop(registration.others);
            let _ = timeout(LEAVE_WITHIN, registration.task).await;
        }
    }
}

impl Drop for ClusterSocket {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Takes the handed socket if it has this address, or binds a new one. Errors name the `key`.
pub(crate) async fn bind(
    key: &str,
    at: SocketAddr,
    handed: Option<(SocketAddr, OwnedFd)>,
) -> io::Result<UdpSocket> {
    match handed {
        Some((address, fd)) if address == at => UdpSocket::from_std(fd.into()),
        _ => UdpSocket::bind(at).await,
    }
    .map_err(|error| io::Error::new(error.kind(), format!("{key} {at}: {error}")))
}

fn new_membership(me: NodeIdentity, keys: ClusterKeys) -> Membership {
    let setting = NodeSettings {
        me,
        keys,
        nonce: random_bytes(),
        seed: random_bytes(),
    };
    Membership::new(setting, Duration::ZERO)
}

/// Returns the secret seed of the hashes by which limits tell clients apart. The nodes of a cluster
/// derive the same one from their key file. Without a cluster it is that of the `previous`
/// process, or random.
///
/// # Errors
/// If the key file cannot be used.
pub fn load_client_seed(
    settings: Option<&weir_config::Cluster>,
    previous: Option<u64>,
) -> io::Result<u64> {
    let keys = keys_for(settings, "weir hashes of clients")?;
    let seed = keys.first().and_then(|key| key.first_chunk().copied());
    Ok(u64::from_be_bytes(
        seed.or(previous.map(u64::to_be_bytes))
            .unwrap_or_else(random_bytes),
    ))
}

/// Returns the keys that encrypt secrets in a store that nodes share; none without a cluster.
///
/// # Errors
/// If the key file cannot be used.
pub fn load_vault(settings: Option<&weir_config::Cluster>) -> io::Result<Vault> {
    keys_for(settings, "weir secrets in a store").map(|keys| Vault::new(&keys))
}

/// Returns the keys that sign the content of a store that nodes share; none without a cluster.
///
/// # Errors
/// If the key file cannot be used.
pub fn load_signing_keys(settings: Option<&weir_config::Cluster>) -> io::Result<SigningKeys> {
    keys_for(settings, "weir heads of a store").map(|keys| SigningKeys::new(&keys))
}

/// Derives keys for a purpose from the key file; returns none without a cluster.
fn keys_for(settings: Option<&weir_config::Cluster>, purpose: &str) -> io::Result<Vec<[u8; 32]>> {
    let keys = settings.map(|cluster| read_key_file(cluster, |text| derived_keys(text, purpose)));
    Ok(keys.transpose()?.unwrap_or_default())
}

/// Returns the keys of session tickets. The nodes of a cluster derive the same keys from their key
/// file; without a cluster they are random.
///
/// # Errors
/// If the key file cannot be used.
pub fn load_ticket_keys(settings: Option<&weir_config::Cluster>) -> io::Result<TicketKeys> {
    let Some(settings) = settings else {
        return Ok(TicketKeys::default());
    };
    read_key_file(settings, |text| derived_keys(text, "weir session tickets"))
        .map(TicketKeys::derived_from)
}

fn read_keys(settings: &weir_config::Cluster) -> io::Result<ClusterKeys> {
    read_key_file(settings, |text| ClusterKeys::parse(text, &settings.name))
}

fn read_key_file<T>(
    settings: &weir_config::Cluster,
    parse: impl FnOnce(&str) -> Result<T, KeyError>,
) -> io::Result<T> {
    let name = settings.key_file.display();
    let text = read_text(&settings.key_file, SECRET_BYTES_MAX).map_err(|error| {
        io::Error::new(error.kind(), format!("cluster.key_file {name}: {error}"))
    })?;
    parse(&text).map_err(|problem| io::Error::other(format!("cluster.key_file {name}: {problem}")))
}

/// Returns the name of the node: the configured one, or the name of the machine.
pub fn local_node_name(settings: Option<&weir_config::Cluster>) -> Arc<str> {
    let named = settings.and_then(|settings| settings.node.clone());
    named.unwrap_or_else(machine_name)
}

/// Returns the name of the machine, without characters that a node's name cannot have.
fn machine_name() -> Arc<str> {
    let uname = rustix::system::uname();
    let name = uname.nodename().to_string_lossy();
    let plain: String = name
        .chars()
        .take(NAME_BYTES_MAX)
        .map(|letter| {
            let allowed = letter.is_ascii_alphanumeric() || "-_.".contains(letter);
            if allowed { letter } else { '-' }
        })
        .collect();
    if plain.is_empty() {
        Arc::from("node")
    } else {
        Arc::from(plain)
    }
}

/// Returns random bytes, based on the random keys that the kernel gives the process.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    for (index, part) in bytes.chunks_mut(8).enumerate() {
        let drawn = RandomState::new().hash_one(index).to_ne_bytes();
        part.copy_from_slice(&drawn[..part.len()]);
    }
    bytes
}
