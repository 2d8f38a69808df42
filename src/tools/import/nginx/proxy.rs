//! `proxy_pass` and the settings that shape the request for the backend.

use weir_nginx::{RequestVariable, pcre};

use super::place::RequestPlace;
use super::scope::NginxScope;
use super::value::WordValue;
use super::variables::{self, QueryState};
use super::{NginxImport, access, auth_request, headers, response, table, upstream};
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, quoted};
use crate::key::Key;
use crate::keys::{self, CLOSED, FORBIDDEN, HeaderChange, fixed_response};
use crate::predicate::Predicate;
use crate::report::DirectiveId;
use crate::routes::{ProxyRule, RuleEffect};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PassScheme {
    Http,
    Https,
    Grpc,
    Grpcs,
    Tcp,
}

/// The parts of the address in `proxy_pass`.
pub(super) struct PassTarget {
    pub(super) scheme: PassScheme,
    /// The name of an upstream, or an address.
    pub(super) host: String,
    pub(super) path: WordValue,
}

/// A `proxy_pass` or `grpc_pass` at the place where it applies.
struct ProxyPass<'p, 'a> {
    place: &'p RequestPlace<'a>,
    directive: &'p OldDirective,
    /// Whether a `break` has followed a rewrite, so that nginx ignores a fixed path.
    is_path_final: bool,
}

/// Returns the rules for the requests that a place passes on, including its access rules.
pub(super) fn rules<'a>(
    import: &mut NginxImport<'a>,
    place: &RequestPlace<'a>,
    directive: &OldDirective,
    is_path_final: bool,
) -> Vec<ProxyRule> {
    let from = directive.id;
    let mut responded = place.clone();
    auth_request::define_variables(&mut responded.scope);
    let scope = &responded.scope;
    import.proxied.extend(place.block_ids());
    let mut rules = response::changes(import, &responded, None);
    rules.extend(access::rules(import, place));
    let pass = ProxyPass {
        place: &responded,
        directive,
        is_path_final,
    };
    let default_scheme = if directive.name() == "grpc_pass" {
        "grpc"
    } else {
        ""
    };
    for case in variables::cases(scope, directive.word(1), from) {
        let target = PassTarget::parse(&case.value, default_scheme);
        let why = "weir needs a fixed backend and a path that it can build";
        let inner = match target.and_then(|target| pass.rules(import, &target)) {
            Some(inner) => inner,
            None => vec![scope.delegate(&Predicate::constant(true), from, why).unwrap_or_else(|| {
                let text = format!(
                    "{why}, so some or all of these requests get {CLOSED}; write a route for each \
                     backend, or a [[shard]] rule"
                );
                scope.report.missing(from, text);
                ProxyRule::finish(fixed_response(CLOSED, from), from)
            })],
        };
        rules.push(scope.guard(case.when, inner, from));
    }
    rules
}

/// Returns the rules of a server in `stream`.
pub(super) fn relay_rules<'a>(
    import: &mut NginxImport<'a>,
    scope: &NginxScope<'a>,
) -> Vec<ProxyRule> {
    let mut rules = access::unknown_guards(scope);
    let lists = scope.all("allow deny");
    if let Some(first) = lists.first() {
        let is_denied = access::has_verdict(&lists, access::AddressVerdict::Deny, scope);
        rules.push(ProxyRule::reject(is_denied, FORBIDDEN, first.id));
    }
    let Some(pass) = scope.setting("proxy_pass") else {
        return rules;
    };
    for case in variables::cases(scope, pass.word(1), pass.id) {
        let keys = match case.value.constant() {
            Some("") => fixed_response(CLOSED, pass.id),
            Some(host) => {
                let target = PassTarget {
                    scheme: PassScheme::Tcp,
                    host: host.to_owned(),
                    path: WordValue::default(),
                };
                let group = upstream::group(import, scope, pass, &target);
                TomlKeys::one(Key::Group, quoted(&group), pass.id)
            }
            None => {
                let text = "weir needs a fixed backend; see [[shard]]";
                scope.report.missing(pass.id, text);
                fixed_response(CLOSED, pass.id)
            }
        };
        rules.push(ProxyRule::guard(
            case.when,
            RuleEffect::Finish(keys),
            pass.id,
        ));
    }
    rules
}

impl PassScheme {
    pub(super) fn is_tls(self) -> bool {
        matches!(self, PassScheme::Https | PassScheme::Grpcs)
    }

