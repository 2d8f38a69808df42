//! A table that is compiled from the last one equals a table that is compiled from nothing.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Instant;
use weir_fixtures::simulated::sweep_size;

use weir_balance::table::Group;
use weir_config::{GroupConfig, HostPattern, ObjectList, SiteConfig};
use weir_tls::{Certificate, CertificateOrigin, CertificateSet, CertificateSource, TlsFiles};

use super::*;
use crate::compare::compare;
use crate::explain::{HypotheticalRequest, RouteOutcome, explain};

const HOSTS: usize = 6;

/// A configuration that changes at random.
#[derive(Clone)]
struct Draft {
    groups: Vec<DraftGroup>,
    sites: Vec<DraftSite>,
    shards: Vec<DraftShard>,
    /// The numbers of listeners besides the default ones.
    listeners: Vec<usize>,
    hash_seed: usize,
    /// The addresses of each name that backends have.
    names: [usize; 3],
    has_certificate: bool,
}

#[derive(Clone)]
struct DraftGroup {
    number: usize,
    settings: usize,
    /// The address of each backend, and its settings.
    backends: Vec<(usize, usize)>,
}

#[derive(Clone)]
struct DraftSite {
    number: usize,
    hosts: BTreeSet<usize>,
    settings: usize,
    /// Positions of groups or rules.
    leads_to: [usize; 2],
}

#[derive(Clone)]
struct DraftShard {
    number: usize,
    settings: usize,
    groups: [usize; 2],
}

/// A random change: its kind, and numbers that choose objects and settings.
type Change = (usize, usize, usize, usize);

impl Draft {
    fn new() -> Draft {
        let group = |number| DraftGroup {
            number,
            settings: 0,
            backends: vec![(0, 0), (1, 4)],
        };
        let site = |number| DraftSite {
            number,
            hosts: [number].into(),
            settings: 0,
            leads_to: [number, 0],
        };
        Draft {
            groups: (0..3).map(group).collect(),
            sites: (0..3).map(site).collect(),
            shards: Vec::new(),
            listeners: Vec::new(),
            hash_seed: 0,
            names: [1, 2, 0],
            has_certificate: false,
        }
    }

    fn reorder(&mut self, kind: usize, position: usize) {
        let (groups, sites) = (self.groups.len(), self.sites.len());
        match kind % 5 {
            0 | 1 => self.groups.swap(0, position % groups),
            2 => self.sites.swap(0, position % sites),
            3 => self.shards.reverse(),
            _ => self.listeners.reverse(),
        }
    }

    /// Returns the draft after a change, which may be invalid.
    fn after(&self, (kind, which, one, other): Change) -> Draft {
        let mut next = self.clone();
        let group = which % self.groups.len();
        let site = which % self.sites.len();
        let free = |used: &[usize]| (0..).find(|number| !used.contains(number)).unwrap_or(0);
        match kind {
            0..=2 => {
                let backends = &mut next.groups[group].backends;
                match backends.iter_mut().find(|it| it.0 == one % 6) {
                    Some(backend) => backend.1 = other,
                    None => backends.push((one % 6, other)),
                }
            }
            3 => {
                next.groups[group].backends.pop();
            }
            4 => next.groups[group].settings = one,
            5 | 6 => {
                let used: Vec<usize> = self.groups.iter().map(|group| group.number).collect();
                let new = DraftGroup {
                    number: free(&used),
                    ..self.groups[group].clone()
                };
                let place = if kind == 5 { self.groups.len() } else { group };
                next.groups.insert(place, new);
            }
            7 => {
                next.groups.remove(group);
            }
            8..=10 => {
                let site = &mut next.sites[site];
                (site.settings, site.leads_to) = (one, [other, other / 7]);
            }
            11 | 12 => next.move_host(one % HOSTS, site, other % self.sites.len()),
            13 | 14 => {
                let used: Vec<usize> = self.sites.iter().map(|site| site.number).collect();
                let new = DraftSite {
                    number: free(&used),
                    hosts: [one % HOSTS].into(),
                    ..self.sites[site].clone()
                };
                let place = if kind == 13 { self.sites.len() } else { site };
                next.sites.insert(place, new);
            }
            15 | 16 => {
                next.sites.remove(site);
            }
            17 => {
                let used: Vec<usize> = self.shards.iter().map(|shard| shard.number).collect();
                next.shards.push(DraftShard {
                    number: free(&used),
                    settings: one,
                    groups: [other, other / 7],
                });
            }
            18 => {
                next.shards.pop();
            }
            19 => match self.listeners.iter().position(|it| *it == one % 3) {
                Some(at) => drop(next.listeners.remove(at)),
                None => next.listeners.push(one % 3),
            },
            20 => next.hash_seed = one % 2,
            21 | 22 => next.names[one % 3] = other % 4,
            23..=27 => next.reorder(one, other),
            _ => next.has_certificate = !self.has_certificate,
        }
        next
    }

