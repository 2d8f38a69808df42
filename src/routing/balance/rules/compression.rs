//! Decides which responses are compressed, and writes their heads (RFC 9110 sections 8.4, 8.8.3 and
//! 12.5.3).
//!
//! A compressed response has other bytes than the backend's. So its ETag becomes weak, and it loses
//! the fields that describe these bytes or offer ranges of them. A mark inside the tag
//! distinguishes it from the backend's own weak tags: `"a"` becomes `W/"weir~a"`. Clients send this
//! tag back, which needs two more changes: see [`restore_etags`] and `follow_weak_etag`.

use memchr::memmem;
use weir_config::{Compression, ContentCoding};

use super::head::{FieldEdit, HeadText, add_field, add_vary};

/// The fields that have a checksum of the body.
pub const DIGESTS: [&str; 4] = ["content-digest", "content-md5", "digest", "repr-digest"];

/// The opening quote of an ETag that weir has made weak, and the mark after it.
const MARK: &[u8] = b"\"weir~";

/// Returns the algorithms by which a response may be compressed, the best first; none if it stays
/// as it is. Adds Vary to its head if that depends on the request.
pub fn negotiate(
    settings: &Compression,
    request: HeadText<'_>,
    status: u16,
    head: &mut Vec<u8>,
) -> Vec<ContentCoding> {
    let response = HeadText(head);
    // Few servers name the type in a 304.
    let has_type = response.media_type().map_or(status == 304, |kind| {
        let mut patterns = settings.types.iter();
        patterns.any(|pattern| is_of_type(&kind, pattern))
    });
    if !has_type
        || !matches!(status, 200..=203 | 206 | 304 | 403 | 404)
        || response.value("content-encoding").is_some()
    {
        return Vec::new();
    }
    let length = response
        .value("content-length")
        .and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    let stays = matches!(status, 206 | 304)
        || length.is_some_and(|length| length < settings.length_min.0)
        || response.value("content-range").is_some()
        || response.lists("cache-control", "no-transform")
        || request.lists("cache-control", "no-transform");
    add_vary(head, "Accept-Encoding");
    if status == 304 {
        follow_weak_etag(request, head);
    }
    if stays {
        Vec::new()
    } else {
        accepted(settings, request)
    }
}

/// Returns the head of a response whose body is compressed and sent in chunks. The caller adds
/// Content-Encoding. `has_body` is false for the response to HEAD.
#[must_use]
pub fn compressed_head(head: &[u8], has_body: bool) -> Vec<u8> {
    let mut head = HeadText(head).edit(|name, value| {
        if DIGESTS.iter().any(|digest| digest.as_bytes() == name) {
            return FieldEdit::Remove;
        }
        match name {
            b"accept-ranges" | b"content-length" | b"transfer-encoding" => FieldEdit::Remove,
            b"etag" if !value.starts_with(b"W/") => FieldEdit::Replace(weakened(value)),
            _ => FieldEdit::Keep,
        }
    });
    if has_body {
        add_field(&mut head, "Transfer-Encoding", b"chunked");
    }
    head
}

/// Returns the weak form of a strong ETag. A malformed tag without quotes has no place for a mark.
fn weakened(tag: &[u8]) -> Vec<u8> {
    match tag.strip_prefix(b"\"") {
        Some(rest) => [b"W/", MARK, rest].concat(),
        None => [b"W/", tag].concat(),
    }
}

/// Gives the ETags that weir has made weak their original form again, in the If-Match and
/// If-None-Match of a request. All other tags stay as they are.
#[must_use]
pub fn restore_etags(head: Vec<u8>) -> Vec<u8> {
    if memmem::find(&head, MARK).is_none() {
        return head;
    }
    HeadText(&head).edit(|name, mut rest| {
        if name != b"if-match" && name != b"if-none-match" {
            return FieldEdit::Keep;
        }
        let mut restored = Vec::with_capacity(rest.len());
        while let Some(start) = memmem::find(rest, MARK) {
            // Some clients remove the `W/` themselves.
            let before = &rest[..start];
            restored.extend_from_slice(before.strip_suffix(b"W/").unwrap_or(before));
            restored.push(b'"');
            rest = &rest[start + MARK.len()..];
        }
        restored.extend_from_slice(rest);
        FieldEdit::Replace(restored)
    })
}

