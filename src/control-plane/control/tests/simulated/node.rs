//! One node of a simulated cluster: the decision logic of weir, without any I/O.
//!
//! It has membership and node states (`cluster::membership`), limits over all nodes
//! (`cluster::quota`), shared checks (`cluster::shared_checks`), the view of the store, and one
//! process or several. All of them run on this node's own clock.

use std::sync::Arc;
use std::time::Duration;

use weir_base::epoch::Epoch;
use weir_cluster::facts::Topic;
use weir_cluster::quota::{Limit, LimitedSlots, OtherNodes, Quotas};
use weir_cluster::shared_checks::{Finding, SharedChecks, Subject};
use weir_cluster::{
    ClusterKeys, Membership, Moment, NodeIdentity, NodePhase, NodeSettings, NodeState, PeerMessage,
};
use weir_document::Section;
use weir_fixtures::simulated::SeededRng;
use weir_state::LifecyclePhase;
use weir_store::simulated::{Known, Read};
use weir_store::{Registered, RegisteredNodes, Revision};

use super::process::{Process, WORKERS};
use crate::changes::request::Snapshot;
use crate::cluster::ClusterView;

#[path = "../../../cluster/quota/tests/counted.rs"]
mod counted;

use counted::SimulatedSlots;

/// The backend that has a request limit for all nodes together.
pub(super) const KEY: u64 = 7;

/// Number of checked backends, and of nodes that check each.
pub(super) const CHECKED: u64 = 6;
pub(super) const SEATS: usize = 2;

/// A node, from its start to its end.
pub(super) struct Node {
    pub(super) circle: Membership,
    pub(super) quotas: Quotas,
    pub(super) backend: SimulatedSlots,
    /// The other nodes that are registered in the store, and when this node last read them.
    pub(super) registered: (Vec<Registered>, Option<Moment>),
    pub(super) start: Start,
    pub(super) observers: SharedChecks,
    pub(super) known: Known,
    /// The process that gets the new connections, after those from before its upgrades.
    processes: Vec<Process>,
    /// The process that is taking over.
    next: Option<Process>,
}

/// The steps of a start. A node that cannot reach the store begins with `Done`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Registering,
    /// Reads the store for the last time before it serves.
    Reading,
    Done,
}

/// Parameters for the start of a node.
pub(super) struct Birth<'b> {
    pub(super) name: Arc<str>,
    pub(super) generation: u64,
    pub(super) address: std::net::SocketAddr,
    pub(super) seeds: Vec<std::net::SocketAddr>,
    pub(super) max: u32,
    pub(super) settings: &'b Section,
    /// Content of the store as saved on the node's disk.
    pub(super) known: Known,
}

/// Returns the key of a backend's agent.
pub(super) const fn agent_of(backend: u64) -> u64 {
    backend + CHECKED
}

/// Returns the reply of an agent whose backend is up or down.
pub(super) const fn agent_says(up: bool) -> &'static str {
    if up { "ready" } else { "drain" }
}

impl Node {
    pub(super) fn new(birth: Birth<'_>, chance: &mut SeededRng) -> Node {
        let keys = ClusterKeys::parse(&"0f".repeat(32), "test").unwrap();
        let setting = NodeSettings {
            me: NodeIdentity {
                name: Arc::clone(&birth.name),
                generation: birth.generation,
                address: birth.address,
            },
            keys,
            nonce: chance.bytes(),
            seed: chance.bytes(),
        };
        let mut circle = Membership::new(setting, Moment::ZERO);
        circle.change_seeds(birth.seeds, Moment::ZERO);
        let mut backend = SimulatedSlots::default();
        let mut quotas = Quotas::default();
        let limit = Limit {
            max: birth.max,
            waits: true,
        };
        quotas.adopt(&[(KEY, limit)].into_iter().collect(), &mut backend);
        let mut observers = SharedChecks::new(Arc::clone(&birth.name), SEATS);
        let checked = (0..CHECKED).map(|key| (key, Subject::Backend(Duration::from_secs(2))));
        let asked = (0..CHECKED).map(|key| (agent_of(key), Subject::Agent));
        let subjects = checked.chain(asked);
        let subjects = subjects.map(|(key, subject)| (key, Some(subject)));
        observers.adopt(&subjects.collect(), Moment::ZERO);
        Node {
            circle,
            quotas,
            backend,
            registered: (Vec::new(), None),
            start: Start::Registering,
            observers,
            known: birth.known,
            processes: vec![Process::new(birth.settings)],
            next: None,
        }
    }