    fn move_host(&mut self, host: usize, site: usize, other: usize) {
        let hosts = &mut self.sites[site].hosts;
        if !hosts.remove(&host) {
            hosts.insert(host);
        }
        self.sites[other].hosts.remove(&host);
    }

    fn group_name(&self, number: usize) -> String {
        format!("g{}", self.groups[number % self.groups.len()].number)
    }

    fn destination(&self, number: usize) -> String {
        match self.shards.get(number % (2 * self.shards.len() + 1)) {
            Some(shard) => format!("shard = \"r{}\"", shard.number),
            None => format!("group = \"{}\"", self.group_name(number)),
        }
    }

    fn text(&self) -> String {
        let mut text = format!("hash_seed = {}\n", self.hash_seed);
        for listener in &self.listeners {
            text += &format!(
                "[[listener]]\nname = \"l{listener}\"\naddress = \"127.0.0.1:{}\"\n{}\n",
                8000 + listener,
                ["", "tls = {}", "backlog = 7"][*listener]
            );
        }
        for site in &self.sites {
            text += &format!("[[site]]\nname = \"s{}\"\n", site.number);
            let hosts: Vec<String> = site.hosts.iter().map(|host| numbered_host(*host)).collect();
            if !hosts.is_empty() {
                text += &format!("hosts = {hosts:?}\n");
            }
            text += &format!("{}\n", self.destination(site.leads_to[0]));
            text += [
                "",
                "certificate = false",
                "deny = [\"10.0.0.0/8\"]",
                "request.set_header = \"a: b\"",
                "tls = { min_version = \"1.3\" }",
            ][site.settings % 5];
            text += &format!(
                "\n[[site.route]]\npath = \"/a\"\ngroup = \"{}\"\n{}\n",
                self.group_name(site.leads_to[1]),
                ["", "require = \"gpu\"", "retries = 1"][site.settings / 5 % 3]
            );
        }
        for shard in &self.shards {
            let [one, other] = shard.groups.map(|number| self.group_name(number));
            text += &format!(
                "[[shard]]\nname = \"r{}\"\nkey = {{ path = true }}\n",
                shard.number
            );
            text += &match shard.settings % 3 {
                0 => {
                    format!("hash.groups = [{{ group = \"{one}\" }}, {{ group = \"{other}\" }}]\n")
                }
                1 => format!("modulo = [\"{one}\", \"{other}\"]\n"),
                _ => format!(
                    "map = [{{ key = \"/a\", group = \"{one}\" }}]\ndefault = \"{other}\"\n"
                ),
            };
            text += ["", "require = \"gpu\"\n"][shard.settings / 3 % 2];
        }
        for group in &self.groups {
            text += &format!(
                "[[group]]\nname = \"g{}\"\n{}\n",
                group.number,
                [
                    "",
                    "policy = \"maglev\"",
                    "request.replace_path = { prefix = \"/a\", with = \"/b\" }",
                    "retries = 1",
                    "tls = {}"
                ][group.settings % 5]
            );
            for (address, settings) in &group.backends {
                let address = match address {
                    0..3 => format!("127.0.{}.{address}:80", group.number),
                    name => format!("n{}.test:80", name - 3),
                };
                text += &format!(
                    "[[group.backend]]\naddress = \"{address}\"\nweight = {}\n{}\n",
                    (settings + 1) % 4,
                    ["", "labels = [\"gpu\"]", "state = \"drain\""][settings / 4 % 3]
                );
            }
        }
        text
    }

