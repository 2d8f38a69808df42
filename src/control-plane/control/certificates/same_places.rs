//! Keeps the places of certificates if a change of the configuration does not affect them. Most
//! changes do not, and determining all places takes long with thousands of hosts.

use std::sync::Arc;

use weir_config::{Config, GroupTls, SiteCertificate, SiteConfig};

use super::CertificatePlaces;
use super::groups::{all_authorities, identities_of};

impl CertificatePlaces {
    /// Returns the places for a configuration that follows `before`, whose places are `known`.
    pub(crate) fn after(
        before: &Config,
        known: Arc<CertificatePlaces>,
        config: &Config,
    ) -> Arc<CertificatePlaces> {
        let is_same = (&before.listeners, &before.certificates)
            == (&config.listeners, &config.certificates)
            && (&before.acme, &before.tls) == (&config.acme, &config.tls)
            && (&before.store, &before.cluster) == (&config.store, &config.cluster)
            && (has_same_groups(before, config) || known.have_groups_of(config))
            && has_same_sites(before, config)
            && (known.orders || !may_need_orders(before, config));
        if is_same {
            known
        } else {
            Arc::new(CertificatePlaces::of(config))
        }
    }

    fn have_groups_of(&self, config: &Config) -> bool {
        self.identities == identities_of(config)
            && self.authorities == all_authorities(config, &self.issuers)
    }
}

/// Reports whether the groups that differ have the same TLS settings.
fn has_same_groups(before: &Config, after: &Config) -> bool {
    tls_of(before, after) == tls_of(after, before)
}

/// Returns the TLS settings of the groups that `other` lacks.
fn tls_of<'c>(config: &'c Config, other: &'c Config) -> Vec<&'c GroupTls> {
    let groups = config.groups.objects_not_in(&other.groups);
    let settings = groups.flat_map(|group| group.all_tls());
    settings.map(|(_, tls)| tls).collect()
}

/// Reports whether the sites that differ name the same certificates and files.
fn has_same_sites(before: &Config, after: &Config) -> bool {
    let former = with_places(before, after);
    let present = with_places(after, before);
    former.len() == present.len()
        && former.into_iter().zip(present).all(|(one, other)| {
            (&one.hosts, &one.certificate) == (&other.hosts, &other.certificate)
                && one.client_auth() == other.client_auth()
        })
}

/// Returns the sites that name a certificate or an authority, and that `other` lacks.
fn with_places<'c>(config: &'c Config, other: &'c Config) -> Vec<&'c SiteConfig> {
    config
        .sites_not_in(other)
        .filter(|site| {
            matches!(site.certificate, Some(SiteCertificate::Named(_)))
                || site.client_auth().is_some()
        })
        .collect()
}

/// Reports whether a site that differs has a host whose certificate is ordered.
fn may_need_orders(before: &Config, after: &Config) -> bool {
    let sites = after.sites_not_in(before);
    let hosts = sites.flat_map(|site| after.public_hosts_of(site)).collect();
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
    fn simulated_changes_lead_to_the_places_of_the_whole_configuration() {
        for_seeds("whole_configuration", 20, |seed| {
            let mut rng = SeededRng::new(seed);
            let (mut sites, mut groups) = (vec![[0; 4]; 4], [0; 2]);
            let mut before = config(&sites, &groups);
            let mut places = Arc::new(CertificatePlaces::of(&before));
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
                for (site, former) in next.sites.iter_mut().zip(&before.sites) {
                    if site == former {
                        *site = Arc::clone(former);
                    }
                }
                let former = Arc::clone(&places);
                places = CertificatePlaces::after(&before, Arc::clone(&former), &next);
                kept += usize::from(Arc::ptr_eq(&former, &places));
                let mut expected = CertificatePlaces::of(&next);
                if places.orders && Arc::ptr_eq(&former, &places) {
                    expected.orders = true;
                    expected.issuers.insert(None);
                    expected.authorities.insert(None);
                }
                assert_eq!(*places, expected);
                before = next;
            }
            assert!(kept > 0);
        });
    }
}
