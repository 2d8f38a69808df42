//! `[site_defaults]`, and what routes override.

use super::*;

/// A listener, a group, and sites without settings.
const SITES: &str = "\
    [[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n\
    [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:9\"]\n\
    [[site]]\nhosts = [\"a.example\"]\ngroup = \"app\"\n";

fn with(defaults: &str, sites: &str) -> String {
    format!("[site_defaults]\n{defaults}{SITES}{sites}")
}

#[test]
fn site_has_the_settings_that_it_does_not_say_otherwise() {
    let text = with(
        "allow = \"10.0.0.0/8\"\nerror_page = { status = 503, body = \"x\" }\n\
         basic_auth = { users = \"a:$5$x\" }\nlimits.body_bytes = \"1MB\"\ntimeouts.body = \"9s\"\n\
         [site_defaults.request]\nset_header = \"x-a: 1\"\n\
         [[site_defaults.route]]\npath = \"/robots.txt\"\nreturn = { body = \"x\" }\n",
        "[[site]]\nhosts = [\"b.example\"]\ngroup = \"app\"\nallow = []\n\
         forward_auth = { url = \"http://127.0.0.1:1/\" }\nlimits.body_bytes = \"none\"\n\
         request.set_header = []\n[[site.route]]\npath = \"/x\"\nreturn = {}\n",
    );
    let config = sound(&text);
    let [one, other] = [&config.sites[0], &config.sites[1]];
    assert_eq!((one.allow.len(), other.allow.len()), (1, 0));
    assert_eq!(one.error_pages, other.error_pages);
    assert!(matches!(one.authentication, Some(Authentication::Basic(_))));
    assert!(matches!(
        other.authentication,
        Some(Authentication::Forward(_))
    ));
    assert_eq!(one.limits.body_bytes, Some(Bytes(1_000_000)));
    assert_eq!(other.limits.body_bytes, None);
    assert_eq!(one.timeouts, other.timeouts);
    assert_eq!(one.request, config.site_defaults.request);
    assert_eq!(*other.request, RequestRules::default());
    let names = |site: &SiteConfig| -> Vec<String> {
        let names = site.routes.iter().filter_map(|route| route.name.as_deref());
        names.map(str::to_owned).collect()
    };
    assert_eq!(names(one), ["default-1"]);
    assert_eq!(names(other), ["default-1", "route-1"]);
    assert_eq!(sound(&config.to_toml()), config);
}

/// Loads a site with these keys below these defaults, and checks that the printed form is equal.
fn site_below(defaults: &str, keys: &str) -> (Arc<SiteConfig>, Vec<String>) {
    let config = sound(&format!(
        "[site_defaults]\n{defaults}\n[[site]]\nhosts = \"a.test\"\nbackends = \"[::1]:2\"\n{keys}"
    ));
    assert_eq!(sound(&config.to_toml()), config);
    let warnings = config.warnings.iter().map(|warning| warning.what.clone());
    (Arc::clone(&config.sites[0]), warnings.collect())
}

#[test]
fn lists_of_a_site_add_to_those_of_the_defaults_unless_they_are_empty() {
    let rule = "{ remove_header = \"a\" }";
    let own_rule = "{ remove_header = \"b\" }";
    let mut cases = vec![
        ("deny".to_owned(), "\"10.0.0.1\"", "\"10.0.0.2\""),
        (
            "rate_limit".to_owned(),
            "{ requests = 1 }",
            "{ requests = 2 }",
        ),
        ("response.rule".to_owned(), rule, own_rule),
    ];
    for side in ["request", "response"] {
        cases.push((format!("{side}.remove_header"), "\"a\"", "\"b\""));
        cases.push((format!("{side}.set_header"), "\"a: 1\"", "\"b: 2\""));
        cases.push((format!("{side}.add_header"), "\"a: 1\"", "\"a: 2\""));
        cases.push((
            format!("{side}.replace_header"),
            "{ name = 'a', prefix = 'b', with = 'c' }",
            "{ name = 'a', regex = 'd', with = '' }",
        ));
    }
    for (key, inherited, own) in cases {
        let defaults = format!("{key} = {inherited}");
        let both = if key == "response.rule" {
            format!("{key} = [{inherited}, {own}]")
        } else {
            format!("{key} = [{own}, {inherited}]")
        };
        let site = site_below(&defaults, &format!("{key} = {own}"));
        assert_eq!(site, site_below("", &both), "{key}");
        let site = site_below(&defaults, &format!("{key} = []"));
        assert_eq!(site, site_below("", ""), "{key}");
    }
}

