//! Applies a change to a checked configuration. Only the objects that the change touches are read;
//! all others are the same `Arc` as before.
//!
//! Mistakes and rare cases are left to [`load_objects`](crate::load_objects), which reads
//! everything: so each mistake is worded in one place, and a check here may be stricter than there.

pub(crate) mod index;
pub(crate) mod trial;

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;
use std::slice;
use std::sync::Arc;

use crate::Config;
use crate::reader::address::{BackendAddress, HostAddress};
use crate::reader::declare::Field as _;
use crate::reader::problem::{ConfigOrigin, KEPT_MAX, Problem, ProblemKind, Reader};
use crate::reader::references::{GroupRef, REMOVE_GROUP, ShardRef, unused_group};
use crate::reader::value::{Data, Object, Place, Value};
use crate::sections::Derived;
use crate::sections::certificate::CertificateConfig;
use crate::sections::group::backend::{BACKENDS_MAX, BackendConfig};
use crate::sections::group::{self, GroupConfig};
use crate::sections::listener::{DestinationRef, ListenerConfig};
use crate::sections::shard::ShardConfig;
use crate::sections::site::SiteConfig;
use crate::sections::site::certificate::SiteCertificate;
use crate::validate::own_interfaces::OwnInterfaces;
use crate::validate::shard_chains::Chains;
use crate::validate::table_space::algorithms_of;
use crate::validate::unreachable_routes::LOOKUPS_MAX;
use crate::validate::{CERTIFICATES_MAX, GROUPS_MAX, SITES_MAX, certificates, sites};
use index::{ObjectIndex, destinations_of};

/// The objects that a change touches. New ones come after all others of their kind.
pub struct ObjectChanges<'o> {
    /// New and changed certificates.
    pub certificates: Vec<Object<'o>>,
    /// New groups, and those with other settings, with all of their backends.
    pub groups: Vec<Object<'o>>,
    /// Groups of which only backends differ.
    pub backends: Vec<BackendChanges<'o>>,
    /// Shard rules with other settings.
    pub shards: Vec<Object<'o>>,
    /// New and changed sites, with all of their routes.
    pub sites: Vec<Object<'o>>,
    /// Removed sites, of which only the names are read.
    pub removed_sites: Vec<Object<'o>>,
    /// Returns the path of the group with this name, for messages.
    pub path_of_group: fn(&str) -> String,
}

/// A change to some backends of a group.
pub struct BackendChanges<'o> {
    /// The group, with its name and the backends that are new or changed.
    pub group: Object<'o>,
    /// Ids of the removed backends.
    pub removed: Vec<&'o str>,
}

/// An object of which a configuration has a list, each with another name.
trait NamedObject: PartialEq {
    fn name(&self) -> Option<&str>;
}

impl NamedObject for CertificateConfig {
    fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }
}

