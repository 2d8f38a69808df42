//! Shard rules: which group owns the content that a request is for.
//!
//! A rule is a key and a function: [`key`] and [`body`] extract the key of a request, [`function`]
//! maps it to a group, or to another rule with a key of its own. [`chain`] follows the rules. Each
//! possible failure has an outcome of its own that the operator configures; none is ignored
//! silently. A key that the function cannot place goes to the rule's default, or is rejected.

pub mod body;
pub mod chain;
pub mod form;
pub mod function;
pub mod handover;
pub mod json;
pub mod kept;
pub mod key;
pub mod pointer;
pub mod stateful;

use std::collections::BTreeSet;
use std::sync::Arc;

use weir_base::id::{GroupIndex, ShardIndex};
use weir_config::OnMove;

use self::function::{KeyFunction, KeyPlacement};
use self::handover::Handover;
use self::key::{Extracted, KeyRoom, KeySource, RequestView};
use self::stateful::{KeyHold, StatefulRule};

#[derive(Debug)]
pub struct ShardRule {
    /// Name from the configuration.
    pub name: Arc<str>,
    /// The source of the key.
    pub source: KeySource,
    /// Maximum length of the key in bytes.
    pub key_bytes_max: usize,
    /// The function from keys to targets.
    pub function: KeyFunction,
    /// The outcomes for requests without a usable key.
    pub outcomes: Outcomes,
    /// The window in which previous owners of keys are second choices, if there is one.
    pub handover: Option<Handover>,
    /// The handling of long-lived connections whose key moves to another owner.
    pub on_move: OnMove,
    /// Set if its groups own the data of their keys.
    pub stateful: Option<Arc<StatefulRule>>,
}

/// The target that a shard rule routes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShardTarget {
    Group(GroupIndex),
    /// Another rule, which decides by its own key.
    Rule(ShardIndex),
}

/// The outcomes for requests that cannot be placed by their key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcomes {
    /// The key is in a body with a content coding.
    pub compressed: KeyOutcome,
    /// The key is ambiguous, cannot be decoded, or has the wrong type for the shard function.
    pub malformed: KeyOutcome,
    /// There is no key, or an empty one.
    pub missing: KeyOutcome,
    /// The key is too long, or not within the part of the body that is searched.
    pub oversized: KeyOutcome,
    /// The function has no target for the key.
    pub unplaced: KeyOutcome,
}

/// The outcome for one kind of failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOutcome {
    /// The request is rejected.
    Reject,
    To(ShardTarget),
}

/// The decision of one rule about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardDecision {
    /// The request is rejected.
    Reject(Reject),
    To(ShardTarget),
    /// The key is in bytes that must be read first.
    Unread,
}

/// Why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reject {
    /// The key is in a body with a content coding.
    Compressed,
    /// The key is ambiguous, cannot be decoded, or has the wrong type for the shard function.
    Malformed,
    /// There is no key.
    Missing,
    /// The key is too long.
    Oversized,
    /// The key belongs to no group.
    Unplaced,
}

