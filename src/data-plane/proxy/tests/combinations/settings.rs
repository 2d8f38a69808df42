//! The configuration of a run: two tenants with a site on every listener, and the features of the
//! row.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use weir_fixtures::tokens::TokenKey;

use super::backend::{Pool, Purpose};
use super::certificates::Issuer;
use super::feature::{Feature, Section};
use super::personas::Tenant;
use super::table::{Protocol, Transport};
use crate::tests::udp;

/// The address from which clients come if the listeners expect a PROXY header.
pub(super) const FRONT_PROXY: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1));

pub(super) const MIRROR: Pool = Pool {
    tenant: Tenant::First,
    purpose: Purpose::Mirror,
    is_new: false,
};

pub(super) fn listener_address(transport: Transport) -> SocketAddr {
    let web = udp::server();
    match transport {
        Transport::Plain => (web.ip(), 8080).into(),
        Transport::Tls | Transport::Http2 | Transport::Http3 => web,
        Transport::Tcp => (web.ip(), 5432).into(),
    }
}

#[derive(Clone)]
pub(super) struct Settings {
    /// If two of them set the same key, the earlier one counts.
    pub(super) features: Vec<&'static Feature>,
    pub(super) protocol: Protocol,
    /// The issuer of valid client certificates.
    pub(super) ca: Issuer,
    pub(super) has_swapped_names: bool,
    pub(super) has_renamed_listeners: bool,
    pub(super) has_moved: bool,
}

impl Settings {
    pub(super) fn new(features: Vec<&'static Feature>, protocol: Protocol) -> Settings {
        Settings {
            features,
            protocol,
            ca: Issuer::First,
            has_swapped_names: false,
            has_renamed_listeners: false,
            has_moved: false,
        }
    }

    pub(super) fn has_feature(&self, name: &str) -> bool {
        self.features.iter().any(|feature| feature.name == name)
    }

    /// Reports whether a feature sets a key that begins like this.
    pub(super) fn has(&self, section: Section, key: &str) -> bool {
        let lines = self.lines(section, Purpose::Http);
        lines.iter().any(|line| line.starts_with(key))
    }

    /// Returns the keys that concern handshakes.
    pub(super) fn handshakes(&self) -> Vec<String> {
        let sections = [Section::Listener, Section::Site].into_iter();
        let lines = sections.flat_map(|section| self.lines(section, Purpose::Http));
        lines
            .filter(|line| line.starts_with("tls."))
            .map(|line| line.replace("AUTHORITY", &format!("{:?}", self.ca)))
            .collect()
    }

    /// Returns the backends that a tenant has in this configuration.
    pub(super) fn pool(&self, tenant: Tenant, purpose: Purpose) -> Pool {
        Pool {
            tenant,
            purpose,
            is_new: self.has_moved && tenant == Tenant::First && purpose != Purpose::Mirror,
        }
    }

    pub(super) fn text(&self) -> String {
        let mut text = "[[certificate]]\ncert_file = 'a.pem'\n".to_owned();
        self.write_listeners(&mut text);
        self.write_sites(&mut text);
        for purpose in [Purpose::Http, Purpose::Tcp] {
            let mut tenants = [Tenant::First, Tenant::Second];
            tenants.sort_by_key(|tenant| self.group_name(*tenant, purpose));
            for tenant in tenants {
                self.write_group(&mut text, tenant, purpose);
            }
        }
        if text.contains("'mirror'") {
            let group = format!("name = 'mirror'\nbackends = '{}'", MIRROR.address(1));
            write_section(&mut text, "[[group]]", &[&group, "timeouts.idle = '2s'"]);
        }
        if text.contains("'login'") {
            let group = "name = 'login'\nbackends = ['10.8.0.1:80', '10.8.0.2:80']";
            write_section(&mut text, "[[group]]", &[group, "timeouts.idle = '2s'"]);
        }
        if self.has_renamed_listeners {
            for name in ["plain", "web", "tcp"] {
                text = text.replace(&format!("'on-{name}'"), &format!("'new-{name}'"));
            }
        }
        let other = match self.ca {
            Issuer::First => Issuer::Second,
            _ => Issuer::First,
        };
        text.replace("GROUP", &self.group_name(Tenant::First, Purpose::Http))
            .replace("NEIGHBOUR", &self.group_name(Tenant::Second, Purpose::Tcp))
            .replace("OTHER_AUTHORITY", &format!("/{other:?}"))
            .replace("AUTHORITY", &format!("/{:?}", self.ca))
            .replace("KEY_SET", &TokenKey(1).key_set())
    }

    fn write_listeners(&self, text: &mut String) {
        for (name, transport, own) in [
            ("plain", Transport::Plain, &[][..]),
            ("web", Transport::Tls, &["tls = {}", "http3 = {}"]),
            ("tcp", Transport::Tcp, &["tls = {}", "protocol = 'tcp'"]),
        ] {
            let identity = format!(
                "name = 'on-{name}'\naddress = '{}'",
                listener_address(transport)
            );
            let mut lines = self.lines(Section::Listener, Purpose::for_transport(transport));
            if transport == Transport::Plain {
                lines.retain(|line| !line.starts_with("tls.") && !line.starts_with("http3."));
            }
            // HTTP/3 excludes PROXY headers.
            if transport == Transport::Tls {
                lines.retain(|line| setting_key(line) != "proxy_protocol_from");
            }
            if transport == Transport::Tcp {
                lines.extend(self.lines(Section::TcpListener, Purpose::Tcp));
            }
            lines.extend(own);
            lines.push(&identity);
            write_section(text, "[[listener]]", &lines);
        }
    }

