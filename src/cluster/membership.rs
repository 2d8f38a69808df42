//! One node of a cluster. It processes received datagrams, produces the datagrams to send, and
//! tracks which other nodes are present.
//!
//! A received datagram is decrypted, checked for replay, and passed to SWIM or read as a report of
//! its sender. A datagram to be sent is numbered and encrypted. A node whose state changes reports
//! the new state to all others at once, again after 50 ms, and then at doubling intervals up to a
//! second. These reports also show that the node is alive, as SWIM's probes do, and make up for
//! reports that were lost.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng as _;
use weir_base::counted_request::CountedRequest;

use super::crypto::{ClusterKeys, DecryptedDatagram, Nonce, Recipient};
use super::external_results::{self, ResultPage};
use super::member::NodeIdentity;
use super::peers::{Peer, Peers};
use super::quota::QuotaMessage;
use super::rate_message;
use super::shared_checks;
use super::state::{NodePhase, NodeState};
use super::stats_message::StatsMessage;
use super::swim::Swim;
use super::traffic_message::TrafficMessage;
use super::wire::{MalformedValue, WireReader, put_member};
use super::{DATAGRAM_BYTES_MAX, DatagramRejection, Moment, NODES_MAX};

/// Shortest and longest interval between two reports of the same state.
const TELL_FIRST: Duration = Duration::from_millis(50);
const TELL_LAST: Duration = Duration::from_secs(1);

/// Interval between `Hello` messages to the seed addresses: while no other node is known, and
/// afterwards.
const ASK_ALONE: Duration = Duration::from_secs(1);
const ASK_LATER: Duration = Duration::from_secs(5);

/// Maximum number of received messages of one kind that wait to be polled.
const HEARD_MAX: usize = 256;

/// Maximum size in bytes of a message with heartbeats of backends, without the rest of the
/// datagram.
pub const RELAYED_BYTES_MAX: usize = 1200;

/// Maximum number of seed addresses.
const SEEDS_MAX: usize = 2 * NODES_MAX;

/// Generations of nodes and counts of agents' answers only rise, and the highest one counts. Other
/// nodes may send numbers up to the present time, in microseconds since 1970, plus this much,
/// because clocks may be wrong. This limit rises, so a forged number can always be exceeded.
const AHEAD_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Initial values of a node.
pub struct NodeSettings {
    pub me: NodeIdentity,
    pub keys: ClusterKeys,
    /// The first bytes of the node's nonces; no other process may have the same.
    pub nonce: [u8; 16],
    /// Seed of the node's random choices.
    pub seed: [u8; 32],
}

/// The kind of a datagram, with its number on the wire.
#[derive(Clone, Copy, PartialEq)]
enum DatagramKind {
    /// A message about the results of health checks.
    Findings = 6,
    /// Asks the node at an address to identify itself.
    Hello = 0,
    /// A message about quotas, which limit the requests of all nodes together.
    Slots = 1,
    /// The state of the sender.
    State = 2,
    /// Informs the receiver that the sender knows a later generation of the receiver.
    Stale = 3,
    Swim = 4,
    /// Answers a `Hello`.
    Welcome = 5,
    /// The sender's measurements.
    Figures = 7,
    /// Heartbeats of backends that the sender has received.
    Heartbeats = 8,
    /// The sender's requests in the last minute.
    Traffic = 9,
    /// Requests that small rate limits have admitted.
    Rates = 10,
    /// Results of external health checks.
    ExternalResults = 11,
}

/// One node of a cluster.
pub struct Membership {
    me: NodeIdentity,
    /// The generation this process began with. Datagrams for an earlier generation are for a
    /// process that has ended.
    first_generation: u64,
    keys: ClusterKeys,
    nonce: [u8; 16],
    /// Number of the last datagram.
    number: u64,
    swim: Swim,
    peers: Peers,
    seeds: Vec<SocketAddr>,
    ask_at: Moment,
    state: NodeState,
    tell_at: Moment,
    tell_pause: Duration,
    output: VecDeque<(SocketAddr, Vec<u8>)>,
    /// Received quota messages.
    quota_messages: VecDeque<(NodeIdentity, QuotaMessage)>,
    /// Received messages about the results of health checks.
    findings: VecDeque<(NodeIdentity, shared_checks::FindingsMessage)>,
    /// Received measurements.
    measured: VecDeque<(NodeIdentity, StatsMessage)>,
    /// Received reports of requests.
    traffic: VecDeque<(NodeIdentity, TrafficMessage)>,
    /// Received heartbeats of backends, as text.
    heartbeats: VecDeque<Vec<u8>>,
    counted_requests: VecDeque<Vec<CountedRequest>>,
    external_results: VecDeque<ResultPage>,
}

