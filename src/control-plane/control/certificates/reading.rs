//! Reads certificates from files: those that are new or have changed, on several threads.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use weir_runtime::fs::files::{ReportProgress, SECRET_BYTES_MAX};
use weir_tls::Certificate;

use super::cache::Paths;

/// Maximum size in bytes of all certificates in memory, together with the files that are being
/// read. A directory of certificates may belong to another user, who could fill it with links to
/// one large file. A hundred thousand certificates take less.
const BYTES_MAX: usize = 1 << 30;

/// Maximum number of world-readable private keys with a warning of their own. One more warning
/// counts the rest.
const EXPOSED_MAX: usize = 10;

/// Certificates that are being read together.
pub(super) struct CertificateBatch<'p> {
    progress: &'p ReportProgress,
    bytes: AtomicUsize,
    /// Number of private keys that every user of this machine can read.
    exposed: AtomicUsize,
}

impl CertificateBatch<'_> {
    /// Begins a batch; `bytes` is the size of the certificates in memory.
    pub(super) fn new(bytes: usize, progress: &ReportProgress) -> CertificateBatch<'_> {
        CertificateBatch {
            progress,
            bytes: bytes.into(),
            exposed: AtomicUsize::new(0),
        }
    }

    /// Reads a certificate, and its key if that has a file of its own.
    pub(super) fn read(&self, paths: &Paths) -> Result<Arc<Certificate>, String> {
        if self.bytes.load(Ordering::Relaxed) >= BYTES_MAX {
            let what = "not read, because all certificates together have more than 1 GiB; remove \
                        some and restart weir";
            return Err(what.to_owned());
        }
        let found = self.parse(paths).map(Arc::new);
        (self.progress)();
        if found.is_ok() {
            self.check_mode(&paths[paths.len() - 1]);
        }
        found
    }

    fn parse(&self, paths: &Paths) -> Result<Certificate, String> {
        let chain = self.read_text(&paths[0])?;
        match paths.get(1) {
            None => Certificate::from_pem(&chain, &chain),
            Some(key) => {
                let text = self
                    .read_text(key)
                    .map_err(|error| format!("{}: {error}", key.display()))?;
                Certificate::from_pem(&chain, &text)
            }
        }
    }

    fn read_text(&self, path: &Path) -> Result<Vec<u8>, String> {
        let text = read(path)?;
        self.bytes.fetch_add(text.len(), Ordering::Relaxed);
        Ok(text)
    }

    fn check_mode(&self, key: &Path) {
        if weir_runtime::fs::files::is_exposed(key)
            && self.exposed.fetch_add(1, Ordering::Relaxed) < EXPOSED_MAX
        {
            let key = key.display();
            tracing::warn!("{key}: every user of this machine can read this private key");
        }
    }

    /// Warns of the private keys that have no warning of their own.
    pub(super) fn finish(self) {
        if let more @ 1.. = self.exposed.into_inner().saturating_sub(EXPOSED_MAX) {
            tracing::warn!("every user of this machine can read {more} more private keys");
        }
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, String> {
    let text = weir_runtime::fs::files::read_now(path, SECRET_BYTES_MAX);
    text.map(String::into_bytes)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use weir_tls::self_signed;

    #[test]
    fn certificates_of_more_than_a_gibibyte_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.pem");
        let issued = self_signed(&["a.test"]).unwrap();
        std::fs::write(&path, issued.0 + &issued.1).unwrap();
        let batch = CertificateBatch::new(BYTES_MAX - 1, &|| {});
        assert!(batch.read(&vec![path.clone()]).is_ok());
        let error = batch.read(&vec![path]).unwrap_err();
        assert!(error.contains("more than 1 GiB"), "{error}");
    }
}
