//! Checks whether the current TLS settings still accept the client of an open relay or tunnel.
//!
//! The listener at the client's address decides, as long as it serves the relay's site. If the site
//! has moved, every listener that serves it now must accept the client. So a change can end a
//! relay, but never gives it anything.

use std::sync::Arc;

use weir_balance::route::handshake::SiteHandshake;
use weir_balance::route::site::Site;
use weir_balance::table::{Listener, Table};
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_tls::ClientVerdict;

use super::{Origin, Relay};
use crate::connections::{Connections, tls};
use crate::parts::Parts;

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

/// Reports whether the current TLS settings accept the client of a relay.
pub(super) fn is_accepted<D: Driver>(relay: &Relay, parts: &mut Parts<D>) -> bool {
    let Some(client) = RelayedClient::of(relay, &parts.conns) else {
        // It is routed by the latest table before it gets a backend.
        return true;
    };
    let conns = &mut parts.conns;
    let at_address = parts.listeners.current(relay.accepted_by);
    let at_address = at_address.map(|(_, listener)| listener);
    if let Some(listener) = at_address.filter(|listener| client.has_site_on(listener)) {
        return client.is_accepted_by(listener, conns);
    }
    let mut others = parts
        .listeners
        .all_current()
        .filter(|listener| client.has_moved_to(listener))
        .peekable();
    if others.peek().is_some() {
        return others.all(|listener| client.is_accepted_by(listener, conns));
    }
    match at_address {
        Some(listener) => client.is_accepted_by(listener, conns),
        // No settings are left by which a certificate could be verified.
        None => tls::handshake_mut(conns, client.key)
            .is_none_or(|handshake| !handshake.is_authenticated()),
    }
}

/// Reports whether a change of the table may give [`is_accepted`] another result.
pub(super) fn may_have_changed(before: &Table, after: &Table) -> bool {
    let mut former_listeners = before.listeners.iter().flatten();
    if former_listeners.any(|former| after.listener(former.slot).is_none()) {
        return true;
    }
    let mut listeners = after.listeners.iter().flatten();
    let is_anybody_verified = listeners
        .clone()
        .any(|listener| listener.asks_for_certificates());
    is_anybody_verified
        && listeners.any(|listener| {
            before.listener(listener.slot).is_none_or(|former| {
                !Arc::ptr_eq(former, listener)
                    && !listener.verifications().eq(former.verifications())
            })
        })
}

impl<'r> RelayedClient<'r> {
    /// Returns `None` if the relay has no backend yet.
    fn of<D: Driver>(relay: &'r Relay, conns: &Connections<D>) -> Option<RelayedClient<'r>> {
        relay.placement.attempt.as_ref()?;
        let listener = relay.placement.table.listener(relay.listener)?;
        let mut had_certificate = false;
        let mut position = relay.site();
        let name = match &relay.origin {
            Origin::Tunnel(upgraded) => {
                had_certificate = upgraded.exchange.certificate.is_some();
                position = upgraded.exchange.route;
                Some(&*upgraded.host)
            }
            Origin::Tcp(Some(name)) => str::from_utf8(&name.text).ok(),
            _ => tls::server_name(conns, relay.client),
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

    fn site_on<'l>(&self, listener: &'l Listener) -> Option<&'l Site> {
        Some(listener.site(listener.site_of_connection(self.name_bytes())?))
    }

    /// Reports whether `listener` serves the client's site, or the client has none.
    fn has_site_on(&self, listener: &Listener) -> bool {
        self.site.is_none_or(|previous| {
            self.site_on(listener)
                .is_some_and(|site| site.succeeds(previous))
        })
    }

    /// Reports whether `listener`, which has another address, serves what the client has reached.
    fn has_moved_to(&self, listener: &Listener) -> bool {
        let Some(previous) = self.site else {
            return listener.config.name == self.listener.config.name;
        };
        // Any listener may have a site without hosts, so only the name identifies one.
        self.site_on(listener).is_some_and(|site| {
            site.name() == previous.name()
                || !site.config.hosts.is_empty() && site.succeeds(previous)
        })
    }

    fn is_accepted_by<D: Driver>(&self, listener: &Listener, conns: &mut Connections<D>) -> bool {
        if listener.withholds(self.name_bytes()) {
            return false;
        }
        let settings = match listener.handshake_for(self.name.as_deref()) {
            SiteHandshake::Passthrough => None,
            handshake => listener.tls_of(handshake),
        };
        let Some(settings) = settings else {
            return true;
        };
        let now = conns.clock.now.unix_time();
        let Some(handshake) = tls::handshake_mut(conns, self.key) else {
            return settings.accepts_anonymous();
        };
        match handshake.verify(settings, now) {
            ClientVerdict::Authenticated => true,
            ClientVerdict::Anonymous => !(self.had_certificate && settings.asks_for_certificate()),
            ClientVerdict::Rejected => false,
        }
    }
}
