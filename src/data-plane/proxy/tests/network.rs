//! The simulated network: TCP connections between the worker and its peers.
//!
//! Bytes travel in order, in pieces that the [`Rule`] cuts and delays. The worker's end of a
//! connection is a [`Socket`], the other end belongs to a [`Peer`]. Ends, resets and limited
//! buffers behave as in Linux; `operations` has the part of them that a driver sees.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::rc::Rc;

use rustix::io::Errno;
use weir_fixtures::simulated::SeededRng;
use weir_runtime::net;

use crate::tests::clock::Clock;
use crate::tests::http2_end::{Http2Backends, Http2End};
use crate::tests::operations::{Outcome, Socket};
use crate::tests::rule::{Fate, Rule};
use crate::tests::secure::{SecureClients, SecureEnd};
use crate::tests::udp::{self, UdpNetwork, UdpStep};

/// Position of a connection among all that a network ever had.
pub(super) type LinkId = usize;

/// Number of unread bytes after which the sender must wait.
const WINDOW: usize = 128 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Peer,
    Worker,
}

impl End {
    fn other(self) -> End {
        match self {
            End::Peer => End::Worker,
            End::Worker => End::Peer,
        }
    }
}

/// An event at a peer's end of a connection.
pub(super) enum Notice {
    Bytes(Vec<u8>),
    Connected,
    /// The worker sends nothing more.
    Ended,
    Reset,
    Timer,
}

/// A client or a backend.
pub(super) trait Peer {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice);
}

/// One direction of a connection: the bytes on their way to one end.
#[derive(Default)]
pub(super) struct Lane {
    /// Bytes sent that have not arrived.
    pub(super) flying: Vec<u8>,
    /// Bytes arrived that have not been read.
    pub(super) arrived: Vec<u8>,
    /// The time at which bytes last arrived.
    pub(super) arrived_micros: u64,
    /// True if the sender sends nothing more.
    pub(super) finished: bool,
    /// True if the end of the stream has reached the receiver.
    pub(super) ended: bool,
    /// True if the next piece is on its way.
    moving: bool,
    /// True if a reset took the place of everything that has not arrived.
    is_cut: bool,
}

impl Lane {
    /// Removes the first `count` bytes that arrived.
    pub(super) fn read(&mut self, count: usize) -> Vec<u8> {
        front(&mut self.arrived, count)
    }
}

/// A connection.
pub(super) struct Link {
    /// The address that the worker sees.
    pub(super) address: SocketAddr,
    /// True once the handshake is done.
    pub(super) connected: bool,
    pub(super) socket: Socket,
    /// True until the peer closes its end.
    pub(super) peer_open: bool,
    /// True while the peer reads what arrives.
    peer_reads: bool,
    peer_saw_end: bool,
    secure: Option<SecureEnd>,
    /// Set if the peer speaks HTTP/2.
    pub(super) http2: Option<Box<Http2End>>,
    /// The connection that carries this one, if this is a stream of HTTP/2.
    pub(super) parent: Option<LinkId>,
    to_peer: Lane,
    to_worker: Lane,
    pub(super) owner: Rc<RefCell<dyn Peer>>,
    fate: Fate,
    carried: u64,
}

impl Link {
    pub(super) fn to(&mut self, end: End) -> &mut Lane {
        match end {
            End::Peer => &mut self.to_peer,
            End::Worker => &mut self.to_worker,
        }
    }

    /// Drops everything from now on, without notice to either end.
    pub(super) fn lose(&mut self) {
        self.fate = Fate::LostAfter(0);
    }

    fn is_lost(&self) -> bool {
        matches!(self.fate, Fate::LostAfter(bytes) if self.carried >= bytes)
    }

    fn is_open(&self, end: End) -> bool {
        match end {
            End::Peer => self.peer_open,
            End::Worker => self.socket.is_open,
        }
    }
}

/// The completions and signals that the network has for a worker.
#[derive(Default)]
pub(super) struct Inbox {
    /// Completions that the worker has not taken.
    pub(super) outcomes: VecDeque<Outcome>,
    /// True if a completion or a signal ends the worker's sleep.
    pub(super) wakes: bool,
    /// The time at which the worker wakes up at the latest. Used only with several workers.
    pub(super) sleeps_until: u64,
}

