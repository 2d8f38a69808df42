//! Checks whether the current TLS settings still accept the client of an open relay or tunnel.
//!
//! The listener at the client's address must accept it, and so must the relay's site, wherever that
//! is served now. A site is recognized by its name and by its hosts, because either may have
//! changed. A change can only end a relay, so a site that is mistaken for it opens nothing.

use std::sync::Arc;

use weir_balance::route::site::{RoutePosition, Site};
use weir_balance::route::successors::SiteSuccessors;
use weir_balance::table::{Listener, Table};
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_tls::{ClientVerdict, ServerTls};

use super::{Origin, Relay};
use crate::context::WorkerContext;
use crate::transport::Connections;

/// The client of a relay, and what it was routed by.
struct RelayedClient<'r> {
    key: Key,
    /// The host of its request, or the name in its handshake.
    name: Option<String>,
    /// Whether its request had a certificate, on which the route may have depended.
    had_certificate: bool,
    listener: &'r Listener,
    site: Option<&'r Site>,
}

/// A listener, and the site on it whose settings apply.
#[derive(Clone, Copy)]
struct Entrance<'l> {
    listener: &'l Listener,
    position: Option<RoutePosition>,
}

/// Reports whether the current TLS settings accept the client of a relay.
pub(super) fn is_accepted<D: Driver>(relay: &Relay, cx: &mut WorkerContext<D>) -> bool {
    let Some(client) = RelayedClient::from_relay(relay, &cx.conns) else {
        // It is routed by the latest table before it gets a backend.
        return true;
    };
    let conns = &mut cx.conns;
    let at_address = cx.listeners.current(relay.accepted_by);
    let entrance = at_address.map(|(_, listener)| client.find_entrance(listener));
    let was_authenticated = conns
        .handshake_mut(client.key)
        .is_some_and(|handshake| handshake.is_authenticated());
    if let Some(entrance) = entrance {
        if !client.is_accepted_at(entrance, conns) {
            return false;
        }
        if client.is_unmoved(entrance) {
            return true;
        }
    }
    let entrances = client.entrances_to_its_site(cx.listeners.all_current());
    if entrances.is_empty() {
        // Its certificate could never be revoked if nothing verified it any more.
        let settings = entrance.and_then(Entrance::settings);
        return !was_authenticated || settings.is_some_and(ServerTls::asks_for_certificate);
    }
    entrances
        .into_iter()
        .all(|entrance| client.is_accepted_at(entrance, conns))
}

/// Reports whether a change of the table may give [`is_accepted`] another result.
pub(super) fn may_have_changed(before: &Table, after: &Table) -> bool {
    let mut previous_listeners = before.listeners.iter().flatten();
    if previous_listeners.any(|previous| after.listener(previous.slot).is_none()) {
        return true;
    }
    let mut listeners = after.listeners.iter().flatten();
    let is_anybody_verified = listeners
        .clone()
        .chain(before.listeners.iter().flatten())
        .any(|listener| listener.asks_for_certificates());
    is_anybody_verified
        && listeners.any(|listener| {
            before.listener(listener.slot).is_none_or(|previous| {
                !Arc::ptr_eq(previous, listener) && !listener.verifies_like(previous)
            })
        })
}

impl<'r> RelayedClient<'r> {
    /// Returns `None` if the relay has no backend yet.
    fn from_relay<D: Driver>(
        relay: &'r Relay,
        conns: &Connections<D>,
    ) -> Option<RelayedClient<'r>> {
        relay.placement.attempt()?;
        let listener = relay.placement.table().listener(relay.listener)?;
        let mut had_certificate = false;
        let mut position = relay.origin.site();
        let name = match &relay.origin {
            Origin::Tunnel(upgraded) => {
                had_certificate = upgraded.had_certificate;
                position = upgraded.exchange.info().route;
                Some(&*upgraded.host)
            }
            Origin::Tcp(Some(name)) if !name.text.is_empty() || name.site.is_some() => {
                str::from_utf8(&name.text).ok()
            }
            _ => conns.server_name(relay.client),
        };
        Some(RelayedClient {
            key: relay.client,
            name: name.map(str::to_owned),
            had_certificate,
            listener,
            site: position.map(|at| listener.site(at)),
        })
    }

    fn name_bytes(&self) -> &[u8] {
        self.name.as_deref().unwrap_or_default().as_bytes()
    }

    /// Returns where the client's name leads on a listener.
    fn find_entrance<'l>(&self, listener: &'l Listener) -> Entrance<'l> {
        Entrance {
            listener,
            position: listener.site_of_connection(self.name_bytes()),
        }
    }

    /// Reports whether an entrance still leads to the client's site, or the client has none.
    fn is_unmoved(&self, entrance: Entrance<'_>) -> bool {
        self.site.is_none_or(|previous| {
            entrance
                .site()
                .is_some_and(|site| site.name() == previous.name() && site.succeeds(previous))
        })
    }

    /// Returns the ways to what the client has reached. Where a site is on several listeners, only
    /// the client's own counts, if it is among them.
    fn entrances_to_its_site<'l>(
        &self,
        listeners: impl Iterator<Item = &'l Listener>,
    ) -> Vec<Entrance<'l>> {
        let Some(previous) = self.site else {
            return listeners
                .filter(|listener| self.is_own(listener))
                .map(|listener| self.find_entrance(listener))
                .collect();
        };
        let mut by_name = Vec::new();
        let mut by_hosts = Vec::new();
        for listener in listeners {
            let successors = SiteSuccessors::on(listener, previous);
            let position = successors.by_name;
            if position.is_some() {
                by_name.push(Entrance { listener, position });
            }
            // Any listener may have a site without hosts.
            if previous.config.hosts.is_empty() && !self.is_own(listener) {
                continue;
            }
            let position = listener
                .site_of_connection(self.name_bytes())
                .filter(|at| listener.site(*at).succeeds(previous))
                .or(successors.by_hosts);
            if position.is_some() {
                by_hosts.push(Entrance { listener, position });
            }
        }
        for found in [&mut by_name, &mut by_hosts] {
            if found.iter().any(|entrance| self.is_own(entrance.listener)) {
                found.retain(|entrance| self.is_own(entrance.listener));
            }
        }
        [by_name, by_hosts].concat()
    }

    /// Reports whether a listener is the client's, with a new name or a new address at most.
    fn is_own(&self, listener: &Listener) -> bool {
        listener.config.name == self.listener.config.name
            || listener.address == self.listener.address && !listener.config.protocol.is_udp()
    }

    fn is_accepted_at<D: Driver>(
        &self,
        entrance: Entrance<'_>,
        conns: &mut Connections<D>,
    ) -> bool {
        if entrance.listener.withholds(self.name_bytes()) {
            return false;
        }
        let Some(settings) = entrance.settings() else {
            return true;
        };
        let now = conns.clock.now.unix_time();
        let Some(handshake) = conns.handshake_mut(self.key) else {
            return settings.accepts_anonymous();
        };
        match handshake.verify(settings, now) {
            ClientVerdict::Authenticated => true,
            ClientVerdict::Anonymous => !(self.had_certificate && settings.asks_for_certificate()),
            ClientVerdict::Rejected => false,
        }
    }
}

impl<'l> Entrance<'l> {
    fn site(self) -> Option<&'l Site> {
        Some(self.listener.site(self.position?))
    }

    /// Returns `None` if weir does not terminate TLS here.
    fn settings(self) -> Option<&'l ServerTls> {
        if self
            .site()
            .is_some_and(|site| site.config.is_passed_through())
        {
            return None;
        }
        self.listener.tls_of_site(self.position)
    }
}
