//! Rejects paths that a backend may read differently from the rules of a site.
//!
//! Many frameworks do not resolve `..`, least of all an encoded one: Express reads
//! `/admin/5%2f..%2f..%2fx` as `/admin/:id`, while routes read it as `/x`. URL parsers take a
//! leading `//` for the start of a host name, and `\` for `/`: Node reads `//public/admin` and
//! `/.\admin` as `/admin`.
//!
//! Sending the resolved path instead is not an option. Clients sign paths (S3, image proxies), an
//! encoded slash may belong to a name, and only some backends take `..;` and `\..` for segments.
//!
//! Clients that join a base URL and a path often send a leading `//`. It has only two readings, so
//! it passes if both get the same rules.

use std::net::IpAddr;

use weir_base::cold::unlikely;
use weir_config::{Authentication, RateLimit, ShardKeySource};
use weir_tls::ClientCertificate;

use crate::route::matcher::decode_first;
use crate::route::shard::key::RequestView;
use crate::route::site::RoutePosition;
use crate::table::Listener;

/// Length beyond which some URL parsers take the rest of a host name for the path.
const LABEL_BYTES_MAX: usize = 63;

/// The paths that a site rejects, from the most permissive guard to the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathGuard {
    /// No rule looks at the path, so all paths pass.
    #[default]
    Off,
    /// Rules replace the path, and `..` could lead out of the directory that they choose.
    Replacement,
    /// The path chooses the route, and only some routes make further use of it.
    Routes,
    /// The path determines access or routing in other ways too.
    Access,
}

impl PathGuard {
    /// Reports whether a request with this path is rejected, unless [`readings_agree`].
    #[inline(always)]
    #[must_use]
    pub fn rejects(self, path: &[u8]) -> bool {
        if !unlikely(self != PathGuard::Off) {
            return false;
        }
        // Browsers never send a backslash in a path.
        has_parent_segment(path)
            || self >= PathGuard::Routes && (begins_like_host(path) || path.contains(&b'\\'))
    }
}

/// Reports whether these restrictions can depend on the path. The service of `forward_auth` often
/// has rules for paths, which weir cannot see.
#[must_use]
pub fn decides_by_path(authentication: Option<&Authentication>, limits: &[RateLimit]) -> bool {
    let mut keys = limits.iter().filter_map(|limit| limit.key.as_ref());
    matches!(authentication, Some(Authentication::Forward(_)))
        || keys.any(|key| {
            matches!(
                key.source,
                ShardKeySource::Path(_) | ShardKeySource::PathSegment(_)
            )
        })
}

/// Reports whether a request for `//name/rest` gets the rules of its route `at` both as
/// `/name/rest` and as `/rest`. Returns false for any other target.
#[cold]
#[inline(never)]
pub(crate) fn readings_agree(
    listener: &Listener,
    at: RoutePosition,
    request: &impl RequestView,
) -> bool {
    let site = listener.site(at);
    let uses_path = site
        .config
        .routes
        .get(at.route as usize)
        .is_some_and(|route| {
            route.request.replace_path.is_some()
                || decides_by_path(route.authentication.as_ref(), &route.rate_limits)
        });
    if site.path_guard != PathGuard::Routes
        || uses_path
        || decides_by_path(None, &listener.config.rate_limits)
    {
        return false;
    }
    let Some((name, rest)) = split_host(request.target()) else {
        return false;
    };
    let is_other_site = listener.index.hosts.find_site(name).is_some_and(|other| {
        other != at.site && !listener.sites[other as usize].config.hosts.is_empty()
    });
    let root: &[u8] = if rest.starts_with(b"/") { b"" } else { b"/" };
    let targets = [[b"/", name, rest].concat(), [root, rest].concat()];
    let at_name = PathReading {
        request,
        host: name,
        target: &targets[1],
    };
    let is_other_route = listener.choose_in(at.site, &at_name).is_none_or(|other| {
        let route = site.config.routes.get(other.route as usize);
        other != at && route.is_some_and(|route| !route.hosts.is_empty())
    });
    !is_other_site
        && !is_other_route
        && targets.iter().all(|target| {
            let reading = PathReading {
                request,
                host: request.host(),
                target,
            };
            !site.rejects_path(reading.path()) && listener.choose_in(at.site, &reading) == Some(at)
        })
}

