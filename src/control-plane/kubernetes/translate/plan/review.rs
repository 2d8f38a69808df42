//! Measures what a plan costs, and has the rules of the configuration check it alone.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, LazyLock};

use serde_json::Value;
use weir_base::limits::REGEX_BYTES_MAX;
use weir_config::compiled_regex_bytes;
use weir_document::{Document, ObjectError, ObjectPath, Operation, Section, validate};

use super::patterns::has_unicode_flag;
use super::sites::ordered_routes;
use crate::budget::{Commodity, RouteCost, Usage};
use crate::objects::{MatchEntry, PlannedObject, PlannedObjects};

/// Maximum size of the expressions whose compiled sizes are remembered.
const REMEMBERED_BYTES_MAX: usize = 16 << 20;

/// Maximum number of hosts of a site.
const HOSTS_MAX: usize = 1024;

/// Maximum number of variables and references to groups in a route or site. Each may stand for the
/// whole head of a request.
const VARIABLES_MAX: usize = 64;

/// A path counts the square of its length divided by this, since all its beginnings are looked up.
const PATH_SQUARES_PER_BYTE: usize = 256;

/// The reason why a plan cannot be served.
#[derive(Clone, Debug)]
pub(crate) enum Unfit {
    Invalid(String),
    /// It needs at least this much.
    TooLarge(Usage),
}

/// The compiled sizes of expressions. Finding one takes up to milliseconds.
#[derive(Default)]
pub(crate) struct RegexSizes(RefCell<KnownSizes>);

#[derive(Default)]
struct KnownSizes {
    all: HashMap<Box<str>, Result<usize, String>>,
    bytes: usize,
}

/// Adds up a cost, and stops as soon as it exceeds a limit.
pub(crate) struct CostMeter<'r> {
    sizes: &'r RegexSizes,
    limit: Usage,
    pub(crate) cost: RouteCost,
}

/// A configuration with only the sites of some resources.
#[derive(Default)]
pub(crate) struct IsolatedConfig {
    sites: Vec<PlannedObject>,
    needs: PlannedObjects,
    hosts: BTreeSet<String>,
}

impl RegexSizes {
    fn measure(&self, pattern: &str) -> Result<usize, String> {
        let known = &mut *self.0.borrow_mut();
        if let Some(size) = known.all.get(pattern) {
            return size.clone();
        }
        let size = if has_unicode_flag(pattern) {
            Err("must not have the flag u".to_owned())
        } else {
            compiled_regex_bytes(pattern).map_err(|(what, _)| what)
        };
        known.bytes += pattern.len() + 100;
        if known.bytes > REMEMBERED_BYTES_MAX {
            *known = KnownSizes::default();
        }
        known.all.insert(pattern.into(), size.clone());
        size
    }
}

