//! A feature in the table: its keys, the clients that it rejects, and the headers that it changes.

use self::Section::{Listener, OwnRoute, SiteDefaults};
use super::certificates::Issuer;
use super::client::{Record, Stage};
use super::features::RATE_MAX;
use super::personas::Tenant;
use super::settings::setting_key;
use super::table::{Protocol, Transport};

/// The section in which a key is written. Sites, routes and groups are those of the first tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    /// Every listener; one without TLS leaves out the keys that need it.
    Listener,
    SiteDefaults,
    Site,
    SecondSite,
    TcpListener,
    TcpSite,
    /// A route for this feature alone.
    OwnRoute,
    /// The last route, which matches all requests.
    Route,
    Shard,
    Group,
    /// Each of the two backends.
    Backend,
    ThirdBackend,
}

/// A request, as the settings at some time see it.
pub(super) struct Access<'a> {
    pub(super) record: &'a Record,
    pub(super) ca: Issuer,
    /// True if its connection was opened under other settings.
    pub(super) predates_settings: bool,
}

impl Access<'_> {
    pub(super) fn is_secure(&self) -> bool {
        self.record.role.transport != Transport::Plain
    }

    fn certificate(&self) -> Option<Issuer> {
        if self.is_secure() {
            self.record.role.persona.certificate
        } else {
            None
        }
    }

    /// Reports whether the trusted CA has issued its certificate, revoked or not.
    pub(super) fn has_trusted_issuer(&self) -> bool {
        match self.certificate() {
            Some(Issuer::Revoked) => self.ca == Issuer::First,
            issuer => issuer == Some(self.ca),
        }
    }

    pub(super) fn is_verified(&self) -> bool {
        self.certificate() == Some(self.ca)
    }

    /// A client that was never asked for its certificate has none.
    pub(super) fn has_invalid_certificate(&self) -> bool {
        self.certificate().is_some() && !self.has_trusted_issuer() && !self.predates_settings
    }

    /// The address of a relayed connection is checked only when it is opened.
    pub(super) fn is_stranger(&self) -> bool {
        let role = self.record.role;
        role.persona.is_stranger && !(role.transport == Transport::Tcp && self.predates_settings)
    }

    pub(super) fn lacks_tls13(&self) -> bool {
        self.record.role.persona.lacks_tls13 && !self.predates_settings
    }

    pub(super) fn lacks_credentials(&self) -> bool {
        !self.record.role.persona.has_credentials
    }

    pub(super) fn is_for_admin(&self) -> bool {
        self.record.request.target().contains("dmin")
    }

    pub(super) fn exceeds_rate(&self) -> bool {
        self.record.stage == Stage::Before && self.record.number >= RATE_MAX
    }

    pub(super) fn has_long_body(&self) -> bool {
        self.record.request.body.len() > 64 * 1024
    }
}

pub(super) struct Feature {
    pub(super) name: &'static str,
    keys: Vec<(Section, &'static str)>,
    /// Features exclude each other if they have a topic or a key in common.
    topics: Vec<&'static str>,
    /// The protocols of backends with which it is valid.
    pub(super) protocols: &'static [Protocol],
    /// True if the listener, site and group for tcp get its keys as well.
    pub(super) applies_to_tcp: bool,
    pub(super) rejects: Option<fn(&Access<'_>) -> bool>,
    /// The headers that it may add, change or remove, in either direction. With `:path` it may
    /// replace the `/app/` at the beginning of a target.
    pub(super) changes: &'static [&'static str],
    /// The headers whose values a backend may trust.
    pub(super) vouches_for: &'static [&'static str],
}

impl Feature {
    pub(super) fn new(name: &'static str) -> Feature {
        Feature {
            name,
            keys: Vec::new(),
            topics: Vec::new(),
            protocols: Protocol::ALL,
            applies_to_tcp: false,
            rejects: None,
            changes: &[],
            vouches_for: &[],
        }
    }

    /// Adds lines of TOML, each with one key.
    pub(super) fn set(mut self, section: Section, lines: &'static str) -> Feature {
        self.keys
            .extend(lines.lines().map(|line| (section, line.trim())));
        self
    }

    pub(super) fn with_tcp(mut self) -> Feature {
        self.applies_to_tcp = true;
        self
    }

    pub(super) fn topic(mut self, topic: &'static str) -> Feature {
        self.topics.push(topic);
        self
    }

    pub(super) fn only_with(mut self, protocols: &'static [Protocol]) -> Feature {
        self.protocols = protocols;
        self
    }

    pub(super) fn rejects(mut self, rejects: fn(&Access<'_>) -> bool) -> Feature {
        self.rejects = Some(rejects);
        self
    }

    pub(super) fn changes(mut self, names: &'static [&'static str]) -> Feature {
        self.changes = names;
        self
    }

    pub(super) fn vouches_for(mut self, names: &'static [&'static str]) -> Feature {
        self.vouches_for = names;
        self
    }

    pub(super) fn lines(&self, section: Section) -> impl Iterator<Item = &'static str> {
        let keys = self.keys.iter().filter(move |(own, _)| *own == section);
        keys.map(|(_, line)| *line)
    }

    pub(super) fn fits(&self, other: &Feature) -> bool {
        let shares_key = self.keys.iter().any(|(section, line)| {
            let key = setting_key(line);
            *section != OwnRoute && other.lines(*section).any(|line| setting_key(line) == key)
        });
        !shares_key
            && !self.topics.iter().any(|topic| other.topics.contains(topic))
            && self
                .protocols
                .iter()
                .any(|protocol| other.protocols.contains(protocol))
    }

    pub(super) fn applies_to(&self, tenant: Tenant, transport: Transport) -> bool {
        let is_shared = |(section, _): &(Section, &str)| matches!(section, Listener | SiteDefaults);
        (tenant == Tenant::First || self.keys.iter().any(is_shared))
            && (transport != Transport::Tcp || self.applies_to_tcp)
    }
}
