//! Which values are secrets, and that no message or output of a configuration has one.

use serde_json::json;

use super::*;
use crate::{Config, ConfigErrors, Source, load_source, to_json};

const SITE: &str = "[[site]]\nname = 's'\nbackends = '10.0.0.1:80'\n";

/// One line for each kind of key that can have a secret, in a site or in a group.
const IN_SITE: [&str; 15] = [
    "request.set_header = 'X-A: ${S}'",
    "response.rule = { add_header = ['X-A: a${S}b'] }",
    "request.replace_header = { name = 'x-a', prefix = '${S}', with = '${S}' }",
    "response.replace_location = { regex = '${S}', with = '/${S}' }",
    "request.replace_path = { prefix = '/', with = '/bot${S}/' }",
    "forward_auth.url = 'http://a:1/${S}'",
    "forward_auth = { group = 's', path = '/?a=${S}', send_header = 'X-A: ${S}' }",
    "forward_auth = { group = 's', login = 'https://a/?a=${S}' }",
    "jwt = { issuer = 'i', audience = 'a', keys_url = 'https://a/${S}' }",
    "route = [{ header = { name = 'x-a', value = '${S}' } }]",
    "route = [{ not.query = { name = 'a', prefix = '${S}' } }]",
    "route = [{ target = { regex = '${S}' } }]",
    "route = [{ path = '/a', return.body = '${S}' }]",
    "route = [{ path = '/a', redirect.replace_path = { regex = 'a', with = '/?a=${S}' } }]",
    "[tracing]\notlp = 'http://a:1/${S}/v1/traces'",
];
const IN_GROUP: [&str; 5] = [
    "check = { path = '/${S}', header = 'X-A: ${S}', body = '${S}' }",
    "check.dialogue = [{ send = 'AUTH ${S}', expect = '${S}' }]",
    "agent = { port = 1, send = '${S}' }",
    "probe.path = '/${S}'",
    "scrape = { path = '/${S}', active = 'a' }",
];

#[test]
fn inserted_text_is_hidden_in_every_key_that_sends_or_compares_it() {
    for file in files() {
        let config = loaded(&file).unwrap_or_else(|errors| panic!("{file}: {errors}"));
        assert!(config.to_toml().contains("sesame"), "{file}");
        for text in [config.to_toml_without_secrets(), format!("{config:?}")] {
            assert!(!text.contains("sesame"), "{file}");
        }
    }
}

#[test]
fn invalid_secret_is_not_quoted() {
    let more = [
        "request.set_header = ['X-A: ${S}', 'X-A: ${S}']",
        "request.set_header = 'X-A: {${S}}'",
        "request.set_header = '${S}'",
        "request.replace_path = { prefix = '/', with = '/${S}' }",
        "forward_auth.url = 'http://user:sesame@a:1/'",
        "[store]\npath = 'a'\netcd = 'http://user:sesame@a:1'",
        "[[certificate]]\ncertificate = '-----BEGIN PRIVATE KEY-----sesame'",
        "[[certificate]]\ncertificate = '${file:a}'",
    ];
    for lines in more {
        let errors = loaded(&format!("{SITE}{lines}")).unwrap_err().to_string();
        assert!(!errors.contains("sesame"), "{errors}");
    }
    for file in files() {
        if let Err(errors) = loaded(&file.replace("${S}", "${BROKEN}")) {
            assert!(!errors.to_string().contains("sesame"), "{errors}");
        }
    }
}

#[test]
fn placeholder_is_rejected_wherever_it_hides_a_secret() {
    for file in files() {
        let printed = loaded(&file).unwrap().to_toml_without_secrets();
        let errors = loaded(&printed).unwrap_err().to_string();
        assert!(errors.contains("is hidden"), "{file}: {errors}");
    }
}

#[test]
fn names_and_addresses_from_variables_are_no_secrets() {
    let file = "[[site]]\nname = '${S}'\nhosts = '${S}.test'\nbackends = '${S}:80'\n\
                request.set_header = '${S}: shown'\nforward_auth.url = 'http://${S}:1/verify'";
    assert!(to_json(&source(file)).unwrap().1.is_empty());
    let printed = loaded(file).unwrap().to_toml_without_secrets();
    assert!(!printed.contains(HIDDEN), "{printed}");
}

#[test]
fn known_names_hide_values_of_any_origin() {
    for (section, shown) in [
        (
            json!({"check": {"path": "/up?a=1&token=x"}}),
            Some("/up?(hidden)"),
        ),
        (json!({"check": {"path": "/up?full=1"}}), None),
        (
            json!({"jwt": {"keys_url": "https://u:x@a/"}}),
            Some("https://(hidden)"),
        ),
        (json!({"replace_path": {"with": "/a?key=$1"}}), None),
        (
            json!({"request": {"add_header+": "Link: /?sig=x"}}),
            Some("Link: (hidden)"),
        ),
        (
            json!({"replace_header": {"name": "cookie", "with": "x"}}),
            Some(HIDDEN),
        ),
        (
            json!({"replace_header": {"name": "Set-Cookie", "with": "$1; Secure"}}),
            None,
        ),
        (json!({"tracing": {"otlp": "http://a:1/v1/traces"}}), None),
    ] {
        let found = sensitive_strings(section.as_object().unwrap());
        assert_eq!(
            found[0].hidden(&SecretSet::default()).as_deref(),
            shown,
            "{section}"
        );
    }
}

#[test]
fn routes_that_differ_only_in_a_secret_can_both_match() {
    for key in ["header", "not.header"] {
        let route =
            |value| format!("[[site.route]]\n{key} = {{ name = 'key', value = '{value}' }}\n");
        assert!(loaded(&format!("{SITE}{}{}", route("a"), route("b"))).is_ok());
        assert!(loaded(&format!("{SITE}{}{}", route("a"), route("a"))).is_err());
    }
}

#[test]
fn name_of_a_login_group_does_not_depend_on_a_secret() {
    let names = |secret| {
        let file = format!("{SITE}forward_auth.url = 'http://a:1/?token={secret}'");
        let config = loaded(&file).unwrap();
        let names = config.groups.iter().map(|group| group.name.to_string());
        names.collect::<Vec<_>>()
    };
    assert_eq!(names("one"), names("two"));
}

#[test]
fn key_that_is_always_shown_rejects_a_secret() {
    let route = |path| loaded(&format!("{SITE}route = [{{ path = '{path}' }}]"));
    let errors = route("/${secret:sesame}").unwrap_err().to_string();
    assert!(errors.contains("cannot be a secret"), "{errors}");
    assert!(route("/a${secret:}").is_ok());
}

fn files() -> impl Iterator<Item = String> {
    let group = "[[group]]\nname = 'g'\nbackends = '10.0.0.2:80'\n";
    let sites = IN_SITE.iter().map(|lines| format!("{SITE}{lines}"));
    sites.chain(
        IN_GROUP
            .iter()
            .map(move |lines| format!("{SITE}{group}{lines}")),
    )
}

fn source(text: &str) -> Source {
    let variable = |name: &str| match name {
        "BROKEN" => Some("sesame\n(".to_owned()),
        _ => Some("sesame".to_owned()),
    };
    Source::new("weir.toml", text).complete(variable, &|_, _| Ok(Vec::new()))
}

fn loaded(text: &str) -> Result<Config, ConfigErrors> {
    load_source(&source(text))
}
