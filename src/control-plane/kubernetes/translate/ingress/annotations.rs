//! The annotations of ingress-nginx.
//!
//! One that weir cannot follow is reported and ignored, unless it may protect the application. Then
//! it closes what it applies to: the paths of its Ingress, or its whole host.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde_json::{Value, json};
use weir_config::COOKIE_TTL_MAX;
use weir_document::Section;
use weir_nginx::{RequestVariable, WordPiece, pieces};

use super::authentication::{ClientVerification, IngressAuthentication};
use super::canaries::CanaryRules;
use super::snippets::{NginxSnippet, RewriteEffect, SnippetRewrite};
use super::variables::{NginxRedirect, backend_host, is_url, merge, path_replacement, template};
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::{object_name, section};
use crate::resources::Resources;
use crate::specs::{ApiResource, CorsFilter, IngressSpec, ObjectReference};
use crate::status::{Objection, Reason};
use crate::translate::plan::access::{AccessLists, networks};
use crate::translate::plan::filters;

pub(crate) const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// Parts of the names of annotations that close an Ingress if weir does not have them.
const PROTECTIVE: [&str; 6] = [
    "auth-",
    "limit-connections",
    "modsecurity",
    "owasp",
    "proxy-ssl-",
    "snippet",
];

/// The annotations that may keep clients from all Ingresses of a host.
const OF_HOSTS: [&str; 3] = ["auth-tls-secret", "server-snippet", "ssl-passthrough"];

/// The annotations that refer to another resource.
pub(crate) const REFERENCES: [(&str, ResourceKind); 5] = [
    ("auth-proxy-set-headers", ResourceKind::ConfigMap),
    ("auth-secret", ResourceKind::Secret),
    ("auth-tls-secret", ResourceKind::Secret),
    ("custom-headers", ResourceKind::ConfigMap),
    ("proxy-ssl-secret", ResourceKind::Secret),
];

/// Annotations that tune nginx, and change nothing that a client or a backend relies on.
const TUNING: &str = "affinity-canary-behavior affinity-mode client-body-buffer-size \
    connection-proxy-header enable-rewrite-log http2-push-preload modsecurity-transaction-id \
    preserve-trailing-slash proxy-buffering proxy-buffers-number proxy-busy-buffers-size \
    proxy-http-version proxy-max-temp-file-size proxy-next-upstream-timeout \
    proxy-next-upstream-tries proxy-request-buffering proxy-send-timeout relative-redirects \
    service-upstream session-cookie-change-on-failure session-cookie-conditional-samesite-none \
    ssl-prefer-server-ciphers use-port-in-redirects";

const ALIASES_MAX: usize = 16;

/// The longest timeout of the configuration.
const SECONDS_MAX: u64 = 24 * 3600;

/// The settings in the annotations of an Ingress.
pub(crate) struct IngressAnnotations {
    pub(crate) uses_regex: bool,
    /// The new path. A URL is in [`PathSettings::redirect`].
    pub(crate) rewrite_target: Option<String>,
    pub(crate) https: HttpsRedirect,
    pub(crate) canary: Option<CanaryRules>,
    /// An error closes its hosts.
    pub(crate) host: Result<HostSettings, String>,
    /// An error closes its paths.
    pub(crate) paths: Result<PathSettings, String>,
}

/// The condition under which requests without TLS are redirected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpsRedirect {
    Never,
    IfHostHasTls,
    Always,
}

/// The settings for all Ingresses with the same host.
#[derive(Default)]
pub(crate) struct HostSettings {
    pub(crate) verification: Option<ClientVerification>,
    pub(crate) is_passed_through: bool,
    pub(crate) snippet: Option<NginxSnippet>,
    pub(crate) aliases: Vec<String>,
    pub(crate) redirects_www: bool,
    /// The keys of a route for `/`.
    pub(crate) app_root: Option<Section>,
    /// About the size of the keys that each host gets.
    pub(crate) bytes: usize,
}

