//! The result of both translators: frontends with servers and their rules, and the
//! sections that need no further work.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::document::{SectionKind, TomlKeys, TomlSection};
use crate::files;
use crate::key::Key;
use crate::pattern::Pattern;
use crate::report::{DirectiveId, ImportReport};
use crate::routes::ProxyRule;

#[derive(Default)]
pub(crate) struct Translation {
    /// The sections that exist once, and the certificates.
    pub(crate) settings: Vec<TomlSection>,
    pub(crate) frontends: Vec<ImportedFrontend>,
    /// Groups, each followed by its backends.
    pub(crate) groups: Vec<TomlSection>,
    pub(crate) log_hints: LogHints,
    /// True if conditions see the request as the client sent it, whatever earlier rules changed.
    pub(crate) tests_original_request: bool,
    /// The configuration of the nginx that serves files and scripts behind weir, if one is needed.
    pub(crate) nginx_config: Option<String>,
    group_names: UniqueNames,
    /// The first group for each old name. Locations with other settings get further ones.
    first_groups: HashMap<String, String>,
    /// The names of the groups by their old name and content.
    known_groups: HashMap<(String, Vec<TomlKeys>), String>,
    certificate_names: UniqueNames,
    known_certificates: HashMap<PathBuf, String>,
    certified_hosts: HashSet<Box<str>>,
}

/// The parts of the old configuration that are needed to read its logs.
#[derive(Default)]
pub(crate) struct LogHints {
    /// For the name of a log file, a host of each server that writes to it; "" for one without.
    pub(crate) hosts: HashMap<String, Vec<String>>,
    /// For a frontend of HAProxy, the names of the request headers that it captures.
    pub(crate) captures: HashMap<String, Vec<String>>,
    /// For a frontend of HAProxy, its ports.
    pub(crate) ports: HashMap<String, Vec<u16>>,
    /// For a listener, the port of the old proxy. While weir runs beside, its own is another.
    pub(crate) listener_ports: HashMap<String, u16>,
    /// For a group, the name of the backend or upstream that it comes from.
    pub(crate) old_names: HashMap<String, String>,
}

/// The addresses with one port on which the old proxy does the same. It becomes a listener.
pub(crate) struct ImportedFrontend {
    pub(crate) name: String,
    /// 0 for a unix socket.
    pub(crate) port: u16,
    pub(crate) is_tcp: bool,
    /// The keys of the listener, without its name and protocol.
    pub(crate) keys: TomlKeys,
    /// The name of the certificate for hosts to which none is made out.
    pub(crate) default_certificate: Option<String>,
    /// The servers that are chosen by host. Of two with the same host the first gets it.
    pub(crate) servers: Vec<Rc<VirtualServer>>,
    /// The server for all other hosts.
    pub(crate) fallback: Rc<VirtualServer>,
    pub(crate) from: DirectiveId,
}

impl ImportedFrontend {
    pub(crate) fn is_tls(&self) -> bool {
        self.keys.has(Key::TlsMinVersion)
    }
}

#[derive(Clone)]
pub(crate) struct VirtualServer {
    pub(crate) name: String,
    pub(crate) hosts: Vec<Pattern>,
    /// The keys that only a site can have.
    pub(crate) keys: TomlKeys,
    pub(crate) rules: Rc<[ProxyRule]>,
    pub(crate) from: DirectiveId,
}

/// The destination of the old proxy's access log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldLogTarget {
    Stdout,
    /// A file, directly or through syslog.
    File,
}

/// The access log that the package rotates and `weir ctl log` reads.
const ACCESS_LOG: &str = "/var/log/weir/access.log";

impl Translation {
    /// Turns on the access log. It never shares a file with the old proxy, which may still run.
    pub(crate) fn access_log(
        &mut self,
        target: OldLogTarget,
        format: &str,
        from: DirectiveId,
        report: &ImportReport,
    ) {
        // weir does not start if the directory is missing.
        let has_directory = Path::new(ACCESS_LOG).parent().is_some_and(Path::is_dir);
        let (path, note) = match (target, has_directory) {
            (OldLogTarget::Stdout, _) => (
                "-",
                "weir logs the requests of all sites to standard output".to_owned(),
            ),
            (OldLogTarget::File, true) => (
                ACCESS_LOG,
                format!("weir logs the requests of all sites to {ACCESS_LOG}"),
            ),
            (OldLogTarget::File, false) => (
                "-",
                format!(
                    "weir logs requests to standard output; for weir ctl log, create the \
                     directory of {ACCESS_LOG} and set that path in [access_log]"
                ),
            ),
        };
        report.routine(from, note);
        let keys = self.section(SectionKind::AccessLog, from);
        keys.set_text(Key::Path, path, from);
        keys.set_text(Key::Format, format, from);
    }