#[test]
fn site_replaces_the_header_of_the_same_name_and_the_limit_of_the_same_zone() {
    for (defaults, own) in [
        (
            "request.set_header = \"a: 1\"",
            "request.set_header = \"A: 2\"",
        ),
        (
            "rate_limit = { requests = 1, zone = \"z\" }",
            "rate_limit = { requests = 1, zone = \"z\", exempt = \"::1\" }",
        ),
    ] {
        assert_eq!(site_below(defaults, own), site_below("", own));
    }
}

#[test]
fn client_must_be_allowed_by_the_defaults_and_the_site() {
    let defaults = "allow = [\"10.0.0.0/8\", \"fd00::/8\", \"unix:\"]";
    for (own, is_narrowed) in [
        ("[\"10.1.0.0/16\", \"fd01::1\"]", false),
        ("[\"10.0.0.1\", \"11.0.0.1\"]", true),
        ("\"0.0.0.0/0\"", true),
        ("[]", false),
    ] {
        let (site, warnings) = site_below(defaults, &format!("allow = {own}"));
        let inherited = site.inherited_allow.0.len();
        assert_eq!(inherited, if is_narrowed { 3 } else { 0 }, "{own}");
        assert_eq!(warnings.len(), usize::from(is_narrowed), "{own}");
    }
}

#[test]
fn tls_of_a_site_keeps_the_other_keys_of_the_defaults() {
    let version = "tls.min_version = \"1.3\"";
    let auth = "tls.client_auth = { ca_file = \"a.pem\", crl_file = \"a.crl\" }";
    let both = format!("{version}\n{auth}");
    let without_crl = "tls.client_auth.ca_file = \"a.pem\"";
    for own in [version, auth, without_crl, "tls = {}"] {
        assert_eq!(site_below(&both, own), site_below("", &both), "{own}");
    }
    let (other_ca, _) = site_below(&both, "tls.client_auth.ca_file = \"b.pem\"");
    assert_eq!(other_ca.client_auth().unwrap().crl_file, None);
    let (open, _) = site_below(&both, "tls.client_auth = false");
    assert_eq!(open.client_auth(), None);
}

#[test]
fn site_or_route_that_admits_more_clients_than_the_defaults_gets_a_warning() {
    let login = "forward_auth.url = \"http://127.0.0.1:1/\"";
    let certificates = "tls.client_auth.ca_file = \"a.pem\"";
    let route = "route = [{ path = \"/a\", basic_auth.users = \"a:$5$x\" }]";
    for (defaults, own, count) in [
        (login, route, 1),
        (login, &format!("{login}\n{route}"), 0),
        (login, "tls = \"passthrough\"", 1),
        (certificates, "tls = \"passthrough\"", 1),
        (certificates, "tls.client_auth.ca_file = \"b.pem\"", 1),
        (
            certificates,
            &format!("{certificates}\ntls.client_auth.mode = \"optional\""),
            1,
        ),
        (certificates, "tls.client_auth = false", 0),
        (certificates, "tls.min_version = \"1.3\"", 0),
    ] {
        let (_, warnings) = site_below(defaults, own);
        assert_eq!(warnings.len(), count, "{own}: {warnings:?}");
    }
}

#[test]
fn site_that_replaces_the_authentication_gets_a_warning_unless_it_says_so() {
    let defaults = "forward_auth.url = \"http://127.0.0.1:1/\"";
    let own = "basic_auth.users = \"a:$5$x\"";
    let (_, warnings) = site_below(defaults, own);
    assert_eq!(warnings, ["replaces the authentication of [site_defaults]"]);
    let (site, warnings) = site_below(defaults, &format!("{own}\nauthentication = false"));
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(site.authentication, site_below("", own).0.authentication);
}

#[test]
fn site_and_route_can_do_without_authentication() {
    let defaults = "basic_auth = { users = \"a:$5$x\" }\n";
    let site = "authentication = false\n[[site.route]]\npath = \"/x\"\nauthentication = false\n";
    let config = sound(&with(defaults, site));
    assert_eq!(config.sites[0].authentication, None);
    assert!(!config.sites[0].routes[0].needs_authentication);
    assert_eq!(sound(&config.to_toml()), config);
    let found = errors(&with("", &format!("authentication = false\n{defaults}")));
    assert!(
        found[0].contains("authentication: cannot be combined with"),
        "{found:?}"
    );
}

