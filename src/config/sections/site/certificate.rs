//! Certificates of sites.
//!
//! **Each host that no `[[certificate]]` has gets one of its own**, as in Caddy, instead of one for
//! all hosts of a site. An authority accepts or refuses an order as a whole. So one name whose DNS
//! record is missing or wrong would otherwise keep all others without a certificate, and a further
//! host would need a new certificate for all. Authorities limit the number of orders by registered
//! domain, mostly to 50 a week. For more hosts below one domain, use a wildcard.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::SiteConfig;
use super::route::HostPattern;
use crate::Config;
use crate::reader::declare::{Field, Names, Shown, wrong_type};
use crate::reader::problem::Reader;
use crate::reader::value::{Data, Value};
use crate::sections::listener::Protocol;
use crate::sections::node::store::StoreConfig;

/// Domains for which no public authority issues certificates: those of RFC 6761, 6762 (with the
/// private ones of its appendix G), 7686 and 9476, and `.internal`, which ICANN has reserved.
const RESERVED: [&str; 18] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "example.com",
    "example.net",
    "example.org",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localhost",
    "onion",
    "private",
    "test",
    "localdomain",
];

/// The certificate that an operator has chosen for a site.
#[derive(Clone, Debug, PartialEq)]
pub enum SiteCertificate {
    /// The `[[certificate]]` with this name.
    Named(Arc<str>),
    /// None is ordered; one that has a host of the site is used.
    NotOrdered,
}

impl Field for SiteCertificate {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match &value.data {
            Data::Boolean(false) => Some(SiteCertificate::NotOrdered),
            Data::Text(name) => Some(SiteCertificate::Named((&**name).into())),
            _ => wrong_type(value, "the name of a certificate or false", "false", reader),
        }
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        Some(match self {
            SiteCertificate::Named(name) => Shown::text(name),
            SiteCertificate::NotOrdered => Shown::Value(false.into()),
        })
    }

    fn placeholder() -> Self {
        SiteCertificate::NotOrdered
    }
}

impl Config {
    /// Returns the hosts, as they are written, of the sites that must be reachable over TLS even
    /// without a certificate of their own; `None` if there is no such site.
    #[must_use]
    pub fn hosts_over_tls(&self) -> Option<BTreeSet<Arc<str>>> {
        let mut sites = self
            .sites
            .iter()
            .filter(|site| site.certificate != Some(SiteCertificate::NotOrdered))
            .filter(|site| self.is_served_over_tls(site))
            .peekable();
        sites.peek()?;
        let hosts = sites.flat_map(|site| &site.hosts);
        Some(hosts.map(|host| host.to_string().into()).collect())
    }

    /// Returns the hosts for each of which weir orders a certificate by itself, unless the operator
    /// has one in a file.
    #[must_use]
    pub fn automatic_hosts(&self) -> BTreeSet<&str> {
        match self.obstacle_to_orders() {
            None => self.hosts_to_order(),
            Some(_) => BTreeSet::new(),
        }
    }

    /// Returns the hosts of [`Config::automatic_hosts`] even if weir cannot order certificates.
    #[must_use]
    pub fn hosts_to_order(&self) -> BTreeSet<&str> {
        // A certificate with the name of a host would be overwritten.
        let others = self
            .certificates
            .iter()
            .filter(|certificate| !certificate.automatic);
        let taken: HashSet<&str> = others
            .flat_map(|certificate| certificate.names.iter().chain(&certificate.name))
            .map(|name| &**name)
            .collect();
        let sites = self.sites.iter().filter(|site| site.certificate.is_none());
        sites
            .filter(|site| self.is_served_over_tls(site))
            .flat_map(|site| &site.hosts)
            .filter_map(|host| match host {
                HostPattern::Exact(name) => Some(&**name),
                HostPattern::Wildcard(_) => None,
            })
            .filter(|name| is_public(name) && !taken.contains(name))
            .collect()
    }

    /// Returns why weir cannot order certificates for the hosts of sites; `None` if it can.
    #[must_use]
    pub fn obstacle_to_orders(&self) -> Option<&'static str> {
        let is_shared = self.store.as_ref().is_some_and(StoreConfig::is_shared);
        let can_answer = self.listeners.iter().any(|listener| {
            listener.answers_http_challenges() || listener.answers_tls_challenges()
        });
        if self.cluster.is_some() && !is_shared {
            Some("the nodes of [cluster] have no store in common; add etcd to [store]")
        } else if self.cluster.is_none() && is_shared {
            Some("private keys are stored in etcd only encrypted; add [cluster] with key_file")
        } else if !can_answer {
            Some(
                "no listener can answer the authority; add an http listener without tls on port 80",
            )
        } else {
            None
        }
    }

    fn is_served_over_tls(&self, site: &SiteConfig) -> bool {
        let mut listeners = self.listeners_of(site);
        !site.is_passed_through()
            && listeners.any(|(_, listener)| {
                let uses_all = listener
                    .tls
                    .as_ref()
                    .is_some_and(|tls| tls.certificates.is_empty());
                listener.protocol == Protocol::Http && uses_all
            })
    }
}

/// Reports whether public authorities issue certificates for a host name.
fn is_public(name: &str) -> bool {
    let is_reserved = RESERVED
        .iter()
        .filter_map(|domain| name.strip_suffix(domain))
        .any(|rest| rest.is_empty() || rest.ends_with('.'));
    name.contains('.') && !name.contains('_') && name.parse::<IpAddr>().is_err() && !is_reserved
}
