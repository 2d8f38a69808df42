//! Reads every file that a configuration names, so that `weir check` finds what is missing or
//! unusable before a start or a reload does.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use weir_balance::admission::token::KeySet;
use weir_cluster::ClusterKeys;
use weir_config::{Authentication, Config, LogDestination, Password, SiteAccessLog, TokenSource};
use weir_runtime::clock::unix_time;
use weir_runtime::fs::files::{READ_WITHIN, SECRET_BYTES_MAX, is_exposed, read_now, within};
use weir_tls::{CaBundle, Certificate, Revocations};

use crate::certificates::days_left;

/// Returns the problems of the files, each with the configuration key that names the file. Files of
/// backends are checked elsewhere, because they contain settings themselves.
#[must_use]
pub fn errors(config: &Config) -> Vec<String> {
    let mut files = NamedFiles::default();
    for certificate in &config.certificates {
        if let Some(path) = &certificate.cert_file {
            let key = certificate.key_file.as_deref();
            files.certificate("certificate.cert_file", path, key);
        }
    }
    if let Some(path) = &config.acme.ca_file {
        files.ca_bundles("acme.ca_file", path);
    }
    for (owner, auth) in config.client_auths() {
        let place = format!("{owner}: tls.client_auth");
        if let Some(path) = &auth.ca_file {
            files.ca_bundles(&format!("{place}.ca_file"), path);
        }
        files.inline_ca_bundle(&place, auth.ca.as_deref());
        if let Some(path) = &auth.crl_file {
            files.parse(&format!("{place}.crl_file"), path, |text| {
                Revocations::from_pem(text.as_bytes()).map(drop)
            });
        }
    }
    for group in &config.groups {
        for (key, tls) in group.all_tls() {
            let place = format!("group {}: {key}", group.name);
            if let Some(path) = &tls.ca_file {
                files.ca_bundles(&format!("{place}.ca_file"), path);
            }
            files.inline_ca_bundle(&place, tls.ca.as_deref());
            if let (Some(chain), Some(key)) = (&tls.certificate, &tls.private_key)
                && let Err(why) = Certificate::from_pem(chain.as_bytes(), key.0.as_bytes())
            {
                files.0.push(format!("{place}.certificate: {why}"));
            }
            if let Some(path) = &tls.cert_file {
                files.certificate(&format!("{place}.cert_file"), path, tls.key_file.as_deref());
            }
        }
    }
    files.token_keys(config);
    files.others(config);
    files.0
}

/// Returns the problems of the files of the cluster, the admin interface, the store and the logs,
/// and of the directory of certificates.
#[must_use]
pub fn errors_in_other_objects(config: &Config) -> Vec<String> {
    let mut files = NamedFiles::default();
    files.others(config);
    files.0
}

/// Returns a warning for each expired certificate. [`errors`] reports those that are unusable.
#[must_use]
pub fn expired(config: &Config) -> Vec<String> {
    let files = config.certificates.iter().filter_map(|certificate| {
        Some((
            certificate.cert_file.as_deref()?,
            certificate.key_file.as_deref(),
        ))
    });
    let expired = files.filter(|(path, key)| {
        let certificate = read_certificate(path, *key);
        certificate.is_ok_and(|certificate| days_left(&certificate, unix_time()) < 0)
    });
    let strings = expired.map(|(path, _)| {
        format!(
            "certificate.cert_file {}: has expired: clients reject it",
            path.display()
        )
    });
    strings.collect()
}

/// Returns a warning for each `client_auth.ca_file` that has no CA.
#[must_use]
pub fn without_ca(config: &Config) -> Vec<String> {
    let mut seen = HashSet::new();
    let warnings = config.client_auths().filter_map(|(owner, auth)| {
        let path = auth.ca_file.as_deref().filter(|path| seen.insert(*path))?;
        let text = read_now(path, SECRET_BYTES_MAX).ok()?;
        CaBundle::has_only_leaves(text.as_bytes()).then(|| {
            let path = path.display();
            format!("{owner}: {path} has no CA, so all clients fail; write that of their issuer")
        })
    });
    warnings.collect()
}