    /// Returns the keys of a section that exists once, and adds it if it is new.
    pub(crate) fn section(&mut self, kind: SectionKind, from: DirectiveId) -> &mut TomlKeys {
        let known = self
            .settings
            .iter()
            .position(|section| section.kind == kind);
        let position = known.unwrap_or_else(|| {
            let section = TomlSection::new(kind, TomlKeys::default(), from);
            self.settings.push(section);
            self.settings.len() - 1
        });
        &mut self.settings[position].keys
    }

    /// Sets the user, and optionally the group, that weir switches to.
    pub(crate) fn set_user(
        &mut self,
        user: &str,
        group: Option<&str>,
        from: DirectiveId,
        report: &ImportReport,
    ) {
        report.different(
            from,
            "weir keeps no process that runs as root, so this user must be able to read the \
             configuration and certificates, and to write the logs; the systemd unit of weir uses \
             its own user instead",
        );
        let mut keys = TomlKeys::default();
        match group {
            Some(group) => keys.set_text(Key::User, &format!("{user}:{group}"), from),
            None => keys.set_text(Key::User, user, from),
        }
        let top = TomlSection::new(SectionKind::Top, keys, from);
        self.settings.insert(0, top);
    }

    /// Adds a certificate by the paths of its files, and returns its name; `None` if weir cannot
    /// use the files.
    pub(crate) fn certificate(
        &mut self,
        chain: &Path,
        key: &Path,
        from: DirectiveId,
        report: &ImportReport,
    ) -> Option<String> {
        report.carried(from);
        if let Some(name) = self.known_certificates.get(chain) {
            return Some(name.clone());
        }
        let hosts = files::check_certificate(chain, key).inspect_err(|error| {
            let fix = "import where it can be read, or add a [[certificate]]";
            report.missing(from, format!("{error}; {fix}"));
        });
        let hosts = hosts.ok()?;
        let name = self
            .certificate_names
            .claim(hosts.first().map_or("", |host| host));
        self.certified_hosts.extend(hosts);
        self.known_certificates
            .insert(chain.to_owned(), name.clone());
        let mut keys = TomlKeys::default();
        keys.set_text(Key::Name, &name, from);
        keys.set_text(Key::CertFile, &chain.to_string_lossy(), from);
        if key != chain {
            keys.set_text(Key::PrivateKeyFile, &key.to_string_lossy(), from);
        }
        self.settings
            .push(TomlSection::new(SectionKind::Certificate, keys, from));
        Some(name)
    }

    /// Reports whether one of the certificates is made out to a host.
    pub(crate) fn is_certified(&self, host: &str) -> bool {
        let wildcard = host
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        self.certified_hosts.contains(host)
            || wildcard.is_some_and(|wildcard| self.certified_hosts.contains(&*wildcard))
    }

    /// Adds a group unless it exists, and returns its name.
    pub(crate) fn group(
        &mut self,
        old_name: &str,
        keys: &TomlKeys,
        backends: Vec<TomlSection>,
        from: DirectiveId,
    ) -> String {
        let content = backends.iter().map(|backend| &backend.keys).chain([keys]);
        let identity = (old_name.to_owned(), content.cloned().collect());
        if let Some(name) = self.known_groups.get(&identity) {
            return name.clone();
        }
        let name = self.group_names.claim(old_name);
        self.known_groups.insert(identity, name.clone());
        let old_names = &mut self.log_hints.old_names;
        old_names.insert(name.clone(), old_name.to_owned());
        let mut named = TomlKeys::default();
        named.set_text(Key::Name, &name, from);
        named.extend(keys);
        let first = self
            .first_groups
            .entry(old_name.to_owned())
            .or_insert(name.clone());
        let policy = keys.find(Key::Policy);
        if *first != name && policy.is_some_and(|policy| policy.value.contains("rendezvous")) {
            // A client must reach the same backend through each of them.
            named.set_text(Key::HashName, first, from);
        }
        let group = TomlSection::new(SectionKind::Group, named, from);
        self.groups.push(group);
        self.groups.extend(backends);
        name
    }
}

/// Makes valid names that differ from each other.
#[derive(Default)]
pub(crate) struct UniqueNames {
    /// Each name that is taken, with the last number that was appended to it.
    taken: HashMap<String, usize>,
}

impl UniqueNames {
    pub(crate) fn has(&self, name: &str) -> bool {
        self.taken.contains_key(name)
    }

    pub(crate) fn claim(&mut self, wanted: &str) -> String {
        let parts = wanted.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
        let parts: Vec<&str> = parts.filter(|part| !part.is_empty()).collect();
        let mut base = parts.join("-").trim_start_matches('.').to_owned();
        base.truncate(56);
        if base.is_empty() || base == "site_defaults" {
            base = "default".to_owned();
        }
        let mut name = base.clone();
        while self.has(&name) {
            let number = self.taken.entry(base.clone()).or_insert(1);
            *number += 1;
            name = format!("{base}-{number}");
        }
        self.taken.insert(name.clone(), 1);
        name
    }
}
