//! Reads nginx.conf and the files that it includes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use weir_nginx::{NginxLexer, NginxSyntaxError, WordPiece, pieces};

use crate::directive::{EnvironmentLookup, OldDirective, is_upper_case};
use crate::files::{self, ConfigDirectory};
use crate::keys::FORBIDDEN;
use crate::report::{DirectiveId, ImportReport};

/// Maximum nesting of blocks and includes.
const DEPTH_MAX: usize = 32;
/// Limits on all files together, since includes can multiply.
const BYTES_MAX: usize = 64 << 20;
const FILES_MAX: usize = 100_000;

/// Blocks of data, whose lines count as a part of their directive.
const DATA_BLOCKS: [&str; 7] = [
    "map",
    "geo",
    "types",
    "split_clients",
    "charset_map",
    "match",
    "geoip2",
];

/// Files that come with nginx and have no access rules, so that the import can do without them.
const PARAMETER_FILES: [&str; 4] = [
    "fastcgi_params",
    "fastcgi.conf",
    "uwsgi_params",
    "scgi_params",
];

/// The name of the directive that replaces an include which cannot be read.
pub(super) const UNREAD_INCLUDE: &str = "(unread)";
/// The name of the only directive in a block of Lua. Its argument is the code.
pub(super) const SCRIPT: &str = "(script)";

struct NginxParser<'a> {
    directory: &'a ConfigDirectory,
    environment: EnvironmentLookup<'a>,
    report: &'a ImportReport,
    /// Variables of the configuration whose names look like those of the environment.
    own_variables: HashSet<String>,
    bytes_read: usize,
    files_read: usize,
}

/// Returns the directives of a file, with those of its includes in their places.
///
/// # Errors
/// Returns a syntax error with its line.
pub(super) fn parse(
    path: &Path,
    text: &str,
    directory: &ConfigDirectory,
    environment: EnvironmentLookup<'_>,
    report: &ImportReport,
) -> Result<Vec<OldDirective>, String> {
    let mut parser = NginxParser {
        directory,
        environment,
        report,
        own_variables: HashSet::new(),
        bytes_read: 0,
        files_read: 0,
    };
    parser.file(&path.display().to_string(), text, 0, None)
}

