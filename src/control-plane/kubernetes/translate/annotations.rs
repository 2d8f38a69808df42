//! The annotations of ingress-nginx.
//!
//! One that weir does not have is ignored with a warning, unless it may protect the application:
//! then the Ingress responds with 500.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use weir_config::COOKIE_TTL_MAX;
use weir_document::Section;

use super::filters;
use crate::objects::{object_name, section};
use crate::specs::{ApiResource, CorsFilter, IngressSpec};

const PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// Parts of the names of annotations that may keep clients out.
const PROTECTIVE: [&str; 5] = [
    "auth-",
    "modsecurity",
    "proxy-ssl-",
    "snippet",
    "ssl-passthrough",
];

/// The settings in the annotations of an Ingress.
#[derive(Default)]
pub(super) struct IngressAnnotations {
    /// Keys of each route.
    pub(super) route: Section,
    /// Keys of each group.
    pub(super) group: Section,
    /// The `Host` for the backends.
    pub(super) host: Option<String>,
    pub(super) rewrite_target: Option<String>,
    /// True if paths are regular expressions.
    pub(super) has_regex: bool,
    /// True if requests without TLS are redirected once their host has a certificate.
    pub(super) redirects_to_https: bool,
    /// The keys of `sticky` in each group, without the secret.
    pub(super) sticky: Option<Section>,
    /// The names of the annotations that weir does not have.
    pub(super) unknown: Vec<String>,
}

/// The annotations that were not read yet, without their prefix.
struct UnreadAnnotations<'a>(BTreeMap<&'a str, &'a str>);

impl IngressAnnotations {
    pub(super) fn of(ingress: &ApiResource<IngressSpec>) -> IngressAnnotations {
        let all = ingress.metadata.annotations.iter();
        let own = all.filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, value.trim())));
        let mut unread = UnreadAnnotations(own.collect());
        let rewrite_target = unread.take("rewrite-target").map(str::to_owned);
        let forced = unread.take("force-ssl-redirect");
        let wanted = unread.take("ssl-redirect");
        IngressAnnotations {
            route: unread.route_keys(ingress),
            group: unread.group_keys(),
            host: unread.take("upstream-vhost").map(str::to_owned),
            has_regex: unread.take("use-regex") == Some("true") || rewrite_target.is_some(),
            rewrite_target,
            redirects_to_https: forced == Some("true") || wanted != Some("false"),
            sticky: unread.sticky(),
            unknown: unread
                .0
                .into_iter()
                .filter(|(_, value)| *value != "false")
                .map(|(name, _)| name.to_owned())
                .collect(),
        }
    }

    /// Reports whether weir lacks an annotation that may protect the application.
    pub(super) fn lack_protection(&self) -> bool {
        self.unknown
            .iter()
            .any(|name| PROTECTIVE.iter().any(|part| name.contains(part)))
    }

    /// Reports whether the Ingress is a canary, which must not get all requests for its paths.
    pub(super) fn are_of_canary(&self) -> bool {
        self.unknown.iter().any(|name| name == "canary")
    }
}

