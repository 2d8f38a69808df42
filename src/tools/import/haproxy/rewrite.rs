//! Actions that change the path: `set-path`, `replace-path` and their relatives.

use weir_config::{has_outer_alternative, literal_beginning};

use super::acl::AclReader;
use super::format;
use super::matching::{DECODED_PATH, is_normal};
use crate::directive::OldDirective;
use crate::keys::{self, CLOSED, has_only};
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate, RawPart};
use crate::routes::{NewPath, ProxyRule, RuleEffect};

pub(super) const KEYWORDS: &[&str] = &[
    "http-request:replace-path*",
    "http-request:replace-uri",
    "http-request:set-path*",
    "http-request:set-uri",
    "reqrep",
    "reqirep",
];

/// A replacement in the syntax of `request.replace_path`.
struct PathRewrite {
    regex: String,
    with: String,
}

/// Matches every path.
const WHOLE_PATH: &str = "^(.*)$";

/// Returns the rule for an action that changes the path, or `None` if it never has an effect.
pub(super) fn rule(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    when: Predicate,
    action: &str,
    arguments: &[&str],
) -> Option<ProxyRule> {
    let from = line.id;
    let report = acls.file.report;
    let rewrite = match (action, arguments) {
        ("reqrep" | "reqirep", [regex, with]) => {
            PathRewrite::from_request_line(regex, with, action == "reqirep")
        }
        (_, [regex, _]) if needs_space(regex) => {
            report.without_effect(from, "the expression needs a space, which no path contains");
            return None;
        }
        (_, [regex, with]) => Some(PathRewrite {
            regex: (*regex).to_owned(),
            with: shift_groups(&format::translate(acls, with, from), 0),
        }),
        (_, [format]) if format.contains("regsub(") => PathRewrite::from_substitution(format),
        (_, [format]) => Some(PathRewrite {
            regex: WHOLE_PATH.to_owned(),
            with: format::translate(acls, format, from)
                .replace("{request_uri}", "$1")
                .replace("{path}", "$1"),
        }),
        _ => None,
    };
    let Some(rewrite) = rewrite.filter(PathRewrite::is_supported) else {
        let text = format!(
            "weir cannot make this change, so a placeholder responds with {CLOSED}; see \
             request.replace_path"
        );
        report.missing(from, text);
        return Some(ProxyRule::placeholder(when, CLOSED, from));
    };
    if !action.ends_with("-path") {
        report.different(from, "weir changes only the path, and keeps the query");
    }
    if rewrite.regex != WHOLE_PATH {
        report.routine(from, DECODED_PATH);
    }
    if !rewrite.with.starts_with('/') || rewrite.with.starts_with("/$") {
        report.different(from, "in weir, the new path begins with exactly one slash");
    }
    // A later rule may test a variable that still holds the old path.
    let new_path = if acls.file.variables.is_empty() {
        rewrite.new_path()
    } else {
        NewPath::Unknown
    };
    let matches = match &new_path {
        NewPath::Prefixed { old, .. } => Predicate::path(Pattern::Prefix(old.clone())),
        NewPath::Fixed(_) | NewPath::Unknown => {
            Predicate::regex(&Attribute::Raw(RawPart::Path), &rewrite.regex, false)
        }
    };
    // weir leaves other paths alone, so the condition matters only to later rules.
    let when = if is_last_rule(acls, line) {
        when
    } else {
        Predicate::all([when, matches])
    };
    let keys = keys::replace_path(&rewrite.regex, &rewrite.with, from);
    Some(ProxyRule::new(
        when,
        RuleEffect::Rewrite(keys, new_path),
        from,
    ))
}

/// Returns true if a request passes no other rewrite, and no condition after this line.
fn is_last_rule(acls: &AclReader<'_, '_>, line: &OldDirective) -> bool {
    let later = acls
        .proxy
        .all(&["http-request:*", "req*", "redirect", "use-server"]);
    !acls.proxy.is_frontend()
        && !acls.may_follow_rewrite(line.id)
        && later.iter().all(|other| {
            let is_earlier = other.id <= line.id && other.name() == line.name();
            is_earlier || !other.has("if") && !other.has("unless")
        })
}