/// The settings for the paths of one Ingress.
pub(crate) struct PathSettings {
    /// Keys of each route, other than those for access.
    pub(crate) route: Section,
    pub(crate) access: Option<AccessLists>,
    pub(crate) authentication: Option<IngressAuthentication>,
    /// True if clients in the allow list need no authentication.
    pub(crate) satisfies_any: bool,
    pub(crate) redirect: Option<NginxRedirect>,
    /// The keys of a route for `return` in the snippet.
    pub(crate) reply: Option<Section>,
    pub(crate) rewrites: Vec<SnippetRewrite>,
    /// The routes for each `if`, as in [`NginxSnippet`].
    pub(crate) redirects: Vec<Section>,
    pub(crate) variants: Vec<Section>,
    /// The keys of each group that say how to talk to the pods.
    pub(crate) connection: Section,
    /// The keys of each group that choose a pod. `sticky` lacks its secret.
    pub(crate) balancing: Section,
}

/// The annotations of an Ingress that were not read yet, without their prefix.
pub(crate) struct UnreadAnnotations<'a> {
    ingress: &'a ResourceId,
    resources: &'a Resources,
    values: BTreeMap<&'a str, &'a str>,
    problems: Vec<Objection>,
}

/// Returns the annotations for ingress-nginx, without their prefix.
pub(crate) fn nginx_annotations(ingress: &ApiResource<IngressSpec>) -> BTreeMap<&str, &str> {
    let all = ingress.metadata.annotations.iter();
    all.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())))
        .collect()
}

/// Reads `NAME` or `NAMESPACE/NAME`.
pub(crate) fn reference_in(text: &str) -> ObjectReference {
    let parts = text.split_once('/');
    ObjectReference {
        namespace: parts.map(|(namespace, _)| namespace.to_owned()),
        name: parts.map_or(text, |(_, name)| name).to_owned(),
        ..ObjectReference::default()
    }
}

/// Reports whether an annotation may keep clients or their requests from a backend.
pub(crate) fn may_protect(name: &str, value: &str) -> bool {
    let others = ["limit-", "-redirect", "passthrough", "satisfy"];
    let mut parts = PROTECTIVE.iter().chain(&others);
    name.ends_with("-source-range") || !is_off(value) && parts.any(|part| name.contains(part))
}

/// Reports protection for the controller of F5, or for ingress-nginx with its previous prefix.
fn foreign_protection(ingress: &ApiResource<IngressSpec>) -> Option<Objection> {
    const DOMAINS: [&str; 3] = ["ingress.kubernetes.io", "nginx.com", "nginx.org"];
    const PARTS: [&str; 5] = ["-source-range", "auth-", "jwt-", "policies", "snippet"];
    let all = &ingress.metadata.annotations;
    let keys = all.keys().map(String::as_str).filter(|key| {
        key.split_once('/').is_some_and(|(domain, name)| {
            DOMAINS.contains(&domain)
                && PARTS.iter().any(|part| name.contains(part))
                && !all.contains_key(&format!("{PREFIX}{name}"))
        })
    });
    let keys = Some(Vec::from_iter(keys).join(", ")).filter(|keys| !keys.is_empty())?;
    let message = format!("it is served without {keys}: weir reads only {PREFIX}");
    Some(Reason::IgnoredAnnotation.because(message))
}

fn is_off(value: &str) -> bool {
    matches!(value, "" | "off") || boolean(value) == Some(false)
}

