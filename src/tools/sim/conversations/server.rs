//! A server of a language model: it reads one prompt at a time, except for the beginning that is in
//! its cache, and writes all responses side by side.

use std::collections::{BTreeMap, VecDeque};

/// With this many requests, each token of a response takes twice as long.
const BATCH_DOUBLING: f64 = 64.0;

/// A part of a prompt that a cache keeps or drops as a whole.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PromptPart {
    /// The system prompt with this number.
    System(usize),
    /// The content that the conversation with this number has added to its system prompt.
    History(usize),
}

/// The prompt of one request. Sizes are in tokens.
#[derive(Clone, Copy)]
pub(super) struct Prompt {
    pub(super) system: usize,
    pub(super) system_tokens: usize,
    pub(super) conversation: usize,
    pub(super) history_tokens: usize,
}

impl Prompt {
    pub(super) fn tokens(&self) -> usize {
        self.system_tokens + self.history_tokens
    }
}

#[derive(Default)]
pub(super) struct ModelServer {
    /// The size of each part in the cache, and the number of its last use.
    parts: BTreeMap<PromptPart, (usize, u64)>,
    by_use: BTreeMap<u64, PromptPart>,
    uses: u64,
    cached_tokens: usize,
    /// The prompts that it has yet to read, each with the time at which it will be done and the
    /// number of new tokens.
    reading: VecDeque<(f64, usize)>,
    pub(super) in_flight: u32,
}

impl ModelServer {
    /// Returns the number of tokens of a prompt that are not in the cache.
    pub(super) fn new_tokens(&self, prompt: &Prompt) -> usize {
        let size = |part| self.parts.get(&part).map(|(tokens, _)| *tokens);
        let history = size(PromptPart::History(prompt.conversation)).unwrap_or(0);
        let cached = size(PromptPart::System(prompt.system)).map_or(0, |system| system + history);
        prompt.tokens() - cached
    }

    /// Returns the new tokens of the prompts that have no first token yet.
    pub(super) fn unread_tokens(&self, now: f64) -> usize {
        let unread = self.reading.iter().filter(|(done, _)| *done > now);
        unread.map(|(_, tokens)| tokens).sum()
    }

    /// Accepts a request, and returns the time at which its prompt has been read.
    pub(super) fn accept(
        &mut self,
        prompt: &Prompt,
        rate: f64,
        cache_tokens: usize,
        now: f64,
    ) -> f64 {
        while self.reading.front().is_some_and(|(done, _)| *done <= now) {
            self.reading.pop_front();
        }
        let tokens = self.new_tokens(prompt);
        let done = self.reading.back().map_or(now, |(done, _)| *done) + tokens as f64 / rate;
        self.reading.push_back((done, tokens));
        self.in_flight += 1;
        self.keep(
            PromptPart::History(prompt.conversation),
            prompt.history_tokens,
        );
        self.keep(PromptPart::System(prompt.system), prompt.system_tokens);
        while self.cached_tokens > cache_tokens
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.cached_tokens -= self.parts.remove(&oldest).map_or(0, |(tokens, _)| tokens);
        }
        done
    }

    /// Returns how many times longer a token takes than without other requests.
    pub(super) fn slowdown(&self) -> f64 {
        1.0 + f64::from(self.in_flight) / BATCH_DOUBLING
    }

    fn keep(&mut self, part: PromptPart, tokens: usize) {
        self.uses += 1;
        if let Some((before, used)) = self.parts.insert(part, (tokens, self.uses)) {
            self.cached_tokens -= before;
            self.by_use.remove(&used);
        }
        self.cached_tokens += tokens;
        self.by_use.insert(self.uses, part);
    }
}
