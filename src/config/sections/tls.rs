//! TLS: certificates, and the settings of listeners.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use weir_base::ticks::Timeout;

use super::group::GroupConfig;
use super::group::health_check::CheckTls;
use super::listener::{ListenerConfig, Protocol};
use super::node::store::StoreConfig;
use crate::Config;
use crate::reader::fields::{SECOND, Secret};
use crate::reader::macros::{choices, section};
use crate::reader::problem::{ProblemKind, Reader};
use crate::reader::text::{checked, host, refuse};
use crate::reader::units::Refusal;
use crate::reader::value::Value;

section! {
    /// A certificate for the listeners with TLS. Repeat the section for each one. Clients get the
    /// certificate that has the name they ask for; a name may have an ECDSA and an RSA certificate.
    /// Write `names` to order a certificate from an authority, or `cert_file` for one that you
    /// have.
    pub struct CertificateConfig {
        /// Unique. The default is the first of `names`, or "certificate-" and its number.
        name: Option<Arc<str>>, as certificate_name, like "site";
        /// Order a certificate for these host names, and renew it when a third of its lifetime is
        /// left. The authority verifies each name: it connects to port 80, where an http listener
        /// without TLS responds, or to port 443. The nodes of a cluster need a [store] in etcd. The
        /// certificate is used for these names only, and for none that a valid one of yours has.
        names: Vec<Arc<str>>, as ordered_name, distinct 100, like [
            "www.example.org", "example.org"
        ];
        /// PEM file with the certificate, followed by the intermediate certificates. A changed file
        /// is read again at once; if it cannot be used then, its last good content stays in use. At
        /// the start, and in a reload that adds the file, an unusable file is an error.
        cert_file: Option<PathBuf>, like "/etc/weir/site.pem";
        /// PEM file with the private key, not encrypted. By default, it is read from cert_file.
        key_file: Option<PathBuf>, like "/etc/weir/site.key";
        /// The certificate itself as PEM, for a [store]: `weir ctl certificate add` writes it to
        /// the store. With `names`, weir writes the issued certificate here.
        certificate: Option<Arc<str>>, as pem_certificate, like "${file:/etc/weir/site.pem}";
        /// The private key of `certificate`, as PEM. It is encrypted in etcd, but not in a store
        /// that is a file.
        private_key: Option<Secret>, like "${file:/etc/weir/site.key}";
        /// With `names`: the ACME directory of the authority that issued the certificate. weir
        /// writes this key, and orders a new certificate if [acme] has another directory.
        directory: Option<Arc<str>>, like "https://acme-v02.api.letsencrypt.org/directory";
        /// With `names`: the order in progress, or the last failure. weir writes it.
        order: Option<Secret>, like "{}";
        /// True if weir orders the certificate because a site has its host. weir writes it, and
        /// removes the certificate after its expiry if no site has the host any more.
        automatic: bool = false;
    }
    then check_certificate
}

section! {
    /// What all listeners with TLS have in common.
    pub struct TlsConfig {
        /// Directory with further certificates: every NAME.pem, with its private key in NAME.key or
        /// in the same file, and every NAME.crt that has a NAME.key. Files that are added, changed
        /// or removed take effect at once. A valid [[certificate]] takes precedence over them.
        certificate_directory: Option<PathBuf>, like "/etc/weir/certs";
    }
}

choices! {
    pub enum TlsVersion {
        /// TLS 1.2, with ECDHE and AEAD only.
        Tls12 = "1.2",
        /// TLS 1.3.
        Tls13 = "1.3",
    }
}

