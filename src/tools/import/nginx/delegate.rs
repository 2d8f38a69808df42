//! Decides which requests stay with nginx.
//!
//! weir serves no files and runs no scripts. A server that has such content gets a copy in a second
//! nginx on loopback, which receives the request as the client sent it and applies all rules of the
//! server again. A request that goes there is therefore never less protected than before, and
//! whatever else weir cannot translate in such a server goes there too.

use std::cell::Cell;
use std::collections::HashSet;
use std::net::SocketAddr;

use self::NginxContent::{Files, Handler};
use super::condition::ValueTest;
use super::location::{LocationBlock, LocationKind};
use super::place::{PlaceContent, RequestPlace};
use super::{descendants, table};
use crate::directive::OldDirective;
use crate::document::TomlKeys;
use crate::key::Key;
use crate::model::Translation;
use crate::pattern::Pattern;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, is_among};
use crate::routes::{ProxyRule, RuleEffect};

/// The content for which requests go to nginx.
#[derive(Clone, Copy)]
pub(super) enum NginxContent {
    Files,
    Handler,
}

/// The headers in which weir describes the client, and the variables of weir that fill them.
const CLIENT_HEADERS: [&str; 5] = [
    "Weir-Client: {client_address}",
    SCHEME_HEADER,
    "Weir-Port: {public_port}",
    // The copy may test or extend these two, so it gets them as the original did.
    "X-Forwarded-For: {http_x_forwarded_for}",
    "X-Forwarded-Proto: {http_x_forwarded_proto}",
];

const SCHEME_HEADER: &str = "Weir-Scheme: {scheme}";

/// The copy of a server in the nginx behind weir.
pub(super) struct Delegate {
    /// The keys of the routes that lead to it.
    route: TomlKeys,
    /// An internal location that only `X-Accel-Redirect` can lead to.
    download: Option<DirectiveId>,
    /// Whether nginx gets requests for anything but files.
    has_other_tasks: Cell<bool>,
}

/// The endpoint at which weir reaches the copy of a server.
pub(super) struct DelegateEndpoint {
    pub(super) address: SocketAddr,
    /// A secret that keeps other local processes from claiming an address or a certificate.
    pub(super) token: String,
}

/// The reason why a server needs nginx.
pub(super) struct DelegateNeed {
    pub(super) from: DirectiveId,
    pub(super) why: NginxContent,
    /// True if the server has nothing that weir could take over.
    pub(super) is_total: bool,
    download: Option<DirectiveId>,
}

impl DelegateNeed {
    pub(super) fn for_server(server: &RequestPlace<'_>) -> Option<DelegateNeed> {
        let places = open_places(server);
        let all = descendants(&server.server().block);
        let is_proxy = all
            .iter()
            .any(|directive| matches!(directive.name(), "proxy_pass" | "grpc_pass"));
        let targets = redirect_targets(server);
        let download = if is_proxy {
            places
                .iter()
                .find_map(|place| download_location(place, &targets))
        } else {
            None
        };
        let content = places.iter().find_map(|place| match place.content() {
            PlaceContent::Files(files) if !place.is_error_page() => Some((files.id, Files)),
            PlaceContent::Handler(handler) => Some((handler.id, Handler)),
            PlaceContent::Proxy(pass) if place.scope.variables.has_compound_map(pass.word(1)) => {
                Some((pass.id, Handler))
            }
            _ => Some((place.file_test()?.id, Files)),
        });
        let (from, why) = content.or(download.map(|internal| (internal, Files)))?;
        // A server that mostly redirects has its files only for certificate challenges.
        let serves_root = places.iter().any(|place| {
            let location = place.location();
            location.is_none_or(|location| location.is_prefix() && location.pattern == "/")
        });
        Some(DelegateNeed {
            from,
            why,
            is_total: serves_root && !is_proxy,
            download,
        })
    }
}

