//! Facts about a source file for the lints: code without comments and strings, imports, declared
//! names, function lengths. Not a parser: it relies on rustfmt having run.

/// One source file.
#[derive(Clone)]
pub(crate) struct Source {
    /// Path relative to the package, with `/`.
    pub(crate) path: String,
    pub(crate) text: String,
    /// The text with comments, strings and characters blanked; line numbers are unchanged.
    pub(crate) code: String,
}

impl Source {
    pub(crate) fn new(path: String, text: String) -> Source {
        let code = blank(&text);
        Source { path, text, code }
    }

    /// Returns the folder of `src` that contains it; empty outside `src`.
    pub(crate) fn folder(&self) -> &str {
        let inside = self.path.strip_prefix("src/").unwrap_or("");
        let first = inside.split('/').next().unwrap_or("");
        first.strip_suffix(".rs").unwrap_or(first)
    }

    /// Returns the crate that it belongs to; empty outside `src`.
    pub(crate) fn module(&self) -> &str {
        match self.folder() {
            folder @ ("" | "main" | "node" | "config") => folder,
            _ => self.path.split('/').nth(2).unwrap_or(""),
        }
    }

    /// Whether the file holds only unit tests.
    pub(crate) fn is_tests(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/")
    }

    /// Code lines before the unit tests at the end of the file.
    pub(crate) fn body(&self) -> impl Iterator<Item = (usize, &str)> {
        let tests = self.code.find("#[cfg(test)]\nmod tests {");
        let end = tests.unwrap_or(self.code.len());
        let lines = self.code[..end].lines().enumerate();
        lines.filter(|(_, line)| !line.trim().is_empty())
    }

    /// Returns the string literals before the unit tests, each with its line number.
    pub(crate) fn strings(&self) -> Vec<(usize, &str)> {
        let tests = self.text.find("#[cfg(test)]\nmod tests {");
        let mut rest = &self.text[..tests.unwrap_or(self.text.len())];
        let mut found = Vec::new();
        let mut line = 1;
        let mut before = None;
        while let Some(c) = rest.chars().next() {
            let (length, is_code) = token(rest, c, before);
            let (piece, after) = rest.split_at(length);
            if !is_code && !piece.starts_with(['/', '\'']) {
                found.push((line, piece));
            }
            line += piece.matches('\n').count();
            before = piece.chars().next_back();
            rest = after;
        }
        found
    }

    pub(crate) fn place(&self, at: usize) -> String {
        let line = 1 + self.code[..at].matches('\n').count();
        format!("{}:{line}", self.path)
    }
}

/// Returns the crates that a file imports, with their position in its code.
pub(crate) fn imports(source: &Source) -> Vec<(usize, String)> {
    let code = &source.code;
    code.match_indices("weir_")
        .map(|(at, prefix)| (at, identifier(&code[at + prefix.len()..])))
        .collect()
}

/// Returns the names that a file imports from the module `root`, such as `crate::`, with their
/// positions. The file is `nesting` levels below that module.
pub(crate) fn root_imports(source: &Source, root: &str, nesting: usize) -> Vec<(usize, String)> {
    let tests = source.code.find("#[cfg(test)]\nmod tests {");
    let code = &source.code[..tests.unwrap_or(source.code.len())];
    let upwards = "super::".repeat(nesting);
    let mut found = Vec::new();
    for (at, prefix) in code.match_indices(root).chain(code.match_indices(&upwards)) {
        let rest = &code[at + prefix.len()..];
        let paths = match rest.strip_prefix('{') {
            Some(list) => list.split(';').next().unwrap_or(list).split(',').collect(),
            None => vec![rest],
        };
        found.extend(paths.iter().map(|path| (at, identifier(path.trim_start()))));
    }
    found
}

/// Returns the types of other modules that a file names, with their modules.
pub(crate) fn foreign_types(source: &Source) -> Vec<(String, String)> {
    let is_path = |c: char| c.is_alphanumeric() || c.is_whitespace() || "_:{},".contains(c);
    let mut found = Vec::new();
    for (at, module) in imports(source) {
        let path = source.code[at..].split(|c| !is_path(c)).next();
        let words = path
            .unwrap_or_default()
            .split(|c: char| !c.is_alphanumeric());
        let types = words.filter(|word| word.starts_with(char::is_uppercase));
        found.extend(types.map(|word| (module.clone(), word.to_owned())));
    }
    found.retain(|(module, _)| module != source.module());
    found
}

/// Returns the name of the public type that a line declares.
pub(crate) fn public_type(line: &str) -> Option<String> {
    declared_type(line.trim_start().strip_prefix("pub ")?)
}

