//! Cross-origin resource sharing (CORS): which other sites may read responses in a browser.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::SiteConfig;
use super::route::{HeaderCondition, HeaderTest, HostPattern, RouteConfig, host_pattern};
use crate::reader::fields::{DAY, MINUTE};
use crate::reader::macros::{section, strings};
use crate::reader::problem::Reader;
use crate::reader::switch::Switch;
use crate::reader::text::{field_name, method, reject};
use crate::reader::units::Complaint;
use crate::reader::value::Value;
use crate::sections::site::bypassed_routes::covers_paths;

const USUAL_METHODS: [&str; 6] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"];

section! {
    pub struct Cors (inline) {
        /// The origins of the pages that may read responses: scheme, host and port. A host may
        /// begin with "*.", a port may be "*", and "*" alone stands for all origins.
        origins: Vec<OriginPattern>, distinct 1024, like [
            "https://app.example.org", "https://*.example.org", "http://localhost:*"
        ];
        /// The methods they may use, or "*". Default: GET, HEAD, POST, PUT, PATCH and DELETE.
        methods: Vec<Arc<str>> = USUAL_METHODS.map(Arc::from).into(), as method, distinct 64,
            like ["GET", "POST"];
        /// The headers they may send, beyond those that browsers always permit. Default: "*", all.
        headers: Vec<Arc<str>> = vec!["*".into()], as field_name, distinct 256, like [
            "Authorization", "Content-Type"
        ];
        /// The headers of responses that their scripts may read, beyond those that browsers always
        /// permit.
        expose_headers: Vec<Arc<str>>, as field_name, distinct 256, like ["X-Request-Id"];
        /// Whether they may send the cookies and passwords that the browser has. Default: false.
        credentials: bool = false, like true;
        /// Permit credentials with origins = "*". Every site can then act in the name of your
        /// users. Default: false.
        insecure_any_origin: bool = false, like true;
        /// The time for which a browser may cache the response to a preflight. Default: "10m".
        max_age: Duration = 10 * MINUTE, in Duration::ZERO..=DAY, like "1h";
    }
    then check
}

/// A pattern for the `Origin` of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OriginPattern {
    Any,
    Site {
        scheme: Box<str>,
        host: HostPattern,
        /// A number, `*`, or empty for the usual port of the scheme.
        port: Box<str>,
    },
}

strings! {
    OriginPattern: origin_pattern, OriginPattern::to_string, OriginPattern::Site {
        scheme: Box::default(),
        host: HostPattern::Exact(String::new()),
        port: Box::default(),
    };
}

impl OriginPattern {
    /// Reports whether the value of an `Origin` header matches.
    #[must_use]
    pub fn matches(&self, origin: &str) -> bool {
        let OriginPattern::Site { scheme, host, port } = self else {
            return true;
        };
        let Some((its_scheme, authority)) = origin.split_once("://") else {
            return false;
        };
        let (its_host, its_port) = split_port(authority);
        // Without this, https://evil.test/.example.org would match a wildcard.
        let is_plain = authority
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte));
        is_plain
            && its_port.bytes().all(|byte| byte.is_ascii_digit())
            && its_scheme.eq_ignore_ascii_case(scheme)
            && host.matches(its_host.trim_matches(['[', ']']))
            && (&**port == "*" || **port == *its_port)
    }
}

impl fmt::Display for OriginPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OriginPattern::Site { scheme, host, port } = self else {
            return f.write_str("*");
        };
        let host = host.to_string();
        let colon = if port.is_empty() { "" } else { ":" };
        if host.contains(':') {
            write!(f, "{scheme}://[{host}]{colon}{port}")
        } else {
            write!(f, "{scheme}://{host}{colon}{port}")
        }
    }
}

/// Returns the host and the port, which may be empty.
fn split_port(authority: &str) -> (&str, &str) {
    let split = authority.rsplit_once(':');
    split
        .filter(|(_, port)| !port.contains(']'))
        .unwrap_or((authority, ""))
}

