//! Translates `auth_request` as a whole: the location that it asks, the headers that
//! `auth_request_set` copies from the response, and the `error_page` that leads to the login.

use weir_nginx::RequestVariable;

use super::condition::{self, IfCondition, ValueTest};
use super::location::{self, LocationBlock};
use super::place::{PlaceContent, RequestPlace};
use super::proxy::PassTarget;
use super::scope::NginxScope;
use super::value::WordValue;
use super::variables::{self, QueryState};
use super::{NginxImport, table, upstream};
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, array, quoted};
use crate::key::Key;
use crate::keys::FORBIDDEN;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, is_among};
use crate::routes::{ProxyRule, RuleEffect};

/// The reason why the request to the service cannot be translated.
type Obstacle = &'static str;

const UNCLEAR: Obstacle = "weir needs a location that only passes the request to a fixed address";

/// Returns the rule for an `auth_request`. `destination` is the scope that passes the request on.
pub(super) fn rule<'a>(
    import: &NginxImport<'a>,
    place: &RequestPlace<'a>,
    destination: &NginxScope<'a>,
    request: &OldDirective,
) -> ProxyRule {
    let scope = &place.scope;
    let from = request.id;
    let all = Predicate::constant(true);
    let mut fields = match question(import, place, request) {
        Ok(fields) => fields,
        Err(why) => return scope.untranslatable(&all, FORBIDDEN, from, why),
    };
    let mut responded = place.clone();
    define_variables(&mut responded.scope);
    let mut destination = destination.clone();
    define_variables(&mut destination);
    let copied = copied_headers(&destination);
    if !copied.is_empty() {
        let lines = copied.iter().map(|(header, source)| {
            scope.report.different(header.id, table::SITE_WIDE_HEADER);
            match header.word(1) {
                name if name.eq_ignore_ascii_case(source) => quoted(name),
                name => quoted(&format!("{name}: {source}")),
            }
        });
        fields = fields.with("set_header", array(lines));
    }
    match cookie_header(&destination) {
        Some(header) => scope.report.carried(header.id),
        None => fields = fields.with("pass_cookies", false),
    }
    let mut pages = scope.error_pages().into_iter();
    if let Some(page) = pages.find(|page| page.has("401")) {
        match login(&responded, page) {
            Some(url) => {
                if scope.find("add_header").is_some() {
                    let text = "the redirect to the login has the response headers of the \
                                protected location";
                    scope.report.different(page.id, text);
                }
                scope.report.different_everywhere(table::HOST_AS_WRITTEN);
                fields = fields.with("login", quoted(&url));
            }
            None => {
                if let Some(rule) = scope.delegate(&all, page.id, "nginx responds to a 401") {
                    return rule;
                }
                let text = "clients get the 401 of the service; to redirect them, set login in \
                            forward_auth";
                scope.report.missing(page.id, text);
            }
        }
    }
    let text = "the service gets its own Host, and that of the client in X-Forwarded-Host; if it \
                rejects a request, the client gets its response";
    scope.report.different(from, text);

    let keys = TomlKeys::one(Key::ForwardAuth, fields, from);
    ProxyRule::guard(all, RuleEffect::Change(keys), from)
}

/// Defines the variables of `auth_request_set`. Without an `auth_request`, they keep their value or
/// are empty.
pub(super) fn define_variables(scope: &mut NginxScope<'_>) {
    let request = scope.find("auth_request");
    let is_asked = request.is_some_and(|request| request.word(1) != "off");
    for set in scope.all("auth_request_set") {
        let value = match set.word(2).strip_prefix("$upstream_http_") {
            Some(name) => RequestVariable::AuthHeader(name.replace('_', "-").to_lowercase()),
            None => RequestVariable::Unknown,
        };
        let variables = &mut scope.variables;
        if is_asked {
            variables.define(set.word(1), value.into(), Some(set.id));
        } else if !variables.is_assigned(set.word(1)) {
            variables.define(set.word(1), WordValue::default(), Some(set.id));
        }
    }
}

