//! `[conversations]`: traffic whose requests repeat earlier ones, for backends with caches.

use weir_config::problem::Reader;

use super::section::Section;
use super::values::{count, count_if, number, time};

/// Conversations with a language model, and the servers of that model. Sizes are in tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Conversations {
    pub starts: Starts,
    /// The number of different system prompts; each conversation begins with one of them.
    pub prompts: usize,
    pub prompt_tokens: usize,
    /// The number of requests of each conversation.
    pub turns: usize,
    /// Mean size of a question.
    pub question_tokens: usize,
    /// Mean size of an answer.
    pub answer_tokens: usize,
    /// Mean seconds between an answer and the next question.
    pub pause: f64,
    /// The size of each server's cache.
    pub cache_tokens: usize,
    /// The tokens that a server reads in a second, if they are not in its cache.
    pub read_rate: f64,
    /// Seconds for each token of an answer, at a server without other requests.
    pub token_time: f64,
    /// The share of the messages between nodes that are lost.
    pub lost_messages: f64,
}

/// The schedule on which conversations start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Starts {
    /// At random, so that there are this many requests in a second.
    Rate(f64),
    /// Each of this many clients begins one when its last has ended.
    Clients(usize),
}

/// Reads the section of a scenario, if it has one.
pub(super) fn read(scenario: &mut Section<'_>, problems: &mut Reader<'_>) -> Option<Conversations> {
    const TOKENS_MAX: i64 = 1_000_000;
    let mut section = scenario.section("conversations", problems)?;
    for key in ["traffic", "work", "failure"] {
        if let Some(value) = scenario.value(key) {
            problems.error(
                value.place,
                "has no effect with [conversations]",
                "remove it",
            );
        }
    }
    let keys = &mut section;
    let conversations = Conversations {
        starts: match count_if(keys, "clients", 1..=100_000, problems) {
            Some(clients) => Starts::Clients(clients),
            None => Starts::Rate(number(keys, "rate", 10.0, 0.01..=100_000.0, problems)),
        },
        prompts: count(keys, "prompts", 1, 1..=10_000, problems),
        prompt_tokens: count(keys, "prompt_tokens", 0, 0..=TOKENS_MAX, problems),
        turns: count(keys, "turns", 1, 1..=1000, problems),
        question_tokens: count(keys, "question_tokens", 400, 2..=TOKENS_MAX, problems),
        answer_tokens: count(keys, "answer_tokens", 200, 2..=TOKENS_MAX, problems),
        pause: time(keys, "pause", 0.0, problems),
        cache_tokens: count(keys, "cache_tokens", 1_000_000, 0..=i64::MAX, problems),
        read_rate: number(keys, "read_rate", 10_000.0, 1.0..=1e9, problems),
        token_time: time(keys, "token_time", 0.02, problems).max(1e-6),
        lost_messages: number(keys, "lost_messages", 0.0, 0.0..=1.0, problems),
    };
    section.finish(problems);
    Some(conversations)
}
