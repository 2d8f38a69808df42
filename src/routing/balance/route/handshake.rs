//! The name in a TLS handshake decides how the handshake goes on: with which settings, or that the
//! connection is relayed undecrypted. A tcp listener chooses the site of a connection by it.

use std::net::IpAddr;
use std::time::Duration;

use weir_base::time::ticks::Timeout;
use weir_config::HostPattern;
use weir_tls::{ClientHandshake, ServerTls, Verification};

use crate::admission::access::Denial;
use crate::route::hosts::HostMap;
use crate::route::site::RoutePosition;
use crate::table::{Listener, Protocol};

/// Default idle timeout of connections that an http listener relays undecrypted. It is the one of a
/// tcp listener.
const IDLE: Duration = Duration::from_secs(3600);

/// The TLS of the sites of a listener.
pub struct TlsBySite {
    /// Settings that differ from those of the listener, and from each other.
    pub settings: Box<[ServerTls]>,
    /// For each site, what happens to its handshakes.
    pub sites: Box<[SiteHandshake]>,
}

/// The way in which a handshake goes on. Two sites differ in their TLS settings if this differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteHandshake {
    /// With the settings of the listener.
    OfListener,
    /// With these settings of the site.
    Own(usize),
    /// The connection is relayed undecrypted.
    Passthrough,
}

/// The hosts of sites that need a certain handshake, on a listener that does not serve these sites.
///
/// Without this, a wildcard or a site without hosts would take their requests. If it has the same
/// backends, these would see a protected host from a client that has no certificate.
pub struct WithheldHosts(HostMap);

impl WithheldHosts {
    /// The site of these hosts in the map.
    const WITHHELD: u32 = u32::MAX;

    /// Returns `None` if the listener has a site of its own for each of the `protected` hosts.
    pub fn new<'h>(
        served: &HostMap,
        protected: impl Iterator<Item = &'h HostPattern>,
    ) -> Option<WithheldHosts> {
        let mut hosts = None;
        for host in protected.map(std::slice::from_ref) {
            if served.find_owner(host).is_none() {
                let hosts = hosts.get_or_insert_with(|| served.clone());
                hosts.insert(host, WithheldHosts::WITHHELD);
            }
        }
        hosts.map(WithheldHosts)
    }

    /// Reports whether the most specific match of a host is one of these.
    #[must_use]
    pub fn contain(&self, host: &[u8]) -> bool {
        self.0.find_site(host) == Some(WithheldHosts::WITHHELD)
    }
}

impl TlsBySite {
    fn handshake(&self, site: Option<u32>) -> SiteHandshake {
        site.map_or(SiteHandshake::OfListener, |at| self.sites[at as usize])
    }
}

impl Listener {
    /// Returns the site of a connection by the name in its TLS handshake, which is empty if there
    /// is none.
    #[must_use]
    pub fn site_of_connection(&self, name: &[u8]) -> Option<RoutePosition> {
        let site = self.index.hosts.find_site(name)?;
        // The routes of the defaults are for requests.
        let route = self.sites[site as usize].rest;
        Some(RoutePosition { site, route })
    }

    /// Reports whether the first bytes of every client are those of a handshake.
    #[inline]
    #[must_use]
    pub fn begins_with_tls(&self) -> bool {
        self.tls.is_some() && self.config.protocol != Protocol::Postgresql
    }

    /// Returns how a handshake with this name goes on.
    #[must_use]
    pub fn handshake_for(&self, name: Option<&str>) -> SiteHandshake {
        let by_site = self.tls_by_site.as_ref();
        by_site.map_or(SiteHandshake::OfListener, |tls| {
            tls.handshake(
                self.index
                    .hosts
                    .find_site(name.unwrap_or_default().as_bytes()),
            )
        })
    }

    /// Returns the TLS settings for clients that have asked for this name; `None` without TLS.
    #[inline]
    #[must_use]
    pub fn tls_for(&self, name: Option<&str>) -> Option<&ServerTls> {
        self.handshake_tls(self.handshake_for(name))
    }

    /// Returns the TLS settings for the requests to a site; `None` without TLS.
    #[inline]
    #[must_use]
    pub fn tls_of_site(&self, at: Option<RoutePosition>) -> Option<&ServerTls> {
        match &self.tls_by_site {
            None => self.tls.as_ref(),
            Some(tls) => self.handshake_tls(tls.handshake(at.map(|at| at.site))),
        }
    }

