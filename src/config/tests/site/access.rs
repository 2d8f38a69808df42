//! Errors in access rules and rate limits.

use super::{errors, sound};

#[test]
fn limits_that_cannot_work_are_rejected() {
    for (lines, wanted) in [
        ("rate_limit = {}", "requests: is missing"),
        ("rate_limit = 5", "expected a list of tables"),
        (
            "rate_limit = { requests = 5, key = { json = \"/a\" } }",
            "has a source that rate limits cannot use; fix: use a header",
        ),
        (
            "rate_limit = { requests = 1, per = \"24h\", burst = 31 }",
            "takes more than 30 days",
        ),
        (
            "protocol = \"tcp\"\ngroup = \"g\"\n\
             rate_limit = [{ requests = 5, key = { host = true } }]",
            "is not available for relayed connections",
        ),
        (
            "proxy_protocol_from = \"10.0.0.0/33\"",
            "has an invalid prefix length",
        ),
        (
            "trusted_proxies = \"0.0.0.0\"",
            "write \"0.0.0.0/0\" for all",
        ),
        ("allow = \"localhost\"", "write an IP address, or a network"),
        (
            "rate_limit = { requests = 5, whitelist = \"10.0.0.0/8\" }",
            "write exempt",
        ),
        ("limit_conn = 5", "write connections_max_per_client"),
    ] {
        let found = errors(&format!(
            "[[site]]\ngroup = \"g\"\n[[listener]]\nname = \"web\"\naddress = \"[::]:1\"\n{lines}\n\
             [[group]]\nname = \"g\"\nbackends = \"[::1]:2\"\n"
        ));
        assert!(
            found.len() == 1 && found[0].contains(wanted),
            "{lines}: {found:#?}"
        );
    }
}

/// Returns a file with limits in a listener, in a site, in a route of it and in a second site.
fn with_limits(limits: [&str; 4]) -> String {
    let [listener, site, route, other] = limits;
    format!(
        "[[listener]]\nname = \"web\"\naddress = \"[::]:1\"\nrate_limit = [{listener}]\n\
         [[site]]\nhosts = \"a.test\"\ngroup = \"g\"\nrate_limit = [{site}]\n\
         [[site.route]]\npath = \"/login\"\nrate_limit = [{route}]\n\
         [[site]]\nhosts = \"b.test\"\ngroup = \"g\"\nrate_limit = [{other}]\n\
         [[group]]\nname = \"g\"\nbackends = \"[::1]:2\"\n"
    )
}

#[test]
fn limits_of_a_zone_agree_and_count_a_request_once() {
    let five = "{ zone = \"z\", requests = 5 }";
    let exempting = "{ zone = \"z\", requests = 5, exempt = \"10.0.0.1\" }";
    sound(&with_limits(["", "", five, exempting]));
    for (limits, wanted) in [
        (
            ["", "", five, "{ zone = \"z\", requests = 6 }"],
            "has another rate elsewhere: 5 requests per 1s, burst 5",
        ),
        (["", "", five, "{ zone = \"z\" }"], "requests: is missing"),
        (
            ["", five, five, ""],
            "it is in the site and one of its routes",
        ),
        ([five, "", five, ""], "it is in the site and listener web"),
        (
            ["", "", "", &format!("{five}, {exempting}")],
            "counts each request twice",
        ),
    ] {
        let found = errors(&with_limits(limits));
        assert!(
            found.len() == 1 && found[0].contains(wanted),
            "{limits:?}: {found:#?}"
        );
    }
}
