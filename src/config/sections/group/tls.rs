//! `[group.tls]`: TLS with backends.

use std::path::PathBuf;
use std::sync::Arc;

use super::GroupConfig;
use super::health_check::CheckTls;
use crate::reader::fields::Secret;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;
use crate::sections::tls::{
    TlsVersion, pem_authorities, pem_certificate, refuse_both, server_name,
};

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
