//! Who may use a location: addresses, passwords, other services and rate limits.

use weir_nginx::{RequestVariable, pcre};

use super::location::LocationBlock;
use super::place::{PlaceContent, RequestPlace};
use super::scope::NginxScope;
use super::{NginxImport, auth_request, descendants, parse, real_ip, table, upstream, variables};
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, file_content, quoted};
use crate::key::Key;
use crate::keys::FORBIDDEN;
use crate::model::UniqueNames;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, LIST_MAX, Predicate};
use crate::report::{DirectiveId, is_among};
use crate::routes::{ProxyRule, RuleEffect};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressVerdict {
    Allow,
    Deny,
}

/// The style in which `allow` and `deny` are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressStyle {
    /// As keys of the route, where they fit.
    Keys,
    /// As a route that rejects, because the keys of two locations would add up to one list.
    Route,
}

const CASES_MAX: usize = 8;

pub(super) fn rules<'a>(import: &NginxImport<'a>, place: &RequestPlace<'a>) -> Vec<ProxyRule> {
    rules_in_style(import, place, &place.scope, AddressStyle::Keys)
}

/// Returns the rules of a location that requests pass through before jumping elsewhere.
pub(super) fn rules_before_jump<'a>(
    import: &NginxImport<'a>,
    place: &RequestPlace<'a>,
    destination: &NginxScope<'a>,
) -> Vec<ProxyRule> {
    rules_in_style(import, place, destination, AddressStyle::Route)
}

/// Returns a place with the results of its authentication, which the named location `next` may use.
pub(super) fn after_passing<'a>(
    place: &RequestPlace<'a>,
    next: LocationBlock<'a>,
) -> RequestPlace<'a> {
    let destination = place.outside().enter(next);
    let has_error_pages = !destination.scope.error_pages().is_empty();
    let headers = destination.scope.all("proxy_set_header grpc_set_header");
    let steps = descendants(&next.block.block);
    let hides_headers = steps.iter().any(|step| match step.name() {
        "rewrite" => true,
        "return" => has_error_pages,
        "set" => {
            let mut values = headers.iter().map(|header| header.word(2));
            step.word(2).contains('$')
                && values.any(|value| value.contains(step.word(1).trim_start_matches('$')))
        }
        _ => false,
    });
    let mut passed = place.clone();
    // The keys for authentication also set its headers, so they must know the final ones.
    if hides_headers || !matches!(destination.content(), PlaceContent::Proxy(_)) {
        for set in place.scope.all("auth_request_set") {
            let unknown = RequestVariable::Unknown.into();
            passed.scope.variables.define(set.word(1), unknown, None);
        }
    } else {
        auth_request::define_variables(&mut passed.scope);
        passed.scope.history.has_password |= asks_for_password(&place.scope);
    }
    passed
}

/// `destination` is the scope whose headers the backend gets.
fn rules_in_style<'a>(
    import: &NginxImport<'a>,
    place: &RequestPlace<'a>,
    destination: &NginxScope<'a>,
    style: AddressStyle,
) -> Vec<ProxyRule> {
    let scope = &place.scope;
    let mut rules = unknown_guards(scope);
    rules.extend(rate_limits(import, scope));
    let mut methods = basic_auth(import, scope, destination);
    if let Some(request) = scope.enabled("auth_request") {
        methods.push(auth_request::rule(import, place, destination, request));
    }
    let lists = scope.all("allow deny");
    if scope.setting("satisfy").is_some_and(|how| how.has("any")) && !methods.is_empty() {
        let needs_more = has_verdict(&lists, AddressVerdict::Allow, scope).not();
        // A realm from a variable can be `off` for some requests, and then `deny` decides.
        let is_asked = Predicate::any(methods.iter().map(|method| method.when.clone()));
        let is_denied = has_verdict(&lists, AddressVerdict::Deny, scope);
        if let Some(first) = lists.first()
            && is_asked.value() != Some(true)
        {
            let when = Predicate::all([is_denied, is_asked.not()]);
            rules.push(ProxyRule::reject(when, FORBIDDEN, first.id));
        }
        for method in &mut methods {
            method.when = Predicate::all([needs_more.clone(), method.when.clone()]);
        }
    } else {
        rules.extend(addresses(&lists, scope, style));
    }
    rules.extend(methods);
    let checked = rules.into_iter().map(|rule| {
        let delegated = scope.delegate_if_unknown(&rule.when, rule.from);
        delegated.unwrap_or(rule)
    });
    checked.collect()
}