impl Delegate {
    /// Adds the group for the copy of a server.
    pub(super) fn new(
        translation: &mut Translation,
        server: &RequestPlace<'_>,
        name: &str,
        need: &DelegateNeed,
        endpoint: &DelegateEndpoint,
    ) -> Delegate {
        let from = server.id();
        let mut keys = TomlKeys::default();
        keys.push_text(Key::Backends, &endpoint.address.to_string(), from);
        keys.set(Key::Check, false, from);
        // nginx applies the limits and timeouts of the server.
        keys.set_text(Key::LimitsHeadBytes, "64KiB", from);
        keys.set_text(Key::TimeoutsResponse, "24h", from);
        keys.set_text(Key::TimeoutsTunnel, "24h", from);
        let token = format!("Weir-Token: {}", endpoint.token);
        let verify = server.scope.find("ssl_verify_client");
        let subject = verify.map(|_| "Weir-Subject: {client_subject}");
        let has_trusted_proxies = server.scope.find("set_real_ip_from").is_some();
        let mut route = TomlKeys::default();
        for line in CLIENT_HEADERS.into_iter().chain(subject).chain([&*token]) {
            // A trusted proxy can choose {scheme}. Only a route knows the scheme of its listener.
            if has_trusted_proxies && line == SCHEME_HEADER {
                route.push_text(Key::RequestSetHeader, line, from);
            } else {
                keys.push_text(Key::RequestSetHeader, line, from);
            }
        }
        if subject.is_none() {
            keys.push_text(Key::RequestRemoveHeader, "weir-subject", from);
        }
        let group = translation.group(&format!("nginx-{name}"), &keys, Vec::new(), from);
        server.scope.report.different_everywhere(table::BEHIND_WEIR);
        if let Some(internal) = need.download {
            let text = "weir does not follow X-Accel-Redirect, so the nginx behind weir passes on \
                        all requests of this server; if no backend sends that header, remove this \
                        location and import again";
            server.scope.report.missing(internal, text);
        }
        route.set_text(Key::Group, &group, from);
        Delegate {
            route,
            download: need.download,
            has_other_tasks: Cell::new(false),
        }
    }

    pub(super) fn rule(
        &self,
        when: Predicate,
        from: DirectiveId,
        content: NginxContent,
    ) -> ProxyRule {
        if let Handler = content {
            self.has_other_tasks.set(true);
        }
        ProxyRule::guard(when, RuleEffect::Delegate(self.route.clone()), from)
    }

    /// Returns the directive for which the requests at a place go to nginx, and their content.
    pub(super) fn reason(
        &self,
        place: &RequestPlace<'_>,
        content: &PlaceContent<'_>,
    ) -> Option<(DirectiveId, NginxContent)> {
        match content {
            PlaceContent::Files(_) | PlaceContent::Handler(_) | PlaceContent::Nothing
                if place.denies_all() =>
            {
                None
            }
            PlaceContent::Proxy(_) | PlaceContent::Jump(..) => {
                let mut directives = place.scope.at_all_levels(table::BODY_FILTERS).into_iter();
                let filter = directives.find(|filter| !place.scope.is_set_to(filter.name(), "off"));
                let from = self.download.or(filter.map(|filter| filter.id))?;
                Some((from, Handler))
            }
            PlaceContent::Files(files) => Some((files.id, Files)),
            PlaceContent::Handler(handler) | PlaceContent::StatusPage(handler) => {
                Some((handler.id, Handler))
            }
            PlaceContent::Nothing => Some((place.id(), Files)),
        }
    }

    /// Returns the locations that weir has taken over and that no request to the copy can reach.
    /// Leaving them out spares the copy the addresses of backends, which would go stale.
    pub(super) fn unreachable_locations(&self, server: &RequestPlace<'_>) -> HashSet<DirectiveId> {
        let mut targets = redirect_targets(server);
        // `index` redirects a request for a directory, possibly out of its location.
        for place in open_places(server) {
            match (place.location(), place.content()) {
                (Some(location), PlaceContent::Files(_)) if !location.is_prefix() => {
                    if location.kind != LocationKind::Exact {
                        targets.push(Pattern::Prefix(String::new()));
                    } else if location.pattern.ends_with('/') {
                        targets.push(Pattern::Prefix(location.pattern.to_owned()));
                    }
                }
                _ => {}
            }
        }
        let locations = LocationBlock::inside(server.server()).filter(|location| {
            let own = Pattern::Prefix(location.pattern.to_owned());
            !self.has_other_tasks.get()
                && location.is_prefix()
                && !location.pattern.contains("index")
                && LocationBlock::inside(location.block).next().is_none()
                && location.block.children("rewrite").next().is_none()
                && matches!(server.enter(*location).content(), PlaceContent::Proxy(_))
                && targets.iter().all(|target| target.excludes(&own))
        });
        locations.map(|location| location.block.id).collect()
    }
}