/// Makes the ETag of a 304 weak if the client has it in that form. Caches update nothing otherwise
/// (RFC 9111 section 4.3.4).
fn follow_weak_etag(request: HeadText<'_>, head: &mut Vec<u8>) {
    let Some(tag) = HeadText(head).value("etag") else {
        return;
    };
    let weak = weakened(tag);
    let mut lists = request.values("if-none-match");
    if lists.any(|list| memmem::find(list, &weak).is_some()) {
        *head = compressed_head(head, false);
    }
}

/// Returns the algorithms that a client accepts, the best first.
#[must_use]
pub fn accepted(settings: &Compression, request: HeadText<'_>) -> Vec<ContentCoding> {
    let least = accepted_weight(request, "identity").unwrap_or(0).max(1);
    let weighted = settings.algorithms.iter().filter_map(|coding| {
        // A client that can read zstd names it.
        let weight = accepted_weight(request, coding.name()).or_else(|| {
            if *coding == ContentCoding::Gzip {
                accepted_weight(request, "*")
            } else {
                None
            }
        })?;
        (weight >= least).then_some((weight, *coding))
    });
    let mut weighted: Vec<_> = weighted.collect();
    weighted.sort_by_key(|(weight, _)| std::cmp::Reverse(*weight));
    weighted.into_iter().map(|(_, coding)| coding).collect()
}

/// Returns the weight of a name in the request's `Accept-Encoding`, in thousandths.
fn accepted_weight(request: HeadText<'_>, name: &str) -> Option<u16> {
    request.elements("accept-encoding").find_map(|element| {
        let mut parts = element.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
        let is_named = parts.next()?.eq_ignore_ascii_case(name.as_bytes());
        is_named.then(|| parts.next().map_or(1000, weight))
    })
}

/// Reads a parameter such as `q=0.5`, in thousandths; 0 if it is malformed.
fn weight(parameter: &[u8]) -> u16 {
    let [b'q' | b'Q', b'=', number @ ..] = parameter else {
        return 0;
    };
    str::from_utf8(number)
        .ok()
        .and_then(|text| text.parse::<f32>().ok())
        .filter(|number| (0.0..=1.0).contains(number))
        .map_or(0, |number| (number * 1000.0).round() as u16)
}

