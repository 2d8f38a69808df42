//! Translates nginx.conf: servers become frontends with rules, and upstreams become groups.

mod access;
mod auth_request;
mod condition;
mod copy;
mod delegate;
mod headers;
mod listen;
mod location;
mod parse;
mod place;
mod proxy;
mod real_ip;
mod response;
mod scope;
mod server;
mod table;
mod upstream;
mod value;
mod variables;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::directive::{EnvironmentLookup, OldDirective};
use crate::document::TomlKeys;
use crate::files::{self, ConfigDirectory};
use crate::key::Key;
use crate::keys::{self, CLOSED, FORBIDDEN};
use crate::model::{OldLogTarget, Translation, VirtualServer};
use crate::pattern::Pattern;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, Fidelity, ImportReport, is_among};
use crate::routes::ProxyRule;
use copy::{ConfigCopy, CopiedServer};
use delegate::{Delegate, DelegateEndpoint, DelegateNeed};
use listen::{ListenAddresses, NginxServer};
use place::RequestPlace;
use scope::{NginxContext, NginxScope};

/// Limits the work on hostile files, in which rewrites multiply the locations.
const STEPS_MAX: usize = 2_000_000;

/// The first port that the nginx behind weir may use. It is below the range of ephemeral ports.
const DELEGATE_PORT_MIN: u16 = 18081;

/// The state that the translations of all blocks share.
struct NginxImport<'a> {
    translation: Translation,
    directory: &'a ConfigDirectory,
    /// The content of the current `http` or `stream`.
    context: &'a [OldDirective],
    upstreams: HashMap<&'a str, &'a OldDirective>,
    rate_zones: HashMap<&'a str, &'a OldDirective>,
    /// The blocks in which weir passes requests to backends.
    proxied: HashSet<DirectiveId>,
    copied: Vec<CopiedServer<'a>>,
    /// The numbers in the configuration that could be ports.
    taken_ports: HashSet<u16>,
    steps_left: usize,
}

/// Translates a main file, or a file that `http` includes.
///
/// # Errors
/// Returns a syntax error with its line.
pub(crate) fn translate(
    path: &Path,
    text: &str,
    environment: EnvironmentLookup<'_>,
    report: &ImportReport,
) -> Result<Translation, String> {
    let directory = &ConfigDirectory::for_file(path);
    let top = parse::parse(path, text, directory, environment, report)?;
    let words = descendants(&top)
        .into_iter()
        .flat_map(|directive| &directive.words);
    let numbers = words.flat_map(|word| word.split([':', '/']));
    let mut import = NginxImport {
        translation: Translation::default(),
        directory,
        context: &top,
        upstreams: HashMap::new(),
        rate_zones: HashMap::new(),
        proxied: HashSet::new(),
        copied: Vec::new(),
        taken_ports: numbers.filter_map(|number| number.parse().ok()).collect(),
        steps_left: STEPS_MAX,
    };
    import.translation.tests_original_request = true;
    if let Some(user) = top.iter().find(|directive| directive.name() == "user") {
        let group = Some(user.word(2)).filter(|group| !group.is_empty());
        let translation = &mut import.translation;
        translation.set_user(user.word(1), group, user.id, report);
    }
    import.servers(&top, NginxContext::Http, report);
    let mut http = None;
    for block in &top {
        let context = match block.name() {
            "http" => NginxContext::Http,
            "stream" => NginxContext::Stream,
            _ => continue,
        };
        report.carried(block.id);
        import.servers(&block.block, context, report);
        if context == NginxContext::Http {
            http = Some(block);
        }
    }
    let copy = (!import.copied.is_empty()).then(|| match http {
        Some(http) => ConfigCopy::new(directory, Some(&top), &http.block, &import.copied),
        None => ConfigCopy::new(directory, None, &top, &import.copied),
    });
    import.note_others(&top, !import.proxied.is_empty(), copy.as_ref(), report);
    import.translation.nginx_config = copy.map(ConfigCopy::into_text);
    Ok(import.translation)
}