    /// Starts a process that is to take over, unless one is starting or this node does not serve.
    pub(super) fn begin_upgrade(&mut self) -> bool {
        let current = self.processes.last_mut().unwrap();
        let can_begin = self.next.is_none() && current.served() > Epoch(0);
        if can_begin {
            self.next = Some(current.successor(self.known.content()));
        }
        can_begin
    }

    /// Whether every worker of the new process serves.
    pub(super) fn can_take_over(&self) -> bool {
        let next = self.next.as_ref();
        next.is_some_and(|next| next.served() > Epoch(0))
    }

    /// Continues as the new process of this node. The processes before it keep their connections.
    pub(super) fn take_over(&mut self, before: Node) {
        self.start = Start::Done;
        self.known = before.known;
        self.backend = before.backend;
        self.quotas
            .take_over(&before.quotas.slots(), &mut self.backend);
        self.processes = before.processes;
        self.processes.extend(before.next);
    }

    /// Publishes the known content. A process that hands over does not.
    pub(super) fn serve(&mut self) {
        if let (Start::Done, None, [.., current]) = (self.start, &self.next, &mut *self.processes) {
            current.serve(self.known.content());
        }
    }

    /// Lets a worker of each process have its turn, and the processes exchange their messages.
    pub(super) fn processes_turn(&mut self, worker: usize, chance: &mut SeededRng) {
        if worker < WORKERS {
            for process in self.processes.iter_mut().chain(&mut self.next) {
                process.worker_turns(worker, chance);
            }
        }
        for at in 1..self.processes.len() {
            if let [.., before, process] = &mut self.processes[..=at] {
                process.lead(before, chance);
            }
        }
        if let [_, second, ..] = &mut *self.processes
            && chance.below(200) == 0
        {
            second.is_alone();
            self.processes.remove(0);
        }
    }

    /// Returns the state that the node reports at this time on its wall clock.
    pub(super) fn state(&mut self, unix: Duration) -> NodeState {
        let process = self.processes.last_mut().unwrap();
        let (progress, current) = (process.progress(), process.current());
        NodeState {
            phase: if progress.phase == LifecyclePhase::Serving {
                NodePhase::Serving
            } else {
                NodePhase::Starting
            },
            epoch: current.epoch,
            hash: current.content_hash(),
            workers: progress.adopted_epochs(),
            unix_millis: unix.as_millis() as u64,
            ..NodeState::default()
        }
    }

    /// Whether this node considers a revision served by all of its connections.
    pub(super) fn has_adopted(&mut self, revision: u64) -> bool {
        let process = self.processes.last_mut().unwrap();
        process
            .progress()
            .is_adopted(Epoch::from_revision(revision))
    }

    /// Returns the oldest epoch by which a connection is actually served.
    pub(super) fn served(&self) -> Epoch {
        let served = self.processes.iter().map(Process::served);
        served.min().unwrap_or_default()
    }

    /// Returns the revision that each worker of each process actually serves.
    pub(super) fn served_revisions(&self) -> impl Iterator<Item = u64> {
        self.processes.iter().flat_map(Process::served_revisions)
    }

    /// Returns the configurations that the processes serve.
    pub(super) fn serves(&self) -> impl Iterator<Item = &Snapshot> {
        self.processes.iter().map(Process::current)
    }

    /// Returns the cluster as this node sees it.
    pub(super) fn roll(&self) -> ClusterView {
        ClusterView {
            me: self.circle.me().clone(),
            state: self.circle.state().clone(),
            peers: self.circle.peers().cloned().collect(),
            registered: Some(RegisteredNodes {
                nodes: self.registered.0.clone(),
                read_at: None,
            }),
        }
    }

