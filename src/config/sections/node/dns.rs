//! `[dns]`: how the names of backends are resolved.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::reader::declare::Section as _;
use crate::reader::fields::{DAY, MINUTE, SECOND};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text::reject;
use crate::reader::units::Complaint;
use crate::reader::value::Value;

section! {
    /// Backends given by host name. Each address of a name becomes one backend. A name is resolved
    /// again when its TTL expires, and when a check or a connection fails at one of its addresses.
    /// While lookups fail, its last known addresses stay in use. If the name has not existed for
    /// 20 seconds they are removed, but the last ones of a group stay until they fail.
    pub struct Dns {
        /// The resolver for host names. SRV records always come from DNS servers.
        resolver: DnsResolver = DnsResolver::Dns;
        /// Servers to use instead of those in /etc/resolv.conf: IP addresses, with a port unless it
        /// is 53.
        servers: Vec<SocketAddr>, as server, distinct 8, like ["127.0.0.1:53"];
        /// Longest time until a name is resolved again, whatever its TTL.
        refresh: Duration = 30 * SECOND, in SECOND..=DAY;
        /// Shortest time until a name is resolved again. A failed lookup is retried after min_ttl,
        /// then after twice that, and so on up to refresh.
        min_ttl: Duration = SECOND, in SECOND / 10..=DAY;
        /// Maximum time to wait for the response to a query. After half of it the query is sent
        /// again, in case it was lost. This key replaces the timeout in /etc/resolv.conf.
        timeout: Duration = 5 * SECOND, in SECOND / 10..=MINUTE;
        /// Keep an address for this long after responses have stopped listing it, unless it fails.
        /// This is for servers that return only a sample of the addresses. Default: 2 minutes while
        /// the responses for a name keep changing, otherwise 0.
        keep_omitted: Option<Duration>, in Duration::ZERO..=DAY;
    }
    then check_dns
}

choices! {
    /// The source of addresses.
    pub enum DnsResolver {
        /// /etc/hosts, then the servers of /etc/resolv.conf; both are read again when they change.
        Dns = "dns",
        /// getaddrinfo, with the modules of nsswitch.conf; the static binary loads none. It reports
        /// no TTL, so names are resolved again after refresh.
        System = "system",
    }
}

fn check_dns(dns: &mut Dns, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let (Some(written), true) = (
        keys.get("min_ttl").or(keys.get("refresh")),
        dns.min_ttl > dns.refresh,
    ) {
        let fix = "write a refresh of at least min_ttl (default: 1s)";
        reader.error(written.place, "min_ttl is longer than refresh", fix);
    }
    if dns.resolver == DnsResolver::System {
        let what = "applies only to resolver = \"dns\"";
        let fix = "remove it, or write resolver = \"dns\"";
        dns.reject("servers", keys, what, fix, reader);
    }
}

/// Parses the address of a DNS server.
fn server(text: &str) -> Result<SocketAddr, Complaint> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53));
    match ip.or_else(|_| text.parse::<SocketAddr>()) {
        Ok(server) if server.port() == 0 || server.ip().is_unspecified() => reject(
            "is not the address of a server",
            "write the address of the server, such as \"127.0.0.1:53\"",
        ),
        Ok(server) => Ok(server),
        Err(_) => reject(
            "is not an IP address",
            "write an IP address, with a port unless it is 53: \"127.0.0.1:5353\"",
        ),
    }
}
