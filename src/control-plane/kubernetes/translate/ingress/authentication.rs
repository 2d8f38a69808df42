//! Who may pass: access lists, passwords, client certificates, and services that decide.

use std::collections::BTreeMap;

use serde_json::Value;
use weir_document::Section;

use super::annotations::UnreadAnnotations;
use super::snippets::NginxSnippet;
use super::variables::{split_url, template};
use crate::translate::plan::access::{AccessLists, SERVICE_TIMEOUT, networks};

/// The most work for one password, which is about a second. All namespaces share the threads that
/// hash, and a hash cannot be stopped.
const BCRYPT_COST_MAX: u32 = 14;
const SHA_ROUNDS_MAX: u32 = 1_000_000;

/// The headers by which the services that are written for ingress-nginx know the request.
const ORIGINAL_REQUEST: [(&str, &str); 5] = [
    ("X-Auth-Request-Redirect", "{target}"),
    ("X-Original-Method", "{method}"),
    ("X-Original-URL", "{scheme}://{http_host}{target}"),
    ("X-Real-IP", "{client_address}"),
    ("X-Sent-From", "nginx-ingress-controller"),
];

/// The authentication of the paths of an Ingress.
pub(crate) enum IngressAuthentication {
    /// The keys of a route.
    Ready(Section),
    /// A service behind an Ingress, whose address depends on the paths of its host.
    ThroughIngress(PublishedService),
}

pub(crate) struct PublishedService {
    /// `None` for the host of the request.
    pub(crate) host: Option<String>,
    /// The path and the query.
    pub(crate) target: String,
    /// The keys of `forward_auth`, without `url`.
    pub(crate) keys: Section,
}

/// The verification of the certificates of a host's clients.
pub(crate) struct ClientVerification {
    /// The keys of the site with TLS.
    pub(crate) site: Section,
    /// True if no client without a certificate may pass.
    pub(crate) is_required: bool,
    /// An expression that the subject must match.
    pub(crate) subject: Option<String>,
}

impl AccessLists {
    pub(crate) fn parse(unread: &mut UnreadAnnotations<'_>) -> Result<Option<AccessLists>, String> {
        const ALLOW: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];
        let has_allow = ALLOW.iter().any(|name| unread.has(name));
        let newer = unread.take_list(ALLOW[0], "");
        let older = unread.take_list(ALLOW[1], "");
        let lists = AccessLists {
            allow: networks(if newer.is_empty() { &older } else { &newer })?,
            deny: networks(&unread.take_list("denylist-source-range", ""))?,
        };
        if has_allow && lists.allow.is_empty() {
            return Err("its allow list is empty".to_owned());
        }
        Ok(Some(lists).filter(|lists| has_allow || !lists.deny.is_empty()))
    }

    /// Reads the directives `allow` and `deny`, of which the first that matches decides.
    pub(crate) fn from_directives(directives: &[(&str, &str)]) -> Result<AccessLists, String> {
        let mut allowed = Vec::new();
        let mut denied = Vec::new();
        let mut admits_others = true;
        for (verb, network) in directives {
            match (*verb, *network) {
                (verb, "all") => {
                    admits_others = verb == "allow";
                    break;
                }
                ("allow", _) => allowed.push(*network),
                (_, _) => {
                    if !allowed.is_empty() {
                        return Err("weir lacks a deny after an allow".to_owned());
                    }
                    denied.push(*network);
                }
            }
        }
        if admits_others {
            allowed.clear();
        } else if allowed.is_empty() {
            denied = vec!["0.0.0.0/0", "::/0"];
        }
        Ok(AccessLists {
            allow: networks(&allowed)?,
            deny: networks(&denied)?,
        })
    }

    /// Adds rules that follow these. They are never reached after an allow list.
    pub(crate) fn followed_by(mut self, later: AccessLists) -> AccessLists {
        if self.allow.is_empty() {
            self.allow = later.allow;
            self.deny.extend(later.deny);
        }
        self
    }
}

impl IngressAuthentication {
    /// Reads `auth-type`, `auth-url` and their options. `snippet` is the configuration snippet.
    pub(crate) fn parse(
        unread: &mut UnreadAnnotations<'_>,
        snippet: &mut NginxSnippet,
    ) -> Result<Option<IngressAuthentication>, String> {
        // Without these two, ingress-nginx ignores the options as well.
        let authentication = match (unread.take("auth-type"), unread.take("auth-url")) {
            (None, None) => None,
            (Some("basic"), None) => {
                snippet.request.set("Authorization", "");
                Some(basic(unread)?)
            }
            (None, Some(url)) => Some(external(unread, url, snippet)?),
            (Some(kind), None) => return Err(format!("weir lacks auth-type {kind}")),
            (Some(_), Some(_)) => return Err("weir lacks auth-type beside auth-url".to_owned()),
        };
        if !snippet.copied_headers.is_empty() {
            return Err("it has auth_request_set without auth-url".to_owned());
        }
        if unread.flag("enable-global-auth") == Some(true) && authentication.is_none() {
            return Err("weir has no global-auth-url; write auth-url".to_owned());
        }
        unread.skip(
            "auth-always-set-cookie auth-cache-duration auth-cache-key auth-keepalive \
             auth-keepalive-requests auth-keepalive-share-vars auth-keepalive-timeout auth-method \
             auth-proxy-set-headers auth-realm auth-request-redirect auth-response-headers \
             auth-secret auth-secret-type auth-signin auth-signin-redirect-param auth-snippet",
        );
        Ok(authentication)
    }
}

