//! Access control of the admin interface.
//!
//! The unix socket is protected by its file mode. A TCP address requires a token, on loopback as
//! well: every user of the machine can connect there, and so can every page in a browser. The
//! dashboard sends the token once, gets the secret of a session in return, and sends that from then
//! on. It uses no cookie, because browsers send cookies to every port of a host, including the web
//! servers of other users.
//!
//! On every path, a request without the token is rejected if it comes from a page of another site,
//! was sent to a host name that is not accepted (DNS rebinding), or passed through a proxy. Only
//! signed heartbeats are exempt. The proxy may be weir itself, with a backend that resolves to this
//! interface. These checks apply to the unix socket as well: browsers reach it through `ssh -L`.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::post;
use serde_json::json;

use super::problem::problem;
use super::respond;
use super::sessions::Sessions;

/// The access rules of one admin listener.
#[derive(Clone)]
pub(super) struct Access {
    /// True for the unix socket, whose clients are all trusted.
    pub(super) is_socket: bool,
    /// True if backends sign their heartbeats. Signed heartbeats need no token: with the token, a
    /// backend could change the configuration.
    pub(super) has_signed_heartbeats: bool,
    /// Accepted host names, besides IP addresses and `localhost`.
    pub(super) host_names: Vec<Arc<str>>,
    pub(super) sessions: Sessions,
}

/// Marks a request that has the token or uses the unix socket. Only those may export secrets,
/// because a session could outlive itself with the token that is among them.
#[derive(Clone, Copy)]
pub(super) struct FullAccess;

/// The status and reason of a rejection.
type AccessRejection = (StatusCode, &'static str);

const NO_TOKEN: AccessRejection = (
    StatusCode::UNAUTHORIZED,
    "the request has no token: weir ctl reads it from --token-file FILE, other clients send \
     \"Authorization: Bearer TOKEN\"",
);
const WRONG_TOKEN: AccessRejection = (
    StatusCode::UNAUTHORIZED,
    "the token is wrong: weir ctl reads it from --token-file FILE",
);
const OTHER_SITE: AccessRejection = (
    StatusCode::FORBIDDEN,
    "the request comes from a page on another site",
);
const OTHER_HOST: AccessRejection = (
    StatusCode::FORBIDDEN,
    "without a valid token the Host must be an IP address, localhost or one of [admin] host_names",
);
const THROUGH_PROXY: AccessRejection = (
    StatusCode::FORBIDDEN,
    "the request came through a proxy (Via, Forwarded or X-Forwarded-*) and has no valid token",
);

/// Adds the checks that every request must pass, and the header fields that prevent pages of other
/// sites from using the responses.
pub(super) fn guard_all(routes: Router, access: &Arc<Access>) -> Router {
    routes
        .layer(from_fn_with_state(Arc::clone(access), screen))
        .layer(axum::middleware::map_response(keep_to_own_site))
}

/// Restricts routes to clients that have the token or a session, or use the unix socket.
pub(super) fn guard<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
    access: &Arc<Access>,
) -> Router<S> {
    routes.route_layer(from_fn_with_state(Arc::clone(access), authorize))
}

/// Returns the route that starts a session in exchange for the token or the code of a login link.
pub(super) fn login<S: Clone + Send + Sync + 'static>(access: &Arc<Access>) -> Router<S> {
    let access = Arc::clone(access);
    let login = post(async move |headers: HeaderMap| access.log_in(&headers));
    Router::new().route("/login", login)
}

async fn keep_to_own_site(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let nosniff = HeaderValue::from_static("nosniff");
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    headers.insert(
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    );
    response
}

async fn screen(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    match access.screen(&request) {
        Ok(()) => next.run(request).await,
        Err(rejection) => reject(rejection),
    }
}

async fn authorize(
    State(access): State<Arc<Access>>,
    mut request: Request,
    next: Next,
) -> Response {
    let secret = secret_in(request.headers());
    if access.is_socket || secret.is_some_and(|secret| access.sessions.is_token(secret)) {
        request.extensions_mut().insert(FullAccess);
    }
    match access.authorize(request.headers()) {
        Err(rejection) if !access.is_signed(&request) => reject(rejection),
        _ => next.run(request).await,
    }
}

