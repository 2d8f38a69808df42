//! Configurations of HAProxy.

use super::Case;
use crate::document::{SectionKind, TomlSection};

/// Returns a configuration with rules from line 5 on, and the backends a (the default), b and c.
pub(super) fn with_rules(rules: &str) -> String {
    format!(
        "defaults\n mode http\nfrontend web\n bind :80\n{rules}\n default_backend a
         backend a\n server s 10.0.0.1:80\nbackend b\n server s 10.0.0.2:80
         backend c\n server s 10.0.0.3:80\n"
    )
}

pub(super) const RULES: &str = r"acl shop hdr(host) -i shop.test
    acl shop hdr_end(host) -i .shop.test
    acl inside src 10.0.0.0/8
    acl api path_beg /api/
    use_backend b if api { path_end .js }
    use_backend c if api or shop !{ cook(beta) 1 }
    redirect prefix /new code 301 if { path_beg /old }
    http-request allow if { path /admin/open }
    http-request deny if { path_beg -i /admin } !inside
    http-request deny deny_status 405 if METH_DELETE
    http-request redirect scheme https unless { ssl_fc } || !{ urlp(tls) -m found }";

#[test]
fn rules_apply_in_the_order_of_haproxy_and_each_host_condition_is_a_site() {
    let case = Case::of(&with_rules(RULES));
    case.expect(
        "/ => a
         /api/a.js => b
         /api/a => c
         /a.js => a
         http://shop.test/ => c
         http://www.shop.test/ => c
         http://shop.test/ cookie:beta=1 => a
         /old?a => 301 http://any.test/new/old?a
         DELETE /old => 405
         DELETE /api/a => 405
         /Admin => 403
         /admin from=10.0.0.1 => a
         DELETE /admin/open => a
         /?tls=1 => 302 https://any.test/?tls=1",
    );
    case.has("hosts = [\"shop.test\", \"*.shop.test\"]");
    assert_eq!(case.listed("Missing"), [0; 0]);
}

#[test]
fn priority_classes_become_priorities() {
    let case = Case::of(&with_rules(
        "http-request set-priority-class int(-5) if { path_beg /pay }
         http-request set-priority-class int(100) if { path_beg /export }
         http-request set-priority-class req.hdr(x-class)
         http-request deny if { path /export/all }",
    ));
    case.has("priority = \"high\"\npriority = \"low\"");
    case.expect("/pay => a\n/export/all => 403\n/ => a");
    assert_eq!(case.listed("Missing"), [7]);
}

#[test]
fn conditional_changes_combine_with_later_rules() {
    let rules = r"http-request del-header X-Admin
        http-request set-path /v1%[path] if { hdr(x-old) -m found }
        use_backend c if { hdr(x-admin) yes }
        use_backend b if METH_POST";
    Case::of(&with_rules(rules)).expect(
        "/a x-old:1 => a /v1/a
         POST /a x-old:1 => b /v1/a
         POST /a => b
         /a x-admin:yes => a",
    );
}

#[test]
fn maps_and_files_of_patterns_are_followed() {
    let old = with_rules(
        "http-request deny if { src -f /etc/haproxy/blocked }
         use_backend %[req.hdr(host),lower,map(hosts.map,c)]",
    );
    let blocked: String = (0..5000)
        .map(|it| format!("10.1.{}.{}\n", it / 256, it % 256))
        .collect();
    let hosts = "# host backend\nb.test b\nodd.test nothing\n";
    Case::of_files(&[("old", &old), ("blocked", &blocked), ("hosts.map", hosts)]).expect(
        "http://b.test/ => b
         http://odd.test/ => a
         http://other.test/ => c
         http://b.test/ from=10.1.19.1 => 403",
    );
}

