//! TLS of a site, chosen by the name in the handshake, and sites whose connections are relayed:
//! those of tcp listeners, and those with `tls = "passthrough"`.
//!
//! weir sees nothing of a relayed connection but the name in its handshake and the address of the
//! client. So such a site has none of the keys for HTTP, and no listener serves both kinds of site
//! for the same name.

use std::sync::Arc;

use super::route::RouteAction;
use super::{SiteConfig, SiteTimeouts};
use crate::Config;
use crate::reader::declare::{Field, Names, Section as _, Shown, Table, wrong_type};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::switch::Switch;
use crate::reader::value::{Data, Value};
use crate::sections::listener::{ListenerConfig, Protocol, check_rates};
use crate::sections::tls::{ClientAuth, TlsVersion};
use crate::validate::shard_chains::Chains;

/// TLS with the clients of a site, where it differs from that of the listener.
#[derive(Clone, Debug, PartialEq)]
pub enum SiteTls {
    /// Connections are relayed undecrypted.
    Passthrough,
    Own(SiteTlsSettings),
}

section! {
    /// TLS with the clients of this site, where it differs from that of the listener. It is chosen
    /// by the name in the TLS handshake; a client that sends no name, or one that no site has, gets
    /// the settings of the listener. A request for a site with other settings gets 421, and
    /// browsers then open another connection.
    ///
    /// Instead of a section, tls = "passthrough" relays the connections of the site undecrypted to
    /// its group or shard rule, beside other sites on the same port. It needs no certificate, and
    /// the keys for HTTP are not available. Its hosts are protected like those of client_auth.
    pub struct SiteTlsSettings {
        /// The lowest version that is accepted. Default: that of the listener.
        min_version: Option<TlsVersion>, like "1.3";
        /// As for a listener, but only for clients of this site. Listeners without TLS then do not
        /// serve the site. On a listener that does not serve it, its hosts get 404 from a wildcard
        /// or a site without hosts, which may only redirect them. With false, client_auth of
        /// [site_defaults] does not apply.
        client_auth: Option<Switch<ClientAuth>>;
    }
}

const PASSTHROUGH: &str = "passthrough";

impl Field for SiteTls {
    type Rule = ();

    const TABLE: Option<&'static Table> = SiteTlsSettings::TABLE;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match (&value.data, value.text()) {
            (Data::Table(_), _) => SiteTlsSettings::read(value, None, reader).map(SiteTls::Own),
            (_, Some(PASSTHROUGH)) => Some(SiteTls::Passthrough),
            _ => wrong_type(
                value,
                "\"passthrough\" or a table",
                "\"passthrough\"",
                reader,
            ),
        }
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            SiteTls::Passthrough => Some(Shown::text(PASSTHROUGH)),
            SiteTls::Own(settings) => settings.show(names),
        }
    }

    fn placeholder() -> Self {
        SiteTls::Passthrough
    }
}

impl SiteTls {
    /// Takes over the settings of `[site_defaults]` that a site has not written.
    pub(crate) fn complete(&mut self, defaults: &SiteTls) {
        let (SiteTls::Own(own), SiteTls::Own(defaults)) = (self, defaults) else {
            return;
        };
        own.min_version = own.min_version.or(defaults.min_version);
        match (&mut own.client_auth, &defaults.client_auth) {
            (auth @ None, inherited) => auth.clone_from(inherited),
            // Revocation lists belong to their CAs.
            (Some(Switch::On(auth)), Some(Switch::On(inherited)))
                if auth.crl_file.is_none()
                    && auth.ca_file == inherited.ca_file
                    && auth.ca == inherited.ca =>
            {
                Arc::make_mut(auth).crl_file.clone_from(&inherited.crl_file);
            }
            _ => {}
        }
    }
}

impl SiteConfig {
    /// Reports whether listeners that terminate TLS relay the connections of the site undecrypted.
    #[must_use]
    pub fn is_passed_through(&self) -> bool {
        self.tls == Some(SiteTls::Passthrough)
    }

    /// Returns the settings for the certificates of clients, if the site has its own.
    #[must_use]
    pub fn client_auth(&self) -> Option<&ClientAuth> {
        match &self.tls {
            Some(SiteTls::Own(SiteTlsSettings {
                client_auth: Some(Switch::On(auth)),
                ..
            })) => Some(auth),
            _ => None,
        }
    }

    /// Reports whether only listeners with TLS can serve the site.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        self.is_passed_through() || self.client_auth().is_some()
    }
}

impl Config {
    /// Returns all settings for the certificates of clients, each with its place.
    pub fn client_auths(&self) -> impl Iterator<Item = (String, &ClientAuth)> {
        let of_listeners = self.listeners.iter().filter_map(|listener| {
            let auth = listener.tls.as_ref()?.client_auth.as_ref()?;
            Some((format!("listener {}", listener.name), auth))
        });
        let of_sites = self
            .sites
            .iter()
            .filter_map(|site| Some((format!("site {}", site.name), site.client_auth()?)));
        of_listeners.chain(of_sites)
    }
}