/// Returns the directives of a block at any depth, in the order of the file.
fn descendants(block: &[OldDirective]) -> Vec<&OldDirective> {
    let mut all = Vec::new();
    for directive in block {
        all.push(directive);
        all.extend(descendants(&directive.block));
    }
    all
}

impl<'a> NginxImport<'a> {
    /// Takes steps from the budget. Returns false, and reports the place, if none are left.
    fn spend(&mut self, steps: usize, place: &RequestPlace<'_>) -> bool {
        self.steps_left = self.steps_left.saturating_sub(steps);
        if self.steps_left == 0 {
            let text = format!("too many rewrites and locations; these requests get {CLOSED}");
            place.scope.report.missing(place.id(), text);
        }
        self.steps_left > 0
    }

    /// Translates the content of `http` or `stream`.
    fn servers(
        &mut self,
        block: &'a [OldDirective],
        context: NginxContext,
        report: &'a ImportReport,
    ) {
        self.context = block;
        self.upstreams.clear();
        for directive in block {
            match (directive.name(), directive.parameter("zone")) {
                ("upstream", _) => self.upstreams.insert(directive.word(1), directive),
                ("limit_req_zone", Some(zone)) => {
                    let name = zone.split(':').next().unwrap_or(zone);
                    self.rate_zones.insert(name, directive)
                }
                _ => None,
            };
        }
        let outer = NginxScope::new(block, context, report);
        let mut addresses = ListenAddresses::default();
        for directive in block
            .iter()
            .filter(|directive| directive.name() == "server")
        {
            report.carried(directive.id);
            let scope = outer.enter(&directive.block);
            let server = Rc::new(self.server(directive, scope.clone()));
            let mut listens: Vec<&OldDirective> = directive.children("listen").collect();
            if listens.is_empty() {
                listens.push(directive);
            }
            for listen in listens {
                addresses.add(listen, &server, &scope);
            }
            self.access_log(&server.server, &scope);
        }
        let frontends = addresses.into_frontends(outer.is_stream(), report);
        if !frontends.is_empty() && !outer.is_stream() {
            for opening in table::OPENINGS {
                report.note_everywhere(Fidelity::Different, opening);
            }
            for difference in table::GENERAL_DIFFERENCES {
                report.different_everywhere(difference);
            }
        }
        self.translation.frontends.extend(frontends);
    }

    fn server(&mut self, block: &'a OldDirective, mut scope: NginxScope<'a>) -> NginxServer {
        let (hosts, other_names) = listen::server_names(block, scope.report);
        let name = hosts.first().map_or("default".to_owned(), Pattern::text);
        let first_name = block.children("server_name").next();
        let own_name = first_name.map_or("", |names| names.word(1).trim_start_matches('.'));
        scope.variables.define("server_name", own_name.into(), None);
        scope.begin_server(None);
        let mut keys = self.certificates(&scope);
        let mut place = RequestPlace::new(block, scope);
        let mut rules = Vec::from_iter(self.client_auth(&place.scope, &mut keys));
        if place.scope.is_stream() {
            rules.extend(proxy::relay_rules(self, &place.scope));
        } else {
            rules.extend(self.http_rules(&mut place, &name));
        }
        NginxServer {
            server: Rc::new(VirtualServer {
                name,
                hosts,
                keys,
                rules: rules.into(),
                from: block.id,
            }),
            other_names,
            trust: real_ip::listener_keys(&place.scope),
            address_test: place.scope.server().address_test.get(),
        }
    }

