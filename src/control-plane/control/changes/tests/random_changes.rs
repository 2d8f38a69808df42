//! Generates the changes that a platform makes to its tenants. Some of them are invalid.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_document::{Document, Family, ObjectPath, Operation, Section, SiblingPosition, to_toml};
use weir_fixtures::simulated::SeededRng;

use crate::supervisor::tests::free_address;

/// The hosts of sites. No CA issues certificates for them, so nothing is ordered.
pub(super) const HOSTS: [&str; 8] = [
    "a.internal",
    "b.internal",
    "c.internal",
    "d.internal",
    "e.internal",
    "f.internal",
    "x.a.internal",
    "*.a.internal",
];

/// The shard keys that are changed and requested.
pub(super) const KEYS: [&str; 4] = ["k0", "k150", "k299", "new"];

/// More objects than fit into one chunk of a list, or one block of a map.
const MANY: usize = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ChangeKind {
    AddTenant,
    RemoveTenant,
    AddSiteWithTls,
    RemoveSiteWithTls,
    ChangeSite,
    PutRoute,
    RequireLabels,
    RemoveRoute,
    ChangeDefaults,
    AddGroup,
    ChangeGroup,
    RemoveGroup,
    AddBackend,
    AddBackendWhereLabelsAreRequired,
    AddBackendBesideName,
    ChangeBackend,
    SetState,
    RemoveBackend,
    SetMapEntry,
    RemoveMapEntry,
    AddShardRule,
    ChangeShardRule,
    RemoveShardRule,
    ChangeListener,
    RenameGroup,
    RenameSite,
    RenameListener,
    RenameShardRule,
    ExchangeGroupNames,
    TrialOfSite,
    TrialOfGroup,
    EndTrial,
}

impl ChangeKind {
    pub(super) const ALL: [Self; 32] = [
        Self::AddTenant,
        Self::RemoveTenant,
        Self::AddSiteWithTls,
        Self::RemoveSiteWithTls,
        Self::ChangeSite,
        Self::PutRoute,
        Self::RequireLabels,
        Self::RemoveRoute,
        Self::ChangeDefaults,
        Self::AddGroup,
        Self::ChangeGroup,
        Self::RemoveGroup,
        Self::AddBackend,
        Self::AddBackendWhereLabelsAreRequired,
        Self::AddBackendBesideName,
        Self::ChangeBackend,
        Self::SetState,
        Self::RemoveBackend,
        Self::SetMapEntry,
        Self::RemoveMapEntry,
        Self::AddShardRule,
        Self::ChangeShardRule,
        Self::RemoveShardRule,
        Self::ChangeListener,
        Self::RenameGroup,
        Self::RenameSite,
        Self::RenameListener,
        Self::RenameShardRule,
        Self::ExchangeGroupNames,
        Self::TrialOfSite,
        Self::TrialOfGroup,
        Self::EndTrial,
    ];

    pub(super) fn is_rename(self) -> bool {
        matches!(
            self,
            Self::RenameGroup | Self::RenameSite | Self::RenameListener | Self::RenameShardRule
        )
    }
}

/// A change, and the way in which it reaches the node.
#[derive(Debug)]
pub(super) enum RandomChange {
    Api(Vec<Operation>),
    Trial(Vec<Operation>),
    EndTrial {
        is_kept: bool,
    },
    /// The objects of a file that replaces the configuration, by a reload or by the API.
    File {
        text: String,
        is_reload: bool,
    },
}

pub(super) struct ChangeGenerator {
    rng: SeededRng,
    /// The number in the newest name.
    last_number: usize,
    addresses: [SocketAddr; 3],
    /// A file with a certificate and its key, which also serves as the CA of clients.
    pem_file: String,
}

impl ChangeGenerator {
    pub(super) fn new(seed: u64, directory: &Path) -> ChangeGenerator {
        let (certificate, key) = weir_tls::self_signed(&[HOSTS[1], HOSTS[7]]).unwrap();
        let pem_file = directory.join("site.pem");
        std::fs::write(&pem_file, certificate + &key).unwrap();
        ChangeGenerator {
            rng: SeededRng::new(seed),
            last_number: 9,
            addresses: std::array::from_fn(|_| free_address()),
            pem_file: pem_file.display().to_string(),
        }
    }