pub(super) struct Listening {
    pub(super) worker: usize,
    pub(super) address: SocketAddr,
    pub(super) backlog: VecDeque<LinkId>,
    /// The number of the accept that is pending.
    pub(super) accepting: Option<u32>,
}

/// The meaning of a descriptor of the worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Descriptor {
    Link(LinkId),
    Listener,
    /// Its socket has another descriptor now.
    Moved,
    /// Either end of the pipe in this position.
    Pipe(usize),
    /// The UDP socket in this position.
    Udp(usize),
}

/// Something that happens at a certain time.
#[derive(Debug)]
pub(super) enum Step {
    Arrive(LinkId, End),
    Connect(LinkId),
    /// Wakes the worker, as a signal would.
    Interrupt,
    Reset(LinkId, End),
    Timer(LinkId),
    Udp(UdpStep),
}

pub(super) struct Network {
    pub(super) clock: Clock,
    pub(super) rng: SeededRng,
    pub(super) rule: Rule,
    pub(super) links: Vec<Link>,
    pub(super) listeners: BTreeMap<RawFd, Listening>,
    pub(super) descriptors: BTreeMap<RawFd, Descriptor>,
    /// Number of blocks that workers have given to the disk.
    pub(super) blocks_at_disk: usize,
    pub(super) pipes: Vec<Vec<u8>>,
    pub(super) udp: UdpNetwork,
    pub(super) inboxes: Vec<Inbox>,
    /// The worker that started the current operation, or receives its completion.
    pub(super) current: usize,
    /// Set if clients speak TLS.
    pub(super) secure_clients: Option<SecureClients>,
    /// Set if backends speak HTTP/2.
    pub(super) http2_backends: Option<Http2Backends>,
    /// True if connections get descriptors that are not open, so that there can be any number.
    pub(super) is_crowded: bool,
    /// True if a signal ends the worker's sleep.
    pub(super) is_interrupted: bool,
    /// The fate of connections to these backends, instead of one drawn by the rule.
    decided: BTreeMap<SocketAddr, Fate>,
    /// Backends by address.
    servers: BTreeMap<SocketAddr, Rc<RefCell<dyn Peer>>>,
    steps: BTreeMap<(u64, u64), Step>,
    scheduled: u64,
    /// True if every event is printed, as when `WEIR_SEED` repeats one seed.
    is_told: bool,
}

impl Network {
    pub(super) fn new(seed: u64, rule: Rule, workers: usize) -> Network {
        Network {
            clock: Clock::new(),
            rng: SeededRng::new(seed),
            rule,
            links: Vec::new(),
            listeners: BTreeMap::new(),
            descriptors: BTreeMap::new(),
            blocks_at_disk: 0,
            pipes: Vec::new(),
            udp: UdpNetwork::default(),
            inboxes: (0..workers).map(|_| Inbox::default()).collect(),
            current: 0,
            secure_clients: None,
            http2_backends: None,
            is_crowded: false,
            is_interrupted: false,
            decided: BTreeMap::new(),
            servers: BTreeMap::new(),
            steps: BTreeMap::new(),
            scheduled: 0,
            is_told: std::env::var_os("WEIR_SEED").is_some()
                && std::env::var_os("WEIR_SEEDS").is_none(),
        }
    }

    /// Returns the inbox of the current worker.
    pub(super) fn inbox(&mut self) -> &mut Inbox {
        &mut self.inboxes[self.current]
    }

    /// Tells every worker that the control thread has sent something.
    pub(super) fn kick_all(&mut self) {
        for worker in 0..self.inboxes.len() {
            self.current = worker;
            self.complete(Outcome::Kicked);
        }
    }

    /// Whether a worker has something to do.
    pub(super) fn is_awake(&self, worker: usize) -> bool {
        let inbox = &self.inboxes[worker];
        inbox.wakes || inbox.sleeps_until <= self.clock.micros()
    }

    /// Lets time pass until the next step, or until a worker wakes up.
    pub(super) fn pass_time(&mut self, until: u64) {
        let wakes_at = self.inboxes.iter().map(|inbox| inbox.sleeps_until);
        let next = wakes_at.min().unwrap_or(until).min(until);
        if !self.step(next) {
            self.clock.advance_to(next);
        }
    }

    /// Prints an event.
    pub(super) fn tell(&self, event: impl fmt::Debug) {
        if self.is_told {
            eprintln!("{:>9} us  {event:?}", self.clock.micros());
        }
    }

