//! Location blocks, and the order in which nginx chooses among them.

use std::cmp::Reverse;
use std::collections::HashSet;

use super::condition::{self, ValueTest};
use super::scope::NginxScope;
use crate::directive::OldDirective;
use crate::pattern::Pattern;
use crate::predicate::Predicate;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LocationKind {
    Exact,
    Prefix,
    /// `^~`: a prefix that takes precedence over the regexes beside it.
    FinalPrefix,
    Regex {
        ignores_case: bool,
    },
    Named,
}

#[derive(Clone, Copy)]
pub(super) struct LocationBlock<'a> {
    pub(super) block: &'a OldDirective,
    pub(super) kind: LocationKind,
    /// The path, the regex, or the name with its `@`.
    pub(super) pattern: &'a str,
}

/// A location, with the condition under which nginx chooses it if it chooses no earlier one.
#[derive(Clone)]
pub(super) struct LocationChoice<'a> {
    pub(super) when: Predicate,
    /// The locations around it, the outermost first.
    pub(super) parents: Vec<LocationBlock<'a>>,
    pub(super) location: LocationBlock<'a>,
    /// True for the path that lacks only the final slash, which nginx adds by a redirect.
    pub(super) adds_slash: bool,
}

/// The choices among the locations of one block.
#[derive(Default)]
struct BlockChoices<'a> {
    /// Those that end the search.
    decisive: Vec<LocationChoice<'a>>,
    /// Those that apply only if no regex of an outer block matches.
    tentative: Vec<LocationChoice<'a>>,
}

