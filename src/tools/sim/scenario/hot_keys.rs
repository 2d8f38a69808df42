//! Scenarios with a `[rebalancing]` section: the keys of one shard rule, minute by minute.

use weir_config::{ConfigErrors, Source};

use super::section::Section;
use super::values::{count, number, time, word};

/// Everything a run of the rebalancer depends on, except the seed.
#[derive(Clone, Debug)]
pub struct KeyScenario {
    pub name: String,
    pub about: String,
    pub seed: u64,
    pub seeds: u64,
    /// Length of a run in seconds.
    pub duration: f64,
    pub groups: usize,
    pub keys: usize,
    /// The exponent of the Zipf distribution of the load over the keys; 0 is flat.
    pub skew: f64,
    /// Standard deviation of the logarithm of a key's load from minute to minute.
    pub noise: f64,
    pub attack: Option<KeyAttack>,
    /// The attacker's load, as a multiple of all other load.
    pub attack_load: f64,
}

/// A strategy that a client uses to cause moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAttack {
    /// It uses new keys in every minute, all of one group.
    Invent,
    /// Makes one key hot, and switches to a different key every three minutes.
    Heat,
    /// It keeps 32 keys of one group hot, and replaces each that is moved.
    Chase,
}

const ATTACKS: [(&str, KeyAttack); 3] = [
    ("invent", KeyAttack::Invent),
    ("heat", KeyAttack::Heat),
    ("chase", KeyAttack::Chase),
];

impl KeyScenario {
    /// Reads a scenario; `None` if it has no `[rebalancing]`. `file_name` is only used in errors.
    ///
    /// # Errors
    /// Every error in the file.
    pub fn load(text: &str, file_name: &str) -> Result<Option<KeyScenario>, ConfigErrors> {
        let source = Source::new(file_name, text);
        let (root, mut reader) = source.parse()?;
        if root.get("rebalancing").is_none() {
            return Ok(None);
        }
        let problems = &mut reader;
        let mut top = Section::new(&root);
        let [name, about] = ["name", "about"].map(|key| {
            let written = top.text(key, "\"skewed\"", problems);
            written.map_or_else(String::new, |written| written.value)
        });
        let seed = count(&mut top, "seed", 1, 0..=i64::MAX, problems) as u64;
        let seeds = count(&mut top, "seeds", 3, 1..=1000, problems) as u64;
        let duration = time(&mut top, "duration", 3600.0, problems);
        let scenario = top.section("rebalancing", problems).map(|mut section| {
            let scenario = KeyScenario {
                name,
                about,
                seed,
                seeds,
                duration,
                groups: count(&mut section, "groups", 16, 2..=1000, problems),
                keys: count(&mut section, "keys", 2000, 1..=1_000_000, problems),
                skew: number(&mut section, "skew", 0.0, 0.0..=3.0, problems),
                noise: number(&mut section, "noise", 0.0, 0.0..=3.0, problems),
                attack: word(&mut section, "attack", &ATTACKS, problems),
                attack_load: number(&mut section, "attack_load", 0.2, 0.0..=100.0, problems),
            };
            section.finish(problems);
            scenario
        });
        top.finish(problems);
        reader.finish(&root)?;
        Ok(scenario)
    }
}