fn reject((status, what): AccessRejection) -> Response {
    let mut respond = problem(status, what);
    if status == StatusCode::UNAUTHORIZED {
        let asks = HeaderValue::from_static("Bearer");
        respond.headers_mut().insert(header::WWW_AUTHENTICATE, asks);
    }
    respond
}

impl Access {
    /// Rejects requests that another site or a proxy may have caused, unless they have the token.
    fn screen<B>(&self, request: &axum::http::Request<B>) -> Result<(), AccessRejection> {
        let headers = request.headers();
        if secret_in(headers).is_some_and(|secret| self.is_known(secret)) || self.is_signed(request)
        {
            return Ok(());
        }
        let site = one(headers, "sec-fetch-site");
        if !matches!(site, None | Some("same-origin" | "none")) && !is_link(request) {
            return Err(OTHER_SITE);
        }
        // Browsers always send a `Host` field.
        let is_browser = headers.contains_key(header::HOST);
        if is_browser && !one(headers, "host").is_some_and(|host| self.is_own_host(host)) {
            return Err(OTHER_HOST);
        }
        if headers.keys().any(|name| {
            *name == header::VIA
                || *name == header::FORWARDED
                || name.as_str().starts_with("x-forwarded-")
        }) {
            Err(THROUGH_PROXY)
        } else {
            Ok(())
        }
    }

    /// Reports whether the handler of a request accepts it only with a signature, so that it needs
    /// no token.
    fn is_signed<B>(&self, request: &axum::http::Request<B>) -> bool {
        self.has_signed_heartbeats && request.uri().path() == "/v1/heartbeat"
    }

    /// Rejects clients without the token or a session. On the unix socket they are accepted, unless
    /// the request comes from a page of another site.
    fn authorize(&self, headers: &HeaderMap) -> Result<(), AccessRejection> {
        let secret = secret_in(headers);
        if secret.is_some_and(|secret| self.is_known(secret)) {
            return Ok(());
        }
        if self.is_socket {
            let is_own = !headers.contains_key(header::ORIGIN) || self.is_own_page(headers);
            return is_own.then_some(()).ok_or(OTHER_SITE);
        }
        match secret {
            Some(_) => Err(WRONG_TOKEN),
            None => Err(NO_TOKEN),
        }
    }

    /// Starts a session if the request has the token or a login code, and responds with the
    /// session's secret. A session cannot start a new session, or it could be extended forever.
    fn log_in(&self, headers: &HeaderMap) -> Response {
        let Some(secret) = secret_in(headers) else {
            return reject(NO_TOKEN);
        };
        if !self.sessions.is_token(secret) && !self.sessions.redeem(secret) {
            return reject(WRONG_TOKEN);
        }
        match self.sessions.begin() {
            Ok(session) => {
                let body = json!({"session": session}).to_string();
                respond(StatusCode::OK, "application/json", body)
            }
            Err(error) => problem(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }

    /// Reports whether `secret` is the token or the secret of a session.
    fn is_known(&self, secret: &str) -> bool {
        self.sessions.is_token(secret) || self.sessions.has(secret)
    }

    /// Reports whether the request was sent by a page of this interface.
    fn is_own_page(&self, headers: &HeaderMap) -> bool {
        let (Some(origin), Some(host)) = (one(headers, "origin"), one(headers, "host")) else {
            return false;
        };
        // The page may use https, if a proxy in front of this interface terminates TLS.
        let own = ["http://", "https://"].map(|scheme| origin.strip_prefix(scheme));
        own.contains(&Some(host)) && self.is_own_host(host)
    }

    fn is_own_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else {
            return false;
        };
        let name = authority.host();
        let address = name.trim_start_matches('[').trim_end_matches(']');
        !host.contains('@')
            && (address.parse::<IpAddr>().is_ok()
                || name.eq_ignore_ascii_case("localhost")
                // `curl --unix-socket PATH http://weir/` sends no port. A request that names a port
                // is not accepted: it may be from a web page that reaches the socket through a
                // forwarded port.
                || self.is_socket && host.eq_ignore_ascii_case("weir")
                || self.host_names.iter().any(|known| known.eq_ignore_ascii_case(name)))
    }
}

/// Returns the token or session secret in a request, if it has one.
fn secret_in(headers: &HeaderMap) -> Option<&str> {
    let field = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, secret) = field.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case("bearer ").then_some(secret)
}

