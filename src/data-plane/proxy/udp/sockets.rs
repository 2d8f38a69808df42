//! The sockets to backends, each with the flow that uses it.
//!
//! A response is matched to its client by nothing but the socket at which it arrives. So a socket
//! whose flow has ended rests: it keeps its port, and discards what comes late or twice. Then it
//! serves another flow, from a new random port. That costs less than a new socket, and a forged
//! response still has to guess the port.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use weir_runtime::driver::Driver;
use weir_runtime::udp::{self, SenderAddress, SocketSet};

use super::WatchedSocket;
use super::flow::UdpFlow;
use crate::context::WorkerContext;

/// Microseconds for which a socket rests, unless too many do.
const REST_MICROS: u64 = 1_000_000;

/// Microseconds after which a resting socket is closed.
const UNUSED_MICROS: u64 = 5_000_000;

/// Number of resting sockets of all workers from which the oldest is used early, and the least
/// number for one worker.
const RESTING_MAX: usize = 2048;
const RESTING_MIN: usize = 64;

/// Microseconds between two measurements of the resources.
const ALLOWANCE_MICROS: u64 = 100_000;

/// The memory of a socket and its flow, in the kernel and here.
const SOCKET_BYTES: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SocketIndex(pub(super) u32);

pub(super) struct BackendSockets {
    set: SocketSet,
    entries: Vec<Option<BackendSocket>>,
    vacant: Vec<SocketIndex>,
    /// The sockets without a flow, oldest first, each with the time at which it began to rest.
    resting: VecDeque<(SocketIndex, u64)>,
    resting_max: usize,
    /// Maximum number of sockets, by the descriptors and the memory that are left.
    allowance: usize,
    allowance_due_micros: u64,
    /// Number of further sockets from [`SenderAddress::Any`], each of which takes a port of the
    /// whole machine.
    ports_left: usize,
}

struct BackendSocket {
    fd: OwnedFd,
    sender: SenderAddress,
    is_ipv4: bool,
    flow: Option<UdpFlow>,
}

impl BackendSockets {
    pub(super) fn new(set: SocketSet, workers: usize) -> BackendSockets {
        BackendSockets {
            set,
            entries: Vec::new(),
            vacant: Vec::new(),
            resting: VecDeque::new(),
            resting_max: (RESTING_MAX / workers).max(RESTING_MIN),
            allowance: 0,
            allowance_due_micros: 0,
            // Name lookups and other programs need ports during a flood, too.
            ports_left: udp::ephemeral_ports() * 3 / 4 / workers,
        }
    }

    pub(super) fn set(&self) -> &SocketSet {
        &self.set
    }

    fn len(&self) -> usize {
        self.entries.len() - self.vacant.len()
    }

    /// Returns the number after the highest index.
    pub(super) fn end(&self) -> u32 {
        self.entries.len() as u32
    }

    pub(super) fn flow_count(&self) -> usize {
        self.len() - self.resting.len()
    }

    /// Returns a socket, and its flow unless it rests.
    pub(super) fn find(
        &mut self,
        index: SocketIndex,
    ) -> Option<(BorrowedFd<'_>, Option<&mut UdpFlow>)> {
        let socket = self.entry(index)?;
        Some((socket.fd.as_fd(), socket.flow.as_mut()))
    }

    pub(super) fn flow(&self, index: SocketIndex) -> Option<&UdpFlow> {
        self.entries.get(index.0 as usize)?.as_ref()?.flow.as_ref()
    }

    pub(super) fn flow_mut(&mut self, index: SocketIndex) -> Option<&mut UdpFlow> {
        self.entry(index)?.flow.as_mut()
    }

    fn entry(&mut self, index: SocketIndex) -> Option<&mut BackendSocket> {
        self.entries.get_mut(index.0 as usize)?.as_mut()
    }

    /// Lets the sockets take half of what connections have left, so that a flood sheds none.
    pub(super) fn update_allowance<D: Driver>(&mut self, cx: &mut WorkerContext<D>) {
        let now = cx.conns.clock.now;
        if now.micros >= self.allowance_due_micros {
            self.allowance_due_micros = now.micros + ALLOWANCE_MICROS;
            let spare = cx
                .pressure
                .spare_sockets(now.tick, cx.conns.len(), SOCKET_BYTES);
            self.allowance = self.len().midpoint(spare);
        }
    }

    /// Sends the first datagram of a flow from a socket of its own. The caller must `insert` the
    /// flow.
    ///
    /// # Errors
    /// Those of the kernel, and `MFILE` beyond the allowance.
    pub(super) fn send_first(
        &mut self,
        address: &SocketAddr,
        sender: SenderAddress,
        bytes: &[u8],
        now_micros: u64,
    ) -> Result<SocketIndex, Errno> {
        let index = match self.reuse(address, sender, now_micros) {
            Some(index) => index,
            None => self.open(address, sender)?,
        };
        let socket = self.entry(index).ok_or(Errno::BADF)?;
        udp::send(socket.fd.as_fd(), bytes).inspect_err(|_| self.close(index))?;
        Ok(index)
    }

