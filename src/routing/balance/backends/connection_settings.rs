//! The settings that a connection to a backend gets when it is opened, and keeps until it closes.
//!
//! Under steady traffic a pooled connection never expires, so a change of such a setting takes
//! effect only if the pools are emptied. Workers do that when [`ConnectionSettings`] or the TLS
//! settings of a backend differ.

use weir_base::time::ticks::Timeout;
use weir_config::{
    GroupConfig, GroupHttp2, GroupLimits, GroupSource, GroupTimeouts, ProxyProtocol, TcpKeepalive,
};

use crate::backends::source_addresses::SourceAddresses;

/// The settings with which the connections of a group are opened, apart from TLS.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConnectionSettings {
    pub sources: SourceAddresses,
    /// True if connections come from the addresses of the clients.
    pub connects_as_client: bool,
    pub keepalive: TcpKeepalive,
    /// `None` if the backends speak HTTP/1.1.
    pub http2: Option<Http2ConnectionSettings>,
    /// True if the name for TLS is the Host of each request.
    pub follows_host: bool,
    proxy_protocol: Option<ProxyProtocol>,
    /// A connection is counted against the limit that exists when it is opened.
    connections_max: Option<u32>,
}

/// The settings that an HTTP/2 connection keeps. With HTTP/1.1, each request brings its own.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Http2ConnectionSettings {
    pub limits: GroupHttp2,
    pub head_bytes_max: usize,
    pub idle_connections_max: u32,
    pub idle_timeout: Timeout,
}

impl ConnectionSettings {
    /// Returns the settings of a group.
    #[must_use]
    pub fn for_group(group: &GroupConfig) -> ConnectionSettings {
        // Every key is listed, so that a new one does not compile until it is sorted in here.
        let GroupConfig {
            source,
            proxy_protocol,
            breaker,
            idle_connections_max,
            limits: GroupLimits { head_bytes },
            timeouts,
            // Part of `http2_limits`.
            protocol: _,
            http2: _,
            // Compared for each backend: its address, its TLS and its own limit of connections.
            backends: _,
            backends_file: _,
            tls: _,
            // Without effect on an open connection.
            name: _,
            policy: _,
            choices: _,
            bounded_load: _,
            bounded_load_floor: _,
            hash_on: _,
            hash_name: _,
            hash_by_id: _,
            connection_age_max: _,
            empty_status: _,
            retries: _,
            hedge: _,
            requests_max: _,
            dynamic_weights: _,
            reuse: _,
            on_down: _,
            failback: _,
            backup_when: _,
            locality: _,
            rebalance: _,
            legacy_responses: _,
            request_buffering: _,
            response_buffering: _,
            adaptive: _,
            prefix: _,
            request: _,
            response: _,
            queue: _,
            outlier: _,
            retry: _,
            check: _,
            agent: _,
            probe: _,
            scrape: _,
            sticky: _,
        } = group;
        let GroupTimeouts {
            idle,
            tcp_keepalive,
            connect: _,
            response: _,
            tunnel: _,
            half_closed: _,
            removed: _,
        } = &**timeouts;
        let prefixes = source.iter().filter_map(|source| match source {
            GroupSource::Client => None,
            GroupSource::Local(network) => Some((network.address, network.bits)),
        });
        ConnectionSettings {
            sources: SourceAddresses::from_prefixes(prefixes),
            connects_as_client: group.connects_as_client(),
            keepalive: *tcp_keepalive,
            http2: group.http2_limits().map(|limits| Http2ConnectionSettings {
                limits,
                head_bytes_max: head_bytes.size(),
                idle_connections_max: *idle_connections_max,
                idle_timeout: *idle,
            }),
            follows_host: group.tls_follows_host(),
            proxy_protocol: *proxy_protocol,
            connections_max: breaker.as_ref().and_then(|limits| limits.connections_max),
        }
    }
}
