//! Keeps the places of certificates if a change of the configuration does not affect them. Most
//! changes do not, and determining all places takes long with thousands of hosts.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use weir_config::{ClientAuth, Config, GroupTls, SiteCertificate, SiteConfig};

use super::groups::{ca_paths, client_identities};
use super::{CertificatePlace, CertificatePlaces, CertificateUse};
use crate::acme;

impl CertificatePlaces {
    /// Returns the places for a configuration that follows `before`, whose places are `known`.
    pub(crate) fn after(
        before: &Config,
        known: Arc<CertificatePlaces>,
        config: &Config,
    ) -> Arc<CertificatePlaces> {
        let is_same = before.listeners == config.listeners
            && (&before.acme, &before.tls) == (&config.acme, &config.tls)
            && (&before.store, &before.cluster) == (&config.store, &config.cluster)
            && (has_same_groups(before, config) || known.cover_groups(config))
            && has_same_sites(before, config)
            && known.cover_client_files(before, config)
            && (known.orders || !may_need_orders(before, config));
        if is_same && before.certificates == config.certificates {
            known
        } else if is_same && known.cover_orders(before, config) {
            Arc::new(CertificatePlaces {
                certificates: CertificatePlace::all(config),
                uses: CertificateUse::kept(&known.uses, config),
                challenges: acme::pending_challenges(config),
                ..CertificatePlaces::clone(&known)
            })
        } else {
            Arc::new(CertificatePlaces::from_config(config))
        }
    }

    /// Reports whether the certificates that differ cannot cause the first order.
    fn cover_orders(&self, before: &Config, config: &Config) -> bool {
        let mut changed = config.certificates.objects_not_in(&before.certificates);
        self.orders
            || acme::keeps_certificates(before, config)
                && changed.all(|certificate| certificate.names.is_empty())
    }

    fn cover_groups(&self, config: &Config) -> bool {
        self.identities == client_identities(config)
            && self.ca_bundles == ca_paths(config, &self.issuers)
    }

    /// Reports whether the sites that differ name no new file for the certificates of clients, and
    /// give up none that nothing else names.
    fn cover_client_files(&self, before: &Config, config: &Config) -> bool {
        let added: HashSet<_> = config
            .sites_not_in(before)
            .filter_map(|site| client_files(site.client_auth()?))
            .collect();
        let removed: HashSet<_> = before
            .sites_not_in(config)
            .filter_map(|site| client_files(site.client_auth()?))
            .collect();
        let are_known = added.iter().all(|[ca_file, crl_file]| {
            (ca_file.is_none() || self.issuers.contains(*ca_file))
                && crl_file.iter().all(|file| self.revocations.contains(file))
        });
        let mut unused = &removed - &added;
        let mut named = config
            .client_auths()
            .filter_map(|(_, auth)| client_files(auth));
        while !unused.is_empty()
            && let Some(files) = named.next()
        {
            unused.remove(&files);
        }
        are_known && unused.is_empty()
    }
}

/// Returns the CA file and the revocation list file, if there are any.
fn client_files(auth: &ClientAuth) -> Option<[&Option<PathBuf>; 2]> {
    (auth.ca_file.is_some() || auth.crl_file.is_some()).then_some([&auth.ca_file, &auth.crl_file])
}

/// Reports whether the groups that differ have the same TLS settings.
fn has_same_groups(before: &Config, after: &Config) -> bool {
    added_group_tls(before, after) == added_group_tls(after, before)
}

/// Returns the TLS settings of the groups that `other` lacks.
fn added_group_tls<'c>(config: &'c Config, other: &'c Config) -> Vec<&'c GroupTls> {
    let groups = config.groups.objects_not_in(&other.groups);
    let settings = groups.flat_map(|group| group.all_tls());
    settings.map(|(_, tls)| tls).collect()
}

/// Reports whether the sites that differ name the same certificates for the same hosts.
fn has_same_sites(before: &Config, after: &Config) -> bool {
    let previous = with_places(before, after);
    let current = with_places(after, before);
    previous.len() == current.len()
        && previous.into_iter().zip(current).all(|(one, other)| {
            (&one.hosts, &one.certificate) == (&other.hosts, &other.certificate)
        })
}

/// Returns the sites that name a certificate, and that `other` lacks.
fn with_places<'c>(config: &'c Config, other: &'c Config) -> Vec<&'c SiteConfig> {
    config
        .sites_not_in(other)
        .filter(|site| matches!(site.certificate, Some(SiteCertificate::Named(_))))
        .collect()
}