fn basic(unread: &mut UnreadAnnotations<'_>) -> Result<IngressAuthentication, String> {
    let id = unread.reference("auth-secret")?;
    let id = id.ok_or("auth-secret is missing")?;
    let secret = unread.resources().secret(&id)?;
    let users = if unread.take("auth-secret-type") == Some("auth-map") {
        let names = secret.data.keys();
        let lines = names.map(|name| format!("{name}:{}\n", secret.text(name).trim()));
        lines.collect()
    } else {
        secret.text("auth")
    };
    if weir_config::users_in(&users).next().is_none() {
        return Err(format!("{id} has no users"));
    }
    if weir_config::users_in(&users).any(|(_, hash)| is_too_slow(hash)) {
        return Err(format!(
            "{id} has a password with a bcrypt cost above {BCRYPT_COST_MAX}, or with more than \
             {SHA_ROUNDS_MAX} rounds"
        ));
    }
    let realm = unread
        .take("auth-realm")
        .map(|realm| realm.replace(['"', '\\'], ""));
    let basic = draft!("site.route.basic_auth", {"users": users, "realm": realm});
    let keys = draft!("site.route", {"basic_auth": basic});
    Ok(IngressAuthentication::Ready(keys))
}

fn is_too_slow(hash: &str) -> bool {
    let mut fields = hash.split('$').skip(1);
    let (Some(scheme), Some(parameter)) = (fields.next(), fields.next()) else {
        return false;
    };
    let exceeds = |text: &str, max| !text.parse::<u32>().is_ok_and(|work| work <= max);
    match parameter.strip_prefix("rounds=") {
        Some(rounds) => exceeds(rounds, SHA_ROUNDS_MAX),
        None => scheme.starts_with('2') && exceeds(parameter, BCRYPT_COST_MAX),
    }
}

fn external(
    unread: &mut UnreadAnnotations<'_>,
    url: &str,
    snippet: &mut NginxSnippet,
) -> Result<IngressAuthentication, String> {
    let mut copied = BTreeMap::new();
    let listed = unread.take_list("auth-response-headers", "");
    for line in listed.into_iter().chain(snippet.copied_headers.drain(..)) {
        let name = line.split(':').next().unwrap_or_default();
        copied.insert(name.to_ascii_lowercase(), line);
    }
    let mut keys = draft!("site.route.forward_auth", {
        "timeout": SERVICE_TIMEOUT,
        "send_header": question_headers(unread)?,
        "set_header": copied.into_values().collect::<Value>(),
        "login": login(unread)?,
    });
    let (scheme, authority, target) = split_url(url);
    if scheme.is_none() || target.contains('$') {
        return Err("weir lacks variables in the path and query of auth-url".to_owned());
    }
    let target = format!("/{}", target.strip_prefix('/').unwrap_or(target));
    let host = match (scheme, authority) {
        (_, "$host" | "$http_host" | "$best_http_host") => None,
        (Some("http"), _) if !authority.contains('$') => {
            let has_port = authority
                .rsplit(']')
                .next()
                .is_some_and(|end| end.contains(':'));
            let port = if has_port { "" } else { ":80" };
            let url = format!("http://{authority}{port}{target}");
            keys.insert(key!("site.forward_auth", "url").into(), url.into());
            let keys = draft!("site.route", {"forward_auth": keys});
            return Ok(IngressAuthentication::Ready(keys));
        }
        _ => Some(authority.trim_end_matches(":443").to_ascii_lowercase()),
    };
    let service = PublishedService { host, target, keys };
    Ok(IngressAuthentication::ThroughIngress(service))
}

