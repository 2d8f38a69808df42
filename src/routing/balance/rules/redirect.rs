//! Redirects: the URL that a client is redirected to.

use std::borrow::Cow;
use std::net::Ipv6Addr;
use std::sync::Arc;

use weir_config::{Redirect, Scheme, Template, TemplatePart};
use weir_tls::TlsFiles;

use crate::expression::MatchBudget;
use crate::route::matcher::{Host, bare_host};
use crate::route::shard::key::RequestView;
use crate::rules::path::{PathChange, write_encoded};
use crate::rules::write_joined;

/// A compiled redirect.
#[derive(Debug)]
pub struct RedirectTarget {
    scheme: Option<Scheme>,
    host: Option<Template>,
    /// The port, if it is not that of the scheme and `host` is missing.
    port: Option<u16>,
    /// The change of the path, with its replacement.
    path: Option<(PathChange, Template)>,
}

/// Finds the requests to a listener without TLS that are redirected to https: those for hosts with
/// a certificate that is not self-signed.
pub struct HttpsRedirects {
    files: Arc<TlsFiles>,
}

impl HttpsRedirects {
    #[must_use]
    pub fn new(files: &Arc<TlsFiles>) -> HttpsRedirects {
        HttpsRedirects {
            files: Arc::clone(files),
        }
    }

    /// Reports whether a request is redirected. It is not if its client has used https to reach a
    /// trusted proxy.
    pub(crate) fn apply_to<R: RequestView>(&self, request: &R) -> bool {
        if request.scheme() != Scheme::Http.name() || !request.target().starts_with(b"/") {
            return false;
        }
        let Host::Name(name) = bare_host(request.host()) else {
            return false;
        };
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        self.files.certificates.covers(&name)
    }
}

impl RedirectTarget {
    #[must_use]
    pub fn new(redirect: &Redirect) -> RedirectTarget {
        RedirectTarget {
            scheme: redirect.scheme,
            host: redirect.host.clone(),
            port: None,
            path: redirect
                .replace_path
                .as_ref()
                .map(|rule| (PathChange::new(rule), Template::new(&rule.with))),
        }
    }

    /// Returns the redirect with its secret hidden.
    #[must_use]
    pub fn without_secret(&self) -> RedirectTarget {
        let path = self.path.as_ref().map(|(change, _)| {
            let shown = change.without_secret();
            let with = shown.template();
            (shown, with)
        });
        RedirectTarget {
            host: self.host.clone(),
            path,
            ..*self
        }
    }

    /// Creates a redirect to the same URL over https.
    #[must_use]
    pub fn to_https(port: u16) -> RedirectTarget {
        RedirectTarget {
            scheme: Some(Scheme::Https),
            host: None,
            port: Some(port).filter(|port| *port != 443),
            path: None,
        }
    }

    /// Returns whether the URL differs from that of the request. If not, the redirect would be a
    /// loop. `path` is the normal form of its path.
    pub(crate) fn leads_elsewhere<R: RequestView>(
        &self,
        request: &R,
        path: &[u8],
        budget: &MatchBudget,
    ) -> bool {
        let (scheme, host) = self.origin(request);
        if scheme != request.scheme() || *host != *request.authority() {
            return true;
        }
        // A site may have hundreds of redirects, and a test costs less than finding the groups.
        let expression = self
            .path
            .as_ref()
            .and_then(|(change, _)| change.expression());
        expression.is_none_or(|expression| path.is_empty() || expression.matches(path, budget))
            && self
                .new_target(request, budget)
                .is_some_and(|new| new != request.target())
    }

    /// Returns the URL for the `Location` header; `None` if the request has no host (HTTP/1.0) or
    /// no path (`OPTIONS *`), if variables do not yield a host, or if the path is too long.
    #[must_use]
    pub fn location<R: RequestView>(&self, request: &R) -> Option<Vec<u8>> {
        let (scheme, host) = self.origin(request);
        let budget = MatchBudget::new();
        let path = self.new_target(request, &budget);
        let path = path.as_deref().unwrap_or(request.target());
        let is_complete = !host.is_empty() && path.starts_with(b"/") && !budget.is_spent();
        let port = self.port.map_or(String::new(), |port| format!(":{port}"));
        is_complete.then(|| [scheme.as_bytes(), b"://", &host, port.as_bytes(), path].concat())
    }

    /// Returns the scheme and the host of the URL.
    fn origin<'r, R: RequestView>(&'r self, request: &'r R) -> (&'static str, Cow<'r, [u8]>) {
        let before = request.scheme();
        let authority = request.authority();
        let scheme = self.scheme.map_or(before, Scheme::name);
        let host = match &self.host {
            Some(host) => match expand(host, request, Vec::extend_from_slice) {
                Cow::Owned(host) if !is_authority(&host) => Cow::default(),
                host => host,
            },
            None if scheme == before => authority.into(),
            None => without_port(authority).into(),
        };
        (scheme, host)
    }

    /// Returns the path and query of the URL if the path is replaced.
    fn new_target<R: RequestView>(&self, request: &R, budget: &MatchBudget) -> Option<Vec<u8>> {
        let (change, with) = self.path.as_ref()?;
        let with = expand(with, request, |out, value| {
            write_encoded(out, value, b"-._~")
        });
        change.apply_with(str::from_utf8(&with).ok()?, request.target(), budget)
    }
}

/// Returns a part of a URL with the values of its variables, which `write_value` appends.
fn expand<'t, R: RequestView>(
    template: &'t Template,
    request: &R,
    write_value: impl Fn(&mut Vec<u8>, &[u8]),
) -> Cow<'t, [u8]> {
    let Some(parts) = template.parts() else {
        return template.as_bytes().into();
    };
    let mut out = Vec::new();
    for part in parts {
        match part {
            TemplatePart::Text(text) => out.extend_from_slice(text.as_bytes()),
            TemplatePart::Bytes(bytes) => out.extend_from_slice(bytes),
            // The configuration permits no other variable than {host}.
            TemplatePart::Variable(_) => write_value(&mut out, without_port(request.authority())),
            TemplatePart::Header(name) => {
                let mut value = Vec::new();
                write_joined(&mut value, name, request.fields_named(name));
                write_value(&mut out, &value);
            }
        }
    }
    out.into()
}

/// Reports whether a string is a host with or without a port, and nothing else. A header could
/// otherwise turn `{http_x}.example.org` into `evil.test/.example.org`.
fn is_authority(text: &[u8]) -> bool {
    let host = without_port(text);
    let is_host = match host {
        [b'[', address @ .., b']'] => {
            str::from_utf8(address).is_ok_and(|text| text.parse::<Ipv6Addr>().is_ok())
        }
        [] | [b'.', ..] => false,
        _ => host
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(byte)),
    };
    is_host && text[host.len()..].iter().skip(1).all(u8::is_ascii_digit)
}

#[must_use]
pub fn without_port(authority: &[u8]) -> &[u8] {
    let end = match memchr::memrchr(b':', authority) {
        // The last colon of an IPv6 address is in brackets.
        Some(colon) if !authority[colon..].contains(&b']') => colon,
        _ => authority.len(),
    };
    &authority[..end]
}