    /// Makes connections to `address` arrive at `server`.
    pub(super) fn serve(&mut self, address: SocketAddr, server: Rc<RefCell<dyn Peer>>) {
        self.servers.insert(address, server);
    }

    /// Decides what happens to all further connections to a backend.
    pub(super) fn decide(&mut self, address: SocketAddr, fate: Fate) {
        self.decided.insert(address, fate);
    }

    /// Connects a client to the worker's listener at `to`.
    pub(super) fn open(&mut self, owner: Rc<RefCell<dyn Peer>>, to: SocketAddr) -> LinkId {
        let id = self.links.len();
        let port = 1024 + (id % 60_000) as u16;
        let fate = match self.rule.fate(&mut self.rng) {
            fate @ (Fate::LostAfter(_) | Fate::ResetAfter(_)) => fate,
            _ => Fate::Fine,
        };
        let mut link = Link::new(owner, ([198, 51, 100, 7], port).into(), fate);
        link.socket.listener = Some(to);
        link.secure = self.secure_clients.as_ref().map(SecureClients::connect);
        self.links.push(link);
        self.after_delay(Step::Connect(id));
        id
    }

    /// Connects the worker to the backend at `address`.
    ///
    /// # Errors
    /// When the connection cannot even be started.
    pub(super) fn connect(&mut self, address: SocketAddr) -> Result<OwnedFd, Errno> {
        let drawn = self.rule.fate(&mut self.rng);
        let fate = self.decided.get(&address).copied().unwrap_or(drawn);
        if let Fate::Impossible(error) = fate {
            return Err(error);
        }
        let Some(server) = self.servers.get(&address) else {
            return Err(Errno::HOSTUNREACH);
        };
        let id = self.links.len();
        let mut link = Link::new(Rc::clone(server), address, fate);
        let http2 = self.http2_backends.as_ref();
        link.http2 = http2.map(|backends| Box::new(Http2End::new(backends)));
        self.links.push(link);
        let fd = self.descriptor(Descriptor::Link(id));
        self.links[id].socket.open(&fd, self.current);
        if fate != Fate::NoResponse {
            self.after_delay(Step::Connect(id));
        }
        Ok(fd)
    }

    /// Returns a real but otherwise unused descriptor, so that its number is unique.
    pub(super) fn descriptor(&mut self, meaning: Descriptor) -> OwnedFd {
        let fd = match meaning {
            Descriptor::Link(id) if self.is_crowded => net::unopened(id as u32),
            _ => net::spare().expect("a descriptor"),
        };
        let previous = self.descriptors.insert(fd.as_raw_fd(), meaning);
        let was_pipe = |previous| matches!(previous, Descriptor::Pipe(_));
        assert!(previous.is_none_or(was_pipe), "closed behind the driver");
        fd
    }

    /// Returns a new descriptor for a connection, whose operations have ended, in place of `fd`.
    pub(super) fn move_descriptor(&mut self, fd: RawFd) -> OwnedFd {
        let id = self.find_link(fd);
        self.descriptors.insert(fd, Descriptor::Moved);
        let new = self.descriptor(Descriptor::Link(id));
        self.links[id].socket.move_to(&new, self.current);
        new
    }

    /// Sends bytes from the peer.
    pub(super) fn send(&mut self, id: LinkId, bytes: &[u8]) {
        if self.links[id].parent.is_some() {
            return self.send_on_stream(id, bytes, None);
        }
        match &mut self.links[id].secure {
            Some(secure) => secure.write(bytes),
            None => self.links[id].to_worker.flying.extend_from_slice(bytes),
        }
        self.send_records(id);
        self.push(id, End::Worker);
    }

    /// Sends what the peer's end of TLS has to send.
    fn send_records(&mut self, id: LinkId) {
        let link = &mut self.links[id];
        if let Some(secure) = &mut link.secure {
            let (records, is_last) = secure.output();
            link.to_worker.flying.extend(records);
            link.to_worker.finished |= is_last;
            self.push(id, End::Worker);
        }
    }