/// Reports whether a browser sent the request because its user followed a link. Links into `/v1` do
/// not count, because its pages contain data.
fn is_link<B>(request: &axum::http::Request<B>) -> bool {
    let headers = request.headers();
    request.method() == Method::GET
        && one(headers, "sec-fetch-mode") == Some("navigate")
        && one(headers, "sec-fetch-dest") == Some("document")
        && !request.uri().path().starts_with("/v1")
}

/// Returns the value of a header field that occurs exactly once.
fn one<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?;
    if values.next().is_some() {
        return None;
    }
    value.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access() -> Access {
        Access {
            is_socket: false,
            has_signed_heartbeats: false,
            host_names: vec!["weir1.example".into()],
            sessions: Sessions::default(),
        }
    }

    fn request(method: &str, fields: &[(&str, &str)]) -> axum::http::Request<()> {
        let request = axum::http::Request::builder().method(method);
        let request = fields.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        request.body(()).unwrap()
    }

    #[test]
    fn only_own_pages_at_known_hosts_are_own() {
        let judge = |origin: &str, host: &str| {
            let request = request("POST", &[("origin", origin), ("host", host)]);
            access().is_own_page(request.headers())
        };
        for (origin, host) in [
            ("http://127.0.0.1:9901", "127.0.0.1:9901"),
            ("http://[::1]:9901", "[::1]:9901"),
            ("http://localhost:9901", "localhost:9901"),
            ("https://weir1.example", "weir1.example"),
        ] {
            assert!(judge(origin, host), "{origin} {host}");
        }
        for (origin, host) in [
            ("http://127.0.0.1:8080", "127.0.0.1:9901"),
            ("http://evil.example:9901", "127.0.0.1:9901"),
            ("http://evil.example:9901", "evil.example:9901"),
            ("http://localhost.evil.example", "localhost.evil.example"),
            ("http://localhost@evil.example", "localhost@evil.example"),
            ("null", "127.0.0.1:9901"),
            ("http://", ""),
        ] {
            assert!(!judge(origin, host), "{origin} {host}");
        }
        let twice = [
            ("host", "127.0.0.1:1"),
            ("origin", "http://127.0.0.1:1"),
            ("origin", "http://evil.example"),
        ];
        assert!(!access().is_own_page(request("POST", &twice).headers()));
    }

    #[test]
    fn session_is_as_good_as_the_token_and_not_in_a_cookie() {
        let access = access();
        let session = access.sessions.begin().unwrap();
        let judge = |name: &str, value: String| {
            let request = request("GET", &[(name, &value)]);
            access.authorize(request.headers())
        };
        assert_eq!(judge("authorization", format!("Bearer {session}")), Ok(()));
        let other = judge("authorization", "Bearer 0".to_owned());
        assert_eq!(other, Err(WRONG_TOKEN));
        for cookie in [session.clone(), format!("weir-9901={session}")] {
            assert_eq!(judge("cookie", cookie), Err(NO_TOKEN));
        }
    }

    #[test]
    fn rebound_name_reaches_neither_the_address_nor_the_socket() {
        for is_socket in [false, true] {
            let access = Access {
                is_socket,
                ..access()
            };
            let judge = |host| access.screen(&request("GET", &[("host", host)]));
            assert_eq!(judge("evil.example:9901"), Err(OTHER_HOST));
            assert_eq!(judge("localhost:9901"), Ok(()));
        }
    }

    #[test]
    fn link_from_another_site_leads_to_the_dashboard_and_not_to_the_api() {
        let follow = |path: &str| {
            let fields = [
                ("host", "localhost"),
                ("sec-fetch-site", "cross-site"),
                ("sec-fetch-mode", "navigate"),
                ("sec-fetch-dest", "document"),
            ];
            let mut request = request("GET", &fields);
            *request.uri_mut() = path.parse().unwrap();
            access().screen(&request)
        };
        assert_eq!(follow("/ui/"), Ok(()));
        assert_eq!(follow("/v1/export"), Err(OTHER_SITE));
    }
}
