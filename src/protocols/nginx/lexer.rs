//! Splits a text into statements.

use std::iter::Peekable;
use std::str::Chars;

pub struct NginxLexer<'t> {
    chars: Peekable<Chars<'t>>,
    line: usize,
}

/// A directive, without the content of its block.
pub struct NginxStatement {
    pub line: usize,
    /// The name and the arguments, without quotes; never empty.
    pub words: Vec<String>,
    pub opens_block: bool,
}

#[derive(Debug)]
pub struct NginxSyntaxError {
    pub line: usize,
    pub what: String,
}

impl<'t> NginxLexer<'t> {
    pub fn new(text: &'t str) -> Self {
        NginxLexer {
            chars: text.chars().peekable(),
            line: 1,
        }
    }

    /// Returns the next statement of the text, or of the block that begins in the line `opened`.
    ///
    /// # Errors
    /// If a directive, a string or the block does not end, or the text is a template.
    pub fn statement(
        &mut self,
        opened: Option<usize>,
    ) -> Result<Option<NginxStatement>, NginxSyntaxError> {
        let mut words = Vec::new();
        let mut line = self.line;
        let end = loop {
            if words.is_empty() {
                line = self.line;
            }
            let first = self.next();
            let pair: String = first.iter().chain(self.chars.peek()).collect();
            reject_template(&pair).or_else(|what| error(self.line, what))?;
            match first {
                None | Some(';' | '{' | '}') => break first,
                Some('#') => while self.next().is_some_and(|c| c != '\n') {},
                Some(quote @ ('"' | '\'')) => words.push(self.quoted(quote)?),
                Some(c) if c.is_ascii_whitespace() => {}
                Some(c) => words.push(self.word(c)),
            }
        };
        match (words.is_empty(), end, opened) {
            (true, None, None) | (true, Some('}'), Some(_)) => Ok(None),
            (true, None, Some(line)) => error(line, "this block has no closing }"),
            (true, Some(end), _) => error(line, &format!("unexpected {end}")),
            (false, None | Some('}'), _) => error(line, "this directive has no ;"),
            (false, Some(end), _) => Ok(Some(NginxStatement {
                line,
                words,
                opens_block: end == '{',
            })),
        }
    }

    fn next(&mut self) -> Option<char> {
        let next = self.chars.next();
        self.line += usize::from(next == Some('\n'));
        next
    }

    fn word(&mut self, first: char) -> String {
        let mut word = String::new();
        let mut current = Some(first);
        while let Some(c) = current {
            self.push(&mut word, c);
            current = self.chars.next_if(|next| {
                !next.is_ascii_whitespace() && *next != ';' && (*next != '{' || c == '$')
            });
        }
        word
    }

    fn quoted(&mut self, quote: char) -> Result<String, NginxSyntaxError> {
        let line = self.line;
        let mut word = String::new();
        loop {
            match self.next() {
                None => return error(line, &format!("this string has no closing {quote}")),
                Some(c) if c == quote => return Ok(word),
                Some(c) => self.push(&mut word, c),
            }
        }
    }

    /// Appends a character, or the meaning of the escape that it begins.
    fn push(&mut self, word: &mut String, c: char) {
        if c != '\\' {
            return word.push(c);
        }
        match self.next() {
            Some('n') => word.push('\n'),
            Some('r') => word.push('\r'),
            Some('t') => word.push('\t'),
            Some(plain @ ('"' | '\'' | '\\')) => word.push(plain),
            other => word.extend([c].into_iter().chain(other)),
        }
    }

    /// Returns a block of Lua without its braces.
    ///
    /// # Errors
    /// If the block that begins in `line` does not end.
    pub fn script(&mut self, line: usize) -> Result<String, NginxSyntaxError> {
        let mut code = String::new();
        let mut depth = 1_usize;
        // The character that ends the current string or comment.
        let mut closing = None;
        while let Some(c) = self.next() {
            match (c, closing) {
                ('\\', Some('"' | '\'')) => {
                    code.push(c);
                    code.extend(self.next());
                    continue;
                }
                (_, Some(end)) => closing = (c != end).then_some(end),
                ('"' | '\'', None) => closing = Some(c),
                ('-', None) if self.chars.peek() == Some(&'-') => closing = Some('\n'),
                ('{', None) => depth += 1,
                ('}', None) if depth == 1 => return Ok(code),
                ('}', None) => depth -= 1,
                (_, None) => {}
            }
            code.push(c);
        }
        error(line, "this block has no closing }")
    }
}

/// Returns the arguments of an `if` without their parentheses.
pub fn condition_words(arguments: &[String]) -> Vec<&str> {
    let mut words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let Some(last) = words.pop() {
        words.extend(last.strip_suffix(')').filter(|word| !word.is_empty()));
    }
    if let Some(first) = words.first_mut() {
        *first = first.strip_prefix('(').unwrap_or(first);
    }
    words.strip_prefix(&[""]).unwrap_or(&words).to_vec()
}

/// Checks a word of a file that may not have been rendered.
///
/// # Errors
/// If the word belongs to a template language.
pub fn reject_template(word: &str) -> Result<(), &'static str> {
    match word.get(..2) {
        Some("{{" | "{%" | "<%") => Err("this is a template; fix: render it first"),
        _ => Ok(()),
    }
}

fn error<T>(line: usize, what: &str) -> Result<T, NginxSyntaxError> {
    Err(NginxSyntaxError {
        line,
        what: what.to_owned(),
    })
}
