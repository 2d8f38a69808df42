//! A change on trial, as a part of the document.
//!
//! The objects of the document stay as they were, and the changed ones are kept beside them. So a
//! store carries the trial to every node, other changes apply to both versions, and code that
//! ignores the trial sees the previous configuration. The last trial stays recorded with its
//! result.

mod records;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_base::time::date::time_text;
use weir_config::Config;

pub(super) use self::records::TrialRecords;
use super::difference::shortened;
use super::{
    APPLIED_MAX, Document, Entry, ObjectError, ObjectPath, OperationError, Section, Split,
    changed_keys, validate_change,
};
use crate::apply::misshapen;

/// Maximum number of objects that the record of a trial, or a rejection, names.
const NAMED_MAX: usize = 10;

/// Maximum length of the description of each, because the size of the record is limited.
const CHANGE_BYTES_MAX: usize = 600;

/// The settings of a trial.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct TrialTerms {
    pub duration: Duration,
    /// The share of the clients that get the change.
    pub percent: u8,
    /// True if the change is kept when there was too little traffic to judge it.
    pub keeps_if_unsure: bool,
}

/// A trial that is running or has ended.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Trial {
    /// The start in milliseconds since 1970; no two trials of a store have the same.
    pub id: u64,
    pub terms: TrialTerms,
    /// The first objects that it changes.
    pub changes: Vec<String>,
    /// The hashes of the files that count as applied if the change is kept.
    applied: Vec<u64>,
    pub end: Option<TrialEnd>,
}

/// The end of a trial.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct TrialEnd {
    pub result: TrialResult,
    pub reason: String,
    /// A request on trial that shows the harm.
    pub example: Option<String>,
    /// The node that has ended it.
    pub node: String,
    /// The time since 1970.
    pub at: Duration,
}

/// The result of a trial, in the order of `weir_trials_total`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialResult {
    Accepted,
    Reverted,
    /// There was too little traffic to judge it, and it was kept.
    UnsureKept,
    /// There was too little traffic to judge it, and it was reverted.
    UnsureReverted,
}

impl TrialTerms {
    pub const DURATION_MIN: Duration = Duration::from_secs(1);
    pub const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

    fn are_in_range(self) -> bool {
        (Self::DURATION_MIN..=Self::DURATION_MAX).contains(&self.duration)
            && (1..=weir_trial::PERCENT_MAX).contains(&self.percent)
    }
}

impl Trial {
    /// Returns when its time is over, since 1970.
    #[must_use]
    pub fn until(&self) -> Duration {
        Duration::from_millis(self.id).saturating_add(self.terms.duration)
    }

    /// Returns the rejection of a change that must wait for the end of this trial.
    fn prevents(&self, what: &str) -> OperationError {
        OperationError::Trial(format!(
            "{what} on trial until {}; wait, or end the trial with `weir ctl trial accept` or \
             `weir ctl trial revert`",
            time_text(self.until())
        ))
    }
}

impl TrialResult {
    /// Reports whether the change applies to all clients afterwards.
    #[must_use]
    pub fn is_kept(self) -> bool {
        matches!(self, TrialResult::Accepted | TrialResult::UnsureKept)
    }
}

impl Document {
    /// Returns the trial that is running, or else the last one.
    #[must_use]
    pub fn last_trial(&self) -> Option<&Arc<Trial>> {
        self.trial.last.as_ref()
    }

    #[must_use]
    pub fn running_trial(&self) -> Option<&Arc<Trial>> {
        self.last_trial().filter(|trial| trial.end.is_none())
    }

    /// Returns the value that an object has for the clients on trial.
    #[must_use]
    pub fn value_on_trial(&self, path: &ObjectPath) -> Option<&Section> {
        match self.trial.objects.get(path) {
            Some(entry) => entry.as_ref().map(|entry| &entry.value),
            None => self.value(path),
        }
    }

