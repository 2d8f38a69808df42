//! Rewrites the regexes of nginx, which are PCRE, for the `regex` crate.

/// Where a value lies inside the string that weir tests, such as a cookie in its header.
pub struct Enclosure {
    /// The character that the value cannot contain.
    pub separator: char,
    /// A regex for what follows the value.
    pub end: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RegexToken<'r> {
    Start,
    End,
    /// A `|` outside of all groups.
    Alternative,
    /// Matches one character: a literal, an escape, `.` or a class.
    Atom(&'r str),
    /// A quantifier, or the syntax of a group.
    Syntax(&'r str),
}

/// Returns a regex with the same meaning, apart from newlines in the subject. Syntax that the
/// crate lacks stays as it is, so that it fails to compile.
pub fn translate(regex: &str) -> String {
    translate_with_end(regex, "$")
}

/// Like [`translate`], but `$` also matches before a final line feed, as it does in nginx and in
/// many applications.
pub fn with_pcre_ends(regex: &str) -> String {
    translate_with_end(regex, r"(?:\n?$)")
}

fn translate_with_end(regex: &str, end: &str) -> String {
    let parts = tokens(regex).into_iter().map(|token| match token {
        RegexToken::Start => "^".to_owned(),
        RegexToken::End => end.to_owned(),
        RegexToken::Alternative => "|".to_owned(),
        RegexToken::Atom(atom) => translate_atom(atom),
        RegexToken::Syntax(text) => text.to_owned(),
    });
    parts.collect()
}

/// Returns the number of groups that capture.
pub fn count_groups(regex: &str) -> u32 {
    let groups = tokens(regex).into_iter().filter(|token| match *token {
        RegexToken::Syntax(text) => text == "(" || text.contains('<') && text.ends_with('>'),
        _ => false,
    });
    groups.count().try_into().unwrap_or(u32::MAX)
}

/// Splits an anchored expression into the text with which all its matches begin, and the rest.
pub fn literal(regex: &str) -> (String, &str) {
    if tokens(regex).contains(&RegexToken::Alternative) {
        return (String::new(), regex);
    }
    let mut text = String::new();
    let mut rest = regex;
    while let Some((plain, after)) = plain_piece(rest) {
        if after.starts_with(['*', '+', '?', '{']) {
            break;
        }
        text += plain;
        rest = after;
    }
    (text, rest)
}

/// Splits off a character or a group that stands for itself.
fn plain_piece(regex: &str) -> Option<(&str, &str)> {
    let is_plain = |letter: char| !".^$*+?()[]{}|\\".contains(letter);
    let first = regex.chars().next()?;
    let after = &regex[first.len_utf8()..];
    match first {
        '\\' => after
            .split_at_checked(1)
            .filter(|(sign, _)| sign.contains(['/', '.', '-', '_', '+', '$', '*', '?'])),
        '(' => after
            .split_once(')')
            .filter(|(inner, _)| inner.chars().all(is_plain)),
        _ => is_plain(first).then(|| regex.split_at(first.len_utf8())),
    }
}

/// Returns true if the regex has a `$` or a `.`, which treat newlines differently in PCRE.
pub fn depends_on_newlines(regex: &str) -> bool {
    let tokens = tokens(regex);
    tokens.contains(&RegexToken::End) || tokens.contains(&RegexToken::Atom("."))
}

/// Returns a regex that matches from the start of an enclosed value, and nothing beyond its end.
/// Returns `None` if `regex` has a `^` that does not begin one of its alternatives.
pub fn enclose(regex: &str, enclosure: &Enclosure) -> Option<String> {
    let separator = enclosure.separator;
    let mut alternatives = Vec::new();
    for tokens in tokens(regex).split(|token| *token == RegexToken::Alternative) {
        let (mut text, tokens) = match tokens {
            [RegexToken::Start, rest @ ..] => (String::new(), rest),
            all => (format!("[^{separator}]*"), all),
        };
        for token in tokens {
            match *token {
                RegexToken::Start | RegexToken::Alternative => return None,
                RegexToken::End => text += enclosure.end,
                RegexToken::Atom(".") => text += &format!("[^{separator}]"),
                RegexToken::Atom(atom) => text += &without(&translate_atom(atom), separator),
                RegexToken::Syntax(syntax) => text += syntax,
            }
        }
        alternatives.push(text);
    }
    Some(match &alternatives[..] {
        [only] => only.clone(),
        several => format!("(?:{})", several.join("|")),
    })
}

/// Returns a regex for a query up to the first value of a parameter. That is the value of
/// `$arg_NAME`, whose name matches in any case and is not decoded.
pub fn before_first_value(name: &str) -> String {
    // A parameter that departs from "NAME=" at some character, or ends early.
    let other = name.chars().rfold("(?:[^=&][^&]*)?".to_owned(), |rest, c| {
        format!("(?:[^{c}&][^&]*|{c}{rest})?")
    });
    format!("^(?i:(?:{other}&)*{name}=)")
}

fn without(atom: &str, separator: char) -> String {
    let compiled = weir_config::compile_regex(&format!("^{atom}$"));
    if compiled.is_ok_and(|regex| regex.is_match(separator.to_string().as_bytes())) {
        format!("[{atom}&&[^{separator}]]")
    } else {
        atom.to_owned()
    }
}

fn translate_atom(atom: &str) -> String {
    let Some(class) = atom.strip_prefix('[') else {
        return match atom {
            // The crate reads these two as word boundaries.
            r"\<" | r"\>" => atom[1..].to_owned(),
            "{" => r"\{".to_owned(),
            _ => atom.to_owned(),
        };
    };
    // The crate has nested classes and set operations.
    let mut text = "[".to_owned();
    let mut chars = class.chars().peekable();
    while let Some(c) = chars.next() {
        let next = chars.peek().copied();
        match (c, next) {
            ('\\', Some('<' | '>')) => {}
            ('\\', _) => text.extend([c].into_iter().chain(chars.next())),
            ('[', Some(':')) => text.push(c),
            ('[', _) | ('&', Some('&')) | ('~', Some('~')) => text.extend(['\\', c]),
            _ => text.push(c),
        }
    }
    text
}

fn tokens(regex: &str) -> Vec<RegexToken<'_>> {
    let mut tokens = Vec::new();
    let mut depth = 0_usize;
    let mut rest = regex;
    while let Some(first) = rest.chars().next() {
        let (text, after) = rest.split_at(token_length(rest, first));
        rest = after;
        match first {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            _ => {}
        }
        tokens.push(match text {
            "^" | r"\A" => RegexToken::Start,
            "$" | r"\z" | r"\Z" => RegexToken::End,
            "|" if depth == 0 => RegexToken::Alternative,
            "{" => RegexToken::Atom(text),
            syntax if "()|*+?{".contains(first) => RegexToken::Syntax(syntax),
            atom => RegexToken::Atom(atom),
        });
    }
    tokens
}

fn token_length(rest: &str, first: char) -> usize {
    let after = &rest[first.len_utf8()..];
    let more = match first {
        '\\' => match after.as_bytes() {
            [b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => 3,
            [b'x', b'{', digits @ ..] => {
                2 + digits
                    .iter()
                    .take_while(|digit| digit.is_ascii_hexdigit())
                    .count()
            }
            _ => after.chars().next().map_or(0, char::len_utf8),
        },
        '[' => class_length(after),
        '{' => {
            let digits = after.find(|c: char| !c.is_ascii_digit() && c != ',');
            let end = digits.filter(|end| *end > 0 && after[*end..].starts_with('}'));
            end.map_or(0, |end| end + 1)
        }
        '(' if after.starts_with('?') => match after.find([':', '>', '=', '!', ')', '(']) {
            Some(end) if after[end..].starts_with([')', '(']) => end,
            Some(end) => end + 1,
            None => 0,
        },
        _ => 0,
    };
    first.len_utf8() + more
}

/// Returns the length of a class after its `[`.
fn class_length(class: &str) -> usize {
    let bytes = class.as_bytes();
    let first = usize::from(class.starts_with('^'));
    let mut index = first;
    while let Some(byte) = bytes.get(index) {
        index += match (byte, bytes.get(index + 1)) {
            (b']', _) if index > first => return index + 1,
            (b'\\', _) => 2,
            (b'[', Some(b':')) => {
                let after_name = class[index + 2..]
                    .trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '^');
                after_name
                    .strip_prefix(":]")
                    .map_or(1, |rest| class.len() - rest.len() - index)
            }
            _ => 1,
        };
    }
    class.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(regex: &str, subject: &str) -> bool {
        let compiled = weir_config::compile_regex(regex).unwrap();
        compiled.is_match(subject.as_bytes())
    }

    #[test]
    fn syntax_that_the_crate_reads_differently_keeps_its_meaning() {
        for (regex, matching, other) in [
            (r"\<script\>", "a<script>", "a script b"),
            (r"^[[a]$", "[", "b"),
            (r"^[a&&b]$", "&", "c"),
            (r"^[[:digit:]\]]{2}{\Z", "1]{", "1]"),
        ] {
            let translated = translate(regex);
            assert!(matches(&translated, matching), "{translated}");
            assert!(!matches(&translated, other), "{translated}");
        }
    }

    #[test]
    fn literal_ends_before_all_that_is_optional() {
        for (regex, expected) in [
            ("/admin/(?!public)", "/admin/"),
            ("/app/?(.*)", "/app"),
            (r"/(v2)/a\.b\d", "/v2/a.b"),
            ("/a(b)?c", "/a"),
            ("/a|/b", ""),
            ("/a[|](b|c)", "/a"),
        ] {
            assert_eq!(literal(regex).0, expected, "{regex}");
        }
    }

    #[test]
    fn unfinished_groups_and_classes_are_scanned_in_linear_time() {
        for piece in ["(?", "[:"] {
            assert!(count_groups(&piece.repeat(200_000)) <= 1);
        }
        assert_eq!(count_groups(r"(?i)(a)(?:b)(?<c>[(])\("), 2);
    }

    #[test]
    fn regex_for_a_parameter_sees_only_its_first_value() {
        let enclosure = Enclosure {
            separator: '&',
            end: "(?:&|$)",
        };
        let regex = before_first_value("id") + &enclose(r"^a.c$|x\Sy", &enclosure).unwrap();
        for (query, is_match) in [
            ("id=abc", true),
            ("i&id&idx=1&&ID=abc&id=no", true),
            ("id=1x-y", true),
            ("Id=no&id=abc", false),
            ("xid=abc", false),
            ("id=a&c", false),
            ("id=x&y", false),
            ("id=abcd", false),
        ] {
            assert_eq!(matches(&regex, query), is_match, "{query}");
        }
    }
}