impl<'a> UnreadAnnotations<'a> {
    fn take(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name)
    }

    /// Takes a list that is separated by commas.
    fn take_list(&mut self, name: &str, default: &str) -> Vec<String> {
        let items = self.take(name).unwrap_or(default).split(',').map(str::trim);
        let items: BTreeSet<&str> = items.filter(|item| !item.is_empty()).collect();
        items.into_iter().map(str::to_owned).collect()
    }

    fn route_keys(&mut self, ingress: &ApiResource<IngressSpec>) -> Section {
        let older = self.take("whitelist-source-range").unwrap_or("");
        let pause = self
            .take("proxy-read-timeout")
            .map(|seconds| format!("{}s", seconds.trim_end_matches('s')));
        let body = self.take("proxy-body-size").map(body_bytes);
        section(json!({
            "allow": self.take_list("allowlist-source-range", older),
            "deny": self.take_list("denylist-source-range", ""),
            "cors": self.cors(),
            "limits": body.map(|bytes| json!({"body_bytes": bytes})),
            "rate_limit": self.rate_limits(ingress),
            "timeouts": pause.map(|pause| json!({"response": pause, "tunnel": pause})),
        }))
    }

    fn group_keys(&mut self) -> Section {
        let protocol = self
            .take("backend-protocol")
            .unwrap_or("")
            .to_ascii_uppercase();
        // ingress-nginx does not verify backends either. A BackendTLSPolicy does.
        let tls = json!({"insecure_skip_verify": true});
        let connect = self
            .take("proxy-connect-timeout")
            .map(|seconds| format!("{}s", seconds.trim_end_matches('s')));
        section(json!({
            "protocol": protocol.starts_with("GRPC").then_some("h2"),
            "tls": matches!(&*protocol, "HTTPS" | "GRPCS").then_some(tls),
            "timeouts": connect.map(|connect| json!({"connect": connect})),
        }))
    }

    fn sticky(&mut self) -> Option<Section> {
        let name = self.take("session-cookie-name").unwrap_or("INGRESSCOOKIE");
        let expires = self.take("session-cookie-expires");
        let seconds = self.take("session-cookie-max-age").or(expires);
        let ttl = seconds
            .and_then(|seconds| seconds.parse::<u64>().ok())
            .filter(|seconds| *seconds > 0)
            .map(|seconds| format!("{}s", seconds.min(COOKIE_TTL_MAX.as_secs())));
        // Charts often write empty values, which must not make the Ingress invalid.
        let [same_site, path, domain] = [
            "session-cookie-samesite",
            "session-cookie-path",
            "session-cookie-domain",
        ]
        .map(|name| self.take(name).filter(|value| !value.is_empty()));
        let same_site = same_site.map(str::to_ascii_lowercase);
        // Browsers reject SameSite=None without Secure.
        let is_secure = self.take("session-cookie-secure") == Some("true")
            || same_site.as_deref() == Some("none");
        let keys = section(json!({
            "cookie": name,
            "ttl": ttl,
            "path": path,
            "domain": domain,
            "secure": is_secure.then_some(true),
            "same_site": same_site,
        }));
        (self.take("affinity") == Some("cookie")).then_some(keys)
    }

    fn cors(&mut self) -> Option<Value> {
        const METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
        const HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,\
                               Cache-Control,Content-Type,Range,Authorization";
        self.take("enable-cors").filter(|value| *value == "true")?;
        let allow_origins = self.take_list("cors-allow-origin", "*");
        let max_age = self
            .take("cors-max-age")
            .and_then(|seconds| seconds.parse().ok());
        filters::cors(&CorsFilter {
            // For "*", ingress-nginx sends headers with which browsers refuse credentials.
            allow_credentials: self.take("cors-allow-credentials") != Some("false")
                && !allow_origins.iter().any(|origin| origin == "*"),
            allow_origins,
            allow_methods: self.take_list("cors-allow-methods", METHODS),
            allow_headers: self.take_list("cors-allow-headers", HEADERS),
            expose_headers: self.take_list("cors-expose-headers", ""),
            max_age: max_age.or(Some(u32::MAX)),
        })
    }

    fn rate_limits(&mut self, ingress: &ApiResource<IngressSpec>) -> Value {
        let factor = self.take("limit-burst-multiplier");
        let factor: u32 = factor.and_then(|factor| factor.parse().ok()).unwrap_or(5);
        let exempt = self.take_list("limit-whitelist", "");
        let limits = [("limit-rps", "1s"), ("limit-rpm", "1m")].map(|(name, per)| {
            let requests: u32 = self
                .take(name)?
                .parse()
                .ok()
                .filter(|requests| *requests > 0)?;
            let zone = object_name(&[&ingress.id.namespace, &ingress.id.name], name);
            Some(Value::Object(section(json!({
                "requests": requests,
                "per": per,
                "burst": requests.saturating_mul(factor).clamp(1, 1_000_000),
                "exempt": exempt,
                "zone": &*zone,
            }))))
        });
        limits.into_iter().flatten().collect()
    }
}

/// Translates a size of nginx, such as "8m".
fn body_bytes(size: &str) -> String {
    let size = size.to_ascii_uppercase();
    if size == "0" {
        "none".to_owned()
    } else if size.ends_with(['K', 'M', 'G']) {
        format!("{size}iB")
    } else {
        format!("{size}B")
    }
}
