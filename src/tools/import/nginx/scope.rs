//! The blocks around a directive, and the settings that it inherits from them.

use std::cell::Cell;
use std::rc::Rc;

use super::delegate::{Delegate, NginxContent};
use super::variables::ScopeVariables;
use crate::directive::OldDirective;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, ImportReport, is_among};
use crate::routes::{ProxyRule, RuleEffect};

#[derive(Clone)]
pub(super) struct NginxScope<'a> {
    pub(super) report: &'a ImportReport,
    pub(super) variables: ScopeVariables<'a>,
    pub(super) history: RequestHistory,
    context: NginxContext,
    /// The settings of each block: `http`, the server, and then those inside it.
    levels: Vec<Rc<[&'a OldDirective]>>,
    server: Rc<ServerFindings>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NginxContext {
    Http,
    Stream,
}

/// The history of a request on its way to a block.
#[derive(Clone, Copy, Default)]
pub(super) struct RequestHistory {
    /// It has skipped a `return` or `set` of the server, which its subrequests still pass.
    pub(super) has_skipped_steps: bool,
    /// An `error_page` has redirected it, and no other will.
    pub(super) has_error_page: bool,
    /// It has passed the `auth_basic` of an earlier location.
    pub(super) has_password: bool,
    /// The lowest `client_max_body_size` of the locations that its path has matched, in bytes.
    pub(super) body_limit: Option<(u64, DirectiveId)>,
}

/// The findings of the translation that concern a server as a whole.
#[derive(Default)]
pub(super) struct ServerFindings {
    /// The nginx behind weir, if the server needs one.
    pub(super) delegate: Option<Delegate>,
    /// A directive whose outcome depends on the address of the client.
    pub(super) address_test: Cell<Option<DirectiveId>>,
    /// Whether a regex would treat a newline in the path differently in weir.
    pub(super) depends_on_newlines: Cell<bool>,
}

/// The number of levels up to and including the server.
const SERVER_LEVELS: usize = 2;

impl<'a> NginxScope<'a> {
    /// Creates the scope of `http` or `stream`.
    pub(super) fn new(
        block: &'a [OldDirective],
        context: NginxContext,
        report: &'a ImportReport,
    ) -> NginxScope<'a> {
        let outside = NginxScope {
            report,
            variables: ScopeVariables::new(block),
            history: RequestHistory::default(),
            context,
            levels: Vec::new(),
            server: Rc::default(),
        };
        outside.enter(block)
    }

    pub(super) fn enter(&self, block: &'a [OldDirective]) -> NginxScope<'a> {
        let mut inner = self.clone();
        inner.variables.enter(block);
        let settings = block.iter().filter(|directive| {
            !matches!(
                directive.name(),
                "server" | "location" | "if" | "rewrite" | "set"
            )
        });
        inner.levels.push(settings.collect());
        inner
    }

    /// Starts the findings of a new server.
    pub(super) fn begin_server(&mut self, delegate: Option<Delegate>) {
        self.server = Rc::new(ServerFindings {
            delegate,
            ..ServerFindings::default()
        });
    }

    /// Leaves all locations. Variables keep their values, as they do in an internal redirect.
    pub(super) fn return_to_server(&mut self) {
        self.levels.truncate(SERVER_LEVELS);
    }

    pub(super) fn is_stream(&self) -> bool {
        self.context == NginxContext::Stream
    }

    pub(super) fn server(&self) -> &ServerFindings {
        &self.server
    }

    /// Returns the directives with one of `names` in the innermost block that has any.
    pub(super) fn all(&self, names: &str) -> Vec<&'a OldDirective> {
        for level in self.levels.iter().rev() {
            let mut named = level.to_vec();
            named.retain(|directive| is_among(directive.name(), names));
            if !named.is_empty() {
                return named;
            }
        }
        Vec::new()
    }

    /// Returns the directives with one of `names` in all blocks, the outermost first.
    pub(super) fn at_all_levels(&self, names: &str) -> Vec<&'a OldDirective> {
        let all = self.levels.iter().flat_map(|level| level.iter().copied());
        all.filter(|directive| is_among(directive.name(), names))
            .collect()
    }

    /// Returns the `error_page` directives that can still apply to the request.
    pub(super) fn error_pages(&self) -> Vec<&'a OldDirective> {
        if self.history.has_error_page {
            Vec::new()
        } else {
            self.all("error_page")
        }
    }

    /// Returns the directive with a name that is in force.
    pub(super) fn find(&self, name: &str) -> Option<&'a OldDirective> {
        let mut all = self.levels.iter().flat_map(|level| level.iter().copied());
        all.rfind(|directive| directive.name() == name)
    }

    /// Returns the directive with a name that is in force, and marks it as carried over.
    pub(super) fn setting(&self, name: &str) -> Option<&'a OldDirective> {
        let found = self.find(name)?;
        self.report.carried(found.id);
        Some(found)
    }

    /// Like [`NginxScope::setting`], but ignores a directive that is `off`.
    pub(super) fn enabled(&self, name: &str) -> Option<&'a OldDirective> {
        self.setting(name).filter(|found| found.word(1) != "off")
    }

    /// Returns true if the directive with a name is in force with this argument.
    pub(super) fn is_set_to(&self, name: &str, argument: &str) -> bool {
        self.find(name).is_some_and(|found| found.has(argument))
    }

    /// Returns true if a directive appears in a location, as opposed to the server or `http`.
    pub(super) fn is_in_location(&self, directive: &OldDirective) -> bool {
        let mut levels = self.levels.iter().skip(SERVER_LEVELS);
        levels.any(|level| level.iter().any(|other| other.id == directive.id))
    }

    /// Returns a rule that applies `rules` to the requests that meet a condition. If weir cannot
    /// test it and nginx stays anyway, nginx gets all requests that may meet it.
    pub(super) fn guard(
        &self,
        when: Predicate,
        rules: Vec<ProxyRule>,
        from: DirectiveId,
    ) -> ProxyRule {
        self.delegate_if_unknown(&when, from)
            .unwrap_or_else(|| ProxyRule::guard(when, RuleEffect::Enter(rules.into()), from))
    }

    /// Returns the rule that leaves a condition to nginx, if that is necessary and possible.
    pub(super) fn delegate_if_unknown(
        &self,
        when: &Predicate,
        from: DirectiveId,
    ) -> Option<ProxyRule> {
        if has_unknown(when) {
            self.delegate(when, from, "weir cannot test this condition")
        } else {
            None
        }
    }

    /// Returns the rule that passes requests to nginx, if nginx stays for this server.
    pub(super) fn delegate(
        &self,
        when: &Predicate,
        from: DirectiveId,
        why: &str,
    ) -> Option<ProxyRule> {
        let delegate = self.server.delegate.as_ref()?;
        self.report.delegated(from, why);
        Some(delegate.rule(assume_unknown(when, true), from, NginxContent::Handler))
    }

    /// Does the same for all requests, because of their content.
    pub(super) fn delegate_all(
        &self,
        from: DirectiveId,
        content: NginxContent,
    ) -> Option<ProxyRule> {
        let delegate = self.server.delegate.as_ref()?;
        let why = match content {
            NginxContent::Files => "nginx serves these files",
            NginxContent::Handler => "nginx handles these requests",
        };
        self.report.delegated(from, why);
        Some(delegate.rule(Predicate::constant(true), from, content))
    }

    /// Returns the rule for requests that need a directive which weir cannot translate. They go to
    /// nginx if it stays for this server, and to a placeholder otherwise.
    pub(super) fn untranslatable(
        &self,
        when: &Predicate,
        status: u16,
        from: DirectiveId,
        why: &str,
    ) -> ProxyRule {
        self.delegate(when, from, why).unwrap_or_else(|| {
            let text = format!("{why}; a placeholder responds with {status}");
            self.report.missing(from, text);
            ProxyRule::placeholder(when.clone(), status, from)
        })
    }
}

pub(super) fn has_unknown(predicate: &Predicate) -> bool {
    match predicate {
        Predicate::Unknown => true,
        Predicate::Test(_) => false,
        Predicate::Not(inner) => has_unknown(inner),
        Predicate::All(parts) | Predicate::Any(parts) => parts.iter().any(has_unknown),
    }
}

/// Replaces the parts that weir cannot test, so that the result tends to `value`.
fn assume_unknown(predicate: &Predicate, value: bool) -> Predicate {
    match predicate {
        Predicate::Unknown => Predicate::constant(value),
        Predicate::Test(_) => predicate.clone(),
        Predicate::Not(inner) => assume_unknown(inner, !value).not(),
        Predicate::All(parts) => {
            Predicate::all(parts.iter().map(|part| assume_unknown(part, value)))
        }
        Predicate::Any(parts) => {
            Predicate::any(parts.iter().map(|part| assume_unknown(part, value)))
        }
    }
}