    /// Returns the objects of the first configuration. Its ports are shared, so that other nodes
    /// can start from an export.
    pub(super) fn first_file(&self, is_large: bool) -> String {
        let [plain, secure, relay] = self.addresses;
        let pem_file = &self.pem_file;
        let map: Vec<_> = (0..MANY)
            .map(|number| format!("{{ key = 'k{number}', group = 'g{}' }}", number % 2))
            .collect();
        let map = map.join(", ");
        let mut text = format!(
            "hash_seed = 7
            certificate = [{{ name = 'own', cert_file = '{pem_file}' }}]
            [[listener]]\nname = 'l0'\naddress = '{plain}'\nshare_port = true
            [[listener]]\nname = 'l1'\naddress = '{secure}'\nshare_port = true\ntls = {{}}
            [[listener]]\nname = 'l2'\naddress = '{relay}'\nshare_port = true
            protocol = 'tcp'\ngroup = 'g0'
            [[shard]]\nname = 'r0'\nkey = {{ header = 'x-tenant' }}\nmap = [{map}]
            [[shard]]\nname = 'r1'\nkey = {{ host = true }}\nmodulo = ['g0', 'g1']
            [[site]]\nname = 's2'\nhosts = 'c.internal'\nshard = 'r1'\ntls.min_version = '1.3'
            [[site]]\nname = 's0'\nhosts = 'a.internal'\nshard = 'r0'
            [[site]]\nname = 's1'\nhosts = 'b.internal'\ngroup = 'g2'\ncertificate = 'own'
            route = [{{ path_prefix = '/a', group = 'g3', require = 'gpu' }}]
            [[group]]\nname = 'g4'\ncheck = false\nbackends = '127.0.0.1:9005'
            [[group]]\nname = 'g0'\ncheck = false\nbackends = '127.0.0.1:9001'
            [[group]]\nname = 'g1'\ncheck = false\nbackends = ['127.0.0.1:9002', 'localhost:9010']
            [[group]]\nname = 'g2'\ncheck = false\nbackends = ['127.0.0.1:9001', 'localhost:9011']
            [[group]]\nname = 'g3'\ncheck = false\npolicy = 'maglev'
            backend = [{{ address = '127.0.0.1:9003', labels = ['gpu'] }}]\n"
        );
        for number in (0..MANY).filter(|_| is_large) {
            text += &format!(
                "[[site]]\nname = 'idle{number}'\nhosts = 'idle{number}.internal'
                group = 'unused{number}'
                [[group]]\nname = 'unused{number}'\ncheck = false\nbackends = '127.0.0.1:9001'\n"
            );
        }
        text
    }

    /// Returns every kind of change, in a random order.
    pub(super) fn kinds(&mut self) -> Vec<ChangeKind> {
        let mut kinds = ChangeKind::ALL.to_vec();
        kinds.sort_by_cached_key(|_| self.rng.below(u64::MAX));
        kinds
    }

    /// Returns a change of this kind; `None` if the document has nothing to apply it to.
    pub(super) fn change(&mut self, kind: ChangeKind, document: &Document) -> Option<RandomChange> {
        use ChangeKind as Kind;
        let ops = match kind {
            Kind::AddTenant => self.add_tenant(),
            Kind::RemoveTenant => {
                let site = self.member(document, &Family::Sites)?;
                let group = Family::Groups.member(document.value(&site)?.get("group")?.as_str()?);
                vec![delete(site), delete(group)]
            }
            Kind::AddSiteWithTls => vec![self.add_site_with_tls(document)?],
            Kind::RemoveSiteWithTls => {
                let mut sites = document.members(&Family::Sites);
                sites.retain(|site| has_key(document, site, "tls"));
                vec![delete(self.pick(&sites)?)]
            }
            Kind::ChangeSite => vec![self.change_site(document)?],
            Kind::PutRoute => vec![self.put_route(document, None)?],
            Kind::RequireLabels => vec![self.put_route(document, Some("gpu"))?],
            Kind::RemoveRoute => {
                let site = self.name(document, &Family::Sites)?;
                vec![delete(self.member(document, &Family::Routes(site))?)]
            }
            Kind::ChangeDefaults => {
                let deny = self.pick(&[json!("192.0.2.0/24"), json!("198.51.100.7")])?;
                let path = Family::Sites.member(weir_config::SITE_DEFAULTS);
                vec![patch(path, json!({"deny": deny}))]
            }
            Kind::AddGroup => vec![self.add_group()],
            Kind::ChangeGroup => vec![self.change_group(document)?],
            Kind::RemoveGroup => vec![delete(self.member(document, &Family::Groups)?)],
            Kind::AddBackend => {
                let group = self.name(document, &Family::Groups)?;
                vec![self.add_backend(group)]
            }
            Kind::AddBackendWhereLabelsAreRequired => {
                let group = self.pick(&groups_with_required_labels(document))?;
                vec![self.add_backend(group)]
            }
            Kind::AddBackendBesideName => {
                let group = self.pick(&groups_with_names(document))?;
                vec![self.add_backend(group)]
            }
            Kind::ChangeBackend => vec![self.change_backend(document)?],
            Kind::SetState => {
                let state = self.pick(&[json!("maint"), json!("drain"), Value::Null])?;
                vec![patch(self.backend(document)?, json!({"state": state}))]
            }
            Kind::RemoveBackend => vec![delete(self.backend(document)?)],
            Kind::SetMapEntry => {
                let destination = section(self.destination(document)?);
                vec![self.set_map_entry(document, Some(destination))?]
            }
            Kind::RemoveMapEntry => vec![self.set_map_entry(document, None)?],
            Kind::AddShardRule => self.add_shard_rule(document)?,
            Kind::ChangeShardRule => vec![self.change_shard_rule(document)?],
            Kind::RemoveShardRule => self.remove_shard_rule(document)?,
            Kind::ChangeListener => {
                let deny = self.pick(&[json!("198.51.100.0/24"), json!("203.0.113.1")])?;
                let listener = self.member(document, &Family::Listeners)?;
                vec![patch(listener, json!({"deny": deny}))]
            }
            Kind::RenameGroup => return self.rename(document, &Family::Groups),
            Kind::RenameSite => return self.rename(document, &Family::Sites),
            Kind::RenameListener => return self.rename(document, &Family::Listeners),
            Kind::RenameShardRule => return self.rename(document, &Family::Shards),
            Kind::ExchangeGroupNames => return self.exchange_group_names(document),
            Kind::TrialOfSite => return self.trial_of_site(document),
            Kind::TrialOfGroup => return self.trial_of_group(document),
            Kind::EndTrial => {
                let is_kept = self.rng.percent(50);
                return Some(RandomChange::EndTrial { is_kept });
            }
        };
        Some(RandomChange::Api(ops))
    }

