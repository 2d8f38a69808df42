//! Sticky sessions, queues and hash keys of groups: what is rejected, with which message.

use super::backends::group_errors;
use super::*;

/// Checks that a group with these lines produces exactly this error.
fn group_error(lines: &str, expected: &str) {
    one_error(&format!("{LISTENER}{GROUP}{lines}"), expected);
}

#[test]
fn stickiness_is_by_cookie_or_by_source() {
    let cookie = "[group.sticky]\ncookie = \"weir\"\nsecret = \"0123456789abcdef\"\n";
    let config = sound(&format!("{LISTENER}{GROUP}{cookie}"));
    let sticky = config.groups[0].sticky.as_ref().unwrap();
    assert_eq!(sticky.drain_timeout, Some(Duration::from_secs(1800)));
    let secret = sticky.secrets().first().map(|secret| &*secret.0);
    assert_eq!(
        (sticky.cookie.as_deref(), secret),
        (Some("weir"), Some("0123456789abcdef"))
    );
    assert_eq!((sticky.ttl, sticky.same_site), (None, SameSite::Lax));
    let source = "[group.sticky]\nsource = true\ndrain_timeout = \"none\"\n";
    let source = sound(&format!("{LISTENER}{GROUP}{source}"));
    let sticky = source.groups[0].sticky.as_ref().unwrap();
    assert_eq!((sticky.source, sticky.drain_timeout), (true, None));
    assert!(
        !format!("{config:?}").contains("0123456789"),
        "a secret is not shown"
    );
}

#[test]
fn errors_in_a_list_of_secrets_show_none_of_them() {
    let secret = "'0123456789abcdef'";
    for (list, error) in [
        (String::new(), "has 0 secrets"),
        ([secret; 5].join(","), "has 5 secrets"),
        ([secret; 2].join(","), "has a secret twice"),
        (format!("{secret}, '01234'"), "is too short"),
    ] {
        let sticky = format!("sticky = {{ cookie = 'weir', secret = [{list}] }}");
        let errors = group_errors(&format!("backends = ['127.0.0.1:1']\n{sticky}\n"));
        assert!(errors.len() == 1 && errors[0].contains(error), "{errors:?}");
        assert!(!errors[0].contains("01234"), "{errors:?}");
    }
}

#[test]
fn errors_of_stickiness_are_named() {
    group_error(
        "[group.sticky]\ncookie = \"weir\"\nsecret = \"short\"\n",
        "weir.toml:11:10: group[app].sticky.secret: is too short to prevent forged cookies; fix: \
         write at least 16 random characters",
    );
    group_error(
        "[group.sticky]\nsource = true\nttl = \"1h\"\n",
        "weir.toml:11:7: group[app].sticky.ttl: applies only to weir's cookie; fix: remove it, or \
         write cookie = \"NAME\" instead of source",
    );
    group_error(
        "[group.sticky]\nsource = true\ndrain_timeout = \"25h\"\n",
        "weir.toml:11:17: group[app].sticky.drain_timeout: 25h is out of range; fix: write a value \
         from 0s to 24h",
    );
    group_error(
        "[group.sticky]\ncookie = \"a b\"\nsecret = \"0123456789abcdef\"\n",
        "weir.toml:10:10: group[app].sticky.cookie: \"a b\" is not a valid cookie name; fix: write \
         letters, digits, '-' and '_' only",
    );
    group_error(
        "[group.sticky]\ncookie = \"a\"\nsecret = \"0123456789abcdef\"\nsame_site = \"none\"\n",
        "weir.toml:12:13: group[app].sticky.same_site: is rejected by browsers unless secure is \
         true; fix: write secure = true, or same_site = \"lax\"",
    );
}

#[test]
fn keys_that_would_break_a_session_or_a_failover_are_rejected() {
    let failover = "policy = 'failover'\ncheck.kind = 'tcp'";
    let sticky = "sticky.secret = '0123456789abcdef'";
    for (first, second, error) in [
        ("", "policy = 'failover'", "needs a health check"),
        ("", "failback = 'none'", "only to the failover policy"),
        (failover, "hedge = '1s'", "does not apply to failover"),
        (
            failover,
            "sticky.source = true",
            "does not apply to failover",
        ),
        (
            failover,
            "outlier.clients_min = 2",
            "does not apply to failover",
        ),
        (failover, "check.fail_open = true", "fails its check"),
        ("", "sticky.session.cookie = 'connect.sid'", "secret"),
        (sticky, "sticky.session = {}", "either header or cookie"),
        (
            sticky,
            "sticky.session.header = 'Content-Length'",
            "cannot be changed",
        ),
    ] {
        let errors = group_errors(&format!("backends = ['127.0.0.1:1']\n{first}\n{second}\n"));
        assert!(errors.len() == 1 && errors[0].contains(error), "{errors:?}");
    }
}