/// Returns each `proxy_set_header` that passes on a header of the service, and the name of that.
pub(super) fn copied_headers<'a>(scope: &NginxScope<'a>) -> Vec<(&'a OldDirective, String)> {
    let headers = scope.all("proxy_set_header grpc_set_header").into_iter();
    headers
        .filter_map(|header| Some((header, source_header(scope, header)?)))
        .collect()
}

/// Returns the `add_header` that passes the cookies of the service on to the client.
pub(super) fn cookie_header<'a>(scope: &NginxScope<'a>) -> Option<&'a OldDirective> {
    scope.all("add_header").into_iter().find(|header| {
        header.word(1).eq_ignore_ascii_case("set-cookie")
            && source_header(scope, header).is_some_and(|name| name == "set-cookie")
    })
}

fn source_header(scope: &NginxScope<'_>, header: &OldDirective) -> Option<String> {
    if !scope.variables.is_assigned(header.word(2)) {
        return None;
    }
    match variables::value(scope, header.word(2), header.id)?.variable()? {
        RequestVariable::AuthHeader(name) => Some(name.clone()),
        _ => None,
    }
}

/// Returns the fields of `forward_auth` that describe the request to the service.
fn question<'a>(
    import: &NginxImport<'a>,
    place: &RequestPlace<'a>,
    request: &OldDirective,
) -> Result<InlineTable, Obstacle> {
    let path = request.word(1);
    let service = with_assignments(find_place(place, path).ok_or(UNCLEAR)?).ok_or(UNCLEAR)?;
    let scope = &service.scope;
    let report = scope.report;
    if is_diverted(&service) {
        return Err("an if or rewrite of the server also applies to the request for the service");
    }
    let (PlaceContent::Proxy(pass), Some(location)) = (service.content(), service.location())
    else {
        return Err(UNCLEAR);
    };
    let url = variables::value(scope, pass.word(1), pass.id).ok_or(UNCLEAR)?;
    let target = PassTarget::parse(&url, "http").ok_or(UNCLEAR)?;
    let own_path = target.path.constant().ok_or(UNCLEAR)?;
    if target.scheme.is_tls() || location.block.children("return").next().is_some() {
        return Err("only services that speak plain HTTP are imported");
    }
    let new_path = match own_path {
        "" => path.to_owned(),
        whole if pass.word(1).contains('$') => whole.to_owned(),
        prefix => prefix.to_owned() + path.strip_prefix(location.pattern).ok_or(UNCLEAR)?,
    };
    let address = upstream::first_address(import, scope, &target.host);
    let mut fields = InlineTable::new("url", quoted(&format!("http://{address}{new_path}")));
    let mut lines = Vec::new();
    for header in scope.all("proxy_set_header") {
        lines.extend(sent_header(scope, header)?);
    }
    if !lines.is_empty() {
        fields = fields.with("send_header", array(lines));
    }
    for directive in [location.block, pass] {
        report.carried(directive.id);
    }
    for name in ["proxy_pass_request_body", "proxy_method", "internal"] {
        scope.setting(name);
    }
    Ok(fields)
}

/// Returns true if a step of the server may treat the request for the service, which has another
/// path and no query, differently from the request of the client.
fn is_diverted(service: &RequestPlace<'_>) -> bool {
    let scope = &service.scope;
    let server = service.server();
    let mut blocks = server.children("if");
    let has_other_outcome = blocks.any(|block| {
        let condition = IfCondition::parse(block);
        let IfCondition::Value { variable, .. } = condition else {
            return false;
        };
        is_among(
            variable,
            "$uri $document_uri $args $query_string $is_args $arg_*",
        ) && (block.children("set").next().is_some()
            || condition.predicate(scope, block.id).value() != Some(false))
    });
    let conditional = server
        .children("if")
        .flat_map(|block| block.children("rewrite"));
    let mut rewrites = server.children("rewrite").chain(conditional);
    has_other_outcome
        || scope.history.has_skipped_steps
        || rewrites.any(|rewrite| {
            let test = ValueTest::Matches {
                regex: rewrite.word(1),
                ignores_case: false,
            };
            let matches = condition::passes(scope, scope.variables.path(), test, rewrite.id);
            matches.value() != Some(false)
        })
}