    pub(super) fn is_grpc(self) -> bool {
        matches!(self, PassScheme::Grpc | PassScheme::Grpcs)
    }

    /// Returns the beginning of the names of the directives for this protocol.
    pub(super) fn prefix(self) -> &'static str {
        if self.is_grpc() { "grpc" } else { "proxy" }
    }

    fn as_str(self) -> &'static str {
        if self.is_tls() { "https" } else { "http" }
    }
}

impl PassTarget {
    /// Returns `None` unless the scheme and the host are the same for all requests.
    pub(super) fn parse(url: &WordValue, default_scheme: &str) -> Option<PassTarget> {
        let text = url.beginning();
        let (name, rest) = text.split_once("://").unwrap_or((default_scheme, text));
        let scheme = match &*name.to_ascii_lowercase() {
            "http" => PassScheme::Http,
            "https" => PassScheme::Https,
            "grpc" => PassScheme::Grpc,
            "grpcs" => PassScheme::Grpcs,
            _ => return None,
        };
        let (host, after) = match rest.strip_prefix("unix:") {
            Some(socket) => match socket.find(':') {
                Some(end) => (&rest[..end + "unix:".len()], &socket[end + 1..]),
                None => (rest, ""),
            },
            None => rest.split_at(rest.find('/').unwrap_or(rest.len())),
        };
        let path = url.strip_prefix(&text[..text.len() - after.len()])?;
        // Any other variable could continue the host.
        let ends_host = path.is_empty()
            || path.beginning().starts_with('/')
            || path.begins_with(&RequestVariable::Target)
            || path.begins_with(&RequestVariable::Path);
        (ends_host && !host.is_empty()).then(|| PassTarget {
            scheme,
            host: host.to_owned(),
            path,
        })
    }

    /// Returns `$proxy_host`.
    fn authority(&self) -> &str {
        let port = if self.scheme.is_tls() { ":443" } else { ":80" };
        if self.host.starts_with("unix:") {
            "localhost"
        } else {
            self.host.strip_suffix(port).unwrap_or(&self.host)
        }
    }
}

