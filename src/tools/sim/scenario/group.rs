//! The group of a scenario: the keys of `weir.toml`, read by the same code.
//!
//! The `[group]` of a scenario is a `[[group]]` of a configuration without its name and backends.
//! It is inserted into a configuration with one listener and the backends of the scenario, which is
//! loaded like any other, so every key, limit and error message is the same. The keys of a table
//! `backend` in it apply to every backend.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use weir_config::{Config, ConfigErrors};

use super::{BackendBatch, Entrant, Scenario};

/// The name of the group.
const NAME: &str = "sim";

/// Keys of the group for all compared policies.
#[derive(Clone, Debug, Default)]
pub struct Settings(pub(super) toml::Table);

impl Scenario {
    /// Returns the configuration for one of the compared policies.
    ///
    /// # Errors
    /// Returns the errors in the keys of its group.
    pub fn config_for(&self, entrant: &Entrant) -> Result<Config, ConfigErrors> {
        let mut group = self.settings.0.clone();
        merge(&mut group, &entrant.group);
        // Without health checks in the scenario, health is judged by traffic alone.
        group.entry("check").or_insert(false.into());
        group.insert("name".to_owned(), NAME.into());
        let largest = self
            .backends
            .iter()
            .map(BackendBatch::throughput)
            .fold(0.0, f64::max);
        let each = self.backends.iter().flat_map(|some| {
            let weight = if entrant.knows_capacity {
                (some.throughput() / largest * 100.0).round().max(1.0) as i64
            } else {
                i64::from(some.weight)
            };
            std::iter::repeat_n((some, weight), some.count)
        });
        let mut list: Vec<toml::Value> = (0..).zip(each).map(backend).collect();
        if let Some(toml::Value::Table(common)) = group.get("backend") {
            let backends = list.iter_mut().filter_map(toml::Value::as_table_mut);
            backends.for_each(|backend| merge(backend, common));
        }
        group.insert("backend".to_owned(), list.into());
        let mut listener = toml::Table::new();
        listener.insert("name".to_owned(), NAME.into());
        listener.insert("address".to_owned(), "127.0.0.1:80".into());
        let site = toml::Table::from_iter([("group".to_owned(), NAME.into())]);
        let mut file = toml::Table::new();
        file.insert("listener".to_owned(), vec![listener].into());
        file.insert("site".to_owned(), vec![site].into());
        file.insert("group".to_owned(), vec![group].into());
        let mut text = String::new();
        let _ = write!(text, "{file}");
        let origin = format!("the group of {:?}", entrant.name);
        weir_config::load(&text, &origin)
    }
}

fn backend((at, (like, weight)): (u32, (&BackendBatch, i64))) -> toml::Value {
    let mut backend = toml::Table::new();
    let address = Ipv4Addr::from(0x0a00_0001 + at);
    backend.insert("id".to_owned(), format!("b{at}").into());
    backend.insert("address".to_owned(), format!("{address}:80").into());
    backend.insert("weight".to_owned(), weight.into());
    backend.insert("labels".to_owned(), format!("zone={}", like.zone).into());
    if let Some(max) = like.requests_max {
        let max = i64::try_from(max).unwrap_or(i64::MAX);
        backend.insert("requests_max".to_owned(), max.into());
    }
    backend.into()
}

/// Merges `more` into `table`, section by section.
fn merge(table: &mut toml::Table, more: &toml::Table) {
    for (key, value) in more {
        match (table.get_mut(key), value) {
            (Some(toml::Value::Table(held)), toml::Value::Table(more)) => merge(held, more),
            _ => {
                table.insert(key.clone(), value.clone());
            }
        }
    }
}