/// Returns the places of a server at which some requests get past `return`, `rewrite` and `deny`.
fn open_places<'a>(server: &RequestPlace<'a>) -> Vec<RequestPlace<'a>> {
    if is_left_by_all(server) {
        return Vec::new();
    }
    let mut places = vec![server.clone()];
    let mut next = 0;
    while let Some(place) = places.get(next).cloned() {
        places.extend(LocationBlock::inside(place.block()).map(|location| place.enter(location)));
        next += 1;
    }
    let everything = Pattern::Prefix("/".to_owned());
    if LocationBlock::inside(server.server()).any(|top| top.paths().as_ref() == Some(&everything)) {
        places.remove(0);
    }
    places.retain(|place| !is_left_by_all(place) && !place.denies_all());
    places
}

fn is_left_by_all(place: &RequestPlace<'_>) -> bool {
    let paths = place.location().and_then(LocationBlock::paths);
    let paths = paths.unwrap_or(Pattern::Prefix("/".to_owned()));
    for directive in &place.block().block {
        let mut own = directive.block.iter().chain([directive]);
        if own.any(|step| step.name() == "break" || step.name() == "rewrite" && step.has("break"))
            && directive.name() != "location"
        {
            return false;
        }
        let regex = ValueTest::Matches {
            regex: directive.word(1),
            ignores_case: false,
        };
        let leaves = matches!(directive.word(3), "redirect" | "permanent")
            || is_among(directive.word(2), "http://* https://* $scheme*")
            || directive.has("last") && place.location().is_some();
        let is_exit = directive.name() == "rewrite"
            && leaves
            && regex.pattern().is_some_and(|regex| regex.covers(&paths));
        if is_exit || directive.name() == "return" {
            return true;
        }
    }
    false
}

/// Returns the paths to which directives of a server can redirect a request internally.
fn redirect_targets(server: &RequestPlace<'_>) -> Vec<Pattern> {
    let inherited = server.scope.at_all_levels("*");
    let all = descendants(&server.server().block).into_iter();
    let words = all
        .chain(inherited)
        .filter_map(|directive| match directive.name() {
            "rewrite" if !matches!(directive.word(3), "redirect" | "permanent" | "break") => {
                Some(directive.word(2))
            }
            "index" => Some(last_word(directive)).filter(|word| word.starts_with('/')),
            "try_files" | "error_page" | "auth_request" | "mirror" | "post_action" => {
                Some(last_word(directive))
            }
            _ => None,
        });
    words
        .filter(|word| word.starts_with(['/', '$']))
        .map(|word| match word.split_once(['$', '?']) {
            Some((beginning, _)) => Pattern::Prefix(beginning.to_owned()),
            None => Pattern::Exact(word.to_owned()),
        })
        .collect()
}

fn last_word(directive: &OldDirective) -> &str {
    directive.word(directive.words.len() - 1)
}

/// Returns the `internal` of a location that no directive leads to, so that a backend must.
fn download_location(place: &RequestPlace<'_>, targets: &[Pattern]) -> Option<DirectiveId> {
    let internal = place.block().children("internal").next()?;
    let location = place.location()?;
    let paths = location.paths()?;
    let has_content = match place.content() {
        PlaceContent::Files(_) => true,
        // Without a body, it is a leftover of an `auth_request`.
        PlaceContent::Proxy(_) => !place.scope.is_set_to("proxy_pass_request_body", "off"),
        _ => false,
    };
    let is_target = targets.iter().any(|target| paths.matches(&target.text()));
    (has_content && location.kind != LocationKind::Exact && !is_target).then_some(internal.id)
}
