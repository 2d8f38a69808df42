//! Discovered facts about backends: the addresses of names, and the targets of SRV records. They
//! are not configuration and are never stored.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weir_balance::admission::countries::CountryDatabase;
use weir_balance::admission::prefix_table::PrefixTable;
use weir_config::{BackendAddress, BackendConfig, HostAddress, Members, NetworkFile};
use weir_tls::SharedTls;

/// Everything besides the configuration that a table depends on.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Discovered {
    /// The members of backends files.
    pub members: Members,
    pub resolved: Resolved,
}

/// The current results of DNS, the files of networks, and what the TLS of all listeners shares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolved {
    pub tls: SharedTls,
    pub networks: Arc<BTreeMap<NetworkFile, LoadedFile>>,
    addresses: Arc<BTreeMap<String, BTreeMap<u16, Vec<SocketAddr>>>>,
    services: Arc<BTreeMap<String, Vec<SrvTarget>>>,
    original_addresses: Arc<BTreeMap<(String, u16), SocketAddr>>,
    full_names: Arc<BTreeMap<String, String>>,
}

/// The state of a file of networks or countries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadedFile {
    /// The last good content; `None` if the file was never usable.
    pub content: Option<FileContent>,
    /// Why the current version of the file is not in use.
    pub error: Option<String>,
}

/// The content of a file of networks or countries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileContent {
    pub data: NetworkData,
    /// The hash of its bytes, which nodes compare.
    pub digest: u64,
    /// The text of a list, with which its next version is compared; empty for a database.
    pub text: Arc<String>,
    /// The device and inode of the file.
    pub inode: Option<(u64, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetworkData {
    Countries(CountryDatabase),
    List(Arc<PrefixTable>),
}

/// An SRV record with the addresses of its target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SrvTarget {
    /// Name of the target, without final dot.
    pub host: String,
    pub port: u16,
    /// Lower numbers are preferred.
    pub priority: u16,
    /// The share among records of the same priority.
    pub weight: u16,
    /// Empty while the target does not resolve.
    pub addresses: Vec<SocketAddr>,
}

impl LoadedFile {
    /// Describes why the file is not in use, and what follows from that.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let effect = match self.content {
            Some(_) => "its last good content stays in use",
            None => "the clients that depend on it are rejected",
        };
        Some(format!("{}; {effect}", self.error.as_ref()?))
    }
}

impl SrvTarget {
    /// Returns the id of its backends.
    #[must_use]
    pub fn id(&self) -> Arc<str> {
        format!("{}:{}", self.host, self.port).into()
    }
}

impl Resolved {
    /// Records the addresses of `host`:`port`. An empty response means that it does not resolve.
    pub fn insert(&mut self, host: &str, port: u16, addresses: Vec<SocketAddr>) {
        let hosts = Arc::make_mut(&mut self.addresses);
        let ports = hosts.entry(host.to_owned()).or_default();
        ports.insert(port, addresses);
    }

    /// Returns the address that a name with several had while it had only one, or its only one.
    /// Sessions from that time name their backend by its id alone.
    #[must_use]
    pub fn original_address(&self, host: &str, port: u16) -> Option<SocketAddr> {
        match self.addresses(host, port) {
            [only] => Some(*only),
            _ => self
                .original_addresses
                .get(&(host.to_owned(), port))
                .copied(),
        }
    }

    /// Sets the original address of a name, if that is one of several that it has now.
    pub fn set_original_address(&mut self, host: &str, port: u16, original: SocketAddr) {
        let addresses = self.addresses(host, port);
        let is_one_of_several = addresses.len() > 1 && addresses.contains(&original);
        let originals = Arc::make_mut(&mut self.original_addresses);
        if is_one_of_several {
            originals.insert((host.to_owned(), port), original);
        } else {
            originals.remove(&(host.to_owned(), port));
        }
    }

    /// Returns a name with the search domain in which it was last found.
    #[must_use]
    pub fn full_name(&self, name: &str) -> Option<&str> {
        self.full_names.get(name).map(String::as_str)
    }

    pub fn set_full_name(&mut self, name: &str, full_name: &str) {
        Arc::make_mut(&mut self.full_names).insert(name.to_owned(), full_name.to_owned());
    }

    /// Records the targets of the SRV records of `name`.
    pub fn insert_service(&mut self, name: &str, targets: Vec<SrvTarget>) {
        Arc::make_mut(&mut self.services).insert(name.to_owned(), targets);
    }

    /// Reports whether `host`:`port` has been queried, successfully or not.
    #[must_use]
    pub fn knows(&self, host: &str, port: u16) -> bool {
        let ports = self.addresses.get(host);
        ports.is_some_and(|ports| ports.contains_key(&port))
    }

    /// Reports whether the SRV records of `name` have been queried, successfully or not.
    #[must_use]
    pub fn knows_service(&self, name: &str) -> bool {
        self.services.contains_key(name)
    }

    /// Reports whether the results for all names are the same as in `other`.
    pub(super) fn has_same_names(&self, other: &Resolved) -> bool {
        self.addresses == other.addresses && self.services == other.services
    }

    /// Reports whether the results for a backend are the same as in `other`.
    pub(super) fn agrees_on(&self, backend: &BackendConfig, other: &Resolved) -> bool {
        match &backend.address {
            BackendAddress::Host(HostAddress::Name { host, port }) => {
                self.addresses(host, *port) == other.addresses(host, *port)
            }
            BackendAddress::Host(HostAddress::Socket(_)) => true,
            BackendAddress::Service(name) => self.service(name) == other.service(name),
        }
    }

    /// Returns the number of names, counted once for each port.
    #[must_use]
    pub fn count(&self) -> usize {
        let hosts = self.addresses.values().map(BTreeMap::len);
        hosts.sum::<usize>() + self.services.len()
    }

    /// Returns the addresses of `host`:`port`; empty if it did not resolve.
    #[must_use]
    pub fn addresses(&self, host: &str, port: u16) -> &[SocketAddr] {
        self.addresses
            .get(host)
            .and_then(|ports| ports.get(&port))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the targets of the SRV records of `name`; empty if there are none.
    #[must_use]
    pub fn service(&self, name: &str) -> &[SrvTarget] {
        self.services.get(name).map_or(&[], Vec::as_slice)
    }
}
