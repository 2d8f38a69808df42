//! The differences between nginx and weir that a note in the report may explain.

use crate::difference::{Aspect, Difference, Excuse, Observation};
use crate::request::decoded;

pub const EXCUSES: &[Excuse] = &[
    Excuse {
        note: "weir responds with 400 to targets",
        covers: |difference| {
            let path = decoded(difference.request.path());
            let is_odd = path.contains("/..") || path.contains('\\') || path.starts_with("//");
            difference.new.status() == Some(400)
                && (is_odd || !difference.request.target.is_ascii())
        },
    },
    Excuse {
        note: "paths with %0A get 400",
        covers: |difference| {
            difference.new.status() == Some(400) && difference.request.path().contains("%0a")
        },
    },
    Excuse {
        note: "weir passes on some requests that nginx rejects",
        covers: |difference| {
            let path = difference.request.path();
            match difference.old.status() {
                Some(400) => path.contains("%00") || path.contains("%zz") || leaves_root(path),
                Some(405) => difference.request.method == "TRACE",
                _ => false,
            }
        },
    },
    Excuse {
        note: "weir passes on request headers with an underscore",
        covers: |difference| {
            let values = difference.request_header(|name| name.contains('_'));
            values.is_some_and(|values| values.old.is_empty() && values.new == values.sent)
        },
    },
    Excuse {
        note: "nginx turns a %0A in $uri into a line break",
        covers: |difference| {
            let addresses = match difference.aspect {
                Aspect::Target => target(difference.old).zip(target(difference.new)),
                _ => locations(difference),
            };
            addresses.is_some_and(|(old, new)| {
                let line = new.split_once("%0a").map(|(line, _)| line);
                line.is_some_and(|line| plain(line) == plain(&old))
            })
        },
    },
    Excuse {
        note: "a redirect keeps the \"?\" of an empty query",
        covers: |difference| locations(difference).is_some_and(|(old, new)| new == old + "?"),
    },
    Excuse {
        note: "nginx builds the new path from the decoded one",
        covers: |difference| addresses(difference).is_some_and(|(old, new)| old == new),
    },
    Excuse {
        note: "a map whose regex matches first replaces or empties $1",
        covers: |difference| {
            addresses(difference).is_some_and(|(old, new)| {
                let mut kept = new.chars();
                old.chars().all(|one| kept.any(|other| other == one))
            })
        },
    },
    Excuse {
        note: "nginx drops the query of the request",
        covers: |difference| difference.aspect == Aspect::Target && adds_query(difference),
    },
    Excuse {
        note: "weir appends the query of the request",
        covers: |difference| difference.aspect == Aspect::Location && adds_query(difference),
    },
    Excuse {
        note: "weir percent-encodes the variables in the query",
        covers: |difference| {
            let is_login = difference.old.received.len() == 1;
            is_login && addresses(difference).is_some_and(|(old, new)| old == new)
        },
    },
    Excuse {
        note: "$host keeps the client's letter case",
        covers: |difference| {
            let host = difference.request_header(|name| name == "x-host");
            respells_host(difference)
                || host
                    .is_some_and(|host| host.new.to_lowercase().trim_end_matches('.') == host.old)
        },
    },
    Excuse {
        note: "its redirects are relative",
        covers: |difference| {
            let mut locations = difference
                .new
                .response
                .iter()
                .flat_map(|head| head.values("location"));
            locations.any(|location| location.starts_with('/')) && respells_host(difference)
        },
    },
    Excuse {
        note: "with its port and letter case",
        covers: |difference| {
            let host = difference.request_header(|name| name == "host");
            host.is_some_and(|host| host.new == host.sent && bare_host(&host.new) == host.old)
        },
    },
    Excuse {
        note: "if a header is repeated, weir tests each line",
        covers: |difference| repeats_header(difference) && difference.follows_a_reading(),
    },
    Excuse {
        note: "a variable for a repeated header",
        covers: |difference| {
            difference.request_header(|name| name == "x-copy").is_some()
                && difference.request.values("x-mode").len() > 1
        },
    },
    Excuse {
        note: "weir copies the header only if its name has no underscores",
        covers: |difference| {
            let copy = difference.request_header(|name| name == "x-copy");
            copy.is_some_and(|copy| {
                copy.new.is_empty() && difference.request.values("x_mode") == [&copy.old]
            })
        },
    },
    Excuse {
        note: "nginx passes on the name that the client claims",
        covers: |difference| {
            let user = difference.request_header(|name| name == "x-user");
            user.is_some_and(|user| user.old == "ann" && user.new.is_empty())
        },
    },
    Excuse {
        note: "if a cookie is repeated",
        covers: |difference| {
            let cookies = difference.request.values("cookie").concat();
            (cookies.matches("role=").count() > 1 || cookies.contains(" = "))
                && difference.follows_a_reading()
        },
    },
    Excuse {
        note: "so the rule is left out",
        covers: |difference| matches!(difference.aspect, Aspect::ResponseHeader(_)),
    },
    Excuse {
        note: "the redirect to the login has the response headers",
        covers: |difference| {
            matches!(difference.aspect, Aspect::ResponseHeader(_))
                && difference.new.status() == Some(302)
                && !difference.new.received.is_empty()
        },
    },
    Excuse {
        note: "rejections here have the response headers",
        covers: |difference| {
            matches!(difference.aspect, Aspect::ResponseHeader(_))
                && difference.new.forwarded().is_none()
        },
    },
    Excuse {
        note: "address rules of both locations precede authentication",
        covers: |difference| {
            let asked = matches!(difference.old.status(), Some(302 | 401));
            asked && difference.new.status() == Some(403)
        },
    },
    Excuse {
        note: "a route can have only one",
        covers: |difference| {
            let has_password = !difference.request.values("authorization").is_empty();
            let has_asked_service = !difference.new.received.is_empty();
            difference.new.status() == Some(401) && (!has_password || has_asked_service)
        },
    },
    Excuse {
        note: "weir sends its own error page",
        covers: |difference| {
            difference.old.status() == Some(302) && difference.new.status() == Some(401)
        },
    },
    Excuse {
        note: "and for a malformed response",
        covers: |difference| {
            let path = difference.request.path();
            difference.new.status() == Some(502) && (path.contains("%0a") || path.contains("%20"))
        },
    },
    Excuse {
        note: "weir removes the client's header of this name",
        covers: |difference| {
            let user = difference.request_header(|name| name == "x-user");
            user.is_some_and(|user| user.old == user.sent && user.new.is_empty())
        },
    },
    Excuse {
        note: "instead of closing the connection",
        covers: |difference| {
            difference.old.response.is_none()
                && difference.old.forwarded().is_none()
                && matches!(difference.new.status(), Some(403 | 502))
        },
    },
    Excuse {
        note: "nginx serves its built-in directory",
        covers: |difference| {
            difference.old.status() == Some(405) && difference.new.status() == Some(404)
        },
    },
    Excuse {
        note: "headers that begin with Weir-",
        covers: |difference| {
            let values =
                difference.request_header(|name| name.starts_with("weir-") && name != "weir-token");
            values.is_some()
        },
    },
    Excuse {
        note: "requests get 503",
        covers: |difference| difference.new.status() == Some(503),
    },
];

