//! A control loop with workers that serve nothing, and whole clusters in one thread.

pub(crate) mod changing_tables;
pub(crate) mod fake_worker;
mod simulated;

use std::time::Duration;

use weir_config::StoreConfig;
use weir_fixtures::etcd::EtcdServer;

/// Returns settings for a node with its own local copy.
pub(crate) fn etcd_settings(server: &EtcdServer, node: &str) -> StoreConfig {
    StoreConfig {
        path: server.copy_of(node),
        etcd: vec![server.url()],
        prefix: "/test/".to_owned(),
        timeout: Duration::from_secs(5),
        ..StoreConfig::default()
    }
}
