//! A writer that changes the configuration and knows the expected content of every epoch.
//!
//! Each change is made at a random node with `If-Match`, so it creates the next epoch or none. If
//! the response is lost or an error, the writer reads the configuration back to find out which.
//! Every epoch of the history is therefore known for certain, although etcd, the network and the
//! nodes fail meanwhile. Concurrent writers increment counters to cause conflicts: one uses
//! `If-Match`, and its counter must never decrease; the other does not, so its changes are
//! validated again after a conflict and may be applied late.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, RwLock};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::model::{GROUPS, History, World};
use crate::node::Node;
use crate::stage::{COUNTERS, Stage};
use crate::support::PATIENCE;
use crate::support::bulk::Dice;

/// The delay after a rejected change.
const PAUSE: Duration = Duration::from_millis(50);

/// The record of all changes, shared by all threads.
pub struct Record {
    /// The expected content of each epoch.
    pub history: Mutex<History>,
    /// The newest acknowledged epoch.
    pub acknowledged: AtomicU64,
    /// The last acknowledged value of the counter that must not decrease.
    counted: AtomicU64,
    /// Read-locked by writers; write-locked to pause them.
    pub gate: RwLock<()>,
    /// Number of changes by outcome.
    pub outcomes: Mutex<BTreeMap<String, u64>>,
}

/// A configuration as reported by a node.
#[derive(Debug)]
pub struct Told {
    pub epoch: u64,
    pub world: World,
    counter: u64,
}

/// The writer of the configuration that requests depend on.
pub struct Author<'a> {
    stage: &'a Stage,
    record: &'a Record,
    stop: &'a AtomicBool,
    dice: Dice,
    /// The content of the newest epoch that this writer knows.
    world: World,
    epoch: u64,
}

impl Record {
    /// Creates the record of a newly filled store.
    pub fn new(epoch: u64) -> Record {
        Record {
            history: Mutex::new(History::new(epoch, World::first())),
            acknowledged: AtomicU64::new(epoch),
            counted: AtomicU64::new(0),
            gate: RwLock::default(),
            outcomes: Mutex::default(),
        }
    }

    fn note(&self, outcome: &str) {
        let mut outcomes = self.outcomes.lock().unwrap();
        *outcomes.entry(outcome.to_owned()).or_default() += 1;
    }

    /// Panics unless a configuration has the expected content of its epoch.
    #[track_caller]
    pub fn check(&self, node: &Node, told: &Told) {
        let name = node.name();
        let history = self.history.lock().unwrap();
        assert_eq!(
            Some(&told.world),
            history.at(told.epoch),
            "{name} at {}",
            told.epoch
        );
        let acknowledged = self.counted.load(Ordering::SeqCst);
        assert!(
            told.counter >= acknowledged,
            "{name}: counter {} after {acknowledged} was acknowledged",
            told.counter
        );
    }
}

impl<'a> Author<'a> {
    /// Creates a writer that starts from the first configuration.
    pub fn new(stage: &'a Stage, record: &'a Record, stop: &'a AtomicBool, seed: u64) -> Self {
        Author {
            stage,
            record,
            stop,
            dice: Dice::new(seed),
            world: World::first(),
            epoch: record.acknowledged.load(Ordering::SeqCst),
        }
    }

    /// Writes until `stop` is set, with this delay between two changes.
    pub fn write(mut self, between: Duration) {
        while !self.stop.load(Ordering::Relaxed) {
            {
                let _open = self.record.gate.read().unwrap();
                self.change();
            }
            std::thread::sleep(between);
        }
    }

