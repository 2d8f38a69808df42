//! Rejects paths that a backend may read differently from the rules of a site.
//!
//! Many frameworks do not resolve `..`, least of all an encoded one: Express reads
//! `/admin/5%2f..%2f..%2fx` as `/admin/:id`, while routes read it as `/x`. URL parsers take a
//! leading `//` for the start of a host name, and `\` for `/`: Node reads `//public/admin` and
//! `/.\admin` as `/admin`.
//!
//! Sending the resolved path instead is not an option. Clients sign paths (S3, image proxies), an
//! encoded slash may belong to a name, and only some backends take `..;` and `\..` for segments.

use weir_base::cold::unlikely;

use crate::route::matcher::decode_first;

/// The paths that a site rejects, from the most permissive guard to the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathGuard {
    /// No rule looks at the path, so all paths pass.
    #[default]
    Off,
    /// Rules replace the path, and `..` could lead out of the directory that they choose.
    Replacement,
    /// The path determines access or routing.
    Access,
}

impl PathGuard {
    /// Reports whether a request with this path is rejected.
    #[inline(always)]
    #[must_use]
    pub fn rejects(self, path: &[u8]) -> bool {
        if !unlikely(self != PathGuard::Off) {
            return false;
        }
        // Browsers never send a backslash in a path.
        has_parent_segment(path)
            || self == PathGuard::Access && (begins_like_host(path) || path.contains(&b'\\'))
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