impl Membership {
    /// Creates a node that knows no others.
    #[must_use]
    pub fn new(setting: NodeSettings, now: Moment) -> Membership {
        let NodeSettings {
            me,
            keys,
            nonce,
            seed,
        } = setting;
        Membership {
            first_generation: me.generation,
            swim: Swim::new(me.clone(), Xoshiro256PlusPlus::from_seed(seed)),
            me,
            keys,
            nonce,
            number: 0,
            peers: Peers::default(),
            seeds: Vec::new(),
            ask_at: now,
            state: NodeState::default(),
            tell_at: now + TELL_LAST,
            tell_pause: TELL_LAST,
            output: VecDeque::new(),
            quota_messages: VecDeque::new(),
            findings: VecDeque::new(),
            measured: VecDeque::new(),
            traffic: VecDeque::new(),
            heartbeats: VecDeque::new(),
            counted_requests: VecDeque::new(),
            external_results: VecDeque::new(),
        }
    }

    /// Returns this node, in its current generation.
    #[must_use]
    pub fn me(&self) -> &NodeIdentity {
        &self.me
    }

    /// Returns the state this node reports.
    #[must_use]
    pub fn state(&self) -> &NodeState {
        &self.state
    }

    /// Returns the other nodes, sorted by name.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter()
    }

    /// Sets the addresses at which other nodes may be found.
    pub fn change_seeds(&mut self, mut seeds: Vec<SocketAddr>, now: Moment) {
        seeds.truncate(SEEDS_MAX);
        if self.seeds != seeds {
            self.seeds = seeds;
            self.ask_at = now;
        }
    }

    /// Sets the state that this node reports. An important change is sent at once.
    pub fn set_state(&mut self, state: NodeState, now: Moment) {
        let news = state.is_news(&self.state);
        let findings = self.state.findings;
        self.state = NodeState { findings, ..state };
        if news {
            self.tell_pause = TELL_FIRST;
            self.send_state(now);
        }
    }

    /// Sets the version of this node's health check results. Every report contains it, so that
    /// other nodes can request the results that they lack.
    pub fn found(&mut self, version: u64) {
        self.state.findings = version;
    }

    /// Announces that this node leaves.
    pub fn leave(&mut self, now: Moment) {
        let state = NodeState {
            phase: NodePhase::Left,
            ..self.state.clone()
        };
        self.set_state(state, now);
        self.swim.leave(now);
        self.follow_swim(now);
    }

    /// Processes a datagram.
    ///
    /// # Errors
    /// Returns why the datagram is rejected.
    pub fn handle(&mut self, datagram: &[u8], now: Moment) -> Result<(), DatagramRejection> {
        let opened = self.keys.open(datagram, &self.me.name);
        self.handle_opened(&opened.ok_or(DatagramRejection::Foreign)?, now)
    }

    /// Processes the decrypted content of a datagram.
    pub(super) fn handle_opened(
        &mut self,
        opened: &DecryptedDatagram,
        now: Moment,
    ) -> Result<(), DatagramRejection> {
        let mut from = WireReader(&opened.plain);
        let sender = from.member()?;
        let number = from.u64()?;
        let kind = DatagramKind::read(&mut from)?;
        if sender.generation > self.highest_number(now) {
            return Err(DatagramRejection::Malformed);
        }
        if sender.name == self.me.name {
            if sender.address == self.me.address {
                // This node's own `Hello` has come back, because its address is among the seeds.
                return Ok(());
            }
            // The `Hello` is answered, so that the other node notices the conflict as well.
            if kind == DatagramKind::Hello {
                self.send(&sender, DatagramKind::Welcome, &[]);
            }
            return Err(DatagramRejection::Namesake);
        }
        match opened.generation {
            None if kind == DatagramKind::Hello => {
                from.end()?;
                self.answer_hello(&sender, now);
                return Ok(());
            }
            Some(_) if kind == DatagramKind::Hello => return Err(DatagramRejection::Malformed),
            None => return Err(DatagramRejection::Malformed),
            Some(generation) if generation < self.first_generation => {
                // The sender may not know yet that this node has restarted, or the datagram is a
                // replay.
                if !self.peers.is_there(&sender) {
                    self.send_hello(sender.address);
                }
                return Err(DatagramRejection::Stale);
            }
            Some(_) => {}
        }
        if let Err(rejection) = self.peers.admit(&sender, number, now) {
            if rejection == DatagramRejection::Stale {
                self.answer_stale(&sender, now);
            }
            return Err(rejection);
        }
        let result = self.handle_kind(kind, &sender, number, from, now);
        if matches!(
            kind,
            DatagramKind::Stale | DatagramKind::Swim | DatagramKind::Welcome
        ) {
            self.follow_swim(now);
        }
        result
    }

    /// Returns the highest generation, and the highest count of an agent's answer, that is accepted
    /// from other nodes.
    pub(super) fn highest_number(&self, now: Moment) -> u64 {
        let micros = u64::try_from((now + AHEAD_MAX).as_micros()).unwrap_or(u64::MAX);
        self.first_generation.saturating_add(micros)
    }

    fn handle_kind(
        &mut self,
        kind: DatagramKind,
        sender: &NodeIdentity,
        number: u64,
        mut from: WireReader<'_>,
        now: Moment,
    ) -> Result<(), DatagramRejection> {
        let highest = self.highest_number(now);
        match kind {
            DatagramKind::Figures => {
                let figures = StatsMessage::read(&mut from)?;
                keep(&mut self.measured, (sender.clone(), figures));
            }
            DatagramKind::Heartbeats => keep(&mut self.heartbeats, from.0.to_vec()),
            DatagramKind::Rates => keep(&mut self.counted_requests, rate_message::read(&mut from)?),
            DatagramKind::ExternalResults => {
                let page = external_results::read(&mut from, highest)?;
                keep(&mut self.external_results, page);
            }
            DatagramKind::Hello => return Err(DatagramRejection::Malformed),
            DatagramKind::Welcome => {
                from.end()?;
                if !self.peers.is_there(sender) {
                    self.swim.announce(sender.clone(), now);
                }
            }
            DatagramKind::Stale => {
                let known = from.u64()?;
                from.end()?;
                if known > self.me.generation && known <= highest {
                    let me = self.me.after(known);
                    self.swim.become_member(me.clone(), now);
                    self.me = me;
                    self.ask_at = now;
                }
            }
            DatagramKind::Slots => {
                let words = QuotaMessage::read(&mut from)?;
                keep(&mut self.quota_messages, (sender.clone(), words));
            }
            DatagramKind::Findings => {
                let words = shared_checks::FindingsMessage::read(&mut from, highest)?;
                keep(&mut self.findings, (sender.clone(), words));
            }
            DatagramKind::State => {
                let state = NodeState::read(&mut from)?;
                from.end()?;
                self.peers.heard_state(sender, number, state, now);
            }
            DatagramKind::Swim => self.swim.handle(from.0, highest, now)?,
            DatagramKind::Traffic => {
                let traffic = TrafficMessage::read(&mut from)?;
                self.peers.heard_traffic(sender);
                keep(&mut self.traffic, (sender.clone(), traffic));
            }
        }
        Ok(())
    }

    /// Returns when [`Membership::handle_deadline`] must be called next.
    #[must_use]
    pub fn next_deadline(&self) -> Moment {
        let own = self.ask_at.min(self.tell_at);
        self.swim.next_deadline().map_or(own, |swim| swim.min(own))
    }

    /// Performs all actions whose time has come.
    pub fn handle_deadline(&mut self, now: Moment) {
        self.swim.handle_deadline(now);
        self.follow_swim(now);
        if self.ask_at <= now {
            self.ask(now);
        }
        if self.tell_at <= now {
            self.send_state(now);
        }
    }

    /// Returns the next datagram to send, with its destination.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.output.pop_front()
    }

    /// Returns the next received quota message, with its sender.
    pub fn poll_quota_messages(&mut self) -> Option<(NodeIdentity, QuotaMessage)> {
        self.quota_messages.pop_front()
    }

    /// Returns the next received message about health check results, with its sender.
    pub fn poll_findings(&mut self) -> Option<(NodeIdentity, shared_checks::FindingsMessage)> {
        self.findings.pop_front()
    }

    /// Returns the next measurements of another node, with their sender.
    pub fn poll_stats(&mut self) -> Option<(NodeIdentity, StatsMessage)> {
        self.measured.pop_front()
    }

    /// Returns the next report of another node about its requests.
    pub fn poll_traffic(&mut self) -> Option<(NodeIdentity, TrafficMessage)> {
        self.traffic.pop_front()
    }

    /// Returns the next heartbeats that another node has received from backends.
    pub fn poll_heartbeats(&mut self) -> Option<Vec<u8>> {
        self.heartbeats.pop_front()
    }

    /// Returns the next requests that rate limits have admitted on another node.
    pub fn poll_counted_requests(&mut self) -> Option<Vec<CountedRequest>> {
        self.counted_requests.pop_front()
    }

    /// Returns the next results of external health checks from another node.
    pub fn poll_external_results(&mut self) -> Option<ResultPage> {
        self.external_results.pop_front()
    }

    /// Sends requests that rate limits have admitted to all present nodes.
    pub fn say_counted_requests(&mut self, requests: &[CountedRequest]) {
        self.say(None, DatagramKind::Rates, &rate_message::bytes_of(requests));
    }

    /// Sends results of external health checks to all present nodes.
    pub fn say_external_results(&mut self, page: &ResultPage) {
        let body = external_results::bytes_of(page);
        self.say(None, DatagramKind::ExternalResults, &body);
    }

    /// Sends heartbeats of backends to all present nodes; at most [`RELAYED_BYTES_MAX`] at a time.
    pub fn say_heartbeats(&mut self, text: &[u8]) {
        self.say(None, DatagramKind::Heartbeats, text);
    }

    /// Sends this node's measurements to all present nodes.
    pub fn say_figures(&mut self, figures: &StatsMessage) {
        let mut body = Vec::new();
        figures.put(&mut body);
        self.say(None, DatagramKind::Figures, &body);
    }

    /// Sends this node's requests of the last minute to all present nodes.
    pub fn say_traffic(&mut self, traffic: &TrafficMessage) {
        let mut body = Vec::new();
        traffic.put(&mut body);
        for member in self.peers.traffic_receivers() {
            self.send(&member, DatagramKind::Traffic, &body);
        }
    }

    /// Sends a quota message to a node, if it is present.
    pub fn say_slots(&mut self, to: &str, words: &[u8]) {
        self.say(Some(to), DatagramKind::Slots, words);
    }

    /// Sends a message about health check results to one present node, or to all of them.
    pub fn say_findings(&mut self, to: Option<&str>, words: &[u8]) {
        self.say(to, DatagramKind::Findings, words);
    }

    fn say(&mut self, to: Option<&str>, kind: DatagramKind, words: &[u8]) {
        let there = self
            .peers
            .there()
            .filter(|peer| to.is_none_or(|to| *peer.member.name == *to));
        let members: Vec<NodeIdentity> = there.map(|peer| peer.member.clone()).collect();
        for member in members {
            self.send(&member, kind, words);
        }
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        self.peers.check();
        assert!(self.peers().all(|peer| peer.member.name != self.me.name));
        assert!(self.seeds.len() <= SEEDS_MAX);
    }

    fn ask(&mut self, now: Moment) {
        let known: Vec<SocketAddr> = self.peers.there().map(|peer| peer.member.address).collect();
        let pause = if known.is_empty() {
            ASK_ALONE
        } else {
            ASK_LATER
        };
        self.ask_at = now + pause;
        for seed in self.seeds.clone() {
            if seed != self.me.address && !known.contains(&seed) {
                self.send_hello(seed);
            }
        }
    }

    fn send_state(&mut self, now: Moment) {
        self.tell_at = now + self.tell_pause;
        self.tell_pause = (self.tell_pause * 2).min(TELL_LAST);
        let to: Vec<NodeIdentity> = self
            .peers
            .there()
            .map(|peer| peer.member.clone())
            .take(NODES_MAX)
            .collect();
        let mut body = Vec::new();
        self.state.put(&mut body);
        for member in to {
            self.send(&member, DatagramKind::State, &body);
        }
    }

    /// Answers a `Hello`, which may be a replay. So its sender becomes a peer only later, when it
    /// sends a datagram that is addressed to this node.
    fn answer_hello(&mut self, sender: &NodeIdentity, now: Moment) {
        if self.peers.has_later_life(sender) {
            self.answer_stale(sender, now)
        } else {
            self.send(sender, DatagramKind::Welcome, &[])
        }
    }

    fn answer_stale(&mut self, sender: &NodeIdentity, now: Moment) {
        if let Some(generation) = self.peers.later_life(&sender.name, now) {
            self.send(sender, DatagramKind::Stale, &generation.to_be_bytes());
        }
    }

    /// Sends SWIM's messages, and schedules a report if a node has joined.
    fn follow_swim(&mut self, now: Moment) {
        if let Some(me) = self.swim.take_rejoined() {
            self.me = me;
        }
        while let Some((to, message)) = self.swim.poll_message() {
            self.send(&to, DatagramKind::Swim, &message);
        }
        if self.peers.adopt_swim(self.swim.known(), now) {
            self.tell_pause = TELL_FIRST;
            self.tell_at = self.tell_at.min(now);
        }
    }

    fn send(&mut self, to: &NodeIdentity, kind: DatagramKind, body: &[u8]) {
        let recipient = Recipient::Node(&to.name, to.generation);
        self.send_to(to.address, recipient, kind, body);
    }

    fn send_hello(&mut self, to: SocketAddr) {
        self.send_to(to, Recipient::Any, DatagramKind::Hello, &[]);
    }

    fn send_to(
        &mut self,
        to: SocketAddr,
        recipient: Recipient<'_>,
        kind: DatagramKind,
        body: &[u8],
    ) {
        self.number += 1;
        let mut nonce = Nonce::default();
        nonce[..16].copy_from_slice(&self.nonce);
        nonce[16..].copy_from_slice(&self.number.to_be_bytes());
        let mut plain = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        put_member(&self.me, &mut plain);
        plain.extend_from_slice(&self.number.to_be_bytes());
        plain.push(kind as u8);
        plain.extend_from_slice(body);
        let datagram = self.keys.seal(&nonce, recipient, plain);
        debug_assert!(datagram.len() <= DATAGRAM_BYTES_MAX);
        self.output.push_back((to, datagram));
    }
}

/// Queues a received message. A full queue drops its oldest message, because senders repeat
/// messages that were lost.
fn keep<T>(heard: &mut VecDeque<T>, words: T) {
    if heard.len() == HEARD_MAX {
        heard.pop_front();
    }
    heard.push_back(words);
}

impl DatagramKind {
    fn read(from: &mut WireReader<'_>) -> Result<DatagramKind, MalformedValue> {
        let kinds = [
            DatagramKind::Findings,
            DatagramKind::Hello,
            DatagramKind::Slots,
            DatagramKind::State,
            DatagramKind::Stale,
            DatagramKind::Swim,
            DatagramKind::Welcome,
            DatagramKind::Figures,
            DatagramKind::Heartbeats,
            DatagramKind::Traffic,
            DatagramKind::Rates,
            DatagramKind::ExternalResults,
        ];
        let kind = from.u8()?;
        let found = kinds.into_iter().find(|found| *found as u8 == kind);
        found.ok_or(MalformedValue)
    }
}
