//! TLS of sites, and sites whose connections are relayed.

use super::*;

/// A plain http listener, one with TLS, a plain tcp listener, and one with TLS.
const LISTENERS: &str = "\
[[listener]]
name = \"http\"
address = \"[::]:80\"
[[listener]]
name = \"https\"
address = \"[::]:443\"
tls = {}
[[listener]]
name = \"tcp\"
address = \"[::]:1\"
protocol = \"tcp\"
group = \"app\"
[[listener]]
name = \"tcps\"
address = \"[::]:2\"
protocol = \"tcp\"
group = \"app\"
tls = {}
[[certificate]]
cert_file = \"a.pem\"
";

fn with_site(keys: &str) -> String {
    let site = "[[site]]\nname = \"s\"\n";
    format!("{LISTENERS}{GROUP}{site}{keys}\n")
}

#[test]
fn site_with_client_auth_is_served_by_listeners_with_tls_only() {
    let auth = "tls.client_auth = { ca_file = \"ca.pem\" }";
    for (tls, expected) in [
        ("", &["http", "https"][..]),
        ("tls.min_version = \"1.3\"", &["http", "https"]),
        (auth, &["https"]),
        ("tls = \"passthrough\"", &["https"]),
    ] {
        let config = sound(&with_site(&format!("group = \"app\"\n{tls}")));
        let served = config.serving_listeners(&config.sites[0]);
        let names: Vec<&str> = served.map(|(_, listener)| &*listener.name).collect();
        assert_eq!(names, expected, "{tls}");
    }
}

#[test]
fn plain_listener_that_evades_client_auth_of_another_is_a_warning() {
    let to_https = "[[site.route]]\nredirect = { scheme = 'https' }";
    let one_path = format!("{to_https}\npath = '/a'");
    for (mode, keys, is_warned) in [
        ("required", "", true),
        ("required", "listeners = ['http', 'https']", true),
        ("required", one_path.as_str(), true),
        ("required", to_https, false),
        ("required", "listeners = 'https'", false),
        ("required", "listeners = 'http'", false),
        ("required", "tls.client_auth.ca_file = 'b.pem'", false),
        ("optional", "", false),
    ] {
        let auth = format!("tls.client_auth = {{ mode = '{mode}', ca_file = 'ca.pem' }}");
        let text = with_site(&format!("group = 'app'\n{keys}"));
        let config = sound(&text.replacen("tls = {}", &auth, 1));
        let mut warnings = config.warnings.iter();
        let found = warnings.any(|warning| warning.what.starts_with("listener http has no TLS"));
        assert_eq!(found, is_warned, "{mode}: {keys}");
    }
}

#[test]
fn group_behind_a_redirect_to_https_is_not_reported_as_unused() {
    for (always, is_warned) in [(false, false), (true, true)] {
        let redirect = format!("redirect = {{ scheme = 'https', always = {always} }}");
        let text = with_site(&format!("group = 'app'\n[[site.route]]\n{redirect}"));
        let warnings = sound(&text).warnings;
        let mut strings = warnings.iter().map(|warning| &warning.what);
        let found = strings.any(|what| what.starts_with("is never used"));
        assert_eq!(found, is_warned, "always = {always}");
    }
}

#[test]
fn site_names_only_listeners_that_can_serve_it() {
    for (listeners, tls, expected) in [
        ("'tcp'", "", None),
        ("'tcps'", "{ min_version = '1.3' }", None),
        ("['https', 'tcp', 'tcps']", "'passthrough'", None),
        (
            "['https', 'tcp']",
            "",
            Some("is an http listener, but others"),
        ),
        (
            "'http'",
            "{ client_auth = { ca_file = 'a' } }",
            Some("has no TLS, so clients could"),
        ),
        (
            "'http'",
            "'passthrough'",
            Some("has no TLS that could be passed"),
        ),
        (
            "'tcp'",
            "{ min_version = '1.3' }",
            Some("relays TLS undecrypted"),
        ),
        (
            "'https'",
            "true",
            Some("expected \"passthrough\" or a table"),
        ),
    ] {
        let tls = if tls.is_empty() {
            String::new()
        } else {
            format!("tls = {tls}")
        };
        let keys = format!("hosts = 'a.test'\ngroup = 'app'\nlisteners = {listeners}\n{tls}");
        match expected {
            None => drop(sound(&with_site(&keys))),
            Some(expected) => {
                let found = errors(&with_site(&keys));
                assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
            }
        }
    }
}

#[test]
fn relayed_site_has_no_keys_for_http() {
    let allowed =
        "group = 'app'\nallow = '::1'\ntimeouts.idle = '8h'\nrate_limit = { requests = 5 }\n";
    for kind in ["tls = 'passthrough'", "listeners = 'tcp'"] {
        let site = format!("hosts = '*.a.test'\n{kind}\n{allowed}");
        sound(&with_site(&site));
        for (key, expected) in [
            ("limits.body_bytes = 5", "applies to HTTP"),
            ("timeouts.body = '5s'", "applies to HTTP"),
            ("request.remove_header = 'x-a'", "applies to HTTP"),
            (
                "basic_auth.users = 'a:$apr1$abcdefgh$0123456789abcdefghijk.'",
                "applies to HTTP",
            ),
            (
                "[[site.route]]\npath = '/a'\ngroup = 'app'",
                "applies to HTTP",
            ),
        ] {
            let found = errors(&with_site(&format!("{site}{key}")));
            assert!(
                found.iter().any(|it| it.contains(expected)),
                "{key}: {found:?}"
            );
        }
        let by_header = site.replace("requests = 5", "requests = 5, key = { header = 'a' }");
        let found = errors(&with_site(&by_header));
        assert!(
            found[0].contains("is not available for relayed"),
            "{found:?}"
        );
    }
    let found = errors(&with_site("group = 'app'\ntimeouts.idle = '8h'"));
    assert!(found[0].contains("applies only to connections that are relayed"));
    let found = errors(&with_site("group = 'app'\nlisteners = 'tcp'"));
    assert!(found[0].contains("site[s].hosts: is missing"), "{found:?}");
}

#[test]
fn listener_that_decrypts_nothing_needs_no_certificate() {
    let text = with_site("group = 'app'\ntls = 'passthrough'\nhosts = 'a.test'");
    let text = text.replace("[[certificate]]\ncert_file = \"a.pem\"\n", "");
    let text = text.replace("group = \"app\"\ntls = {}", "group = \"app\"");
    sound(&text);
}
