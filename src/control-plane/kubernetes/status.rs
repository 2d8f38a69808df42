//! Statuses: the conditions that the translation wants, and the patch that leads there.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::kinds::ResourceId;

/// Maximum length of a message, which may quote a value of any length. It is that of an Event.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The keys of each status that weir owns, without times.
pub(crate) type WantedStatuses = BTreeMap<ResourceId, Arc<Value>>;

/// The problems that resources have at the moment.
pub(crate) type Problems = BTreeMap<ResourceId, Vec<Objection>>;

/// The reason of a condition or an Event. The Gateway API defines most of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum Reason {
    AddressNotAssigned,
    AddressNotUsable,
    BackendNotFound,
    Closed,
    ConfigurationChanged,
    Conflicted,
    DifferentBehaviour,
    HostConflict,
    HostnameConflict,
    IgnoredAnnotation,
    Invalid,
    InvalidCACertificateKind,
    InvalidCACertificateRef,
    InvalidCertificateRef,
    InvalidClientCertificateRef,
    InvalidKind,
    InvalidParameters,
    InvalidRouteKinds,
    ListenersNotValid,
    NoCertificate,
    NoConflicts,
    NoMatchingListenerHostname,
    NoMatchingParent,
    NoValidCACertificate,
    NotAllowed,
    NotAllowedByListeners,
    ParentNotAccepted,
    PathConflict,
    PortUnavailable,
    ProtocolConflict,
    RefNotPermitted,
    Rejected,
    TooManyBackends,
    UnsupportedAddress,
    UnsupportedProtocol,
    UnsupportedValue,
}

impl Reason {
    pub(crate) fn because(self, message: impl Into<String>) -> Objection {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Objection {
            reason: self,
            message,
        }
    }
}

/// The reason why a condition is false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Objection {
    pub(crate) reason: Reason,
    pub(crate) message: String,
}

impl Objection {
    /// Returns a condition with this reason and message.
    pub(crate) fn as_condition(&self, kind: &str, is_true: bool, generation: u64) -> Value {
        json!({
            "type": kind,
            "status": if is_true { "True" } else { "False" },
            "reason": self.reason,
            "message": self.message,
            "observedGeneration": generation,
        })
    }
}

/// Returns a condition that is true unless there is an objection.
pub(crate) fn condition(
    kind: &'static str,
    objection: Option<&Objection>,
    generation: u64,
) -> Value {
    match objection {
        Some(objection) => objection.as_condition(kind, false, generation),
        None => json!({
            "type": kind,
            "status": "True",
            "reason": kind,
            "message": "",
            "observedGeneration": generation,
        }),
    }
}

/// Returns the keys of a status that must be written; `None` if it is as wanted. What other
/// controllers have written stays, and so do the times of conditions that have not changed.
pub(crate) fn patch(current: &Value, wanted: &Value, controller: &str, now: &str) -> Option<Value> {
    let mut patch = Map::new();
    for (key, wanted) in wanted.as_object()? {
        let Value::Array(wanted) = wanted else {
            if current[key] != *wanted {
                patch.insert(key.clone(), wanted.clone());
            }
            continue;
        };
        let (foreign, own): (Vec<&Value>, Vec<&Value>) =
            items(&current[key]).partition(|item| match &**key {
                "ancestors" | "parents" => item["controllerName"] != controller,
                "conditions" => item["type"].as_str().is_some_and(|name| name.contains('/')),
                _ => false,
            });
        let timed = wanted.iter().map(|item| with_times(item, &own, now));
        let timed: Vec<Value> = timed.collect();
        if timed.len() != own.len() || !timed.iter().all(|item| own.contains(&item)) {
            patch.insert(
                key.clone(),
                foreign.into_iter().cloned().chain(timed).collect(),
            );
        }
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns a condition, or an item with conditions, with the times of its counterpart in `before`.
fn with_times(item: &Value, before: &[&Value], now: &str) -> Value {
    const IDENTITY: [&str; 5] = ["ancestorRef", "name", "parentRef", "status", "type"];
    let mut before = before.iter().copied();
    let previous = before
        .find(|candidate| IDENTITY.iter().all(|key| candidate[key] == item[key]))
        .unwrap_or(&Value::Null);
    let mut item = item.clone();
    if item.get("reason").is_some() {
        item["lastTransitionTime"] = previous["lastTransitionTime"]
            .as_str()
            .unwrap_or(now)
            .into();
    } else if let Some(conditions) = item.get_mut("conditions") {
        let previous: Vec<&Value> = items(&previous["conditions"]).collect();
        *conditions = items(conditions)
            .map(|condition| with_times(condition, &previous, now))
            .collect();
    }
    item
}