/// Returns the item of `send_header` for a `proxy_set_header`, unless weir sets the header itself.
fn sent_header(scope: &NginxScope<'_>, header: &OldDirective) -> Result<Option<String>, Obstacle> {
    let name = header.word(1);
    if matches!(
        &*name.to_ascii_lowercase(),
        "host" | "connection" | "upgrade" | "content-length" | "transfer-encoding" | "proxy"
    ) {
        let why = "weir sets or removes this header for the service itself";
        scope.report.not_needed(header.id, why);
        return Ok(None);
    }
    let value = variables::value(scope, header.word(2), header.id);
    let template = value.and_then(|value| value.template());
    let template = template.ok_or("weir has no variable for a header that the service expects")?;
    let line = format!("{name}: {template}");
    if weir_config::credential(&line).is_some() && !template.contains('{') {
        return Err("the service expects a secret, which is not copied; see send_header");
    }
    scope.report.carried(header.id);
    Ok(Some(quoted(&line)))
}

/// Returns the place to which an internal request for a fixed path leads.
pub(super) fn find_place<'a>(place: &RequestPlace<'a>, path: &str) -> Option<RequestPlace<'a>> {
    if path.starts_with('@') {
        return Some(
            place
                .outside()
                .enter(LocationBlock::named(place.server(), path)?),
        );
    }
    if !path.starts_with('/') || path.contains(['$', '?']) {
        return None;
    }
    let mut outside = place.outside();
    let query = QueryState::Replaced(WordValue::default());
    outside.scope.variables.rewrite(path.into(), query);
    match location::choices(place.server(), &outside.scope).first() {
        Some(choice) => (choice.when.value() == Some(true)).then(|| outside.at(choice)),
        None => Some(outside),
    }
}

/// Runs the `set` directives of a location; `None` if it has other steps before a `return`.
fn with_assignments(mut place: RequestPlace<'_>) -> Option<RequestPlace<'_>> {
    for directive in &place.location()?.block.block {
        match directive.name() {
            "set" => {
                variables::assign(
                    &mut place.scope,
                    directive,
                    &Predicate::constant(true),
                    None,
                );
            }
            "if" | "rewrite" => return None,
            _ => {}
        }
    }
    Some(place)
}

/// Returns the `login` of `forward_auth` for the `error_page` of status 401.
fn login(place: &RequestPlace<'_>, page: &OldDirective) -> Option<String> {
    let report = place.scope.report;
    let target = page.words.last()?;
    if !target.starts_with(['@', '/']) {
        return login_url(&place.scope, target, page.id);
    }
    let inner = with_assignments(find_place(place, target)?)?;
    let block = inner.block();
    let url = match block.children("return").next() {
        Some(redirect) => {
            let url = match redirect.rest(1) {
                [status, url] if matches!(&**status, "302" | "303" | "307") => url,
                [url] if url.contains(':') => url,
                _ => return None,
            };
            if redirect.has("303") || redirect.has("307") {
                report.different(redirect.id, "weir redirects to the login with 302");
            }
            login_url(&inner.scope, url, redirect.id)?
        }
        None if target.starts_with('/') && inner.scope.find("internal").is_none() => {
            let text = "weir redirects to the login page instead of sending it with the status, \
                        and passes the original address in the parameter rd";
            report.different(page.id, text);
            format!("{target}?rd={{target}}")
        }
        None => return None,
    };
    for directive in block.children("add_header").chain([block, page]) {
        report.carried(directive.id);
    }
    Some(url)
}

fn login_url(scope: &NginxScope<'_>, word: &str, from: DirectiveId) -> Option<String> {
    let value = variables::value(scope, word, from)?;
    if value.variable() == Some(&RequestVariable::AuthHeader("location".to_owned())) {
        scope.report.carried(from);
        return Some("{location}".to_owned());
    }
    let (page, query) = value.split_query();
    let mut url = page.template()?;
    if let Some(query) = query {
        let known = query.without_unknown();
        if known != query {
            let text = "weir lacks a variable in the query of this address, and leaves it empty";
            scope.report.different(from, text);
        }
        if known.constant().is_none() {
            let text = "weir percent-encodes the variables in the query of the login address";
            scope.report.different(from, text);
        }
        url = format!("{url}?{}", known.template()?);
    }
    scope.report.carried(from);
    Some(url)
}
