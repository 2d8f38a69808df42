//! `[conversations]`: traffic whose requests repeat earlier ones, for backends with caches.

use super::section::Section;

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
    /// Mean size of a response.
    pub response_tokens: usize,
    /// Mean seconds between a response and the next question.
    pub pause: f64,
    /// The size of each server's cache.
    pub cache_tokens: usize,
    /// The tokens that a server reads in a second, if they are not in its cache.
    pub read_rate: f64,
    /// Seconds for each token of a response, at a server without other requests.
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
pub(super) fn read(scenario: &mut Section<'_, '_>) -> Option<Conversations> {
    let conversations = scenario.section("conversations", read_keys)?;
    for key in ["traffic", "work", "failure"] {
        if scenario.value(key).is_some() {
            scenario.error_in(key, "has no effect with [conversations]", "remove it");
        }
    }
    Some(conversations)
}

fn read_keys(keys: &mut Section<'_, '_>) -> Conversations {
    const TOKENS_MAX: i64 = 1_000_000;
    Conversations {
        starts: match keys.count("clients", 1..=100_000) {
            Some(clients) => Starts::Clients(clients),
            None => Starts::Rate(keys.number("rate", 0.01..=100_000.0).unwrap_or(10.0)),
        },
        prompts: keys.count("prompts", 1..=10_000).unwrap_or(1),
        prompt_tokens: keys.count("prompt_tokens", 0..=TOKENS_MAX).unwrap_or(0),
        turns: keys.count("turns", 1..=1000).unwrap_or(1),
        question_tokens: keys.count("question_tokens", 2..=TOKENS_MAX).unwrap_or(400),
        response_tokens: keys.count("answer_tokens", 2..=TOKENS_MAX).unwrap_or(200),
        pause: keys.time("pause").unwrap_or(0.0),
        cache_tokens: keys
            .count("cache_tokens", 0..=i64::MAX)
            .unwrap_or(1_000_000),
        read_rate: keys.number("read_rate", 1.0..=1e9).unwrap_or(10_000.0),
        token_time: keys.time("token_time").unwrap_or(0.02).max(1e-6),
        lost_messages: keys.number("lost_messages", 0.0..=1.0).unwrap_or(0.0),
    }
}