/// Reads a boolean as ingress-nginx does.
pub(crate) fn boolean(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

impl IngressAnnotations {
    /// Reads the annotations, and adds what weir cannot follow to `problems`. With a `rejection`,
    /// it reads only what is needed to close the Ingress.
    pub(crate) fn parse(
        resources: &Resources,
        ingress: &ApiResource<IngressSpec>,
        rejection: Option<&str>,
        problems: &mut Vec<Objection>,
    ) -> IngressAnnotations {
        let mut unread = UnreadAnnotations {
            ingress: &ingress.id,
            resources,
            values: nginx_annotations(ingress),
            problems: Vec::new(),
        };
        let target = unread.take("rewrite-target");
        let uses_regex = unread.flag("use-regex") == Some(true) || target.is_some_and(is_url);
        let https = match (
            unread.flag("force-ssl-redirect"),
            unread.flag("ssl-redirect"),
        ) {
            (Some(true), _) => HttpsRedirect::Always,
            (_, Some(false)) => HttpsRedirect::Never,
            _ => HttpsRedirect::IfHostHasTls,
        };
        let canary = CanaryRules::parse(&mut unread);
        let (host, paths) = match rejection {
            Some(why) if OF_HOSTS.iter().any(|name| unread.is_on(name)) => {
                (Err(why.to_owned()), Err(why.to_owned()))
            }
            Some(why) => (Ok(HostSettings::default()), Err(why.to_owned())),
            None => match HostSettings::parse(&mut unread) {
                Ok(host) => (Ok(host), PathSettings::parse(&mut unread, target)),
                Err(why) => (Err(why.clone()), Err(why)),
            },
        };
        problems.append(&mut unread.problems);
        problems.extend(foreign_protection(ingress));
        IngressAnnotations {
            uses_regex,
            rewrite_target: target.filter(|target| !is_url(target)).map(str::to_owned),
            https,
            canary,
            host,
            paths,
        }
    }
}

impl HostSettings {
    fn parse(unread: &mut UnreadAnnotations<'_>) -> Result<HostSettings, String> {
        let verification = ClientVerification::parse(unread)?;
        let text = unread.take("server-snippet");
        let snippet = text
            .map(|text| NginxSnippet::read(text, unread.ingress))
            .transpose()
            .map_err(|why| format!("server-snippet: {why}"))?;
        if let Some(snippet) = &snippet {
            if !snippet.variants.is_empty() {
                return Err("server-snippet: nginx allows no headers inside an if there".to_owned());
            }
            if snippet.sizes_heads {
                unread.note("server-snippet: a request head of more than 16KiB still gets 431");
            }
        }
        for location in snippet.iter().flat_map(|snippet| &snippet.locations) {
            if let Err(why) = &location.keys {
                let pattern = &location.pattern;
                let message =
                    format!("server-snippet: location {pattern} responds with 500: {why}");
                unread.problems.push(Reason::Closed.because(message));
            }
        }
        let mut aliases = unread.take_list("server-alias", "");
        let count = aliases.len();
        aliases.retain(|alias| is_host_name(alias.strip_prefix("*.").unwrap_or(alias)));
        aliases.truncate(ALIASES_MAX);
        if aliases.len() < count {
            unread.note(format!(
                "server-alias: weir serves only names, and at most {ALIASES_MAX}"
            ));
        }
        let root = unread.take("app-root").filter(|root| root.starts_with('/'));
        let app_root = root.map(|root| NginxRedirect {
            status: 302,
            url: format!("$scheme://$http_host{root}"),
            keeps_query: false,
        });
        let app_root = app_root.map(|root| root.keys("^", unread.ingress));
        let for_site = verification
            .iter()
            .map(|verification| section_size(&verification.site));
        let bytes = for_site.chain([text, root].into_iter().flatten().map(str::len));
        Ok(HostSettings {
            bytes: bytes.sum(),
            verification,
            is_passed_through: unread.flag("ssl-passthrough") == Some(true),
            snippet,
            aliases,
            redirects_www: unread.flag("from-to-www-redirect") == Some(true),
            app_root: app_root.transpose()?,
        })
    }
}

impl PathSettings {
    fn parse(unread: &mut UnreadAnnotations<'_>, target: Option<&str>) -> Result<Self, String> {
        let ingress = unread.ingress;
        let text = unread.take("configuration-snippet").unwrap_or_default();
        let mut snippet = NginxSnippet::read(text, ingress)
            .map_err(|why| format!("configuration-snippet: {why}"))?;
        let mut effects = snippet.rewrites.iter().map(|rewrite| &rewrite.effect);
        let rewrites_twice =
            target.is_some() && effects.any(|effect| !matches!(effect, RewriteEffect::Redirect(_)));
        if rewrites_twice || !snippet.locations.is_empty() {
            let what = "weir lacks locations there, and rewrites beside rewrite-target";
            return Err(format!("configuration-snippet: {what}"));
        }
        if let Some(path) = target.filter(|target| !is_url(target)) {
            path_replacement("^", path).map_err(|why| format!("rewrite-target: {why}"))?;
        }
        let redirect = unread.redirect(target);
        if let Some(redirect) = &redirect {
            redirect.keys("^", ingress)?;
        }
        let access = match (AccessLists::parse(unread)?, snippet.access.take()) {
            (Some(first), Some(later)) => Some(first.followed_by(later)),
            (first, later) => first.or(later),
        };
        let authentication = IngressAuthentication::parse(unread, &mut snippet)?;
        if let Some(prefix) = unread.take("x-forwarded-prefix")
            && target.is_some()
        {
            match template(prefix, ingress) {
                Ok(prefix) => snippet.request.set("X-Forwarded-Prefix", &prefix),
                Err(why) => unread.note(format!("x-forwarded-prefix is ignored: {why}")),
            }
        }
        let mut route = unread.route_keys()?;
        merge(&mut route, unread.message_rules(&mut snippet)?);
        let settings = PathSettings {
            route,
            access,
            authentication,
            satisfies_any: unread.take("satisfy") == Some("any"),
            redirect,
            reply: snippet.reply,
            rewrites: snippet.rewrites,
            redirects: snippet.redirects,
            variants: snippet.variants,
            connection: unread.connection_keys()?,
            balancing: unread.balancing_keys(),
        };
        unread.check_rest()?;
        Ok(settings)
    }

    /// Reports whether some clients may not pass.
    pub(crate) fn restricts(&self) -> bool {
        self.access.is_some() || self.authentication.is_some()
    }

    pub(crate) fn reaches_backends(&self) -> bool {
        self.redirect.is_none() && self.reply.is_none()
    }

    /// Returns about the size of the keys that each route copies.
    pub(crate) fn bytes(&self) -> usize {
        let authentication = self.authentication.iter().map(|method| match method {
            IngressAuthentication::Ready(keys) => section_size(keys),
            IngressAuthentication::ThroughIngress(service) => section_size(&service.keys),
        });
        let access = self.access.iter().map(|lists| section_size(&lists.keys()));
        let sections = [&self.route, &self.connection, &self.balancing];
        let branches = self.redirects.iter().chain(&self.variants);
        let others = sections
            .into_iter()
            .chain(&self.reply)
            .chain(branches)
            .map(section_size);
        let url = self.redirect.iter().map(|redirect| redirect.url.len());
        let bytes: usize = authentication.chain(access).chain(others).chain(url).sum();
        bytes * (1 + self.variants.len())
    }
}

impl<'a> UnreadAnnotations<'a> {
    pub(crate) fn ingress(&self) -> &'a ResourceId {
        self.ingress
    }

    pub(crate) fn resources(&self) -> &'a Resources {
        self.resources
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    fn is_on(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| !is_off(value))
    }

    /// Takes a value. Charts often write empty ones, which count as missing.
    pub(crate) fn take(&mut self, name: &str) -> Option<&'a str> {
        self.values.remove(name).filter(|value| !value.is_empty())
    }

    /// Takes a value that protects nothing, so that an invalid one is only reported.
    fn take_valid(&mut self, name: &str, is_valid: fn(&str) -> bool) -> Option<&'a str> {
        let value = self.take(name)?;
        if !is_valid(value) {
            self.note(format!("{name} is ignored: its value is invalid"));
            return None;
        }
        Some(value)
    }

    /// Takes annotations that have no effect. Their names are separated by spaces.
    pub(crate) fn skip(&mut self, names: &str) {
        self.values
            .retain(|name, _| !names.split(' ').any(|skipped| skipped == *name));
    }

    pub(crate) fn flag(&mut self, name: &str) -> Option<bool> {
        self.take(name).and_then(boolean)
    }

    pub(crate) fn number<T: FromStr>(&mut self, name: &str) -> Option<T> {
        self.take(name)?.parse().ok()
    }

    /// Takes a list that is separated by commas.
    pub(crate) fn take_list(&mut self, name: &str, default: &str) -> Vec<String> {
        let items = self.take(name).unwrap_or(default).split(',').map(str::trim);
        let items: BTreeSet<&str> = items.filter(|item| !item.is_empty()).collect();
        items.into_iter().map(str::to_owned).collect()
    }

    /// Takes one of [`REFERENCES`].
    ///
    /// # Errors
    /// If it leads to another namespace without a ReferenceGrant.
    pub(crate) fn reference(&mut self, name: &str) -> Result<Option<ResourceId>, String> {
        let known = REFERENCES.iter().find(|(known, _)| *known == name);
        let Some((text, (_, kind))) = self.take(name).zip(known) else {
            return Ok(None);
        };
        let reference = reference_in(text);
        let found = self
            .resources
            .follow(self.ingress, &reference, *kind, Reason::InvalidKind);
        found.map(Some).map_err(|objection| objection.message)
    }

    /// Takes a reference to a ConfigMap, and returns its keys.
    pub(crate) fn config_map(
        &mut self,
        name: &str,
    ) -> Result<Vec<(&'a String, &'a String)>, String> {
        let Some(id) = self.reference(name)? else {
            return Ok(Vec::new());
        };
        Ok(self.resources.config_map(&id)?.data.iter().collect())
    }

    /// Reports something that works, but not as in ingress-nginx.
    pub(crate) fn note(&mut self, message: impl Into<String>) {
        let problem = Reason::DifferentBehaviour.because(message);
        self.problems.push(problem);
    }

    /// Reports the annotations that nothing has read.
    ///
    /// # Errors
    /// If one of them may protect the application.
    fn check_rest(&mut self) -> Result<(), String> {
        self.skip(TUNING);
        self.values.retain(|_, value| !is_off(value));
        let names = self.values.keys().copied();
        let (protective, others): (Vec<_>, Vec<_>) = names.partition(|name| {
            *name != "stream-snippet" && PROTECTIVE.iter().any(|part| name.contains(part))
        });
        if !protective.is_empty() {
            let names = protective.join(", ");
            return Err(format!("weir lacks its annotations {names}"));
        }
        if !others.is_empty() {
            let message = format!("weir ignores its annotations {}", others.join(", "));
            let problem = Reason::IgnoredAnnotation.because(message);
            self.problems.push(problem);
        }
        Ok(())
    }

    fn timeout(&mut self, name: &str) -> Option<String> {
        let seconds: u64 = self.take(name)?.trim_end_matches('s').parse().ok()?;
        (seconds > 0).then(|| format!("{}s", seconds.min(SECONDS_MAX)))
    }

    /// Takes a size of nginx, such as "8m".
    fn size(&mut self, name: &str) -> Option<u64> {
        let text = self.take(name)?;
        let bytes = weir_nginx::bytes(text).map(|bytes| bytes.min(1 << 50));
        if bytes.is_none() {
            self.note(format!("{name} is ignored: {text} is not a size of nginx"));
        }
        bytes
    }

    fn take_redirect(&mut self, kind: &str, usual: u16) -> Option<NginxRedirect> {
        let status = self.number(&format!("{kind}-redirect-code"));
        let status = status.filter(|status| matches!(status, 301..=303 | 307 | 308));
        Some(NginxRedirect {
            status: status.unwrap_or(usual),
            url: self.take(&format!("{kind}-redirect"))?.to_owned(),
            keeps_query: false,
        })
    }

    fn redirect(&mut self, target: Option<&str>) -> Option<NginxRedirect> {
        let temporal = self.take_redirect("temporal", 302);
        let permanent = self.take_redirect("permanent", 301);
        let rewritten = target.filter(|url| is_url(url)).map(|url| NginxRedirect {
            status: 302,
            url: url.to_owned(),
            keeps_query: true,
        });
        temporal.or(permanent).or(rewritten)
    }

    fn route_keys(&mut self) -> Result<Section, String> {
        let pause = self.timeout("proxy-read-timeout");
        let body = self.size("proxy-body-size").map(|bytes| match bytes {
            0 => table!("site.route.limits", {"body_bytes": "none"}),
            _ => table!("site.route.limits", {"body_bytes": bytes}),
        });
        let statuses = self.take_list("custom-http-errors", "");
        let statuses: BTreeSet<u16> = statuses
            .iter()
            .filter_map(|status| status.parse().ok())
            .filter(|status| (400..600).contains(status))
            .collect();
        let pages = (!statuses.is_empty()).then(|| {
            self.note("custom-http-errors: the page has only the status");
            table!("site.route.error_page", [{
                "status": statuses, "body": "{status}\n", "intercept": true,
            }])
        });
        Ok(draft!("site.route", {
            "cors": self.cors(),
            "error_page": pages,
            "limits": body,
            "rate_limit": self.rate_limits()?,
            "retries": (self.take("proxy-next-upstream") == Some("off")).then_some(0),
            "timeouts": pause.map(|pause| table!("site.route.timeouts", {
                "response": pause, "tunnel": pause,
            })),
        }))
    }

    /// Returns the sections `request` and `response`, with the headers of a snippet.
    fn message_rules(&mut self, snippet: &mut NginxSnippet) -> Result<Section, String> {
        let written = self.take("upstream-vhost").unwrap_or_default();
        let host = backend_host(written, self.ingress)?.or(snippet.host.take());
        for (name, value) in self.config_map("custom-headers")? {
            snippet.response.set(name, &value.trim().replace('{', "{{"));
        }
        let mut response = snippet.response.keys();
        if host.is_some() {
            response.extend(filters::unchanged_addresses());
        }
        let location = self
            .take("proxy-redirect-from")
            .zip(self.take("proxy-redirect-to"));
        let path = self
            .take("proxy-cookie-path")
            .and_then(|pair| pair.split_once(' '));
        let domain = self
            .take("proxy-cookie-domain")
            .and_then(|pair| pair.split_once(' '));
        for (key, pair) in [
            ("replace_location", location),
            ("replace_cookie_path", path),
            ("replace_cookie_domain", domain),
        ] {
            if let Some((from, to)) = pair.filter(|(from, _)| !matches!(*from, "off" | "default")) {
                let rules = self.replacement(key, from, to.trim_matches([' ', '"']));
                response.extend(rules.map(|rules| (key.to_owned(), rules)));
            }
        }
        let mut request = snippet.request.keys();
        request.extend(draft!("site.request", {"host": host}));
        Ok(draft!("site.route", {"request": request, "response": response}))
    }

    fn replacement(&mut self, key: &str, from: &str, to: &str) -> Option<Value> {
        let is_prefix = !from.starts_with('~') && !from.contains('$');
        let loses_slash = key == "replace_location" && from.ends_with('/') && !to.ends_with('/');
        match template(to, self.ingress) {
            Ok(with) if is_prefix && !loses_slash => {
                Some(table!("site.response.replace_location", [{
                    "prefix": from.trim_start_matches('.'), "with": with,
                }]))
            }
            _ => {
                self.note(format!("weir does not replace {from} by {to} in responses"));
                None
            }
        }
    }

    fn connection_keys(&mut self) -> Result<Section, String> {
        let protocol = self.take("backend-protocol").unwrap_or_default();
        let (is_h2, has_tls) = match &*protocol.to_ascii_uppercase() {
            "AJP" | "FCGI" => return Err(format!("weir lacks backend-protocol {protocol}")),
            "AUTO_HTTP" | "HTTPS" => (false, true),
            "GRPC" => (true, false),
            "GRPCS" => (true, true),
            _ => (false, false),
        };
        let tls = has_tls.then(|| self.backend_tls()).transpose()?;
        self.values
            .retain(|name, _| !name.starts_with("proxy-ssl-"));
        let connect = self.timeout("proxy-connect-timeout");
        let head = self
            .size("proxy-buffer-size")
            .filter(|bytes| *bytes > 16 << 10);
        Ok(draft!("group", {
            "protocol": is_h2.then_some("h2"),
            "tls": tls,
            "timeouts": connect.map(|connect| table!("group.timeouts", {"connect": connect})),
            "limits": head.map(|bytes| table!("group.limits", {"head_bytes": bytes.min(64 << 10)})),
        }))
    }

    fn backend_tls(&mut self) -> Result<Section, String> {
        // By default, ingress-nginx does not verify backends either.
        let mut tls = draft!("group.tls", {"insecure_skip_verify": true});
        let Some(id) = self.reference("proxy-ssl-secret")? else {
            return Ok(tls);
        };
        let secret = self.resources.secret(&id)?;
        if self.take("proxy-ssl-verify") == Some("on") {
            let ca = secret.ca_bundles().map_err(|why| format!("{id}: {why}"))?;
            tls = draft!("group.tls", {"ca": ca});
        }
        if let Some(name) = self.take("proxy-ssl-name") {
            let name = template(name, self.ingress)?;
            tls.insert(key!("group.tls", "server_name").into(), name.into());
        }
        if secret.data.contains_key("tls.key") {
            let found = self
                .resources
                .certificate(&id, &reference_in(&id.name), Reason::Invalid);
            let identity = found.map_err(|objection| objection.message)?;
            tls.extend(identity.object.settings.clone());
        }
        Ok(tls)
    }

    fn balancing_keys(&mut self) -> Section {
        let hashed = self.take("upstream-hash-by");
        let policy = match self.take("load-balance") {
            Some("ewma") => Some("peak_ewma"),
            Some("round_robin") => Some("round_robin"),
            _ => None,
        };
        let sticky = self.sticky();
        let key = hashed.and_then(hash_key);
        if let (Some(text), None) = (hashed, &key) {
            self.note(format!("upstream-hash-by is ignored: weir lacks {text}"));
        }
        section(match key {
            Some(key) if sticky.is_none() => table!("group", {
                "policy": "rendezvous", "hash_on": key,
            }),
            _ => table!("group", {"policy": policy, "sticky": sticky}),
        })
    }

    fn sticky(&mut self) -> Option<Section> {
        let name = self.take("session-cookie-name").unwrap_or("INGRESSCOOKIE");
        let cookie = name.replace(
            |letter: char| !letter.is_ascii_alphanumeric() && letter != '_',
            "-",
        );
        let expires = self.number::<u64>("session-cookie-expires");
        let ttl = self
            .number("session-cookie-max-age")
            .or(expires)
            .filter(|seconds| *seconds > 0)
            .map(|seconds| format!("{}s", seconds.min(COOKIE_TTL_MAX.as_secs())));
        let same_site = self
            .take_valid("session-cookie-samesite", |value| {
                matches!(&*value.to_ascii_lowercase(), "lax" | "none" | "strict")
            })
            .map(str::to_ascii_lowercase);
        let path = self.take_valid("session-cookie-path", |path| {
            path.starts_with('/') && path.chars().all(|c| c.is_ascii_graphic() && c != ';')
        });
        let domain = self.take_valid("session-cookie-domain", |domain| {
            is_host_name(&domain.trim_start_matches('.').to_ascii_lowercase())
        });
        // Browsers reject SameSite=None without Secure.
        let is_secure = self.flag("session-cookie-secure") == Some(true)
            || same_site.as_deref() == Some("none");
        let keys = draft!("group.sticky", {
            "cookie": cookie,
            "ttl": ttl,
            "path": path,
            "domain": domain,
            "secure": is_secure.then_some(true),
            "same_site": same_site,
        });
        (self.take("affinity") == Some("cookie")).then_some(keys)
    }

    fn cors(&mut self) -> Option<Value> {
        const METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
        const HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
                               Cache-Control,Content-Type,Range,Authorization";
        let allow_origins = self.take_list("cors-allow-origin", "*");
        let filter = CorsFilter {
            // For "*", ingress-nginx sends headers with which browsers reject credentials.
            allow_credentials: self.flag("cors-allow-credentials") != Some(false)
                && !allow_origins.iter().any(|origin| origin == "*"),
            allow_origins,
            allow_methods: self.take_list("cors-allow-methods", METHODS),
            allow_headers: self.take_list("cors-allow-headers", HEADERS),
            expose_headers: self.take_list("cors-expose-headers", ""),
            max_age: self.number("cors-max-age").or(Some(u32::MAX)),
        };
        self.flag("enable-cors")?.then(|| filters::cors(&filter))?
    }

    fn rate_limits(&mut self) -> Result<Value, String> {
        let factor: u32 = self.number("limit-burst-multiplier").unwrap_or(5);
        let mut exempt = self.take_list("limit-whitelist", "");
        exempt.extend(self.take_list("limit-allowlist", ""));
        let exempt = networks(&exempt)?;
        let limits = [("limit-rps", "1s"), ("limit-rpm", "1m")].map(|(name, per)| {
            let requests: u32 = self.number(name).filter(|requests| *requests > 0)?;
            let zone = object_name(&[&self.ingress.namespace, &self.ingress.name], name);
            Some(Value::Object(draft!("site.route.rate_limit", {
                "requests": requests.min(1_000_000),
                "per": per,
                "burst": requests.saturating_mul(factor).clamp(1, 1_000_000),
                "exempt": exempt,
                "zone": &*zone,
            })))
        });
        Ok(limits.into_iter().flatten().collect())
    }
}

/// Returns the key `hash_on` for `upstream-hash-by`. Requests with equal strings have equal parts,
/// so one variable is enough to keep them together.
fn hash_key(text: &str) -> Option<Value> {
    let keys = pieces(text).into_iter().filter_map(|piece| {
        let variable = match piece {
            WordPiece::Text(_) => return None,
            WordPiece::Variable("http_x_forwarded_for", _) => RequestVariable::ClientAddress,
            WordPiece::Variable("http_host", _) => RequestVariable::Host,
            WordPiece::Variable(name, _) => RequestVariable::named(name),
        };
        let (source, name) = variable.request_key()?;
        Some(json!({source: name.map_or(Value::Bool(true), Value::from)}))
    });
    keys.min_by_key(|key| key.get(key!("shard.key", "host")).is_some())
}

pub(crate) fn is_host_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    name.len() <= 250
        && name.split('.').all(|label| (1..=63).contains(&label.len()))
        && bytes.all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}

fn section_size(keys: &Section) -> usize {
    serde_json::to_vec(keys).map_or(0, |text| text.len())
}
