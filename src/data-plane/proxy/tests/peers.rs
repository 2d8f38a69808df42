//! Clients and backends that follow scripts.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use weir_fixtures::simulated::SeededRng;

use crate::tests::message::{Message, Part, Reader};
use crate::tests::network::{End, LinkId, Network, Notice, Peer};

/// A step of a script.
#[derive(Clone, Debug)]
pub(super) enum Act {
    /// Continues when this many messages are complete, or the other end sends nothing more.
    Await(usize),
    /// Continues when the response with this number switches protocols; otherwise closes the
    /// connection in the end.
    AwaitSwitch(usize),
    Close,
    /// Sends the bytes of the last message back until the other end sends nothing more.
    Echo,
    Finish,
    /// Resumes reading (true) or pauses it (false); a peer reads from the beginning.
    Read(bool),
    Reset,
    /// Resets the connection with all its streams.
    ResetAll,
    Send(Vec<u8>),
    /// Treats all further bytes as one message.
    Tunnel,
    /// Closes the connection, but without the close_notify of TLS.
    Vanish,
    /// Waits for this many microseconds.
    Wait(u64),
}

/// The way the other end stopped sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Finished,
    Reset,
}

/// A connection as one of its peers sees it.
#[derive(Default)]
pub(super) struct Talk {
    pub(super) reader: Reader,
    pub(super) ending: Option<Ending>,
    /// True once the script has closed or reset the connection.
    pub(super) has_left: bool,
    /// When each `Send` began, in microseconds.
    pub(super) sent_at: Vec<u64>,
    acts: VecDeque<Act>,
    is_waiting: bool,
    echoed: usize,
}

impl Talk {
    /// Returns the number of complete messages.
    pub(super) fn whole(&self) -> usize {
        let messages = self.reader.messages.iter();
        messages.filter(|message| message.is_whole).count()
    }

    fn receive(&mut self, notice: Notice, now: u64) {
        match notice {
            Notice::Bytes(bytes) => self.reader.feed(&bytes),
            Notice::Connected => {}
            Notice::Ended => {
                self.reader.end(now);
                self.ending = Some(Ending::Finished);
            }
            Notice::Reset => self.ending = Some(Ending::Reset),
            Notice::Timer => self.is_waiting = false,
        }
    }

    fn echo(&mut self, network: &mut Network, link: LinkId) {
        if let Some(message) = self.reader.messages.last() {
            network.send(link, &message.body[self.echoed..]);
            self.echoed = message.body.len();
        }
    }

    /// Performs the script as far as possible.
    fn act(&mut self, network: &mut Network, link: LinkId) {
        while !self.has_left && !self.is_waiting {
            let Some(act) = self.acts.front() else { return };
            if matches!(act, Act::Await(count) if self.ending.is_none() && self.whole() < *count) {
                return;
            }
            if let Act::AwaitSwitch(number) = *act {
                match self.reader.messages.get(number - 1).map(Message::status) {
                    None if self.ending.is_none() => return,
                    Some(101) => {}
                    _ => self.acts = [Act::Await(0), Act::Await(number), Act::Close].into(),
                }
            }
            if matches!(self.acts.front(), Some(Act::Echo)) {
                self.echo(network, link);
                if self.ending.is_none() {
                    return;
                }
            }
            match self.acts.pop_front() {
                Some(Act::Close) => {
                    self.has_left = true;
                    network.close(link, End::Peer, false);
                }
                Some(Act::Finish) => network.finish(link, End::Peer),
                Some(Act::Read(reads)) => network.set_reading(link, reads),
                Some(Act::Reset) => {
                    self.has_left = true;
                    network.close(link, End::Peer, true);
                }
                Some(Act::ResetAll) => {
                    self.has_left = true;
                    let connection = network.links[link].parent.unwrap_or(link);
                    network.close(connection, End::Peer, true);
                }
                Some(Act::Send(bytes)) => {
                    self.sent_at.push(network.clock.micros());
                    network.send(link, &bytes);
                }
                Some(Act::Tunnel) => {
                    self.reader.tunnel();
                    while self.reader.next(0).is_some() {}
                }
                Some(Act::Vanish) => {
                    self.has_left = true;
                    network.end_tls(link);
                    network.close(link, End::Peer, false);
                }
                Some(Act::Wait(micros)) => {
                    self.is_waiting = true;
                    network.timer(link, micros);
                }
                Some(Act::Await(_) | Act::AwaitSwitch(_) | Act::Echo) | None => {}
            }
        }
    }
}

