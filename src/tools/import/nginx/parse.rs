//! Reads nginx.conf with the files that it includes.

use std::iter::Peekable;
use std::path::Path;
use std::rc::Rc;
use std::str::Chars;

use crate::directive::{EnvironmentLookup, OldDirective, is_upper_case, refuse_template};
use crate::files::{self, ConfigDirectory};
use crate::keys::FORBIDDEN;
use crate::report::{DirectiveId, ImportReport, is_among};

/// Maximum number of blocks and includes inside each other.
const DEPTH_MAX: usize = 32;
/// Files that include each other several times multiply.
const BYTES_MAX: usize = 64 << 20;
const FILES_MAX: usize = 100_000;

/// Blocks that have data, which counts as a part of their directive.
const DATA_BLOCKS: &str = "map geo types split_clients charset_map match geoip2";

/// Files that come with nginx or certbot, and restrict nothing.
const STOCK_FILES: &str = "*mime.types *fastcgi_params *fastcgi.conf *uwsgi_params *scgi_params \
                           *options-ssl-nginx.conf";

/// Stands in the place of an include that cannot be read.
pub(super) const UNREAD_INCLUDE: &str = "(unread)";

pub(super) struct NginxParser<'a> {
    pub(super) directory: &'a ConfigDirectory,
    pub(super) environment: EnvironmentLookup<'a>,
    pub(super) report: &'a ImportReport,
    pub(super) bytes_read: usize,
    pub(super) files_read: usize,
}

struct NginxLexer<'t> {
    file: Rc<str>,
    letters: Peekable<Chars<'t>>,
    line: usize,
}

impl NginxParser<'_> {
    /// Returns the directives of a file. `owner` is the block of data that includes it, if any.
    pub(super) fn file(
        &mut self,
        name: &str,
        text: &str,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        self.bytes_read += text.len();
        self.files_read += 1;
        let mut lexer = NginxLexer {
            file: name.into(),
            letters: text.chars().peekable(),
            line: 1,
        };
        self.block(&mut lexer, None, depth, owner)
    }

    /// Reads directives up to the end of the file, or of the block that begins in line `opened`.
    fn block(
        &mut self,
        lexer: &mut NginxLexer<'_>,
        opened: Option<usize>,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        let mut directives = Vec::new();
        loop {
            let (line, words, end) = lexer.statement()?;
            let file = Rc::clone(&lexer.file);
            let mistake = |line: usize, what: &str| Err(format!("{file}:{line}: {what}"));
            match (words.is_empty(), end, opened) {
                (true, None, None) | (true, Some('}'), Some(_)) => return Ok(directives),
                (true, None, Some(line)) => return mistake(line, "this block has no closing }"),
                (true, Some(end), _) => return mistake(line, &format!("unexpected {end}")),
                (false, None | Some('}'), _) => return mistake(line, "this directive has no ;"),
                _ if depth >= DEPTH_MAX => {
                    return mistake(line, "too many blocks or includes inside each other");
                }
                _ if self.bytes_read > BYTES_MAX || self.files_read > FILES_MAX => {
                    return mistake(line, "the files are too many or too large together");
                }
                _ => {}
            }
            let mut directive = OldDirective {
                id: owner.unwrap_or_else(|| self.report.add(&file, line, &words)),
                words,
                block: Vec::new(),
                variables: Vec::new(),
            };
            for at in 0..directive.words.len() {
                directive.expand(at, is_upper_case, self.environment, self.report);
            }
            if end == Some('{') && directive.name().ends_with("_block") {
                lexer.skip_code(line)?;
            } else if end == Some('{') {
                let is_data = is_among(directive.name(), DATA_BLOCKS);
                let owner = owner.or(is_data.then_some(directive.id));
                directive.block = self.block(lexer, Some(line), depth + 1, owner)?;
            } else if directive.name() == "include" {
                directives.extend(self.include(directive, depth + 1, owner)?);
                continue;
            }
            directives.push(directive);
        }
    }

    fn include(
        &mut self,
        mut directive: OldDirective,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        let (id, pattern) = (directive.id, directive.word(1));
        if is_among(pattern, STOCK_FILES) || pattern.contains("/modules") {
            let text = "a file of media types, modules, or parameters for FastCGI or OpenSSL";
            self.report.not_needed(id, text);
            return Ok(Vec::new());
        }
        let path = self.directory.find(pattern);
        let paths = if files::has_wildcard(pattern) {
            files::matching(&path)
        } else {
            vec![path]
        };
        if paths.is_empty() {
            self.report.different(id, "no file matches on this machine");
        }
        let mut directives = Vec::new();
        let mut is_complete = true;
        for path in paths.iter().filter(|path| !path.is_dir()) {
            match files::read(path) {
                Ok(text) => directives.extend(self.file(&shown(path), &text, depth, owner)?),
                Err(error) => {
                    is_complete = false;
                    let text = format!(
                        "{}: {error}; it may have access rules, so the requests that it concerns \
                         get {FORBIDDEN}",
                        path.display()
                    );
                    self.report.missing(id, text);
                }
            }
        }
        self.report.carried(id);
        if !is_complete {
            directive.words = vec![UNREAD_INCLUDE.to_owned()];
            directives.push(directive);
        }
        Ok(directives)
    }
}

