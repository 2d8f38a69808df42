//! Self-signed certificates, for hosts without any other certificate, for `weir demo` and tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SigningKey};

use crate::server::provider;

/// Self-signed certificates for hosts that have no other one, or none yet.
///
/// Each certificate is made when a client first asks for its host, so thousands of hosts cost
/// nothing at the start. Clients cannot cause more certificates than there are hosts in the
/// configuration. Rejected: one certificate for all hosts, which would show each client the names
/// of all sites.
#[derive(Debug, Default)]
pub struct SelfSigned {
    /// By host; a wildcard begins with "*.".
    hosts: BTreeMap<Arc<str>, LazyCertificate>,
    /// The certificate for clients that ask for no host, or for an unknown one.
    rest: Option<LazyCertificate>,
}

/// A certificate that is made when it is first needed; `None` if that fails.
type LazyCertificate = Arc<OnceLock<Option<Arc<CertifiedKey>>>>;

/// The private key of all self-signed certificates of this process.
static KEY: LazyLock<Option<(KeyPair, Arc<dyn SigningKey>)>> = LazyLock::new(|| {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).ok()?;
    let der = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    let loaded = provider().key_provider.load_private_key(der).ok()?;
    Some((key, loaded))
});

/// Equal if they are for the same hosts.
impl PartialEq for SelfSigned {
    fn eq(&self, other: &SelfSigned) -> bool {
        self.rest.is_some() == other.rest.is_some() && self.hosts.keys().eq(other.hosts.keys())
    }
}

impl Eq for SelfSigned {}

impl SelfSigned {
    /// Returns certificates for these hosts, or for none at all if there are no sites that need
    /// them. Keeps those that were already made.
    #[must_use]
    pub fn with_hosts(&self, hosts: Option<&BTreeSet<Arc<str>>>) -> SelfSigned {
        let kept = hosts.into_iter().flatten().map(|host| {
            let certificate = self.hosts.get(host).cloned().unwrap_or_default();
            (Arc::clone(host), certificate)
        });
        SelfSigned {
            hosts: kept.collect(),
            rest: hosts.map(|_| self.rest.clone().unwrap_or_default()),
        }
    }

    /// Whether there is a certificate for a host of the configuration.
    #[must_use]
    pub fn has(&self, host: &str) -> bool {
        self.hosts.contains_key(host)
    }

    /// Returns the certificate for a name in lower case, if that is a known host or below one.
    pub(crate) fn certificate_of(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let wildcards = name
            .match_indices('.')
            .map(|(at, _)| format!("*{}", &name[at..]));
        let (host, certificate) = std::iter::once(name.to_owned())
            .chain(wildcards)
            .find_map(|host| self.hosts.get_key_value(host.as_str()))?;
        made(certificate, || vec![host.to_string()])
    }

    /// Returns the certificate for clients that ask for no host, as they do if the URL has an
    /// address, or for an unknown one.
    pub(crate) fn certificate_of_rest(&self) -> Option<Arc<CertifiedKey>> {
        made(self.rest.as_ref()?, || {
            let addresses = self
                .hosts
                .keys()
                .filter(|host| host.parse::<IpAddr>().is_ok())
                .map(ToString::to_string);
            std::iter::once("localhost".to_owned())
                .chain(addresses)
                .collect()
        })
    }
}

fn made(
    certificate: &LazyCertificate,
    names: impl FnOnce() -> Vec<String>,
) -> Option<Arc<CertifiedKey>> {
    let made = certificate.get_or_init(|| {
        let (key, loaded) = KEY.as_ref()?;
        let certificate = sign(names(), key).ok()?;
        let chain = vec![certificate.der().clone()];
        Some(Arc::new(CertifiedKey::new(chain, Arc::clone(loaded))))
    });
    made.clone()
}

/// Creates a certificate for these names; returns it with its private key, both as PEM.
///
/// # Errors
/// If a name is invalid, or there is no randomness.
pub fn self_signed(names: &[&str]) -> Result<(String, String), String> {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())?;
    let certificate = sign(names, &key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn sign(names: Vec<String>, key: &KeyPair) -> Result<rcgen::Certificate, String> {
    let mut params = CertificateParams::new(names).map_err(|error| error.to_string())?;
    // curl refuses certificates without an issuer.
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, "weir (self-signed)");
    params.self_signed(key).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_has_its_own_certificate_which_names_no_other() {
        let hosts = ["a.test", "*.b.test", "192.0.2.1"].map(Arc::from);
        let all = SelfSigned::default().with_hosts(Some(&hosts.clone().into()));
        let text = |key: &CertifiedKey| String::from_utf8_lossy(&key.cert[0]).into_owned();
        let one = all.certificate_of("a.test").unwrap();
        assert!(text(&one).contains("a.test") && !text(&one).contains("b.test"));
        let below = ["x.b.test", "y.x.b.test"].map(|name| all.certificate_of(name).unwrap());
        assert!(Arc::ptr_eq(&below[0], &below[1]) && text(&below[0]).contains("*.b.test"));
        assert!(all.certificate_of("c.test").is_none() && all.certificate_of("b.test").is_none());
        let rest = all.certificate_of_rest().unwrap();
        assert!(text(&rest).contains("localhost") && !text(&rest).contains("a.test"));

        let fewer = all.with_hosts(Some(&hosts[..1].iter().cloned().collect()));
        assert!(Arc::ptr_eq(&fewer.certificate_of("a.test").unwrap(), &one));
        assert!(fewer.certificate_of("x.b.test").is_none());
        assert!(all.with_hosts(None).certificate_of_rest().is_none());
    }
}