    fn resolved(&self) -> Resolved {
        static CERTIFICATE: LazyLock<Arc<Certificate>> = LazyLock::new(|| {
            let (certificate, key) = weir_tls::self_signed(&["h1.test"]).unwrap();
            let read = Certificate::from_pem(certificate.as_bytes(), key.as_bytes());
            Arc::new(read.unwrap())
        });
        let mut resolved = Resolved::default();
        for (number, count) in self.names.iter().enumerate() {
            let found = (0..*count as u8).map(|host| ([10, 1, number as u8, host], 80).into());
            resolved.insert(&format!("n{number}.test"), 80, found.collect());
        }
        if self.has_certificate {
            let certificates = CertificateSet::new(vec![CertificateSource {
                place: "a.pem".into(),
                name: None,
                certificate: Some(Arc::clone(&CERTIFICATE)),
                error: None,
                origin: CertificateOrigin::Configured,
                hosts: Arc::default(),
            }]);
            resolved.tls.files = Arc::new(TlsFiles {
                certificates,
                ..TlsFiles::default()
            });
        }
        resolved
    }
}

fn numbered_host(number: usize) -> String {
    match number {
        0 => "*.h1.test".to_owned(),
        _ => format!("h{number}.test"),
    }
}

/// Uses the objects of `previous` wherever they are equal, as the control side does.
fn shared(mut config: Config, previous: &Config) -> Config {
    fn share<'o, T: PartialEq + 'o>(
        now: impl Iterator<Item = &'o mut Arc<T>>,
        previous: impl IntoIterator<Item = &'o Arc<T>> + Copy,
    ) {
        for object in now {
            if let Some(same) = previous.into_iter().find(|previous| *previous == object) {
                *object = Arc::clone(same);
            }
        }
    }
    share(config.groups.iter_mut(), &previous.groups);
    share(config.listeners.iter_mut(), &previous.listeners);
    share(config.shards.iter_mut(), &previous.shards);
    share(config.sites.iter_mut(), &previous.sites);
    config
}

/// Makes the next plan compile everything.
fn distrust(compiled: &mut Compiled) {
    compiled.groups.hash_seed = u64::MAX;
    compiled.shards.hash_seed = u64::MAX;
    compiled.sites.inputs.https_port = Some(0);
    for listener in &mut compiled.listeners.list {
        Arc::make_mut(&mut listener.config).backlog += 1;
    }
}

/// Returns everything about the listeners of a table that does not depend on the order of sites.
fn describe_listeners(table: &Table) -> Vec<String> {
    let mut found = Vec::new();
    for listener in table.listeners.iter().flatten() {
        let mut sites: Vec<String> = listener
            .sites
            .iter()
            .enumerate()
            .map(|(at, site)| {
                let routes = site.routes.iter().map(|route| {
                    let serial = route.account.serial;
                    (&route.name, route.destination, serial, &route.limits)
                });
                let tls = listener.tls_by_site.as_ref().map(|tls| tls.sites[at]);
                let (redirect, guards) = (site.to_https, site.path_guard);
                let routes: Vec<_> = routes.collect();
                format!(
                    "{} {routes:?} {redirect:?} {guards:?} {}",
                    site.name(),
                    tls.is_some()
                )
            })
            .collect();
        sites.sort();
        found.push(format!(
            "{:?} {} {} {} {:?} {} {} {} {sites:?}",
            listener.slot,
            listener.address,
            listener.config.name,
            listener.features.has_access_rules,
            listener.fallback.account.serial,
            listener.features.has_rules,
            listener.https_redirects.is_some(),
            listener.tls_by_site.is_some(),
        ));
    }
    found
}

/// Returns what happens to requests for every host.
fn describe_decisions(table: &Table) -> Vec<String> {
    let mut found = Vec::new();
    for listener in table.listeners.iter().flatten() {
        for (host, target) in (0..=HOSTS).flat_map(|host| [(host, "/a"), (host, "/b")]) {
            let host = numbered_host(host).replace('*', "x");
            let request = HypotheticalRequest {
                host: host.clone(),
                target: target.to_owned(),
                is_secure: listener.tls.is_some(),
                server_name: Some(host),
                ..HypotheticalRequest::default()
            };
            let mut decision = explain(table, listener, &request, 0);
            let route = decision.route.take().map(|at| {
                let site = listener.site(at);
                (site.name(), &listener.route(at).name)
            });
            if let RouteOutcome::Group(group) = decision.outcome {
                assert!(!table.group(group).name().is_empty());
            }
            found.push(format!("{route:?} {decision:?}"));
        }
    }
    found
}