impl NginxParser<'_> {
    /// `owner` is the block of data that includes the file, if any.
    fn file(
        &mut self,
        name: &str,
        text: &str,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        self.bytes_read += text.len();
        self.files_read += 1;
        self.block(&name.into(), &mut NginxLexer::new(text), None, depth, owner)
    }

    /// Reads directives up to the end of the file, or of the block that begins in line `opened`.
    fn block(
        &mut self,
        file: &Rc<str>,
        lexer: &mut NginxLexer<'_>,
        opened: Option<usize>,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        let mut directives = Vec::new();
        let locate = |error: NginxSyntaxError| format!("{file}:{}: {}", error.line, error.what);
        while let Some(statement) = lexer.statement(opened).map_err(locate)? {
            let line = statement.line;
            if depth >= DEPTH_MAX {
                return Err(format!(
                    "{file}:{line}: too many blocks or includes inside each other"
                ));
            }
            if self.bytes_read > BYTES_MAX || self.files_read > FILES_MAX {
                return Err(format!(
                    "{file}:{line}: the files are too many or too large together"
                ));
            }
            let id = owner.unwrap_or_else(|| self.report.add(file, line, &statement.words));
            let mut directive = plain_directive(id, statement.words);
            self.expand(&mut directive);
            if statement.opens_block && directive.name().ends_with("_block") {
                let words = vec![SCRIPT.to_owned(), lexer.script(line).map_err(locate)?];
                directive.block.push(plain_directive(id, words));
            } else if statement.opens_block {
                let is_data = DATA_BLOCKS.contains(&directive.name());
                let owner = owner.or(is_data.then_some(id));
                directive.block = self.block(file, lexer, Some(line), depth + 1, owner)?;
            } else if directive.name() == "include" {
                directives.extend(self.include(&directive, depth, owner)?);
                continue;
            }
            directives.push(directive);
        }
        Ok(directives)
    }

    /// Replaces environment variables, as `envsubst` does in the templates of container images.
    fn expand(&mut self, directive: &mut OldDirective) {
        let defined = match directive.name() {
            "set" | "auth_request_set" => directive.word(1),
            "map" | "geo" => directive.word(directive.words.len() - 1),
            _ => "",
        };
        if let Some(name) = defined.strip_prefix('$').filter(|name| is_upper_case(name)) {
            self.own_variables.insert(name.to_owned());
        }
        for index in 0..directive.words.len() {
            let parts = pieces(directive.word(index))
                .into_iter()
                .map(|piece| match piece {
                    WordPiece::Variable(name, written) if self.own_variables.contains(name) => {
                        written.to_ascii_lowercase()
                    }
                    WordPiece::Variable(_, text) | WordPiece::Text(text) => text.to_owned(),
                });
            directive.words[index] = parts.collect();
            directive.expand(index, is_upper_case, self.environment, self.report);
        }
    }

    fn include(
        &mut self,
        include: &OldDirective,
        depth: usize,
        owner: Option<DirectiveId>,
    ) -> Result<Vec<OldDirective>, String> {
        let id = include.id;
        let pattern = include.word(1);
        let name = pattern.rsplit('/').next().unwrap_or(pattern);
        let path = self.locate(pattern);
        // These stay includes, for the nginx behind weir.
        if name == "mime.types" || PARAMETER_FILES.contains(&name) && !path.exists() {
            let kept = if path.exists() {
                path
            } else {
                Path::new("/etc/nginx").join(pattern)
            };
            return Ok(vec![directive_with_path(id, "include", &kept)]);
        }
        if depth == 0 && pattern.contains("modules") && !pattern.contains("conf.d") {
            return Ok(vec![directive_with_path(id, "include", &path)]);
        }
        if name == "options-ssl-nginx.conf" && !path.exists() {
            self.report
                .not_needed(id, "has certbot's settings for OpenSSL");
            return Ok(Vec::new());
        }
        let paths = if files::has_wildcard(pattern) {
            files::matching(&path)
        } else {
            vec![path]
        };
        if paths.is_empty() {
            self.report.different(id, "no file matches on this machine");
        }
        let mut directives = Vec::new();
        for path in paths.iter().filter(|path| !path.is_dir()) {
            match files::read(path) {
                Ok(text) => directives.extend(self.file(&shown(path), &text, depth + 1, owner)?),
                Err(error) => {
                    let text = format!(
                        "{}: {error}; it may have access rules, so a placeholder responds with \
                         {FORBIDDEN} to the requests that it concerns",
                        path.display()
                    );
                    self.report.missing(id, text);
                    directives.push(directive_with_path(id, UNREAD_INCLUDE, path));
                }
            }
        }
        self.report.carried(id);
        Ok(directives)
    }

    /// Returns the path of an include. It is relative to the main file, which is elsewhere if only
    /// the file of a site is imported.
    fn locate(&self, pattern: &str) -> PathBuf {
        let beside = self.directory.find(pattern);
        if beside.exists() || files::has_wildcard(pattern) {
            return beside;
        }
        let own = self.directory.find(".");
        let is_subdirectory = ["sites-available", "sites-enabled", "conf.d"]
            .iter()
            .any(|name| own.ends_with(name));
        let parent = if is_subdirectory { own.parent() } else { None };
        let homes = parent.into_iter().chain([Path::new("/etc/nginx")]);
        let mut paths = homes.map(|home| home.join(pattern));
        paths.find(|path| path.exists()).unwrap_or(beside)
    }
}

fn plain_directive(id: DirectiveId, words: Vec<String>) -> OldDirective {
    OldDirective {
        id,
        words,
        block: Vec::new(),
        variables: Vec::new(),
    }
}

fn directive_with_path(id: DirectiveId, name: &str, path: &Path) -> OldDirective {
    plain_directive(id, vec![name.to_owned(), path.display().to_string()])
}

/// Returns a path without the working directory.
fn shown(path: &Path) -> String {
    let here = std::env::current_dir().ok();
    let relative = here
        .filter(|here| here.parent().is_some())
        .and_then(|here| path.strip_prefix(here).ok());
    relative.unwrap_or(path).display().to_string()
}
