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
    "/ui/format.js" JS "format.js",
    "/ui/load.js" JS "load.js",
    "/ui/main.js" JS "main.js",
    "/ui/charts/chart.js" JS "charts/chart.js",
    "/ui/charts/history.js" JS "charts/history.js",
    "/ui/charts/layout.js" JS "charts/layout.js",
    "/ui/charts/map.js" JS "charts/map.js",
    "/ui/charts/past.js" JS "charts/past.js",
    "/ui/charts/scale.js" JS "charts/scale.js",
    "/ui/elements/attention.js" JS "elements/attention.js",
    "/ui/elements/change.js" JS "elements/change.js",
    "/ui/elements/dom.js" JS "elements/dom.js",
    "/ui/elements/parts.js" JS "elements/parts.js",
    "/ui/elements/table.js" JS "elements/table.js",
    "/ui/pages/backend.js" JS "pages/backend.js",
    "/ui/pages/changes.js" JS "pages/changes.js",
    "/ui/pages/explain.js" JS "pages/explain.js",
    "/ui/pages/groups.js" JS "pages/groups.js",
    "/ui/pages/nodes.js" JS "pages/nodes.js",
    "/ui/pages/overview.js" JS "pages/overview.js",
    "/ui/pages/requests.js" JS "pages/requests.js",
    "/ui/pages/shards.js" JS "pages/shards.js",
    "/ui/pages/sites.js" JS "pages/sites.js",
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
    let mut response = if has {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        text.into_response()
    };
    let headers = response.headers_mut();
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
    response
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
            let response = asset(kind, text, &HeaderMap::new());
            let types = response.headers().get_all(header::CONTENT_TYPE);
            assert!(types.iter().eq([*kind]), "{types:?}");
        }
    }
}