/// Returns a warning for each file with a secret of the process that every user of this machine can
/// read. Private keys of certificates are checked when they are read.
#[must_use]
pub fn exposed(config: &Config) -> Vec<String> {
    let store = config.store.as_ref();
    let token = match config.admin.as_ref().map(|admin| &admin.token) {
        Some(Some(TokenSource::File(path))) => Some(path),
        _ => None,
    };
    let password = match store.map(|store| &store.password) {
        Some(Some(Password::File(path))) => Some(path),
        _ => None,
    };
    let key = store.and_then(|store| store.key_file.as_ref());
    let mut named = [
        ("admin.token_file", token),
        (
            "cluster.key_file",
            config.cluster.as_ref().map(|cluster| &cluster.key_file),
        ),
        ("store.password_file", password),
        ("store.key_file", key),
    ]
    .map(|(key, path)| Some((key, path?.clone())))
    .to_vec();
    if let Some(admin) = &config.admin {
        for user in &admin.users {
            named.push(Some(("admin.user.token_file", user.token_file.clone())));
        }
        named.push(
            admin
                .tls
                .clone()
                .map(|tls| ("admin.tls.key_file", tls.key_file.unwrap_or(tls.cert_file))),
        );
    }
    // A file system that does not respond is reported where the file is read.
    within(READ_WITHIN, move || {
        let exposed = named
            .into_iter()
            .flatten()
            .filter(|(_, path)| is_exposed(path));
        let warnings = exposed.map(|(key, path)| {
            format!(
                "{key} {}: every user of this machine can read it; give it mode 640 and the group \
                 of weir",
                path.display()
            )
        });
        warnings.collect()
    })
    .unwrap_or_default()
}

fn read_certificate(path: &Path, key_file: Option<&Path>) -> Result<Certificate, String> {
    let chain = read_now(path, SECRET_BYTES_MAX).map_err(|error| error.to_string())?;
    let secret = match key_file {
        None => chain.clone(),
        Some(path) => read_now(path, SECRET_BYTES_MAX)
            .map_err(|error| format!("{}: {error}", path.display()))?,
    };
    Certificate::from_pem(chain.as_bytes(), secret.as_bytes())
}

/// The problems found so far.
#[derive(Default)]
struct NamedFiles(Vec<String>);

impl NamedFiles {
    /// Reads the files of the cluster, the admin interface and the store, and the directory of
    /// certificates. Checks that logs and the store can be created.
    fn others(&mut self, config: &Config) {
        let log = config.access_log.as_ref().map(|log| &log.destination);
        if let Some(LogDestination::File(path)) = log {
            self.place("access_log.path", path);
        }
        for site in &config.sites {
            if let Some(SiteAccessLog::File(file)) = &site.access_log {
                self.place(
                    "site.access_log",
                    &config.log.site_directory.join(&*file.path),
                );
            }
        }
        if let Some(directory) = &config.tls.certificate_directory {
            let read = fs::read_dir(directory).map_err(|error| error.to_string());
            self.note("tls.certificate_directory", directory, read.map(drop));
        }
        if let Some(cluster) = &config.cluster {
            self.parse("cluster.key_file", &cluster.key_file, |text| {
                let keys = ClusterKeys::parse(text, &cluster.name);
                keys.map(drop).map_err(|problem| problem.to_string())
            });
        }
        let token = config.admin.as_ref().and_then(|admin| admin.token.as_ref());
        if let Some(TokenSource::File(path)) = token {
            self.open("admin.token_file", path);
        }
        if let Some(path) = config
            .tracing
            .as_ref()
            .and_then(|tracing| tracing.ca_file.as_ref())
        {
            self.ca_bundles("tracing.ca_file", path);
        }
        for user in config.admin.iter().flat_map(|admin| &admin.users) {
            self.open("admin.user.token_file", &user.token_file);
        }
        if let Some(tls) = config.admin.as_ref().and_then(|admin| admin.tls.as_ref()) {
            self.certificate(
                "admin.tls.cert_file",
                &tls.cert_file,
                tls.key_file.as_deref(),
            );
        }
        if let Some(store) = &config.store {
            self.place("store.path", &store.path);
            if let Some(Password::File(path)) = &store.password {
                self.open("store.password_file", path);
            }
            if let Some(path) = &store.ca_file {
                self.ca_bundles("store.ca_file", path);
            }
            if let Some(path) = &store.cert_file {
                self.certificate("store.cert_file", path, store.key_file.as_deref());
            }
        }
    }