/// Splits a target that begins with `//` into what URL parsers take for its host, and the rest.
/// Returns `None` if they may disagree about where that host ends.
fn split_host(target: &[u8]) -> Option<(&[u8], &[u8])> {
    let slashes = target.iter().take_while(|byte| **byte == b'/').count();
    let target = &target[slashes..];
    let end = memchr::memchr2(b'/', b'?', target).unwrap_or(target.len());
    let (name, rest) = target.split_at(end);
    let is_plain = name
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(byte));
    (slashes > 1 && is_plain && name.len() <= LABEL_BYTES_MAX).then_some((name, rest))
}

/// A request as a backend may read it. It has what the conditions of routes test.
struct PathReading<'r, R> {
    request: &'r R,
    host: &'r [u8],
    target: &'r [u8],
}

impl<R: RequestView> RequestView for PathReading<'_, R> {
    fn client(&self) -> Option<IpAddr> {
        self.request.client()
    }

    fn client_certificate(&self) -> Option<&ClientCertificate> {
        self.request.client_certificate()
    }

    fn fields_named<'r>(&'r self, name: &str) -> impl Iterator<Item = &'r [u8]> {
        self.request.fields_named(name)
    }

    fn twin_fields<'r>(&'r self, name: &str) -> impl Iterator<Item = (&'r str, &'r [u8])> {
        self.request.twin_fields(name)
    }

    fn host(&self) -> &[u8] {
        self.host
    }

    fn authority(&self) -> &[u8] {
        self.request.authority()
    }

    fn scheme(&self) -> &'static str {
        self.request.scheme()
    }

    fn method(&self) -> &[u8] {
        self.request.method()
    }

    fn path(&self) -> &[u8] {
        let end = memchr::memchr(b'?', self.target);
        &self.target[..end.unwrap_or(self.target.len())]
    }

    fn target(&self) -> &[u8] {
        self.target
    }

    fn server_name(&self) -> Option<&str> {
        self.request.server_name()
    }
}

/// Reports whether a path begins with `//` or `/\`, however the second character is encoded.
fn begins_like_host(path: &[u8]) -> bool {
    let second = path.strip_prefix(b"/").and_then(decode_first);
    matches!(second, Some((b'/' | b'\\', _)))
}

/// Reports whether some backend finds a `..` segment in a path, even one that decodes twice.
pub(crate) fn has_parent_segment(path: &[u8]) -> bool {
    // Most paths have neither a dot nor an escape, or only in the last segment.
    let Some(first) = memchr::memchr2(b'.', b'%', path) else {
        return false;
    };
    let path = &path[first.saturating_sub(1)..];
    if path.contains(&b'%') && decoded(path).any(|byte| byte == b'%') {
        let once: Vec<u8> = decoded(path).collect();
        return has_two_dots(decoded(&once));
    }
    has_two_dots(decoded(path))
}

fn decoded(path: &[u8]) -> impl Iterator<Item = u8> {
    let steps = std::iter::successors(decode_first(path), |(_, rest)| decode_first(rest));
    steps.map(|(byte, _)| byte)
}

/// Reports whether a segment of a decoded path is `..`. Tomcat ignores what follows a `;` in a
/// segment, and IIS reads `\` as `/`.
fn has_two_dots(path: impl Iterator<Item = u8>) -> bool {
    // The length of the current segment, as long as it consists of dots.
    let mut dots = Some(0);
    for byte in path {
        dots = match byte {
            b'/' | b'\\' | b';' if dots == Some(2) => return true,
            b'/' | b'\\' => Some(0),
            b'.' => dots.map(|dots| dots + 1),
            _ => None,
        };
    }
    dots == Some(2)
}