section! {
    /// TLS with the clients of this listener. Without this section an http listener is unencrypted,
    /// and a tcp listener passes TLS through.
    pub struct ListenerTls {
        /// The lowest version that is accepted.
        min_version: TlsVersion = TlsVersion::Tls12;
        /// Protocols that are offered to the clients (ALPN), the preferred one first. The default
        /// is "h2" and "http/1.1" for an http listener, and none for a tcp listener.
        alpn: Vec<Arc<str>>, as protocol_name, distinct 8, like ["h2", "http/1.1"];
        /// The only certificates that this listener uses, like crt-list in HAProxy; the first is
        /// the default. None is ordered for its sites. Without this key, it uses all certificates.
        certificates: Vec<ListenerCertificate>, distinct 100000, like [{ name = "site" }];
        /// Clients that ask for no name, or for an unknown one, get the certificate for this name.
        /// The default is the first certificate.
        default_certificate: Option<Arc<str>>, as server_name, like "www.example.org";
        /// Refuse clients that ask for no name, or for an unknown one.
        strict_sni: bool = false;
        /// Let clients resume a session without verifying the certificate again. This works on
        /// every listener with the same settings, after a reload, and on all nodes of a cluster.
        /// With [cluster], sessions of TLS 1.2 are not resumed.
        session_tickets: bool = true;
        /// Maximum time for the handshake.
        handshake_timeout: Timeout = (10 * SECOND).into();
        client_auth: Option<ClientAuth>;
    }
}

section! {
    /// A certificate of a listener.
    pub struct ListenerCertificate (inline) {
        /// The name of a [[certificate]].
        name: Arc<str>, as certificate_name, like "site";
        /// Hosts that get it, even if another certificate has their names, or this one has not; "*"
        /// stands for the default.
        hosts: Vec<Arc<str>>, as server_name, distinct 4096, like ["shop.example.org"];
    }
}

choices! {
    /// Whether clients must have a certificate.
    pub enum ClientAuthMode {
        /// A client without a valid certificate is refused.
        Required = "required",
        /// A client may have no certificate, but one with an invalid certificate is refused.
        Optional = "optional",
        /// Every client is admitted. An invalid certificate counts as none: routes and backends do
        /// not see it.
        Requested = "requested",
    }
}

choices! {
    /// A part of a client's certificate.
    pub enum CertificateField {
        /// Its subject as in RFC 4514, such as "CN=billing,O=Example".
        Subject = "subject",
        /// Its SHA-256 digest: 64 hexadecimal digits in lower case.
        Fingerprint = "fingerprint",
    }
}

section! {
    /// Certificates of clients (mTLS), verified before a request is read. When these settings or
    /// files change, the clients of open connections are verified again. An http connection ends
    /// with its next request, which gets 421 if the client is no longer accepted. The tcp
    /// connections and WebSockets of such a client are reset at once.
    pub struct ClientAuth {
        mode: ClientAuthMode = ClientAuthMode::Required;
        /// PEM file with the authorities that issue the certificates of clients.
        ca_file: Option<PathBuf>, like "/etc/weir/clients.pem";
        /// Instead of ca_file: the authorities themselves, as PEM.
        ca: Option<Arc<str>>, as pem_authorities, like "${file:/etc/weir/clients.pem}";
        /// PEM file with the revocation lists of all these authorities. When a list has expired,
        /// the clients of its authority are refused; weir warns before that.
        crl_file: Option<PathBuf>, like "/etc/weir/clients.crl";
        /// Send the certificate to the backend in the header Client-Cert (RFC 9440). Such a header
        /// from the client is always removed.
        forward: bool = true;
    }
    then check_client_auth
}

section! {
    /// TLS with the backends of this group. They must have a valid certificate.
    pub struct GroupTls {
        /// The name that a backend is asked for (SNI) and that its certificate must have. The
        /// default is its host name or address, and with srv the domain of the service.
        server_name: Option<Arc<str>>, as server_name, like "app.internal";
        /// Host names or URIs, such as SPIFFE IDs, of which the certificate must have one instead.
        subject_alt_names: Vec<Arc<str>>, distinct 16, like ["spiffe://example.org/app"];
        /// PEM file with the authorities that issue the certificates of the backends. The default
        /// is those that the system trusts.
        ca_file: Option<PathBuf>, like "/etc/weir/ca.pem";
        /// Instead of ca_file: the authorities themselves, as PEM.
        ca: Option<Arc<str>>, as pem_authorities, like "${file:/etc/weir/ca.pem}";
        /// PEM file with the certificate that weir sends to backends that ask for one.
        cert_file: Option<PathBuf>, like "/etc/weir/client.pem";
        /// PEM file with the private key, not encrypted. By default, it is read from cert_file.
        key_file: Option<PathBuf>, like "/etc/weir/client.key";
        /// Instead of cert_file: the certificate itself, as PEM.
        certificate: Option<Arc<str>>, as pem_certificate, like "${file:/etc/weir/client.pem}";
        /// The private key of `certificate`, as PEM.
        private_key: Option<Secret>, like "${file:/etc/weir/client.key}";
        /// The lowest version that is accepted.
        min_version: TlsVersion = TlsVersion::Tls12;
        /// Accept every certificate. Whoever can redirect the connection can then read and change
        /// all traffic.
        insecure_skip_verify: bool = false;
    }
    then check_group
}

