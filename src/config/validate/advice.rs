//! Advice for a valid configuration, for example if its backends look like application servers, or
//! if it offers HTTP/3.
//!
//! It is a guess from ports, paths and limits. So it is no warning, which would be logged at every
//! start: only `weir check` shows it, and only until the key in question is written.

use std::collections::BTreeMap;

use weir_base::address::Address;

use crate::Config;
use crate::reader::address::{BackendAddress, HostAddress};
use crate::sections::group::GroupConfig;
use crate::sections::group::backend::BackendConfig;
use crate::sections::group::http2::GroupProtocol;
use crate::sections::listener::http3::AltSvc;
use crate::sections::listener::{ListenerConfig, Protocol};
use crate::sections::shard::moved::ShardRebalance;
use crate::sections::site::route::RouteAction;

/// A backend that takes no more requests at a time than this has few workers.
const FEW_REQUESTS: u32 = 64;

/// The default ports of gunicorn and uvicorn, of Rails and Express, and of puma.
const APPLICATION_PORTS: [u16; 3] = [8000, 3000, 9292];

const APPLICATION_SERVERS: [&str; 4] = ["gunicorn", "puma", "unicorn", "uvicorn"];

/// Maximum number of groups that a hint names.
const NAMES_MAX: usize = 3;

const BUFFER: &str = "for an application server such as gunicorn, write request_buffering = \
    \"100MiB\" against slow clients; \"none\" ends this hint";

const PLAIN_TO_HTTPS: &str = "a backend on port 443 gets plain HTTP; add tls = {} to its [[group]]";

const FASTCGI: &str = "php-fpm speaks FastCGI, which weir does not; use a server such as Apache, \
    nginx or FrankenPHP as the backend";

/// Returns hints for the operator, one line each.
#[must_use]
pub fn advice(config: &Config) -> Vec<String> {
    // For each group that gets HTTP requests, whether a site or route has chosen its buffering.
    let mut is_chosen = BTreeMap::<usize, bool>::new();
    for site in &config.sites {
        let mut listeners = config.serving_listeners(site);
        if !listeners.any(|(_, listener)| listener.protocol == Protocol::Http) {
            continue;
        }
        let routes = site.routes.iter();
        let settings = routes.map(|route| (site.route_action(route), route.request_buffering));
        for (action, limit) in settings.chain([(site.action.as_ref(), None)]) {
            if let Some(RouteAction::Group(group)) = action {
                let chosen = is_chosen.entry(group.0).or_default();
                *chosen |= limit.or(site.request_buffering).is_some();
            }
        }
    }
    let mut php = Vec::new();
    let mut plain = Vec::new();
    let mut unbuffered = Vec::new();
    for (index, is_chosen) in is_chosen {
        let group = &*config.groups[index];
        let is_open = !is_chosen && group.request_buffering.is_none();
        if group.tls.is_none()
            && group
                .backends
                .iter()
                .any(|backend| port(backend) == Some(443))
        {
            plain.push(group);
        }
        if group.backends.iter().any(is_php_fpm) {
            php.push(group);
        } else if is_open
            && !group.uses_prefixes()
            && group.protocol == GroupProtocol::Http1
            && group.backends.iter().any(is_application_server)
        {
            unbuffered.push(group);
        }
    }
    let hints = [
        hint(&plain, PLAIN_TO_HTTPS),
        hint(&php, FASTCGI),
        hint(&unbuffered, BUFFER),
        rebalancing_hint(config),
        tls_port_hint(config),
        super::identity::key_hint(config),
    ];
    let for_http3 = config
        .listeners
        .iter()
        .filter_map(|listener| http3_hint(listener));
    hints.into_iter().flatten().chain(for_http3).collect()
}

fn tls_port_hint(config: &Config) -> Option<String> {
    let listener = config.listeners.iter().find(|listener| {
        listener.tls.is_some()
            && listener
                .addresses
                .iter()
                .any(|address| address.port() == 80)
    })?;
    Some(format!(
        "listener {}: clients speak plain HTTP on port 80; use port 443, or remove tls",
        listener.name
    ))
}

/// Returns the limits of automatic rebalancing without a shared store.
fn rebalancing_hint(config: &Config) -> Option<String> {
    let mut rules = config.shards.iter();
    let rule = rules.find(|rule| rule.rebalance == ShardRebalance::Auto)?;
    let store = config.store.as_ref();
    if store.is_some_and(|store| store.is_shared()) {
        return None;
    }
    let mut text = format!(
        "shard rule {}: without etcd in [store], rebalance = \"auto\" works for one node only",
        rule.name
    );
    if config.cluster.is_some() {
        text.push_str(", and moves no keys while [cluster] has others");
    }
    if store.is_none() {
        text.push_str("; moved keys return to their hash at a restart");
    }
    Some(text)
}

