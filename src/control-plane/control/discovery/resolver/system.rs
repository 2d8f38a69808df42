//! The two files that control name resolution on a machine: /etc/hosts and /etc/resolv.conf.
//!
//! Both are read again when they change. Without resolv.conf, a DNS server on this machine is
//! queried. `getaddrinfo` behaves in the same way.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

use hickory_resolver::Hosts;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::Name;
use hickory_resolver::system_conf::read_system_conf;
use weir_config::Dns;

use super::query::NameServers;

const FILES: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];

/// Identifies a version of the files; `None` for a missing file.
pub(super) type Stamp = [Option<(u64, u64, i64, i64)>; 2];

/// The settings for name resolution.
pub(super) struct System {
    pub(super) hosts: Hosts,
    pub(super) servers: NameServers,
    search: Vec<Name>,
    ndots: usize,
}

impl System {
    /// Returns the full names to try for a name, in their order.
    pub(super) fn candidates(&self, name: &Name) -> Vec<Name> {
        candidates(name, &self.search, self.ndots)
    }
}

/// Returns only the name itself if it ends in a dot. Otherwise returns it with each domain of the
/// search list, and also as it is: first if it has at least `ndots` dots, else last.
pub(super) fn candidates(name: &Name, search: &[Name], ndots: usize) -> Vec<Name> {
    if name.is_fqdn() {
        return vec![name.clone()];
    }
    let mut whole = name.clone();
    whole.set_fqdn(true);
    // A name that becomes too long is left out.
    let searched = search.iter().filter_map(|domain| {
        let mut name = name.clone().append_domain(domain).ok()?;
        name.set_fqdn(true);
        Some(name)
    });
    let dots = name.iter().count().saturating_sub(1);
    let mut candidates: Vec<Name> = searched.collect();
    let place = if dots >= ndots { 0 } else { candidates.len() };
    candidates.insert(place, whole);
    candidates
}

/// Returns the current version of the files.
pub(super) fn stamp() -> Stamp {
    FILES.map(|path| {
        let file = fs::metadata(path).ok()?;
        Some((file.ino(), file.size(), file.mtime(), file.mtime_nsec()))
    })
}

/// Reads the files; the servers in `dns`, if there are any, replace those in resolv.conf.
///
/// # Errors
/// When no resolver can be created from them.
pub(super) fn read(dns: &Dns) -> Result<System, NetError> {
    let (config, mut options) = read_system_conf().unwrap_or_else(|error| {
        tracing::debug!(%error, "resolv.conf unreadable");
        let local = NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let config = ResolverConfig::from_name_servers(vec![local]);
        (config, ResolverOpts::default())
    });
    let search = match (config.search(), config.domain()) {
        ([], Some(domain)) => vec![domain.clone()],
        (search, _) => search.to_vec(),
    };
    let config = match &dns.servers[..] {
        [] => config,
        servers => ResolverConfig::from_name_servers(servers.iter().map(server).collect()),
    };
    options.timeout = dns.timeout;
    // No cache, because names are looked up again only when their results have expired.
    options.cache_size = 0;
    options.use_hosts_file = ResolveHosts::Never;
    let ndots = options.ndots;
    Ok(System {
        hosts: Hosts::from_system().unwrap_or_default(),
        servers: NameServers::new(config, &options)?,
        search,
        ndots,
    })
}

fn server(address: &SocketAddr) -> NameServerConfig {
    let mut server = NameServerConfig::udp_and_tcp(address.ip());
    for connection in &mut server.connections {
        connection.port = address.port();
    }
    server
}
