//! Regular expressions, with a bound on the work that one request can cause.
//!
//! An expression takes time in proportion to its size times the length of the text. That is linear,
//! but a hundred large expressions still take seconds for a long path. So each phase of a request
//! has a [`MatchBudget`], and fails closed when that is spent.
//!
//! Charging the worst case would reject ordinary requests to sites with many expressions, because
//! most expressions fail within a few bytes. Only the first part of a budget is charged that way.
//! After it, a lazy DFA is run byte by byte, and the request pays for the steps that it takes.
//! A DFA cannot find groups, so replacements always pay for the worst case.

use std::cell::Cell;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};

use regex::bytes::{Captures, Regex};
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures};
use regex_automata::util::pool::Pool;
use regex_automata::util::{start, syntax};
use weir_base::limits::MATCH_STEPS_MAX;
use weir_config::byte_regex;

/// The part of a budget that is never spent on the worst case of a mere test.
const METERED_STEPS: usize = MATCH_STEPS_MAX - MATCH_STEPS_MAX / 8;

/// Number of bytes that are scanned in the time of one step.
const BYTES_PER_STEP: usize = 4;

/// Number of steps for a new transition of a DFA, apart from those for its states.
const TRANSITION_STEPS: usize = 16;

/// A string that overflows the cache of a DFA pays this many times for further transitions.
/// Ordinary strings never do, so the others are stopped early.
const EXPLOSION_FACTOR: usize = 16;

/// Far more than the NFA of an expression that the configuration accepts.
const NFA_BYTES_MAX: usize = 10 << 20;

/// The steps that are left to a phase of a request. A step is one state of an expression at one
/// byte of a string.
#[derive(Debug)]
pub(crate) struct MatchBudget(Cell<usize>);

/// A compiled expression.
pub(crate) struct Expression {
    regex: Regex,
    /// The number of states of its NFA.
    states: usize,
    /// `None` if it has a Unicode word boundary.
    metered: Option<Box<MeteredDfa>>,
}

struct MeteredDfa {
    dfa: DFA,
    caches: Pool<MeteredCache, NewCache>,
}

type NewCache = Box<dyn Fn() -> MeteredCache + Send + Sync + UnwindSafe + RefUnwindSafe>;

struct MeteredCache {
    cache: Cache,
    /// The size of the largest state so far, which has at least a byte for each state of the NFA
    /// in it.
    state_bytes_max: usize,
}

impl MatchBudget {
    #[inline]
    pub(crate) fn new() -> MatchBudget {
        MatchBudget(Cell::new(MATCH_STEPS_MAX))
    }

    /// Reports whether work was rejected. No result since then can be trusted.
    #[inline]
    pub(crate) fn is_spent(&self) -> bool {
        self.0.get() == 0
    }

    /// Spends all steps, because the phase cannot have a result that is safe to use.
    #[cold]
    pub(crate) fn give_up(&self) {
        self.0.set(0);
    }

    /// Takes some steps; returns false if there are not enough.
    #[inline]
    pub(crate) fn charge(&self, steps: usize) -> bool {
        self.0.set(self.0.get().saturating_sub(steps));
        !self.is_spent()
    }

    /// Takes the steps for scanning some bytes; returns false if there are not enough.
    #[inline]
    pub(crate) fn charge_scan(&self, bytes: usize) -> bool {
        self.charge(bytes / BYTES_PER_STEP + 1)
    }
}

impl Expression {
    /// Compiles an expression; `None` if it is one that the configuration rejects.
    pub(crate) fn new(pattern: &str) -> Option<Expression> {
        let flags = syntax::Config::new()
            .unicode(false)
            .utf8(false)
            .dot_matches_new_line(true);
        let without_groups = thompson::Config::new()
            .utf8(false)
            .nfa_size_limit(Some(NFA_BYTES_MAX))
            .which_captures(WhichCaptures::None);
        let nfa = NFA::compiler()
            .syntax(flags)
            .configure(without_groups)
            .build(pattern)
            .ok()?;
        let regex = byte_regex(pattern)
            .dfa_size_limit(cache_bytes(&nfa))
            .build()
            .ok()?;
        Some(Expression {
            states: nfa.states().len() + 2 * regex.captures_len(),
            regex,
            metered: MeteredDfa::new(nfa).map(Box::new),
        })
    }

    pub(crate) fn as_str(&self) -> &str {
        self.regex.as_str()
    }

    /// Returns the steps that a string of this length takes in the worst case.
    pub(crate) fn steps_max(&self, length: usize) -> usize {
        self.states.saturating_mul(length + 1)
    }

    /// Reports whether the expression matches; false if the budget is spent.
    pub(crate) fn matches(&self, text: &[u8], budget: &MatchBudget) -> bool {
        let steps = self.steps_max(text.len());
        match &self.metered {
            Some(metered) if budget.0.get().saturating_sub(steps) < METERED_STEPS => {
                metered.matches(text, budget)
            }
            _ => budget.charge(steps) && self.regex.is_match(text),
        }
    }

