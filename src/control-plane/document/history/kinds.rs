//! The kinds of records. Each has its own limits, so that frequent or large changes displace no
//! others, and an operator cannot erase the records of an admin.

use serde::{Deserialize, Serialize};

use crate::difference::ChangedObject;
use crate::merge::STATE_KEYS;
use crate::{HEALTH_KEY, ObjectPath, changed_keys};

#[derive(Clone, Copy, Default, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RecordKind {
    /// A change that weir has made by itself, or a revision without a change.
    #[default]
    Automatic,
    /// Results of external health checks.
    Health,
    /// States and weights of backends.
    Operating,
    Settings,
    /// Settings whose values have to be compressed.
    Large,
}

impl RecordKind {
    /// The sum of [`RecordKind::count_max`] over all kinds.
    pub(super) const TOTAL_MAX: usize = 510;

    /// Returns the kind of a person's change to one object.
    pub(super) fn new(change: &ChangedObject<'_>) -> RecordKind {
        let (ObjectPath::Backend { .. }, Some(old), Some(new)) =
            (change.path, change.before, change.after)
        else {
            return RecordKind::Settings;
        };
        let kinds = changed_keys(&old.value, &new.value).map(|key| {
            if key == HEALTH_KEY {
                RecordKind::Health
            } else if key == "weight" || STATE_KEYS.contains(&key) {
                RecordKind::Operating
            } else {
                RecordKind::Settings
            }
        });
        kinds.max().unwrap_or(RecordKind::Settings)
    }

    pub(super) fn count_max(self) -> usize {
        match self {
            RecordKind::Automatic | RecordKind::Health => 50,
            RecordKind::Operating | RecordKind::Settings => 200,
            RecordKind::Large => 10,
        }
    }

    /// Returns the size of all records of this kind together.
    pub(super) fn bytes_max(self) -> usize {
        match self {
            RecordKind::Automatic | RecordKind::Health | RecordKind::Operating => 1 << 20,
            RecordKind::Settings => 4 << 20,
            RecordKind::Large => 8 << 20,
        }
    }
}
