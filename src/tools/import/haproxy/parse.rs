//! Reads haproxy.cfg into sections, with its environment variables and conditional blocks.

use std::collections::HashMap;
use std::rc::Rc;

use weir_nginx::reject_template;

use crate::directive::{EnvironmentLookup, OldDirective, is_upper_case};
use crate::report::ImportReport;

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
        let (words, have_variables) =
            words(text).map_err(|error| format!("{file}:{line}: {error}"))?;
        if words.is_empty() {
            return Ok(());
        }
        for word in &words {
            reject_template(word).map_err(|what| format!("{file}:{line}: {what}"))?;
        }
        let is_active = self
            .blocks
            .last()
            .is_none_or(|block| *block == ConditionalBlock::Active);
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
        self.expand(&mut directive, &have_variables);
        self.resolve_env_tests(&mut directive);
        if directive.words.iter().map(String::len).sum::<usize>() > LINE_BYTES_MAX {
            return Err(format!("{file}:{line}: this line is too long"));
        }
        if is_conditional {
            self.report.carried(directive.id);
            return self
                .conditional(&directive, is_active)
                .map_err(|error| format!("{file}:{line}: {error}"));
        }
        let name = directive.word(1);
        if directive.name() == "setenv"
            || directive.name() == "presetenv" && self.value(name).is_none()
        {
            self.variables
                .insert(name.to_owned(), directive.word(2).to_owned());
        }
        if is_section(directive.name()) {
            self.sections.push(directive);
        } else if let Some(section) = self.sections.last_mut() {
            section.block.push(directive);
        } else {
            return Err(format!(
                "{file}:{line}: this line is outside of any section"
            ));
        }
        Ok(())
    }

    /// Replaces the environment variables in a directive.
    fn expand(&self, directive: &mut OldDirective, have_variables: &[bool]) {
        // In a condition, a variable that is not set is empty.
        let fallback = directive.name().starts_with('.').then(String::new);
        let lookup: EnvironmentLookup<'_> = &|name| self.value(name).or_else(|| fallback.clone());
        let has_address = matches!(directive.name(), "bind" | "server" | "server-template");
        for (index, has_variable) in have_variables.iter().enumerate() {
            if *has_variable {
                directive.expand(index, is_variable_name, lookup, self.report);
            } else if has_address || directive.words[index].contains("${") {
                directive.expand(index, is_upper_case, lookup, self.report);
            }
        }
    }

    /// Replaces `env(NAME)` at the beginning of an ACL with a constant, if the variable is set.
    fn resolve_env_tests(&self, directive: &mut OldDirective) {
        let is_acl = directive.name() == "acl";
        for index in 1..directive.words.len() {
            if (is_acl && index == 2 || directive.word(index - 1) == "{")
                && let Some(call) = directive.word(index).strip_prefix("env(")
                && let Some((name, converters)) = call.split_once(')')
                && let Some(value) = self.value(name)
                && !value.contains(['(', ')', ','])
            {
                let text = "weir uses the values that the environment variables had during the \
                            import; import again when they change";
                self.report.different(directive.id, text);
                directive.words[index] = format!("str({value}){converters}");
            }
        }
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
        if directive.name() == ".endif" {
            return Ok(());
        }
        let after = match before {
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
        let mut any = false;
        for alternative in condition.split("||") {
            let mut all = true;
            for term in alternative.split("&&") {
                all &= self.term_holds(term)?;
            }
            any |= all;
        }
        Some(any)
    }

    fn term_holds(&self, term: &str) -> Option<bool> {
        let bare = term.trim_start_matches('!');
        let value = match bare.strip_suffix(')').and_then(|call| call.split_once('(')) {
            Some(("defined", name)) => self.value(name).is_some(),
            Some(("streq", both)) => both.split_once(',').map(|(one, other)| one == other)?,
            Some(("strneq", both)) => both.split_once(',').map(|(one, other)| one != other)?,
            Some(("version_atleast" | "feature" | "openssl_version_atleast", _)) => true,
            Some(("version_before" | "openssl_version_before", _)) => false,
            None if bare.is_empty() => false,
            _ => bare.parse::<i64>().ok()? != 0,
        };
        Some(value == (term.len() - bare.len()).is_multiple_of(2))
    }
}

/// Returns true if a keyword begins a section.
pub(crate) fn is_section(keyword: &str) -> bool {
    matches!(
        keyword,
        "global"
            | "defaults"
            | "frontend"
            | "backend"
            | "listen"
            | "userlist"
            | "resolvers"
            | "peers"
            | "mailers"
            | "cache"
            | "program"
            | "ring"
            | "http-errors"
            | "crt-store"
            | "log-forward"
            | "fcgi-app"
            | "acme"
            | "traces"
            | "log-profile"
    )
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Returns the words of a line, and for each whether it has a `$` in double quotes.
fn words(line: &str) -> Result<(Vec<String>, Vec<bool>), &'static str> {
    let mut words = Vec::new();
    let mut have_variables = Vec::new();
    let mut chars = line.chars().peekable();
    loop {
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        if chars.peek().is_none_or(|c| *c == '#') {
            return Ok((words, have_variables));
        }
        let mut word = String::new();
        let mut quote = None;
        let mut has_variable = false;
        while let Some(c) = chars.next_if(|c| quote.is_some() || !c.is_whitespace() && *c != '#') {
            match (c, quote) {
                ('"' | '\'', None) => quote = Some(c),
                ('"', Some('"')) | ('\'', Some('\'')) => quote = None,
                ('\\', None | Some('"')) => match chars.next() {
                    Some('n') => word.push('\n'),
                    Some('r') => word.push('\r'),
                    Some('t') => word.push('\t'),
                    Some('x') => {
                        let digits: String = chars.by_ref().take(2).collect();
                        match u8::from_str_radix(&digits, 16) {
                            Ok(byte) if byte.is_ascii() => word.push(byte.into()),
                            _ => word += &format!("\\x{digits}"),
                        }
                    }
                    Some(plain @ (' ' | '#' | '\\' | '"' | '\'')) => word.push(plain),
                    Some('$') if quote.is_some() => word.push('$'),
                    other => word.extend([c].into_iter().chain(other)),
                },
                _ => {
                    has_variable |= c == '$' && quote == Some('"');
                    word.push(c);
                }
            }
        }
        if quote.is_some() {
            return Err("a quote is not closed");
        }
        words.push(word);
        have_variables.push(has_variable);
    }
}