impl<'a> ProxyPass<'_, 'a> {
    fn rules(&self, import: &mut NginxImport<'a>, target: &PassTarget) -> Option<Vec<ProxyRule>> {
        let from = self.directive.id;
        let mut keys = self.new_path(&target.path)?;
        let mut scope = self.place.scope.clone();
        let host = target.authority();
        scope.variables.define("proxy_host", host.into(), None);
        scope.report.carried(from);
        let prefix = target.scheme.prefix();
        let set = scope.all(&format!("{prefix}_set_header"));
        let mut names = set.iter().map(|header| header.word(1));
        if !names.any(|name| name.eq_ignore_ascii_case("host")) {
            keys.set_text(Key::RequestHost, host, from);
        }
        // Authentication sets these.
        let copied = auth_request::copied_headers(&scope).into_iter();
        let authenticated: Vec<DirectiveId> = copied
            .map(|(header, _)| header)
            .chain(access::user_header(&scope))
            .map(|header| header.id)
            .collect();
        let mut rules = Vec::new();
        for header in set
            .iter()
            .filter(|header| !authenticated.contains(&header.id))
        {
            let change = HeaderChange::SetInRequest;
            rules.extend(headers::rules(
                &scope,
                change,
                header.word(1),
                header.word(2),
                header,
            ));
        }
        for hidden in scope.all(&format!("{prefix}_hide_header")) {
            let name = hidden.word(1).to_ascii_lowercase();
            keys.push_text(Key::ResponseRemoveHeader, &name, hidden.id);
        }
        if let Some(read) = scope.setting(&format!("{prefix}_read_timeout"))
            && scope.is_in_location(read)
            && !upstream::retries_timeouts(import, &scope, target)
        {
            upstream::response_timeouts(read, &mut keys, scope.report);
        }
        let has_new_host = keys.has(Key::RequestHost) || rules.iter().any(sets_host);
        self.response_replacements(&scope, target, has_new_host, &mut keys);
        buffering(&scope, &mut keys, from);
        mirror(import, self.place, &mut keys);
        let group = upstream::group(import, &scope, self.directive, target);
        keys.set_text(Key::Group, &group, from);
        rules.push(ProxyRule::finish(keys, from));
        Some(rules)
    }

    fn has_variables(&self) -> bool {
        self.directive.word(1).contains('$')
    }

    /// Returns the key that changes the path, if it changes; `None` if weir cannot build the path.
    fn new_path(&self, own: &WordValue) -> Option<TomlKeys> {
        if self.has_variables() && !own.is_empty() {
            return self.path_with_variables(own);
        }
        let from = self.directive.id;
        let scope = &self.place.scope;
        let mut path = scope.variables.path().clone();
        if let Some(with) = own.constant().filter(|with| !with.is_empty())
            && !self.is_path_final
        {
            let prefix = self.place.location()?.pattern;
            scope.report.routine(from, table::DECODED_PATH);
            if scope.variables.has_original_path() {
                return Some(replace_prefix(prefix, with, from));
            }
            path = WordValue::from(with).join(&path.strip_prefix(prefix)?);
        }
        match scope.variables.query() {
            QueryState::Extended(parameters) | QueryState::Replaced(parameters)
                if !parameters.is_empty() =>
            {
                replace_whole(&path.join(&"?".into()).join(parameters), from)
            }
            _ => replace_whole(&path, from),
        }
    }

    /// With variables, the path in `proxy_pass` is the whole target for the backend.
    fn path_with_variables(&self, own: &WordValue) -> Option<TomlKeys> {
        let from = self.directive.id;
        let report = self.place.scope.report;
        if let Some(before) = own.strip_suffix(&RequestVariable::Target) {
            return Some(replace_prefix(
                "/",
                &format!("{}/", before.constant()?),
                from,
            ));
        }
        let without_query = own.strip_suffix(&RequestVariable::Query);
        let keys = replace_whole(without_query.as_ref().unwrap_or(own), from)?;
        report.routine(from, table::DECODED_PATH);
        if own.has(&RequestVariable::Path) {
            report.different(from, table::DECODED_NEWLINE);
        }
        if without_query.is_none() {
            report.different(from, table::QUERY_STAYS);
        }
        Some(keys)
    }

    /// Adds the keys for `proxy_redirect` and its relatives for cookies. By default weir would undo
    /// every change of the host and the path, whereas nginx replaces only the address of the
    /// backend.
    fn response_replacements(
        &self,
        scope: &NginxScope<'_>,
        target: &PassTarget,
        has_new_host: bool,
        keys: &mut TomlKeys,
    ) {
        let from = self.directive.id;
        let has_new_path = keys.has(Key::RequestReplacePath);
        let redirects = scope.all("proxy_redirect");
        let has_default = redirects.is_empty() || redirects.iter().any(|own| own.has("default"));
        // With only the host of the backend in Host, the two defaults do the same.
        let is_automatic = redirects.is_empty() && keys.has(Key::RequestHost) && !has_new_path;
        if has_default && !is_automatic && !self.has_variables() && !target.scheme.is_grpc() {
            let own = target.path.constant().filter(|path| !path.is_empty());
            let location = if own.is_some() {
                self.place.location()
            } else {
                None
            };
            let old = format!(
                "{}://{}{}",
                target.scheme.as_str(),
                target.host,
                own.unwrap_or("/")
            );
            let new = location.map_or("/", |location| location.pattern);
            if !target.host.starts_with("unix:") {
                let table = if old.ends_with('/') == new.ends_with('/') {
                    keys::replacement_table("prefix", &old, new)
                } else {
                    let regex = format!("^{}(.*)$", regex::escape(&old));
                    keys::replacement_table("regex", &regex, &format!("{new}$1"))
                };
                keys.put(Key::ResponseReplaceLocation, &old, table, from);
            }
        }
        let is_changed = !is_automatic && (has_new_host || has_new_path);
        for (name, key, is_changed) in [
            ("proxy_redirect", Key::ResponseReplaceLocation, is_changed),
            (
                "proxy_cookie_domain",
                Key::ResponseReplaceCookieDomain,
                has_new_host,
            ),
            (
                "proxy_cookie_path",
                Key::ResponseReplaceCookiePath,
                has_new_path,
            ),
        ] {
            for directive in scope.all(name) {
                if directive.words.len() == 2 {
                    scope.report.carried(directive.id);
                } else if let Some(table) = scope
                    .report
                    .read(directive.id, replacement(scope, directive))
                {
                    keys.put(key, directive.word(1), table, directive.id);
                }
            }
            if is_changed && !keys.has(key) {
                keys.set(key, false, from);
            }
        }
    }
}

