//! Conditions that the simulation checks: some at every moment, others after a while without
//! faults.

use std::time::Duration;

use weir_base::epoch::Epoch;
use weir_cluster::PeerStatus;
use weir_cluster::quota::LimitedSlots as _;
use weir_cluster::shared_checks::Finding;
use weir_document::Document;
use weir_store::Revision;

use super::super::node::{KEY, Node, SEATS, agent_of, agent_says};
use super::{BACKEND, CALM, LONGEST_MS, World};

/// Time after which the maximum holds again, once no node is missing any more.
const EXCESS_ENDS_WITHIN: Duration = Duration::from_millis(LONGEST_MS + 2000);

impl World {
    /// Checks a node that waits until all nodes serve a revision. Once it considers the wait over,
    /// every registered node that serves must do so by this revision on every worker, whether this
    /// node has heard from it or not.
    pub(super) fn wait_for_all(&mut self, node: usize) {
        let waiting = std::mem::take(&mut self.waiting);
        let (mine, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|it| it.node == node);
        self.waiting = others;
        for wait in mine {
            let Some(life) = &mut self.places[node].life else {
                continue;
            };
            let roll = life.roll();
            let is_current = life.registered.1.is_some_and(|at| at >= wait.since);
            let own = life.has_adopted(wait.revision);
            if !own || !is_current || !roll.missing(wait.revision, wait.hash).is_empty() {
                self.waiting.push(wait);
                continue;
            }
            self.tally.waited += 1;
            let later = self.contents.range(wait.revision..).map(|(_, hash)| *hash);
            let hashes: Vec<u64> = later.chain([wait.hash]).collect();
            for (name, place) in self.names.iter().zip(&self.places) {
                let served = place
                    .life
                    .as_ref()
                    .map_or(0, |life| life.served().revision());
                // An old process is not sent a revision whose content it has already.
                let mut of_workers = place.life.iter().flat_map(Node::served_revisions);
                let is_served = of_workers.all(|revision| {
                    let content = self.contents.get(&revision);
                    revision >= wait.revision || content.is_some_and(|it| hashes.contains(it))
                });
                // No node may know of one that has been cut off from the store for long, or since
                // before it left and started again.
                let is_registered = self.now < place.registered_until && !place.has_left;
                // A node whose copy could not be written may begin with an older one.
                let has_gone_back = served < place.served;
                assert!(
                    served == 0 || is_served || !is_registered || has_gone_back,
                    "{name} serves {served}, not {}",
                    wait.revision
                );
            }
        }
        // A node that has stopped no longer waits.
        let dead = |at: usize| self.places[at].life.is_none();
        self.waiting.retain(|wait| !dead(wait.node));
    }

    /// Checks the conditions that hold at every moment.
    pub(super) fn check(&mut self) {
        let lives = self.places.iter().filter_map(|place| place.life.as_ref());
        let under_way: u32 = lives.clone().map(|node| node.backend.taken(KEY)).sum();
        let slots: u32 = lives.clone().map(|node| node.backend.limit).sum();
        let is_missing_some = lives.clone().any(|node| node.quotas.is_missing_nodes())
            || self.places.iter().any(|place| place.away);
        let exceeds = slots > self.max;
        if is_missing_some || exceeds && self.now < self.excess_until {
            self.excess_until = self.now + EXCESS_ENDS_WITHIN;
        }
        assert!(
            self.now < self.excess_until || !exceeds && under_way <= self.max,
            "{under_way} requests in flight and {slots} slots, but the maximum is {} (at {:?})",
            self.max,
            self.now
        );
        for snapshot in lives
            .flat_map(Node::serves)
            .filter(|snapshot| snapshot.epoch > Epoch(0))
        {
            let (revision, hash) = (snapshot.epoch.revision(), snapshot.content_hash());
            let known = *self.contents.entry(revision).or_insert(hash);
            assert_eq!(known, hash, "two contents of revision {revision}");
        }
    }

    /// Ends all faults, waits, and checks the final state.
    pub(in super::super) fn settle(&mut self) {
        self.network.heal();
        self.network.weather = CALM;
        for node in 0..self.places.len() {
            let place = &mut self.places[node];
            (place.away, place.demand) = (false, 0);
            if place.life.is_none() {
                place.generation += 10;
                self.start(node);
            }
        }
        self.run(Duration::from_secs(180));
        let newest = self.quorum.newest().revision;
        for (node, place) in self.places.iter().enumerate() {
            let life = place.life.as_ref().unwrap();
            assert_eq!(life.served().revision(), newest.0, "node {node}");
            let roll = life.roll();
            let peers = roll.peers.iter();
            let alive = peers.filter(|peer| peer.standing == PeerStatus::Alive);
            assert_eq!(alive.count(), self.names.len() - 1, "node {node} sees all");
            let others = self
                .places
                .iter()
                .filter(|other| other.ahead != place.ahead);
            let found = roll.other_clocks(self.clock(node), self.wall_clock(node));
            assert_eq!(
                found.len(),
                others.count(),
                "node {node} finds wrong clocks"
            );
        }
        let lives = self.places.iter().filter_map(|place| place.life.as_ref());
        let limits: u32 = lives.map(|node| node.backend.limit).sum();
        assert_eq!(limits, self.max, "no slot is lost");
        self.all_is_checked();
        self.all_acknowledged_is_there(newest);
    }

    /// Checks that each backend is checked by the configured number of nodes, and that all nodes
    /// know its true state.
    fn all_is_checked(&self) {
        let lives = self.places.iter().filter_map(|place| place.life.as_ref());
        let lives: Vec<&Node> = lives.collect();
        for (key, up) in (0..).zip(&self.up) {
            let checking = lives.iter().filter(|node| node.checks(key)).count();
            assert_eq!(checking, SEATS.min(lives.len()), "backend {key}");
            let asking = lives.iter().filter(|node| node.checks(agent_of(key)));
            assert_eq!(asking.count(), SEATS.min(lives.len()), "agent of {key}");
            for node in &lives {
                let right = match node.thinks(key) {
                    Finding::Up => *up,
                    Finding::Down(_) => !*up,
                    Finding::Said(_) | Finding::Unknown => false,
                };
                assert!(right, "backend {key}, which is up: {up}");
                let word = node.thinks(agent_of(key));
                let mut said = word.word().into_iter().flat_map(|word| word.strings());
                assert_eq!(said.next(), Some(agent_says(*up)), "agent of {key}");
            }
        }
    }

    fn all_acknowledged_is_there(&mut self, newest: Revision) {
        for (revision, weight) in &self.acknowledged {
            assert!(*revision <= newest);
            let mut states = self.quorum.states();
            let state = states.find(|state| state.revision == *revision).unwrap();
            let records = state.records.iter();
            let records = records.map(|(key, record)| (&**key, &**record));
            let document = Document::from_records(records).unwrap();
            let backend = document.value(&BACKEND.parse().unwrap()).unwrap();
            assert_eq!(backend["weight"], *weight, "revision {revision}");
        }
        let facts = [newest.0, self.network.sent];
        self.note(&facts);
    }
}