    fn add_tenant(&mut self) -> Vec<Operation> {
        let group = self.add_group();
        let name = group.path().name().map(|name| &**name);
        let site = json!({"hosts": self.hosts(), "group": name});
        vec![group, put(self.new_member(&Family::Sites), site)]
    }

    fn add_site_with_tls(&mut self, document: &Document) -> Option<Operation> {
        let mut site = self.destination(document)?;
        site["hosts"] = self.hosts();
        site["tls"] = self.site_tls()?;
        site["certificate"] = self.pick(&[Value::Null, json!("own"), json!(false)])?;
        if self.rng.percent(30) {
            site["listeners"] = json!(*self.name(document, &Family::Listeners)?);
        }
        Some(put(self.new_member(&Family::Sites), site))
    }

    fn site_tls(&mut self) -> Option<Value> {
        let pem_file = self.pem_file.clone();
        self.pick(&[
            json!({"min_version": "1.3"}),
            json!({"client_auth": {"ca_file": pem_file}}),
            json!({"client_auth": {"ca_file": pem_file, "mode": "optional"}}),
            json!("passthrough"),
        ])
    }

    fn change_site(&mut self, document: &Document) -> Option<Operation> {
        let keys = match self.rng.below(6) {
            0 => json!({"hosts": self.hosts()}),
            1 => json!({"tls": self.site_tls()?}),
            2 => json!({"certificate": self.pick(&[Value::Null, json!("own"), json!(false)])?}),
            3 => json!({"listeners": *self.name(document, &Family::Listeners)?}),
            _ => self.site_behaviour(document)?,
        };
        Some(patch(self.member(document, &Family::Sites)?, keys))
    }

    /// Returns keys of a site that can be on trial.
    fn site_behaviour(&mut self, document: &Document) -> Option<Value> {
        let header = format!("x-version: {}", self.rng.below(100));
        let destination = self.destination(document)?;
        self.pick(&[destination, json!({"request": {"set_header": header}})])
    }

    fn put_route(&mut self, document: &Document, label: Option<&str>) -> Option<Operation> {
        let routes = Family::Routes(self.name(document, &Family::Sites)?);
        let mut route = self.destination(document)?;
        route["path_prefix"] = json!(self.pick(&["/a", "/a/b", "/b"])?);
        route["require"] = json!(label);
        let first = document.members(&routes).into_iter().next();
        let first = first.and_then(|route| route.name().cloned());
        Some(Operation::Put {
            path: routes.member(&format!("route-{}", 1 + self.rng.below(3))),
            value: without_nulls(route),
            place: first.map(SiblingPosition::Before),
        })
    }

