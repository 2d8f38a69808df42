//! Reads certificates again when their files change.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use weir_config::Config;
use weir_runtime::clock::unix_time;
use weir_runtime::task::spawn;
use weir_tls::TlsFiles;

use super::expiry::{ExpiryWarnings, WARN_EVERY};
use super::{CertificatePlaces, CertificateReader};
use crate::acme::CertificateOrders;
use crate::discovery::files::{PathWatch, WRITING};

/// Time to wait after a file has changed, in case more writes follow. It is short, because a
/// certificate is usually written in one piece.
const PAUSE: Duration = Duration::from_millis(5);

/// Time after which the missing certificates are determined again although nothing has changed.
const ORDER_EVERY: Duration = Duration::from_secs(60);

/// The control loop's handle to the certificates in use.
pub struct CertificateWatch {
    reader: CertificateReader,
    followed: watch::Sender<Followed>,
    changed: mpsc::Receiver<Followed>,
    /// The certificates that are ordered from a CA.
    pub(crate) orders: CertificateOrders,
    /// The configuration that `orders` has last followed.
    config: Config,
    /// The time at which all certificates were last checked for whether they need an order.
    ordered: Instant,
}

/// The places of certificates, and their content: the one in use, or a newer one that was read.
#[derive(Clone, Default)]
struct Followed {
    places: Arc<CertificatePlaces>,
    files: Arc<TlsFiles>,
}

impl CertificateWatch {
    /// Creates a handle that watches nothing yet. Panics outside a tokio runtime.
    #[must_use]
    pub fn new(reader: CertificateReader) -> CertificateWatch {
        let (followed, wanted) = watch::channel(Followed::default());
        let (sender, changed) = mpsc::channel(1);
        spawn(run(reader.clone(), wanted, sender));
        CertificateWatch {
            reader,
            followed,
            changed,
            orders: CertificateOrders::default(),
            config: Config::default(),
            ordered: Instant::now(),
        }
    }

    /// Returns the reader, which shares its cache with this watch.
    #[must_use]
    pub fn reader(&self) -> CertificateReader {
        self.reader.clone()
    }

    /// Returns the places of the certificates that are watched.
    pub(crate) fn places(&self) -> Arc<CertificatePlaces> {
        Arc::clone(&self.followed.borrow().places)
    }

    /// Watches the certificates of a configuration, which are at `places`, and orders the missing
    /// ones. `in_use` holds the certificates of the current table.
    pub(crate) fn follow(
        &mut self,
        config: &Config,
        places: Arc<CertificatePlaces>,
        in_use: &Arc<TlsFiles>,
    ) {
        // Which certificates are missing also depends on the time.
        if self.ordered.elapsed() >= ORDER_EVERY
            || !self.orders.follow_change(&self.config, config, in_use)
        {
            self.ordered = Instant::now();
            self.orders.follow(config, in_use);
        }
        self.config.clone_from(config);
        self.followed.send_if_modified(|current| {
            let has_moved = !Arc::ptr_eq(&current.places, &places) && current.places != places;
            if has_moved {
                current.places = places;
            }
            current.files = Arc::clone(in_use);
            // A DNS lookup that began earlier may have brought older files back.
            has_moved || !Arc::ptr_eq(&*self.reader.latest.load(), in_use)
        });
    }

    /// Returns the content of all files after a change. Cancel safe.
    pub async fn next(&mut self) -> Arc<TlsFiles> {
        while let Some(read) = self.changed.recv().await {
            // If the configuration has changed since, all files are read again.
            if Arc::ptr_eq(&read.places, &self.followed.borrow().places) {
                return read.files;
            }
        }
        pending().await
    }
}

async fn run(
    reader: CertificateReader,
    mut wanted: watch::Receiver<Followed>,
    sender: mpsc::Sender<Followed>,
) {
    let mut watch = PathWatch::new(PAUSE);
    let mut warnings = ExpiryWarnings::default();
    // When to log the errors found so far. Until then, a file may be incomplete, or its private key
    // missing, because they are still being written.
    let mut errors_due = None;
    loop {
        let until = errors_due.unwrap_or_else(Instant::now);
        // If something other than a changed file ends the wait, changes of files may be missed, so
        // all files are checked.
        let (changed, logs) = tokio::select! {
            changed = wanted.changed() => match changed {
                Ok(()) => (None, false),
                Err(_) => return,
            },
            changed = watch.changed() => (changed, false),
            () = sleep_until(until), if errors_due.is_some() => (None, true),
            // Certificates expire even if nothing changes.
            () = sleep(WARN_EVERY) => (None, false),
        };
        let Followed {
            places,
            files: in_use,
        } = wanted.borrow_and_update().clone();
        if !places.is_empty() {
            let reading = reader.read_changed(Arc::clone(&places), changed, logs);
            let (files, has_errors) = reading.await;
            errors_due = has_errors.then(|| errors_due.unwrap_or_else(|| Instant::now() + WRITING));
            let places = Arc::clone(&places);
            let read = Followed { places, files };
            let is_new = !has_errors && !Arc::ptr_eq(&read.files, &in_use);
            if is_new && sender.send(read.clone()).await.is_err() {
                return;
            }
            warnings.update(&read.files, unix_time());
        } else {
            errors_due = None;
        }
        watch.follow(watched(&places)).await;
    }
}

/// Returns the paths to watch. To watch a directory, the path of any file in it is enough.
fn watched(places: &CertificatePlaces) -> Vec<PathBuf> {
    let files = places.files().flatten();
    let others = places.other_files();
    let inside = places.directory.as_ref().map(|path| path.join("any.pem"));
    files.chain(others).cloned().chain(inside).collect()
}

#[cfg(test)]
mod tests {
    use rustix::time::{ClockId, clock_gettime};

    use super::super::CertificatePlace;
    use super::*;

    #[tokio::test]
    async fn watch_without_files_sleeps_although_there_was_an_error() {
        let watch = CertificateWatch::new(CertificateReader::default());
        let missing = CertificatePlace::Files(vec!["/missing.pem".into()]);
        let places = CertificatePlaces {
            certificates: vec![missing],
            ..CertificatePlaces::default()
        };
        watch.followed.send_replace(Followed {
            places: Arc::new(places),
            files: Arc::default(),
        });
        sleep(WRITING / 2).await;
        watch.followed.send_replace(Followed::default());
        sleep(2 * WRITING).await;
        let busy = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        let before = busy();
        sleep(4 * WRITING).await;
        assert!(busy() - before < WRITING);
    }
}
