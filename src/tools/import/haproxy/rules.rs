//! Puts the rules of frontends and backends into the order in which HAProxy applies them.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use super::acl::AclReader;
use super::actions::ActionReader;
use super::errorfile::error_pages;
use super::{HaproxyFile, ProxySection, backend, bind};
use crate::document::{InlineTable, TomlKeys, array, quoted};
use crate::key::{Key, MessageSide};
use crate::keys::{self, CLOSED, HeaderChange, fixed_response};
use crate::model::{OldLogTarget, Translation, VirtualServer};
use crate::predicate::Predicate;
use crate::report::DirectiveId;
use crate::routes::{ProxyRule, RuleEffect};

/// The keywords for requests, in the order in which they apply. After `allow` or `accept`, a
/// request skips the other rules of its step.
pub(super) const REQUEST_STEPS: [&str; 8] = [
    "tcp-request:connection",
    "tcp-request:session",
    "tcp-request:content",
    "block",
    "http-request:*",
    "req*",
    "redirect",
    "tcp-response:content",
];

/// The differences from weir that apply to every HTTP frontend.
const GENERAL_DIFFERENCES: [&str; 6] = [
    "a client that leaves aborts its request, as with abortonclose; see ignore_client_abort",
    "weir responds with 400 to a request whose lines end in a bare LF",
    "weir responds with 400 to a target with bytes outside ASCII and to a malformed host; on a \
     site with rules for paths, also to a path with a \"..\" segment, a backslash or a leading \
     \"//\" that could evade a rule",
    "weir sends X-Forwarded-For, X-Forwarded-Proto, X-Request-Id and, behind another proxy, \
     CDN-Loop; it drops the forwarding headers of clients that are not in trusted_proxies",
    "the response headers of a route also apply to the responses of weir itself, such as 401",
    "a rule that sets or removes the request header X-A also removes X_A and X.A; a header line \
     that several rules add is added once",
];

const ONLY_HTTP: &str = "has no effect in mode tcp";

const RELAYED: &str = "the frontend also has backends in mode tcp, so weir relays connections \
    without reading HTTP or changing headers; give this backend an http listener";

struct FrontendRules<'a, 'f> {
    file: &'f HaproxyFile<'a>,
    frontend: &'f ProxySection<'a>,
    /// The reader of the frontend's rules for requests.
    acls: &'f AclReader<'a, 'f>,
    is_tcp: bool,
    /// The port for servers that have none.
    port: Option<u16>,
    /// The frontend's rules for responses, which follow those of each backend.
    response: Vec<ProxyRule>,
    backends: HashMap<&'a str, Rc<[ProxyRule]>>,
    translation: &'f mut Translation,
}

pub(super) fn add_proxies(file: &HaproxyFile<'_>, translation: &mut Translation) {
    for proxy in &file.proxies {
        if proxy.is_frontend() && !proxy.is_disabled() {
            add_frontend(file, proxy, translation);
        }
    }
    let used: HashSet<_> = translation.groups.iter().map(|group| group.from).collect();
    for proxy in &file.proxies {
        let is_unused = !used.contains(&proxy.section.id) && !proxy.all(&["server*"]).is_empty();
        if !is_unused && !proxy.is_disabled() {
            continue;
        }
        for line in &proxy.section.block {
            if !file.report.is_marked(line.id) {
                file.report
                    .not_needed(line.id, "no rule that is carried over uses this section");
            }
        }
    }
}

