//! The CAs used to verify clients and backends, and certificate revocation lists.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateRevocationListDer, Der, TrustAnchor};
use rustls::server::WebPkiClientVerifier;
use sha2::{Digest as _, Sha256};
use x509_cert::crl::CertificateList;
use x509_cert::der::{Decode as _, ErrorKind, Tag};
use x509_cert::ext::pkix::BasicConstraints;

use crate::certificate::read_certificates;
use crate::server::PROVIDER;

/// The CA certificates in a PEM file.
#[derive(Clone)]
pub struct CaBundle {
    store: Arc<RootCertStore>,
    digest: [u8; 32],
}

/// The lists of revoked certificates of a PEM file.
#[derive(Clone, Debug)]
pub struct Revocations {
    pub(crate) lists: Vec<CertificateRevocationListDer<'static>>,
    /// When the list that expires first was issued, and when it expires, since 1970. Once it has
    /// expired, clients with a certificate are rejected.
    pub validity: Option<[Duration; 2]>,
    digest: [u8; 32],
}

impl fmt::Debug for CaBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authorities({})", self.store.len())
    }
}

impl Default for CaBundle {
    /// Returns no CA, so that no certificate is valid.
    fn default() -> CaBundle {
        CaBundle {
            store: Arc::new(RootCertStore::empty()),
            digest: [0; 32],
        }
    }
}

impl PartialEq for CaBundle {
    fn eq(&self, other: &CaBundle) -> bool {
        self.digest == other.digest
    }
}

impl Eq for CaBundle {}

impl CaBundle {
    /// Reads CA certificates. Invalid ones are skipped, because the list of an operating system may
    /// contain some.
    ///
    /// # Errors
    /// What is wrong, in one sentence; also if no certificate is valid.
    pub fn from_pem(text: &[u8]) -> Result<CaBundle, String> {
        let mut store = RootCertStore::empty();
        let (count, _) = store.add_parsable_certificates(read_certificates(text)?);
        match count {
            0 => Err("no CA certificate found".to_owned()),
            _ => Ok(CaBundle {
                store: Arc::new(store),
                digest: Sha256::digest(text).into(),
            }),
        }
    }

    /// Reports whether all certificates in a file were issued by others and may issue none, so
    /// that no peer can be verified with them.
    #[must_use]
    pub fn has_only_leaves(text: &[u8]) -> bool {
        let is_leaf = |der: &[u8]| {
            x509_cert::Certificate::from_der(der).is_ok_and(|parsed| {
                let content = parsed.tbs_certificate();
                let constraints = content.get_extension::<BasicConstraints>().ok().flatten();
                content.subject() != content.issuer()
                    && !constraints.is_some_and(|(_, constraints)| constraints.ca)
            })
        };
        read_certificates(text)
            .is_ok_and(|all| !all.is_empty() && all.iter().all(|der| is_leaf(der)))
    }

    pub(crate) fn store(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.store)
    }

    /// Returns a digest of the file.
    pub(crate) fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

impl PartialEq for Revocations {
    fn eq(&self, other: &Revocations) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Revocations {}

impl Revocations {
    /// Reads lists of revoked certificates.
    ///
    /// # Errors
    /// What is wrong, in one sentence.
    pub fn from_pem(text: &[u8]) -> Result<Revocations, String> {
        let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(text).collect();
        let lists = lists.map_err(|error| format!("cannot read the revocation list: {error}"))?;
        if lists.is_empty() {
            return Err("no revocation list found: it must be PEM".to_owned());
        }
        let mut validity = None::<[Duration; 2]>;
        for list in &lists {
            let list = <CertificateList>::from_der(list)
                .map_err(|error| {
                    match error.kind() {
                // A list of version 1 has no number for the version.
                ErrorKind::TagUnexpected {
                    expected: Some(Tag::Integer),
                    actual: Tag::Sequence,
                } => "the revocation list has version 1, which cannot be used; for version 2, set \
                      crlnumber in the configuration of openssl ca"
                    .to_owned(),
                _ => format!("cannot read the revocation list: {error}"),
            }
                })?
                .tbs_cert_list;
            let until = list.next_update.map(|until| until.to_unix_duration());
            if let Some(until) = until
                && validity.is_none_or(|[_, first]| until < first)
            {
                validity = Some([list.this_update.to_unix_duration(), until]);
            }
        }
        check_lists(&lists)?;
        let digest = Sha256::digest(text).into();
        Ok(Revocations {
            lists,
            validity,
            digest,
        })
    }

    pub(crate) fn digest(&self) -> [u8; 32] {
        self.digest
    }
}

/// Checks that rustls can use these lists. It supports fewer kinds than the parser above.
fn check_lists(lists: &[CertificateRevocationListDer<'static>]) -> Result<(), String> {
    // A verifier cannot be built without a CA, so an empty one is used.
    let anchor = TrustAnchor {
        subject: Der::from_slice(b""),
        subject_public_key_info: Der::from_slice(b""),
        name_constraints: None,
    };
    let roots = Arc::new(RootCertStore {
        roots: vec![anchor],
    });
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&PROVIDER));
    let built = verifier.with_crls(lists.iter().cloned()).build();
    built
        .map(drop)
        .map_err(|error| format!("cannot use the revocation list: {error}"))
}