    fn http_rules(&mut self, place: &mut RequestPlace<'a>, name: &str) -> Vec<ProxyRule> {
        if place.scope.is_set_to("underscores_in_headers", "on") {
            let text = "a rule that sets or removes the request header X-A also removes X_A";
            place.scope.report.different_everywhere(text);
        }
        let Some((need, endpoint)) = DelegateNeed::for_server(place).zip(self.next_endpoint())
        else {
            return server::rules(self, place);
        };
        let delegate = Delegate::new(&mut self.translation, place, name, &need, &endpoint);
        place.scope.begin_server(Some(delegate));
        let scope = &place.scope;
        let inherited = scope.at_all_levels("*_param *_set_header");
        for directive in descendants(&place.server().block)
            .into_iter()
            .chain(inherited)
        {
            if copy::lacks_variable(directive, "ssl_client_*") {
                let text = "behind weir, nginx knows only the subject of the client's certificate \
                            and whether it has one; other $ssl_client_ variables are empty";
                scope.report.missing(directive.id, text);
            }
        }
        let mut rules = Vec::from_iter(self.blind_copy(place));
        if need.is_total {
            rules.extend(scope.delegate_all(need.from, need.why));
        } else {
            rules.extend(server::rules(self, place));
        }
        let delegate = scope.server().delegate.iter();
        self.copied.push(CopiedServer {
            block: place.server(),
            endpoint,
            unreachable: delegate
                .flat_map(|delegate| delegate.unreachable_locations(place))
                .collect(),
        });
        rules
    }

    /// Returns a placeholder if the copy of a server would misidentify the client.
    fn blind_copy(&self, place: &RequestPlace<'a>) -> Option<ProxyRule> {
        let scope = &place.scope;
        let mut directives = descendants(&place.server().block);
        let mut inner = place.server().children("location");
        let has_own_trust = inner.any(|location| {
            let mut all = descendants(&location.block).into_iter();
            all.any(|directive| is_among(directive.name(), real_ip::DIRECTIVES))
        });
        directives.extend(scope.all("allow deny"));
        let socket = copy::unix_socket(place.server());
        if let Some(socket) = socket {
            let text = "behind weir, nginx and its scripts see clients of this socket as 127.0.0.1";
            scope.report.different(socket.id, text);
        }
        directives.extend(copy::used_definitions(self.context, &[place.server()]));
        let address_test = directives
            .into_iter()
            .find(|directive| match directive.name() {
                "allow" | "deny" => !directive.has("all"),
                "if" | "map" | "set" => directive
                    .words
                    .iter()
                    .any(|word| word.contains("remote_addr")),
                name => name == "geo",
            });
        scope
            .server()
            .address_test
            .set(address_test.map(|test| test.id));
        let is_blind =
            has_own_trust || socket.is_some() || real_ip::address_mismatch(scope).is_some();
        let test = match copy::test_of_identity(place.server(), self.context) {
            Some(test) => test,
            None if is_blind => address_test?,
            None => return None,
        };
        let text = format!(
            "behind weir, nginx would test another connection or address here; a placeholder \
             responds with {FORBIDDEN}"
        );
        scope.report.missing(test.id, text);
        Some(ProxyRule::placeholder(
            Predicate::constant(true),
            FORBIDDEN,
            test.id,
        ))
    }

    fn next_endpoint(&self) -> Option<DelegateEndpoint> {
        let mut free =
            (DELEGATE_PORT_MIN..=u16::MAX).filter(|port| !self.taken_ports.contains(port));
        Some(DelegateEndpoint {
            address: SocketAddr::from(([127, 0, 0, 1], free.nth(self.copied.len())?)),
            token: format!("{:032x}", u128::from_le_bytes(files::random()?)),
        })
    }

    /// Adds the certificates of a server, and returns the key that selects its only one. Among
    /// several, weir chooses by itself.
    fn certificates(&mut self, scope: &NginxScope<'a>) -> TomlKeys {
        let chains = scope.all("ssl_certificate");
        let mut keys = TomlKeys::default();
        for (chain, key) in chains.iter().zip(scope.all("ssl_certificate_key")) {
            let chain_path = self.directory.find(chain.word(1));
            let key_path = self.directory.find(key.word(1));
            let translation = &mut self.translation;
            let name = translation.certificate(&chain_path, &key_path, chain.id, scope.report);
            scope.report.carried(key.id);
            scope.report.used_by(key.id, chain.id);
            if let Some(name) = name
                && chains.len() == 1
            {
                keys.set_text(Key::Certificate, &name, chain.id);
            }
        }
        keys
    }