impl NamedObject for GroupConfig {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl NamedObject for ListenerConfig {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl NamedObject for ShardConfig {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

impl NamedObject for SiteConfig {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }
}

/// Replaces each object that is equal to the one with its name in `before` by that one.
fn share<'o, T: NamedObject + 'o>(
    objects: impl Iterator<Item = &'o mut Arc<T>>,
    before: impl IntoIterator<Item = &'o Arc<T>>,
) {
    let known: HashMap<Option<&str>, &Arc<T>> = before
        .into_iter()
        .map(|object| (object.name(), object))
        .collect();
    for object in objects {
        if let Some(known) = known.get(&object.name()).filter(|known| **known == object) {
            *object = Arc::clone(known);
        }
    }
}

/// The configuration after a change, while it is made.
struct ChangedConfig<'c> {
    before: &'c Config,
    config: Config,
    index: ObjectIndex,
    own: OwnInterfaces,
    /// The groups that are read, and everything that may be used now but not before, or the
    /// reverse.
    touched: BTreeSet<DestinationRef>,
}

impl Config {
    /// Returns the configuration after a change. Returns `None` if everything must be read: because
    /// of a mistake, or because the change affects objects that it does not touch.
    #[must_use]
    pub fn changed(&self, changes: &ObjectChanges<'_>) -> Option<Config> {
        let index = Option::clone(&self.index)?;
        // With this many, others may have been left out.
        if self.warnings.len() >= KEPT_MAX {
            return None;
        }
        let mut paths: Vec<&dyn Display> = vec![&""];
        let of_backends = changes.backends.iter().map(|changes| &changes.group);
        let objects = changes
            .certificates
            .iter()
            .chain(&changes.groups)
            .chain(of_backends)
            .chain(&changes.shards)
            .chain(&changes.sites)
            .chain(&changes.removed_sites);
        let values = objects.map(|object| Value::from_object(object, &mut paths));
        let mut root = Value::new(0, Data::List(values.collect()));
        root.number(&mut 0);
        let mut reader = Reader::new(ConfigOrigin::Objects(&paths));
        reader.site_defaults.clone_from(&index.site_defaults);
        reader.regex_bytes = index.regex_bytes;
        reader.route_lookups = index.route_lookups;

        let mut next = ChangedConfig {
            before: self,
            config: self.clone(),
            index,
            own: self.own_interfaces(),
            touched: BTreeSet::new(),
        };
        let mut written = root.items().iter();
        for keys in written.by_ref().take(changes.certificates.len()) {
            next.put_certificate(keys, &mut reader)?;
        }
        for keys in written.by_ref().take(changes.groups.len()) {
            next.put_group(keys, &mut reader)?;
        }
        for (changes, keys) in changes.backends.iter().zip(written.by_ref()) {
            next.change_backends(keys, &changes.removed, &mut reader)?;
        }
        reader.references = next.index.positions.clone().into();
        for keys in written.by_ref().take(changes.shards.len()) {
            next.put_shard(keys, &mut reader)?;
        }
        let (sites, removed) = written.as_slice().split_at(changes.sites.len());
        next.change_sites(sites, removed, &mut reader)?;

        if reader.route_lookups > LOOKUPS_MAX || reader.has_warning(Place::UNCHANGED) {
            return None;
        }
        next.index.regex_bytes = reader.regex_bytes;
        next.index.route_lookups = reader.route_lookups;
        let warnings = reader.finish(&root).ok()?;
        next.finish(&paths[1..], warnings, changes.path_of_group)
    }

    /// Returns the same configuration, which shares all equal objects with `before`.
    #[must_use]
    pub fn sharing(mut self, before: &Config) -> Config {
        share(self.certificates.iter_mut(), &before.certificates);
        share(self.groups.iter_mut(), &before.groups);
        share(self.listeners.iter_mut(), &before.listeners);
        share(self.shards.iter_mut(), &before.shards);
        share(self.sites.iter_mut(), &before.sites);
        if let Derived(Some(index)) = &mut self.index {
            let sites = self.sites.iter();
            index.sites = sites
                .map(|site| (Arc::clone(&site.name), Arc::clone(site)))
                .collect();
        }
        self
    }
}

impl ChangedConfig<'_> {
    fn put_certificate(&mut self, keys: &Value<'_>, reader: &mut Reader<'_>) -> Option<()> {
        let certificate = Arc::new(CertificateConfig::read(keys, None, reader)?);
        certificates::check_ordered([&certificate], &self.config, slice::from_ref(keys), reader);
        let certificates = &mut self.config.certificates;
        let positions = &mut self.index.positions.certificates;
        let name = certificate.name.clone()?;
        match positions.get(&name) {
            Some(at) => certificates[*at] = certificate,
            // The first one may be useless, because no listener has TLS.
            None if certificates.is_empty() || certificates.len() >= CERTIFICATES_MAX => {
                return None;
            }
            None => {
                positions.insert(name, certificates.len());
                certificates.push(certificate);
            }
        }
        Some(())
    }

    fn put_group(&mut self, keys: &Value<'_>, reader: &mut Reader<'_>) -> Option<()> {
        let group = GroupConfig::read(keys, None, reader)?;
        let mut backends = group.backends.iter();
        if !backends.all(|backend| self.may_have(backend)) {
            return None;
        }
        self.set_group(group)
    }

