//! Findings: what nodes tell each other about backends. Each has a subject, such as the backend's
//! agent.

use std::sync::Arc;
use std::time::Duration;

use super::agent_topics::AgentTopics;
use super::reason::{CheckFailure, HealthReason};
use crate::facts::{Fact, Topic};
use crate::wire::{MalformedValue, WireReader, put_text};

/// Maximum length of a reason in a message, in bytes.
const REASON_BYTES_MAX: usize = 64;

/// The subject of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// The agent of a backend. Nodes poll it, and its newest reply counts.
    Agent,
    /// A backend that nodes check. The duration is the time in which its checks detect a change.
    Backend(Duration),
    /// The same in a group with a single writer. No node may deviate from the verdict, so all nodes
    /// check the backend.
    Writer(Duration),
    /// The ejection of a backend. Each node judges by its own traffic, and informs the others.
    Ejection,
}

/// The result of checking a backend, by one node or by all of them together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Finding {
    /// It does not serve, for this reason.
    Down(HealthReason),
    /// The replies of its agent.
    Said(Arc<AgentTopics>),
    #[default]
    Unknown,
    Up,
}

impl Finding {
    /// Reports whether the backend is down only because checks have timed out.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(self, Finding::Down(reason) if reason.kind == CheckFailure::TimedOut)
    }

    /// True if the backend does not serve.
    #[must_use]
    pub const fn is_down(&self) -> bool {
        matches!(self, Finding::Down(_))
    }

    /// Returns the replies of an agent.
    #[must_use]
    pub const fn word(&self) -> Option<&Arc<AgentTopics>> {
        match self {
            Finding::Said(word) => Some(word),
            Finding::Down(_) | Finding::Unknown | Finding::Up => None,
        }
    }

    /// Returns the name in lower case.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Finding::Down(_) => "down",
            Finding::Said(_) | Finding::Unknown => "unknown",
            Finding::Up => "up",
        }
    }

    /// True if one finding is up and the other down.
    pub(super) fn contradicts(&self, other: &Finding) -> bool {
        let pair = [self, other];
        pair.contains(&&Finding::Up) && pair.iter().any(|finding| finding.is_down())
    }
}

impl Fact for Finding {
    const TOPIC: Topic = Topic::Findings;

    fn put(&self, to: &mut Vec<u8>) {
        match self {
            Finding::Unknown => to.push(1),
            Finding::Up => to.push(2),
            Finding::Down(reason) => {
                to.push(3);
                put_text(cut(&reason.text), to);
            }
            Finding::Said(topics) => {
                to.push(4);
                topics.put(to);
            }
        }
    }

    fn read(
        _: u64,
        kind: u8,
        from: &mut WireReader<'_>,
        count_max: u64,
    ) -> Result<Finding, MalformedValue> {
        Ok(match kind {
            1 => Finding::Unknown,
            2 => Finding::Up,
            3 => Finding::Down(HealthReason::decode(from.text(REASON_BYTES_MAX)?)),
            4 => Finding::Said(Arc::new(AgentTopics::read(from, count_max)?)),
            _ => return Err(MalformedValue),
        })
    }
}

/// Cuts a reason to the maximum length, because it may quote a long text from a backend.
fn cut(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]
}

/// Returns the newest replies of an agent among these findings, topic by topic.
pub(super) fn newest<'a>(findings: impl Iterator<Item = &'a Finding>) -> Finding {
    let words = findings.filter_map(Finding::word);
    let all = words.fold(None, |all: Option<Arc<AgentTopics>>, word| match all {
        None => Some(Arc::clone(word)),
        Some(all) if all == *word => Some(all),
        Some(all) => Some(Arc::new(all.joined(word))),
    });
    all.map_or(Finding::Unknown, Finding::Said)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::FindingsMessage;
    use super::super::agent_topics::tests::word;
    use super::*;

    fn finding() -> impl Strategy<Value = Option<Finding>> {
        prop_oneof![
            Just(None),
            Just(Some(Finding::Unknown)),
            Just(Some(Finding::Up)),
            "\\PC{0,16}".prop_map(|reason| Some(Finding::Down(HealthReason::decode(&reason)))),
            word().prop_map(|word| Some(Finding::Said(Arc::new(word)))),
        ]
    }

    proptest! {
        #[test]
        fn messages_decode_to_what_was_encoded(
            version: u64, more in 0_u64..9,
            entries in prop::collection::vec((any::<u64>(), finding()), 0..20),
        ) {
            for words in [
                FindingsMessage::Pull { version },
                FindingsMessage::Page { from: version, to: version.saturating_add(more), entries },
            ] {
                let bytes = words.bytes();
                prop_assert_eq!(FindingsMessage::read(&mut WireReader(&bytes), 4), Ok(words));
            }
        }

        #[test]
        fn corrupted_message_is_rejected_or_encodes_to_the_same_bytes(
            entries in prop::collection::vec((any::<u64>(), finding()), 0..6),
            at: prop::sample::Index, byte: u8, cut in 0_usize..9,
        ) {
            let mut bytes = FindingsMessage::Page { from: 1, to: 9, entries }.bytes();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            bytes.truncate(bytes.len() - cut);
            if let Ok(words) = FindingsMessage::read(&mut WireReader(&bytes), u64::MAX) {
                prop_assert_eq!(words.bytes(), bytes);
            }
        }
    }

    #[test]
    fn long_reason_is_cut_between_characters() {
        let reason = "\u{e4}".repeat(40);
        assert_eq!(cut(&reason).len(), 64);
        assert_eq!(cut(&format!("x{reason}")).len(), 63);
    }
}
