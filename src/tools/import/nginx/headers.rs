//! Headers of requests and responses whose values may have variables.

use weir_nginx::RequestVariable;

use super::scope::{NginxScope, has_unknown};
use super::table;
use super::value::{ValuePart, WordValue};
use super::variables::{self, ValueCase};
use crate::directive::OldDirective;
use crate::document::TomlKeys;
use crate::keys::{self, HeaderChange};
use crate::predicate::{Attribute, Predicate};
use crate::routes::{ProxyRule, RuleEffect};

const PROTO: &str = "x-forwarded-proto";

/// Each case can multiply the routes.
const CASES_MAX: usize = 8;

/// A directive that sets or adds a header.
struct HeaderDirective<'h, 'a> {
    scope: &'h NginxScope<'a>,
    change: HeaderChange,
    name: &'h str,
    directive: &'h OldDirective,
}

/// Returns the rules for a header, one for each value that it can have.
pub(super) fn rules(
    scope: &NginxScope<'_>,
    change: HeaderChange,
    name: &str,
    word: &str,
    directive: &OldDirective,
) -> Vec<ProxyRule> {
    let from = directive.id;
    let header = HeaderDirective {
        scope,
        change,
        name,
        directive,
    };
    // weir manages this header, so the usual map for WebSockets is of no interest.
    if name.eq_ignore_ascii_case("connection") {
        return vec![ProxyRule::change(header.keys(None), from)];
    }
    let cases = variables::cases(scope, word, from);
    if change == HeaderChange::SetInRequest
        && name.eq_ignore_ascii_case(PROTO)
        && is_proto_or_scheme(&cases)
    {
        scope
            .report
            .different(from, "weir keeps this header only from trusted_proxies");
        return Vec::new();
    }
    let is_known = cases.len() <= CASES_MAX
        && cases
            .iter()
            .all(|case| !has_unknown(&case.when) && case.value.template().is_some());
    let why = "weir has no variable for this value";
    if !is_known
        && change == HeaderChange::SetInRequest
        && let Some(rule) = scope.delegate(&Predicate::constant(true), from, why)
    {
        return vec![rule];
    }
    if cases.len() > CASES_MAX {
        return vec![ProxyRule::change(header.keys(None), from)];
    }
    let mut conditional = variables::exclusive(&cases);
    let mut rules = Vec::new();
    if cases.len() == 1 || is_known && change == HeaderChange::SetInRequest {
        // The other cases overwrite the last one, which saves a set of routes.
        let last = conditional.pop().map(|case| case.value);
        rules.push(ProxyRule::change(header.keys(last.as_ref()), from));
    } else {
        // If weir cannot test a case, the header of the client must not pass.
        rules.push(ProxyRule::change(
            header.keys(Some(&WordValue::default())),
            from,
        ));
        conditional.retain(|case| !case.value.is_empty());
    }
    for ValueCase { when, value } in conditional {
        let change = RuleEffect::Change(header.keys(Some(&value)));
        rules.push(ProxyRule::new(when, change, from));
    }
    rules
}

/// Recognizes the usual map that keeps `X-Forwarded-Proto` or else sets it, as weir does anyway.
fn is_proto_or_scheme(cases: &[ValueCase]) -> bool {
    let [absent, present] = cases else {
        return false;
    };
    let mut tests_proto = !has_unknown(&absent.when);
    absent.when.each_test(&mut |test| {
        tests_proto &= test.attribute == Attribute::Header(PROTO.to_owned())
    });
    tests_proto
        && absent.value == RequestVariable::Scheme.into()
        && present.value == RequestVariable::Header(PROTO.to_owned()).into()
}

impl HeaderDirective<'_, '_> {
    /// `value` is `None` if it cannot be translated.
    fn keys(&self, value: Option<&WordValue>) -> TomlKeys {
        let report = self.scope.report;
        let mut change = self.change;
        if value.is_some_and(|value| value.has(&RequestVariable::ForwardedFor)) {
            if self.name.eq_ignore_ascii_case("x-forwarded-for") {
                change = HeaderChange::AddToRequest;
            } else {
                let text = "weir sends only the address of the client, without earlier entries";
                report.different(self.directive.id, text);
            }
        }
        for part in value.iter().flat_map(|value| value.parts()) {
            if let ValuePart::Variable(variable) = part {
                self.report_differences(variable);
            }
        }
        let template = value.and_then(WordValue::template);
        keys::header(
            change,
            self.name,
            template.as_deref(),
            self.directive,
            report,
        )
    }

    fn report_differences(&self, variable: &RequestVariable) {
        let report = self.scope.report;
        let from = self.directive.id;
        match variable {
            RequestVariable::Header(name) if name != "host" && name != "upgrade" => {
                report.different_everywhere(
                    "a variable for a repeated header has all its lines, as in nginx since 1.23",
                );
                if name.contains('-') && self.scope.is_set_to("underscores_in_headers", "on") {
                    let text = "weir copies the header only if its name has no underscores";
                    report.different(from, text);
                }
            }
            RequestVariable::Host => report.different_everywhere(table::HOST_AS_WRITTEN),
            RequestVariable::RemoteUser => report.different(from, table::UNVERIFIED_USER),
            _ => {}
        }
    }
}
