//! Tenants that move with their data, by holds, while clients write through every node. In the end,
//! the group that serves a tenant must have each write that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::author::Record;
use crate::backends;
use crate::connection::{Request, Transport};
use crate::load::Visitor;
use crate::node::Node;
use crate::stage::Stage;
use crate::support::{PATIENCE, eventually};

const TENANTS: [&str; 2] = ["mover-0", "mover-1"];

/// Each has one backend of the same name.
const GROUPS: [&str; 2] = ["left", "right"];

/// The time until a write takes effect, and the pause of a client. A hold thus finds most clients
/// in the middle of a write.
const WRITE_TAKES: Duration = Duration::from_millis(200);
const BETWEEN_WRITES: Duration = Duration::from_millis(50);

const BETWEEN_MOVES: Duration = Duration::from_secs(2);

/// The numbers of the writes of each tenant.
type Ledger = Mutex<BTreeMap<String, BTreeSet<u64>>>;

#[derive(Default)]
pub struct Moves {
    stored: [Arc<Ledger>; GROUPS.len()],
    acknowledged: Ledger,
    sent: AtomicU64,
    verdict: Mutex<MoveVerdict>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct MoveVerdict {
    moves: u64,
    /// A move may fail while a node or etcd is unreachable.
    failed_moves: u64,
    writes: usize,
    lost_writes: usize,
    /// Writes that a backend had got before, or that got the response to another request.
    wrong_writes: u64,
    /// Writes that failed at a node that was killed or stopped. Its clients retry at once.
    excused_writes: u64,
    /// A write may also fail because a hold cannot end. Each is printed.
    failed_writes: u64,
}

impl Moves {
    /// Starts the backends, and returns the configuration that routes to them.
    pub fn start_backends(&self, at: IpAddr) -> String {
        let entries = TENANTS.map(|key| format!("{{ key = {key:?}, group = {:?} }}", GROUPS[0]));
        let mut toml = format!(
            "[[site.route]]\nheader = [{{ name = 'x-tenant', prefix = 'mover-' }}]\n\
             shard = 'movers'\n[[shard]]\nname = 'movers'\nkey = {{ header = 'x-tenant' }}\n\
             stateful = true\nmap = [{}]\n",
            entries.join(", ")
        );
        for (group, ledger) in GROUPS.into_iter().zip(self.stored.clone()) {
            let address = backends::start(at, group.to_owned(), move |nonce| {
                sleep(WRITE_TAKES);
                let (tenant, number) = nonce.split_once('/').unwrap();
                add(&ledger, tenant, number.parse().unwrap());
            });
            toml += &format!(
                "[[group]]\nname = {group:?}\nbackends = ['{address}']\ntimeouts.response = '3s'\n"
            );
        }
        toml
    }

    /// Writes and moves until `stop` is set.
    pub fn run(&self, stage: &Stage, record: &Record, stop: &AtomicBool) {
        std::thread::scope(|scope| {
            for node in &stage.nodes {
                for tenant in TENANTS {
                    scope.spawn(move || self.visit(stage, node, tenant, stop));
                }
            }
            for (node, tenant) in stage.nodes.iter().cycle().zip(TENANTS.iter().cycle()) {
                sleep(BETWEEN_MOVES);
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let _open = record.gate.read().unwrap();
                let moved = self.move_tenant(node, tenant);
                let mut verdict = self.verdict.lock().unwrap();
                match moved {
                    Some(()) => verdict.moves += 1,
                    None => verdict.failed_moves += 1,
                }
            }
        });
    }

    fn visit(&self, stage: &Stage, node: &Node, tenant: &str, stop: &AtomicBool) {
        let mut visitor = Visitor::new(node, Transport::Http, &stage.tls, 0);
        let mut previous = node.undisturbed();
        while !stop.load(Ordering::Relaxed) {
            // The connection of the previous write may lead to a process that is gone.
            let before = std::mem::replace(&mut previous, node.undisturbed());
            let sent = Instant::now();
            if let Err(why) = self.write(&mut visitor, tenant) {
                let mut verdict = self.verdict.lock().unwrap();
                if before.is_some() && node.undisturbed() == before {
                    let (name, waited) = (node.name(), sent.elapsed());
                    eprintln!("a write of {tenant} failed at {name} after {waited:.1?}: {why}");
                    verdict.failed_writes += 1;
                } else {
                    verdict.excused_writes += 1;
                }
            }
            sleep(BETWEEN_WRITES);
        }
    }

    /// Sends a write, and returns the group that has acknowledged it.
    fn write(&self, visitor: &mut Visitor<'_>, tenant: &str) -> io::Result<Option<usize>> {
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        let request = Request {
            tenant: tenant.to_owned(),
            nonce: format!("{tenant}/{number}"),
            body: b"!".to_vec(),
        };
        let response = visitor.exchange(&request, PATIENCE)?;
        add(&self.acknowledged, tenant, number);
        let group = GROUPS
            .iter()
            .position(|group| response.body == format!("{group}{}!", request.nonce).as_bytes());
        self.verdict.lock().unwrap().wrong_writes += u64::from(group.is_none());
        Ok(group)
    }

    fn move_tenant(&self, node: &Node, tenant: &str) -> Option<()> {
        let id = node.ctl(&format!("shard hold movers {tenant} --for 8s --timeout 4s"))?;
        let from = owner(node, tenant)?;
        let to = 1 - from;
        let data = self.stored[from].lock().unwrap().get(tenant).cloned();
        let mut target = self.stored[to].lock().unwrap();
        target.insert(tenant.to_owned(), data.unwrap_or_default());
        drop(target);
        let release = format!("shard release movers {tenant} --id {}", id.trim());
        node.ctl(&format!("{release} --to {}", GROUPS[to]))
            .map(drop)
    }

    /// Compares the data of the groups that serve the tenants now with what was acknowledged.
    pub fn verdict(&self, stage: &Stage) -> MoveVerdict {
        let mut visitor = Visitor::new(&stage.nodes[0], Transport::Http, &stage.tls, 0);
        for tenant in TENANTS {
            let mut group = None;
            eventually("the tenant is served", || {
                group = self.write(&mut visitor, tenant).unwrap_or_default();
                group.is_some()
            });
            let stored = &self.stored[group.unwrap()].lock().unwrap()[tenant];
            let acknowledged = &self.acknowledged.lock().unwrap()[tenant];
            let mut verdict = self.verdict.lock().unwrap();
            verdict.writes += acknowledged.len();
            verdict.lost_writes += acknowledged.difference(stored).count();
        }
        *self.verdict.lock().unwrap()
    }
}

impl MoveVerdict {
    pub fn check(&self) {
        assert_eq!((self.lost_writes, self.wrong_writes), (0, 0));
        assert!(self.moves > 0, "run it longer");
    }
}

fn add(ledger: &Ledger, tenant: &str, number: u64) {
    let mut ledger = ledger.lock().unwrap();
    ledger.entry(tenant.to_owned()).or_default().insert(number);
}

/// Returns the group of a tenant in the configuration of a node.
fn owner(node: &Node, tenant: &str) -> Option<usize> {
    let rule = node.page("/v1/shards/movers")?;
    let mut entries = rule["value"]["map"].as_array().unwrap().iter();
    // The key is a string or a list.
    let entry = entries.find(|entry| entry["key"].to_string().contains(tenant))?;
    GROUPS.iter().position(|group| entry["group"] == *group)
}