fn add_frontend<'a>(
    file: &HaproxyFile<'a>,
    proxy: &ProxySection<'a>,
    translation: &mut Translation,
) {
    let from = proxy.section.id;
    let targets = proxy.all(&["use_backend", "default_backend"]);
    let mut lines = proxy.section.block.iter();
    let has_statistics =
        lines.any(|line| line.name() == "stats" || line.has("prometheus-exporter"));
    if has_statistics && targets.is_empty() && proxy.all(&["server*"]).is_empty() {
        return bind::add_admin(proxy, translation);
    }
    // HAProxy reads HTTP as soon as a connection gets to a backend in that mode.
    let mut backends = targets.iter().map(|target| file.backend(target.word(1)));
    let has_http_backends =
        !targets.is_empty() && backends.all(|backend| backend.is_some_and(ProxySection::is_http));
    let is_tcp = !proxy.is_http() && !has_http_backends;
    if !is_tcp {
        for difference in GENERAL_DIFFERENCES {
            file.report.different_everywhere(difference);
        }
    }
    let binds = bind::read(file, proxy, is_tcp, translation);
    let mut ports: Vec<u16> = binds.iter().map(|bound| bound.port).collect();
    ports.dedup();
    let captures = proxy.captured_headers().into_iter().map(str::to_owned);
    let hints = &mut translation.log_hints;
    hints
        .captures
        .insert(proxy.name().to_owned(), captures.collect());
    hints.ports.insert(proxy.name().to_owned(), ports.clone());

    let mut reader = ActionReader::new(AclReader::new(file, proxy, is_tcp));
    let mut frontend = FrontendRules {
        file,
        frontend: proxy,
        acls: &reader.acls,
        is_tcp,
        port: if ports.len() == 1 {
            ports.first().copied()
        } else {
            None
        },
        response: response_rules(&reader.acls),
        backends: HashMap::new(),
        translation,
    };
    let choice = frontend.choice();
    let rules = request_rules(&mut reader, choice);
    add_access_log(file, proxy, translation);
    let server = Rc::new(VirtualServer {
        name: proxy.name().to_owned(),
        hosts: Vec::new(),
        keys: TomlKeys::default(),
        rules,
        from,
    });
    bind::add_frontends(binds, &reader.listener, is_tcp, &server, translation);
}

fn add_access_log(file: &HaproxyFile<'_>, proxy: &ProxySection<'_>, translation: &mut Translation) {
    let formats = [
        "option:httplog",
        "option:httpslog",
        "option:tcplog",
        "log-format",
    ];
    if let Some(log) = proxy.all(&["log"]).pop().filter(|line| line.name() != "no")
        && let Some(format) = proxy.setting(&formats)
    {
        let sinks = if log.word(1) == "global" {
            file.global.all(&["log"])
        } else {
            vec![log]
        };
        let target = if sinks.iter().any(|sink| sink.word(1).starts_with("std")) {
            OldLogTarget::Stdout
        } else {
            OldLogTarget::File
        };
        translation.access_log(target, "httplog", format.id, file.report);
        if format.name() == "log-format" {
            let text = "the access log has the format httplog; see template in [access_log]";
            file.report.different(format.id, text);
        }
    }
}

/// Returns a proxy's settings and rules for requests, followed by `rest`.
fn request_rules(reader: &mut ActionReader<'_, '_>, rest: Vec<ProxyRule>) -> Rc<[ProxyRule]> {
    let AclReader {
        file,
        proxy,
        is_tcp,
        ..
    } = reader.acls;
    let mut rest: Rc<[ProxyRule]> = rest.into();
    for keyword in REQUEST_STEPS.into_iter().rev() {
        let mut rules = Vec::new();
        for line in proxy.all(&[keyword]) {
            if !is_tcp || keyword.starts_with("tcp-") {
                rules.extend(reader.rule(line, &rest));
            } else if proxy.is_http() {
                file.report.missing(line.id, RELAYED);
                let guard = reader.rule(line, &rest).filter(|rule| rule.is_guard);
                rules.extend(guard.map(|rule| ProxyRule::placeholder(rule.when, CLOSED, line.id)));
            } else {
                file.report.not_needed(line.id, ONLY_HTTP);
            }
        }
        if !rules.is_empty() {
            rules.extend(rest.iter().cloned());
            rest = rules.into();
        }
    }
    if is_tcp {
        return rest;
    }
    let first = ProxyRule::change(settings(file, proxy), proxy.section.id);
    [first].into_iter().chain(rest.iter().cloned()).collect()
}

/// Returns the rules for responses of the proxy whose rules for requests `requests` reads.
fn response_rules(requests: &AclReader<'_, '_>) -> Vec<ProxyRule> {
    let AclReader {
        file,
        proxy,
        is_tcp,
        ..
    } = *requests;
    let mut reader = ActionReader::new(requests.followed_by(proxy, MessageSide::Response));
    let mut rules = Vec::new();
    for line in proxy.all(&["http-response:*", "rsp*", "http-after-response:*"]) {
        if is_tcp {
            if proxy.is_http() {
                file.report.missing(line.id, RELAYED);
            } else {
                file.report.not_needed(line.id, ONLY_HTTP);
            }
            continue;
        }
        rules.extend(reader.rule(line, &[].into()));
        if line.name() == "http-after-response" {
            file.report
                .different(line.id, "applies only to the responses of backends");
        }
    }
    rules
}