/// Reports whether a site that differs has a host whose certificate is ordered.
fn may_need_orders(before: &Config, after: &Config) -> bool {
    let sites = after.sites_not_in(before);
    let hosts = sites
        .flat_map(|site| after.orderable_site_hosts(site))
        .collect();
    !after.automatic_among(&hosts).is_empty()
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use weir_fixtures::simulated::{SeededRng, for_seeds};

    use super::*;

    const LISTENERS: [&str; 2] = ["plain", "secure"];
    const CERTIFICATES: [&str; 3] = ["", "certificate = false\n", "certificate = \"own\"\n"];
    const GROUPS: [&str; 3] = ["", "[group.tls]\n", "[group.tls]\nca_file = \"/ca.pem\"\n"];

    /// Returns a configuration with these settings of sites and groups.
    fn config(sites: &[[usize; 4]], groups: &[usize]) -> Config {
        let mut text = "[[listener]]\nname = \"plain\"\naddress = \"127.0.0.1:80\"\n\
                        [[listener]]\nname = \"secure\"\naddress = \"127.0.0.1:443\"\n\
                        [listener.tls]\n\
                        [[certificate]]\nname = \"own\"\ncert_file = \"/own.pem\"\n"
            .to_owned();
        for (at, [host, listener, certificate, retries]) in sites.iter().enumerate() {
            let (listener, certificate) = (LISTENERS[*listener], CERTIFICATES[*certificate]);
            let _ = write!(
                text,
                "[[site]]\nname = \"s{at}\"\nhosts = [\"h{at}-{host}.net\"]\n\
                 listeners = [\"{listener}\"]\n{certificate}group = \"g{}\"\n",
                retries % groups.len()
            );
        }
        for (at, tls) in groups.iter().enumerate() {
            let tls = GROUPS[*tls];
            let backends = "backends = [\"a.net:1\"]";
            let _ = write!(text, "[[group]]\nname = \"g{at}\"\n{backends}\n{tls}");
        }
        weir_config::load(&text, "weir.toml").unwrap_or_else(|errors| panic!("{errors}"))
    }

    #[test]
    fn sites_with_client_certificates_keep_the_places_if_they_name_the_same_files() {
        let with_sites = |files: &[&str]| {
            let mut text = String::new();
            for (at, files) in files.iter().enumerate() {
                let _ = write!(
                    text,
                    "[[site]]\nhosts = \"h{at}.test\"\nreturn.status = 200\n\
                     tls.client_auth = {{ {files} }}\n"
                );
            }
            weir_config::load(&text, "weir.toml").unwrap_or_else(|errors| panic!("{errors}"))
        };
        let first = "ca_file = '/a.pem'";
        for (second, is_kept) in [
            (first, true),
            ("ca_file = '/b.pem'", false),
            ("ca_file = '/a.pem', crl_file = '/a.crl'", false),
        ] {
            let one = with_sites(&[first]);
            let two = with_sites(&[first, second]).sharing(&one);
            for (before, after) in [(&one, &two), (&two, &one)] {
                let known = Arc::new(CertificatePlaces::from_config(before));
                let places = CertificatePlaces::after(before, Arc::clone(&known), after);
                assert_eq!(*places, CertificatePlaces::from_config(after));
                assert_eq!(Arc::ptr_eq(&places, &known), is_kept, "{second}");
            }
        }
    }

    #[test]
    fn simulated_changes_lead_to_the_places_of_the_whole_configuration() {
        for_seeds("whole_configuration", 20, |seed| {
            let mut rng = SeededRng::new(seed);
            let (mut sites, mut groups) = (vec![[0; 4]; 4], [0; 2]);
            let mut before = config(&sites, &groups);
            let mut places = Arc::new(CertificatePlaces::from_config(&before));
            let mut kept = 0;
            for _ in 0..40 {
                let at = rng.below(sites.len() as u64) as usize;
                match rng.below(8) {
                    0 => groups[at % 2] = rng.below(3) as usize,
                    1 => sites.push([0; 4]),
                    2 if sites.len() > 2 => drop(sites.pop()),
                    setting => {
                        let setting = setting as usize % 4;
                        sites[at][setting] = rng.below([3, 2, 3, 3][setting]) as usize;
                    }
                }
                let mut next = config(&sites, &groups);
                for (site, previous) in next.sites.iter_mut().zip(&before.sites) {
                    if site == previous {
                        *site = Arc::clone(previous);
                    }
                }
                let previous = Arc::clone(&places);
                places = CertificatePlaces::after(&before, Arc::clone(&previous), &next);
                kept += usize::from(Arc::ptr_eq(&previous, &places));
                let mut expected = CertificatePlaces::from_config(&next);
                if places.orders && Arc::ptr_eq(&previous, &places) {
                    expected.orders = true;
                    expected.issuers.insert(None);
                    expected.ca_bundles.insert(None);
                }
                assert_eq!(*places, expected);
                before = next;
            }
            assert!(kept > 0);
        });
    }
}
