//! Fast skipping of the parts of a document that are not on the pointer's path. They are read token
//! by token, as [`blocks`](super::blocks) finds them, with cursor and nesting in registers. The
//! fast path checks the same grammar as the scanner's byte-by-byte steps. It stops before any token
//! that needs those steps: an escape, a member that may be on the path, the end of a container on
//! the path, a token cut by the end of the piece, an error. The scanner continues from there, so
//! the result never depends on how much was skipped.

use super::blocks::Tokens;
use super::lexis::{ends_number, number_length};
use super::{DEPTH_MAX, State};

/// The nesting at the scanner's position.
#[derive(Clone, Copy)]
pub(super) struct Nest {
    /// The number of open containers.
    pub(super) depth: u32,
    /// The number of open containers on the path.
    pub(super) level: u32,
    /// For each open container whether it is an object; the innermost in the lowest bit.
    pub(super) objects: u128,
}

impl Nest {
    fn in_object(&self) -> bool {
        self.objects & 1 == 1
    }

    /// Returns whether members and elements here may be on the path.
    fn is_on_path(&self) -> bool {
        self.depth == self.level
    }

    fn open(&mut self, is_object: bool) {
        self.depth += 1;
        self.objects = self.objects << 1 | u128::from(is_object);
    }

    fn close(&mut self) {
        self.depth -= 1;
        self.objects >>= 1;
    }
}

/// The element expected next: the states of the scanner in which a token begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    After,
    Colon,
    Name,
    NameOrEnd,
    Value,
    ValueOrEnd,
}

impl Next {
    fn from_state(state: State) -> Option<Next> {
        Some(match state {
            State::After => Next::After,
            State::Colon => Next::Colon,
            State::Name => Next::Name,
            State::NameOrEnd => Next::NameOrEnd,
            State::Value => Next::Value,
            State::ValueOrEnd => Next::ValueOrEnd,
            _ => return None,
        })
    }

    fn state(self) -> State {
        match self {
            Next::After => State::After,
            Next::Colon => State::Colon,
            Next::Name => State::Name,
            Next::NameOrEnd => State::NameOrEnd,
            Next::Value => State::Value,
            Next::ValueOrEnd => State::ValueOrEnd,
        }
    }
}

/// Reads whole tokens of `text`, beginning in `state`, which must precede a token. `wanted` is the
/// next name on the path. Returns the number of bytes read and the state after them.
pub(super) fn skim(text: &[u8], state: State, nest: &mut Nest, wanted: &[u8]) -> (usize, State) {
    let Some(next) = Next::from_state(state) else {
        return (0, state);
    };
    let mut skim = Skim {
        text,
        tokens: Tokens::new(text),
        nest: *nest,
        wanted,
        next,
        at: 0,
        string: (0, next),
    };
    skim.run();
    *nest = skim.nest;
    // A string that is not complete counts as not read.
    let (at, next) = if skim.at == skim.tokens.end() && skim.tokens.is_torn() {
        skim.string
    } else {
        (skim.at, skim.next)
    };
    (at, next.state())
}

/// The state of the fast path, passed by value so that it stays in registers.
struct Skim<'s> {
    text: &'s [u8],
    tokens: Tokens<'s>,
    nest: Nest,
    wanted: &'s [u8],
    /// The element expected at the current token.
    next: Next,
    /// The position of the current token, or the end of the tokens.
    at: usize,
    /// The start of the last string, and the element expected there.
    string: (usize, Next),
}

impl Skim<'_> {
    /// Reads one member or element after the other, up to a token that needs the slow path.
    #[inline(always)]
    fn run(&mut self) -> Option<()> {
        loop {
            if let Next::Name | Next::NameOrEnd = self.next {
                self.name()?;
            }
            if let Next::Colon = self.next {
                if self.token()? != b':' {
                    return None;
                }
                self.next = Next::Value;
            }
            if let Next::Value | Next::ValueOrEnd = self.next {
                self.value()?;
            }
            while let Next::After = self.next {
                self.after()?;
            }
        }
    }

    /// Returns the first byte of the next token.
    #[inline(always)]
    fn token(&mut self) -> Option<u8> {
        let next = self.tokens.next();
        self.at = next.unwrap_or(self.tokens.end());
        next.map(|at| self.text[at])
    }

    /// Reads a name, or the end of an empty object.
    #[inline(always)]
    fn name(&mut self) -> Option<()> {
        let byte = self.token()?;
        if byte == b'"' {
            if self.nest.is_on_path() && is_name(self.text, self.at, self.wanted) {
                return None;
            }
            self.string = (self.at, self.next);
            self.next = Next::Colon;
            return Some(());
        }
        if byte == b'}' && self.next == Next::NameOrEnd {
            return self.close();
        }
        None
    }

    #[inline(always)]
    fn value(&mut self) -> Option<()> {
        let byte = self.token()?;
        if self.nest.is_on_path() && !self.nest.in_object() {
            // Elements of an array on the path must be counted.
            return None;
        }
        let length = match byte {
            b'"' => {
                self.string = (self.at, self.next);
                self.next = Next::After;
                return Some(());
            }
            b'{' | b'[' if self.nest.depth == DEPTH_MAX => return None,
            b'{' => {
                self.nest.open(true);
                self.next = Next::NameOrEnd;
                return Some(());
            }
            b'[' => {
                self.nest.open(false);
                self.next = Next::ValueOrEnd;
                return Some(());
            }
            b']' if self.next == Next::ValueOrEnd => return self.close(),
            b't' => word_length(self.text, self.at, b"true")?,
            b'f' => word_length(self.text, self.at, b"false")?,
            b'n' => word_length(self.text, self.at, b"null")?,
            b'-' | b'0'..=b'9' => number_length(&self.text[self.at..])?,
            _ => return None,
        };
        // Only the next byte shows that a number has ended.
        if !ends_number(*self.text.get(self.at + length)?) {
            return None;
        }
        self.next = Next::After;
        Some(())
    }

    /// Reads a comma, or the end of a container that is not on the path.
    #[inline(always)]
    fn after(&mut self) -> Option<()> {
        let in_object = self.nest.in_object();
        match (self.token()?, in_object) {
            (b',', _) => {}
            (b'}', true) | (b']', false) => return self.close(),
            _ => return None,
        }
        self.next = if in_object { Next::Name } else { Next::Value };
        Some(())
    }

    #[inline(always)]
    fn close(&mut self) -> Option<()> {
        if self.nest.is_on_path() {
            return None;
        }
        self.nest.close();
        self.next = Next::After;
        Some(())
    }
}

/// Returns whether the string at `at` is this name, as far as the text goes.
#[inline(never)]
fn is_name(text: &[u8], at: usize, name: &[u8]) -> bool {
    let after = text[at + 1..].strip_prefix(name);
    after.is_some_and(|after| after.first().is_none_or(|byte| *byte == b'"'))
}

/// Returns the length of `word` if `text` has it at position `at`.
#[inline(always)]
fn word_length(text: &[u8], at: usize, word: &[u8]) -> Option<usize> {
    text[at..].starts_with(word).then_some(word.len())
}