impl PathRewrite {
    /// Reads a `reqrep` whose first group is the method, possibly with the space and the slash that
    /// follow it.
    fn from_request_line(regex: &str, with: &str, ignores_case: bool) -> Option<PathRewrite> {
        let after_method = ["^([^ :]*", "^([^ ]*"]
            .iter()
            .find_map(|method| regex.strip_prefix(method))?;
        let with = with.strip_prefix(r"\1")?;
        let (path, with) = match after_method.strip_prefix(" /)") {
            Some(rest) => (format!("/{rest}"), format!("/{with}")),
            None => {
                let rest = after_method
                    .strip_prefix(") ")
                    .or(after_method.strip_prefix(" )"))?;
                (rest.to_owned(), with.trim_start().to_owned())
            }
        };
        let flag = if ignores_case { "(?i)" } else { "" };
        (!path.contains(' ')).then(|| PathRewrite {
            regex: format!("{flag}^{path}"),
            with: shift_groups(&with, -1),
        })
    }

    /// Reads `PREFIX%[path,regsub(REGEX,WITH)]`, which replaces the first match.
    fn from_substitution(format: &str) -> Option<PathRewrite> {
        let (before, call) = format
            .split_once("%[path,regsub(")
            .or(format.split_once("%[url,regsub("))?;
        let arguments = call.strip_suffix(")]")?.replace(['"', '\''], "");
        let (regex, with, flags) = match arguments.split(',').collect::<Vec<_>>()[..] {
            [regex, with] => (regex, with, ""),
            [regex, with, flags] => (regex, with, flags),
            _ => return None,
        };
        let is_anchored = regex.starts_with('^') && !has_outer_alternative(regex);
        // A prefix is added even if nothing matches.
        if flags.contains('g') && !is_anchored || !before.is_empty() {
            return None;
        }
        let flag = if flags.contains('i') { "(?i)" } else { "" };
        let groups = weir_config::compile_regex(regex).ok()?.captures_len();
        Some(if is_anchored {
            PathRewrite {
                regex: format!("{flag}{regex}(.*)$"),
                with: format!("{}${groups}", shift_groups(with, 0)),
            }
        } else {
            PathRewrite {
                regex: format!("{flag}^(.*?)(?:{regex})(.*)$"),
                with: format!("$1{}${}", shift_groups(with, 1), groups + 1),
            }
        })
    }

    fn is_supported(&self) -> bool {
        has_only(&self.with, "")
            && !self.with.contains("://")
            && weir_config::compile_regex(&self.regex).is_ok()
    }

    /// Returns what later rules can know about the new path.
    fn new_path(&self) -> NewPath {
        if !self.with.contains(['$', '?']) {
            return NewPath::Fixed(self.with.clone());
        }
        let (old, rest) = literal_beginning(&self.regex);
        let Some(new) = self.with.strip_suffix("$1") else {
            return NewPath::Unknown;
        };
        let copies_rest = self.regex.starts_with('^') && matches!(rest, "(.*)" | "(.*)$");
        let are_plain = is_normal(new) && !new.contains('$') && (old.is_empty() || is_normal(&old));
        if copies_rest && are_plain && old.ends_with('/') == new.ends_with('/') {
            NewPath::Prefixed {
                old,
                new: new.to_owned(),
            }
        } else {
            NewPath::Unknown
        }
    }
}

/// Returns true if every match of an expression contains a space. Such expressions are left over
/// from `reqrep`, which saw the whole request line.
fn needs_space(regex: &str) -> bool {
    if ["|", ")?", ")*", "){", " ?", " *", " {"]
        .iter()
        .any(|optional| regex.contains(optional))
    {
        return false;
    }
    let mut is_in_class = false;
    regex.chars().any(|c| {
        is_in_class = c == '[' || is_in_class && c != ']';
        c == ' ' && !is_in_class
    })
}

/// Replaces `\1` with `$1`, adding `shift` to each number.
pub(super) fn shift_groups(text: &str, shift: i32) -> String {
    (0..=9).fold(text.to_owned(), |text, number: i32| {
        text.replace(
            &format!("\\{number}"),
            &format!("${}", (number + shift).max(0)),
        )
    })
}