#[test]
fn restriction_that_cannot_be_translated_closes_what_it_may_concern_and_is_reported() {
    for (rule, status) in [
        (
            "http-request deny if { path_beg /a } { lua.is_bad -m bool }",
            403,
        ),
        (
            "http-request deny if { path_beg /a } !{ src -f /absent }",
            403,
        ),
        (
            "http-request redirect location /login if { path_beg /a } !{ var(txn.user) -m found }",
            403,
        ),
        (
            "http-request auth if { path_beg /a } !{ http_auth(absent) }",
            403,
        ),
        ("http-request lua.authorize if { path_beg /a }", 503),
        (
            "http-request deny if { path /secret }\nhttp-request set-uri %[lua.uri] if { path /a }",
            503,
        ),
    ] {
        let case = Case::of(&with_rules(rule));
        case.expect(&format!("/a => {status}\n/b => a"));
        assert_eq!(
            case.listed("Missing"),
            [4 + rule.lines().count()],
            "{}",
            case.all()
        );
    }
}

#[test]
fn comparison_that_is_not_one_of_text_gets_a_placeholder() {
    for test in [
        "hdr(x-forwarded-for) -m ip 10.0.0.0/8",
        "hdr(content-length) -m int gt 5",
        "urlp(n) -m bool",
        "hdr(x-client),map_ip(levels) -m found",
        "path,map_beg_int(levels,0) gt 1",
        "path -f levels -i /b",
    ] {
        let old = with_rules(&format!("http-request deny if {{ {test} }}"));
        let case = Case::of_files(&[("old", &old), ("levels", "10.0.0.0/8 5\n")]);
        case.expect("/ => 403");
        assert_eq!(case.listed("Missing"), [5], "{test}");
    }
    let old = with_rules("http-request deny if { src,map_ip_int(levels,0) -m int eq 5 }");
    Case::of_files(&[("old", &old), ("levels", "10.0.0.0/8 5\n10.1.0.0/16 1\n")])
        .expect("/ from=10.0.0.1 => 403\n/ from=10.1.0.1 => a");
}

#[test]
fn variable_has_the_value_of_the_last_rule_that_the_request_passed() {
    for (rules, expected) in [
        (
            "http-request deny unless { var(txn.a) -m found }
             http-request set-var(txn.a) path",
            "/ => 403",
        ),
        (
            "http-request deny if { var(txn.a) -m found }
             tcp-request content set-var(txn.a) always_false if METH_POST",
            "/ => a\nPOST / => 403",
        ),
        (
            "acl flagged var(txn.a) -m bool
             http-request deny deny_status 404 if flagged
             http-request set-var(txn.a) bool(true)
             http-request set-var(txn.a) int(0) if { path /open }
             http-request deny if flagged",
            "/ => 403\n/open => a",
        ),
        (
            "http-request set-var(txn.a) hdr(x-ok)
             http-request unset-var(txn.a) if METH_GET
             http-request deny unless { var(txn.a) -m found }",
            "/ x-ok:1 => 403\nPOST / x-ok:1 => a\nPOST / => 403",
        ),
        (
            "http-request set-var(txn.a) str(b)
             http-request set-var(txn.a) req.fhdr(x-to)
             use_backend %[var(txn.a)]",
            "/ => b\n/ x-to:c => c\n/ x-to:z => a",
        ),
        (
            "http-request allow if METH_POST
             http-request set-var(txn.a) int(5)
             use_backend b if { var(txn.a,1) -m int gt 2 }",
            "/ => b\nPOST / => a",
        ),
    ] {
        let case = Case::of(&with_rules(rules));
        case.expect(expected);
        assert!(case.listed("Missing").is_empty(), "{}", case.all());
    }
}

#[test]
fn backend_sees_the_variables_of_each_frontend() {
    let case = Case::of(
        "defaults\n mode http
         frontend web\n bind :80\n http-request set-var(txn.ok) bool(1) if { src 10.0.0.0/8 }
          default_backend a
         backend a\n http-request set-var(txn.ok) bool(0) if METH_POST
          http-request deny unless { var(txn.ok) -m bool }\n server s 10.0.0.1:80",
    );
    case.expect("/ => 403\n/ from=10.0.0.1 => a\nPOST / from=10.0.0.1 => 403");
}

