//! Tries a name in the domains of the search list.
//!
//! In a later domain, the same name may belong to another service. So a search does not go beyond
//! the domain in which the name was last found, until DNS denies it there and its addresses are
//! gone. Rejected: stopping at any failure, because on some machines the first domain always fails.

use hickory_resolver::proto::rr::Name;

/// What earlier lookups have shown about a name.
#[derive(Default)]
pub(super) struct NameSearch {
    /// The full name that last had records.
    pub(super) last_found: Option<String>,
    /// True while addresses from those records are in use.
    pub(super) is_in_use: bool,
}

impl NameSearch {
    /// Returns the first candidate that has records, with those; `None` if the name does not exist.
    pub(super) async fn run<T, F>(
        &self,
        candidates: Vec<Name>,
        query: impl Fn(Name) -> F,
    ) -> Result<Option<(String, T)>, String>
    where
        F: Future<Output = Result<Option<T>, String>>,
    {
        let mut failure = None;
        for candidate in candidates {
            let full_name = candidate.to_ascii();
            let is_known = self.last_found.as_ref() == Some(&full_name);
            match query(candidate).await {
                Ok(Some(records)) => {
                    if !is_known && let Some(previous) = &self.last_found {
                        tracing::warn!("using {full_name} instead of {previous}");
                    } else if !is_known && let Some(error) = failure {
                        tracing::warn!(error, "using {full_name}: an earlier search domain fails");
                    }
                    return Ok(Some((full_name, records)));
                }
                Ok(None) if is_known && self.is_in_use => return Ok(None),
                Ok(None) => {}
                Err(error) if is_known => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Reports whether the addresses in use come from another candidate than this one.
    pub(super) fn is_other(&self, candidate: &Name) -> bool {
        self.last_found
            .as_ref()
            .is_some_and(|last| *last != candidate.to_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn search_ends_at_the_domain_that_had_the_name() {
        let failed = &Err("SERVFAIL".to_owned());
        let denied = &Ok(None);
        let exists = &Ok(Some(()));
        for (last_found, is_in_use, first, expected) in [
            (Some("app.prod."), true, failed, "SERVFAIL"),
            (Some("app.prod."), false, failed, "SERVFAIL"),
            (Some("app.prod."), true, denied, "denied"),
            (Some("app.prod."), false, denied, "app.other."),
            (None, false, failed, "app.other."),
            (Some("app.other."), true, failed, "app.other."),
            (Some("app.other."), true, exists, "app.prod."),
        ] {
            let search = NameSearch {
                last_found: last_found.map(str::to_owned),
                is_in_use,
            };
            let names = ["app.prod.", "app.other."].map(|name| Name::from_ascii(name).unwrap());
            let query =
                |name| std::future::ready(if name == names[0] { first } else { exists }.clone());
            let found = match search.run(names.to_vec(), query).await {
                Ok(Some((text, ()))) | Err(text) => text,
                Ok(None) => "denied".to_owned(),
            };
            assert_eq!(found, expected, "{last_found:?} {is_in_use} {first:?}");
        }
    }
}
