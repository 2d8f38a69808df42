//! Mirrors, and the other keys that decide how often and for how long a request is served.

use super::*;

const COPY: &str = "[[group]]\nname = \"copy\"\nbackends = [\"127.0.0.1:9002\"]\n";

fn site(keys: &str) -> String {
    format!("[[site]]\ngroup = \"app\"\n{keys}\n{GROUP}{COPY}")
}

#[test]
fn routes_have_the_mirror_of_their_site_unless_they_say_otherwise() {
    let routes = "[[site.route]]\npath = \"/a\"\n[[site.route]]\npath = \"/b\"\nmirror = false";
    let defaults = "[site_defaults]\nmirror = { group = \"copy\", percent = 5 }\n";
    let config = sound(&format!("{defaults}{}", site(routes)));
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
    let site = &config.sites[0];
    let mirrors = site
        .routes
        .iter()
        .map(|route| site.route_mirrors(route).next());
    let found: Vec<_> = mirrors
        .map(|it| it.map(|it| (it.group, it.percent)))
        .collect();
    assert_eq!(found, [Some((Some(GroupRef(1)), 5)), None]);
}

#[test]
fn first_errors_are_named_with_a_fix() {
    for (keys, expected) in [
        (
            "mirror = \"/mirror\"",
            "write mirror = { group = \"staging\", percent = 10 }",
        ),
        ("mirror = { percent = 5 }", "add group = "),
        ("mirror = { group = \"cpy\" }", "write \"copy\""),
        ("mirror = { group = \"app\" }", "it would get them twice"),
        (
            "proxy_ignore_client_abort = true",
            "write ignore_client_abort",
        ),
        (
            "limits.age_max = \"1h\"",
            "age_max = ... in the section [listener.limits]",
        ),
        (
            "keepalive_time = \"1h\"",
            "age_max = ... in the section [listener.limits]",
        ),
        (
            "[[site.route]]\npath = \"/\"\nreturn.status = 204\nmirror.group = \"copy\"",
            "cannot be combined with redirect or return",
        ),
    ] {
        let found = errors(&site(keys));
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn retries_of_post_get_a_warning_and_imply_reset() {
    let text = format!("{LISTENER}{GROUP}retry.on = [\"non-idempotent\"]\n");
    let config = sound(&text);
    assert!(config.groups[0].retry.retries_after_reset());
    assert!(config.warnings[0].what.contains("may process a POST twice"));
    let found = errors(&text.replace("non-", "non_"));
    assert!(found[0].contains("write \"non-idempotent\""), "{found:?}");
}