    fn change_backends(
        &mut self,
        keys: &Value<'_>,
        removed: &[&str],
        reader: &mut Reader<'_>,
    ) -> Option<()> {
        let at = *self.index.positions.groups.get(keys.get("name")?.text()?)?;
        let mut group = GroupConfig::clone(&self.config.groups[at]);
        for id in removed {
            group.backends.remove(id);
        }
        for keys in keys.get("backend").map_or(&[][..], Value::items) {
            let backend = BackendConfig::read(keys, None, reader)?;
            let mut others = group.backends.iter().filter(|other| other.id != backend.id);
            if !self.may_have(&backend) || others.any(|other| other.address == backend.address) {
                return None;
            }
            group.backends.put(backend);
        }
        if !group.may_be_empty() {
            if group.backends.is_empty() {
                return None;
            }
            group::check_traffic(&group, keys.place, reader);
        }
        self.set_group(group)
    }

    /// Reports whether the address of a backend is not one of weir's own.
    fn may_have(&self, backend: &BackendConfig) -> bool {
        match &backend.address {
            BackendAddress::Host(HostAddress::Socket(address)) => {
                self.own.reached_at(address).is_none()
            }
            _ => true,
        }
    }

    fn set_group(&mut self, group: GroupConfig) -> Option<()> {
        let known = self.index.positions.groups.get(&group.name).copied();
        let at = known.unwrap_or(self.config.groups.len());
        if at >= GROUPS_MAX || group.backends.len() > BACKENDS_MAX {
            return None;
        }
        let before = known.map(|at| &*self.config.groups[at]);
        if self.index.labelled.contains(&GroupRef(at)) && !has_same_labels(before?, &group) {
            return None;
        }
        self.index.room = self.index.room.after_group(before, &group)?;
        if known.is_none() {
            let positions = &mut self.index.positions.groups;
            positions.insert(Arc::clone(&group.name), at);
        }
        self.index.set_group(at, &group);
        self.config.groups.put(at, Arc::new(group));
        self.touched.insert(DestinationRef::Group(GroupRef(at)));
        Some(())
    }

    fn put_shard(&mut self, keys: &Value<'_>, reader: &mut Reader<'_>) -> Option<()> {
        let at = *self.index.positions.shards.get(keys.get("name")?.text()?)?;
        let shard = ShardConfig::read(keys, None, reader)?;
        let before = &self.config.shards[at];
        let requires_same = before.require == shard.require
            && (shard.require.is_empty() || before.groups() == shard.groups());
        let is_used = self.index.is_used(DestinationRef::Shard(ShardRef(at)));
        if !is_used || !requires_same || !Chains::are_same(ShardRef(at), before, &shard) {
            return None;
        }
        self.index.room = self.index.room.after_shard(before, &shard)?;
        for destination in before.named_destinations() {
            self.index.remove_use(destination);
            self.touched.insert(destination);
        }
        for destination in shard.named_destinations() {
            self.index.add_use(destination);
            self.touched.insert(destination);
        }
        self.config.shards[at] = Arc::new(shard);
        Some(())
    }