    /// Returns the groups of the first match; `None` if there is none, or the budget is spent.
    pub(crate) fn captures<'t>(
        &self,
        text: &'t [u8],
        budget: &MatchBudget,
    ) -> Option<Captures<'t>> {
        if !budget.charge(self.steps_max(text.len())) {
            return None;
        }
        self.regex.captures(text)
    }
}

impl fmt::Debug for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.regex.fmt(f)
    }
}

impl MeteredDfa {
    fn new(nfa: NFA) -> Option<MeteredDfa> {
        let settings = DFA::config()
            .cache_capacity(cache_bytes(&nfa))
            .skip_cache_capacity_check(true);
        let dfa = DFA::builder()
            .configure(settings)
            .build_from_nfa(nfa)
            .ok()?;
        let copy = dfa.clone();
        let new_cache: NewCache = Box::new(move || MeteredCache {
            cache: copy.create_cache(),
            state_bytes_max: 0,
        });
        Some(MeteredDfa {
            dfa,
            caches: Pool::new(new_cache),
        })
    }

    fn matches(&self, text: &[u8], budget: &MatchBudget) -> bool {
        if budget.is_spent() {
            return false;
        }
        self.search(text, budget).unwrap_or_else(|| {
            budget.charge(MATCH_STEPS_MAX);
            false
        })
    }

    /// Returns `None` if the search was given up.
    fn search(&self, text: &[u8], budget: &MatchBudget) -> Option<bool> {
        let dfa = &self.dfa;
        let mut guard = self.caches.get();
        let MeteredCache {
            cache,
            state_bytes_max,
        } = &mut *guard;
        let mut used = cache.memory_usage();
        let clears = cache.clear_count();
        let mut state = dfa.start_state(cache, &start::Config::new()).ok()?;
        let mut rest = text;
        while let [byte, after @ ..] = rest
            && !state.is_tagged()
        {
            let mut next = dfa.next_state_untagged(cache, state, *byte);
            if next.is_unknown() {
                next = dfa.next_state(cache, state, *byte).ok()?;
                let before = std::mem::replace(&mut used, cache.memory_usage());
                *state_bytes_max = used.saturating_sub(before).max(*state_bytes_max);
                let visited = dfa.get_nfa().states().len().min(*state_bytes_max);
                let is_exploding = cache.clear_count() > clears;
                let factor = if is_exploding { EXPLOSION_FACTOR } else { 1 };
                budget
                    .charge((TRANSITION_STEPS + visited) * factor)
                    .then_some(())?;
            }
            state = next;
            rest = after;
        }
        if !state.is_tagged() {
            state = dfa.next_eoi_state(cache, state).ok()?;
        }
        let is_paid = budget.charge_scan(text.len() - rest.len());
        is_paid.then_some(state.is_match())
    }
}

/// Returns the size of the cache that each worker has for a DFA. Ordinary expressions have about as
/// many states in it as in their NFA. With the default, requests could grow each to 2 MiB.
fn cache_bytes(nfa: &NFA) -> usize {
    (8 * 1024 + 320 * nfa.states().len()).min(2 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a string of `a` and `b` that does not repeat itself.
    fn noise(length: usize) -> Vec<u8> {
        let mut seed = 1_u32;
        let letters = (0..length).map(|_| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            b'a' + (seed >> 31) as u8
        });
        letters.collect()
    }

    #[test]
    fn metered_search_agrees_with_the_plain_one() {
        let patterns =
            r"^ $ ^$ a ^/a$ (?i)^/A(/|$)(.*) \.php$ \bb\b ^/[^/]+/b ^.{3}$ \xff \u00e9 (?m)^b";
        let strings = [
            "", "/a", "/a/", "/A/b", "/ab", "x.php", ".phps", "a\nb", "\u{e9}",
        ];
        for pattern in patterns.split(' ') {
            let expression = Expression::new(pattern).unwrap();
            let metered = expression.metered.as_ref().unwrap();
            for text in strings.map(str::as_bytes).into_iter().chain([&b"\xff"[..]]) {
                let found = metered.search(text, &MatchBudget::new());
                assert_eq!(found, Some(expression.regex.is_match(text)), "{pattern}");
            }
        }
    }

    #[test]
    fn expressions_with_exploding_states_spend_the_budget() {
        let expression = Expression::new("a[ab]{200}c").unwrap();
        let text = noise(8000);
        let budget = MatchBudget::new();
        let finished = (0..50).take_while(|_| {
            expression.matches(&text, &budget);
            !budget.is_spent()
        });
        assert!(finished.count() < 5);
        assert!(!expression.matches(&[&[b'a'; 201][..], b"c"].concat(), &budget));
    }

    #[test]
    fn long_text_passes_many_ordinary_expressions() {
        let text = [b"/api/v1/last/", &noise(16_000)[..]].concat();
        let budget = MatchBudget::new();
        for number in 0..200 {
            for pattern in [
                format!("(?i)^/api/v1/s{number}/([a-z0-9-]{{1,63}})/(.*)$"),
                format!(r"/x{number}/.*\.php$"),
            ] {
                assert!(!Expression::new(&pattern).unwrap().matches(&text, &budget));
            }
        }
        let last = Expression::new("/last/.*[ab]$").unwrap();
        assert!(last.matches(&text, &budget));
    }
}
