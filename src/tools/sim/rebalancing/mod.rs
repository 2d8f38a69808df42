//! Simulates `rebalance = "auto"`, with weir's own tables and planner.
//!
//! There are no single requests. Each key has a load in each minute, and the planner gets what a
//! node would report: the total of each group, and its heaviest keys.

mod report;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::route::shard::ShardTarget;
use weir_balance::route::shard::function::KeyPlacement;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_base::key_load::{GroupKeys, KeyUsage};
use weir_base::time::date::time_text;
use weir_planner::compile::{Resolved, plan};
use weir_planner::rebalance::{KeyMove, LoadModel, Rebalancer, RuleLoad};
use weir_planner::registry::Registry;

pub use self::report::{chart, table};
use crate::rng::{Purpose, Rng, Work};
use crate::scenario::{KeyAttack, KeyScenario};
use crate::world::ORIGIN;

const ROUND: Duration = Duration::from_secs(60);

/// The requests of ordinary keys in one round, and the backend time of each.
const REQUESTS: f64 = 6e6;
const REQUEST_MICROS: f64 = 10_000.0;

/// The number of keys that an attacker uses at once, unless it heats a single one.
const ATTACKING_KEYS: usize = 32;

/// The result of a scenario with one seed.
pub struct KeyRun {
    seed: u64,
    rounds: Vec<KeyRound>,
}

/// One minute. Loads are those of the busiest group, divided by the mean.
struct KeyRound {
    /// The load if no key had moved.
    hashed: f64,
    rebalanced: f64,
    /// The load of the largest key alone.
    largest_key: f64,
    /// The moves at its end, and the number of moved keys after them.
    moves: Vec<KeyMove>,
    entries: usize,
}

/// A key with its usual load, the group of its hash, and its current group.
#[derive(Clone)]
struct SimulatedKey {
    name: String,
    load: f64,
    home: usize,
    owner: usize,
}

struct ShardWorld<'s> {
    scenario: &'s KeyScenario,
    seed: u64,
    table: Arc<Table>,
    /// The group of each moved key, and the time of its move.
    moved: BTreeMap<String, (Arc<str>, Duration)>,
    keys: Vec<SimulatedKey>,
    attacking: Vec<SimulatedKey>,
    invented: u64,
    rng: Rng,
}

/// Runs a scenario. The seed decides the hash and the noise.
#[must_use]
pub fn run(scenario: &KeyScenario, seed: u64) -> KeyRun {
    let mut world = ShardWorld::new(scenario, seed);
    let mut rebalancer = Rebalancer::default();
    let count = (scenario.duration / ROUND.as_secs_f64()).max(1.0) as u32;
    let rounds = (0..count).map(|number| {
        let now = Duration::from_secs(ORIGIN) + number * ROUND;
        world.attack(number);
        let (load, mut round) = world.measure();
        let model = LoadModel::new(&world.table, &world.table.shards[0], &load, now);
        round.moves = rebalancer.round(model.expect("the rule is a hash"), ROUND);
        rebalancer.record(&round.moves, now);
        world.apply(&round.moves, now);
        round.entries = world.moved.len();
        round
    });
    let rounds = rounds.collect();
    KeyRun { seed, rounds }
}

