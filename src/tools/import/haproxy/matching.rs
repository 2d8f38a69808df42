//! The match methods of ACLs, such as `-m beg`, as patterns.

use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};

/// A comparison of values.
#[derive(Clone, Copy)]
pub(super) struct MatchMethod<'m> {
    /// "str", "beg", "end", "sub", "dir", "dom", "reg", "found" and so on.
    pub(super) name: &'m str,
    pub(super) ignores_case: bool,
}

/// Returns the test for host names, if they are exact names or the ends of names after a dot.
pub(super) fn names(
    attribute: Attribute,
    method: MatchMethod<'_>,
    values: &[String],
) -> Option<Predicate> {
    let patterns = values.iter().map(|value| match method.name {
        "str" if !value.contains('*') => Pattern::host(value),
        "end" if value.starts_with('.') => Pattern::host(&format!("*{value}")),
        _ => None,
    });
    let patterns: Vec<Pattern> = patterns.collect::<Option<_>>()?;
    (!patterns.is_empty()).then(|| Predicate::test(attribute, patterns))
}

pub(super) fn cookie(name: &str, method: MatchMethod<'_>, values: &[String]) -> Option<Predicate> {
    let flag = if method.ignores_case { "i" } else { "" };
    let escaped: Vec<String> = values.iter().map(|it| regex::escape(it)).collect();
    let any = format!("(?{flag}:{})", escaped.join("|"));
    let value = match method.name {
        "found" => String::new(),
        _ if values.is_empty() => return None,
        "str" => format!("{any}(?:;|$)"),
        "beg" => any,
        "sub" => format!("[^;]*{any}"),
        _ => return None,
    };
    Some(Predicate::cookie(name, &value))
}

impl MatchMethod<'_> {
    pub(super) fn test(self, attribute: &Attribute, values: &[String]) -> Option<Predicate> {
        let is_present =
            || Predicate::test(attribute.clone(), vec![Pattern::Prefix(String::new())]);
        let words: Vec<&str> = values.iter().map(String::as_str).collect();
        match (self.name, &words[..]) {
            ("found", _) | ("cnt", ["gt", "0"] | ["ge", "1"]) => return Some(is_present()),
            ("cnt", ["eq", "0"] | ["0"]) => return Some(is_present().not()),
            _ => {}
        }
        let tests = values.iter().map(|value| {
            let ignores_case = self.ignores_case && value.contains(char::is_alphabetic);
            // weir compares decoded paths.
            if *attribute == Attribute::Path && (value.contains('%') || value.contains("//"))
                || value.contains("${")
            {
                return None;
            }
            let text = regex::escape(value).replace(r"\-", "-");
            let expression = match self.name {
                "str" => format!("^{text}$"),
                "beg" => format!("^{text}"),
                "end" if !ignores_case => {
                    return Some(Predicate::test(
                        attribute.clone(),
                        vec![Pattern::Suffix(value.clone())],
                    ));
                }
                "end" => format!("{text}$"),
                "sub" => text,
                "dir" => format!("(?:^|/){}(?:/|$)", text.trim_matches('/')),
                "dom" => format!(
                    "(?:^|[./:]){}(?:[./:]|$)",
                    regex::escape(value.trim_matches('.'))
                ),
                "reg" => value.clone(),
                _ => return None,
            };
            Some(Predicate::regex(attribute, &expression, ignores_case))
        });
        tests.collect::<Option<Vec<_>>>().map(Predicate::any)
    }
}
