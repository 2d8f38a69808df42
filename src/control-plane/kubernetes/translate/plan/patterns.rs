//! What the text of a path pattern says about the paths that it matches.

use std::cell::Cell;

use regex::bytes::RegexBuilder;
use weir_nginx::pcre::literal;

use crate::objects::PathCondition;

/// Maximum number of expressions that are compiled to plan one host, and the size of each.
const COMPILATIONS_MAX: u32 = 32;
const COMPILED_BYTES_MAX: usize = 16 * 1024;

/// One path, or all paths that begin alike.
pub(crate) struct PathSet {
    beginning: String,
    is_single: bool,
}

/// The extent to which a pattern matches a set of paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathOverlap {
    None,
    Unknown,
    All,
}

/// Compares patterns with sets of paths, with a bound on the work.
#[derive(Default)]
pub(crate) struct PathComparer {
    compilations: Cell<u32>,
}

impl PathSet {
    /// Returns the paths that the replacement of a `rewrite` can make.
    pub(crate) fn from_target(target: &str) -> PathSet {
        let path = target.split('?').next().unwrap_or_default();
        let beginning = path.split('$').next().unwrap_or_default();
        PathSet {
            // nginx decodes what follows before it chooses a location.
            beginning: beginning.split('%').next().unwrap_or_default().to_owned(),
            is_single: !path.contains(['$', '%']),
        }
    }

    /// Returns a set with all paths that an expression matches.
    pub(crate) fn from_regex(regex: &str) -> PathSet {
        let (beginning, rest) = regex
            .strip_prefix('^')
            .map_or_else(Default::default, literal);
        PathSet {
            beginning,
            is_single: rest == "$",
        }
    }

    fn within(&self, prefix: &str) -> PathOverlap {
        if prefix.is_empty() || self.beginning.starts_with(prefix) {
            PathOverlap::All
        } else if !self.is_single && prefix.starts_with(&self.beginning) {
            PathOverlap::Unknown
        } else {
            PathOverlap::None
        }
    }

    fn equals(&self, path: &str) -> PathOverlap {
        if self.is_single && self.beginning == path {
            PathOverlap::All
        } else if !self.is_single && path.starts_with(&self.beginning) {
            PathOverlap::Unknown
        } else {
            PathOverlap::None
        }
    }
}

impl PathComparer {
    pub(crate) fn overlap(&self, pattern: &PathCondition, paths: &PathSet) -> PathOverlap {
        match pattern {
            PathCondition::Exact(path) => paths.equals(path),
            PathCondition::Beginning(prefix) => paths.within(prefix),
            PathCondition::Prefix(prefix) if !prefix.is_empty() => {
                let below = paths.within(&format!("{prefix}/"));
                below.max(paths.equals(prefix))
            }
            PathCondition::Prefix(_) | PathCondition::Rest => PathOverlap::All,
            PathCondition::Regex(regex) => self.regex_overlap(regex, paths),
            PathCondition::AnyService(_) | PathCondition::Location(_) => PathOverlap::Unknown,
        }
    }

    pub(crate) fn regex_overlap(&self, regex: &str, paths: &PathSet) -> PathOverlap {
        let caseless = regex.strip_prefix("(?i)");
        if let Some(anchored) = caseless.unwrap_or(regex).strip_prefix('^') {
            let (mut prefix, rest) = literal(anchored);
            let mut paths = PathSet {
                beginning: paths.beginning.clone(),
                ..*paths
            };
            if caseless.is_some() {
                prefix.make_ascii_lowercase();
                paths.beginning.make_ascii_lowercase();
            }
            let overlap = paths.within(&prefix);
            if rest.is_empty() || overlap == PathOverlap::None {
                return overlap;
            }
        }
        let compilations = self.compilations.get();
        if !paths.is_single || compilations == COMPILATIONS_MAX {
            return PathOverlap::Unknown;
        }
        self.compilations.set(compilations + 1);
        match builder(regex).size_limit(COMPILED_BYTES_MAX).build() {
            Ok(compiled) if compiled.is_match(paths.beginning.as_bytes()) => PathOverlap::All,
            Ok(_) => PathOverlap::None,
            Err(_) => PathOverlap::Unknown,
        }
    }
}

/// Reports whether weir knows the syntax of an expression. Its size is judged later.
pub(crate) fn has_known_syntax(regex: &str) -> bool {
    !has_unicode_flag(regex)
        && !matches!(
            builder(regex).size_limit(0).build(),
            Err(regex::Error::Syntax(_))
        )
}

/// Reports whether an expression turns on Unicode. Neither nginx nor the Gateway API has that flag,
/// and with it a class of a few bytes takes milliseconds to compile.
pub(crate) fn has_unicode_flag(regex: &str) -> bool {
    regex.match_indices('?').any(|(at, _)| {
        let mut flags = regex[at + 1..]
            .chars()
            .take_while(|flag| "imsRUux".contains(*flag));
        regex[..at].ends_with(|before: char| before == '(' || before.is_whitespace())
            && flags.any(|flag| flag == 'u')
    })
}

fn builder(regex: &str) -> RegexBuilder {
    let mut builder = RegexBuilder::new(regex);
    builder.unicode(false).dot_matches_new_line(true);
    builder
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_that_may_match_a_part_of_a_set_is_unknown() {
        use PathOverlap::{All, None, Unknown};
        let admin = PathCondition::Prefix("/admin".into());
        let regex = PathCondition::Regex("(?i)^/admin/(a|b)".into());
        for (target, expected) in [
            ("/admin?x=$1", [All, None]),
            ("/admin$1", [Unknown, Unknown]),
            ("/admin/$1", [All, Unknown]),
            ("/ADMIN/a", [None, All]),
            ("/%61dmin", [Unknown, Unknown]),
            ("/other/$1", [None, None]),
        ] {
            let paths = PathSet::from_target(target);
            let comparer = PathComparer::default();
            let found = [&admin, &regex].map(|pattern| comparer.overlap(pattern, &paths));
            assert_eq!(found, expected, "{target}");
        }
    }
}
