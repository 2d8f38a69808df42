//! The state of all names beside their addresses: their histories, their problems, and what a new
//! process inherits.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use weir_config::{BackendState, Config, GroupConfig};
use weir_planner::discovered::Resolved;

use super::history::{AnswerContext, NameHistory};
use super::{DnsAnswer, Question, ResolvedQuestion};
use crate::health::HealthHandle;

/// The state of the names that have had a result; clones share it.
#[derive(Clone, Default)]
pub(crate) struct NameStates(Arc<Mutex<BTreeMap<Question, NameState>>>);

#[derive(Default)]
struct NameState {
    history: NameHistory,
    /// Why the last lookup has failed, if it has.
    failure: Option<String>,
}

/// A name as it is handed over in an upgrade.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandedName {
    question: Question,
    answer: DnsAnswer,
    original_address: Option<SocketAddr>,
    full_name: Option<String>,
    is_sampled: bool,
}

impl NameStates {
    /// Returns a sentence for each name that needs attention.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.0
            .lock()
            .iter()
            .filter_map(|(name, state)| match &state.failure {
                Some(error) => Some(format!("{name} cannot be resolved: {error}")),
                None => Some(format!("{name} {}", state.history.problem()?)),
            })
            .collect()
    }

    pub(crate) fn hand_over(&self, known: &Resolved) -> Vec<HandedName> {
        self.0
            .lock()
            .iter()
            .map(|(question, state)| HandedName {
                question: question.clone(),
                answer: question.known_answer(known),
                original_address: question.original_address(known),
                full_name: known.full_name(question.name()).map(str::to_owned),
                is_sampled: state.history.is_sampled(),
            })
            .filter(|name| !name.answer.addresses().is_empty())
            .collect()
    }

    /// Continues with the names of the previous process, and returns their addresses.
    pub(crate) fn inherit(&self, names: &[HandedName]) -> Resolved {
        let mut states = self.0.lock();
        let mut known = Resolved::default();
        let nothing = Resolved::default();
        for name in names {
            name.question
                .note((Some(&name.answer), usize::MAX), &nothing, &mut known);
            name.question
                .set_original_address(name.original_address, &mut known);
            name.question
                .set_full_name(name.full_name.as_deref(), &mut known);
            let state = states.entry(name.question.clone()).or_default();
            if name.is_sampled {
                state.history = NameHistory::sampled();
            }
        }
        known
    }

    /// Forgets all names but these.
    pub(super) fn follow(&self, questions: &[Question]) {
        let mut states = self.0.lock();
        let followed: HashSet<_> = questions.iter().collect();
        states.retain(|question, _| followed.contains(question));
    }

    pub(super) fn has(&self, question: &Question) -> bool {
        self.0.lock().contains_key(question)
    }

    pub(super) fn is_denied(&self, question: &Question) -> bool {
        self.0
            .lock()
            .get(question)
            .is_some_and(|state| state.history.is_denied())
    }

    pub(super) fn note_failures(&self, addresses: &BTreeSet<SocketAddr>) {
        for state in self.0.lock().values_mut() {
            state.history.note_failures(addresses);
        }
    }

    /// Records the result of a lookup, and adds the `known` addresses that stay in use to it.
    pub(super) fn complete(
        &self,
        result: &mut ResolvedQuestion,
        config: &Config,
        known: &Resolved,
        health: &HealthHandle,
    ) {
        let (question, answer) = result;
        let mut states = self.0.lock();
        let mut state = states.remove(question).unwrap_or_default();
        state.failure = answer.as_ref().err().cloned();
        if let Ok(answer) = answer {
            let exists = |other: &Question| {
                states
                    .get(other)
                    .is_some_and(|state| !state.history.is_denied())
                    && !other.known_answer(known).addresses().is_empty()
            };
            let down = LazyCell::new(|| health.down_addresses());
            let context = AnswerContext {
                now: Instant::now(),
                keep_omitted: config.dns.keep_omitted,
                is_last: &|| {
                    groups_with(config, question).any(|group| !has_backends(group, exists))
                },
                is_down: &|address| down.contains(address),
            };
            let mut kept = question.known_answer(known);
            // Whoever gets an omitted address could decide about logins.
            if kept != answer.found && is_only_for_logins(config, question) {
                kept = answer.found.clone();
            }
            let before = state.history.problem();
            state.history.complete(answer, &kept, &context);
            if let Some(problem) = state.history.problem()
                && before != Some(problem)
            {
                tracing::warn!("{question} {problem}");
            }
        }
        states.insert(question.clone(), state);
    }
}

/// Returns the names that share a group with this one.
pub(super) fn siblings(config: &Config, question: &Question) -> BTreeSet<Question> {
    groups_with(config, question)
        .flat_map(|group| group.backends.iter().filter_map(Question::for_backend))
        .collect()
}

fn is_only_for_logins(config: &Config, question: &Question) -> bool {
    groups_with(config, question).all(GroupConfig::is_for_login_url)
}

fn groups_with<'c>(
    config: &'c Config,
    question: &Question,
) -> impl Iterator<Item = &'c GroupConfig> {
    config
        .groups
        .iter()
        .map(|group| &**group)
        .filter(move |group| {
            group
                .backends
                .iter()
                .filter_map(Question::for_backend)
                .any(|other| other == *question)
        })
}

/// Reports whether a regular backend in service has an address, or a name that `exists`.
fn has_backends(group: &GroupConfig, exists: impl Fn(&Question) -> bool) -> bool {
    group
        .backends
        .iter()
        .filter(|backend| {
            backend.tier == 0 && backend.weight > 0 && backend.state == BackendState::Ready
        })
        .any(|backend| Question::for_backend(backend).is_none_or(|name| exists(&name)))
}
