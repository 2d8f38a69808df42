//! Changes the addresses in the headers of a WebDAV request: `Destination`, and the resource tags
//! in `If` (RFC 4918 sections 10.3 and 10.4).
//!
//! They refer to resources as the client knows them, so they get the same path and Host as a
//! request for them would. Addresses on other hosts stay as they are, and so do paths that no
//! replacement matches. Bodies, such as that of a 207 response, are not changed.
//!
//! COPY and MOVE write to their `Destination`. Unchanged, it would name a file outside the
//! directory that a replacement has chosen, so it is removed, and the backend rejects the request.
//! This includes other hosts, because many servers ignore the host there.

use weir_base::limits::MATCH_STEPS_MAX;

use super::addresses::{follow_request, is_same_name, parse_port, split_url};
use super::head::{FieldEdit, HeadText};
use super::{MessageRules, RuleError};

/// Maximum number of addresses that are changed in one request. Each may cost a regular expression
/// and makes the head longer.
const ADDRESSES_MAX: usize = 64;

/// Returns the head of a request with the addresses that its backend can use; `None` if it stays as
/// it is. `levels` have not been applied to it yet.
///
/// # Errors
/// If it has too many addresses.
pub fn edit_request(head: &[u8], levels: &[&MessageRules]) -> Result<Option<Vec<u8>>, RuleError> {
    let has_rewrite = levels
        .iter()
        .any(|level| level.request.path.is_some() || level.request.host.is_some());
    let head = HeadText(head);
    if !has_rewrite || head.value("destination").or(head.value("if")).is_none() {
        return Ok(None);
    }
    if !follow_request(levels) {
        return Ok(None);
    }
    let mut addresses = RequestAddresses {
        levels,
        outer_host: head.value("host").unwrap_or_default(),
        left: ADDRESSES_MAX,
        is_over_limit: false,
    };
    let is_copy_or_move = [b"COPY ", b"MOVE "].iter().any(|method| {
        let start = head.0.get(..method.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(*method))
    });
    let edited = head.edit(|name, value| match name {
        b"destination" if is_copy_or_move && addresses.escapes(head.target(), value) => {
            FieldEdit::Remove
        }
        b"destination" => addresses
            .change(value)
            .map_or(FieldEdit::Keep, FieldEdit::Replace),
        b"if" => FieldEdit::Replace(addresses.change_tags(value)),
        _ => FieldEdit::Keep,
    });
    if addresses.is_over_limit {
        return Err(RuleError);
    }
    Ok(Some(edited))
}

struct RequestAddresses<'r> {
    levels: &'r [&'r MessageRules],
    /// The Host that the client sent.
    outer_host: &'r [u8],
    /// Number of addresses that may still be changed.
    left: usize,
    /// True if there were more addresses than that.
    is_over_limit: bool,
}

impl RequestAddresses<'_> {
    /// Changes a value such as `</dav/a> (<urn:uuid:1> ["etag"])`. The addresses inside parentheses
    /// are lock tokens.
    fn change_tags(&mut self, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(value.len());
        let mut is_in_list = false;
        let mut rest = value;
        while let Some((&byte, after)) = rest.split_first() {
            out.push(byte);
            rest = after;
            let closing = match byte {
                b'<' => b'>',
                b'"' => b'"',
                b'(' | b')' => {
                    is_in_list = byte == b'(';
                    continue;
                }
                _ => continue,
            };
            let Some(end) = memchr::memchr(closing, rest) else {
                break;
            };
            let text = &rest[..end];
            let is_tag = byte == b'<' && !is_in_list;
            let changed = if is_tag { self.change(text) } else { None };
            out.extend_from_slice(changed.as_deref().unwrap_or(text));
            out.push(closing);
            rest = &rest[end + 1..];
        }
        out.extend_from_slice(rest);
        out
    }

    /// Reports whether a replacement rewrites the `target` of the request but not `url`.
    fn escapes(&self, target: &[u8], url: &[u8]) -> bool {
        let mut target = target.to_vec();
        let mut path = self.rewritable_path(url).map(<[u8]>::to_vec);
        for change in self.levels.iter().filter_map(|level| level.request.path()) {
            let new_path = path.as_deref().and_then(|path| change.apply(path));
            if let Some(new_target) = change.apply(&target) {
                if new_path.is_none() {
                    return true;
                }
                target = new_target;
            }
            path = new_path.or(path);
        }
        false
    }

    /// Returns the path of `url` if it is on this site and can be rewritten safely.
    fn rewritable_path<'u>(&self, url: &'u [u8]) -> Option<&'u [u8]> {
        // Some URL parsers drop tabs and fragments, and then find a ".." segment.
        let is_ambiguous = memchr::memchr2(b'\t', b'#', url).is_some();
        if self.left == 0 || is_ambiguous {
            return None;
        }
        let Some((scheme, authority, path)) = split_url(url) else {
            return Some(url);
        };
        // Some servers treat "//host" as a directory.
        (scheme != "//" && self.is_outer(authority)).then_some(path)
    }

    /// Returns a URL or an absolute path as the backend gets it; `None` if it is on another site.
    fn change(&mut self, url: &[u8]) -> Option<Vec<u8>> {
        self.is_over_limit |= self.left == 0;
        self.left = self.left.checked_sub(1)?;
        let (mut new, path) = match split_url(url) {
            None => (Vec::new(), url),
            Some((scheme, authority, path)) if self.is_outer(authority) => {
                let mut levels = self.levels.iter().rev();
                let inner = levels.find_map(|level| level.request.host.as_deref());
                let authority = inner.map_or(authority, str::as_bytes);
                ([scheme.as_bytes(), authority].concat(), path)
            }
            Some(_) => return None,
        };
        let mut path = path.to_vec();
        for change in self.levels.iter().filter_map(|level| level.request.path()) {
            // An address that is expensive to match counts as several.
            let steps = change
                .expression()
                .map_or(0, |expression| expression.steps_max(path.len()));
            self.left = self
                .left
                .saturating_sub(steps / (MATCH_STEPS_MAX / ADDRESSES_MAX));
            path = change.apply(&path).unwrap_or(path);
        }
        new.append(&mut path);
        Some(new)
    }

    /// Reports whether an authority is that of the request. Either may omit a default port.
    fn is_outer(&self, authority: &[u8]) -> bool {
        let port = parse_port(authority).filter(|port| !matches!(port, 80 | 443));
        let outer_port = parse_port(self.outer_host).filter(|port| !matches!(port, 80 | 443));
        !authority.contains(&b'@') && is_same_name(authority, self.outer_host) && port == outer_port
    }
}