/// Returns a path without the working directory.
fn shown(path: &Path) -> String {
    let here = std::env::current_dir()
        .ok()
        .filter(|it| it.parent().is_some());
    let relative = here.and_then(|here| path.strip_prefix(here).ok());
    relative.unwrap_or(path).display().to_string()
}

impl NginxLexer<'_> {
    fn next(&mut self) -> Option<char> {
        let letter = self.letters.next();
        self.line += usize::from(letter == Some('\n'));
        letter
    }

    /// Returns the first line and the words of a directive, and the `;` or brace that ends it.
    fn statement(&mut self) -> Result<(usize, Vec<String>, Option<char>), String> {
        let mut words = Vec::new();
        let mut line = self.line;
        loop {
            if words.is_empty() {
                line = self.line;
            }
            let first = self.next();
            let pair: String = first.iter().chain(self.letters.peek()).collect();
            refuse_template(&self.file, self.line, &pair)?;
            match first {
                None | Some(';' | '{' | '}') => return Ok((line, words, first)),
                Some('#') => while self.next().is_some_and(|it| it != '\n') {},
                Some(quote @ ('"' | '\'')) => words.push(self.quoted(quote)?),
                Some(letter) if letter.is_whitespace() => {}
                Some(letter) => words.push(self.word(letter)),
            }
        }
    }

    fn word(&mut self, first: char) -> String {
        let mut word = String::new();
        let mut letter = first;
        loop {
            self.push(&mut word, letter);
            let ends = |it: &char| it.is_whitespace() || *it == ';' || *it == '{' && letter != '$';
            match self.letters.next_if(|it| !ends(it)) {
                Some(next) => letter = next,
                None => return word,
            }
        }
    }

    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let (mut word, line) = (String::new(), self.line);
        loop {
            match self.next() {
                None => {
                    return Err(format!(
                        "{}:{line}: this text has no closing {quote}",
                        self.file
                    ));
                }
                Some(letter) if letter == quote => return Ok(word),
                Some(letter) => self.push(&mut word, letter),
            }
        }
    }

    /// Appends a letter, or what it stands for together with the next one.
    fn push(&mut self, word: &mut String, letter: char) {
        if letter != '\\' {
            return word.push(letter);
        }
        match self.next() {
            Some('n') => word.push('\n'),
            Some('r') => word.push('\r'),
            Some('t') => word.push('\t'),
            Some(plain @ ('"' | '\'' | '\\')) => word.push(plain),
            other => word.extend([letter].into_iter().chain(other)),
        }
    }

    /// Skips a block of Lua.
    fn skip_code(&mut self, line: usize) -> Result<(), String> {
        let mut depth = 1_usize;
        while depth > 0 {
            match self.next() {
                None => {
                    return Err(format!(
                        "{}:{line}: this block has no closing }}",
                        self.file
                    ));
                }
                Some('{') => depth += 1,
                Some('}') => depth -= 1,
                Some(quote @ ('"' | '\'')) => drop(self.quoted(quote)?),
                Some('-') if self.letters.peek() == Some(&'-') => {
                    while self.next().is_some_and(|it| it != '\n') {}
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}
