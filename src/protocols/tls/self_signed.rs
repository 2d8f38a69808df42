//! Self-signed certificates, for hosts without any other certificate, for `weir demo` and tests.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use imbl::OrdMap;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SigningKey};
use weir_base::time::date::date_time;
use weir_config::{Config, SiteConfig};

use crate::server::provider;

/// Self-signed certificates for hosts that have no other one, or none yet.
///
/// Each certificate is made when a client first asks for its host, so thousands of hosts cost
/// nothing at the start. Clients cannot cause more certificates than there are hosts in the
/// configuration. Rejected: one certificate for all hosts, which would show each client the names
/// of all sites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelfSigned {
    /// By host; a wildcard begins with "*.".
    hosts: OrdMap<Arc<str>, LazyCertificate>,
    /// The certificate for clients that ask for no host, or for an unknown one.
    rest: LazyCertificate,
}

/// A certificate that is made when it is first needed.
#[derive(Clone, Debug, Default)]
struct LazyCertificate {
    /// The number of sites that it is for.
    sites: usize,
    /// `None` if it cannot be made.
    made: Arc<OnceLock<Option<Arc<CertifiedKey>>>>,
}

/// The private key of all self-signed certificates of this process.
static KEY: LazyLock<Option<(KeyPair, Arc<dyn SigningKey>)>> = LazyLock::new(|| {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).ok()?;
    let der = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    let loaded = provider().key_provider.load_private_key(der).ok()?;
    Some((key, loaded))
});

impl PartialEq for LazyCertificate {
    fn eq(&self, other: &LazyCertificate) -> bool {
        self.sites == other.sites
    }
}

impl Eq for LazyCertificate {}

impl SelfSigned {
    /// Returns certificates for the sites of a configuration.
    #[must_use]
    pub fn from_config(config: &Config) -> SelfSigned {
        let mut all = SelfSigned::default();
        for site in config
            .sites
            .iter()
            .filter(|site| config.may_self_sign(site))
        {
            all.add(site);
        }
        all
    }

    /// Returns certificates for the configuration that follows `before`, for which these are. Keeps
    /// those that were already made, and reads only the sites that differ.
    #[must_use]
    pub fn after(&self, before: &Config, config: &Config) -> SelfSigned {
        let mut all = self.clone();
        for site in config
            .sites_not_in(before)
            .filter(|site| config.may_self_sign(site))
        {
            all.add(site);
        }
        for site in before
            .sites_not_in(config)
            .filter(|site| before.may_self_sign(site))
        {
            all.remove(site);
        }
        all
    }

    fn add(&mut self, site: &SiteConfig) {
        // Otherwise a worker would generate it in a handshake, while the others wait.
        LazyLock::force(&KEY);
        self.rest.sites += 1;
        for host in &site.hosts {
            self.hosts.entry(host.to_string().into()).or_default().sites += 1;
        }
    }

    fn remove(&mut self, site: &SiteConfig) {
        self.rest.sites = self.rest.sites.saturating_sub(1);
        for host in site.hosts.iter().map(ToString::to_string) {
            match self.hosts.get_mut(host.as_str()) {
                Some(certificate) if certificate.sites > 1 => certificate.sites -= 1,
                _ => drop(self.hosts.remove(host.as_str())),
            }
        }
    }

    /// Returns the certificate for a name in lower case, if that is a known host or below one.
    pub(crate) fn certificate_for(&self, name: &str) -> Option<Arc<CertifiedKey>> {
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
        if self.rest.sites == 0 {
            return None;
        }
        made(&self.rest, || {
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
    let made = certificate.made.get_or_init(|| {
        let (key, loaded) = KEY.as_ref()?;
        let certificate = certificate_params(&names()).ok()?.self_signed(key).ok()?;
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
    with_new_key(certificate_params(names)?)
}

/// Like [`self_signed`], but the certificate expires on the day of `until`, a time since 1970.
///
/// # Errors
/// If a name is invalid, or there is no randomness.
pub fn self_signed_until(names: &[&str], until: Duration) -> Result<(String, String), String> {
    let (year, month, day) = date_time(until).to_calendar_date();
    let mut params = certificate_params(names)?;
    params.not_after = date_time_ymd(year.min(9996), month.into(), day);
    with_new_key(params)
}

fn with_new_key(params: CertificateParams) -> Result<(String, String), String> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|error| error.to_string())?;
    let certificate = params
        .self_signed(&key)
        .map_err(|error| error.to_string())?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn certificate_params(names: &[impl ToString]) -> Result<CertificateParams, String> {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).map_err(|error| error.to_string())?;
    // curl rejects certificates without an issuer.
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, "weir (self-signed)");
    Ok(params)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_has_its_own_certificate_which_names_no_other() {
        let config = |site: &str| {
            let text = format!("[[site]]\nbackends = [\"127.0.0.1:1\"]\n{site}");
            weir_config::load(&text, "weir.toml").unwrap()
        };
        let first = config(r#"hosts = ["a.test", "*.b.test", "192.0.2.1"]"#);
        let all = SelfSigned::from_config(&first);
        let text = |key: &CertifiedKey| String::from_utf8_lossy(&key.cert[0]).into_owned();
        let one = all.certificate_for("a.test").unwrap();
        assert!(text(&one).contains("a.test") && !text(&one).contains("b.test"));
        let below = ["x.b.test", "y.x.b.test"].map(|name| all.certificate_for(name).unwrap());
        assert!(Arc::ptr_eq(&below[0], &below[1]) && text(&below[0]).contains("*.b.test"));
        assert!(all.certificate_for("c.test").is_none() && all.certificate_for("b.test").is_none());
        let rest = all.certificate_of_rest().unwrap();
        assert!(text(&rest).contains("localhost") && !text(&rest).contains("a.test"));

        let fewer = all.after(&first, &config(r#"hosts = "a.test""#));
        assert!(Arc::ptr_eq(&fewer.certificate_for("a.test").unwrap(), &one));
        assert!(fewer.certificate_for("x.b.test").is_none());
        let none = all.after(&first, &config("hosts = \"a.test\"\ncertificate = false"));
        assert!(none == SelfSigned::default() && none.certificate_of_rest().is_none());
    }
}