    fn add_group(&mut self) -> Operation {
        let backend = without_nulls(self.backend_keys());
        let group = json!({"check": false, "backend": [backend]});
        put(self.new_member(&Family::Groups), group)
    }

    fn change_group(&mut self, document: &Document) -> Option<Operation> {
        let keys = self.pick(&[
            json!({"policy": "maglev"}),
            json!({"policy": "ring_hash"}),
            json!({"retries": 1}),
            json!({"request": {"replace_path": {"prefix": "/a", "with": "/b"}}}),
            json!({"request": null}),
        ])?;
        Some(patch(self.member(document, &Family::Groups)?, keys))
    }

    fn add_backend(&mut self, group: Arc<str>) -> Operation {
        let path = self.new_member(&Family::Backends(group));
        put(path, self.backend_keys())
    }

    fn backend_keys(&mut self) -> Value {
        let address = if self.rng.percent(25) {
            format!("localhost:{}", 9010 + self.rng.below(4))
        } else {
            format!("127.0.0.1:{}", 9001 + self.rng.below(8))
        };
        json!({"address": address, "labels": self.rng.percent(60).then_some(["gpu"])})
    }

    fn change_backend(&mut self, document: &Document) -> Option<Operation> {
        let weight = json!({"weight": self.rng.below(4)});
        let keys = self.pick(&[weight, json!({"labels": ["gpu"]}), json!({"labels": null})])?;
        Some(patch(self.backend(document)?, keys))
    }

    fn set_map_entry(
        &mut self,
        document: &Document,
        destination: Option<Section>,
    ) -> Option<Operation> {
        Some(Operation::SetMapEntry {
            path: self.member(document, &Family::Shards)?,
            key: self.pick(&KEYS)?.to_owned(),
            destination: destination.map(|keys| without_nulls(keys.into())),
        })
    }

    /// Adds a rule, and sometimes sends a site to it in the same change.
    fn add_shard_rule(&mut self, document: &Document) -> Option<Vec<Operation>> {
        let one = self.name(document, &Family::Groups)?;
        let other = self.name(document, &Family::Groups)?;
        let mut rule = self.pick(&[
            json!({"hash": {"groups": [{"group": *one}, {"group": *other}]}}),
            json!({"modulo": [*one, *other]}),
            json!({"map": [{"key": KEYS[0], "group": *one}], "default": *other}),
        ])?;
        rule["key"] = self.pick(&[json!({"header": "x-tenant"}), json!({"path": true})])?;
        rule["require"] = json!(self.rng.percent(25).then_some("gpu"));
        let path = self.new_member(&Family::Shards);
        let destination = json!({"group": null, "shard": **path.name()?});
        let mut ops = vec![put(path, rule)];
        if self.rng.percent(50) {
            ops.push(patch(self.member(document, &Family::Sites)?, destination));
        }
        Some(ops)
    }

    fn change_shard_rule(&mut self, document: &Document) -> Option<Operation> {
        let default = json!({"default": *self.name(document, &Family::Groups)?});
        let keys = self.pick(&[
            default,
            json!({"require": "gpu"}),
            json!({"require": null}),
            json!({"handover": "1h"}),
        ])?;
        Some(patch(self.member(document, &Family::Shards)?, keys))
    }

    /// Removes a rule other than the first, and sends its sites to a group.
    fn remove_shard_rule(&mut self, document: &Document) -> Option<Vec<Operation>> {
        let rule = self.pick(document.members(&Family::Shards).get(1..)?)?;
        let name = json!(**rule.name()?);
        let group = json!({"shard": null, "group": *self.name(document, &Family::Groups)?});
        let mut sites = document.members(&Family::Sites);
        sites.retain(|site| document.value(site).and_then(|keys| keys.get("shard")) == Some(&name));
        let moves = sites.into_iter().map(|site| patch(site, group.clone()));
        Some(moves.chain([delete(rule)]).collect())
    }

    fn rename(&mut self, document: &Document, family: &Family) -> Option<RandomChange> {
        let old = format!("{:?}", self.name(document, family)?);
        let new = format!("{:?}", self.new_member(family).name()?);
        let text = to_toml(&Section::new(), document);
        Some(RandomChange::File {
            text: text.replace(&old, &new),
            is_reload: self.rng.percent(50),
        })
    }

    fn exchange_group_names(&mut self, document: &Document) -> Option<RandomChange> {
        let one = format!("{:?}", self.name(document, &Family::Groups)?);
        let other = format!("{:?}", self.name(document, &Family::Groups)?);
        let text = to_toml(&Section::new(), document);
        let parts: Vec<_> = text
            .split(&one)
            .map(|part| part.replace(&other, &one))
            .collect();
        Some(RandomChange::File {
            text: parts.join(&other),
            is_reload: self.rng.percent(50),
        })
    }

