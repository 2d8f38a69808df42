//! The replies of a backend's agent, topic by topic (such as its state or its weight), and which of
//! two replies is newer.
//!
//! **Each topic has a counter.** A node that receives a new text from the agent raises the counter
//! of that topic by one, and the text with the higher counter wins. So all nodes converge, whatever
//! the order and number of messages, and without comparing clocks. A node that cannot reach the
//! agent raises no counter and does not delay the others. Two nodes that receive different replies
//! at the same time have the same counter. Then the alphabetically first text wins (`drain` before
//! `ready`, `down` before `up`), and the agent's next reply corrects it if that was wrong.
//!
//! A node may learn of a higher counter while its own request to the agent is in flight. The reply
//! to that request may be older than the text with the higher counter, so it is ignored for that
//! topic; the next reply counts.
//!
//! The counters that are accepted from other nodes have a limit, which rises faster than agents
//! reply. So the agent's next reply also replaces one that a compromised node has forged.

use std::sync::Arc;

use super::super::wire::{MalformedValue, WireReader, put_text};

/// Number of topics: an agent's reply sets each independently.
pub const TOPICS: usize = 4;

/// Maximum length of the text on a topic, in bytes; the rest is cut.
const TEXT_BYTES_MAX: usize = 128;

/// The current replies of an agent on all topics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentTopics([AgentTopic; TOPICS]);

/// The reply on one topic; `count` is 0 if there is none yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AgentTopic {
    count: u64,
    text: Arc<str>,
}

impl AgentTopics {
    /// Restores replies from what [`AgentTopics::topics`] returned.
    #[must_use]
    pub fn from_topics<'a>(topics: impl IntoIterator<Item = (u64, &'a str)>) -> AgentTopics {
        let mut word = AgentTopics::default();
        for (topic, (count, text)) in word.0.iter_mut().zip(topics) {
            (topic.count, topic.text) = (count, cut(text).into());
        }
        word
    }

    /// Returns count and text of each topic.
    pub fn topics(&self) -> impl Iterator<Item = (u64, &str)> {
        self.0.iter().map(|topic| (topic.count, &*topic.text))
    }

    /// Returns the text of each topic that has one.
    pub fn strings(&self) -> impl Iterator<Item = &str> {
        let given = self.topics().filter(|(count, _)| *count > 0);
        given.map(|(_, text)| text)
    }

    /// Returns these replies, updated with the `strings` of a new reply. `then` are the replies
    /// that this node knew when it sent the request.
    #[must_use]
    pub fn after(&self, then: &AgentTopics, strings: &[Option<String>; TOPICS]) -> AgentTopics {
        let mut word = self.clone();
        for ((topic, then), text) in word.0.iter_mut().zip(&then.0).zip(strings) {
            let Some(text) = text.as_deref().map(cut) else {
                continue;
            };
            let is_news = topic.count == 0 || *topic.text != *text;
            if is_news && topic.count <= then.count {
                let count = topic.count.saturating_add(1);
                let text = text.into();
                *topic = AgentTopic { count, text };
            }
        }
        word
    }

    /// Returns the newer reply on each topic.
    #[must_use]
    pub fn joined(&self, other: &AgentTopics) -> AgentTopics {
        let mut word = self.clone();
        for (topic, other) in word.0.iter_mut().zip(&other.0) {
            let same = topic.count == other.count;
            if topic.count < other.count || (same && other.text < topic.text) {
                topic.clone_from(other);
            }
        }
        word
    }

    pub(super) fn put(&self, to: &mut Vec<u8>) {
        for AgentTopic { count, text } in &self.0 {
            to.extend_from_slice(&count.to_be_bytes());
            put_text(text, to);
        }
    }

    pub(super) fn read(
        from: &mut WireReader<'_>,
        count_max: u64,
    ) -> Result<AgentTopics, MalformedValue> {
        let mut word = AgentTopics::default();
        for topic in &mut word.0 {
            topic.count = from.u64()?;
            if topic.count > count_max {
                return Err(MalformedValue);
            }
            topic.text = from.text(TEXT_BYTES_MAX)?.into();
        }
        Ok(word)
    }
}

/// Cuts a string to the maximum length.
fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(in super::super) fn word() -> impl Strategy<Value = AgentTopics> {
        let topic = (0_u64..5, "[a-d]{0,3}");
        prop::collection::vec(topic, TOPICS).prop_map(|topics| {
            let strings = topics.iter();
            AgentTopics::from_topics(
                strings.map(|(count, text)| (*count, if *count > 0 { text } else { "" })),
            )
        })
    }

    fn says(text: &str) -> [Option<String>; TOPICS] {
        [Some(text.into()), None, None, None]
    }

    fn first(word: &AgentTopics) -> (u64, &str) {
        word.topics().next().unwrap()
    }

    #[test]
    fn changed_response_raises_the_counter_of_its_topic() {
        let nothing = AgentTopics::default();
        let one = nothing.after(&nothing, &says("ready"));
        assert_eq!(first(&one), (1, "ready"));
        assert_eq!(one.after(&one, &says("ready")), one, "the same again");
        let two = one.after(&one, &says("drain"));
        assert_eq!(first(&two), (2, "drain"));
        assert_eq!(one.joined(&two), two);
        assert_eq!(two.joined(&one), two);
        let other = two.after(&two, &[None, Some("up".into()), None, None]);
        assert_eq!(other.strings().collect::<Vec<_>>(), ["drain", "up"]);
    }

    #[test]
    fn response_that_may_be_older_than_the_known_one_is_ignored() {
        let old = AgentTopics::from_topics([(3, "ready")]);
        // Another node received `drain` after the request was sent; now the reply arrives.
        let new = AgentTopics::from_topics([(4, "drain")]);
        assert_eq!(new.after(&old, &says("ready")), new);
        assert_eq!(first(&new.after(&new, &says("ready"))), (5, "ready"));
    }

    #[test]
    fn concurrent_responses_converge_and_the_next_response_wins() {
        let known = AgentTopics::from_topics([(7, "maint")]);
        let one = known.after(&known, &says("ready"));
        let other = known.after(&known, &says("drain"));
        let both = one.joined(&other);
        assert_eq!((&both, first(&both)), (&other.joined(&one), (8, "drain")));
        assert_eq!(first(&both.after(&both, &says("ready"))), (9, "ready"));
    }

    #[test]
    fn long_text_is_cut_between_characters_and_the_counter_saturates() {
        let nothing = AgentTopics::default();
        let long = nothing.after(&nothing, &says(&"\u{e4}".repeat(90)));
        assert_eq!(first(&long).1.len(), TEXT_BYTES_MAX);
        assert_eq!(long.after(&long, &says(&"\u{e4}".repeat(90))), long);
        let last = AgentTopics::from_topics([(u64::MAX, "x")]);
        assert_eq!(first(&last.after(&last, &says("y"))).0, u64::MAX);
    }

    proptest! {
        #[test]
        fn joining_responses_does_not_depend_on_order_or_repetition(
            one in word(), other in word(), third in word(),
        ) {
            prop_assert_eq!(one.joined(&other), other.joined(&one));
            prop_assert_eq!(one.joined(&one), one.clone());
            prop_assert_eq!(
                one.joined(&other).joined(&third),
                one.joined(&other.joined(&third))
            );
            let both = one.joined(&other);
            prop_assert_eq!(both.joined(&one), both);
        }
    }
}