/// Returns what else HTTP/3 needs, unless a listener has stopped announcing it by Alt-Svc.
fn http3_hint(listener: &ListenerConfig) -> Option<String> {
    listener.http3.filter(|http3| http3.alt_svc == AltSvc::H3)?;
    let port = listener.public_port_for(listener.addresses.first()?)?;
    let (name, parameter) = match port {
        443 => ("www".to_owned(), String::new()),
        _ => (format!("_{port}._https.www"), format!(" port={port}")),
    };
    let target = if port == 443 { "." } else { "www" };
    Some(format!(
        "listener {}: HTTP/3 needs UDP port {port} open in firewalls; with a DNS record such as \
         `{name} 3600 IN HTTPS 1 {target} alpn=\"h3,h2\"{parameter}` browsers use it from their \
         first request on",
        listener.name
    ))
}

fn hint(groups: &[&GroupConfig], text: &str) -> Option<String> {
    let names: Vec<_> = groups
        .iter()
        .take(NAMES_MAX)
        .map(|group| &*group.name)
        .collect();
    let names = names.join(", ");
    match groups.len() {
        0 => None,
        1 => Some(format!("group {names}: {text}")),
        2..=NAMES_MAX => Some(format!("groups {names}: {text}")),
        count => Some(format!(
            "groups {names} and {} more: {text}",
            count - NAMES_MAX
        )),
    }
}

fn port(backend: &BackendConfig) -> Option<u16> {
    match &backend.address {
        BackendAddress::Host(HostAddress::Name { port, .. }) => Some(*port),
        BackendAddress::Host(HostAddress::Socket(address)) => {
            address.socket_addr().map(|address| address.port())
        }
        BackendAddress::Service(_) => None,
    }
}

fn is_application_server(backend: &BackendConfig) -> bool {
    backend.requests_max.is_some_and(|max| max <= FEW_REQUESTS)
        || port(backend).is_some_and(|port| APPLICATION_PORTS.contains(&port))
        || APPLICATION_SERVERS
            .iter()
            .any(|server| is_named(backend, server))
}

fn is_php_fpm(backend: &BackendConfig) -> bool {
    is_named(backend, "fpm")
}

/// Reports whether the host name or the socket path of a backend contains `word`.
fn is_named(backend: &BackendConfig, word: &str) -> bool {
    match &backend.address {
        BackendAddress::Host(HostAddress::Name { host, .. }) => host.contains(word),
        BackendAddress::Host(HostAddress::Socket(address @ Address::Unix(_))) => {
            address.to_string().contains(word)
        }
        BackendAddress::Host(HostAddress::Socket(_)) | BackendAddress::Service(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice_for(site: &str, group: &str) -> String {
        let text = format!(
            "[[site]]\nhosts = \"a.example\"\ngroup = \"app\"\n{site}\n\
             [[group]]\nname = \"app\"\n{group}"
        );
        let config = crate::load(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
        advice(&config).join("\n")
    }

    #[test]
    fn application_servers_are_recognised_by_port_socket_or_limit() {
        for group in [
            "backends = [\"127.0.0.1:8000\"]",
            "backends = [\"web:3000\"]",
            "backends = [\"unix:/run/gunicorn.sock\"]",
            "[[group.backend]]\naddress = \"10.0.0.1:81\"\nrequests_max = 64",
        ] {
            assert_eq!(advice_for("", group), format!("group app: {BUFFER}"));
        }
        assert_eq!(advice_for("", "backends = [\"10.0.0.1:80\"]"), "");
    }

    #[test]
    fn hint_ends_when_the_key_is_written_anywhere() {
        let backends = "backends = [\"127.0.0.1:8000\"]";
        let key = "request_buffering = \"none\"";
        assert_eq!(advice_for(key, backends), "");
        assert_eq!(advice_for("", &format!("{key}\n{backends}")), "");
        let route = format!("[[site.route]]\npath = \"/upload\"\n{key}");
        assert_eq!(advice_for(&route, backends), "");
    }

    #[test]
    fn automatic_rebalancing_gets_a_hint_unless_the_store_is_shared() {
        let rule = "backends = ['10.0.0.1:80']\n[[site]]\nhosts = 'b.example'\nshard = 's'\n\
            [[shard]]\nname = 's'\nkey = { host = true }\nrebalance = 'auto'\n\
            hash = { groups = [{ group = 'app' }] }\n[store]\npath = '/store'\n";
        assert!(advice_for("", rule).ends_with("works for one node only"));
        let shared = format!(
            "{rule}etcd = ['http://127.0.0.1:2379']\n\
             [cluster]\nbind = '127.0.0.1:7946'\nkey_file = '/key'"
        );
        assert_eq!(advice_for("", &shared), "");
    }

    #[test]
    fn socket_of_php_fpm_gets_a_hint_about_fastcgi() {
        let group = "backends = [\"unix:/run/php/php8.4-fpm.sock\"]";
        assert_eq!(advice_for("", group), format!("group app: {FASTCGI}"));
    }
}