    /// Returns the TLS settings with which a handshake goes on.
    #[must_use]
    pub fn handshake_tls(&self, handshake: SiteHandshake) -> Option<&ServerTls> {
        match (handshake, &self.tls_by_site) {
            (SiteHandshake::Own(at), Some(tls)) => Some(&tls.settings[at]),
            _ => self.tls.as_ref(),
        }
    }

    /// Reports whether a request belongs on another connection: the site that the handshake named
    /// has other TLS settings than that of the request. Browsers send requests for several sites
    /// over one connection if its certificate has all of their names.
    #[must_use]
    pub fn is_misdirected(&self, at: Option<RoutePosition>, name: Option<&str>) -> bool {
        self.tls_by_site.as_ref().is_some_and(|tls| {
            let wanted = tls.handshake(at.map(|at| at.site));
            wanted == SiteHandshake::Passthrough || wanted != self.handshake_for(name)
        })
    }

    /// Reports whether the TLS settings of a site have accepted a client. `handshake` is `None` if
    /// its connection has no TLS.
    #[inline]
    #[must_use]
    pub fn has_accepted(
        &self,
        at: Option<RoutePosition>,
        handshake: Option<&ClientHandshake>,
    ) -> bool {
        let Some(settings) = self.tls_of_site(at) else {
            return true;
        };
        handshake.is_some_and(|handshake| {
            handshake.is_accepted_by(settings) && !self.is_misdirected(at, handshake.server_name())
        })
    }

    /// Reports whether this listener has the same sites for the same hosts as `other`, and verifies
    /// their clients by the same settings.
    #[must_use]
    pub fn verifies_like(&self, other: &Listener) -> bool {
        let for_listener = SiteHandshake::OfListener;
        self.handshake_verification(for_listener) == other.handshake_verification(for_listener)
            && self.verifications().eq(other.verifications())
    }

    /// Returns the name and the hosts of each site, with the settings that verify its clients.
    fn verifications(&self) -> impl Iterator<Item = (&str, &[HostPattern], Option<Verification>)> {
        (0..).zip(self.sites.iter()).map(|(at, site)| {
            let tls = self.tls_by_site.as_ref();
            let handshake = tls.map_or(SiteHandshake::OfListener, |tls| tls.handshake(Some(at)));
            (
                &**site.name(),
                &site.config.hosts[..],
                self.handshake_verification(handshake),
            )
        })
    }

    /// Reports whether the listener or one of its sites asks clients for a certificate.
    #[must_use]
    pub fn asks_for_certificates(&self) -> bool {
        let of_sites = self.tls_by_site.iter().flat_map(|tls| &tls.settings);
        self.tls
            .iter()
            .chain(of_sites)
            .any(ServerTls::asks_for_certificate)
    }

    fn handshake_verification(&self, handshake: SiteHandshake) -> Option<Verification> {
        let settings = self.handshake_tls(handshake)?;
        let asks = handshake != SiteHandshake::Passthrough && settings.asks_for_certificate();
        asks.then(|| settings.verification())
    }

    /// Checks whether a client may use the site of its relayed connection, and counts the
    /// connection for the rate limits. A tcp listener has checked its own rules when the client
    /// connected.
    ///
    /// # Errors
    /// If the client may not use the site.
    pub fn check_relay(
        &self,
        at: RoutePosition,
        client: IpAddr,
        now_micros: u64,
    ) -> Result<(), Denial> {
        let is_http = self.config.protocol == Protocol::Http;
        let for_listener = if is_http {
            self.clients.access.as_ref()
        } else {
            None
        };
        let mut rules = for_listener
            .into_iter()
            .chain(self.site(at).access.as_deref());
        rules
            .try_for_each(|rules| rules.check_connection(client, now_micros))
            .map_err(|by| by.denial)
    }

    /// Returns the longest silence on a relayed connection.
    #[must_use]
    pub fn relay_idle(&self, at: Option<RoutePosition>) -> Timeout {
        let for_site = at.and_then(|at| self.site(at).config.timeouts.idle);
        for_site.unwrap_or_else(|| match self.config.protocol {
            Protocol::Http => IDLE.into(),
            Protocol::Mqtt | Protocol::Postgresql | Protocol::Tcp | Protocol::Udp => {
                self.config.timeouts.idle()
            }
        })
    }
}
