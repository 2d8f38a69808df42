//! The differences between HAProxy and weir that a note in the report may explain.

use super::{HOSTS, TESTS_ORIGINAL_REQUEST};
use crate::difference::{Aspect, Difference, Excuse, Observation, list};

pub const EXCUSES: &[Excuse] = &[
    Excuse {
        note: "weir responds with 400 to a target",
        covers: |difference| {
            let request = difference.request;
            let path = request
                .path()
                .to_ascii_lowercase()
                .replace("%2e", ".")
                .replace("%2f", "/");
            let is_odd = path.contains("..") || path.contains('\\') || path.starts_with("//");
            difference.new.status() == Some(400) && (is_odd || !request.target.is_ascii())
        },
    },
    Excuse {
        note: "weir matches the decoded path",
        covers: |difference| {
            // Conditions on the URL still see it as it was sent, so one rule can send a request to
            // a backend whose rule for the decoded path rejects it.
            let is_rejected = difference.new.forwarded().is_none()
                && matches!(difference.new.status(), Some(400..=499));
            has_other_meaning(difference.request.path())
                && (is_rejected || difference.follows_a_reading())
        },
    },
    Excuse {
        note: "weir ignores the port, the letter case and a final dot",
        covers: |difference| {
            !HOSTS.contains(&difference.request.values("host")[0]) && difference.follows_a_reading()
        },
    },
    Excuse {
        note: "inside quotes",
        covers: |difference| {
            has_value(difference, |value| {
                value.contains('"') && value.contains(',')
            })
        },
    },
    Excuse {
        note: "may span several elements",
        covers: |difference| has_value(difference, |value| value.contains(',')),
    },
    Excuse {
        note: "is added once",
        covers: |difference| {
            let request = difference.old.forwarded().map(|received| &received.head);
            let values = match (&difference.aspect, request, &difference.old.response) {
                (Aspect::RequestHeader(name), Some(head), _)
                | (Aspect::ResponseHeader(name), _, Some(head)) => head.values(name),
                _ => return false,
            };
            values.windows(2).any(|pair| pair[0] == pair[1])
        },
    },
    Excuse {
        note: "also apply to the responses of weir itself",
        covers: |difference| {
            difference.old.status() == Some(401)
                && matches!(
                    difference.aspect,
                    Aspect::ResponseHeader(_) | Aspect::Location
                )
        },
    },
    Excuse {
        note: "weir copies all values of the header",
        covers: |difference| {
            let values = difference.request_header(|name| name == "x-copy");
            values.is_some_and(|values| values.new == list(difference.request.values("x-mode")))
        },
    },
    Excuse {
        note: "the condition matches when any of them does",
        covers: |difference| {
            let values = difference.request.values("x-role");
            (values.len() > 1 || values.iter().any(|value| value.contains(',')))
                && difference.follows_a_reading()
        },
    },
    Excuse {
        note: "the new path begins with exactly one slash",
        covers: |difference| {
            let [old, new] = [difference.old, difference.new].map(|side| {
                let target = side.forwarded()?.head.second_word();
                Some(target.trim_start_matches('/'))
            });
            difference.aspect == Aspect::Target && old == new
        },
    },
    Excuse {
        note: "weir appends the query",
        covers: |difference| {
            let locations = difference.locations().zip(difference.request.query());
            locations.is_some_and(|((old, new), query)| new == format!("{old}?{query}"))
        },
    },
    Excuse {
        note: "weir appends the slash to the path",
        covers: |difference| {
            let request = difference.request;
            (request.path().ends_with('/') || request.query().is_some())
                && difference
                    .locations()
                    .is_some_and(|(old, new)| old.replace('/', "") == new.replace('/', ""))
        },
    },
    Excuse {
        note: "weir uses the request as the client sent it",
        covers: |difference| {
            let request = difference.request;
            let url = difference.request_header(|name| name == "x-url");
            url.is_some_and(|url| url.new == format!("{}:{}", request.method, request.target))
                || difference
                    .locations()
                    .is_some_and(|(_, new)| new.contains(request.path()))
        },
    },
    Excuse {
        note: TESTS_ORIGINAL_REQUEST,
        // Only a request whose path was changed looks different to later rules.
        covers: |difference| {
            let sides = [difference.old, difference.new].into_iter();
            let mut forwarded = sides.filter_map(Observation::forwarded).peekable();
            let is_changed = forwarded.peek().is_none()
                || forwarded.any(|got| got.head.second_word() != difference.request.target);
            is_changed && difference.follows_a_reading()
        },
    },
    Excuse {
        note: "left out for requests that many",
        covers: |difference| {
            matches!(
                difference.aspect,
                Aspect::Target | Aspect::RequestHeader(_) | Aspect::ResponseHeader(_)
            )
        },
    },
];

/// Returns true if a header that conditions test has a value that passes `is_meant`.
fn has_value(difference: &Difference<'_>, is_meant: fn(&str) -> bool) -> bool {
    let names = ["x-mode", "x-role", "cookie"].into_iter();
    let mut values = names.flat_map(|name| difference.request.values(name));
    values.any(is_meant) && difference.follows_a_reading()
}

/// Returns true if a path has other letters or segments once it is decoded and resolved.
fn has_other_meaning(path: &str) -> bool {
    let mut escapes = path.split('%').skip(1);
    escapes.any(|escape| {
        let byte = escape
            .get(..2)
            .and_then(|hex| u8::from_str_radix(hex, 16).ok());
        byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte))
    }) || path.contains("//")
        || path.contains("/./")
        || path.ends_with("/.")
}