/// Returns a rule for each directive in force that may reject requests and has no equivalent.
pub(super) fn unknown_guards(scope: &NginxScope<'_>) -> Vec<ProxyRule> {
    let all = Predicate::constant(true);
    let mut rules = Vec::new();
    for guard in scope.at_all_levels(table::GUARDS) {
        if is_among(guard.name(), table::NO_GUARDS) {
            continue;
        }
        if guard.name() == parse::UNREAD_INCLUDE {
            rules.push(ProxyRule::placeholder(all.clone(), FORBIDDEN, guard.id));
        } else if scope.is_set_to(guard.name(), "off") {
            let why = "weir does not have what this turns off";
            scope.report.not_needed(guard.id, why);
        } else {
            let why = "weir cannot make this check itself, but can ask a service (forward_auth)";
            rules.push(scope.untranslatable(&all, FORBIDDEN, guard.id, why));
        }
    }
    rules
}

/// Returns a rule for each realm that `auth_basic` can have.
fn basic_auth<'a>(
    import: &NginxImport<'a>,
    scope: &NginxScope<'a>,
    destination: &NginxScope<'a>,
) -> Vec<ProxyRule> {
    let Some(realm) = scope.enabled("auth_basic") else {
        return Vec::new();
    };
    let Some(users) = scope.setting("auth_basic_user_file") else {
        return Vec::new();
    };
    let cases = variables::cases(scope, realm.word(1), realm.id);
    let path = match variables::constant(scope, users.word(1), users.id) {
        Some(path) if cases.len() <= CASES_MAX => path,
        _ => {
            let why = "weir needs a fixed password file";
            return vec![scope.untranslatable(
                &Predicate::constant(true),
                FORBIDDEN,
                users.id,
                why,
            )];
        }
    };
    let content = file_content(&import.directory.find(&path));
    let header = user_header(destination).map(|header| {
        if realm.word(1).contains('$') || scope.is_set_to("satisfy", "any") {
            scope.report.different(header.id, table::UNVERIFIED_USER);
        }
        scope.report.different(header.id, table::SITE_WIDE_HEADER);
        quoted(header.word(1))
    });
    let mut rules = Vec::new();
    for case in variables::exclusive(&cases) {
        let name = case.value.constant().unwrap_or("Restricted");
        if name != "off" {
            let table = InlineTable::new("users", &content)
                .with("realm", quoted(name))
                .with_some("user_header", header.as_ref());
            let change = RuleEffect::Change(TomlKeys::one(Key::BasicAuth, table, users.id));
            rules.push(ProxyRule::guard(case.when, change, realm.id));
        }
    }
    rules
}

/// Returns the `proxy_set_header` that passes on the name which `auth_basic` has verified.
pub(super) fn user_header<'a>(scope: &NginxScope<'a>) -> Option<&'a OldDirective> {
    if !asks_for_password(scope) && !scope.history.has_password {
        return None;
    }
    let mut headers = scope.all("proxy_set_header").into_iter();
    headers.find(|header| header.word(2) == "$remote_user")
}

pub(super) fn asks_for_password(scope: &NginxScope<'_>) -> bool {
    let realm = scope.find("auth_basic");
    realm.is_some_and(|realm| realm.word(1) != "off")
        && scope.find("auth_basic_user_file").is_some()
}