    fn node(&mut self) -> &'a Node {
        &self.stage.nodes[self.dice.below(self.stage.nodes.len() as u64) as usize]
    }

    /// Waits before the next attempt. Panics if the cluster has not recovered long after the end of
    /// the test, which would otherwise wait for this writer for ever.
    fn pause(&self, begun: Instant) {
        let is_overdue = self.stop.load(Ordering::Relaxed) && begun.elapsed() > PATIENCE;
        assert!(!is_overdue, "no change is possible at epoch {}", self.epoch);
        std::thread::sleep(PAUSE);
    }

    /// Makes one change, however many attempts it takes.
    fn change(&mut self) {
        let numbers = std::array::from_fn(|_| self.dice.roll() as usize >> 8);
        let Some(change) = self.world.change(numbers) else {
            return;
        };
        let address = |backend: usize| self.stage.backends[backend].to_string();
        let (method, target, body) = change.request(&self.world, &address);
        let body = body.map(|body| body.to_string());
        let (after, begun) = (self.world.after(&change), Instant::now());
        loop {
            let wait = match self.dice.below(4) {
                0 => "?wait=cluster&timeout=2",
                _ => "",
            };
            let target = format!("{target}{wait}");
            let node = self.node();
            let asked = node.ask_at(self.epoch, (method, &target, body.clone()));
            let status = asked.as_ref().map_or(0, |reply| reply.status());
            self.record.note(&outcome(status));
            // 504: the change was made, but not all nodes serve it yet.
            if let Ok(reply) = asked
                && matches!(status, 200 | 201 | 504)
            {
                let epoch = reply.json()["epoch"].as_u64().expect("an epoch");
                if status != 504 && !wait.is_empty() {
                    self.check_served(epoch, &reply.json());
                }
                return self.made(node, epoch, after);
            }
            self.pause(begun);
            if self.look(&after, begun) {
                return;
            }
        }
    }

    /// Checks that every node serves a change that was reported as served by all nodes but those
    /// that it names.
    fn check_served(&self, epoch: u64, reply: &Value) {
        let named = reply["not_waited_for"].as_array();
        let is_named = |node: &&Node| {
            let mut named = named.into_iter().flatten();
            named.any(|name| name.as_str() == Some(node.name()))
        };
        for node in self.stage.nodes.iter().filter(|node| !is_named(node)) {
            let served = node.served();
            assert!(
                served.is_none_or(|served| served >= epoch),
                "{} serves {served:?}, but all nodes are said to serve {epoch}",
                node.name()
            );
        }
    }

    /// Records an acknowledged change.
    fn made(&mut self, node: &Node, epoch: u64, after: World) {
        // A change without effect creates no epoch.
        let next = self.epoch + 1;
        assert!(
            epoch == next || epoch == self.epoch,
            "{}: epoch {epoch} instead of {next}",
            node.name()
        );
        if epoch == next {
            self.record
                .history
                .lock()
                .unwrap()
                .add(epoch, after.clone());
        }
        self.record.acknowledged.fetch_max(epoch, Ordering::SeqCst);
        (self.epoch, self.world) = (epoch, after);
    }

    /// Finds out whether a change was made although its response did not confirm it.
    fn look(&mut self, after: &World, begun: Instant) -> bool {
        let told = loop {
            let node = self.node();
            match Told::by(node).filter(|told| told.epoch >= self.epoch) {
                Some(told) => break told,
                None => self.pause(begun),
            }
        };
        let was_made = told.epoch > self.epoch && told.world == *after;
        assert!(
            was_made || told.world == self.world,
            "epoch {} holds {:?} instead of {:?} (epoch {}) or {after:?}",
            told.epoch,
            told.world,
            self.world,
            self.epoch
        );
        if was_made {
            self.record.note("made, but not acknowledged");
            let mut history = self.record.history.lock().unwrap();
            history.add(self.epoch + 1, after.clone());
            self.world = after.clone();
        }
        self.epoch = told.epoch;
        was_made
    }
}

impl Told {
    /// Returns the configuration of a node with its epoch, or `None` if a request fails or the
    /// epoch changes meanwhile.
    pub fn by(node: &Node) -> Option<Told> {
        let epoch = || node.page("/v1/status")?["epoch"]["published"].as_u64();
        let before = epoch()?;
        let export = node.ask("GET", "/v1/export", None).ok()?;
        if export.status() != 200 || epoch()? != before {
            return None;
        }
        let config: toml::Table = export.text.parse().unwrap();
        let groups = config["group"].as_array().unwrap();
        let named = |name: &str| {
            groups
                .iter()
                .find(|group| group["name"].as_str() == Some(name))
        };
        let worlds = GROUPS.map(|name| named(name).unwrap_or_else(|| panic!("{config}")));
        let counter = &named(COUNTERS[0]).expect("it is there")["backend"][0];
        Some(Told {
            epoch: before,
            world: World::told(&config["shard"][0], worlds),
            counter: counter["requests_max"].as_integer().expect("a number") as u64,
        })
    }
}

/// Increments one counter until `stop` is set, at every node in turn.
pub fn count(stage: &Stage, record: &Record, counter: usize, between: Duration, stop: &AtomicBool) {
    let target = format!("/v1/groups/{}/backends/x", COUNTERS[counter]);
    let nodes = stage.nodes.iter().cycle().skip(counter);
    for (number, node) in (2_u64..).zip(nodes) {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let open = record.gate.read().unwrap();
        let body = Some(json!({"requests_max": number}).to_string());
        let asked = match counter {
            0 => node.page("/v1/status").and_then(|status| {
                let epoch = status["epoch"]["published"].as_u64()?;
                node.ask_at(epoch, ("PATCH", &target, body)).ok()
            }),
            _ => node.ask("PATCH", &target, body).ok(),
        };
        let made = asked.is_some_and(|reply| reply.status() == 200);
        if made && counter == 0 {
            record.counted.store(number, Ordering::SeqCst);
        }
        drop(open);
        std::thread::sleep(if made { between } else { PAUSE });
    }
}

fn outcome(status: u16) -> String {
    match status {
        0 => "no answer".to_owned(),
        200 | 201 => "acknowledged".to_owned(),
        504 => "acknowledged, but not served by all in time".to_owned(),
        other => other.to_string(),
    }
}