fn repeats_header(difference: &Difference<'_>) -> bool {
    let request = difference.request;
    super::HEADERS
        .iter()
        .any(|name| request.values(name).len() > 1)
}

fn leaves_root(path: &str) -> bool {
    decoded(path).starts_with("/../")
}

/// Returns true if two redirects differ in the spelling or the port of the client's host.
fn respells_host(difference: &Difference<'_>) -> bool {
    has_unusual_host(difference) && locations(difference).is_some_and(|(old, new)| old == new)
}

/// Returns the addresses of both redirects, without the spelling of an unusual host.
fn locations(difference: &Difference<'_>) -> Option<(String, String)> {
    let (old, new) = difference.locations()?;
    Some(if has_unusual_host(difference) {
        (with_bare_host(&old), with_bare_host(&new))
    } else {
        (old, new)
    })
}

fn has_unusual_host(difference: &Difference<'_>) -> bool {
    let host = difference.request.values("host")[0];
    !host.starts_with(&format!("{}:", bare_host(host)))
}

/// Returns a host in lower case, without its port and final dot.
fn bare_host(host: &str) -> String {
    let name = host.split(':').next().unwrap();
    name.trim_end_matches('.').to_lowercase()
}

fn with_bare_host(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return url.to_owned();
    };
    let (host, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    format!("{scheme}://{}{target}", bare_host(host))
}

/// Returns the targets or the redirects of both proxies, in a form in which spelling is irrelevant.
fn addresses(difference: &Difference<'_>) -> Option<(String, String)> {
    let (old, new) = match difference.aspect {
        Aspect::Target => target(difference.old).zip(target(difference.new))?,
        _ => locations(difference)?,
    };
    Some((plain(&old), plain(&new)))
}

fn target(observation: &Observation) -> Option<String> {
    let line = &observation.forwarded()?.head.first_line;
    // nginx sends the spaces of a decoded path as they are.
    let (_, rest) = line.split_once(' ')?;
    Some(format!(
        "/{}",
        rest.trim_end_matches(" HTTP/1.1")
            .trim_end_matches(" HTTP/1.0")
    ))
}

fn plain(address: &str) -> String {
    let mut text = decoded(address);
    text.push('?');
    for (spelling, plain) in [
        ("/./", "/"),
        ("/.?", "/?"),
        ("//", "/"),
        (" ", ""),
        ("??", "?"),
    ] {
        while text.contains(spelling) {
            text = text.replace(spelling, plain);
        }
    }
    text.trim_end_matches(['?', '&']).to_owned()
}

/// Returns true if weir's address is that of nginx followed by the query of the request.
fn adds_query(difference: &Difference<'_>) -> bool {
    let query = decoded(difference.request.query().unwrap_or_default());
    addresses(difference).is_some_and(|(old, new)| {
        ['?', '&']
            .iter()
            .any(|mark| new == format!("{old}{mark}{query}"))
            || difference.request.query() == Some("") && old == new
    })
}