/// Returns the route keys for the settings that a frontend and a backend can both have.
fn settings(file: &HaproxyFile<'_>, proxy: &ProxySection<'_>) -> TomlKeys {
    let report = file.report;
    let mut keys = TomlKeys::default();
    for page in error_pages(file, proxy) {
        if page.response.status != page.error {
            report.different(page.from, "weir keeps the status of the error");
        }
        keys.put(
            Key::ErrorPage,
            &page.error.to_string(),
            page.table(),
            page.from,
        );
    }
    if let Some(algorithm) = proxy.setting(&["compression:algo", "compression:algo-res"]) {
        let mut types = Vec::new();
        for line in proxy.all(&["compression:type", "compression:type-res"]) {
            report.carried(line.id);
            report.used_by(line.id, algorithm.id);
            types.extend(line.rest(2).iter().map(|name| quoted(name)));
        }
        types.sort();
        types.dedup();
        let table = InlineTable::new("types", array(types.clone())).to_string();
        let value = if types.is_empty() { "true" } else { &table };
        keys.set(Key::Compression, value, algorithm.id);
    }
    if proxy.is_frontend()
        && let Some((time, line)) = proxy.timeout(&["timeout:client", "clitimeout"])
    {
        keys::timeout(&mut keys, Key::TimeoutsBody, time, line.id, report);
    }
    keys
}