impl<'r> CostMeter<'r> {
    pub(crate) fn new(sizes: &'r RegexSizes, limit: Usage) -> CostMeter<'r> {
        let cost = RouteCost::default();
        CostMeter { sizes, limit, cost }
    }

    /// Returns how much of a commodity may still be added.
    pub(crate) fn left(&self, commodity: Commodity) -> usize {
        self.limit[commodity].saturating_sub(self.cost.own[commodity])
    }

    /// Checks that an amount would fit, without adding it.
    pub(crate) fn expect(&self, commodity: Commodity, amount: usize) -> Result<(), Unfit> {
        if amount > self.left(commodity) {
            return Err(Unfit::TooLarge(Usage::new(commodity, amount)));
        }
        Ok(())
    }

    pub(crate) fn add(&mut self, commodity: Commodity, amount: usize) -> Result<(), Unfit> {
        self.cost.own += Usage::new(commodity, amount);
        match self.cost.own.beyond(&self.limit) {
            Some(_) => Err(Unfit::TooLarge(self.cost.own)),
            None => Ok(()),
        }
    }

    /// Adds the work of looking up all wildcards above a host, which each translation does.
    pub(crate) fn add_host(&mut self, host: &str) -> Result<(), Unfit> {
        self.add(Commodity::Bytes, host.matches('.').count().pow(2))
    }

    /// Adds entries that appear in `copies` sites, and the groups and shard rules that they need.
    pub(crate) fn add_entries<'e>(
        &mut self,
        entries: impl IntoIterator<Item = &'e Arc<MatchEntry>>,
        copies: usize,
    ) -> Result<(), Unfit> {
        for entry in entries {
            self.add_keys(&entry.settings, copies)?;
            for needed in &entry.needs {
                if !self.cost.shared.contains_key(&needed.path) {
                    let usage = measure_object(&needed.path, &needed.object);
                    self.cost.shared.insert(needed.path.clone(), usage);
                    self.add_keys(&needed.object.settings, 1)?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn add_keys(&mut self, keys: &Section, copies: usize) -> Result<(), Unfit> {
        self.add(Commodity::Bytes, json_size(keys) * copies)?;
        // The node makes a group for each URL of a login.
        if let Some(url) = keys
            .get(key!("site.route", "forward_auth"))
            .and_then(|login| login[key!("site.forward_auth", "url")].as_str())
        {
            let usage = Usage::new(Commodity::Groups, 1);
            self.cost
                .shared
                .insert(ObjectPath::Group(url.into()), usage);
        }
        if variables_in(keys) > VARIABLES_MAX {
            let why = format!("a path has more than {VARIABLES_MAX} variables");
            return Err(Unfit::Invalid(why));
        }
        keys.iter()
            .try_for_each(|(key, value)| self.add_expressions(key, value, copies))
    }

    fn add_expressions(&mut self, key: &str, value: &Value, copies: usize) -> Result<(), Unfit> {
        match value {
            Value::String(pattern) if key.ends_with("regex") => match self.sizes.measure(pattern) {
                Ok(bytes) => self.add(Commodity::RegexBytes, bytes * copies),
                Err(what) => {
                    // It may have taken as long as the largest.
                    self.cost.own += Usage::new(Commodity::RegexBytes, REGEX_BYTES_MAX);
                    let start = &pattern[..pattern.floor_char_boundary(200)];
                    Err(Unfit::Invalid(format!("the expression {start:?} {what}")))
                }
            },
            Value::String(path) if key.starts_with("path") => {
                let bytes = path.len().pow(2) / PATH_SQUARES_PER_BYTE;
                self.add(Commodity::Bytes, bytes * copies)
            }
            Value::Array(items) => items
                .iter()
                .try_for_each(|item| self.add_expressions(key, item, copies)),
            Value::Object(keys) => keys
                .iter()
                .try_for_each(|(key, value)| self.add_expressions(key, value, copies)),
            _ => Ok(()),
        }
    }
}

impl IsolatedConfig {
    pub(crate) fn add_hosts<'h>(&mut self, hosts: impl IntoIterator<Item = &'h String>) {
        let named = hosts.into_iter().filter(|host| !host.is_empty());
        self.hosts.extend(named.cloned());
    }

    /// Adds what the entries refer to.
    pub(crate) fn add_needs(&mut self, entries: &[Arc<MatchEntry>]) {
        let needs = entries.iter().flat_map(|entry| &entry.needs);
        needs.for_each(|needed| needed.add_to(&mut self.needs));
    }

    /// Adds a site for HTTP, which gets a host of its own.
    pub(crate) fn add_site(&mut self, entries: &[Arc<MatchEntry>], settings: Section) {
        if !entries.is_empty() {
            self.add_needs(entries);
            self.sites.push(PlannedObject {
                settings,
                routes: ordered_routes(entries),
                ..PlannedObject::default()
            });
        }
    }

    pub(crate) fn extend(&mut self, other: IsolatedConfig) {
        self.sites.extend(other.sites);
        self.needs.extend(other.needs);
        self.hosts.extend(other.hosts);
    }

    /// Returns the first error of the configuration.
    pub(crate) fn check(self) -> Result<(), Unfit> {
        if self.sites.is_empty() && self.needs.is_empty() && self.hosts.is_empty() {
            return Ok(());
        }
        let listener = ObjectPath::Listener("plain".into());
        let mut all = vec![(listener, draft!("listener", {"address": "192.0.2.1:80"}))];
        let has_tls = |site: &PlannedObject| site.settings.contains_key(key!("site", "tls"));
        if self.sites.iter().any(has_tls) {
            all.extend(TLS_OBJECTS.iter().cloned());
        }
        for (number, site) in self.sites.iter().enumerate() {
            let name = format!("site{number}.invalid");
            let listener = if has_tls(site) { "secure" } else { "plain" };
            let mut keys = site.keys();
            keys.extend(draft!("site", {"hosts": name, "listeners": listener}));
            all.push((ObjectPath::Site(name.into()), keys));
        }
        let hosts = Vec::from_iter(self.hosts);
        for (number, hosts) in hosts.chunks(HOSTS_MAX).enumerate() {
            let site = draft!("site", {
                "hosts": hosts, "listeners": "plain", "return": {"status": 404},
            });
            all.push((ObjectPath::Site(format!("hosts{number}").into()), site));
        }
        let planned = self
            .needs
            .into_iter()
            .map(|(path, object)| (path, object.keys()));
        let operations: Vec<Operation> = all
            .into_iter()
            .chain(planned)
            .map(|(path, value)| Operation::Put {
                path,
                value,
                place: None,
            })
            .collect();
        let document = Document::default().apply(&operations);
        let document = document.map_err(|error| Unfit::Invalid(error.to_string()))?;
        let errors = validate(&Section::new(), &document)
            .err()
            .unwrap_or_default();
        errors
            .first()
            .map_or(Ok(()), |error| Err(Unfit::Invalid(error_reason(error))))
    }
}

/// A listener for the sites that verify their clients.
static TLS_OBJECTS: LazyLock<[(ObjectPath, Section); 2]> = LazyLock::new(|| {
    let (certificate, key) = weir_tls::self_signed(&["weir.invalid"]).unwrap_or_default();
    let offered = table!("listener.tls", {"certificates": [{"name": "any", "hosts": ["*"]}]});
    [
        (
            ObjectPath::Certificate("any".into()),
            draft!("certificate", {"certificate": certificate, "private_key": key}),
        ),
        (
            ObjectPath::Listener("secure".into()),
            draft!("listener", {"address": "192.0.2.1:443", "tls": offered}),
        ),
    ]
});

/// Returns an error without the name of its object, which means nothing to the owner of a resource.
pub(crate) fn error_reason(error: &ObjectError) -> String {
    let colon = if error.field.is_empty() { "" } else { ": " };
    format!("{}{colon}{}", error.field, error.problem)
}

/// Returns about the size of some keys as JSON.
pub(crate) fn json_size(keys: &Section) -> usize {
    fn value_size(value: &Value) -> usize {
        4 + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(value_size).sum(),
            Value::Object(keys) => json_size(keys),
            _ => 0,
        }
    }
    keys.iter()
        .map(|(key, value)| key.len() + value_size(value))
        .sum()
}

/// Returns at least the number of variables such as `{host}`, and of references such as `$1`.
fn variables_in(keys: &Section) -> usize {
    fn count(key: &str, value: &Value) -> usize {
        match value {
            Value::String(text) => {
                let names = text.split('{').skip(1);
                let names = names.filter(|rest| rest.starts_with(char::is_lowercase));
                let captures = if key == "with" {
                    text.matches('$').count()
                } else {
                    0
                };
                names.count() + captures
            }
            Value::Array(items) => items.iter().map(|item| count(key, item)).sum(),
            Value::Object(keys) => variables_in(keys),
            _ => 0,
        }
    }
    keys.iter().map(|(key, value)| count(key, value)).sum()
}

fn measure_object(path: &ObjectPath, object: &PlannedObject) -> Usage {
    if matches!(path, ObjectPath::Shard(_)) {
        return Usage::new(Commodity::Shards, 1);
    }
    let mut usage = Usage::new(Commodity::Groups, 1);
    let policy = object
        .settings
        .get(key!("group", "policy"))
        .and_then(Value::as_str);
    usage[Commodity::HashingGroups] = match policy {
        Some("maglev" | "rendezvous" | "ring_hash") => 1,
        // Its table has 4 MiB, and those of the others about 256 KiB.
        Some("prefix") => 16,
        _ => 0,
    };
    usage
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::budget::Ledger;

    #[test]
    fn each_url_of_a_login_counts_as_one_group() {
        let sizes = RegexSizes::default();
        let mut meter = CostMeter::new(&sizes, Usage::new(Commodity::Bytes, 1000));
        for url in ["http://a:1/a", "http://a:1/b", "http://a:1/a"] {
            let keys = json!({"forward_auth": {"url": url}});
            meter.add_keys(keys.as_object().unwrap(), 1).unwrap();
        }
        let costs = meter.cost.shared.values();
        assert_eq!(costs.map(|cost| cost[Commodity::Groups]).sum::<usize>(), 2);
    }

    #[test]
    fn node_has_tables_for_all_groups_with_prefixes_that_fit_into_the_budgets() {
        let config = weir_config::load("[kubernetes]", "weir.toml").unwrap();
        let room = Ledger::new(&config.kubernetes.unwrap()).room_of_all();
        let group = PlannedObject::new(json!({"policy": "prefix"}), None);
        let usage = measure_object(&ObjectPath::Group("g".into()), &group);
        assert!(room[Commodity::HashingGroups] < 64 * usage[Commodity::HashingGroups]);
    }
}