#[test]
fn a_queue_has_a_bound_and_a_time() {
    let queue = "[group.queue]\nlength_max = 7\ntimeout = \"250ms\"\n";
    let config = sound(&format!("{LISTENER}{GROUP}{queue}"));
    let queue = &config.groups[0].queue;
    assert_eq!(
        (queue.length_max, queue.timeout),
        (7, Duration::from_millis(250))
    );
    let default = sound(&format!("{LISTENER}{GROUP}")).groups[0].queue.clone();
    assert_eq!(
        (default.length_max, default.timeout),
        (1024, Duration::from_secs(5))
    );
}

#[test]
fn a_queue_is_fair_by_a_key_in_the_head() {
    let with = |key: &str| format!("{LISTENER}{GROUP}[group.queue]\nfair_by = {key}\n");
    sound(&with("false"));
    sound(&with("{ header = \"x-tenant\" }"));
    for key in ["true", "{ json = \"/tenant\" }", "{ random = true }"] {
        let errors = errors(&with(key));
        assert!(
            errors.len() == 1 && errors[0].contains("fair_by"),
            "{errors:?}"
        );
    }
}

#[test]
fn only_hashing_policies_take_a_key() {
    let placed = "policy = \"maglev\"\nhash_on = { header = \"x-user\" }\n";
    let config = sound(&format!("{LISTENER}{GROUP}{placed}"));
    let key = config.groups[0].hash_on.as_ref().unwrap();
    assert_eq!(key.source, ShardKeySource::Header("x-user".into()));
    group_error(
        "hash_on = { header = \"x-user\" }\n",
        "weir.toml:9:11: group[app].hash_on: applies only to maglev, ring_hash and rendezvous; \
         fix: remove it, or write policy = \"rendezvous\"",
    );
    group_error(
        "policy = \"maglev\"\nhash_on = { random = true }\n",
        "weir.toml:10:11: group[app].hash_on: has a source that groups cannot use; fix: write \
         policy = \"random\"",
    );
    group_error(
        "policy = \"maglev\"\nhash_on = { sni = true }\n",
        "weir.toml:10:11: group[app].hash_on: has a source that groups cannot use; fix: use a \
         shard rule",
    );
}

#[test]
fn prefix_settings_are_checked() {
    for (keys, expected) in [
        (
            "prefix.memory = '1MiB'",
            "applies only to the prefix policy",
        ),
        ("policy = 'prefix'\nprefix.json = []", "the list is empty"),
        ("policy = 'prefix'\nprefix.json = ['']", "is empty"),
        ("policy = 'prefix'\nprefix.json = ['a']", "does not begin"),
        (
            "policy = 'prefix'\nprefix.json = ['/a/0', '/ab', '/a']",
            "\"/a/0\" is a part of \"/a\"",
        ),
        (
            "policy = 'prefix'\nprefix.body_bytes = '17MiB'",
            "out of range",
        ),
    ] {
        let text = format!("{LISTENER}{GROUP}{keys}");
        let errors = load(&text, "weir.toml").unwrap_err().to_string();
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn cookie_has_a_path_a_domain_and_a_long_life() {
    let group = format!("{LISTENER}{GROUP}[group.sticky]\nsecret = '0123456789abcdef'\n");
    let config = sound(&format!(
        "{group}cookie = 'a'\ndomain = '.A.test'\nttl = '30d12h'"
    ));
    let sticky = config.groups[0].sticky.as_ref().unwrap();
    assert_eq!(sticky.domain.as_deref(), Some("a.test"));
    assert_eq!(sticky.ttl, Some(Duration::from_secs(732 * 3600)));
    for (keys, expected) in [
        (
            "cookie = 'a'\npath = '/a;Domain=b'",
            "is not a valid cookie path",
        ),
        ("cookie = 'a'\ndomain = 'a;b'", "not valid in a host name"),
        ("cookie = 'a'\nttl = '401d'", "out of range"),
        (
            "cookie = '__Host-a'\npath = '/a'",
            "is rejected by browsers",
        ),
    ] {
        let found = errors(&format!("{group}{keys}"));
        assert!(found.len() == 1 && found[0].contains(expected), "{found:?}");
    }
}