impl<'s> ShardWorld<'s> {
    fn new(scenario: &'s KeyScenario, seed: u64) -> ShardWorld<'s> {
        let mut world = ShardWorld {
            scenario,
            seed,
            table: Arc::default(),
            moved: BTreeMap::new(),
            keys: Vec::new(),
            attacking: Vec::new(),
            invented: 0,
            rng: Rng::new(seed, Purpose::Keys),
        };
        world.compile();
        let weights = (1..=scenario.keys).map(|rank| (rank as f64).powf(-scenario.skew));
        let total: f64 = weights.clone().sum();
        let keys = weights.enumerate();
        let keys = keys.map(|(rank, weight)| world.key(format!("tenant-{rank}"), weight / total));
        world.keys = keys.collect();
        world
    }

    fn key(&self, name: String, load: f64) -> SimulatedKey {
        let home = owner(&self.table, &name);
        SimulatedKey {
            name,
            load,
            home,
            owner: home,
        }
    }

    /// Builds the table for the current list of moved keys.
    fn compile(&mut self) {
        let mut text = format!(
            "hash_seed = {}\n[[site]]\nhosts = 'sim.example'\nshard = 'rule'\n[[shard]]\n\
             name = 'rule'\nkey = {{ header = 'x-tenant' }}\nrebalance = 'auto'\n",
            self.seed % u64::from(u32::MAX)
        );
        for (key, (group, at)) in &self.moved {
            let at = time_text(*at);
            text +=
                &format!("[[shard.hash.moved]]\nkey = '{key}'\ngroup = '{group}'\nat = '{at}'\n");
        }
        for number in 1..=self.scenario.groups {
            text += &format!(
                "[[shard.hash.groups]]\ngroup = 'g{number}'\n\
                 [[group]]\nname = 'g{number}'\nbackends = ['10.0.0.1:{number}']\n"
            );
        }
        let config = weir_config::load(&text, "rebalancing");
        let config = config.expect("the planner keeps within the limits of a configuration");
        self.table = plan(
            &config,
            &Resolved::default(),
            Epoch(1),
            &mut Registry::new(1),
        )
        .table;
    }

    /// Chooses the keys of the attacker, who knows the group of every key.
    fn attack(&mut self, round: u32) {
        let Some(attack) = self.scenario.attack else {
            return;
        };
        let count = match attack {
            KeyAttack::Heat => 1,
            KeyAttack::Invent | KeyAttack::Chase => ATTACKING_KEYS,
        };
        self.attacking.retain(|key| match attack {
            KeyAttack::Invent => false,
            KeyAttack::Heat => !round.is_multiple_of(3),
            KeyAttack::Chase => key.owner == key.home,
        });
        while self.attacking.len() < count {
            self.invented += 1;
            let load = self.scenario.attack_load / count as f64;
            let key = self.key(format!("invented-{}", self.invented), load);
            if attack == KeyAttack::Heat || key.home == 0 {
                self.attacking.push(key);
            }
        }
    }

    /// Draws the load of a round.
    fn measure(&mut self) -> (RuleLoad, KeyRound) {
        let count = self.scenario.groups;
        let noise = Work::LogNormal {
            mean: 1.0,
            sigma: self.scenario.noise,
        };
        let mut hashed = vec![0.0; count];
        let mut owned = vec![Vec::new(); count];
        let mut largest = 0.0_f64;
        for key in self.keys.iter().chain(&self.attacking) {
            let requests = REQUESTS * key.load * noise.draw(&mut self.rng);
            hashed[key.home] += requests;
            largest = largest.max(requests);
            let usage = KeyUsage {
                micros: (requests * REQUEST_MICROS) as u64,
                requests: requests as u64,
                connections: 0,
            };
            owned[key.owner].push((key.name.as_bytes(), usage));
        }
        let mut groups = BTreeMap::new();
        let mut busiest = 0;
        for (group, keys) in self.table.groups.iter().zip(owned) {
            let mut total = KeyUsage::default();
            for (_, usage) in &keys {
                total += *usage;
            }
            busiest = busiest.max(total.micros);
            let reported = GroupKeys::heaviest(total, 0, keys.into_iter());
            groups.insert(Arc::clone(group.shared_name()), reported);
        }
        let mean = hashed.iter().sum::<f64>() / count as f64;
        let round = KeyRound {
            hashed: hashed.into_iter().fold(0.0, f64::max) / mean,
            rebalanced: busiest as f64 / REQUEST_MICROS / mean,
            largest_key: largest / mean,
            moves: Vec::new(),
            entries: 0,
        };
        (
            RuleLoad {
                span: ROUND,
                groups,
            },
            round,
        )
    }

    fn apply(&mut self, moves: &[KeyMove], now: Duration) {
        if moves.is_empty() {
            return;
        }
        for made in moves {
            if made.is_home {
                self.moved.remove(&made.key);
            } else {
                let entry = (Arc::clone(&made.to), now);
                self.moved.insert(made.key.clone(), entry);
            }
        }
        self.compile();
        for key in self.keys.iter_mut().chain(&mut self.attacking) {
            if moves.iter().any(|made| made.key == key.name) {
                key.owner = owner(&self.table, &key.name);
            }
        }
    }
}

fn owner(table: &Table, key: &str) -> usize {
    match table.shards[0].function.place(key.as_bytes(), |_| 0) {
        KeyPlacement::To(ShardTarget::Group(group)) => group.index(),
        other => unreachable!("a hash over groups has placed a key at {other:?}"),
    }
}