/// Checks that both tables have the same groups with the same counters.
fn check_groups(one: &Table, other: &Table) {
    assert_eq!(one.groups.len(), other.groups.len());
    let loads = |table: &Table| -> Vec<(u32, Vec<u32>)> {
        let groups = table.groups.iter();
        let load = |group: &Arc<Group>| {
            let backends = group
                .backends()
                .iter()
                .map(|backend| backend.load.in_flight());
            (group.load().in_flight(), backends.collect())
        };
        groups.map(load).collect()
    };
    for (at, (group, same)) in one.groups.iter().zip(&other.groups).enumerate() {
        let text = |group: &Group| {
            let backends = group.backends().iter().map(|backend| {
                let tls = backend.tls.as_ref().map(|tls| tls.name.clone());
                let shared = backend.shared_by.len();
                let state = (
                    backend.withdrawal.state,
                    backend.weight,
                    &backend.labels,
                    shared,
                );
                (backend.slot, backend.identity, &backend.address, state, tls)
            });
            let backends: Vec<_> = backends.collect();
            let (name, required, seed) =
                (group.name(), group.required(), group.placement().key_seed);
            let rest = (
                group.attempts().retries_max,
                group.transport().rules.is_some(),
                group.slot(),
            );
            format!("{name} {required:?} {seed} {rest:?} {backends:?}")
        };
        assert_eq!(text(group), text(same));
        for index in (0..group.backends().len() as u32).map(BackendIndex) {
            let before = loads(one);
            group.enter(index, WorkerId(0));
            assert_eq!(loads(one), loads(other), "group {at}");
            assert_ne!(loads(one), before);
            same.leave(index, WorkerId(0));
            assert_eq!(loads(one), before);
        }
    }
}

/// Returns everything that the registry shows.
fn registered(registry: &Registry) -> Vec<String> {
    let listeners = registry.listeners();
    let listeners =
        listeners.map(|it| format!("{:?} {} {} {}", it.slot, it.name, it.address, it.live));
    let groups = registry.groups().map(|it| format!("{it:?}"));
    let backends = registry.backends().map(|it| {
        let (group, id, address) = (it.group, it.id, it.address);
        format!("{:?} {group} {id} {address} {}", it.slot, it.live)
    });
    let routes = registry.routes();
    let routes = routes.map(|it| format!("{} {} {:?}", it.site, it.name, it.account.serial));
    listeners
        .chain(groups)
        .chain(backends)
        .chain(routes)
        .collect()
}

#[test]
fn groups_that_only_change_places_change_them_in_the_table_too() {
    let (mut draft, mut registry) = (Draft::new(), Registry::new(1));
    for epoch in [1, 2].map(Epoch) {
        let config = load(&draft.text());
        let table = plan(&config, &draft.resolved(), epoch, &mut registry).table;
        let names = table.groups.iter().map(|group| group.shared_name());
        assert!(names.eq(config.groups.iter().map(|group| &group.name)));
        draft.groups.swap(0, 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(24)))]
    #[test]
    fn next_table_equals_one_compiled_from_nothing(
        changes in prop::collection::vec((0..30_usize, 0..8_usize, 0..60_usize, 0..60_usize), 1..40)
    ) {
        let mut draft = Draft::new();
        let mut registry = Registry::new(1);
        let mut config = load(&draft.text());
        for (epoch, change) in (1..).step_by(2).map(Epoch).zip(changes) {
            let next = draft.after(change);
            if next.groups.is_empty() || next.sites.is_empty() {
                continue;
            }
            let Ok(read) = weir_config::load(&next.text(), "t") else {
                continue;
            };
            draft = next;
            config = if change.3 % 2 == 0 { shared(read, &config) } else { read };
            let resolved = draft.resolved();
            let mut fresh = registry.clone();
            distrust(&mut fresh.compiled);
            let expected = plan(&config, &resolved, epoch, &mut fresh);
            let found = plan(&config, &resolved, epoch, &mut registry);
            let (one, other) = (&*found.table, &*expected.table);
            prop_assert_eq!(&found.open, &expected.open);
            prop_assert_eq!(&found.closed, &expected.closed);
            prop_assert_eq!(&found.warnings, &expected.warnings);
            prop_assert_eq!(registered(&registry), registered(&fresh));
            prop_assert_eq!(describe_listeners(one), describe_listeners(other));
            prop_assert_eq!(describe_decisions(one), describe_decisions(other));
            // Slots that are new in both tables have counters of their own in each.
            let mut fresh = registry.clone();
            distrust(&mut fresh.compiled);
            check_groups(one, &plan(&config, &resolved, Epoch(epoch.0 + 1), &mut fresh).table);
            prop_assert_eq!(compare(one, other, 64), compare(other, other, 64));
            let mut other_node = Registry::new(1);
            let alone = plan(&config, &resolved, epoch, &mut other_node).table;
            prop_assert_eq!(compare(one, &alone, 64), compare(&alone, &alone, 64));
            if change.2 % 4 == 0 {
                registry.release(epoch, &[]);
            }
        }
    }
}