    fn write_sites(&self, text: &mut String) {
        let defaults = self.lines(Section::SiteDefaults, Purpose::Http);
        write_section(text, "[site_defaults]", &defaults);
        let identity = |tenant: Tenant, purpose: Purpose| {
            let name = format!("name = '{tenant:?}-{purpose:?}'");
            let has_destination = tenant == Tenant::First
                && purpose == Purpose::Http
                && ["shard", "return", "redirect"]
                    .iter()
                    .any(|key| self.has(Section::Site, key));
            if has_destination {
                name
            } else {
                format!("{name}\ngroup = '{}'", self.group_name(tenant, purpose))
            }
        };
        // Unless a site names the listener without TLS, that one only redirects.
        let both = "listeners = ['on-plain', 'on-web']";

        let first = identity(Tenant::First, Purpose::Http);
        let mut lines = self.lines(Section::Site, Purpose::Http);
        lines.extend([&first, "hosts = 'a.test'"]);
        if !self.has(Section::Site, "tls.client_auth") {
            lines.push(both);
        }
        write_section(text, "[[site]]", &lines);
        for feature in &self.features {
            let route: Vec<_> = feature.lines(Section::OwnRoute).collect();
            write_section(text, "[[site.route]]", &route);
        }
        write_section(
            text,
            "[[site.route]]",
            &self.lines(Section::Route, Purpose::Http),
        );
        write_section(
            text,
            "[[shard]]",
            &self.lines(Section::Shard, Purpose::Http),
        );

        // This site has no hosts, so it gets whatever the first one fails to claim.
        let second = identity(Tenant::Second, Purpose::Http);
        let mut lines = self.lines(Section::SecondSite, Purpose::Http);
        lines.extend([&second, both]);
        write_section(text, "[[site]]", &lines);

        for tenant in [Tenant::First, Tenant::Second] {
            let identity = identity(tenant, Purpose::Tcp);
            let hosts = format!("hosts = '{}'", tenant.host());
            let mut lines = vec![&identity, &hosts, "listeners = 'on-tcp'"];
            if tenant == Tenant::First {
                lines.extend(self.lines(Section::Site, Purpose::Tcp));
                lines.extend(self.lines(Section::TcpSite, Purpose::Tcp));
            } else if self.has(Section::TcpListener, "") {
                // The listener itself leads to the second tenant.
                continue;
            }
            write_section(text, "[[site]]", &lines);
        }
    }

    fn write_group(&self, text: &mut String, tenant: Tenant, purpose: Purpose) {
        let of_features = |section| match tenant {
            Tenant::First => self.lines(section, purpose),
            Tenant::Second => Vec::new(),
        };
        let name = format!("name = '{}'", self.group_name(tenant, purpose));
        let mut lines = of_features(Section::Group);
        lines.extend([&name, "timeouts.idle = '2s'"]);
        if purpose == Purpose::Http && self.protocol.is_http2() {
            lines.push("protocol = 'h2'");
        }
        if purpose == Purpose::Http && self.protocol.has_tls() {
            lines.extend([
                "tls.ca_file = '/backends.pem'",
                "tls.server_name = 'app.internal'",
            ]);
        }
        write_section(text, "[[group]]", &lines);
        for (number, section) in
            (1..).zip([Section::Backend, Section::Backend, Section::ThirdBackend])
        {
            let address = format!("address = '{}'", self.pool(tenant, purpose).address(number));
            let mut lines = of_features(section);
            if section == Section::Backend || !lines.is_empty() {
                lines.push(&address);
            }
            write_section(text, "[[group.backend]]", &lines);
        }
    }

    fn group_name(&self, tenant: Tenant, purpose: Purpose) -> String {
        let number = match (tenant, self.has_swapped_names) {
            (Tenant::First, _) if self.has_moved => 3,
            (Tenant::First, false) | (Tenant::Second, true) => 1,
            (Tenant::First, true) | (Tenant::Second, false) => 2,
        };
        format!("{purpose:?}-{number}")
    }

    /// Returns what the features write into a section.
    fn lines<'a>(&self, section: Section, purpose: Purpose) -> Vec<&'a str> {
        let features = self.features.iter();
        let applying = features.filter(|feature| purpose != Purpose::Tcp || feature.applies_to_tcp);
        applying
            .flat_map(|feature| feature.lines(section))
            .collect()
    }
}

/// Writes a section, unless it is empty. A line is left out if an earlier one has set its key.
fn write_section(text: &mut String, header: &str, lines: &[&str]) {
    if !lines.is_empty() {
        writeln!(text, "{header}").unwrap();
    }
    for (at, line) in lines.iter().enumerate() {
        if !lines[..at]
            .iter()
            .any(|earlier| is_within(setting_key(earlier), setting_key(line)))
        {
            writeln!(text, "{line}").unwrap();
        }
    }
}

pub(super) fn setting_key(line: &str) -> &str {
    line.split_once(" = ").map_or(line, |(key, _)| key)
}

/// Reports whether a dotted key is `outer` or a part of it.
pub(super) fn is_within(key: &str, outer: &str) -> bool {
    let rest = key.strip_prefix(outer);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
