//! The headers of cross-origin resource sharing (Fetch standard, section 3.3).
//!
//! weir rejects no request because of its origin: the browser does, if these headers are missing.

use std::sync::Arc;

use weir_config::{Cors, OriginPattern};

use super::head::{FieldEdit, HeadText, add_field, add_vary};
use crate::route::shard::key::RequestView;

/// The status of the response to a preflight.
pub const PREFLIGHT_STATUS: u16 = 204;

/// Reports whether a request is a preflight, in which a browser asks for permission.
pub(crate) fn is_preflight(request: &impl RequestView) -> bool {
    request.method() == b"OPTIONS"
        && request.field("origin").is_some()
        && request.field("access-control-request-method").is_some()
}

/// Returns a response with the headers that `cors` gives to `request`, in place of its own.
#[must_use]
pub fn apply(cors: &Cors, request: HeadText<'_>, is_preflight: bool, response: &[u8]) -> Vec<u8> {
    let mut head = HeadText(response).edit(|name, _| {
        if name.starts_with(b"access-control-") {
            FieldEdit::Remove
        } else {
            FieldEdit::Keep
        }
    });
    vary_by_origin(cors, &mut head);
    let origin = if is_same_for_all(cors) {
        // Also without an Origin, so that caches can keep one response for all.
        Some(&b"*"[..])
    } else {
        allowed_origin(cors, request)
    };
    let Some(origin) = origin else {
        return head;
    };
    add_field(&mut head, "Access-Control-Allow-Origin", origin);
    if cors.credentials {
        add_field(&mut head, "Access-Control-Allow-Credentials", b"true");
    }
    if is_preflight {
        allow(&mut head, ["Method", "Methods"], &cors.methods, request);
        allow(&mut head, ["Headers", "Headers"], &cors.headers, request);
        let seconds = cors.max_age.as_secs().to_string();
        add_field(&mut head, "Access-Control-Max-Age", seconds.as_bytes());
    }
    if !cors.expose_headers.is_empty() {
        let names = cors.expose_headers.join(", ");
        add_field(&mut head, "Access-Control-Expose-Headers", names.as_bytes());
    }
    head
}

/// Adds Origin to the Vary of a response, unless all origins get the same one.
pub fn vary_by_origin(cors: &Cors, head: &mut Vec<u8>) {
    if !is_same_for_all(cors) {
        add_vary(head, "Origin");
    }
}

/// Reports whether the allowed origin is `*`, which browsers do not accept with credentials.
fn is_same_for_all(cors: &Cors) -> bool {
    cors.origins.contains(&OriginPattern::Any) && !cors.credentials
}

fn allowed_origin<'h>(cors: &Cors, request: HeadText<'h>) -> Option<&'h [u8]> {
    let mut origins = request.values("origin");
    let origin = origins.next()?;
    if origins.next().is_some() {
        return None;
    }
    let text = str::from_utf8(origin).ok()?;
    let mut patterns = cors.origins.iter();
    patterns
        .any(|pattern| pattern.matches(text))
        .then_some(origin)
}

/// Adds the methods or the headers that a preflight permits; `ends` are the last words in the names
/// of the question and the response. For `*` it repeats the question: browsers accept no `*`
/// together with credentials, and none for Authorization.
fn allow(head: &mut Vec<u8>, ends: [&str; 2], allowed: &[Arc<str>], request: HeadText<'_>) {
    let value = if allowed.iter().any(|name| &**name == "*") {
        let question = format!("Access-Control-Request-{}", ends[0]);
        add_vary(head, &question);
        let names = request.elements(&question).filter(|name| !name.is_empty());
        names.collect::<Vec<_>>().join(&b", "[..])
    } else {
        allowed.join(", ").into_bytes()
    };
    if !value.is_empty() {
        add_field(head, &format!("Access-Control-Allow-{}", ends[1]), &value);
    }
}