fn check_client_auth(_: &mut ClientAuth, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if keys.get("ca_file").or(keys.get("ca")).is_none() {
        let fix = "add ca_file = \"/etc/weir/clients.pem\"";
        reader.missing(keys.place, "ca_file", fix);
    }
    refuse_both("ca", "ca_file", keys, reader);
}

fn refuse_both(text: &str, file: &str, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(written) = keys.get(text).filter(|_| keys.get(file).is_some()) {
        let what = format!("cannot be combined with {file}");
        reader.error(written.place, what, "remove one of the two");
    }
}

fn check_group(tls: &mut GroupTls, keys: &Value<'_>, reader: &mut Reader<'_>) {
    refuse_both("ca", "ca_file", keys, reader);
    refuse_both("certificate", "cert_file", keys, reader);
    for (one, other) in [
        ("certificate", "private_key"),
        ("private_key", "certificate"),
    ] {
        if let Some(written) = keys.get(one).filter(|_| keys.get(other).is_none()) {
            let what = format!("has no effect without {other}");
            reader.error(written.place, what, format!("add {other}"));
        }
    }
    if let Some(written) = keys.get("key_file").filter(|_| tls.cert_file.is_none()) {
        reader.error(
            written.place,
            "has no effect without cert_file",
            "add cert_file",
        );
    }
}

impl GroupConfig {
    /// Returns the TLS settings that the group has for requests and for health checks, with their
    /// keys.
    pub fn all_tls(&self) -> impl Iterator<Item = (&'static str, &GroupTls)> + Clone {
        let of_checks = match &self.check.tls {
            Some(CheckTls::Own(tls)) => Some(&**tls),
            _ => None,
        };
        let all = [("tls", self.tls.as_ref()), ("check.tls", of_checks)];
        all.into_iter().filter_map(|(key, tls)| Some((key, tls?)))
    }
}

/// Returns the name of a certificate that has none in the configuration. `number` counts from 1.
#[must_use]
pub fn default_certificate_name(ordered: Option<&str>, number: usize) -> String {
    let ordered = ordered.map(str::to_ascii_lowercase);
    ordered.unwrap_or_else(|| format!("certificate-{number}"))
}

fn check_certificate(
    certificate: &mut CertificateConfig,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let (is_ordered, is_from_file) = (
        !certificate.names.is_empty(),
        certificate.cert_file.is_some(),
    );
    if !is_ordered && !is_from_file && certificate.certificate.is_none() {
        let fix = "add names = [\"www.example.org\"] to order one, or \
                   cert_file = \"/etc/weir/site.pem\"";
        return reader.missing(keys.place, "names", fix);
    }
    let both = ("cannot be combined with cert_file", "remove one of the two");
    let no_names = ("has no effect without names", "remove it");
    for (name, applies, (what, fix)) in [
        ("names", !is_from_file, both),
        ("certificate", !is_from_file, both),
        (
            "key_file",
            is_from_file,
            ("has no effect without cert_file", "add cert_file"),
        ),
        (
            "private_key",
            certificate.certificate.is_some(),
            ("has no effect without certificate", "add certificate"),
        ),
        ("directory", is_ordered, no_names),
        ("order", is_ordered, no_names),
    ] {
        if let Some(written) = keys.get(name).filter(|_| !applies) {
            reader.error(written.place, what, fix);
        }
    }
    if certificate.certificate.is_some() && certificate.private_key.is_none() {
        let fix = "add private_key = \"${file:/etc/weir/site.key}\"";
        reader.missing(keys.place, "private_key", fix);
    }
}