    fn trial_of_site(&mut self, document: &Document) -> Option<RandomChange> {
        let op = if self.rng.percent(50) {
            let keys = self.site_behaviour(document)?;
            patch(self.member(document, &Family::Sites)?, keys)
        } else {
            let label = self.rng.percent(30).then_some("gpu");
            self.put_route(document, label)?
        };
        Some(RandomChange::Trial(vec![op]))
    }

    fn trial_of_group(&mut self, document: &Document) -> Option<RandomChange> {
        let ops = match self.rng.below(3) {
            0 => vec![self.change_group(document)?],
            1 => vec![self.change_backend(document)?],
            _ => {
                let group = self.add_group();
                let keys = json!({"shard": null, "group": **group.path().name()?});
                vec![group, patch(self.member(document, &Family::Sites)?, keys)]
            }
        };
        Some(RandomChange::Trial(ops))
    }

    /// Returns one or two hosts, or null for all other hosts.
    fn hosts(&mut self) -> Value {
        let count = self.pick(&[0, 1, 1, 1, 1, 2]).unwrap_or_default();
        let hosts: Vec<_> = (0..count).filter_map(|_| self.pick(&HOSTS)).collect();
        json!((count > 0).then_some(hosts))
    }

    /// Returns a group or a shard rule, with null for the other key.
    fn destination(&mut self, document: &Document) -> Option<Value> {
        Some(if self.rng.percent(25) {
            json!({"group": null, "shard": *self.name(document, &Family::Shards)?})
        } else {
            json!({"group": *self.name(document, &Family::Groups)?, "shard": null})
        })
    }

    fn backend(&mut self, document: &Document) -> Option<ObjectPath> {
        let group = self.name(document, &Family::Groups)?;
        self.member(document, &Family::Backends(group))
    }

    /// Picks an object. Those that only make the configuration large are picked rarely.
    fn member(&mut self, document: &Document, family: &Family) -> Option<ObjectPath> {
        let mut members = document.members(family);
        let is_any = self.rng.percent(10);
        members.retain(|member| {
            let name = member.name().map_or("", |name| name);
            let is_filler = name.starts_with("idle") || name.starts_with("unused");
            name != weir_config::SITE_DEFAULTS && (is_any || !is_filler)
        });
        self.pick(&members)
    }

    fn name(&mut self, document: &Document, family: &Family) -> Option<Arc<str>> {
        self.member(document, family)?.name().cloned()
    }

    /// Returns a path whose name no object of any family has had.
    fn new_member(&mut self, family: &Family) -> ObjectPath {
        self.last_number += 1;
        family.member(&format!("n{}", self.last_number))
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        let position = self.rng.below(items.len() as u64);
        items.get(position as usize).cloned()
    }
}

fn groups_with_required_labels(document: &Document) -> Vec<Arc<str>> {
    let sites = document.members(&Family::Sites);
    let names = sites.iter().filter_map(ObjectPath::name);
    names
        .flat_map(|site| document.members(&Family::Routes(Arc::clone(site))))
        .filter(|route| has_key(document, route, "require"))
        .filter_map(|route| Some(document.value(&route)?.get("group")?.as_str()?.into()))
        .collect()
}

fn groups_with_names(document: &Document) -> Vec<Arc<str>> {
    let has_name = |backend: &ObjectPath| {
        let address = document.value(backend).map(|keys| &keys["address"]);
        address.is_some_and(|address| address.to_string().contains("localhost"))
    };
    let groups = document.members(&Family::Groups);
    let names = groups.iter().filter_map(ObjectPath::name).cloned();
    names
        .filter(|group| {
            let backends = document.members(&Family::Backends(Arc::clone(group)));
            backends.iter().any(has_name)
        })
        .collect()
}

fn has_key(document: &Document, path: &ObjectPath, key: &str) -> bool {
    document
        .value(path)
        .is_some_and(|keys| keys.contains_key(key))
}

fn put(path: ObjectPath, value: Value) -> Operation {
    Operation::Put {
        path,
        value: without_nulls(value),
        place: None,
    }
}

fn patch(path: ObjectPath, value: Value) -> Operation {
    let value = section(value);
    Operation::Patch { path, value }
}

fn delete(path: ObjectPath) -> Operation {
    Operation::Delete { path }
}

fn section(value: Value) -> Section {
    serde_json::from_value(value).unwrap()
}

fn without_nulls(value: Value) -> Section {
    let mut keys = section(value);
    keys.retain(|_, value| !value.is_null());
    keys
}