    fn change_sites(
        &mut self,
        written: &[Value<'_>],
        removed: &[Value<'_>],
        reader: &mut Reader<'_>,
    ) -> Option<()> {
        // All former sites go first, because hosts may move from one to another.
        let mut positions = Vec::new();
        for keys in written.iter().chain(removed) {
            let known = self.index.sites.get(keys.get("name")?.text()?).cloned();
            positions.push(known.as_ref().and_then(|known| {
                let mut sites = self.config.sites.iter();
                sites.position(|site| Arc::ptr_eq(site, known))
            }));
            if let Some(site) = known {
                self.touched.extend(destinations_of(&site));
                self.index.remove_site(&site, &self.config);
                if requires_labels(&site) {
                    return None;
                }
            }
        }
        for (keys, position) in written.iter().zip(&positions) {
            let site = Arc::new(SiteConfig::read(keys, None, reader)?);
            sites::check_with_others(&site, &self.config, &self.index.chains, keys, reader);
            if requires_labels(&site)
                || !self.has_certificate(&site)
                || !self.has_own_hosts(&site)
                || !self.index.rate_zones.admit(&site)
            {
                return None;
            }
            self.touched.extend(destinations_of(&site));
            self.index.add_site(&site, &self.config);
            match position {
                Some(position) => self.config.sites[*position] = site,
                None => self.config.sites.push(site),
            }
        }
        let mut gone: Vec<usize> = positions.drain(written.len()..).flatten().collect();
        gone.sort_unstable();
        for position in gone.into_iter().rev() {
            self.config.sites.remove(position);
        }
        (self.config.sites.len() <= SITES_MAX).then_some(())
    }

    /// Reports whether the certificate that a site names exists.
    fn has_certificate(&self, site: &SiteConfig) -> bool {
        match &site.certificate {
            Some(SiteCertificate::Named(name)) => {
                self.index.positions.certificates.contains_key(name)
            }
            Some(SiteCertificate::NotOrdered) | None => true,
        }
    }

    /// Reports whether no other site has a host of this one on the same listener, or with another
    /// certificate.
    fn has_own_hosts(&self, site: &SiteConfig) -> bool {
        let own = self.config.listeners_of(site).map(|(at, _)| at);
        let own: BTreeSet<usize> = own.collect();
        let hosts = site.host_keys().into_iter();
        let mut others = hosts.filter_map(|host| self.index.hosts.get(&host.cloned()));
        others.all(|others| {
            let mut others = others.iter().filter_map(|name| self.index.sites.get(name));
            others.all(|other| {
                let same_certificate = match (&site.certificate, &other.certificate) {
                    (Some(SiteCertificate::Named(own)), Some(SiteCertificate::Named(other))) => {
                        own == other
                    }
                    _ => true,
                };
                let mut listeners = self.config.listeners_of(other);
                same_certificate && listeners.all(|(at, _)| !own.contains(&at))
            })
        })
    }

    /// Returns the configuration with its warnings: `new` ones about the objects that were `read`,
    /// and the former ones about all others.
    fn finish(
        mut self,
        read: &[&dyn Display],
        new: Vec<Problem>,
        path_of_group: fn(&str) -> String,
    ) -> Option<Config> {
        let before = self.before.index.as_ref()?;
        // A listener without sites may need another destination, or a certificate.
        let mut served = before.served.iter().zip(&self.index.served);
        if served.any(|(before, now)| (*before == 0) != (*now == 0)) {
            return None;
        }
        let mut warnings = Vec::clone(&self.before.warnings);
        if !warnings.is_empty() {
            for path in read {
                let path = path.to_string();
                warnings.retain(|warning| {
                    let inside = warning.file.strip_prefix(&path);
                    !inside.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
                });
            }
        }
        warnings.extend(new);
        for destination in &self.touched {
            let is_used = self.index.is_used(*destination);
            match destination {
                DestinationRef::Shard(_) if is_used != before.is_used(*destination) => return None,
                DestinationRef::Shard(_) => {}
                DestinationRef::Group(group) => {
                    let name = &self.config.group(*group).name;
                    let kind = ProblemKind::UnusedGroup(name.to_string());
                    warnings.retain(|warning| warning.kind != kind);
                    if !is_used {
                        warnings.push(Problem {
                            file: path_of_group(name),
                            line: 0,
                            column: 0,
                            key: "name".to_owned(),
                            what: unused_group(name),
                            fix: REMOVE_GROUP.to_owned(),
                            kind,
                        });
                    }
                }
            }
        }
        if warnings.len() >= KEPT_MAX {
            return None;
        }
        self.config.warnings = Derived(warnings);
        self.config.index = Derived(Some(self.index));
        Some(self.config)
    }
}

/// Reports whether a site sends requests only to backends with some labels.
fn requires_labels(site: &SiteConfig) -> bool {
    site.routes.iter().any(|route| !route.require.is_empty())
}

/// Reports whether the backends of a group satisfy the same requirements as before, and the subsets
/// for these take the same space.
fn has_same_labels(before: &GroupConfig, now: &GroupConfig) -> bool {
    let [old, new] =
        [before, now].map(|group| group.backends.iter().map(|backend| &backend.labels));
    let mut algorithms = algorithms_of(before).chain(algorithms_of(now));
    before.backends_file == now.backends_file && old.eq(new) && algorithms.next().is_none()
}
