//! From a listener or route to a group: through one shard rule, or through a chain of them.
//!
//! **Handovers.** Each rule of a chain can hand keys over at its own time. The second choice of a
//! request is the group that owned its key before the current owner. To find that group, the rules
//! are followed again as they were before the latest change to any of them. If that yields the
//! current owner, they are followed as they were before the previous change, and so on. This costs
//! time only while a handover is open. A chain that ends or ended in a stateful rule has no second
//! choice.

use std::time::Duration;

use weir_base::cold::unlikely;
use weir_base::id::{GroupIndex, ShardIndex};
use weir_base::limits::SHARD_CHAIN_MAX;

use super::key::RequestView;
use super::{Reject, ShardDecision, ShardTarget};
use crate::table::Table;

/// The way of a request through the shard rules of a table.
pub(crate) struct ShardChain<'a, R> {
    pub(crate) table: &'a Table,
    pub(crate) first: ShardIndex,
    pub(crate) request: &'a R,
    /// The time since 1970.
    pub(crate) now: Duration,
}

/// The result of routing a request through shard rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardRoute {
    /// The last rule, which decided.
    pub rule: ShardIndex,
    /// The group, or the reason why the request is rejected.
    pub group: Result<GroupIndex, Reject>,
    /// The previous owner of the key, while that is the second choice.
    pub previous: Option<PreviousGroup>,
}

/// The group that had the key of a request before a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousGroup {
    pub group: GroupIndex,
    /// The rule whose change moved the key.
    pub rule: ShardIndex,
}

/// The error for a key in bytes that must be read first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unread;

/// The end of a chain at some time.
struct ChainEnd {
    rule: ShardIndex,
    group: Result<GroupIndex, Reject>,
    /// The latest change to the rules on the way, up to that time.
    change: Option<PreviousRule>,
}

/// The change to a rule that began its handover.
#[derive(Clone, Copy)]
struct PreviousRule {
    rule: ShardIndex,
    /// The time of the change, since 1970.
    at: Duration,
}

impl<R: RequestView> ShardChain<'_, R> {
    /// Follows the rules to the group of the request.
    ///
    /// # Errors
    /// If a key is in bytes that must be read first.
    #[inline]
    pub(crate) fn follow(&self) -> Result<ShardRoute, Unread> {
        let end = self.end(None)?;
        let previous = match (end.group, unlikely(end.change)) {
            (Ok(owner), Some(change)) if self.table.shard(end.rule).stateful.is_none() => {
                self.previous(owner, change)?
            }
            _ => None,
        };
        Ok(ShardRoute {
            rule: end.rule,
            group: end.group,
            previous,
        })
    }

    /// Follows the rules as they are now, or as they were just before the time `before`.
    #[inline]
    fn end(&self, before: Option<Duration>) -> Result<ChainEnd, Unread> {
        let mut end = ChainEnd {
            rule: self.first,
            group: Err(Reject::Unplaced),
            change: None,
        };
        // A valid configuration has neither a longer chain nor a circle. But a mixture of rules
        // from different times might have one.
        for _ in 0..SHARD_CHAIN_MAX {
            let mut rule = self.table.shard(end.rule);
            let handover = unlikely(rule.handover.as_ref());
            if let Some(handover) = handover.filter(|handover| self.now < handover.until) {
                let at = handover.began;
                if before.is_some_and(|before| before <= at) {
                    rule = &handover.before;
                } else if end.change.is_none_or(|change| change.at < at) {
                    end.change = Some(PreviousRule { rule: end.rule, at });
                }
            }
            match rule.decide(self.request, |group| self.table.load(group)) {
                ShardDecision::To(ShardTarget::Rule(next)) => end.rule = next,
                ShardDecision::To(ShardTarget::Group(group)) => {
                    end.group = Ok(group);
                    return Ok(end);
                }
                ShardDecision::Reject(reject) => {
                    end.group = Err(reject);
                    return Ok(end);
                }
                ShardDecision::Unread => return Err(Unread),
            }
        }
        Ok(end)
    }

    /// Returns the group that had the key of the request before its `owner`, if one of the changes
    /// in open handovers has moved the key. `change` is the latest of them.
    #[cold]
    fn previous(
        &self,
        owner: GroupIndex,
        change: PreviousRule,
    ) -> Result<Option<PreviousGroup>, Unread> {
        let mut latest = Some(change);
        for _ in 0..SHARD_CHAIN_MAX {
            let Some(change) = latest else { break };
            let end = self.end(Some(change.at))?;
            if self.table.shard(end.rule).stateful.is_some() {
                break;
            }
            match end.group {
                Ok(group) if group == owner => latest = end.change,
                Ok(group) => {
                    let rule = change.rule;
                    return Ok(Some(PreviousGroup { group, rule }));
                }
                Err(_) => break,
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