/// Returns the name of the type that a line declares, unless it is one in the implementation of a
/// trait.
pub(crate) fn declared_type(line: &str) -> Option<String> {
    let visible = line.trim_start().strip_prefix("pub");
    let words = match visible.map(|rest| rest.strip_prefix('(').unwrap_or(rest)) {
        Some(rest) => rest.split_once(") ").map_or(rest, |(_, rest)| rest),
        None if line.starts_with("    type ") => return None,
        None => line,
    };
    let (kind, rest) = words.trim_start().split_once(' ')?;
    ["enum", "struct", "trait", "type"]
        .contains(&kind)
        .then(|| identifier(rest))
}

/// Reports whether a line declares a parameter that is taken apart at once: `(a, b): (A, B)`.
pub(crate) fn has_tuple_parameter(line: &str) -> bool {
    let line = line.trim_start();
    let parameters = line
        .split_once("fn ")
        .and_then(|(_, it)| it.split_once('('));
    let parameters = parameters.map_or(line, |(_, parameters)| parameters);
    parameters.rsplit("): (").skip(1).any(|before| {
        let is_name = |c: char| c.is_alphanumeric() || "_, ".contains(c);
        before.rsplit_once('(').is_some_and(|(outside, names)| {
            let is_parameter = !outside.ends_with("let ") && !outside.ends_with('|');
            is_parameter && names.contains(", ") && names.chars().all(is_name)
        })
    })
}

fn identifier(text: &str) -> String {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_');
    text[..end.unwrap_or(text.len())].to_owned()
}

/// Returns every function with a body as `file::name`, with its number of code lines. rustfmt puts
/// the closing brace at the indentation of the first line.
pub(crate) fn functions(source: &Source) -> Vec<(String, usize)> {
    let lines: Vec<&str> = source.code.lines().collect();
    let mut found = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let words = line.trim_start();
        let Some(at) = words.find("fn ").filter(|at| is_qualifiers(&words[..*at])) else {
            continue;
        };
        let rest = &lines[start..];
        let opens = rest.iter().position(|line| line.ends_with('{'));
        let ends = rest.iter().position(|line| line.ends_with([';', '}']));
        if opens.is_none() || ends.is_some_and(|ends| Some(ends) < opens) {
            continue;
        }
        let closing = format!("{}}}", &line[..line.len() - words.len()]);
        let close = rest.iter().position(|line| *line == closing);
        let close = close.expect("a function ends at its own indentation");
        let body = rest[..=close].iter().filter(|line| !line.trim().is_empty());
        let name = identifier(&words[at + 3..]);
        found.push((format!("{}::{name}", source.path), body.count()));
    }
    found
}

/// Returns the type in a line such as `impl Type {`; `None` for the implementation of a trait.
pub(crate) fn implemented(line: &str) -> Option<String> {
    let rest = line.strip_prefix("impl")?;
    let is_trait = line.contains(" for ") || !line.ends_with('{');
    let rest = match rest.strip_prefix('<') {
        Some(parameters) => parameters.split_once("> ")?.1,
        None => rest.strip_prefix(' ')?,
    };
    (!is_trait).then(|| identifier(rest))
}

fn is_qualifiers(text: &str) -> bool {
    let known = ["async", "const", "extern", "pub", "unsafe"];
    let mut words = text.split_whitespace();
    words.all(|word| known.contains(&word) || word.starts_with("pub(") || word.ends_with(')'))
}

pub(crate) fn has_word(line: &str, word: &str) -> bool {
    let in_name = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    line.match_indices(word).any(|(at, _)| {
        let after = line[at + word.len()..].chars().next();
        !in_name(line[..at].chars().next_back()) && !in_name(after)
    })
}

/// Returns the names a file declares.
pub(crate) fn declared(code: &str) -> Vec<String> {
    let keywords = [
        "fn", "struct", "enum", "trait", "mod", "const", "static", "type",
    ];
    let mut names = Vec::new();
    for line in code.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        for pair in words.windows(2) {
            if keywords.contains(&pair[0]) {
                names.push(identifier(pair[1]));
            }
        }
    }
    names
}

/// Splits `AccessLogSender` and `access_log_sender` into access, log, sender.
pub(crate) fn parts(name: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    for c in name.chars() {
        if c == '_' || c.is_uppercase() {
            parts.push(String::new());
        }
        let last = parts.last_mut().expect("never empty");
        last.extend(c.to_lowercase().filter(|c| *c != '_'));
    }
    parts
}

/// Returns the name in `mod name;`.
pub(crate) fn module_line(line: &str) -> Option<&str> {
    let (before, name) = line.strip_suffix(';')?.rsplit_once("mod ")?;
    let before = before.trim();
    (before.is_empty() || before.starts_with("pub")).then_some(name)
}

