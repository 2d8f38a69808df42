//! Random changes of a configuration, and tables in which unchanged groups are the same objects.

use std::fmt::Write as _;
use std::sync::Arc;

use weir_balance::table::Table;
use weir_fixtures::simulated::SeededRng;

/// Settings that a group may have, without its backends.
const SETTINGS: [&str; 7] = [
    "check = false\n",
    "",
    "check.kind = \"tcp\"\ncheck.interval = \"1s\"\ncheck.slow_start = \"5s\"\n",
    "check.kind = \"tcp\"\ncheck.interval = \"3s\"\n",
    "check = false\npolicy = \"adaptive\"\n",
    "policy = \"random\"\ncheck = false\ndynamic_weights = \"10s\"\n",
    "check = false\nscrape = { path = \"/metrics\", active = \"requests\" }\n",
];

/// Settings that a backend may have.
const STATES: [&str; 5] = [
    "",
    "",
    ", weight = 5",
    ", state = \"maint\"",
    ", state = \"drain\"",
];

/// A configuration that changes at random. Its first group is `app`.
pub(crate) struct ChangingConfig(Vec<ChangingGroup>);

#[derive(Clone)]
struct ChangingGroup {
    name: String,
    settings: usize,
    /// The port of each backend, and its settings.
    backends: Vec<(u64, usize)>,
}

impl ChangingGroup {
    fn new(name: String, rng: &mut SeededRng) -> ChangingGroup {
        ChangingGroup {
            name,
            settings: rng.below(SETTINGS.len() as u64) as usize,
            backends: (9001..9002 + rng.below(3)).map(|port| (port, 0)).collect(),
        }
    }

    fn change(&mut self, rng: &mut SeededRng) {
        let at = rng.below(self.backends.len() as u64) as usize;
        let port = 9001 + rng.below(6);
        match rng.below(6) {
            0 => self.settings = rng.below(SETTINGS.len() as u64) as usize,
            1 if self.backends.len() > 1 => drop(self.backends.remove(at)),
            2 | 3 if self.backends.iter().all(|(known, _)| *known != port) => {
                self.backends.insert(at, (port, 0));
            }
            _ => self.backends[at].1 = rng.below(STATES.len() as u64) as usize,
        }
    }
}

impl ChangingConfig {
    pub(crate) fn new(rng: &mut SeededRng) -> ChangingConfig {
        let names = ["app", "g1", "g2", "g3"].map(str::to_owned);
        ChangingConfig(names.map(|name| ChangingGroup::new(name, rng)).into())
    }

    /// Changes one or two groups, or adds or removes one.
    pub(crate) fn change(&mut self, rng: &mut SeededRng) {
        let at = 1 + rng.below(self.0.len() as u64) as usize;
        let name = format!("g{}", rng.below(8));
        match rng.below(8) {
            0 if at < self.0.len() => drop(self.0.remove(at)),
            1 if self.0.iter().all(|group| group.name != name) => {
                self.0.insert(at, ChangingGroup::new(name, rng));
            }
            many => {
                for _ in 0..1 + many % 2 {
                    let at = rng.below(self.0.len() as u64) as usize;
                    self.0[at].change(rng);
                }
            }
        }
    }

    pub(crate) fn text(&self) -> String {
        let mut text = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
                        address = \"127.0.0.1:80\"\n"
            .to_owned();
        for group in &self.0 {
            let (name, settings) = (&group.name, SETTINGS[group.settings]);
            let _ = write!(text, "[[group]]\nname = \"{name}\"\n{settings}");
            for (port, state) in &group.backends {
                let (lead, state) = ("[[group.backend]]\naddress", STATES[*state]);
                let state = state.replace(", ", "\n");
                let _ = writeln!(text, "{lead} = \"127.0.0.1:{port}\"{state}");
            }
        }
        text
    }
}

/// Replaces the groups of `table` that are configured as in the table `before` by the objects that
/// are there.
pub(crate) fn share_unchanged(table: &mut Arc<Table>, before: &Table) {
    let table = Arc::get_mut(table).expect("the table is new");
    for (group, previous) in table.groups.iter_mut().zip(&before.groups) {
        if (group.slot(), group.config()) == (previous.slot(), previous.config()) {
            *group = Arc::clone(previous);
        }
    }
}