#[test]
fn variable_that_may_come_from_elsewhere_gets_a_placeholder() {
    for rules in [
        "http-request deny if { var(sess.a) -m found }\nhttp-request set-var(sess.a) int(1)",
        "http-request deny if { var(proc.a) -m found }\nhttp-request set-var(proc.a) int(1)",
        "http-request deny if { var(txn.a) -m found }\nacl x path,set-var(txn.a) /b",
        "http-request deny if { var(txn.a) -m found }
         tcp-request content set-var(txn.a,ifnotempty) path",
    ] {
        let case = Case::of(&with_rules(rules));
        case.expect("/ => 403");
        assert!(case.listed("Missing").contains(&5), "{}", case.all());
    }
}

#[test]
fn variables_that_depend_on_each_other_take_bounded_work() {
    let mut rules = String::new();
    for number in 0..60 {
        let test = format!("{{ var(txn.v{number}) -m found }}");
        let next = number + 1;
        rules += &format!("http-request set-var(txn.v{next}) int(1) if {test} || !{test}\n");
    }
    rules += "http-request deny if { var(txn.v60) -m found }";
    Case::of(&with_rules(&rules)).expect("/ => 403");
}

#[test]
fn client_cannot_pass_a_test_of_a_value_that_rules_change() {
    for rules in [
        "http-request del-header X-Ok unless { ssl_c_used }
         http-request deny unless { hdr(x-ok) 1 }",
        "http-request set-var(txn.ok) hdr(x-ok)
         http-request del-header X-Ok
         http-request deny if { var(txn.ok) -m found }",
        "http-request set-var(txn.ok) hdr(x-ok)
         http-request unset-var(txn.ok) if METH_GET
         http-request deny unless { var(txn.ok) -m found }",
    ] {
        Case::of(&with_rules(rules)).expect("/ x-ok:1 => 403");
    }
    let rules = "http-request del-header x- -m beg\nhttp-request deny unless { hdr(x-ok) 1 }";
    Case::of(&with_rules(rules)).expect("/ x-ok:1 => 503");
}