    /// Returns the document that the clients on trial get; `None` unless a trial is running.
    #[must_use]
    pub fn on_trial(&self) -> Option<Document> {
        self.running_trial()?;
        let mut changed = self.clone();
        let objects = std::mem::take(&mut changed.trial).objects;
        for (path, entry) in &objects {
            match entry {
                Some(entry) => changed.insert(path.clone(), Arc::clone(entry)),
                None => drop(changed.entries.remove(path)),
            }
        }
        // One version may have got a backend in a group that the other has removed.
        for path in objects.keys() {
            while let Some(orphan) = changed.find_orphan(path).cloned() {
                changed.entries.remove(&orphan);
            }
        }
        Some(changed)
    }

    /// Returns this document with the differences of `changed` on trial from `now` (since 1970) on.
    /// Without differences there is no trial.
    ///
    /// # Errors
    /// If another trial is running, if an object is closed, or if objects of other kinds than a
    /// trial covers differ.
    pub fn with_trial(
        &self,
        changed: &Document,
        terms: TrialTerms,
        now: Duration,
    ) -> Result<Document, OperationError> {
        if let Some(running) = self.running_trial() {
            return Err(running.prevents("another change is"));
        }
        if let Some(closed) = self.damage.closed_paths().next() {
            let problem = "has a damaged record, so no change can be on trial";
            return misshapen(&closed, "", problem, "repair it first");
        }
        let uncovered = changed.changed_paths(self).filter_map(not_for_trial);
        let rejected: Vec<ObjectError> = uncovered.take(NAMED_MAX).collect();
        if !rejected.is_empty() {
            return Err(OperationError::NotForTrial(rejected));
        }
        if changed == self {
            return Ok(changed.clone());
        }
        let after_last = self
            .last_trial()
            .map_or(0, |trial| trial.id.saturating_add(1));
        let changes = changed.changes_since(self).take(NAMED_MAX);
        let applied = changed.applied.iter().copied();
        let trial = Trial {
            id: after_last.max(u64::try_from(now.as_millis()).unwrap_or(u64::MAX)),
            terms,
            changes: changes
                .map(|change| shortened(&change.to_string(), CHANGE_BYTES_MAX))
                .collect(),
            applied: applied
                .filter(|hash| !self.applied.contains(hash))
                .collect(),
            end: None,
        };
        let differences = changed.differences_from(self);
        let objects = differences.map(|(path, _, entry)| (path.clone(), entry.cloned()));
        Ok(Document {
            trial: TrialRecords {
                last: Some(Arc::new(trial)),
                objects: objects.collect(),
            },
            damage: self.damage.without_trial(),
            ..self.clone()
        })
    }

    /// Returns an object that differs in `changed` and also has an edit in `file` that is not in
    /// effect. `last_read` is that file as it was at the start or the last reload.
    #[must_use]
    pub fn also_edited_in(
        &self,
        changed: &Document,
        last_read: &Document,
        file: &Split,
    ) -> Option<ObjectPath> {
        let reloaded = LazyCell::new(|| self.reloaded(last_read, file));
        changed
            .changed_paths(self)
            .find(|path| {
                file.document.entries.get(*path) != last_read.entries.get(*path)
                    && reloaded.entries.get(*path) != self.entries.get(*path)
            })
            .cloned()
    }

    /// Returns the document after the end of the trial with this id.
    pub(super) fn with_trial_ended(&self, id: u64, end: &TrialEnd) -> Result<Self, OperationError> {
        let running = self.running_trial().filter(|trial| trial.id == id);
        let trial = running.ok_or(OperationError::Trial("the trial has ended already".into()))?;
        let mut next = self.clone();
        if let Some(changed) = self.on_trial()
            && end.result.is_kept()
        {
            let applied = trial.applied.iter().chain(&*self.applied).copied();
            next = changed;
            next.applied = applied.take(APPLIED_MAX).collect();
        }
        next.trial = TrialRecords {
            last: Some(Arc::new(Trial {
                end: Some(end.clone()),
                ..Trial::clone(trial)
            })),
            ..TrialRecords::default()
        };
        Ok(next)
    }