/// Returns the rule for `allow` and `deny`, of which the first match decides.
fn addresses(
    lists: &[&OldDirective],
    scope: &NginxScope<'_>,
    style: AddressStyle,
) -> Option<ProxyRule> {
    let from = lists.first()?.id;
    let is_denied = has_verdict(lists, AddressVerdict::Deny, scope);
    let end = lists.iter().position(|entry| entry.word(1) == "all");
    let named = &lists[..end.unwrap_or(lists.len())];
    let denies_rest = end.is_some_and(|end| verdict(lists[end]) == AddressVerdict::Deny);
    let networks: Option<Vec<Pattern>> = named
        .iter()
        .map(|entry| Pattern::network(entry.word(1)))
        .collect();
    // In weir, `deny` takes precedence, and an `allow` denies all others.
    let allows: Vec<bool> = named
        .iter()
        .map(|entry| verdict(entry) == AddressVerdict::Allow)
        .collect();
    let fits = style == AddressStyle::Keys
        && real_ip::address_mismatch(scope).is_none()
        && named.len() <= LIST_MAX
        && allows.is_sorted()
        && denies_rest == allows.contains(&true);
    let networks = match networks {
        Some(networks) if fits => networks,
        _ => return Some(ProxyRule::reject(is_denied, FORBIDDEN, from)),
    };
    let mut keys = TomlKeys::default();
    for (entry, network) in named.iter().zip(networks) {
        let key = match verdict(entry) {
            AddressVerdict::Allow => Key::Allow,
            AddressVerdict::Deny => Key::Deny,
        };
        keys.push_text(key, &network.text(), entry.id);
    }
    Some(ProxyRule::change(keys, from))
}

fn verdict(entry: &OldDirective) -> AddressVerdict {
    if entry.name() == "allow" {
        AddressVerdict::Allow
    } else {
        AddressVerdict::Deny
    }
}

/// Returns the condition under which the first matching `allow` or `deny` has a verdict.
pub(super) fn has_verdict(
    lists: &[&OldDirective],
    wanted: AddressVerdict,
    scope: &NginxScope<'_>,
) -> Predicate {
    let mut result = Predicate::constant(false);
    let runs = lists.chunk_by(|left, right| verdict(left) == verdict(right));
    for run in runs.rev() {
        let matches = Predicate::any(run.iter().map(|entry| address_matches(entry, scope)));
        result = if verdict(run[0]) == wanted {
            Predicate::any([matches, result])
        } else {
            Predicate::all([matches.not(), result])
        }
        .bounded();
    }
    result
}

fn address_matches(entry: &OldDirective, scope: &NginxScope<'_>) -> Predicate {
    scope.report.carried(entry.id);
    match (entry.word(1), Pattern::network(entry.word(1))) {
        ("all", _) => Predicate::constant(true),
        (_, Some(network)) => client_test(scope, network, entry.id),
        (_, None) => {
            let text = "is not an IP address or network";
            scope.report.missing(entry.id, text);
            Predicate::Unknown
        }
    }
}

/// Returns the condition that `$remote_addr` is in a network.
pub(super) fn client_test(
    scope: &NginxScope<'_>,
    network: Pattern,
    from: DirectiveId,
) -> Predicate {
    scope.server().address_test.set(Some(from));
    match real_ip::address_mismatch(scope) {
        Some(why) => {
            scope.report.missing(from, why);
            Predicate::Unknown
        }
        None => Predicate::test(Attribute::Client, vec![network]),
    }
}

fn rate_limits<'a>(import: &NginxImport<'a>, scope: &NginxScope<'a>) -> Vec<ProxyRule> {
    let mut rules = Vec::new();
    for limit in scope.all("limit_req") {
        if let Some(rule) = rate_limit(import, scope, limit) {
            let text = "requests beyond the limit get 429 at once; limits with another burst are \
                        counted separately";
            scope.report.different(limit.id, text);
            rules.push(rule);
        } else {
            let text = "weir cannot count by the key of this zone; see rate_limit";
            scope.report.missing(limit.id, text);
        }
    }
    for limit in scope.all("limit_conn") {
        let text = "weir limits connections only per listener; see connections_max_per_client";
        scope.report.missing(limit.id, text);
    }
    rules
}