    /// Returns the file that a directive specifies.
    fn file(&self, scope: &NginxScope<'a>, directive: &str) -> Option<PathBuf> {
        Some(self.directory.find(scope.setting(directive)?.word(1)))
    }

    /// Adds the keys for client certificates. Returns a placeholder if they cannot be verified.
    fn client_auth(&self, scope: &NginxScope<'a>, keys: &mut TomlKeys) -> Option<ProxyRule> {
        let verify = scope.enabled("ssl_verify_client")?;
        let named = self.file(scope, "ssl_client_certificate");
        let trusted = self.file(scope, "ssl_trusted_certificate");
        let revocations = self.file(scope, "ssl_crl");
        let text = "weir rejects an invalid certificate in the handshake, and does not limit the \
                    length of its chain as ssl_verify_depth does";
        scope.report.different(verify.id, text);
        let text = "subjects have EMAIL instead of emailAddress; on listeners without TLS, the \
                    names of this server get a redirect or 404";
        scope.report.different(verify.id, text);
        let is_verified = keys::client_auth(
            keys,
            if verify.has("on") {
                "required"
            } else {
                "optional"
            },
            &named.or(trusted).unwrap_or_default(),
            revocations.as_deref(),
            verify.id,
            scope.report,
        );
        let all = Predicate::constant(true);
        (!is_verified).then(|| ProxyRule::placeholder(all, FORBIDDEN, verify.id))
    }

    fn access_log(&mut self, server: &VirtualServer, scope: &NginxScope<'a>) {
        let logs = scope.all("access_log");
        for log in logs.iter().filter(|log| !log.has("off")) {
            let target = if is_among(log.word(1), "/dev/* /proc/* stderr") {
                OldLogTarget::Stdout
            } else {
                OldLogTarget::File
            };
            let translation = &mut self.translation;
            translation.access_log(target, "combined", log.id, scope.report);
        }
        let names = logs.iter().filter_map(|log| log.word(1).rsplit('/').next());
        for name in names.chain(logs.is_empty().then_some("access.log")) {
            let host = server.hosts.first().map_or(String::new(), Pattern::text);
            let hosts = self.translation.log_hints.hosts.entry(name.to_owned());
            hosts.or_default().push(host.replace('*', "www"));
        }
    }

    /// Gives the directives that the translation has not met their entries in the report.
    fn note_others(
        &self,
        block: &[OldDirective],
        is_proxied: bool,
        copy: Option<&ConfigCopy<'_>>,
        report: &ImportReport,
    ) {
        for directive in block {
            let name = directive.name();
            let is_unused = !report.is_marked(directive.id);
            let is_off = directive.has("off") && is_among(name, table::OPTIONAL_FEATURES);
            // A feature that weir lacks is still missing where weir, not the copy, handles
            // requests.
            let concerns_weir = is_proxied && !is_off && table::fidelity(name) > Fidelity::Carried;
            if is_unused && !concerns_weir && copy.is_some_and(|copy| copy.has(directive.id)) {
                report.delegated(directive.id, "");
            } else if is_unused && is_off {
                report.not_needed(directive.id, "weir does not have what this turns off");
            } else if is_unused && !is_proxied && name.starts_with("proxy_pass_request_") {
                report.not_needed(directive.id, table::UNUSED);
            } else if is_unused {
                table::look_up(directive, report);
            }
            let is_inner_proxied = match name {
                "server" | "location" | "limit_except" => self.proxied.contains(&directive.id),
                "upstream" => !is_unused,
                _ => is_proxied,
            };
            if is_unused && name == "upstream" && !copy.is_some_and(|copy| copy.has(directive.id)) {
                for inner in &directive.block {
                    report.not_needed(inner.id, table::UNUSED);
                }
            }
            self.note_others(&directive.block, is_inner_proxied, copy, report);
        }
    }
}