/// Returns the key `send_header`.
fn question_headers(unread: &mut UnreadAnnotations<'_>) -> Result<Value, String> {
    let ingress = unread.ingress();
    let text = unread.take("auth-snippet").unwrap_or_default();
    let snippet =
        NginxSnippet::read(text, ingress).map_err(|why| format!("auth-snippet: {why}"))?;
    let has_routing =
        snippet.reply.is_some() || !snippet.rewrites.is_empty() || snippet.has_branches();
    if has_routing || snippet.access.is_some() || snippet.host.is_some() {
        return Err("auth-snippet: weir only sets headers there, other than Host".to_owned());
    }
    let mut headers = snippet.request;
    for (name, value) in unread.config_map("auth-proxy-set-headers")? {
        headers.set(name, &template(value, ingress)?);
    }
    for (name, value) in ORIGINAL_REQUEST {
        headers.set(name, value);
    }
    if let Some(address) = unread.take("auth-request-redirect") {
        headers.set("X-Auth-Request-Redirect", &template(address, ingress)?);
    }
    match unread.take("auth-method") {
        None => {}
        Some("GET") => {
            headers.set("X-Original-URI", "{target}");
            headers.set("X-Scheme", "{scheme}");
        }
        Some(method) => return Err(format!("weir lacks auth-method {method}")),
    }
    Ok(headers.lines())
}

/// Returns the address of the login page, with a parameter for the way back.
fn login(unread: &mut UnreadAnnotations<'_>) -> Result<Option<String>, String> {
    let Some(page) = unread.take("auth-signin") else {
        return Ok(None);
    };
    let parameter = unread.take("auth-signin-redirect-param").unwrap_or("rd");
    let query = page.split_once('?').map(|(_, query)| query);
    let mut pairs = query.into_iter().flat_map(|query| query.split('&'));
    let mut login = template(page, unread.ingress())?;
    if !pairs.any(|pair| pair.split('=').next() == Some(parameter)) {
        login.push(if query.is_some() { '&' } else { '?' });
        login += &format!("{parameter}={{scheme}}://{{http_host}}{{target}}");
    }
    Ok(Some(login))
}

impl ClientVerification {
    /// The headers in which ingress-nginx describes the certificate, and which backends trust.
    pub(crate) const HEADERS: [&str; 4] = [
        "ssl-client-cert",
        "ssl-client-issuer-dn",
        "ssl-client-subject-dn",
        "ssl-client-verify",
    ];

    /// Keeps a client from describing its own certificate to the service in the keys of a route.
    pub(crate) fn inform_service(&self, route: &mut Section) {
        let service = route.get_mut(key!("site.route", "forward_auth"));
        let Some(Value::Array(lines)) =
            service.and_then(|keys| keys.get_mut(key!("site.forward_auth", "send_header")))
        else {
            return;
        };
        for name in Self::HEADERS {
            let start = format!("{name}:");
            let mut written = lines.iter().filter_map(Value::as_str);
            if written.any(|line| line.to_ascii_lowercase().starts_with(&start)) {
                continue;
            }
            let value = match name {
                "ssl-client-subject-dn" => " {client_subject}",
                "ssl-client-verify" if self.is_required => " SUCCESS",
                _ => "",
            };
            lines.push((start + value).into());
        }
    }

    /// Reads `auth-tls-secret` and its options.
    pub(crate) fn parse(
        unread: &mut UnreadAnnotations<'_>,
    ) -> Result<Option<ClientVerification>, String> {
        let mode = unread.take("auth-tls-verify-client");
        let subject = unread.take("auth-tls-match-cn").map(str::to_owned);
        let error_page = unread.take("auth-tls-error-page");
        let forwards = unread.flag("auth-tls-pass-certificate-to-upstream") == Some(true);
        unread.skip("auth-tls-verify-depth");
        if mode == Some("off") && subject.is_none() {
            unread.skip("auth-tls-secret");
        }
        let Some(id) = unread.reference("auth-tls-secret")? else {
            return Ok(None);
        };
        let secret = unread.resources().secret(&id)?;
        if secret.data.contains_key("ca.crl") {
            return Err(format!("weir cannot read the revocation list in {id}"));
        }
        let ca = secret.ca_bundles().map_err(|why| format!("{id}: {why}"))?;
        if error_page.is_some() {
            unread.note("auth-tls-error-page: the handshake fails instead of a redirect");
        }
        if forwards {
            unread.note("backends get the certificate in Client-Cert, not in ssl-client-cert");
        }
        let mode = match mode {
            Some("optional") => "optional",
            Some("optional_no_ca") => "requested",
            _ => "required",
        };
        let request = table!("site.request", {
            "set_header": [
                "ssl-client-subject-dn: {client_subject}",
                "ssl-client-verify: NONE{client_fingerprint}",
            ],
            "replace_header": [{"name": "ssl-client-verify", "regex": "^NONE.", "with": "SUCCESS"}],
        });
        let client_auth = table!("site.tls.client_auth", {
            "mode": mode, "ca": ca, "forward": forwards,
        });
        Ok(Some(ClientVerification {
            site: draft!("site", {"tls": {"client_auth": client_auth}, "request": request}),
            is_required: mode == "required" || subject.is_some(),
            subject,
        }))
    }
}