/// Returns a configuration with this number of sites and groups.
fn large(count: usize) -> Config {
    let objects = (0..count).map(|number| {
        format!(
            "[[site]]\nname = \"s{number}\"\nhosts = \"{number}.test\"\ngroup = \"g{number}\"\n\
             [[group]]\nname = \"g{number}\"\nbackends = [\"10.1.{}.{}:80\"]\n",
            number / 250,
            number % 250
        )
    });
    load(&objects.collect::<String>())
}

type SingleChange = (&'static str, fn(&mut Config));

/// The changes whose cost must not depend on the size of the configuration.
const SINGLE_CHANGES: [SingleChange; 5] = [
    ("weight", |config| {
        let group = Arc::make_mut(&mut config.groups[7]);
        group.backends[0].weight += 1;
    }),
    ("group added", |config| {
        let mut group = GroupConfig::clone(&config.groups[7]);
        group.name = format!("new{}", config.groups.len()).into();
        config.groups.push(group.into());
    }),
    ("site changed", |config| {
        Arc::make_mut(&mut config.sites[7]).limits = config.sites[8].limits;
    }),
    ("site added", |config| {
        let mut site = SiteConfig::clone(&config.sites[7]);
        site.name = format!("new{}", config.sites.len()).into();
        site.hosts = vec![HostPattern::Exact(site.name.to_string())];
        config.sites.push(site.into());
    }),
    ("site removed", |config| {
        let last = config.sites.end() - config.sites.len();
        config.sites.vacate(100 + last);
    }),
];

#[test]
fn one_change_keeps_all_other_objects_and_costs_a_fraction_of_them() {
    let (mut config, resolved) = (large(3000), Resolved::default());
    let (mut registry, mut epochs) = (Registry::new(2), (1..).map(Epoch));
    let mut plan_next = |config: &Config| {
        let started = Instant::now();
        let plan = plan(config, &resolved, epochs.next().unwrap(), &mut registry);
        (plan.table, started.elapsed())
    };
    let (mut last, whole) = plan_next(&config);
    for (name, change) in SINGLE_CHANGES {
        let mut times = Vec::new();
        for _ in 0..5 {
            change(&mut config);
            let (next, time) = plan_next(&config);
            let new_groups = new_objects(&next.groups, &last.groups);
            let [sites, previous] =
                [&next, &last].map(|table| &table.listeners[0].as_ref().unwrap().sites);
            let new_sites = new_objects(sites, previous);
            assert!(
                new_groups + new_sites <= 1,
                "{name}: {new_groups} {new_sites}"
            );
            times.push(time);
            last = next;
        }
        let least = times.iter().min().unwrap();
        assert!(*least < whole / 30, "{name}: {least:?} of {whole:?}");
    }
}

fn new_objects<T>(now: &ObjectList<T>, previous: &ObjectList<T>) -> usize {
    let previous: BTreeSet<_> = previous.iter().map(Arc::as_ptr).collect();
    let new = now
        .iter()
        .filter(|object| !previous.contains(&Arc::as_ptr(object)));
    new.count()
}