/// A client with one connection.
#[derive(Default)]
pub(super) struct Client {
    pub(super) talk: Talk,
    link: LinkId,
}

impl Client {
    /// Opens a connection that follows `acts`.
    pub(super) fn open(
        network: &mut Network,
        to: SocketAddr,
        acts: Vec<Act>,
    ) -> Rc<RefCell<Client>> {
        let client = Rc::new(RefCell::new(Client::default()));
        let link = network.open(client.clone(), to);
        let mut opened = client.borrow_mut();
        opened.link = link;
        opened.talk.acts = acts.into();
        drop(opened);
        client
    }

    /// Sets its address, before the worker has accepted it.
    pub(super) fn set_ip(&self, network: &mut Network, ip: IpAddr) {
        network.links[self.link].address.set_ip(ip);
    }

    /// Appends to the script.
    pub(super) fn go_on(&mut self, network: &mut Network, acts: Vec<Act>) {
        self.talk.acts.extend(acts);
        self.talk.act(network, self.link);
    }

    /// Returns how many of its bytes the worker has taken.
    pub(super) fn taken(&self, network: &Network) -> u64 {
        network.links[self.link].socket.taken
    }
}

impl Peer for Client {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        let now = network.clock.micros();
        self.talk.receive(notice, now);
        while self.talk.reader.next(now).is_some() {}
        self.talk.act(network, link);
    }
}

/// Decides how a backend responds to a request, given its number on the connection, from 1.
pub(super) type Responder = Box<dyn FnMut(&mut SeededRng, &Message, usize) -> Vec<Act>>;

/// A backend with any number of connections.
pub(super) struct Backend {
    pub(super) talks: BTreeMap<LinkId, Talk>,
    pub(super) respond: Responder,
    service: Service,
    /// The maximum number of connections that were open at one time, and of those on which it was
    /// responding.
    pub(super) most: [usize; 2],
}

/// The point at which a backend responds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// As soon as the head of a request has arrived.
    Early,
    /// As soon as a connection begins. It carries plain bytes and not HTTP.
    Plain,
    /// Once the request is complete.
    Whole,
}

impl Backend {
    pub(super) fn new(service: Service, respond: Responder) -> Rc<RefCell<Backend>> {
        let talks = BTreeMap::new();
        Rc::new(RefCell::new(Backend {
            talks,
            respond,
            service,
            most: [0; 2],
        }))
    }

    /// Counts its open connections, and those on which it responds.
    fn count(&mut self) {
        let is_open = |talk: &&Talk| !talk.has_left && talk.ending != Some(Ending::Reset);
        let open = self.talks.values().filter(is_open);
        let busy = open.clone().filter(|talk| !talk.acts.is_empty());
        let now = [open.count(), busy.count()];
        self.most = [0, 1].map(|kind| self.most[kind].max(now[kind]));
    }

    /// Returns the requests of all its connections, one connection after the other.
    pub(super) fn requests(&self) -> impl Iterator<Item = &Message> {
        let talks = self.talks.values();
        talks.flat_map(|talk| &talk.reader.messages)
    }
}

impl Peer for Backend {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        let now = network.clock.micros();
        let begins = matches!(notice, Notice::Connected);
        let talk = self.talks.entry(link).or_default();
        talk.receive(notice, now);
        if begins && self.service == Service::Plain {
            talk.reader.tunnel();
            let acts = (self.respond)(&mut network.rng, &Message::default(), 1);
            talk.acts.extend(acts);
        }
        while let Some(part) = talk.reader.next(now) {
            let is_due = match self.service {
                Service::Early => part == Part::Head,
                Service::Plain => false,
                Service::Whole => part == Part::Whole,
            };
            if is_due && let Some(request) = talk.reader.messages.last() {
                let number = talk.reader.messages.len();
                let acts = (self.respond)(&mut network.rng, request, number);
                talk.acts.extend(acts);
            }
        }
        if talk.ending == Some(Ending::Finished) && talk.acts.is_empty() && !talk.has_left {
            talk.acts.push_back(Act::Close);
        }
        talk.act(network, link);
        self.count();
    }
}