    /// Ends the stream that `from` sends, after the bytes sent before.
    pub(super) fn finish(&mut self, id: LinkId, from: End) {
        if self.links[id].parent.is_some() {
            return self.send_on_stream(id, b"", Some(false));
        }
        if from == End::Peer
            && let Some(secure) = &mut self.links[id].secure
        {
            secure.finishes = true;
            return self.send_records(id);
        }
        self.links[id].to(from.other()).finished = true;
        self.push(id, from.other());
    }

    /// Removes TLS from the peer's end, so that it sends no close_notify.
    pub(super) fn end_tls(&mut self, id: LinkId) {
        self.links[id].secure = None;
    }

    /// Closes one end. As in Linux that is a reset if bytes arrived that were not read.
    pub(super) fn close(&mut self, id: LinkId, end: End, by_reset: bool) {
        let link = &mut self.links[id];
        match end {
            End::Peer => link.peer_open = false,
            End::Worker => link.socket.is_open = false,
        }
        if link.parent.is_some() {
            return self.send_on_stream(id, b"", Some(by_reset));
        }
        if by_reset || !link.to(end).arrived.is_empty() {
            self.reset(id, end.other())
        } else {
            self.finish(id, end)
        }
    }

    /// Lets the peer read, or stops it.
    pub(super) fn set_reading(&mut self, id: LinkId, reads: bool) {
        self.links[id].peer_reads = reads;
        if reads {
            self.schedule(0, Step::Arrive(id, End::Peer));
        }
    }

    /// Sends a reset to one end; what has not arrived there is lost.
    fn reset(&mut self, id: LinkId, to: End) {
        self.links[id].to(to).is_cut = true;
        self.after_delay(Step::Reset(id, to));
    }

    /// Calls the peer of `id` after this time.
    pub(super) fn timer(&mut self, id: LinkId, micros: u64) {
        self.schedule(micros, Step::Timer(id));
    }

    /// Ends the worker's sleep at this time.
    pub(super) fn interrupt_at(&mut self, micros: u64) {
        let delay = micros.saturating_sub(self.clock.micros());
        self.schedule(delay, Step::Interrupt);
    }

    fn after_delay(&mut self, step: Step) {
        let delay = self.rule.delay(&mut self.rng);
        self.schedule(delay, step);
    }

    pub(super) fn schedule(&mut self, delay: u64, step: Step) {
        self.scheduled += 1;
        let at = self.clock.micros() + delay;
        self.steps.insert((at, self.scheduled), step);
    }

    /// Performs the next step; returns false if there is none until `until`.
    pub(super) fn step(&mut self, until: u64) -> bool {
        let next = self.steps.first_entry();
        let Some(next) = next.filter(|next| next.key().0 <= until) else {
            return false;
        };
        self.clock.advance_to(next.key().0);
        let step = next.remove();
        self.tell(&step);
        let current = self.current;
        match step {
            Step::Arrive(id, to) => self.arrive(id, to),
            Step::Connect(id) => self.establish(id),
            Step::Interrupt => {
                self.is_interrupted = true;
                self.inboxes.iter_mut().for_each(|inbox| inbox.wakes = true);
            }
            Step::Reset(id, to) => self.arrive_reset(id, to),
            Step::Timer(id) => self.notify(id, Notice::Timer),
            Step::Udp(step) => udp::perform(self, step),
        }
        self.current = current;
        true
    }

    /// Sends the next piece on its way, if there is one and the receiver has room.
    pub(super) fn push(&mut self, id: LinkId, to: End) {
        let link = &mut self.links[id];
        if !link.connected || link.is_lost() {
            return;
        }
        let lane = link.to(to);
        if lane.is_cut {
            return;
        }
        let has_bytes = !lane.flying.is_empty() && lane.arrived.len() < WINDOW;
        let has_end = lane.flying.is_empty() && lane.finished && !lane.ended;
        if !lane.moving && (has_bytes || has_end) {
            lane.moving = true;
            self.after_delay(Step::Arrive(id, to));
        }
    }