    fn has_room(&self, sender: SenderAddress) -> bool {
        self.len() < self.allowance && (self.ports_left > 0 || sender != SenderAddress::Any)
    }

    /// Connects the socket that has rested longest. If it does not fit, it makes room for another.
    fn reuse(
        &mut self,
        address: &SocketAddr,
        sender: SenderAddress,
        now_micros: u64,
    ) -> Option<SocketIndex> {
        let is_urgent = self.resting.len() >= self.resting_max || !self.has_room(sender);
        let is_ready = |(_, since): &mut (_, u64)| is_urgent || now_micros >= *since + REST_MICROS;
        let (index, _) = self.resting.pop_front_if(is_ready)?;
        let is_allowed = self.len() <= self.allowance;
        let socket = self.entry(index)?;
        let fits = sender == SenderAddress::Any
            && socket.sender == sender
            && socket.is_ipv4 == address.is_ipv4();
        if is_allowed && fits && udp::reconnect(socket.fd.as_fd(), address).is_ok() {
            return Some(index);
        }
        self.close(index);
        None
    }

    fn open(&mut self, address: &SocketAddr, sender: SenderAddress) -> Result<SocketIndex, Errno> {
        if !self.has_room(sender) {
            return Err(Errno::MFILE);
        }
        self.add(udp::connect(address, sender)?, sender, address.is_ipv4())
    }

    /// Adds the socket of a flow of another process. The caller must `insert` the flow.
    ///
    /// # Errors
    /// Those of the kernel, and `MFILE` beyond the allowance.
    pub(super) fn adopt(&mut self, fd: OwnedFd, is_bound: bool) -> Result<SocketIndex, Errno> {
        let local = SocketAddr::try_from(rustix::net::getsockname(&fd)?)?;
        let sender = if is_bound {
            SenderAddress::Local(local.ip())
        } else {
            SenderAddress::Any
        };
        if !self.has_room(sender) {
            return Err(Errno::MFILE);
        }
        self.add(fd, sender, local.is_ipv4())
    }

    /// Reports whether a socket was bound to a source address.
    pub(super) fn is_bound(&mut self, index: SocketIndex) -> bool {
        self.entry(index)
            .is_some_and(|socket| socket.sender != SenderAddress::Any)
    }

    /// Closes the descriptor of a socket that another process has now, and returns its flow.
    pub(super) fn give_up(&mut self, index: SocketIndex) -> Option<UdpFlow> {
        let socket = self.entries.get_mut(index.0 as usize)?.as_mut()?;
        let flow = socket.flow.take()?;
        self.set.remove(socket.fd.as_fd());
        self.close(index);
        Some(flow)
    }

    fn add(
        &mut self,
        fd: OwnedFd,
        sender: SenderAddress,
        is_ipv4: bool,
    ) -> Result<SocketIndex, Errno> {
        let index = self
            .vacant
            .last()
            .copied()
            .unwrap_or(SocketIndex(self.end()));
        let token = WatchedSocket::Backend(index).token();
        self.set.add(fd.as_fd(), token).map_err(|_| Errno::NOMEM)?;
        if self.vacant.pop().is_none() {
            self.entries.push(None);
        }
        self.ports_left -= usize::from(sender == SenderAddress::Any);
        self.entries[index.0 as usize] = Some(BackendSocket {
            fd,
            sender,
            is_ipv4,
            flow: None,
        });
        Ok(index)
    }

    pub(super) fn insert(&mut self, index: SocketIndex, flow: UdpFlow) {
        if let Some(socket) = self.entry(index) {
            socket.flow = Some(flow);
        }
    }

    /// Removes the flow of a socket, which then rests.
    pub(super) fn remove(&mut self, index: SocketIndex, now_micros: u64) -> Option<UdpFlow> {
        let flow = self.entry(index)?.flow.take()?;
        self.resting.push_back((index, now_micros));
        Some(flow)
    }

    /// Closes a socket that no flow has needed for long. Returns false if there is none.
    pub(super) fn close_unused(&mut self, now_micros: u64) -> bool {
        let is_unused = |(_, since): &mut (_, u64)| now_micros >= *since + UNUSED_MICROS;
        let Some((index, _)) = self.resting.pop_front_if(is_unused) else {
            return false;
        };
        self.close(index);
        if self.len() == 0 {
            self.entries = Vec::new();
            self.vacant = Vec::new();
            self.resting = VecDeque::new();
        }
        true
    }

    fn close(&mut self, index: SocketIndex) {
        if let Some(socket) = self.entries[index.0 as usize].take() {
            self.ports_left += usize::from(socket.sender == SenderAddress::Any);
            self.vacant.push(index);
        }
    }
}
