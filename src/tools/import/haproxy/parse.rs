//! Reads haproxy.cfg into sections, with its environment variables and conditional blocks.

use std::collections::HashMap;
use std::rc::Rc;

use crate::directive::{EnvironmentLookup, OldDirective, is_upper_case, refuse_template};
use crate::report::{ImportReport, is_among};

pub(crate) const SECTIONS: &str = "global defaults frontend backend listen userlist resolvers \
    peers mailers cache program ring http-errors crt-store log-forward fcgi-app acme traces \
                        log-profile";

/// Limits what `setenv` can make of variables that contain each other.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The state of a block between `.if` and `.endif`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConditionalBlock {
    Active,
    /// No branch has been taken yet.
    Pending,
    Over,
}

pub(super) struct HaproxyParser<'a> {
    environment: EnvironmentLookup<'a>,
    report: &'a ImportReport,
    /// The variables that the file sets.
    variables: HashMap<String, String>,
    blocks: Vec<ConditionalBlock>,
    pub(super) sections: Vec<OldDirective>,
}

impl<'a> HaproxyParser<'a> {
    pub(super) fn new(environment: EnvironmentLookup<'a>, report: &'a ImportReport) -> Self {
        HaproxyParser {
            environment,
            report,
            variables: HashMap::new(),
            blocks: Vec::new(),
            sections: Vec::new(),
        }
    }

    /// Adds the sections of a file.
    pub(super) fn file(&mut self, name: &str, text: &str) -> Result<(), String> {
        let file: Rc<str> = name.into();
        for (line, text) in (1..).zip(text.lines()) {
            self.line(&file, line, text)?;
        }
        if self.blocks.is_empty() {
            Ok(())
        } else {
            Err(format!(
                "{file}:{}: .endif is missing",
                text.lines().count()
            ))
        }
    }

    fn line(&mut self, file: &Rc<str>, line: usize, text: &str) -> Result<(), String> {
        let mistake = |what: &str| format!("{file}:{line}: {what}");
        let (words, quoted) = words(text).map_err(mistake)?;
        if words.is_empty() {
            return Ok(());
        }
        for word in &words {
            refuse_template(file, line, word)?;
        }
        let is_active = self
            .blocks
            .last()
            .is_none_or(|it| *it == ConditionalBlock::Active);
        let mut directive = OldDirective {
            id: self.report.add(file, line, &words),
            words,
            block: Vec::new(),
            variables: Vec::new(),
        };
        let is_conditional = directive.name().starts_with('.');
        if !is_active && !is_conditional {
            self.report
                .not_needed(directive.id, "the condition of its .if does not hold");
            return Ok(());
        }
        let has_address = is_among(directive.name(), "bind server server-template");
        for (at, is_quoted) in quoted.into_iter().enumerate() {
            let lookup = |name: &str| {
                let value = self
                    .variables
                    .get(name)
                    .cloned()
                    .or_else(|| (self.environment)(name));
                value.or_else(|| is_conditional.then(String::new))
            };
            if is_quoted {
                let is_name =
                    |name: &str| name.starts_with(|it: char| it.is_alphabetic() || it == '_');
                directive.expand(at, is_name, &lookup, self.report);
            } else if has_address || directive.words[at].contains("${") {
                directive.expand(at, is_upper_case, &lookup, self.report);
            }
        }
        if directive.words.iter().map(String::len).sum::<usize>() > LINE_BYTES_MAX {
            return Err(mistake("this line is too long"));
        }
        if is_conditional {
            self.report.carried(directive.id);
            return self.conditional(&directive, is_active).map_err(mistake);
        }
        let name = directive.word(1);
        if directive.name() == "setenv"
            || directive.name() == "presetenv" && self.value(name).is_none()
        {
            self.variables
                .insert(name.to_owned(), directive.word(2).to_owned());
        }
        match self.sections.last_mut() {
            _ if is_among(directive.name(), SECTIONS) => self.sections.push(directive),
            Some(section) => section.block.push(directive),
            None => return Err(mistake("this line is in no section of HAProxy")),
        }
        Ok(())
    }