fn is_of_type(kind: &str, pattern: &str) -> bool {
    if kind == pattern {
        return true;
    }
    // Events are too short to gain anything, and gRPC has a compression of its own.
    if kind == "text/event-stream" || kind.starts_with("application/grpc") {
        return false;
    }
    match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(_), Some(_)) => true,
        (Some(end), None) => kind.ends_with(end),
        (None, Some(start)) => kind.starts_with(start),
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(start: &str, fields: &str) -> Vec<u8> {
        let fields = fields.split('|').filter(|line| !line.is_empty());
        let fields: String = fields.map(|line| format!("{line}\r\n")).collect();
        format!("{start}\r\n{fields}\r\n").into_bytes()
    }

    /// Returns whether a response is compressed, and the fields that it has after the negotiation.
    fn negotiated(request: &str, status: u16, fields: &str) -> (bool, String) {
        let request = head(
            "GET / HTTP/1.1",
            &format!("Accept-Encoding: gzip|{request}"),
        );
        let mut response = head("-", fields);
        let settings = Compression::default();
        let codings = negotiate(&settings, HeadText(&request), status, &mut response);
        let text = String::from_utf8(response).unwrap();
        (!codings.is_empty(), text[1..].trim().replace("\r\n", "|"))
    }

    #[test]
    fn accept_encoding_chooses_the_algorithms_and_their_order() {
        for (fields, expected) in [
            ("", ""),
            ("Accept-Encoding: ", ""),
            ("Accept-Encoding: gzip, deflate, br, zstd", "zstd gzip"),
            ("accept-encoding: br|Accept-Encoding: GZIP", "gzip"),
            ("Accept-Encoding: zstd;q=0.5, gzip ; Q=0.501", "gzip zstd"),
            ("Accept-Encoding: gzip;q=0", ""),
            ("Accept-Encoding: gzip;q=0.000, zstd;q=1.", "zstd"),
            ("Accept-Encoding: *", "gzip"),
            ("Accept-Encoding: *, gzip;q=0", ""),
            ("Accept-Encoding: *;q=0, zstd", "zstd"),
            ("Accept-Encoding: identity, gzip;q=0.5", ""),
            ("Accept-Encoding: identity, gzip", "gzip"),
            ("Accept-Encoding: gzip;q=2, zstd;q=NaN", ""),
            ("Accept-Encoding: gzipped,,;", ""),
        ] {
            let request = head("GET / HTTP/1.1", fields);
            let found = accepted(&Compression::default(), HeadText(&request));
            let names: Vec<_> = found.iter().map(|coding| coding.name()).collect();
            assert_eq!(names.join(" "), expected, "{fields}");
        }
    }

    #[test]
    fn only_usual_types_are_compressed_by_default() {
        for (kind, expected) in [
            ("TEXT/Html; charset=utf-8", true),
            ("application/problem+json", true),
            ("image/svg+xml", true),
            ("image/png", false),
            ("application/jsonp", false),
            ("text/event-stream", false),
            ("application/grpc+json", false),
        ] {
            let (is_compressed, fields) = negotiated("", 200, &format!("Content-Type: {kind}"));
            assert_eq!(is_compressed, expected, "{kind}");
            assert_eq!(fields.contains("Vary"), expected, "{kind}");
        }
        assert_eq!(negotiated("", 200, ""), (false, String::new()));
    }

    #[test]
    fn ranges_short_bodies_and_no_transform_stay_plain() {
        for (request, status, field, expected) in [
            ("", 404, "Content-Length: 1024", true),
            ("", 200, "Content-Length: 1023", false),
            ("", 206, "", false),
            ("", 500, "", false),
            ("", 200, "Content-Range: bytes 0-9999/20000", false),
            ("", 200, "Content-Encoding: br", false),
            ("", 200, "Cache-Control: private, No-Transform", false),
            ("Cache-Control: no-transform", 200, "", false),
        ] {
            let fields = format!("Content-Type: text/css|{field}");
            assert_eq!(negotiated(request, status, &fields).0, expected, "{field}");
        }
    }

    #[test]
    fn vary_is_extended_once() {
        for (before, after) in [
            (
                "Vary: A|Vary: Cookie",
                "Vary: A|Vary: Cookie, Accept-Encoding",
            ),
            ("vary: a, accept-encoding", "vary: a, accept-encoding"),
            ("Vary: *", "Vary: *"),
        ] {
            let (_, fields) = negotiated("", 200, &format!("{before}|Content-Type: text/css"));
            assert_eq!(fields, format!("{after}|Content-Type: text/css"));
        }
    }

    #[test]
    fn etag_of_a_304_has_the_form_that_the_client_knows() {
        for (known, tag, expected) in [
            ("\"x\", W/\"weir~a\"", "\"a\"", "W/\"weir~a\""),
            ("\"a\"", "\"a\"", "\"a\""),
            ("W/\"a\"", "W/\"a\"", "W/\"a\""),
        ] {
            let request = format!("If-None-Match: {known}");
            let expected = format!("ETag: {expected}|Vary: Accept-Encoding");
            let found = negotiated(&request, 304, &format!("ETag: {tag}"));
            assert_eq!(found, (false, expected));
        }
    }

    #[test]
    fn only_etags_that_weir_made_weak_are_restored() {
        for name in ["If-Match", "If-None-Match"] {
            let sent = r#"W/"weir~aW/", "b",W/"c", "weir~d,e"|X: W/"weir~f""#;
            let restored = r#""aW/", "b",W/"c", "d,e"|X: W/"weir~f""#;
            assert_eq!(
                restore_etags(head("PUT /", &format!("{name}: {sent}"))),
                head("PUT /", &format!("{name}: {restored}"))
            );
        }
    }
}