impl ShardRule {
    /// Returns every target that the rule can lead to, in order.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<ShardTarget> {
        let Outcomes {
            compressed,
            malformed,
            missing,
            oversized,
            unplaced,
        } = &self.outcomes;
        let outcomes = [compressed, malformed, missing, oversized, unplaced];
        let mut targets = self.function.targets();
        let redirects = self.stateful.iter().flat_map(|rule| &rule.redirect_to);
        targets.extend(redirects.copied().map(ShardTarget::Group));
        targets.extend(outcomes.into_iter().filter_map(|outcome| match outcome {
            KeyOutcome::Reject => None,
            KeyOutcome::To(target) => Some(*target),
        }));
        targets
    }

    /// Returns the group of a key, if the rule routes it to one.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Option<GroupIndex> {
        match self.decide_by(Extracted::Key(key), |_| 0) {
            ShardDecision::To(ShardTarget::Group(group)) => Some(group),
            _ => None,
        }
    }

    /// Returns the held keys with their holds.
    pub fn holds(&self) -> impl Iterator<Item = (&[u8], &KeyHold)> {
        let holds = self.stateful.iter().flat_map(|rule| &rule.holds);
        holds.map(|(key, hold)| (&**key, hold))
    }

    /// Decides about a request; `load_of` returns the requests in flight of a group.
    #[inline]
    #[must_use]
    pub fn decide<R: RequestView>(
        &self,
        request: &R,
        load_of: impl Fn(GroupIndex) -> u64,
    ) -> ShardDecision {
        let mut room = KeyRoom::default();
        let extracted = self.source.extract(request, self.key_bytes_max, &mut room);
        self.decide_by(extracted, load_of)
    }

    /// Decides by the result of extracting the key.
    #[must_use]
    pub fn decide_by(
        &self,
        extracted: Extracted<'_>,
        load_of: impl Fn(GroupIndex) -> u64,
    ) -> ShardDecision {
        let (outcome, reject) = match extracted {
            Extracted::Key(key) if key.len() > self.key_bytes_max => {
                (self.outcomes.oversized, Reject::Oversized)
            }
            Extracted::Key(key) => match self.function.place(key, load_of) {
                KeyPlacement::Malformed => (self.outcomes.malformed, Reject::Malformed),
                KeyPlacement::Nowhere => (self.outcomes.unplaced, Reject::Unplaced),
                KeyPlacement::To(target) => return ShardDecision::To(target),
            },
            Extracted::Compressed => (self.outcomes.compressed, Reject::Compressed),
            Extracted::Malformed => (self.outcomes.malformed, Reject::Malformed),
            Extracted::Missing => (self.outcomes.missing, Reject::Missing),
            Extracted::Oversized => (self.outcomes.oversized, Reject::Oversized),
            Extracted::Unread => return ShardDecision::Unread,
        };
        match outcome {
            KeyOutcome::Reject => ShardDecision::Reject(reject),
            KeyOutcome::To(target) => ShardDecision::To(target),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_key_failure_has_its_own_outcome() {
        let group = |number| KeyOutcome::To(ShardTarget::Group(GroupIndex(number)));
        let rule = |outcomes| ShardRule {
            name: Arc::from("r"),
            source: KeySource::Host,
            key_bytes_max: 8,
            function: KeyFunction::integers(Vec::new()),
            outcomes,
            handover: None,
            on_move: OnMove::Keep,
            stateful: None,
        };
        let routed = rule(Outcomes {
            compressed: group(1),
            malformed: group(2),
            missing: group(3),
            oversized: group(4),
            unplaced: group(5),
        });
        let rejecting = rule(Outcomes {
            compressed: KeyOutcome::Reject,
            malformed: KeyOutcome::Reject,
            missing: KeyOutcome::Reject,
            oversized: KeyOutcome::Reject,
            unplaced: KeyOutcome::Reject,
        });
        for (extracted, number, reject) in [
            (Extracted::Compressed, 1, Reject::Compressed),
            (Extracted::Malformed, 2, Reject::Malformed),
            (Extracted::Key(b"x"), 2, Reject::Malformed),
            (Extracted::Missing, 3, Reject::Missing),
            (Extracted::Oversized, 4, Reject::Oversized),
            (Extracted::Key(b"1"), 5, Reject::Unplaced),
        ] {
            let there = ShardDecision::To(ShardTarget::Group(GroupIndex(number)));
            assert_eq!(routed.decide_by(extracted, |_| 0), there);
            assert_eq!(
                rejecting.decide_by(extracted, |_| 0),
                ShardDecision::Reject(reject)
            );
        }
        assert_eq!(
            routed.decide_by(Extracted::Unread, |_| 0),
            ShardDecision::Unread
        );
    }
}