/// Checks the listeners of a site: whether they can do what its `tls` says, and whether all of them
/// relay connections, or none.
pub(super) fn check_listeners(
    site: &SiteConfig,
    config: &Config,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let written = keys.get("listeners").map_or(&[][..], Value::as_list);
    let relays = relays(site, config);
    for (listener, written) in site.listeners.iter().zip(written) {
        let Some(listener) = config.listeners.get(listener.0) else {
            continue;
        };
        if let Some((what, fix)) = mistake(site, listener, relays) {
            reader.error(written.place, what, fix);
        }
    }
    if let Some(tls) = keys.get("tls")
        && site.needs_tls()
        && site.listeners.is_empty()
        && !config.listeners.is_empty()
        && config.listeners_of(site).next().is_none()
    {
        let fix = "add [listener.tls] to an http listener";
        reader.error(tls.place, "has no effect: no listener has TLS", fix);
    } else if keys.get("listeners").is_none()
        && config.kubernetes.is_none()
        && !config.listeners.is_empty()
        && config
            .listeners
            .iter()
            .all(|listener| listener.protocol == Protocol::Tcp)
    {
        // A file with such a site gets the default listeners, so an export would open other ports.
        let fix = "add an http listener, or remove the site";
        reader.error(keys.place, "is not served: there is no http listener", fix);
    }
}

/// Returns why a listener cannot serve a site, and what to do.
fn mistake(
    site: &SiteConfig,
    listener: &ListenerConfig,
    relays: bool,
) -> Option<(&'static str, &'static str)> {
    let is_tcp = listener.protocol == Protocol::Tcp;
    if relays && !is_tcp && !site.is_passed_through() {
        return Some((
            "is an http listener, but others of this site are tcp listeners",
            "write a site for each kind of listener",
        ));
    }
    match &site.tls {
        _ if listener.tls.is_some() => None,
        Some(SiteTls::Own(_)) if is_tcp => Some((
            "relays TLS undecrypted, so tls of the site has no effect",
            "add [listener.tls] to the listener, or remove tls from the site",
        )),
        Some(SiteTls::Own(_)) if site.client_auth().is_some() => Some((
            "has no TLS, so clients could evade client_auth",
            "remove it, or add [listener.tls] to the listener",
        )),
        Some(SiteTls::Passthrough) if !is_tcp => Some((
            "has no TLS that could be passed through",
            "remove it, or add [listener.tls] to the listener",
        )),
        _ => None,
    }
}

/// Reports whether the connections of a site are relayed.
pub(super) fn relays(site: &SiteConfig, config: &Config) -> bool {
    site.is_passed_through() || names_tcp_listener(site, config)
}

fn names_tcp_listener(site: &SiteConfig, config: &Config) -> bool {
    let mut named = site
        .listeners
        .iter()
        .filter_map(|it| config.listeners.get(it.0));
    named.any(|listener| listener.protocol == Protocol::Tcp)
}

/// Checks a site whose connections are relayed.
pub(super) fn check_relaying(
    site: &SiteConfig,
    config: &Config,
    chains: &Chains,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    const HTTP: &str = "route redirect return error_page basic_auth forward_auth limits request \
                        response timeouts request_buffering response_buffering compression cors \
                        mirror ignore_client_abort";
    let defaults = &config.site_defaults;
    let without_idle = SiteConfig {
        // A printed site has the keys of the defaults as well.
        authentication: own(&site.authentication, &defaults.authentication),
        compression: own(&site.compression, &defaults.compression),
        cors: own(&site.cors, &defaults.cors),
        error_pages: own(&site.error_pages, &defaults.error_pages),
        ignore_client_abort: own(&site.ignore_client_abort, &defaults.ignore_client_abort),
        mirror: own(&site.mirror, &defaults.mirror),
        limits: own(&site.limits, &defaults.limits),
        request: own(&site.request, &defaults.request),
        response: own(&site.response, &defaults.response),
        request_buffering: own(&site.request_buffering, &defaults.request_buffering),
        response_buffering: own(&site.response_buffering, &defaults.response_buffering),
        timeouts: SiteTimeouts {
            idle: None,
            ..site.timeouts
        },
        ..site.clone()
    };
    let what = "applies to HTTP, but connections of this site are relayed";
    let fix = "remove it, or serve the site on an http listener without tls = \"passthrough\"";
    without_idle.refuse(HTTP, keys, what, fix, reader);
    check_rates(&site.rate_limits, keys, reader);
    if let (Some(RouteAction::Shard(rule)), Some(written)) = (&site.action, keys.get("shard")) {
        chains.check_keys(*rule, config, Protocol::Tcp, written, reader);
    }
    if site.hosts.is_empty() && names_tcp_listener(site, config) && !reader.noted(keys.place) {
        let fix = "add hosts = \"db.example.org\"; for all other connections, write group in the \
                   tcp listener";
        reader.missing(keys.place, "hosts", fix);
    }
}

/// Returns a setting of a site, or that of an omitted key if all sites have it.
fn own<T: Clone + Default + PartialEq>(setting: &T, of_all_sites: &T) -> T {
    if setting == of_all_sites {
        T::default()
    } else {
        setting.clone()
    }
}
