//! Warns of certificates and revocation lists that expire soon.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_tls::{Certificate, TlsFiles};

/// Interval at which warnings are repeated.
pub(super) const WARN_EVERY: Duration = Duration::from_secs(DAY_SECONDS);

/// Warnings begin this long before a certificate expires.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * DAY_SECONDS);

/// Maximum number of warnings in one round.
const WARNINGS_MAX: usize = 10;

const DAY_SECONDS: u64 = 24 * 3600;

/// Returns the number of whole days until a certificate expires; negative if it has expired.
#[must_use]
pub fn days_left(certificate: &Certificate, now: Duration) -> i64 {
    let seconds = certificate.not_after.as_secs().cast_signed() - now.as_secs().cast_signed();
    seconds.div_euclid(DAY_SECONDS.cast_signed())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Expiring {
    /// The time of expiry, since 1970.
    until: Duration,
    is_list: bool,
}

/// The items that expire soon, and the time at which warnings about them were last logged.
#[derive(Default)]
pub(super) struct ExpiryWarnings {
    /// The items that expire soon, keyed by file or by path in the store.
    soon: BTreeMap<Arc<str>, Expiring>,
    /// Time of the last warnings, since 1970.
    logged: Duration,
}

impl ExpiryWarnings {
    /// Logs warnings about what expires soon, up to a maximum number. They are repeated once a day,
    /// and whenever another certificate or list is about to expire.
    pub(super) fn update(&mut self, files: &TlsFiles, now: Duration) {
        for text in self.strings(files, now) {
            tracing::warn!("{text}");
        }
    }

    fn strings(&mut self, files: &TlsFiles, now: Duration) -> Vec<String> {
        let before = std::mem::replace(&mut self.soon, expiring(files, now));
        let is_known = self.soon.keys().all(|place| before.contains_key(place));
        if is_known && now < self.logged + WARN_EVERY {
            return Vec::new();
        }
        self.logged = now;
        format_warnings(&self.soon, now)
    }
}

/// A certificate or revocation list that expires soon, or has expired.
pub struct ExpiryWarning {
    /// Its file, or its path in the store.
    pub place: Arc<str>,
    /// Zero once it has expired.
    pub time_left: Duration,
    pub text: String,
}

/// Returns a warning for each certificate and revocation list that expires soon.
#[must_use]
pub fn expiry_warnings(files: &TlsFiles, now: Duration) -> Vec<ExpiryWarning> {
    let soon = expiring(files, now).into_iter();
    soon.map(|(place, expiring)| ExpiryWarning {
        time_left: expiring.until.saturating_sub(now),
        text: expiring.warning(&place, now),
        place,
    })
    .collect()
}

fn format_warnings(soon: &BTreeMap<Arc<str>, Expiring>, now: Duration) -> Vec<String> {
    let mut soon: Vec<_> = soon.iter().map(|(place, it)| (it, place)).collect();
    soon.sort();
    let mut strings: Vec<String> = soon
        .iter()
        .take(WARNINGS_MAX)
        .map(|(it, place)| it.warning(place, now))
        .collect();
    if soon.len() > WARNINGS_MAX {
        let more = soon.len() - WARNINGS_MAX;
        strings.push(format!(
            "{more} more certificates expire soon: see weir ctl certificate list"
        ));
    }
    strings
}

impl Expiring {
    fn warning(self, place: &str, now: Duration) -> String {
        let seconds = self.until.saturating_sub(now).as_secs();
        let left = match seconds / DAY_SECONDS {
            0 | 1 => format!("{} hours", seconds / 3600),
            days => format!("{days} days"),
        };
        match (self.is_list, now < self.until) {
            (false, false) => format!("certificate {place} has expired: clients reject it"),
            (false, true) => format!("certificate {place} expires in {left}: renew it"),
            (true, false) => format!(
                "revocation list {place} has expired: clients with certificates are rejected \
                 until it is replaced"
            ),
            (true, true) => format!(
                "revocation list {place} expires in {left}: replace it, or clients with \
                 certificates are rejected"
            ),
        }
    }
}

/// Returns everything that expires soon: certificates within 14 days, and revocation lists, which
/// are replaced far more often, in the last quarter of their validity.
fn expiring(files: &TlsFiles, now: Duration) -> BTreeMap<Arc<str>, Expiring> {
    let certificates = files.certificates.sources().iter().filter_map(|source| {
        let until = source.certificate.as_ref()?.not_after;
        let is_soon = now + CERTIFICATE_WARNING > until;
        let is_list = false;
        is_soon.then(|| (Arc::clone(&source.place), Expiring { until, is_list }))
    });
    let lists = files.revocations.iter().filter_map(|(path, list)| {
        let [since, until] = list.validity?;
        let is_soon = now + until.saturating_sub(since) / 4 > until;
        let is_list = true;
        is_soon.then(|| {
            (
                path.display().to_string().into(),
                Expiring { until, is_list },
            )
        })
    });
    certificates.chain(lists).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use weir_fixtures::certificates::Ca;
    use weir_tls::Revocations;

    #[test]
    fn warnings_begin_before_a_revocation_list_expires_and_are_repeated_daily() {
        // From 2020 to 2024.
        let list = Ca::new().revoke_until(2024, &[]);
        let list = Revocations::from_pem(list.as_bytes()).unwrap();
        let files = TlsFiles {
            revocations: [(PathBuf::from("/crl"), list)].into(),
            ..TlsFiles::default()
        };
        let year = |year: u64| Duration::from_secs((year - 1970) * 31_556_952);
        let mut warnings = ExpiryWarnings::default();
        let mut first = |now| warnings.strings(&files, now).first().cloned();
        assert_eq!(first(year(2022)), None);
        let soon = first(year(2023) + 9 * WARN_EVERY).unwrap();
        assert!(soon.contains("/crl expires in 35"), "{soon}");
        assert_eq!(first(year(2023) + 9 * WARN_EVERY), None);
        assert!(first(year(2023) + 10 * WARN_EVERY).is_some());
        assert!(first(year(2025)).unwrap().contains("has expired"));
    }
}
