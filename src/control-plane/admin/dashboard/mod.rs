//! The dashboard: a page, its style sheet and its scripts, from the files in this directory.
//!
//! They are compiled in and need no build step. The page connects only to this server, which a
//! strict content security policy enforces. It contains no secrets, so it needs no token: all data
//! and actions go through `/v1`, with the token that the page asks its user for.

use axum::Router;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use xxhash_rust::xxh3::xxh3_64;

/// Forbids content from other origins, inline code and framing.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
     require-trusted-types-for 'script'",
);

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

macro_rules! assets {
    ($($path:literal $kind:ident $file:literal,)*) => {
        /// Path, content type and text of each file.
        const ASSETS: &[(&str, &str, &str)] = &[$(($path, $kind, include_str!($file))),*];
    };
}

assets! {
    "/ui/" HTML "index.html",
    "/ui/style.css" CSS "style.css",
    "/ui/icon.svg" SVG "icon.svg",
    "/ui/address.js" JS "address.js",
    "/ui/api.js" JS "api.js",
    "/ui/attention.js" JS "attention.js",
    "/ui/backend.js" JS "backend.js",
    "/ui/change.js" JS "change.js",
    "/ui/changes.js" JS "changes.js",
    "/ui/chart.js" JS "chart.js",
    "/ui/dom.js" JS "dom.js",
    "/ui/explain.js" JS "explain.js",
    "/ui/format.js" JS "format.js",
    "/ui/groups.js" JS "groups.js",
    "/ui/history.js" JS "history.js",
    "/ui/layout.js" JS "layout.js",
    "/ui/load.js" JS "load.js",
    "/ui/main.js" JS "main.js",
    "/ui/map.js" JS "map.js",
    "/ui/nodes.js" JS "nodes.js",
    "/ui/overview.js" JS "overview.js",
    "/ui/parts.js" JS "parts.js",
    "/ui/past.js" JS "past.js",
    "/ui/requests.js" JS "requests.js",
    "/ui/scale.js" JS "scale.js",
    "/ui/shards.js" JS "shards.js",
    "/ui/sites.js" JS "sites.js",
    "/ui/table.js" JS "table.js",
}

pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let start = Router::new()
        .route("/", get(|| async { Redirect::temporary("/ui/") }))
        .route("/ui", get(|| async { Redirect::temporary("/ui/") }));
    ASSETS.iter().fold(start, |router, (path, kind, text)| {
        router.route(
            path,
            get(move |headers: HeaderMap| async move { asset(kind, text, &headers) }),
        )
    })
}

fn asset(kind: &'static str, text: &'static str, request: &HeaderMap) -> Response {
    let tag = format!("\"{:016x}\"", xxh3_64(text.as_bytes()));
    let has = request
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .any(|known| known == &*tag);
    let mut answer = if has {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        text.into_response()
    };
    let headers = answer.headers_mut();
    let fixed = [
        (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
        // The browser asks each time whether a file has changed, so that it never uses the script
        // of an older version with a newer node.
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("no-referrer"),
        ),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            HeaderValue::from_static("same-origin"),
        ),
    ];
    // `insert` replaces the content type of the body; `extend` would add a second one.
    for (name, value) in fixed {
        headers.insert(name, value);
    }
    if let Ok(tag) = HeaderValue::from_str(&tag) {
        headers.insert(header::ETAG, tag);
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_names_only_what_is_served_and_has_nothing_inline() {
        let (_, _, page) = ASSETS[0];
        for word in [
            " style=",
            "<style",
            " onclick",
            "javascript:",
            "http:",
            "https:",
        ] {
            assert!(!page.contains(word), "{word}");
        }
        for (importer, _, text) in ASSETS {
            let folder = importer.rsplit_once('/').unwrap().0;
            for word in text.split('"') {
                let path = match word.split_once('/') {
                    Some((".", rest)) => format!("{folder}/{rest}"),
                    Some(("..", rest)) => format!("/ui/{rest}"),
                    _ => continue,
                };
                assert!(ASSETS.iter().any(|(is, ..)| *is == path), "{word}");
            }
        }
    }

    #[test]
    fn cached_dashboard_is_not_sent_again() {
        let mut request = HeaderMap::new();
        let first = asset(CSS, "a", &request);
        assert_eq!(first.status(), StatusCode::OK);
        request.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(asset(CSS, "a", &request).status(), StatusCode::NOT_MODIFIED);
        assert_eq!(asset(CSS, "b", &request).status(), StatusCode::OK);
    }

    #[test]
    fn an_asset_has_one_type() {
        for (_, kind, text) in ASSETS {
            let answer = asset(kind, text, &HeaderMap::new());
            let types = answer.headers().get_all(header::CONTENT_TYPE);
            assert!(types.iter().eq([*kind]), "{types:?}");
        }
    }
}