    /// Applies content read from the store; returns false if it is rejected.
    pub(super) fn hear_of_store(&mut self, read: &Read) -> bool {
        let before = self.known.content().revision;
        let taken = self.known.take(read);
        let after = self.known.content().revision;
        assert!(after >= before, "the known revision never falls");
        assert_eq!(taken == Ok(true), after > before);
        taken.is_ok()
    }

    /// Updates the quota, starts at most `wanted` requests, which end at the times in `ends`, and
    /// queues the messages to other nodes.
    pub(super) fn share(&mut self, wanted: u64, ends: &[Duration], now: Moment) {
        let Node {
            circle,
            quotas,
            backend,
            registered: (registered, read_at),
            ..
        } = self;
        let there = circle.peers().filter(|peer| peer.standing.is_there());
        let current: Vec<&NodeIdentity> = there.map(|peer| &peer.member).collect();
        let registered = registered.iter().map(|other| Arc::clone(&other.node));
        let others = OtherNodes {
            active: &current,
            registered: &registered.collect::<Vec<_>>(),
            read_at: *read_at,
        };
        quotas.look_around(circle.me(), others, now);
        quotas.step(now, backend);
        quotas.check();
        backend.waiting = 0;
        for end in ends.iter().take(wanted as usize) {
            backend.begin(*end);
        }
        while let Some((to, bytes)) = quotas.poll_output() {
            circle.say_slots(&to, &bytes);
        }
    }

    /// Checks the backends and polls the agents that are assigned to this node.
    pub(super) fn check_backends(&mut self, up: &[bool], now: Moment) {
        for (key, up) in (0..).zip(up) {
            if self.checks(key) {
                let found = if *up {
                    Finding::Up
                } else {
                    Finding::Down("refused".into())
                };
                self.observers.found(key, found, now);
            }
            if self.checks(agent_of(key)) {
                let before = self.thinks(agent_of(key));
                let before = before.word().map(Arc::clone).unwrap_or_default();
                let said = [Some(agent_says(*up).to_owned()), None, None, None];
                let word = Arc::new(before.after(&before, &said));
                self.observers
                    .found(agent_of(key), Finding::Said(word), now);
            }
        }
    }

    /// Chooses the nodes that check each backend, and queues the findings for the other nodes.
    pub(super) fn share_findings(&mut self, now: Moment) {
        let there = self.circle.active(Topic::Findings);
        let serves = self.circle.state().phase == NodePhase::Serving;
        self.observers.look_around(&there, serves, now);
        self.observers.step(now);
        self.circle.say_facts(&mut self.observers.findings);
        self.observers.check();
    }

    /// Reports whether this node checks a backend, or polls an agent.
    pub(super) fn checks(&self, key: u64) -> bool {
        self.observers.case(key).is_some_and(|case| case.mine)
    }

    /// Returns the combined finding of the nodes that check a backend, or the effective state of an
    /// agent.
    pub(super) fn thinks(&self, key: u64) -> Finding {
        let case = self.observers.case(key);
        case.map(|case| case.verdict).unwrap_or_default()
    }

    /// Handles a datagram.
    pub(super) fn hear(&mut self, datagram: &[u8], now: Moment) {
        // Stale and repeated datagrams are rejected, as they must be.
        let _ = self.circle.handle(datagram, now);
        self.circle.check();
        while let Some((from, message)) = self.circle.poll_message() {
            match message {
                PeerMessage::Findings(message) => self.observers.handle(&from, message, now),
                PeerMessage::Quota(message) => {
                    self.quotas.handle(&from, message, now, &mut self.backend);
                    self.quotas.step(now, &mut self.backend);
                }
                _ => {}
            }
        }
        while let Some((to, bytes)) = self.quotas.poll_output() {
            self.circle.say_slots(&to, &bytes);
        }
    }

    /// Returns the revision on which the node's next change is based.
    pub(super) fn revision(&self) -> Revision {
        self.known.content().revision
    }
}
