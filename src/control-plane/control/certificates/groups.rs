//! The TLS files that groups need for their backends.

use std::collections::BTreeSet;
use std::path::PathBuf;

use weir_config::{Config, GroupTls};

use super::cache::Paths;
use super::pair_paths;

fn tls_of_groups(config: &Config) -> impl Iterator<Item = &GroupTls> {
    let settings = config.groups.iter().flat_map(|group| group.all_tls());
    settings.map(|(_, tls)| tls)
}

/// Returns the certificates that weir presents to backends.
pub(super) fn client_identities(config: &Config) -> BTreeSet<Paths> {
    tls_of_groups(config)
        .filter_map(|tls| Some(pair_paths(tls.cert_file.as_ref()?, tls.key_file.as_ref())))
        .collect()
}

/// Returns the `issuers` together with the CAs that are used to verify backends.
pub(super) fn ca_paths(
    config: &Config,
    issuers: &BTreeSet<Option<PathBuf>>,
) -> BTreeSet<Option<PathBuf>> {
    tls_of_groups(config)
        .filter(|tls| !tls.insecure_skip_verify && tls.ca.is_none())
        .map(|tls| tls.ca_file.clone())
        .chain(issuers.iter().cloned())
        .collect()
}