    fn arrive(&mut self, id: LinkId, to: End) {
        let link = &mut self.links[id];
        let lane = link.to(to);
        lane.moving = false;
        if lane.is_cut {
            return;
        }
        let room = WINDOW.saturating_sub(lane.arrived.len());
        let piece = self.rule.piece(&mut self.rng, lane.flying.len());
        let bytes = front(&mut lane.flying, piece.min(room));
        lane.arrived.extend_from_slice(&bytes);
        if !bytes.is_empty() {
            lane.arrived_micros = self.clock.micros();
        }
        lane.ended |= lane.finished && lane.flying.is_empty();
        link.carried += bytes.len() as u64;
        if matches!(link.fate, Fate::ResetAfter(most) if link.carried >= most) {
            link.fate = Fate::Fine;
            self.reset(id, End::Peer);
            self.reset(id, End::Worker);
        }
        if !self.links[id].is_open(to) {
            if !bytes.is_empty() {
                self.links[id].to(to).arrived.clear();
                self.reset(id, to.other());
            }
            return;
        }
        if to == End::Peer {
            self.deliver(id);
        }
        self.push(id, to);
        self.progress(id);
    }

    /// Gives the peer what has arrived.
    fn deliver(&mut self, id: LinkId) {
        let link = &mut self.links[id];
        if !link.peer_reads {
            return;
        }
        let bytes = std::mem::take(&mut link.to_peer.arrived);
        let ends = link.to_peer.ended && !std::mem::replace(&mut link.peer_saw_end, true);
        link.peer_saw_end = link.to_peer.ended;
        if let Some(secure) = &mut link.secure {
            let notices = secure.input(&bytes, ends);
            self.send_records(id);
            for notice in notices {
                self.notify(id, notice);
            }
            return;
        }
        if !bytes.is_empty() {
            self.notify(id, Notice::Bytes(bytes));
        }
        if ends {
            self.notify(id, Notice::Ended);
        }
    }

    fn arrive_reset(&mut self, id: LinkId, to: End) {
        let link = &mut self.links[id];
        if link.is_lost() {
            return;
        }
        link.to(to.other()).is_cut = true;
        match to {
            End::Worker => {
                link.socket.fail(Errno::CONNRESET);
                self.progress(id);
            }
            End::Peer if link.peer_open => {
                // Data that has already arrived can still be read.
                link.peer_reads = true;
                self.deliver(id);
                self.links[id].peer_open = false;
                self.notify(id, Notice::Reset);
            }
            End::Peer => {}
        }
    }

    /// Completes a handshake, or rejects it.
    fn establish(&mut self, id: LinkId) {
        let link = &mut self.links[id];
        let listener = link.socket.listener;
        // As with SO_REUSEPORT, each connection goes to any one of the workers.
        let turn = id % self.inboxes.len();
        let mut listeners = self.listeners.values_mut();
        let is_its = |it: &&mut Listening| Some(it.address) == listener && it.worker == turn;
        match (listener, listeners.find(is_its)) {
            (Some(_), None) => return self.arrive_reset(id, End::Peer),
            (_, Some(listener)) => listener.backlog.push_back(id),
            (None, _) if matches!(link.fate, Fate::Refused | Fate::RefusedToSend) => {
                link.socket.sends_first |= link.fate == Fate::RefusedToSend;
                link.socket.fail(Errno::CONNREFUSED);
                return self.progress(id);
            }
            (None, _) if link.fate == Fate::Unreachable => {
                link.socket.fail(Errno::HOSTUNREACH);
                return self.progress(id);
            }
            (None, _) => {}
        }
        self.links[id].connected = true;
        self.notify(id, Notice::Connected);
        self.send_records(id);
        self.push(id, End::Peer);
        self.push(id, End::Worker);
        self.accept_waiting();
        self.progress(id);
    }

    pub(super) fn notify(&mut self, id: LinkId, notice: Notice) {
        if self.links[id].http2.is_some() {
            return self.demultiplex(id, notice);
        }
        let owner = Rc::clone(&self.links[id].owner);
        owner.borrow_mut().notice(self, id, notice);
    }
}

impl Link {
    pub(super) fn new(owner: Rc<RefCell<dyn Peer>>, address: SocketAddr, fate: Fate) -> Link {
        Link {
            address,
            connected: false,
            socket: Socket::default(),
            peer_open: true,
            peer_reads: true,
            peer_saw_end: false,
            secure: None,
            http2: None,
            parent: None,
            to_peer: Lane::default(),
            to_worker: Lane::default(),
            owner,
            fate,
            carried: 0,
        }
    }
}

/// Removes the first `count` bytes, or all if there are fewer.
pub(super) fn front(bytes: &mut Vec<u8>, count: usize) -> Vec<u8> {
    let rest = bytes.split_off(count.min(bytes.len()));
    std::mem::replace(bytes, rest)
}
