//! The certificates and keys that all listeners and groups share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use crate::acme::Challenges;
use crate::ca_bundles::{CaBundle, Revocations};
use crate::certificate::Certificate;
use crate::certificates::{CertificateSet, CertificateSource};
use crate::self_signed::SelfSigned;
use crate::tickets::TicketKeys;

/// Everything that is read from files or the store. The value is immutable; a reload replaces it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificates that clients get.
    pub certificates: CertificateSet,
    /// The certificates that backends get, keyed by file.
    pub identities: BTreeMap<PathBuf, Arc<Certificate>>,
    /// Keyed by file; those of the system are at `None`.
    pub ca_bundles: BTreeMap<Option<PathBuf>, CaBundle>,
    pub revocations: BTreeMap<PathBuf, Revocations>,
    /// True if the files were read for a configuration that orders certificates. Until then the
    /// operator may have certificates that are not known yet.
    pub may_order: bool,
    /// Challenges from the CAs from which certificates are being ordered.
    pub challenges: Arc<Challenges>,
}

impl TlsFiles {
    /// Returns the same files with other certificates for clients.
    #[must_use]
    pub fn with_sources(&self, sources: Vec<CertificateSource>) -> TlsFiles {
        TlsFiles {
            certificates: self.certificates.with_sources(sources),
            identities: self.identities.clone(),
            ca_bundles: self.ca_bundles.clone(),
            revocations: self.revocations.clone(),
            may_order: self.may_order,
            challenges: Arc::clone(&self.challenges),
        }
    }
}

/// The files, and what the process makes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedTls {
    pub files: Arc<TlsFiles>,
    pub tickets: TicketKeys,
    /// For hosts that have no other certificate.
    pub self_signed: Arc<SelfSigned>,
    /// True if sessions keep their secrets, so that they can go to another process.
    pub keeps_secrets: bool,
}