impl<'a> FrontendRules<'a, '_> {
    /// Returns the rules that choose a backend.
    fn choice(&mut self) -> Vec<ProxyRule> {
        let acls = self.acls;
        let file = self.file;
        let mut rules = Vec::new();
        for line in self.frontend.all(&["use_backend"]) {
            file.report.carried(line.id);
            let when = acls.condition(line).stateless(line.id, file.report);
            if self.is_tcp && when.value() == Some(true) && line.has("if") {
                let text = "weir cannot tell connections apart in this way, so all of them use \
                            this backend; only a site with hosts separates TLS from the rest";
                file.report.missing(line.id, text);
            }
            let format = line.word(1);
            let names = if format.contains("%[") {
                acls.backend_names(format, line.id)
            } else {
                let only = (Predicate::constant(true), format.to_owned());
                file.backend(format).map(|_| vec![only])
            };
            let Some(names) = names else {
                let text = format!(
                    "weir cannot determine the backend, so a placeholder responds with {CLOSED}; \
                     see [[shard]]"
                );
                file.report.missing(line.id, text);
                rules.push(ProxyRule::placeholder(when, CLOSED, line.id));
                continue;
            };
            for (has_name, name) in names {
                // If no backend has the name, HAProxy takes the default.
                let inner = match file.backend(&name) {
                    Some(backend) => self.backend(backend),
                    None => [self.default_backend()].into(),
                };
                let is_guard = inner.iter().any(|rule| rule.is_guard);
                let when = Predicate::all([when.clone(), has_name]);
                rules.push(ProxyRule {
                    is_guard,
                    ..ProxyRule::new(when, RuleEffect::Enter(inner), line.id)
                });
            }
        }
        rules.push(self.default_backend());
        rules
    }

    fn default_backend(&mut self) -> ProxyRule {
        let frontend = self.frontend;
        let line = frontend.setting(&["default_backend"]);
        let from = line.unwrap_or(frontend.section).id;
        let backend = match line {
            Some(line) => self.file.backend(line.word(1)),
            None => Some(frontend).filter(|proxy| proxy.is_backend()),
        };
        let Some(backend) = backend else {
            if line.is_some() {
                self.file
                    .report
                    .missing(from, "there is no backend with this name");
            }
            return ProxyRule::finish(fixed_response(CLOSED, from), from);
        };
        ProxyRule::new(
            Predicate::constant(true),
            RuleEffect::Enter(self.backend(backend)),
            from,
        )
    }

    fn backend(&mut self, proxy: &ProxySection<'a>) -> Rc<[ProxyRule]> {
        if let Some(known) = self.backends.get(proxy.name()) {
            return Rc::clone(known);
        }
        let file = self.file;
        let from = proxy.section.id;
        // The rules of a `listen` section run once, as those of the frontend.
        let is_frontend = from == self.frontend.section.id;
        let acls = if is_frontend {
            AclReader::new(file, proxy, self.is_tcp)
        } else {
            self.acls.followed_by(proxy, MessageSide::Request)
        };
        let mut reader = ActionReader::new(acls);
        if self.is_tcp && proxy.is_http() {
            file.report.different(from, RELAYED);
        }
        let mut rules = Vec::new();
        match self.group(proxy, None) {
            Some(group) => {
                rules.push(ProxyRule::change(self.final_headers(proxy), from));
                if !is_frontend {
                    rules.extend(response_rules(&reader.acls));
                }
                rules.extend(self.response.iter().cloned());
                for line in proxy.all(&["use-server"]) {
                    let when = reader.acls.condition(line).stateless(line.id, file.report);
                    let server = self.group(proxy, Some(line.word(1)));
                    if let Some(keys) = file.report.read(line.id, server) {
                        rules.push(ProxyRule::new(when, RuleEffect::Finish(keys), line.id));
                    }
                }
                rules.push(ProxyRule::finish(group, from));
            }
            None => rules.push(without_servers(file, proxy, from)),
        }
        let rules = if is_frontend {
            rules.into()
        } else {
            request_rules(&mut reader, rules)
        };
        for key in &reader.listener.0 {
            file.report
                .missing(key.from, format!("write {} in the listener", key.name));
        }
        self.backends.insert(proxy.name(), Rc::clone(&rules));
        rules
    }

    /// Returns the keys for the headers that HAProxy adds after all rules.
    fn final_headers(&self, backend: &ProxySection<'a>) -> TomlKeys {
        let report = self.file.report;
        let mut keys = TomlKeys::default();
        if self.is_tcp {
            return keys;
        }
        let options = [self.frontend, backend].map(|proxy| proxy.setting(&["option:forwardfor"]));
        // The header is added once, with the name that the backend gives it.
        let mut lines = options.into_iter().flatten().rev();
        let named = lines.clone().find_map(|line| line.after("header"));
        let name = named.unwrap_or("X-Forwarded-For");
        for line in &mut lines {
            let value = Some("{client_address}");
            keys.extend(&keys::header(
                HeaderChange::AddToRequest,
                name,
                value,
                line,
                report,
            ));
            if line.has("except") || line.has("if-none") {
                report.different(line.id, "weir adds the address to every request");
            }
        }
        if let Some(line) = self.frontend.setting(&["unique-id-header"]) {
            let value = Some("{request_id}");
            keys.extend(&keys::header(
                HeaderChange::SetInRequest,
                line.word(1),
                value,
                line,
                report,
            ));
        }
        keys
    }

    /// Returns the key for the group of a backend, or of one of its servers.
    fn group(&mut self, proxy: &ProxySection<'a>, server: Option<&str>) -> Option<TomlKeys> {
        if proxy.is_disabled() {
            return None;
        }
        let (keys, backends) = backend::group(self.file, proxy, server, self.port, self.is_tcp);
        if backends.is_empty() {
            return None;
        }
        let from = proxy.section.id;
        let old_name = match server {
            Some(server) => format!("{}/{server}", proxy.name()),
            None => proxy.name().to_owned(),
        };
        let name = self.translation.group(&old_name, &keys, backends, from);
        Some(TomlKeys::one(Key::Group, quoted(&name), from))
    }
}

/// Returns the last rule of a backend without servers. Its page for 503 is a common way to send a
/// fixed response, and the backend itself a way to reject requests.
fn without_servers(
    file: &HaproxyFile<'_>,
    proxy: &ProxySection<'_>,
    from: DirectiveId,
) -> ProxyRule {
    let page = error_pages(file, proxy)
        .into_iter()
        .rfind(|page| page.error == 503);
    let keys = match page.filter(|page| page.response.status != 503) {
        Some(page) => {
            let response = page.response;
            let kind = response.content_type.as_deref();
            keys::page(response.status, &quoted(&response.body), kind, page.from)
        }
        None => fixed_response(503, from),
    };
    ProxyRule::guard(Predicate::constant(true), RuleEffect::Finish(keys), from)
}
