//! The access rules that both routes and Ingresses can have.

use std::collections::BTreeSet;

use weir_document::Section;

/// Maximum length of `allow` and `deny` in the configuration.
const NETWORKS_MAX: usize = 4096;

/// The timeout of an authentication service, as in ingress-nginx. That of weir is too short for a
/// service that renews a session.
pub(crate) const SERVICE_TIMEOUT: &str = "1m";

/// The keys `allow` and `deny`.
#[derive(Clone, Default)]
pub(crate) struct AccessLists {
    pub(crate) allow: BTreeSet<String>,
    pub(crate) deny: BTreeSet<String>,
}

impl AccessLists {
    pub(crate) fn keys(&self) -> Section {
        draft!("site.route", {"allow": self.allow, "deny": self.deny})
    }
}

/// Returns networks as the configuration writes them, each once.
pub(crate) fn networks(list: &[impl AsRef<str>]) -> Result<BTreeSet<String>, String> {
    if list.len() > NETWORKS_MAX {
        return Err(format!("a list has more than {NETWORKS_MAX} networks"));
    }
    let parsed = list.iter().map(AsRef::as_ref).map(|text| {
        // The configuration takes 0.0.0.0/8 for a typing error, and lists of bogons have it.
        let text = match text.strip_prefix("0.0.0.0/") {
            Some(bits) if !matches!(bits, "0" | "32") => &format!("0.0.0.1/{bits}"),
            _ => text,
        };
        let network = weir_config::network(text).map_err(|why| format!("{text:?} {why}"))?;
        Ok(network.to_string())
    });
    parsed.collect()
}