fn sets_host(rule: &ProxyRule) -> bool {
    matches!(&rule.effect, RuleEffect::Change(keys) if keys.has(Key::RequestHost))
}

fn replace_prefix(prefix: &str, with: &str, from: DirectiveId) -> TomlKeys {
    if prefix == with {
        return TomlKeys::default();
    }
    // weir joins a prefix with exactly one slash, and nginx with whatever results.
    if with.contains('?') || prefix.ends_with('/') != with.ends_with('/') {
        let regex = format!("^{}(.*)$", regex::escape(prefix));
        return keys::replace_path(&regex, &format!("{with}$1"), from);
    }
    let table = keys::replacement_table("prefix", prefix, with);
    TomlKeys::one(Key::RequestReplacePath, table, from)
}

fn replace_whole(path: &WordValue, from: DirectiveId) -> Option<TomlKeys> {
    if path.variable() == Some(&RequestVariable::Path) {
        return Some(TomlKeys::default());
    }
    let with = path.replacement()?;
    let regex = with.regex.as_deref().unwrap_or("^");
    Some(keys::replace_path(regex, &with.text, from))
}

/// Returns the table for a directive such as `proxy_redirect OLD NEW`.
fn replacement(scope: &NginxScope<'_>, directive: &OldDirective) -> Option<InlineTable> {
    let old = directive.word(1);
    let Some(regex) = old.strip_prefix('~') else {
        let prefix = variables::constant(scope, old, directive.id)?;
        let with = variables::value(scope, directive.word(2), directive.id)?;
        let with = with.template()?;
        if directive.name() == "proxy_cookie_domain" {
            // nginx compares whole domains, without regard to case or a leading dot.
            let regex = format!("(?i)^{}$", regex::escape(prefix.trim_start_matches('.')));
            return Some(keys::replacement_table(
                "regex",
                &regex,
                with.trim_start_matches('.'),
            ));
        }
        return Some(keys::replacement_table("prefix", &prefix, &with));
    };
    let flag = if regex.starts_with('*') { "(?i)" } else { "" };
    let regex = regex.trim_start_matches('*');
    let mut matched = scope.clone();
    let variables = &mut matched.variables;
    variables.rewrite(RequestVariable::Path.into(), QueryState::Original);
    variables.capture(regex, false);
    let with = variables::value(&matched, directive.word(2), directive.id)?.url()?;
    let regex = format!("{flag}{}", pcre::translate(regex));
    Some(keys::replacement_table("regex", &regex, &with.text))
}

/// Adds the keys for buffers, which nginx has by default, and for clients that leave.
fn buffering(scope: &NginxScope<'_>, keys: &mut TomlKeys, pass: DirectiveId) {
    let is_grpc = scope.find("grpc_pass").is_some();
    for (name, key) in [
        ("proxy_request_buffering", Key::RequestBuffering),
        ("proxy_buffering", Key::ResponseBuffering),
    ] {
        let is_off = is_grpc || scope.is_set_to(name, "off");
        let from = scope.setting(name).map_or(pass, |setting| setting.id);
        keys.set_text(key, if is_off { "none" } else { "1GiB" }, from);
    }
    if let Some(setting) = scope.enabled("proxy_ignore_client_abort") {
        keys.set(Key::IgnoreClientAbort, true, setting.id);
    }
}

fn mirror<'a>(import: &mut NginxImport<'a>, place: &RequestPlace<'a>, keys: &mut TomlKeys) {
    let scope = &place.scope;
    let Some(mirror) = scope.enabled("mirror") else {
        return;
    };
    let copy = if scope.all("mirror").len() == 1 {
        auth_request::find_place(place, mirror.word(1))
    } else {
        None
    };
    let group = copy.and_then(|copy| {
        let pass = copy.block().children("proxy_pass").next()?;
        let target = PassTarget::parse(&variables::value(&copy.scope, pass.word(1), pass.id)?, "")?;
        scope.report.carried(pass.id);
        Some(upstream::group(import, &copy.scope, pass, &target))
    });
    if let Some(group) = scope.report.read(mirror.id, group) {
        let text = "the copy has the path and headers of the original";
        scope.report.different(mirror.id, text);
        let table = InlineTable::new("group", quoted(&group));
        keys.set(Key::Mirror, table, mirror.id);
    }
}