/// Blanks comments, strings and characters, so that only code is left. Line numbers are unchanged.
fn blank(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let (length, kept) = token(rest, c, out.chars().next_back());
        let (piece, after) = rest.split_at(length);
        if kept {
            out.push_str(piece);
        } else {
            out.extend(piece.chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
        }
        rest = after;
    }
    let lines: Vec<&str> = out.split('\n').map(str::trim_end).collect();
    lines.join("\n")
}

/// Returns the length of the token that starts with `c`, and whether it is code.
fn token(text: &str, c: char, before: Option<char>) -> (usize, bool) {
    let in_name = before.is_some_and(|c| c.is_alphanumeric() || c == '_');
    if text.starts_with("//") {
        return (text.find('\n').unwrap_or(text.len()), false);
    }
    if text.starts_with("/*") {
        return (text.find("*/").map_or(text.len(), |end| end + 2), false);
    }
    let raw = if in_name { None } else { raw_string_end(text) };
    match (c, raw) {
        (_, Some(end)) => (end, false),
        ('"', None) => (string_end(text), false),
        ('\'', None) => character_end(text).map_or((1, true), |end| (end, false)),
        _ => (c.len_utf8(), true),
    }
}

fn string_end(text: &str) -> usize {
    let mut escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns the end of `r"..."` or `br#"..."#`, if the text begins with one.
fn raw_string_end(text: &str) -> Option<usize> {
    let after = text.strip_prefix('b').unwrap_or(text).strip_prefix('r')?;
    let hashes = after.len() - after.trim_start_matches('#').len();
    let body = after[hashes..].strip_prefix('"')?;
    let closing = format!("\"{}", "#".repeat(hashes));
    let start = text.len() - body.len();
    Some(
        body.find(&closing)
            .map_or(text.len(), |end| start + end + closing.len()),
    )
}

/// Returns the end of a character literal, or `None` if the quote begins a lifetime.
fn character_end(text: &str) -> Option<usize> {
    let mut characters = text.char_indices().skip(1);
    let (_, first) = characters.next()?;
    if first == '\\' {
        characters.next()?;
        return characters.find(|(_, c)| *c == '\'').map(|(at, _)| at + 1);
    }
    let (at, second) = characters.next()?;
    (second == '\'').then_some(at + 1)
}

#[test]
fn blanking_leaves_only_code() {
    let text = concat!(
        "let a = \"un\\\"safe\"; // unsafe\n",
        "let b = r#\"unsafe \" unsafe\"#;\n",
        "let c = 'u'; fn d<'a>(x: &'a str) {}\n",
        "let e = b\"x\"; let f = '\\''; let g = '\"'; h\n",
    );
    let lines: Vec<String> = blank(text).lines().map(str::to_owned).collect();
    assert_eq!(lines[0], "let a =           ;");
    assert_eq!(lines[1], format!("let b = {};", " ".repeat(20)));
    assert_eq!(lines[2], "let c =    ; fn d<'a>(x: &'a str) {}");
    assert!(lines[3].ends_with("; h"), "{}", lines[3]);
}

#[test]
fn imports_are_found_in_every_form() {
    let names = |path: &str, text: &str| -> Vec<String> {
        let source = Source::new(path.to_owned(), text.to_owned());
        imports(&source).into_iter().map(|(_, name)| name).collect()
    };
    assert_eq!(names("src/a/b.rs", "use weir_x::y; crate::z()"), ["x"]);
}

#[test]
fn imports_from_the_root_of_a_crate_are_found_in_every_form() {
    let text = "use crate::a::b; use super::c; super::super::d::e(); use crate::{f, g};";
    let source = Source::new("src/x/y/z.rs".to_owned(), text.to_owned());
    let found = root_imports(&source, "crate::", 2);
    let names: Vec<&str> = found.iter().map(|(_, name)| &**name).collect();
    assert_eq!(names, ["a", "f", "g", "d"]);
}

#[test]
fn tuple_parameters_are_found_in_every_line_of_a_signature() {
    for line in [
        "    (key, x): (Key, &mut X),",
        "fn f(a: A, (b, mut c): (B, C)) {",
    ] {
        assert!(has_tuple_parameter(line), "{line}");
    }
    for line in [
        "fn f(a: (B, C)) {",
        "    pair: (B, C),",
        "let (a, b) = (c, d);",
    ] {
        assert!(!has_tuple_parameter(line), "{line}");
    }
}

#[test]
fn length_of_a_function_excludes_comments_and_blank_lines() {
    let text = "\
trait T {
    fn declared(&self) -> u32;
    fn short(&self) {}
}
pub async fn long(
    a: u32,
) {
    // why

    a;
}
";
    let source = Source::new("src/a.rs".to_owned(), text.to_owned());
    assert_eq!(functions(&source), [("src/a.rs::long".to_owned(), 5)]);
}