/// Checks the name of a certificate. By default it is a host name, which may be long.
fn certificate_name(text: &str) -> Result<Arc<str>, Refusal> {
    let is_sound = (1..=253).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let fix = "write 1 to 253 letters, digits, '-', '_' or '.', such as \"site\"";
    checked(text, is_sound, "is not a name", fix)
}

/// Checks a name that a certificate is ordered for.
fn ordered_name(text: &str) -> Result<Arc<str>, Refusal> {
    if text.starts_with("*.") {
        refuse(
            "is a wildcard, which weir cannot order: authorities verify it in DNS",
            "write each host name, or use cert_file with a certificate from another ACME client",
        )
    } else {
        host(text)
    }
}

/// Checks a certificate in PEM. It is shown to everybody who can read the configuration, so it must
/// not contain a private key.
fn pem_certificate(text: &str) -> Result<Arc<str>, Refusal> {
    if text.contains("PRIVATE KEY-----") {
        return refuse("contains a private key", "move that into private_key");
    }
    if text.contains("-----BEGIN CERTIFICATE-----") {
        Ok(text.into())
    } else {
        refuse(
            "is not a certificate in PEM",
            "write \"${file:/etc/weir/site.pem}\"",
        )
    }
}

fn pem_authorities(text: &str) -> Result<Arc<str>, Refusal> {
    if text.contains("PRIVATE KEY-----") {
        return refuse("contains a private key", "remove that");
    }
    pem_certificate(text)
}

/// Checks the name of a protocol (RFC 7301).
fn protocol_name(text: &str) -> Result<Arc<str>, Refusal> {
    let fix = "write for example \"http/1.1\"";
    checked(
        text,
        (1..=255).contains(&text.len()),
        "is not the name of a protocol",
        fix,
    )
}

fn server_name(text: &str) -> Result<Arc<str>, Refusal> {
    let is_sound = (1..=253).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.*:".contains(&byte));
    let fix = "write for example \"www.example.org\"";
    checked(
        &text.to_ascii_lowercase(),
        is_sound,
        "is not a host name",
        fix,
    )
}

/// Sets the protocols that an HTTP listener offers over TLS (ALPN), if none are configured.
pub(super) fn complete(listener: &mut ListenerConfig) {
    if let Some(tls) = &mut listener.tls
        && tls.alpn.is_empty()
        && listener.protocol == Protocol::Http
    {
        tls.alpn = ["h2", "http/1.1"].map(Into::into).into();
    }
}

/// Gives each certificate without a name its default name, and reports names that are used twice.
pub(crate) fn name_certificates(config: &mut Config, root: &Value<'_>, reader: &mut Reader<'_>) {
    let written = root.get("certificate").map_or(&[][..], Value::items);
    let mut names = HashSet::new();
    for (number, (certificate, keys)) in config.certificates.iter_mut().zip(written).enumerate() {
        let CertificateConfig {
            name,
            names: ordered,
            ..
        } = Arc::make_mut(certificate);
        let name = name.get_or_insert_with(|| {
            let ordered = ordered.first().map(|name| &**name);
            default_certificate_name(ordered, number + 1).into()
        });
        if !names.insert(Arc::clone(name)) && !reader.noted(keys.place) {
            let what = format!("another certificate is named {name:?}");
            reader.error(keys.place, what, "add name = \"...\" with another name");
        }
    }
}

/// Checks that an authority can verify the names of ordered certificates, and that private keys can
/// be stored. `written` are the sections of these certificates.
pub(crate) fn check_ordered<'c>(
    certificates: impl IntoIterator<Item = &'c Arc<CertificateConfig>>,
    config: &Config,
    written: &[Value<'_>],
    reader: &mut Reader<'_>,
) {
    let store = config.store.as_ref();
    let is_shared = store.is_some_and(StoreConfig::is_shared);
    let has_key = config.cluster.is_some() || !is_shared;
    let answers = config
        .listeners
        .iter()
        .any(|listener| listener.answers_http_challenges() || listener.answers_tls_challenges());
    for (certificate, keys) in certificates.into_iter().zip(written) {
        // What weir has ordered by itself must not prevent a change.
        let is_ordered = !certificate.names.is_empty() && !certificate.automatic;
        if is_ordered && !answers {
            let what = "has names, but no listener can answer the authority's challenges";
            let fix = "add an http listener without tls on port 80";
            reader.error(keys.place, what, fix);
        }
        if is_ordered && config.cluster.is_some() && !is_shared {
            let what = "is ordered by one node, but the nodes of [cluster] have no store in common";
            let fix = "add etcd to [store], or use cert_file on each node";
            reader.error(keys.place, what, fix);
        }
        if (is_ordered || certificate.private_key.is_some()) && !has_key {
            let what = "has a private key, which is stored in etcd only if it is encrypted";
            let fix = "add [cluster] with key_file, or use cert_file on each node";
            reader.error(keys.place, what, fix);
        }
    }
}