    fn token_keys(&mut self, config: &Config) {
        // Sites share the login of the defaults.
        let mut seen = HashSet::new();
        for site in &config.sites {
            let issuers = site.logins().flat_map(|login| match login {
                Authentication::Jwt(issuers) => &issuers.0[..],
                Authentication::Basic(_) | Authentication::Forward(_) => &[],
            });
            for jwt in issuers {
                let text = jwt.key_set.as_ref().map(|text| &*text.0);
                if !seen.insert((text, &jwt.ca_file)) {
                    continue;
                }
                let place = format!("site {}: jwt", site.name);
                if let Some(path) = &jwt.ca_file {
                    self.ca_bundles(&format!("{place}.ca_file"), path);
                }
                if text
                    .and_then(KeySet::parse)
                    .is_some_and(|set| set.is_empty())
                {
                    self.0.push(format!(
                        "{place}.keys: no key is usable; use RSA with at least 2048 bits, P-256, \
                         P-384, Ed25519, or a secret of at least 32 bytes"
                    ));
                }
            }
        }
    }

    /// Checks that a file can be created at `path`.
    fn place(&mut self, key: &str, path: &Path) {
        let directory = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        if let Some(directory) = directory.filter(|directory| !directory.is_dir()) {
            let why = format!("the directory {} does not exist", directory.display());
            self.note(key, path, Err(why));
        }
    }

    fn open(&mut self, key: &str, path: &Path) {
        self.parse(key, path, |_| Ok(()));
    }

    fn ca_bundles(&mut self, key: &str, path: &Path) {
        self.parse(key, path, |text| {
            CaBundle::from_pem(text.as_bytes()).map(drop)
        });
    }

    fn inline_ca_bundle(&mut self, place: &str, text: Option<&str>) {
        if let Some(Err(why)) = text.map(|text| CaBundle::from_pem(text.as_bytes())) {
            self.0.push(format!("{place}.ca: {why}"));
        }
    }

    fn certificate(&mut self, key: &str, path: &Path, key_file: Option<&Path>) {
        self.note(key, path, read_certificate(path, key_file).map(drop));
    }

    fn parse(&mut self, key: &str, path: &Path, parse: impl Fn(&str) -> Result<(), String>) {
        let text = read_now(path, SECRET_BYTES_MAX).map_err(|error| error.to_string());
        self.note(key, path, text.and_then(|text| parse(&text)));
    }

    fn note(&mut self, key: &str, path: &Path, result: Result<(), String>) {
        if let Err(why) = result {
            self.0.push(format!("{key} {}: {why}", path.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use weir_config::load;

    #[test]
    fn secret_that_every_user_can_read_is_reported_with_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let text = format!(
            "[admin]\ntoken_file = {:?}\n[cluster]\nbind = \"127.0.0.1:1\"\nkey_file = {:?}\n\
             [store]\npath = \"/s\"\netcd = [\"https://a:1\"]\nca_file = \"/a\"\nuser = \"u\"\n\
             password_file = {:?}\ncert_file = \"/c\"\nkey_file = {:?}\n",
            path("token"),
            path("cluster"),
            path("password"),
            path("etcd"),
        );
        let config = load(&text, "weir.toml").unwrap();
        for (name, key) in [
            ("token", "admin.token_file"),
            ("cluster", "cluster.key_file"),
            ("password", "store.password_file"),
            ("etcd", "store.key_file"),
        ] {
            fs::write(path(name), "").unwrap();
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o644)).unwrap();
            let warnings = exposed(&config);
            assert!(
                warnings.len() == 1 && warnings[0].starts_with(key),
                "{warnings:?}"
            );
            fs::set_permissions(path(name), fs::Permissions::from_mode(0o640)).unwrap();
        }
        assert!(exposed(&config).is_empty());
    }
}
