//! The admin interface and the store.

use std::path::Path;

use super::*;

fn admin(keys: &str) -> Result<Admin, Vec<String>> {
    let text = format!("[admin]\n{keys}\n{LISTENER}{GROUP}");
    match load(&text, "weir.toml") {
        Ok(config) => Ok(config.admin.unwrap()),
        Err(errors) => Err(errors.errors.iter().map(ToString::to_string).collect()),
    }
}

#[test]
fn an_address_or_a_socket_will_do() {
    let both = admin("address = \"127.0.0.1:1\"\nunix = \"/run/weir.sock\"").unwrap();
    assert!(both.address.is_some());
    assert_eq!(both.unix.unwrap().path(), Some(Path::new("/run/weir.sock")));
    assert_eq!(admin("unix = false").unwrap().unix.unwrap().path(), None);
    assert!(
        admin("unix = \"/run/weir.sock\"")
            .unwrap()
            .address
            .is_none()
    );
    let default = admin("").unwrap();
    assert!(default.address.is_none() && default.unix.is_none());
    let empty = admin("unix = \"\"").unwrap_err();
    assert!(
        empty[0].contains("admin.unix: \"\" is not a path"),
        "{empty:?}"
    );
}

#[test]
fn address_of_a_socket_leads_to_its_key() {
    for address in ["unix:/run/a.sock", "/run/a.sock"] {
        let wrong = admin(&format!("address = \"{address}\"")).unwrap_err();
        assert!(
            wrong[0].contains("is a unix socket; fix: write unix = \"/run/a.sock\""),
            "{wrong:?}"
        );
    }
}

#[test]
fn metrics_detail_is_read() {
    let detail = |keys: &str| admin(&format!("address = \"127.0.0.1:1\"\n{keys}"));
    for (keys, wanted) in [
        ("", MetricsDetail::Backend),
        ("metrics_detail = \"backend\"", MetricsDetail::Backend),
        ("metrics_detail = \"group\"", MetricsDetail::Group),
        ("metrics_detail = \"listener\"", MetricsDetail::Listener),
    ] {
        assert_eq!(detail(keys).unwrap().metrics_detail, wanted);
    }
    let wrong = detail("metrics_detail = \"groups\"").unwrap_err();
    assert!(
        wrong[0].contains("admin.metrics_detail: unknown value \"groups\"; fix: write \"group\""),
        "{wrong:?}"
    );
}

#[test]
fn names_by_which_it_is_reached_are_host_names() {
    let keys = "host_names = [\"Weir1.example\"]\nhealth_address = \"0.0.0.0:9903\"";
    let named = admin(keys).unwrap();
    assert_eq!(named.host_names, ["weir1.example".into()]);
    assert_eq!(named.health_address, "0.0.0.0:9903".parse().ok());
    let wrong = admin("host_names = [\"weir1:9901\"]").unwrap_err();
    assert!(wrong[0].contains("admin.host_names"), "{wrong:?}");
    let twice = admin("address = \"127.0.0.1:1\"\nhealth_address = \"127.0.0.1:1\"").unwrap_err();
    assert!(twice[0].contains("already used on line"), "{twice:?}");
}

#[test]
fn a_token_is_a_text_or_a_file() {
    let token = "token = \"0123456789abcdef\"";
    let guarded = admin(&format!("address = \"[::]:9901\"\n{token}")).unwrap();
    assert_eq!(
        guarded.token,
        Some(TokenSource::Text(Secret("0123456789abcdef".into())))
    );
    assert!(!format!("{guarded:?}").contains("0123456789abcdef"));
    let file = admin("address = \"10.0.0.1:9901\"\ntoken_file = \"/etc/t\"").unwrap();
    assert_eq!(file.token, Some(TokenSource::File("/etc/t".into())));
    let two = admin(&format!(
        "address = \"0.0.0.0:1\"\n{token}\ntoken_file = \"/etc/t\""
    ));
    assert!(two.unwrap_err()[0].contains("admin.token_file: cannot be combined with token"));
}

#[test]
fn a_token_that_can_be_guessed_or_not_be_sent_is_rejected() {
    for token in ["short", "", "0123456789 abcdef", "0123456789\u{e4}bcdef"] {
        let error = admin(&format!("address = \"127.0.0.1:1\"\ntoken = \"{token}\"")).unwrap_err();
        assert!(
            error[0].contains("admin.token: a token must have"),
            "{error:?}"
        );
    }
}

#[test]
fn a_store_has_a_path() {
    let with = |keys: &str| load(&format!("[store]\n{keys}\n{LISTENER}{GROUP}"), "weir.toml");
    let store = with("path = \"/var/lib/weir/store.redb\"")
        .unwrap()
        .store
        .unwrap();
    assert_eq!(store.path, Path::new("/var/lib/weir/store.redb"));
    for keys in ["", "path = \"\""] {
        let error = with(keys).unwrap_err().to_string();
        assert!(error.contains("store.path: "), "{error}");
    }
}