impl ListenerConfig {
    /// Whether this listener can answer the challenges of ACME authorities over HTTP.
    #[must_use]
    pub fn answers_http_challenges(&self) -> bool {
        self.protocol == Protocol::Http && self.tls.is_none()
    }

    /// Whether this listener can answer the challenges of ACME authorities over TLS.
    #[must_use]
    pub fn answers_tls_challenges(&self) -> bool {
        self.protocol == Protocol::Http
            && self.tls.as_ref().is_some_and(|tls| {
                let auth = tls.client_auth.as_ref();
                auth.is_none_or(|auth| auth.mode != ClientAuthMode::Required)
            })
    }
}

/// Checks that listeners with TLS have certificates and speak the protocols they offer.
pub(crate) fn check_all(config: &Config, root: &Value<'_>, reader: &mut Reader<'_>) {
    let written = root.get("certificate").map_or(&[][..], Value::items);
    check_ordered(&config.certificates, config, written, reader);
    let has_certificate =
        !config.certificates.is_empty() || config.tls.certificate_directory.is_some();
    let directory = root
        .get("tls")
        .and_then(|tls| tls.get("certificate_directory"));
    let mut listeners = config.listeners.iter();
    if let Some(written) = directory.or(root.get("certificate"))
        && !config.listeners.is_empty()
        && listeners.all(|listener| listener.tls.is_none())
    {
        let what = "is not used, because no listener has TLS";
        reader.warning(written.place, what, "add [listener.tls] to a listener");
    }
    let written = root.get("listener").map_or(&[][..], Value::items);
    for (listener, keys) in config.listeners.iter().zip(written) {
        let (Some(tls), Some(keys)) = (&listener.tls, keys.get("tls")) else {
            continue;
        };
        check_own_certificates(tls, config, keys, reader);
        let serves_sites = || {
            let mut served = config
                .sites
                .iter()
                .flat_map(|site| config.listeners_of(site));
            served.any(|(_, it)| Arc::ptr_eq(it, listener))
        };
        if !has_certificate && !serves_sites() {
            let fix = "add a [[certificate]] with names or cert_file, or set certificate_directory \
                       in [tls]";
            reader.error(
                keys.place,
                "needs a certificate, but none is configured",
                fix,
            );
        }
        let mut protocols = tls.alpn.iter().map(|protocol| &**protocol);
        let unknown = protocols.find(|it| !["h2", "http/1.1", "http/1.0"].contains(it));
        if listener.protocol == Protocol::Http
            && let Some(unknown) = unknown
        {
            let place = keys.get("alpn").map_or(keys.place, |alpn| alpn.place);
            let what = format!("an http listener does not speak {unknown:?}");
            reader.error(place, what, "write alpn = [\"h2\", \"http/1.1\"]");
        }
    }
}

/// Checks that the certificates that a listener names exist.
fn check_own_certificates(
    tls: &ListenerTls,
    config: &Config,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let Some(written) = keys.get("certificates") else {
        return;
    };
    let names = config.certificates.iter().map(|it| it.name.as_deref());
    let known: HashSet<&str> = names.flatten().collect();
    for (own, written) in tls.certificates.iter().zip(written.as_list()) {
        if !known.contains(&*own.name) && !reader.noted(written.place) {
            let what = format!("no certificate is named {:?}", &*own.name);
            let fix = format!("add a [[certificate]] with name = {:?}", &*own.name);
            let kind = ProblemKind::UnknownCertificate(own.name.to_string());
            reader.error_of_kind(kind, written.place, what, fix);
        }
    }
}
