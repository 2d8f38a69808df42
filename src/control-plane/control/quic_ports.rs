//! The UDP sockets of listeners with HTTP/3.
//!
//! The first process binds [`SETS`] sets of sockets for an address, with one socket for each worker
//! in a set. A process reads one set, and after an upgrade the new one reads the next. So the
//! kernel leads each packet to the process that has its connection, and nothing is forwarded. All
//! processes hold all sockets, because the kernel would renumber the others if one were closed.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};

use serde::{Deserialize, Serialize};
use weir_balance::table::{Listener, Table};
use weir_base::connection_id::{PortSecret, SETS, SocketIdentity};
use weir_base::id::ListenerSlot;
use weir_host::listen::ListenError;
use weir_link::{ListenSocket, QuicAssignment};
use weir_runtime::datagrams;
use weir_runtime::reuseport::{self, PacketSteering};

use crate::cluster::random_bytes;
use crate::quic_secret::derive_secret;

type SocketGroup = [Arc<OwnedFd>];

/// The information that a new process needs about the sockets of an address.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct PortLayout {
    address: SocketAddr,
    secret: [u8; 32],
    /// The number of sets; 1 if the kernel does not accept the program.
    sets: u32,
    /// The set that the process reads.
    set: u32,
}

impl std::fmt::Debug for PortLayout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "set {} of {}", self.set, self.address)
    }
}

#[derive(Clone)]
struct QuicPort {
    layout: PortLayout,
    /// The workers own the sockets, and keep them until their last connection has ended.
    sockets: Weak<SocketGroup>,
    /// The listener for which the workers have them; `None` if no listener needs them any more.
    listener: Option<ListenerSlot>,
}

/// The UDP sockets of a process, by address.
#[derive(Clone)]
pub(crate) struct QuicPorts {
    ports: BTreeMap<SocketAddr, QuicPort>,
    /// Sockets that another process has handed over, until the first table has taken them.
    handed: Vec<Arc<SocketGroup>>,
    /// The mark of this process on the sockets that it reads.
    reader: u32,
}

impl Default for QuicPorts {
    fn default() -> QuicPorts {
        QuicPorts {
            ports: BTreeMap::new(),
            handed: Vec::new(),
            reader: 1 + u32::from_be_bytes(random_bytes()) % 999_999,
        }
    }
}

impl QuicPorts {
    /// Takes over the sockets of another process, and chooses the sets after the ones it reads.
    pub(crate) fn inherit(
        layouts: &[PortLayout],
        mut sockets: BTreeMap<SocketAddr, Vec<OwnedFd>>,
    ) -> QuicPorts {
        let mut ports = QuicPorts::default();
        for layout in layouts {
            let Some(group) = sockets.remove(&layout.address) else {
                continue;
            };
            let group: Arc<SocketGroup> = group.into_iter().map(Arc::new).collect();
            let port = QuicPort {
                layout: PortLayout {
                    set: (layout.set + 1) % layout.sets,
                    ..*layout
                },
                sockets: Arc::downgrade(&group),
                listener: None,
            };
            ports.ports.insert(layout.address, port);
            ports.handed.push(group);
        }
        ports
    }

    /// Adds the sockets that are new in this table to the lists of the workers. Returns the ports
    /// as they are once the table is published.
    ///
    /// # Errors
    /// The addresses that cannot be bound.
    pub(crate) fn open(
        &self,
        table: &Table,
        by_worker: &mut [Vec<ListenSocket>],
    ) -> Result<QuicPorts, Vec<ListenError>> {
        let mut next = self.clone();
        next.handed.clear();
        next.ports.retain(|_, port| {
            port.listener = None;
            port.sockets.strong_count() > 0
        });
        let mut errors = Vec::new();
        let listeners = table.listeners.iter().flatten();
        for listener in listeners.filter(|listener| listener.config.http3.is_some()) {
            let Some(address) = listener.address.socket_addr() else {
                continue;
            };
            let before = self.ports.get(&address).and_then(|port| port.listener);
            let Err(source) = next.assign(address, listener, before, by_worker) else {
                continue;
            };
            let mut error = ListenError {
                listener: listener.config.name.to_string(),
                address: listener.address.clone(),
                source,
            };
            if error.is_privileged_port() {
                errors.push(error);
            } else if !error.is_lack_of_ipv6() {
                let port = address.port();
                let why = error.source;
                error.source = io::Error::other(format!(
                    "the UDP port for HTTP/3 cannot be bound: {why}; `ss -lunp sport = :{port}` \
                     shows which process has it"
                ));
                errors.push(error);
            }
        }
        if errors.is_empty() {
            Ok(next)
        } else {
            Err(errors)
        }
    }

    /// Makes the kernel lead new clients to this process. The ids of other sets lead there, too,
    /// unless `has_predecessor`: their clients then get a stateless reset, and reconnect at once.
    pub(crate) fn steer(&self, has_predecessor: bool) {
        for port in self.ports.values() {
            if let Some(group) = port.sockets.upgrade()
                && let Err(error) = self.claim(&port.layout, &group, has_predecessor)
            {
                let address = port.layout.address;
                tracing::warn!(%error, %address, "cannot steer the packets of HTTP/3");
            }
        }
    }

    /// Returns the layouts for a new process.
    pub(crate) fn layouts(&self) -> Vec<PortLayout> {
        self.ports.values().map(|port| port.layout).collect()
    }