impl<'a> LocationBlock<'a> {
    pub(super) fn new(block: &'a OldDirective) -> LocationBlock<'a> {
        let (modifier, pattern) = if block.words.len() > 2 {
            (block.word(1), block.word(2))
        } else {
            let word = block.word(1);
            let mut modifiers = ["=", "~*", "~"].into_iter();
            let modifier = modifiers.find(|modifier| word.starts_with(modifier));
            word.split_at(modifier.map_or(0, str::len))
        };
        let kind = match modifier {
            "=" => LocationKind::Exact,
            "^~" => LocationKind::FinalPrefix,
            "~" | "~*" => LocationKind::Regex {
                ignores_case: modifier == "~*",
            },
            "" if pattern.starts_with('@') => LocationKind::Named,
            _ => LocationKind::Prefix,
        };
        LocationBlock {
            block,
            kind,
            pattern,
        }
    }

    /// Returns the locations that are directly inside a block.
    pub(super) fn inside(block: &'a OldDirective) -> impl Iterator<Item = LocationBlock<'a>> {
        block.children("location").map(LocationBlock::new)
    }

    pub(super) fn named(server: &'a OldDirective, name: &str) -> Option<LocationBlock<'a>> {
        LocationBlock::inside(server)
            .find(|location| location.kind == LocationKind::Named && location.pattern == name)
    }

    pub(super) fn is_prefix(self) -> bool {
        matches!(self.kind, LocationKind::Prefix | LocationKind::FinalPrefix)
    }

    /// Returns the paths that the location matches; `None` for a name or an unsupported regex.
    pub(super) fn paths(self) -> Option<Pattern> {
        match self.kind {
            LocationKind::Exact => Some(Pattern::Exact(self.pattern.to_owned())),
            LocationKind::Prefix | LocationKind::FinalPrefix => {
                Some(Pattern::Prefix(self.pattern.to_owned()))
            }
            LocationKind::Regex { ignores_case } => self.regex_test(ignores_case).pattern(),
            LocationKind::Named => None,
        }
    }

    fn regex_test(self, ignores_case: bool) -> ValueTest<'a> {
        ValueTest::Matches {
            regex: self.pattern,
            ignores_case,
        }
    }

    /// Returns the condition under which the location matches the current path.
    fn matches(self, scope: &NginxScope<'_>) -> Predicate {
        if let LocationKind::Regex { ignores_case } = self.kind {
            let path = scope.variables.path();
            return condition::passes(scope, path, self.regex_test(ignores_case), self.block.id);
        }
        let paths = self.paths();
        paths.map_or(Predicate::constant(false), |paths| path_test(scope, paths))
    }
}

impl<'a> LocationChoice<'a> {
    pub(super) fn new(when: Predicate, location: LocationBlock<'a>) -> LocationChoice<'a> {
        LocationChoice {
            when,
            parents: Vec::new(),
            location,
            adds_slash: false,
        }
    }

    fn inside(mut self, parent: LocationBlock<'a>, when: &Predicate) -> LocationChoice<'a> {
        self.parents.insert(0, parent);
        self.when = Predicate::all([when.clone(), self.when]);
        self
    }
}

/// Returns the locations of a server that the current path may reach. The first one whose
/// condition holds applies.
pub(super) fn choices<'a>(
    server: &'a OldDirective,
    scope: &NginxScope<'a>,
) -> Vec<LocationChoice<'a>> {
    let found = block_choices(server, scope);
    let mut all = found.decisive;
    all.extend(found.tentative);
    all.retain(|choice| choice.when.value() != Some(false));
    let mut conditions = all.iter().map(|choice| choice.when.value());
    if let Some(last) = conditions.position(|value| value == Some(true)) {
        all.truncate(last + 1);
    }
    all
}

fn block_choices<'a>(block: &'a OldDirective, scope: &NginxScope<'a>) -> BlockChoices<'a> {
    let locations: Vec<LocationBlock<'a>> = LocationBlock::inside(block).collect();
    let mut prefixes = locations.clone();
    prefixes.retain(|location| location.is_prefix());
    prefixes.sort_by_key(|location| Reverse(location.pattern.len()));
    let mut regexes = locations.clone();
    regexes.retain(|location| matches!(location.kind, LocationKind::Regex { .. }));
    let mut found = BlockChoices {
        decisive: exact_choices(&locations, scope),
        tentative: Vec::new(),
    };
    // Inside a location, `^~` stops only the regexes beside it.
    let mut stoppers = Vec::new();
    for (index, &location) in prefixes.iter().enumerate() {
        let matches = location.matches(scope);
        let inner = block_choices(location.block, scope);
        let is_final = location.kind == LocationKind::FinalPrefix && !regexes.is_empty();
        let mut is_longest = matches.clone();
        if is_final || !inner.decisive.is_empty() {
            let longer = prefixes[..index]
                .iter()
                .filter(|other| other.pattern.starts_with(location.pattern))
                .map(|other| other.matches(scope));
            is_longest = Predicate::all([is_longest, Predicate::any(longer).not()]);
        }
        let decisive = inner.decisive.into_iter();
        found
            .decisive
            .extend(decisive.map(|choice| choice.inside(location, &is_longest)));
        let (list, when) = if is_final && block.name() == "server" {
            (&mut found.decisive, is_longest)
        } else {
            stoppers.extend(is_final.then_some(is_longest));
            (&mut found.tentative, matches)
        };
        let tentative = inner.tentative.into_iter();
        list.extend(tentative.map(|choice| choice.inside(location, &when)));
        list.push(LocationChoice::new(when, location));
    }
    let is_unstopped = Predicate::any(stoppers).not();
    for location in regexes {
        let when = Predicate::all([location.matches(scope), is_unstopped.clone()]);
        let inner = block_choices(location.block, scope).decisive.into_iter();
        found
            .decisive
            .extend(inner.map(|choice| choice.inside(location, &when)));
        found.decisive.push(LocationChoice::new(when, location));
    }
    found
}

/// Returns the choices that match one whole path.
fn exact_choices<'a>(
    locations: &[LocationBlock<'a>],
    scope: &NginxScope<'a>,
) -> Vec<LocationChoice<'a>> {
    let mut plain = locations.to_vec();
    plain.retain(|location| location.is_prefix() || location.kind == LocationKind::Exact);
    let paths: HashSet<&str> = plain.iter().map(|location| location.pattern).collect();
    let mut choices = Vec::new();
    for &location in &plain {
        if location.kind == LocationKind::Exact {
            choices.push(LocationChoice::new(location.matches(scope), location));
        }
        let mut directives = location.block.block.iter();
        if let Some(bare) = location.pattern.strip_suffix('/')
            && !bare.is_empty()
            && !paths.contains(bare)
            && directives.any(|directive| directive.name().ends_with("_pass"))
        {
            let when = path_test(scope, Pattern::Exact(bare.to_owned()));
            // Of two locations with this path, the exact one has the settings for the redirect.
            let mut twins = plain.iter().filter(|twin| twin.pattern == location.pattern);
            let exact = twins.find(|twin| twin.kind == LocationKind::Exact);
            choices.push(LocationChoice {
                adds_slash: true,
                ..LocationChoice::new(when, *exact.unwrap_or(&location))
            });
        }
    }
    choices
}

fn path_test(scope: &NginxScope<'_>, paths: Pattern) -> Predicate {
    if scope.variables.has_original_path() {
        Predicate::path(paths)
    } else {
        scope.variables.path().matching(&paths)
    }
}