#[test]
fn error_in_the_defaults_is_reported_once_at_its_place() {
    let text = with(
        "hosts = [\"x.example\"]\nlimits.body_bytes = 1.5\n",
        "[[site]]\nhosts = [\"b.example\"]\ngroup = \"app\"\n",
    );
    let found = errors(&text);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains(":2:1: site_defaults.hosts: cannot apply to all sites"));
    assert!(found[1].contains(":3:21: site_defaults.limits.body_bytes: "));
    let other = "[[site]]\nhosts = [\"b.example\"]\ngroup = \"app\"\n";
    let text = with("[[site_defaults.route]]\nrequire = \"gpu\"\n", other);
    let expected = "weir.toml:3:11: site_defaults.route[#1].require: no backend of group \"app\" \
                    has gpu; fix: add these labels to a backend, or require fewer";
    one_error(&text, expected);
}

#[test]
fn route_that_a_default_covers_is_a_warning_and_one_that_another_covers_an_error() {
    let own = "[[site.route]]\npath = \"/a\"\nredirect = { scheme = \"https\", always = true }\n";
    let maintenance = "[[site_defaults.route]]\nreturn = { status = 503 }\n";
    let config = sound(&with(maintenance, &own.repeat(2).replacen("/a", "/b", 1)));
    let warnings: Vec<String> = config.warnings.iter().map(Problem::to_string).collect();
    let expected = "weir.toml:2:1: site_defaults.route[#1]: takes all requests of other routes, \
                    such as the one on line 13; fix: give it more conditions, or remove it when it \
                    is no longer needed";
    assert_eq!(warnings, [expected]);
    let found = errors(&with(maintenance, &own.repeat(2)));
    assert!(found[0].contains("route[#2]: can never match"), "{found:?}");
}

#[test]
fn names_of_the_defaults_are_taken() {
    let route = |section: &str| format!("[[{section}.route]]\nname = \"x\"\nreturn = {{}}\n");
    let found = errors(&with(
        &route("site_defaults"),
        &(route("site") + "path = \"/\"\n"),
    ));
    assert!(
        found[0].contains("site[a.example].route[x].name: a route of [site_defaults]"),
        "{found:?}"
    );
    let found = errors(&with("", "name = \"site_defaults\"\n"));
    assert!(
        found[0].contains("is the name of the settings for all sites"),
        "{found:?}"
    );
}

#[test]
fn route_overrides_limits_timeouts_and_pages_and_excludes_requests() {
    let text = with(
        "",
        "[[site.route]]\npath_prefix = \"/a\"\nnot = { path_prefix = \"/a/b\", method = \"GET\" }\n\
         limits.body_bytes = \"1GB\"\ntimeouts.body = \"5m\"\n\
         error_page = { status = 503, body = \"x\" }\n\
         [[site.route]]\npath_prefix = \"/a\"\nreturn = {}\n",
    );
    let config = sound(&text);
    assert_eq!(config.sites[0].routes[0].not[0].path_prefix, ["/a/b"]);
    assert_eq!(sound(&config.to_toml()), config);
    let found = errors(&text.replace("path_prefix = \"/a/b\", method = \"GET\"", ""));
    assert!(
        found[0].contains("route[#1].not: excludes all requests"),
        "{found:?}"
    );
}

#[test]
fn condition_on_the_status_never_holds_for_headers_of_another_level() {
    let conditional = "response = { when.status = 200, add_header = \"A: b\" }";
    for (defaults, site, expected) in [
        (conditional, "", "that sites set themselves"),
        (
            "response.set_header = \"C: d\"",
            conditional,
            "set_header of [site_defaults]",
        ),
        (
            "response.add_header = \"C: d\"",
            conditional,
            "add_header of [site_defaults]",
        ),
    ] {
        let text = format!("[site_defaults]\n{defaults}\n[[site]]\nbackends = \"[::1]:2\"\n{site}");
        let found = errors(&text);
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}

#[test]
fn relayed_site_may_repeat_the_http_keys_of_the_defaults_as_its_printed_form_does() {
    let keys = "compression = true\nerror_page = { status = 503, body = \"a\" }";
    let site = "[[site]]\nhosts = \"a.test\"\ntls = \"passthrough\"\nbackends = \"[::1]:2\"";
    sound(&format!("[site_defaults]\n{keys}\n{site}\n{keys}"));
    assert_eq!(errors(&format!("{site}\n{keys}")).len(), 2);
}
