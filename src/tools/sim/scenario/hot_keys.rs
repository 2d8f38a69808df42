//! Scenarios with a `[rebalancing]` section: the keys of one shard rule, minute by minute.

use strum::{EnumString, VariantNames};
use weir_config::{ConfigErrors, Source};

use super::section::Section;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum KeyAttack {
    /// It uses new keys in every minute, all of one group.
    Invent,
    /// Makes one key hot, and switches to a different key every three minutes.
    Heat,
    /// It keeps 32 keys of one group hot, and replaces each that is moved.
    Chase,
}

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
        let scenario = Section::read(&root, &mut reader, |top| {
            let name = top.string("name", "skewed").unwrap_or_default();
            let about = top.string("about", "skewed").unwrap_or_default();
            let seed = top.count("seed", 0..=i64::MAX).unwrap_or(1) as u64;
            let seeds = top.count("seeds", 1..=1000).unwrap_or(3) as u64;
            let duration = top.time("duration").unwrap_or(3600.0);
            top.section("rebalancing", |section| KeyScenario {
                name,
                about,
                seed,
                seeds,
                duration,
                groups: section.count("groups", 2..=1000).unwrap_or(16),
                keys: section.count("keys", 1..=1_000_000).unwrap_or(2000),
                skew: section.number("skew", 0.0..=3.0).unwrap_or(0.0),
                noise: section.number("noise", 0.0..=3.0).unwrap_or(0.0),
                attack: section.word("attack"),
                attack_load: section.number("attack_load", 0.0..=100.0).unwrap_or(0.2),
            })
        });
        reader.finish(&root)?;
        Ok(scenario)
    }
}