    /// Duplicates all sockets for a new process, those of one address in the kernel's order.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub(crate) fn duplicates(&self) -> io::Result<Vec<(SocketAddr, OwnedFd)>> {
        let mut duplicates = Vec::new();
        for (address, port) in &self.ports {
            for fd in port.sockets.upgrade().as_deref().unwrap_or_default() {
                duplicates.push((*address, fd.try_clone()?));
            }
        }
        Ok(duplicates)
    }

    /// Gives the sockets of an address to a listener. The workers get them unless they had them for
    /// the same listener `before`.
    fn assign(
        &mut self,
        address: SocketAddr,
        listener: &Listener,
        before: Option<ListenerSlot>,
        by_worker: &mut [Vec<ListenSocket>],
    ) -> io::Result<()> {
        let known = self.ports.get(&address);
        let known = known.and_then(|port| Some((port.layout, port.sockets.upgrade()?)));
        let is_served = known.is_some() && before == Some(listener.slot);
        let (layout, group) = match known {
            Some(known) => known,
            None => self.bind(address, count_sets(address), by_worker.len())?,
        };
        let port = QuicPort {
            layout,
            sockets: Arc::downgrade(&group),
            listener: Some(listener.slot),
        };
        self.ports.insert(address, port);
        if is_served {
            return Ok(());
        }
        for (position, number) in layout.own(&group).enumerate() {
            let fd = Arc::clone(&group[number as usize]);
            datagrams::set_reader(fd.as_fd(), self.reader)?;
            let identity = SocketIdentity {
                secret: PortSecret(layout.secret),
                number,
            };
            by_worker[position % by_worker.len()].push(ListenSocket {
                listener: listener.slot,
                address: address.into(),
                fd,
                has_old_flows: false,
                quic: Some(QuicAssignment {
                    identity,
                    reader: self.reader,
                    group: Arc::clone(&group),
                }),
            });
        }
        Ok(())
    }

    fn bind(
        &self,
        address: SocketAddr,
        sets: u32,
        workers: usize,
    ) -> io::Result<(PortLayout, Arc<SocketGroup>)> {
        // The sockets of another process would take part in the numbering. Our own on another
        // address with this port do not: they remain while a listener moves to or from a wildcard.
        let mut own = self.ports.keys();
        if !own.any(|own| own.port() == address.port() && own.is_ipv4() == address.is_ipv4()) {
            reuseport::bind(address, false)?;
        }
        let group = (0..sets as usize * workers)
            .map(|_| reuseport::bind(address, true).map(Arc::new))
            .collect::<io::Result<Arc<SocketGroup>>>()?;
        let layout = PortLayout {
            address,
            secret: derive_secret(address),
            sets,
            set: 0,
        };
        self.claim(&layout, &group, false)?;
        Ok((layout, group))
    }

    fn claim(&self, layout: &PortLayout, group: &SocketGroup, has_others: bool) -> io::Result<()> {
        let own = layout.own(group);
        for number in own.clone() {
            datagrams::set_reader(group[number as usize].as_fd(), self.reader)?;
        }
        if layout.sets == 1 {
            return Ok(());
        }
        let all = 0..group.len() as u32;
        let steering = PacketSteering {
            secret: PortSecret(layout.secret),
            by_id: if has_others { all.clone() } else { own.clone() },
            by_address: own,
        };
        steering.attach(group[0].as_fd())?;
        // Workers reset the connections of a socket only if it has no mark.
        for number in all.filter(|number| !steering.by_id.contains(number)) {
            datagrams::clear_reader(group[number as usize].as_fd())?;
        }
        Ok(())
    }
}

impl PortLayout {
    /// Returns the numbers of the sockets that the process reads.
    fn own(&self, group: &SocketGroup) -> Range<u32> {
        let count = group.len() as u32 / self.sets;
        self.set * count..(self.set + 1) * count
    }
}

/// Returns the number of sets for a new address. Without the steering program the kernel spreads
/// packets over all sockets, so no socket may be left unread.
fn count_sets(address: SocketAddr) -> u32 {
    let Err(error) = reuseport::probe() else {
        return SETS;
    };
    tracing::warn!(
        %error,
        "the kernel does not accept a BPF program for UDP sockets: HTTP/3 connections on \
         {address} end when a client changes its address, and at an upgrade"
    );
    1
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn new_process_takes_the_next_set_or_without_the_program_the_same_sockets() {
        for (sets, taken) in [(SETS, 2..4), (1, 0..2)] {
            let unused = UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = unused.local_addr().unwrap();
            drop(unused);
            let old = QuicPorts {
                reader: 1,
                ..QuicPorts::default()
            };
            let (layout, group) = old.bind(address, sets, 2).unwrap();
            assert_eq!(group.len(), 2 * sets as usize);

            let handed: Vec<OwnedFd> = group.iter().map(|fd| fd.try_clone().unwrap()).collect();
            let mut new = QuicPorts::inherit(&[layout], BTreeMap::from([(address, handed)]));
            new.reader = 2;
            new.steer(true);
            for (number, fd) in group.iter().enumerate() {
                let expected = if taken.contains(&number) {
                    Some(new.reader)
                } else {
                    (number < 2).then_some(old.reader)
                };
                assert_eq!(datagrams::reader(fd.as_fd()), expected, "{sets} sets");
            }

            new.steer(false);
            for (number, fd) in group.iter().enumerate() {
                let expected = taken.contains(&number).then_some(new.reader);
                assert_eq!(datagrams::reader(fd.as_fd()), expected, "{sets} sets");
            }
        }
    }
}