    /// Returns this document, which another change has made of `before` during a trial. Changes of
    /// backends never wait: if a backend is on trial, the keys that have changed do so there, too.
    ///
    /// # Errors
    /// If any other object on trial has changed.
    pub fn preserve_trial(mut self, before: &Document) -> Result<Document, OperationError> {
        let (Some(trial), Some(_)) = (before.running_trial(), self.running_trial()) else {
            return Ok(self);
        };
        let mut objects = before.trial.objects.clone();
        for (path, old, new) in self.differences_from(before) {
            match (path, before.trial.objects.get(path), old) {
                (ObjectPath::Backend { .. }, Some(on_trial), Some(old)) => match (on_trial, new) {
                    (Some(on_trial), Some(new)) => {
                        objects.insert(path.clone(), Some(with_change(on_trial, old, new)));
                    }
                    (None, Some(_)) => {}
                    (_, None) => drop(objects.remove(path)),
                },
                (_, Some(_), _) => return Err(trial.prevents(&format!("{path} is"))),
                // The first route that matches wins, so the routes of a site change together.
                (ObjectPath::Route { site, .. }, None, _)
                    if objects.keys().any(|other| other.family() == path.family()) =>
                {
                    return Err(trial.prevents(&format!("the routes of site {site} are")));
                }
                _ => {}
            }
        }
        self.trial.objects = objects;
        Ok(self)
    }
}

/// Returns `entry` with the keys that differ between `old` and `new` as in `new`.
fn with_change(entry: &Entry, old: &Entry, new: &Entry) -> Arc<Entry> {
    let mut entry = entry.clone();
    for key in changed_keys(&old.value, &new.value) {
        match new.value.get(key) {
            Some(value) => entry.value.insert(key.to_owned(), value.clone()),
            None => entry.value.remove(key),
        };
    }
    Arc::new(entry)
}

/// Returns why an object of this kind cannot be on trial; `None` if it can.
fn not_for_trial(path: &ObjectPath) -> Option<ObjectError> {
    let without = "make this part of the change first, without a trial";
    let (reason, fix) = match path {
        ObjectPath::Backend { .. }
        | ObjectPath::Group(_)
        | ObjectPath::Route { .. }
        | ObjectPath::Site(_) => return None,
        ObjectPath::Certificate(_) => ("the TLS handshake comes before a client is known", without),
        ObjectPath::Listener(_) => ("a listener is the same for all of its clients", without),
        ObjectPath::Network(_) => ("a network is the same for all sites", without),
        ObjectPath::Settings => ("they apply to the whole node", without),
        ObjectPath::Shard(_) => (
            "one key must not have two groups",
            "change the rule with handover = \"10m\" instead of a trial",
        ),
    };
    let problem = format!("cannot be on trial: {reason}");
    Some(ObjectError::new(path, "", problem, fix))
}

/// Returns the configuration that is served during a trial, with both versions of what it changes;
/// `None` unless a trial is running. `config` must be the one that `document` describes.
///
/// # Errors
/// Returns every error in the configuration on trial, or else the changes that a trial cannot
/// cover.
pub fn validate_trial(
    process: &Section,
    document: &Document,
    config: &Config,
) -> Result<Option<Config>, Vec<ObjectError>> {
    let (Some(trial), Some(changed)) = (document.running_trial(), document.on_trial()) else {
        return Ok(None);
    };
    let changed = validate_change(process, document, config, &changed).map_err(|errors| {
        let marked = errors.into_iter().map(|error| ObjectError {
            problem: format!("on trial: {}", error.problem),
            ..error
        });
        marked.collect::<Vec<_>>()
    })?;
    let joined = config.with_trial(&changed, trial.id, trial.terms.percent);
    joined.map(Some).map_err(|problems| {
        let first = problems.into_iter().take(NAMED_MAX);
        first.map(ObjectError::from).collect()
    })
}

/// Checks that a trial that is about to begin has something to compare. `joined` is the result of
/// [`validate_trial`].
///
/// # Errors
/// If the change affects no site.
pub fn require_effect(joined: Option<&Config>) -> Result<(), Vec<ObjectError>> {
    match joined.and_then(|config| config.trial.as_ref()) {
        Some(trial) if trial.sites.is_empty() => Err(vec![ObjectError {
            object: None,
            field: "trial".to_owned(),
            problem: "the change affects no site, so no client would notice it".to_owned(),
            fix: "make it without a trial".to_owned(),
            missing: None,
        }]),
        _ => Ok(()),
    }
}