#[test]
fn rules_of_an_http_backend_behind_a_tcp_frontend_are_not_lost() {
    let case = Case::of(
        "frontend both\n bind :443\n use_backend tls if { req.ssl_sni a.test }\n default_backend web
         backend web\n mode http\n http-request deny if { path /admin }\n server s 10.0.0.1:80
         backend tls\n server s 10.0.0.2:443",
    );
    case.has(r#"deny = ["0.0.0.0/0", "::/0"]"#);
    assert_eq!(case.listed("Missing"), [7]);
}

#[test]
fn defaults_have_their_own_acls() {
    let case = Case::of(
        r"defaults shared
           mode http
           acl listed path /a
           http-request deny deny_status 404 if listed METH_POST
         frontend web from shared
           bind :80
           acl listed path /\x62
           http-request deny if !listed
           default_backend a
         defaults
           mode http
         backend a
           server s 10.0.0.1:80",
    );
    case.expect("/a => 403\nPOST /a => 404\nPOST /b => a");
}

#[test]
fn rejection_by_a_path_that_an_earlier_rule_has_changed_is_not_evaded() {
    let rules = r"http-request replace-path ^/a(.*) \1 if { path_beg /a/ }
        http-request deny if { path /secret }";
    Case::of(&with_rules(rules)).expect("/a/secret => 403\n/secret => 403\n/b => a");
}

#[test]
fn rule_for_the_address_of_a_proxy_in_front_is_not_applied_to_the_client() {
    let rules = "http-request deny unless { src 10.0.0.0/8 }\nhttp-request set-src hdr(x-real-ip)";
    Case::of(&with_rules(rules)).expect("/ from=10.0.0.1 => 403");
}

#[test]
fn stick_table_with_a_rejection_is_a_rate_limit() {
    let case = Case::of(&with_rules(
        "stick-table type ip size 1m store conn_cur,http_req_rate(10s)
         http-request track-sc0 src
         http-request deny deny_status 429 if { sc_http_req_rate(0) gt 20 }
         tcp-request connection reject if { src_conn_cur ge 10 }",
    ));
    case.has(
        "rate_limit = [{ zone = \"web-20\", requests = 20, per = \"10s\" \
        }]\nconnections_max_per_client = 9",
    );
    case.expect("/ => a");
}

#[test]
fn secrets_appear_neither_in_the_configuration_nor_in_the_report() {
    let old = with_rules(
        "stats auth admin:hush
         http-request auth realm Inside if { path_beg /a } !{ http_auth(people) }
         http-request set-header Authorization \"Bearer ${PATH}\" if { path /token }
         http-request set-header X-Api-Key hush",
    );
    let case = Case::of(&format!(
        "{old}userlist people\n user ann insecure-password hush\n"
    ));
    case.expect("/a => a basic_auth\n/b => a");
    case.has("users = \"ann:$2y$\nAuthorization: Bearer ${PATH}");
    let all = case.all();
    assert!(!all.contains("hush") && !all.contains("/bin"), "{all}");
}

pub(super) const BACKEND: &str = r#"global
    setenv CHECKED /health
defaults
    timeout connect 5000
    default-server inter 3s fall 2
listen db
    bind ":${PORT}" accept-proxy
    balance leastconn
    timeout client 30m
    tcp-request content reject unless { src 10.0.0.0/8 }
    option httpchk GET "$CHECKED"
    http-check expect rstatus ^2
.if defined(UNSET)
    server old 10.0.0.9:1
.else
    server a 10.0.0.1 check port 8008 maxconn 100 weight 3 on-marked-down shutdown-sessions
.endif
    server b 10.0.0.2:5432/db check port 8008 backup on-marked-down shutdown-sessions
    retries 99999999999
"#;

#[test]
fn defaults_environment_and_server_options_reach_the_group() {
    let case = Case::of(BACKEND);
    case.has(
        r#"protocol = "tcp"
           allow = ["10.0.0.0/8"]
           timeouts.idle = "30m"
           proxy_protocol_from = ["0.0.0.0/0", "::/0"]
           policy = "failover"
           timeouts.connect = "5s"
           check.interval = "3s"
           check.path = "/health"
           check.expect = ["200-299"]
           on_down = "close"
           address = "10.0.0.1:8080"
           requests_max = 100"#,
    );
    assert!(!case.imported.text().contains("10.0.0.9"));
    assert_eq!(case.listed("Missing"), [19]);
}

#[test]
fn value_that_weir_rejects_is_reported_at_its_line_and_the_rest_is_kept() {
    let case = Case::of(
        "listen web\n mode http\n bind :80\n bind 127.0.0.1:80
         server a 10.0.0.1:80 weight 99999\n server b not..a..name:80",
    );
    case.expect("/ => web");
    assert_eq!(case.listed("Missing"), [4, 5, 6]);
}

#[test]
fn address_is_left_out_if_its_clients_cannot_be_verified() {
    for options in [
        "crt a.pem ca-file absent.pem verify required",
        "verify none verify required",
        "crt-list list",
        "\n ssl-f-use crt a.pem verify required",
    ] {
        let old = with_rules(&format!("bind :443 ssl {options}"));
        let case = Case::of_files(&[("old", &old), ("list", "a.pem [verify\trequired]\n")]);
        assert!(!case.imported.text().contains("0.0.0.0:443"), "{options}");
        assert!(
            case.imported.report.to_string().contains(" verifi"),
            "{options}"
        );
        assert_eq!(case.listed("Missing")[0], 5);
    }
}

#[test]
fn user_and_group_are_carried_over() {
    let proxy = "listen web\n bind :80\n server a 127.0.0.1:9001\n";
    for (lines, user) in [("user lb", "lb"), ("uid 99\n group adm", "99:adm")] {
        let case = Case::of(&format!("global\n maxconn 9\n {lines}\n{proxy}"));
        assert_eq!(case.imported.config.unwrap().user.as_deref(), Some(user));
    }
}

#[test]
fn cookie_attributes_names_for_tls_and_replacements_are_carried_over() {
    let case = Case::of(
        r#"defaults
           mode http
         frontend web
           bind :80
           http-request replace-header Destination ^https://(.*) http://\1
           default_backend a
         backend a
           cookie SRV insert domain .a.test maxlife 30d attr "Path=/shop; SameSite=Strict"
           server s 10.0.0.1:443 ssl verify none sni req.hdr(host),field(1,:)"#,
    );
    for line in [
        r#"sticky.domain = ".a.test""#,
        r#"sticky.ttl = "720h""#,
        r#"sticky.path = "/shop""#,
        r#"sticky.same_site = "strict""#,
        r#"tls.server_name = "{host}""#,
        r#"name = "destination", regex = "^https://(.*)", with = "http://$1""#,
    ] {
        case.has(line);
    }
    assert_eq!(case.listed("Missing"), [0; 0]);
}

#[test]
fn checks_of_tcp_servers_keep_their_kind() {
    use weir_config::CheckKind::{Http, Mysql, Postgresql, Tcp};

    for (option, kind, user) in [
        ("", Tcp, None),
        ("option httpchk /", Http, None),
        ("option mysql-check", Mysql, None),
        ("option mysql-check user lb post-41", Mysql, Some("lb")),
        ("option pgsql-check user lb", Postgresql, Some("lb")),
    ] {
        let old = format!("listen db\n bind :3306\n {option}\n server s 10.0.0.1:3306 check\n");
        let config = Case::of(&old).imported.config.unwrap();
        let check = &config.groups[0].check;
        assert_eq!((check.kind, check.user.as_deref()), (kind, user), "{old}");
    }
}

#[test]
fn deleting_a_placeholder_gives_the_import_without_its_line() {
    let rules: Vec<&str> = RULES.lines().collect();
    let expected = routes(&rules.join("\n"));
    for untranslatable in [
        "http-request deny if { lua.is_bad -m bool }",
        "http-request lua.authorize if { path_beg /api/ }",
        "http-request auth if !{ http_auth(absent) }",
        "use_backend %[lua.choose]",
    ] {
        for position in [4, rules.len()] {
            let mut lines = rules.clone();
            lines.insert(position, untranslatable);
            let (placeholders, others): (Vec<_>, Vec<_>) = routes(&lines.join("\n"))
                .into_iter()
                .partition(|section| section.kind == SectionKind::Placeholder);
            assert!(!placeholders.is_empty(), "{untranslatable}");
            let keys = others.iter().map(|section| &section.keys);
            assert!(
                keys.eq(expected.iter().map(|section| &section.keys)),
                "{untranslatable}"
            );
        }
    }
}

/// Returns the sites and routes for rules.
fn routes(rules: &str) -> Vec<TomlSection> {
    let mut sections = Case::of(&with_rules(rules)).imported.sections;
    sections.retain(|section| {
        matches!(
            section.kind,
            SectionKind::Site | SectionKind::Route | SectionKind::Placeholder
        )
    });
    sections
}

#[test]
fn test_of_an_environment_variable_is_decided_by_the_import() {
    let case = Case::of(&with_rules(
        "acl is_usual env(PORT) -m str 80
         use_backend c if is_usual
         use_backend b if { path /b } { env(PORT) -m bool }
         http-request deny if { path /c } { env(UNSET) -m bool }",
    ));
    case.expect("/ => a\n/b => b\n/c => 403");
    assert_eq!(case.listed("Different"), [5, 7]);
    assert_eq!(case.listed("Missing"), [8]);
}

#[test]
fn method_that_is_compared_without_case_is_reported() {
    let case = Case::of(&with_rules("http-request deny if { method,lower post }"));
    case.expect("POST / => 403");
    assert_eq!(case.listed("Different"), [5]);
}

#[test]
fn condition_that_never_matches_in_haproxy_admits_nobody() {
    for condition in [
        "src -m str 0.0.0.0/0",
        "var(txn.client) -m str 0.0.0.0/0",
        "hdr(x-ok),upper -m reg ^yes$",
    ] {
        let rules = format!(
            "http-request set-var(txn.client) src
             http-request deny unless {{ {condition} }}"
        );
        Case::of(&with_rules(&rules)).expect("/ x-ok:yes => 403");
    }
    let rules = r"http-request deny unless { hdr(x-ok),lower -m reg ^y\S[a-zA-Z]$ }";
    Case::of(&with_rules(rules)).expect("/ x-ok:YES => a\n/ x-ok:no => 403");
}

#[test]
fn post_is_repeated_only_where_haproxy_repeats_it() {
    let exception = "http-request disable-l7-retry if METH_POST";
    for (cases, in_frontend, in_backend, is_repeated) in [
        ("all-retryable-errors", "", "", true),
        ("503", "", "", true),
        ("conn-failure 0rtt-rejected", "", "", false),
        ("response-timeout 503", "", "", false),
        ("all-retryable-errors", exception, "", false),
        ("all-retryable-errors", "", exception, false),
    ] {
        let case = Case::of(&format!(
            "defaults\n mode http\nfrontend web\n bind :80\n {in_frontend}\n default_backend app\n\
             backend app\n retry-on {cases}\n {in_backend}\n server a 10.0.0.1:80\n"
        ));
        assert_eq!(case.repeats_posts(), is_repeated, "{}", case.all());
    }
}

#[test]
fn clients_of_an_address_that_is_left_out_do_not_reach_the_frontend_on_all_addresses() {
    let case = Case::of(
        "defaults\n mode http\nlisten app\n bind :80\n server a 10.0.0.1:80\n\
         frontend public\n bind 192.0.2.1:80\n http-request deny\n",
    );
    case.expect("/ => 503");
}

#[test]
fn only_the_first_backup_is_used_unless_all_are_asked_for() {
    let import = |lines: &str| {
        Case::of(&format!(
            "listen app\n bind :80\n {lines}\n server a 10.0.0.1:80 check
             server b 10.0.0.2:80 check backup\n server c 10.0.0.3:80 check backup"
        ))
    };
    import("mode tcp").has(r#"policy = "failover""#);
    import("mode http").has("tier = 2");
    let all = import("mode tcp\n option allbackups").imported.text();
    assert!(
        !all.contains("failover") && !all.contains("tier ="),
        "{all}"
    );
}

#[test]
fn learned_sessions_are_translated_if_the_same_id_is_looked_up() {
    let import = |stored: &str, matched: &str| {
        Case::of(&format!(
            "listen app\n bind :80\n mode http\n server a 10.0.0.1:80
             stick store-response {stored}\n stick match {matched}"
        ))
    };
    import("res.hdr(x-id)", "req.hdr(X-Id)").has(r#"sticky.session.header = "x-id""#);
    import("res.cook(SID)", "req.cook(SID)").has(r#"sticky.session.cookie = "SID""#);
    assert_eq!(
        import("res.cook(SID)", "urlp(SID)").listed("Missing"),
        [5, 6]
    );
}

#[test]
fn tcp_timeout_above_a_day_becomes_none() {
    for (time, idle) in [("0", "none"), ("7d", "none"), ("2h", "2h")] {
        let text =
            format!("listen db\n bind :5432\n timeout client {time}\n server s 10.0.0.1:1\n");
        Case::of(&text).has(&format!("timeouts.idle = \"{idle}\""));
    }
}