#[test]
fn a_store_in_etcd_is_checked_key_by_key() {
    let with = |keys: &str| {
        let text = format!("[store]\npath = \"/c\"\n{keys}\n{LISTENER}{GROUP}");
        match load(&text, "weir.toml") {
            Ok(config) => Ok(config.store.unwrap()),
            Err(errors) => Err(errors
                .errors
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()),
        }
    };
    let etcd = with("etcd = [\"http://10.0.0.1:2379\"]").unwrap();
    assert_eq!((&*etcd.prefix, etcd.timeout.as_secs()), ("/weir/", 1));
    for (keys, problem) in [
        ("etcd = []", "store.etcd: has no members"),
        ("etcd = [\"10.0.0.1:2379\"]", "is not the URL"),
        ("etcd = [\"http://a\"]", "is not the URL"),
        ("etcd = [\"http://a:0\"]", "is not the URL"),
        ("etcd = [\"http://a:1/x\"]", "is not the URL"),
        ("etcd = [\"http://a:1\", \"http://a:1\"]", "is listed twice"),
        (
            "etcd = [\"http://a:1\", \"https://b:1\"]",
            "has a different scheme than the first",
        ),
        ("etcd = [\"https://a:1\"]", "store.ca_file: is missing"),
        (
            "etcd = [\"http://a:1\"]\nca_file = \"/x\"",
            "store.ca_file: applies only to members with https",
        ),
        (
            "etcd = [\"https://a:1\"]\nca_file = \"/x\"\ncert_file = \"/y\"",
            "store.key_file: is missing",
        ),
        (
            "etcd = [\"http://a:1\"]\nprefix = \"weir\"",
            "is not a valid key prefix",
        ),
        (
            "etcd = [\"http://a:1\"]\nuser = \"u\"",
            "store.password_file: is missing",
        ),
        (
            "etcd = [\"http://a:1\"]\npassword = \"p\"",
            "store.user: is missing",
        ),
        (
            "etcd = [\"http://a:1\"]\nuser = \"u\"\npassword = \"p\"\npassword_file = \"/p\"",
            "store.password_file: cannot be combined with password",
        ),
        ("prefix = \"/p/\"", "store.prefix: applies only with etcd"),
        ("timeout = \"3s\"", "store.timeout: applies only with etcd"),
        (
            "etcd = [\"http://a:1\"]\ntimeout = \"1ms\"",
            "store.timeout",
        ),
    ] {
        let errors = with(keys).unwrap_err();
        assert!(
            errors.iter().any(|error| error.contains(problem)),
            "{keys}: {errors:?}"
        );
    }
    let secret = "etcd = [\"http://[::1]:1\"]\nuser = \"u\"\npassword = \"topsecret\"";
    assert!(!format!("{:?}", with(secret).unwrap()).contains("topsecret"));
}

#[test]
fn etcd_on_another_machine_needs_tls() {
    let with = |members: &str, keys: &str| {
        let store = format!("[store]\npath = \"/c\"\netcd = [{members}]\n{keys}\n");
        load(&format!("{store}{LISTENER}{GROUP}"), "weir.toml")
    };
    let password = "user = \"u\"\npassword_file = \"/p\"";
    for members in [
        "\"http://127.0.0.1:1\", \"http://[::1]:1\"",
        "\"http://localhost:1\"",
    ] {
        assert!(with(members, password).unwrap().warnings.is_empty());
    }
    for members in [
        "\"http://127.0.0.1:1\", \"http://10.0.0.1:1\"",
        "\"http://etcd.internal:1\"",
    ] {
        let config = with(members, "").unwrap();
        let warnings: Vec<String> = config.warnings.iter().map(ToString::to_string).collect();
        assert!(
            warnings.len() == 1 && warnings[0].contains("can read and delete"),
            "{warnings:?}"
        );
        let rejected = with(members, password).unwrap_err().to_string();
        assert!(
            rejected.contains("store.password_file: would be sent to other machines"),
            "{rejected}"
        );
        let secure = members.replace("http:", "https:");
        let secure = with(&secure, &format!("{password}\nca_file = \"/a\"")).unwrap();
        assert!(secure.warnings.is_empty());
    }
}

#[test]
fn a_backend_at_an_own_interface_is_an_error() {
    let own = [
        ("[admin]\naddress = \"127.0.0.1:9001\"", "admin"),
        ("[admin]\nhealth_address = \"127.0.0.1:9001\"", "admin"),
        (
            "[heartbeat]\nallow_unsigned = true\nudp = \"127.0.0.1:9001\"",
            "heartbeat",
        ),
        (
            "[cluster]\nbind = \"127.0.0.1:9001\"\nkey_file = \"/k\"",
            "cluster",
        ),
        (
            "[store]\npath = \"/s\"\netcd = [\"http://127.0.0.1:9001\"]",
            "store",
        ),
    ];
    for (section, name) in own {
        let found = errors(&format!("{section}\n{LISTENER}{GROUP}"));
        let expected = format!(
            "group[app].backends[#1]: 127.0.0.1:9001 is weir's own [{name}] interface; fix: write \
             the address of the application"
        );
        assert!(found[0].ends_with(&expected), "{found:?}");
    }
    sound(&format!(
        "[admin]\nunix = \"/run/weir.sock\"\n{LISTENER}{GROUP}"
    ));
}