fn origin_pattern(text: &str) -> Result<OriginPattern, Complaint> {
    const FIX: &str = "write it like \"https://app.example.org\" or \"https://*.example.org\"";
    match text {
        "*" => return Ok(OriginPattern::Any),
        "null" => return reject("is an origin that every page can take on", "write \"*\""),
        _ => {}
    }
    if text.contains([',', ' ']) {
        return reject("is not one origin", "write a list");
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return reject("has no scheme", format!("write \"https://{text}\""));
    };
    if let Some((authority, _)) = rest.split_once('/') {
        let fix = format!("write \"{scheme}://{authority}\"");
        return reject("never matches: an origin has no path, not even \"/\"", fix);
    }
    let is_scheme = !scheme.is_empty()
        && scheme
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    let (host, port) = split_port(rest);
    let number = port.parse::<u16>().ok();
    let is_port =
        matches!(port, "" | "*") || number.is_some_and(|number| number.to_string() == port);
    if !is_scheme || !is_port || host == "*" {
        return reject("is not an origin", FIX);
    }
    let scheme = scheme.to_ascii_lowercase();
    let is_usual = matches!((&*scheme, port), ("http", "80") | ("https", "443"));
    Ok(OriginPattern::Site {
        host: host_pattern(host).map_err(|(what, _)| (what, FIX.to_owned()))?,
        port: if is_usual { "" } else { port }.into(),
        scheme: scheme.into(),
    })
}

fn check(cors: &mut Cors, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if cors.origins.is_empty() && keys.get("origins").is_none_or(Value::is_empty_list) {
        let fix = "write cors = { origins = [\"https://app.example.org\"] }";
        reader.missing(keys.place, "origins", fix);
    }
    // An empty list is not printed, and would come back as the default.
    for (key, fix) in [("methods", "\"GET\""), ("headers", "\"Accept\"")] {
        if let Some(list) = keys.get(key).filter(|list| list.is_empty_list()) {
            let fix = format!("write {fix}, which browsers always permit");
            reader.error(list.place, "the list is empty", fix);
        }
    }
    if !cors.credentials {
        return;
    }
    let Some(credentials) = keys.get("credentials") else {
        return;
    };
    if cors.origins.contains(&OriginPattern::Any) && !cors.insecure_any_origin {
        let what = "with origins = \"*\", every site could act in the name of your users";
        let fix = "list the origins, or remove credentials";
        reader.error(credentials.place, what, fix);
    } else if cors.expose_headers.iter().any(|name| &**name == "*") {
        let what = "with credentials, browsers ignore expose_headers = \"*\"";
        reader.error(credentials.place, what, "list the headers");
    }
}

/// Warns if the preflights for a route with `cors` do not match it.
pub(super) fn check_route(route: &RouteConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let lacks_options = route.methods.iter().all(|method| &**method != "OPTIONS");
    if let (Some(Switch::On(_)), Some(methods)) = (&route.cors, keys.get("method"))
        && lacks_options
    {
        let what = "preflights of cors do not match this route";
        reader.warning(methods.place, what, "add \"OPTIONS\"");
    }
}

/// Warns about the `written` routes of a site that have `cors` and require a header. A preflight
/// only announces such a header, so the site or another route must respond to it.
pub(super) fn check_preflights(site: &SiteConfig, written: &[Value<'_>], reader: &mut Reader<'_>) {
    let has_cors = |route: &RouteConfig| matches!(route.cors, Some(Switch::On(_)));
    let has_route_for_preflights = site.routes.iter().any(|route| {
        let is_for_options = route.methods.iter().any(|method| &**method == "OPTIONS");
        has_cors(route) && is_for_options && route.headers.iter().all(admits_preflight)
    });
    if has_route_for_preflights {
        return;
    }
    // The nearest later route with `cors` that preflights can match.
    let mut fallback = None;
    for (route, keys) in site.routes.iter().rev().zip(written.iter().rev()) {
        if has_cors(route) && route.headers.iter().all(admits_preflight) {
            fallback = Some(route);
        } else if has_cors(route)
            && route.cors != site.cors
            && !fallback.is_some_and(|later| later.cors == route.cors && covers_paths(later, route))
            && let Some(headers) = keys.get("header")
        {
            let what = "preflights of cors do not match this route: they lack the header";
            let fix = "add a route with method = \"OPTIONS\" and the same cors, or move cors to \
                       the site";
            reader.warning(headers.place, what, fix);
        }
    }
}

/// Reports whether the preflight of a browser can pass a condition.
fn admits_preflight(condition: &HeaderCondition) -> bool {
    const SENT: [&str; 4] = ["host", "origin", "referer", "user-agent"];
    let name = condition.name.to_ascii_lowercase();
    condition.test == HeaderTest::Present(false)
        || SENT.contains(&&*name)
        || name.starts_with("access-control-request-")
}
