//! `[group.tls]`: TLS with backends.

use std::path::PathBuf;
use std::sync::Arc;

use super::GroupConfig;
use super::health_check::{CheckKind, CheckTls};
use crate::reader::fields::Secret;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::text::reject;
use crate::reader::units::Complaint;
use crate::reader::value::Value;
use crate::sections::tls::{TlsVersion, pem_ca_bundle, pem_certificate, reject_both, server_name};

/// The value of `server_name` with which the name follows the Host of each request.
const HOST: &str = "{host}";

section! {
    /// TLS with the backends of this group. They must have a valid certificate.
    pub struct GroupTls {
        /// The name that a backend is asked for (SNI) and that its certificate must have. The
        /// default is its host name or address, and with srv the domain of the service. With
        /// "{host}" it is the Host that the backend gets, and a connection is reused only for that
        /// name. Health checks then use check.host. The default still applies if the host is an IP
        /// address, and to the connections of tcp listeners.
        server_name: Option<Arc<str>>, as backend_name, like "app.internal";
        /// Host names or URIs, such as SPIFFE IDs, of which the certificate must have one instead.
        subject_alt_names: Vec<Arc<str>>, distinct 16, like ["spiffe://example.org/app"];
        /// PEM file with the CAs that issue the certificates of the backends. The default
        /// is those that the system trusts.
        ca_file: Option<PathBuf>, like "/etc/weir/ca.pem";
        /// Instead of ca_file: the CA certificates themselves, as PEM.
        ca: Option<Arc<str>>, as pem_ca_bundle, like "${file:/etc/weir/ca.pem}";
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
        /// Accept every certificate. An attacker who can redirect the connection can then read and
        /// change all traffic.
        insecure_skip_verify: bool = false;
    }
    then check_group
}

impl GroupTls {
    /// Reports whether backends are asked for the Host of each request.
    #[must_use]
    pub fn follows_host(&self) -> bool {
        self.server_name.as_deref() == Some(HOST)
    }

    /// Returns the name that all backends are asked for, if there is one.
    #[must_use]
    pub fn fixed_name(&self) -> Option<&str> {
        self.server_name.as_deref().filter(|name| *name != HOST)
    }
}

fn backend_name(text: &str) -> Result<Arc<str>, Complaint> {
    if text == HOST {
        Ok(text.into())
    } else if text.contains(['{', '$', '(']) {
        reject(
            "is neither a host name nor {host}",
            "write \"{host}\" or a name",
        )
    } else {
        server_name(text)
    }
}

/// Warns if health checks verify a name that the backends probably do not have.
pub(super) fn check_name_of_checks(group: &GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let (Some(tls), Some(written)) = (&group.tls, keys.get("check")) else {
        return;
    };
    let check = &group.check;
    let uses_group_tls = match check.tls {
        None => check.port.is_none(),
        Some(CheckTls::On) => true,
        Some(CheckTls::Off | CheckTls::Own(_)) => false,
    };
    let verifies_name = !tls.insecure_skip_verify && tls.subject_alt_names.is_empty();
    if tls.follows_host()
        && verifies_name
        && uses_group_tls
        && matches!(check.kind, CheckKind::Http | CheckKind::Grpc)
        && group.check_host().is_none()
    {
        let what = "has no host, so the certificate of each backend must have its address";
        reader.warning(written.place, what, "add host = \"www.example.org\"");
    }
}

fn check_group(tls: &mut GroupTls, keys: &Value<'_>, reader: &mut Reader<'_>) {
    reject_both("ca", "ca_file", keys, reader);
    reject_both("certificate", "cert_file", keys, reader);
    for (one, other) in [
        ("certificate", "private_key"),
        ("private_key", "certificate"),
    ] {
        if let Some(written) = keys.get(one)
            && keys.get(other).is_none()
        {
            let what = format!("has no effect without {other}");
            reader.error(written.place, what, format!("add {other}"));
        }
    }
    if let Some(written) = keys.get("key_file")
        && tls.cert_file.is_none()
    {
        reader.error(
            written.place,
            "has no effect without cert_file",
            "add cert_file",
        );
    }
}

impl GroupConfig {
    /// Reports whether the name for TLS with the backends follows the Host of each request.
    #[must_use]
    pub fn tls_follows_host(&self) -> bool {
        self.tls.as_deref().is_some_and(GroupTls::follows_host)
    }

    /// Returns the Host that health checks send, unless that is the name of each backend.
    #[must_use]
    pub fn check_host(&self) -> Option<&Arc<str>> {
        match self.check.port {
            None => self.check.host.as_ref().or(self.request.host.as_ref()),
            Some(_) => self.check.host.as_ref(),
        }
    }

    /// Reports whether health checks leave out the TLS handshake by default, because they only
    /// connect and have no name to ask for.
    #[must_use]
    pub fn checks_lack_name(&self) -> bool {
        let check = &self.check;
        let only_connects = check.kind == CheckKind::Tcp && check.dialogue.is_empty();
        self.tls_follows_host() && only_connects && check.tls.is_none()
    }

    /// Returns the TLS settings that the group has for requests and for health checks, with their
    /// keys.
    pub fn all_tls(&self) -> impl Iterator<Item = (&'static str, &GroupTls)> + Clone {
        let for_checks = match &self.check.tls {
            Some(CheckTls::Own(tls)) => Some(&**tls),
            _ => None,
        };
        let all = [("tls", self.tls.as_deref()), ("check.tls", for_checks)];
        all.into_iter().filter_map(|(key, tls)| Some((key, tls?)))
    }
}
