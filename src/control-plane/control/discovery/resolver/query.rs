//! Sends one query: over UDP with EDNS, and again over TCP if the response may be partial.
//!
//! Consul cuts a UDP response short without saying so: to three records, or to what fits. So TCP is
//! used from three records on. Many networks block it, so a failure of TCP is no error unless it
//! has just worked and the response over UDP would remove addresses.

use std::time::Duration;

use hickory_resolver::config::{ProtocolConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError, NoRecords};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::{Resolver, TokioResolver};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// The smallest number of records to which servers cut a response.
const PARTIAL_RECORDS_MIN: usize = 3;

/// The time limit for TCP while nothing suggests that it works or is needed.
const TCP_TRIAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Times for which a success and a failure of TCP are remembered.
const TCP_SUCCESS_LASTS: Duration = Duration::from_secs(120);
const TCP_FAILURE_LASTS: Duration = Duration::from_secs(10);

/// The DNS servers of a node.
pub(super) struct NameServers {
    /// Uses TCP only after a response that is marked as truncated.
    udp: TokioResolver,
    tcp: TokioResolver,
    tcp_results: Mutex<TcpResults>,
}

#[derive(Clone, Copy, Default)]
struct TcpResults {
    succeeded: Option<Instant>,
    failed: Option<Instant>,
}

impl NameServers {
    pub(super) fn new(config: ResolverConfig, options: &ResolverOpts) -> Result<Self, NetError> {
        let mut tcp_servers = config.name_servers().to_vec();
        for server in &mut tcp_servers {
            server
                .connections
                .retain(|connection| matches!(connection.protocol, ProtocolConfig::Tcp));
        }
        let build = |config, uses_edns| {
            let mut options = options.clone();
            options.edns0 = uses_edns;
            Resolver::builder_with_config(config, TokioRuntimeProvider::default())
                .with_options(options)
                .build()
        };
        Ok(NameServers {
            udp: build(config, true)?,
            tcp: build(ResolverConfig::from_name_servers(tcp_servers), false)?,
            tcp_results: Mutex::default(),
        })
    }

    /// Returns the records of a name, or `None` if the servers respond that there are none. `known`
    /// is the number of records in use.
    pub(super) async fn query(
        &self,
        name: Name,
        kind: RecordType,
        known: usize,
    ) -> Result<Option<Lookup>, String> {
        let response = match self.over_udp(&name, kind).await {
            Ok(lookup) => self.complete(lookup, name, kind, known).await,
            // The server does not know EDNS (RFC 6891 section 7).
            Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::FormErr))) => {
                self.tcp.lookup(name, kind).await
            }
            response => response,
        };
        match response {
            Ok(lookup) => Ok(Some(lookup)),
            Err(NetError::Dns(DnsError::NoRecordsFound(NoRecords {
                response_code: ResponseCode::NoError | ResponseCode::NXDomain,
                ..
            }))) => Ok(None),
            Err(NetError::Timeout) => Err("no valid response in time".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Sends a query, and sends it again after half of the time limit. The first response counts,
    /// so a single lost packet or a slow server does not make the query fail.
    async fn over_udp(&self, name: &Name, kind: RecordType) -> Result<Lookup, NetError> {
        let limit = self.udp.options().timeout;
        let again = async {
            sleep(limit / 2).await;
            self.udp.lookup(name.clone(), kind).await
        };
        let either = async {
            tokio::select! {
                response = self.udp.lookup(name.clone(), kind) => response,
                response = again => response,
            }
        };
        timeout(limit, either)
            .await
            .unwrap_or(Err(NetError::Timeout))
    }

    async fn complete(
        &self,
        lookup: Lookup,
        name: Name,
        kind: RecordType,
        known: usize,
    ) -> Result<Lookup, NetError> {
        let count = lookup
            .answers()
            .iter()
            .filter(|record| record.record_type() == kind)
            .count();
        // The additional records of a single SRV target can fill a datagram.
        if count < PARTIAL_RECORDS_MIN && lookup.additionals().len() < PARTIAL_RECORDS_MIN {
            return Ok(lookup);
        }
        let results = *self.tcp_results.lock();
        let works = results
            .succeeded
            .is_some_and(|at| at.elapsed() < TCP_SUCCESS_LASTS);
        if !works
            && results
                .failed
                .is_some_and(|at| at.elapsed() < TCP_FAILURE_LASTS)
        {
            return Ok(lookup);
        }
        let shrinks = count < known;
        let mut limit = self.tcp.options().timeout / 2;
        if !works && !shrinks {
            limit = limit.min(TCP_TRIAL_TIMEOUT);
        }
        let response = timeout(limit, self.tcp.lookup(name, kind))
            .await
            .unwrap_or(Err(NetError::Timeout));
        if response.is_ok() {
            self.tcp_results.lock().succeeded = Some(Instant::now());
            return response;
        }
        self.tcp_results.lock().failed = Some(Instant::now());
        if works && shrinks {
            response
        } else {
            Ok(lookup)
        }
    }
}