fn rate_limit<'a>(
    import: &NginxImport<'a>,
    scope: &NginxScope<'a>,
    limit: &OldDirective,
) -> Option<ProxyRule> {
    let name = limit.parameter("zone")?;
    let zone = import.rate_zones.get(name)?;
    let (requests, unit) = zone.parameter("rate")?.split_once("r/")?;
    let requests: u32 = requests.parse().ok()?;
    let burst = limit.parameter("burst").unwrap_or("0");
    let burst = burst.parse::<u32>().ok()?.saturating_add(1);
    let cases = variables::cases(scope, zone.word(1), zone.id);
    if cases.len() > CASES_MAX {
        return None;
    }
    // Requests with an empty key do not count.
    let mut counted = variables::exclusive(&cases);
    counted.retain(|case| !case.value.is_empty());
    let [case] = &counted[..] else {
        return None;
    };
    let key = match case.value.variable()? {
        RequestVariable::ClientAddress => None,
        variable => Some(upstream::request_key(variable)?),
    };
    scope.report.carried(zone.id);
    let shared = quoted(&UniqueNames::default().claim(&format!("{name}-{burst}")));

    let table = InlineTable::new("zone", shared)
        .with("requests", requests)
        .with("per", quoted(&format!("1{unit}")))
        .with("burst", burst)
        .with_some("key", key);
    let mut keys = TomlKeys::default();
    keys.put(Key::RateLimit, name, table, limit.id);
    let change = RuleEffect::Change(keys);
    Some(ProxyRule::new(case.when.clone(), change, limit.id))
}

/// Returns the condition under which `$invalid_referer` is set.
pub(super) fn invalid_referer(scope: &NginxScope<'_>, user: DirectiveId) -> Predicate {
    let directives = scope.all("valid_referers");
    if directives.is_empty() {
        return Predicate::constant(false);
    }
    scope.report.different(user, table::REPEATED_HEADER);
    let header = Attribute::Header("referer".to_owned());
    let is_present = Predicate::regex(&header, "^", false);
    let mut valid = Vec::new();
    for directive in directives {
        scope.report.carried(directive.id);
        scope.report.used_by(directive.id, user);
        for word in directive.rest(1) {
            match &**word {
                "none" => valid.push(is_present.clone().not()),
                "blocked" => {
                    let is_url = Predicate::regex(&header, "^(?:http://....|https://...)", true);
                    valid.push(Predicate::all([is_present.clone(), is_url.not()]));
                }
                "server_names" => {
                    let lists = scope.all("server_name");
                    let names = lists.iter().flat_map(|list| list.rest(1));
                    valid.extend(names.map(|name| referer_matches(&header, name)));
                }
                name => valid.push(referer_matches(&header, name)),
            }
        }
    }
    Predicate::any(valid).not()
}

fn referer_matches(header: &Attribute, name: &str) -> Predicate {
    if let Some(regex) = name.strip_prefix('~').map(pcre::translate) {
        return match regex.strip_prefix('^') {
            Some(rest) if !rest.contains(['^', '|']) => {
                Predicate::regex(header, &format!("^https?://{rest}"), true)
            }
            None if !regex.contains('^') => {
                Predicate::regex(header, &format!("^https?://.*(?:{regex})"), true)
            }
            _ => Predicate::Unknown,
        };
    }
    let (host, path) = name.split_at(name.find('/').unwrap_or(name.len()));
    let subdomains = if host.starts_with('.') {
        r"(?:[^/:]+\.)?"
    } else {
        ""
    };
    let host = regex::escape(host.trim_start_matches('.')).replace(r"\*", "[^/:]+");
    let end = if path.is_empty() {
        "(?:[:/]|$)".to_owned()
    } else {
        format!("(?::[^/]*)?(?-i:{})", regex::escape(path))
    };
    Predicate::regex(header, &format!("^https?://{subdomains}{host}{end}"), true)
}