    fn value(&self, name: &str) -> Option<String> {
        self.variables
            .get(name)
            .cloned()
            .or_else(|| (self.environment)(name))
    }

    fn conditional(
        &mut self,
        directive: &OldDirective,
        is_active: bool,
    ) -> Result<(), &'static str> {
        let before = match directive.name() {
            ".if" if is_active => ConditionalBlock::Pending,
            ".if" => ConditionalBlock::Over,
            ".elif" | ".else" | ".endif" => self.blocks.pop().ok_or("there is no .if before")?,
            _ => return Ok(()),
        };
        let after = match before {
            _ if directive.name() == ".endif" => return Ok(()),
            ConditionalBlock::Pending if directive.name() == ".else" => ConditionalBlock::Active,
            ConditionalBlock::Pending => match self.holds(&directive.rest(1).concat()) {
                Some(true) => ConditionalBlock::Active,
                Some(false) => ConditionalBlock::Pending,
                None => return Err("weir cannot evaluate this; fix: keep only the branch in use"),
            },
            ConditionalBlock::Active | ConditionalBlock::Over => ConditionalBlock::Over,
        };
        self.blocks.push(after);
        Ok(())
    }

    /// Evaluates a condition as the newest HAProxy with all features would.
    fn holds(&self, condition: &str) -> Option<bool> {
        let term = |term: &str| {
            let bare = term.trim_start_matches('!');
            let value = match bare.strip_suffix(')').and_then(|it| it.split_once('(')) {
                Some(("defined", name)) => self.value(name).is_some(),
                Some(("streq", both)) => both.split_once(',').map(|(one, other)| one == other)?,
                Some(("strneq", both)) => both.split_once(',').map(|(one, other)| one != other)?,
                Some(("version_atleast" | "feature" | "openssl_version_atleast", _)) => true,
                Some(("version_before" | "openssl_version_before", _)) => false,
                None if bare.is_empty() => false,
                _ => bare.parse::<i64>().ok()? != 0,
            };
            Some(value == (term.len() - bare.len()).is_multiple_of(2))
        };
        let mut alternatives = condition.split("||");
        alternatives.try_fold(false, |any, terms| {
            Some(
                any | terms
                    .split("&&")
                    .try_fold(true, |all, it| Some(all & term(it)?))?,
            )
        })
    }
}

/// Returns the words of a line, and for each whether it has a part in double quotes.
fn words(line: &str) -> Result<(Vec<String>, Vec<bool>), &'static str> {
    let (mut words, mut quoted) = (Vec::new(), Vec::new());
    let mut letters = line.chars().peekable();
    loop {
        while letters.next_if(|it| it.is_whitespace()).is_some() {}
        if letters.peek().is_none_or(|it| *it == '#') {
            return Ok((words, quoted));
        }
        let (mut word, mut quote, mut is_quoted) = (String::new(), None, false);
        while let Some(letter) =
            letters.next_if(|it| quote.is_some() || !it.is_whitespace() && *it != '#')
        {
            match (letter, quote) {
                ('"' | '\'', None) => quote = Some(letter),
                _ if quote == Some(letter) => quote = None,
                ('\\', None | Some('"')) => match letters.next() {
                    Some('n') => word.push('\n'),
                    Some('r') => word.push('\r'),
                    Some('t') => word.push('\t'),
                    Some(plain @ (' ' | '#' | '\\' | '"' | '\'')) => word.push(plain),
                    Some('$') if quote.is_some() => word.push('$'),
                    other => word.extend([letter].into_iter().chain(other)),
                },
                _ => {
                    is_quoted |= letter == '$' && quote == Some('"');
                    word.push(letter);
                }
            }
        }
        if quote.is_some() {
            return Err("a quote is not closed");
        }
        words.push(word);
        quoted.push(is_quoted);
    }
}
