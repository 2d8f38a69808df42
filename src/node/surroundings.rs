//! Warnings about what is missing in a bare root directory, or in the static binary.

use std::path::Path;

use weir_config::{Config, DnsResolver};
use weir_runtime::name_service;

/// Logs the features that cannot work here.
pub(crate) fn warn(config: &Config) {
    if !Path::new("/proc/self").exists() {
        tracing::warn!(
            "/proc is not mounted: [overload] sees neither memory nor descriptors, and listeners \
             and backends cannot use unix sockets; mount it in weir's root directory"
        );
    }
    if name_service::is_confined() && config.dns.resolver == DnsResolver::System {
        tracing::warn!(
            "this binary is statically linked, so dns.resolver = \"system\" uses /etc/hosts and \
             DNS, and no other module of nsswitch.conf; for those, build weir with cargo"
        );
    }
}
