//! What ingress-nginx protects stays protected: access, authentication, TLS and snippets.

use super::probe::{Probe, TestIngress};
use super::*;
use crate::specs::ApiResource;
use crate::translate::{ingress_adds_protection, route_adds_protection};

const OFFICE: &str = "192.0.2.0/24";

fn root() -> TestIngress {
    TestIngress::new("a/root", "a.test").path("Prefix", "/", "one")
}

fn admin(kind: &str, path: &str) -> TestIngress {
    TestIngress::new("a/admin", "a.test").path(kind, path, "two")
}

fn cluster_with(ingresses: &[TestIngress]) -> TestCluster {
    let mut cluster = TestCluster::new("");
    cluster.apply(&ingresses.iter().map(TestIngress::text).collect::<String>());
    cluster
}

fn opaque(name: &str, key: &str, text: &str) -> String {
    format!(
        "Secret {name}: {}\n",
        json!({"data": {key: STANDARD.encode(text)}})
    )
}

fn ca_certificate() -> String {
    weir_tls::self_signed(&["ca.test"]).unwrap().0
}

/// Returns the namespace and name of the certificate that the port with TLS has for a host.
fn served_certificate(cluster: &TestCluster, host: &str) -> String {
    let listeners = cluster.all(&Family::Listeners);
    let lists = listeners
        .iter()
        .filter_map(|own| own["tls"]["certificates"].as_array());
    let mut items = lists.flatten();
    let item = items.find(|item| item["hosts"].as_array().unwrap().contains(&host.into()));
    let name = item.unwrap()["name"].as_str().unwrap();
    name["k8s.".len()..name.rfind('.').unwrap()].to_owned()
}

#[test]
fn expression_does_not_outrank_a_longer_prefix() {
    let all = TestIngress::new("a/all", "a.test").path("ImplementationSpecific", "/(.*)", "one");
    let admin = admin("Prefix", "/admin").with("whitelist-source-range", OFFICE);
    let cluster = cluster_with(&[all.with("rewrite-target", "/x/$1"), admin]);
    let lines = "http://a.test/admin -> 403
        http://a.test/ADMIN/x -> 403
        http://a.test/a?b -> one /x/a?b";
    Probe::check(&cluster, lines);
}

#[test]
fn path_that_cannot_be_translated_closes_its_beginning() {
    for path in ["/admin/(?!public)", "/admin/(?:[a-z]{1000}){1000}"] {
        let admin = admin("ImplementationSpecific", path).with("use-regex", "1");
        let lines = "http://a.test/Admin/x -> 500\nhttp://a.test/other -> one /other";
        Probe::check(&cluster_with(&[root(), admin]), lines);
    }
}

#[test]
fn implementation_specific_path_is_a_prefix_of_bytes_only_if_it_is_protected() {
    let open = || admin("ImplementationSpecific", "/admin");
    let line = "http://a.test/admin.php -> one /admin.php";
    Probe::check(&cluster_with(&[root(), open()]), line);
    let protected = open().with("allowlist-source-range", OFFICE);
    Probe::check(
        &cluster_with(&[root(), protected]),
        "http://a.test/admin.php -> 403",
    );
}

#[test]
fn what_weir_cannot_follow_closes_the_ingress_or_its_host() {
    for (name, value, of_sibling) in [
        ("allowlist-source-range", "", "one /"),
        ("auth-type", "digest", "one /"),
        ("auth-url", "https://a.test/admin/check", "one /"),
        ("backend-protocol", "FCGI", "one /"),
        (
            "configuration-snippet",
            "if ($http_a) { return 403; }",
            "one /",
        ),
        (
            "configuration-snippet",
            "allow 10.0.0.0/8; deny 10.0.0.1;",
            "one /",
        ),
        (
            "configuration-snippet",
            "more_set_headers 'Bad Name: x';",
            "one /",
        ),
        ("enable-owasp-core-rules", "true", "one /"),
        ("limit-connections", "5", "one /"),
        ("auth-tls-secret", "a/missing", "500"),
        ("server-snippet", "auth_basic x;", "500"),
        ("server-snippet", "deny all", "500"),
        ("server-snippet", "more_set_headers 'Bad Name: x';", "500"),
    ] {
        let cluster = cluster_with(&[root(), admin("Prefix", "/admin").with(name, value)]);
        let probe = Probe::for_cluster(&cluster);
        let outcomes = ["/admin/x", "/"].map(|path| probe.ask(&format!("http://a.test{path}")));
        assert_eq!(outcomes, ["500", of_sibling], "{name}: {value}");
        assert!(!cluster.warnings.is_empty());
    }
}

#[test]
fn server_snippet_applies_to_all_ingresses_of_its_host() {
    let snippet = "# only the office\n allow 192.0.2.0/24; deny all;
        location = /old { return 301 $scheme://$host/new; }
        location /status { stub_status; }
        rewrite ^/short$ /admin/x last;";
    let own = admin("Prefix", "/admin").with("denylist-source-range", "203.0.113.1");
    let own = own.with("auth-url", "http://login.a.svc/check");
    let lines = "http://a.test/x -> 403
        http://a.test/old?x -> 301 http://a.test/new
        http://a.test/status -> 500
        http://a.test/short -> login, two /admin/x";
    let other = TestIngress::new("a/other", "a.test").with("server-snippet", snippet);
    Probe::check(&cluster_with(&[root(), own, other]), lines);
}

#[test]
fn rewrite_that_may_lead_into_another_location_is_closed() {
    let snippet = "rewrite ^/(v2)/token /api/token; rewrite ^/go/(.*) /$1 last;";
    let admin = admin("Prefix", "/admin").with("allowlist-source-range", OFFICE);
    let cluster = cluster_with(&[root().with("configuration-snippet", snippet), admin]);
    let lines = "http://a.test/v2/token -> one /api/token
        http://a.test/go/admin -> 500
        http://a.test/x -> one /x";
    Probe::check(&cluster, lines);
}

#[test]
fn basic_authentication_follows_its_secret_and_spares_challenges() {
    let ingress = root().path("Exact", "/.well-known/acme-challenge/x", "two");
    let ingress = ingress
        .with("auth-type", "basic")
        .with("auth-secret", "users");
    let ingress = ingress
        .with("satisfy", "any")
        .with("allowlist-source-range", "0.0.0.0/1");
    let mut cluster = cluster_with(&[ingress]);
    Probe::check(&cluster, "http://a.test/ -> 500");
    cluster.apply(&opaque("a/users", "auth", "bob:$5$x"));
    Probe::check(&cluster, "http://a.test/ -> login, one /");
    let inside = |request: &mut weir_planner::explain::HypotheticalRequest| {
        request.client = Some([10, 0, 0, 1].into());
    };
    assert_eq!(
        Probe::for_cluster(&cluster).ask_with("http://a.test/", inside),
        "one /"
    );
    let routes = &cluster.site(80, "a.test")["route"];
    assert!(routes[0]["basic_auth"].is_null());
    assert_eq!(
        routes[2]["request"]["remove_header"],
        json!(["authorization"])
    );
}

#[test]
fn secret_of_another_namespace_needs_a_grant() {
    let ingress = root()
        .with("auth-type", "basic")
        .with("auth-secret", "b/users");
    let mut cluster = cluster_with(&[ingress]);
    cluster.apply(&opaque("b/users", "auth", "bob:$5$x"));
    Probe::check(&cluster, "http://a.test/ -> 500");
    cluster.apply(
        "ReferenceGrant b/g: {spec: {from: [{kind: Ingress, namespace: a}], to: [{kind: Secret}]}}",
    );
    Probe::check(&cluster, "http://a.test/ -> login, one /");
}

#[test]
fn auth_url_of_an_ingress_leads_to_its_service_and_never_to_the_application() {
    for (host, login_host, before) in [
        ("$host", "a.test", "500"),
        ("login.test", "login.test", "login, one /"),
    ] {
        let ingress = root()
            .with("auth-url", &format!("https://{host}/oauth2/auth"))
            .with(
                "auth-signin",
                "https://$host/oauth2/start?x=$request_method",
            );
        let mut cluster = cluster_with(&[ingress]);
        Probe::check(&cluster, &format!("http://a.test/ -> {before}"));
        let login = TestIngress::new("a/login", login_host).path("Prefix", "/oauth2", "two");
        login.apply(&mut cluster);
        cluster.apply("Service a/two: {spec: {clusterIP: 10.0.0.2, ports: [{port: 80}]}}");
        let site = cluster.site(80, "a.test");
        let service = &site["route"].as_array().unwrap().last().unwrap()["forward_auth"];
        assert_eq!(service["url"], "http://10.0.0.2:80/oauth2/auth");
        let page = "https://{host}/oauth2/start?x={method}&rd={scheme}://{http_host}{target}";
        assert_eq!(service["login"], page);
    }
}

#[test]
fn other_namespace_cannot_pose_as_the_service_of_an_auth_url() {
    let protected = root().with("auth-url", "https://login.test/check");
    let mut cluster = cluster_with(&[protected]);
    cluster.apply("Service b/two: {spec: {clusterIP: 10.0.0.2, ports: [{port: 80}]}}");
    let login = TestIngress::new("b/login", "login.test").path("Prefix", "/", "two");
    login.apply(&mut cluster);
    let site = cluster.site(80, "a.test");
    assert_eq!(
        site["route"][0]["forward_auth"]["url"],
        "https://login.test:443/check"
    );
    assert!(cluster.warnings.concat().contains("a public CA"));
}

#[test]
fn service_of_an_auth_url_gets_no_description_of_a_certificate_from_the_client() {
    for (mode, verdict) in [("on", " SUCCESS"), ("optional", "")] {
        let ingress = root()
            .with("auth-url", "http://login.a.svc/")
            .with("auth-tls-secret", "a/ca")
            .with("auth-tls-verify-client", mode);
        let mut cluster = cluster_with(&[ingress]);
        cluster.apply(&opaque("a/ca", "ca.crt", &ca_certificate()));
        let site = cluster.site(443, "a.test");
        let lines = site["route"][0]["forward_auth"]["send_header"].as_array();
        for line in [
            "ssl-client-cert:",
            "ssl-client-subject-dn: {client_subject}",
            &format!("ssl-client-verify:{verdict}"),
        ] {
            assert!(lines.unwrap().contains(&line.into()), "{line}");
        }
    }
}

#[test]
fn host_is_redirected_if_its_namespace_has_tls_for_its_wildcard() {
    for (name, outcome) in [("a/any", "308 https://a.test/"), ("b/any", "one /")] {
        let mut cluster = cluster_with(&[root()]);
        let any = TestIngress::new(name, "*.test").path("Prefix", "/", "two");
        any.tls("*.test", "").apply(&mut cluster);
        Probe::check(&cluster, &format!("http://a.test/ -> {outcome}"));
    }
}

#[test]
fn final_line_feed_does_not_evade_an_expression() {
    let root = root().with("server-snippet", r"location ~ \.env$ { deny all; }");
    let admin = admin("ImplementationSpecific", "/admin$").with("use-regex", "true");
    let cluster = cluster_with(&[root, admin.with("allowlist-source-range", OFFICE)]);
    let lines = "http://a.test/admin%0a -> 403
        http://a.test/.env%0A -> 403
        http://a.test/admin/x -> one /admin/x";
    Probe::check(&cluster, lines);
}

#[test]
fn client_certificates_are_demanded_for_the_whole_host_and_no_other() {
    let verifying = admin("Prefix", "/admin").with("auth-tls-secret", "a/ca");
    let other = TestIngress::new("a/other", "b.test").path("Prefix", "/", "two");
    let ingresses = [
        root().with("ssl-redirect", "false"),
        verifying,
        other.tls("b.test", ""),
    ];
    let mut cluster = cluster_with(&ingresses);
    cluster.apply(&opaque("a/ca", "ca.crt", &ca_certificate()));
    assert_eq!(
        cluster.site(443, "a.test")["tls"]["client_auth"]["mode"],
        "required"
    );
    assert!(cluster.site(443, "b.test")["tls"].is_null());
    Probe::check(&cluster, "http://a.test/ -> 308 https://a.test/");
    let outcome = Probe::for_cluster(&cluster).ask_with("https://a.test/", |request| {
        request.server_name = Some("b.test".to_owned());
    });
    assert_eq!(outcome, "421");
}

#[test]
fn gateway_that_verifies_clients_leaves_ingresses_their_tls() {
    for hostname in ["partner.test", ""] {
        let mut cluster = TestCluster::new("");
        let ca = json!({"data": {"ca.crt": ca_certificate()}});
        cluster.apply(&format!(
            "{}ConfigMap a/ca: {ca}\n{}Gateway a/web: {{spec: {{gatewayClassName: weir, \
             tls: {{frontend: {{default: {{validation: \
             {{caCertificateRefs: [{{name: ca}}]}}}}}}}}, \
             listeners: [{{name: s, protocol: HTTPS, port: 443, hostname: '{hostname}', \
             tls: {{certificateRefs: [{{name: cert}}]}}}}]}}}}",
            secret("a/cert", "partner.test"),
            route("r", "partner.test", &rule("PathPrefix", "/", "two")),
        ));
        let for_port = |cluster: &TestCluster| {
            let listeners = cluster.all(&Family::Listeners);
            listeners
                .iter()
                .any(|own| own["tls"]["client_auth"].is_object())
        };
        assert!(for_port(&cluster));
        root().tls("a.test", "").apply(&mut cluster);
        assert!(!for_port(&cluster));
        assert!(cluster.site(443, "partner.test")["tls"]["client_auth"].is_object());
        assert!(cluster.site(443, "a.test")["tls"].is_null());
        Probe::check(
            &cluster,
            "http://a.test/ -> 308 https://a.test/\nhttps://a.test/ -> one /",
        );
    }
}

#[test]
fn host_that_needs_tls_is_redirected_even_if_a_gateway_has_the_port() {
    let mut cluster = cluster_with(&[root().with("force-ssl-redirect", "true")]);
    cluster.apply(
        "Gateway a/tcp: {spec: {gatewayClassName: weir, \
         listeners: [{name: t, protocol: TCP, port: 443}]}}",
    );
    Probe::check(&cluster, "http://a.test/ -> 308 https://a.test/");
}

#[test]
fn client_that_has_reached_a_trusted_proxy_by_https_is_not_redirected() {
    let mut cluster = TestCluster::new("trusted_proxies = [\"10.0.0.0/8\"]");
    root().tls("a.test", "").apply(&mut cluster);
    Probe::check(&cluster, "http://a.test/ -> 308 https://a.test/");
    let outcome =
        Probe::for_cluster(&cluster).ask_with("http://a.test/", |request| request.is_secure = true);
    assert_eq!(outcome, "one /");
}

#[test]
fn host_gets_a_certificate_with_its_name_from_its_own_ingresses_or_the_default() {
    let mut cluster = TestCluster::new("default_certificate = \"wild\"");
    let secrets = [
        ("weir/wild", "*.test"),
        ("a/good", "a.test"),
        ("b/bad", "a.test"),
    ];
    cluster.apply(&secrets.map(|(name, host)| secret(name, host)).concat());
    let foreign = TestIngress::new("b/old", "b.test").path("Prefix", "/", "one");
    foreign.tls("a.test", "bad").apply(&mut cluster);
    root().apply(&mut cluster);
    for host in ["a.test", "b.test", "*"] {
        assert_eq!(served_certificate(&cluster, host), "weir.wild");
    }
    Probe::check(
        &cluster,
        "http://a.test/ -> one /\nhttps://a.test/ -> one /",
    );
    root().tls("a.test", "good").apply(&mut cluster);
    assert_eq!(served_certificate(&cluster, "a.test"), "a.good");
}

#[test]
fn wildcard_with_tls_does_not_get_the_requests_of_a_protected_host() {
    let any = TestIngress::new("a/any", "*.test").path("Prefix", "/", "one");
    let protected = root().with("allowlist-source-range", OFFICE);
    let cluster = cluster_with(&[any.tls("*.test", ""), protected]);
    Probe::check(&cluster, "https://a.test/ -> 403\nhttps://b.test/ -> one /");
}

#[test]
fn error_in_a_server_snippet_is_not_blamed_on_another_ingress() {
    let snippet = root().with("server-snippet", "more_set_headers 'Bad Name: x';");
    let admin = admin("Prefix", "/admin").with("allowlist-source-range", OFFICE);
    let mut cluster = cluster_with(&[snippet, admin]);
    Probe::check(&cluster, "http://a.test/ -> 500");
    root().apply(&mut cluster);
    Probe::check(&cluster, "http://a.test/admin -> 403");
}

#[test]
fn passthrough_keeps_its_allow_list_and_evades_no_other_protection() {
    let relayed = root().with("ssl-passthrough", "true");
    let mut cluster = cluster_with(&[relayed.with("allowlist-source-range", OFFICE)]);
    let site = cluster.site(443, "a.test");
    assert_eq!([&site["tls"], &site["allow"][0]], ["passthrough", OFFICE]);
    assert_eq!(service_name(&site["group"]), "one");
    Probe::check(&cluster, "http://a.test/ -> 308 https://a.test/");
    let admin = admin("Prefix", "/admin").with("auth-url", "http://login.a.svc/");
    admin.apply(&mut cluster);
    Probe::check(&cluster, "https://a.test/ -> 500");
}

#[test]
fn canary_shares_the_protection_of_its_path() {
    let stable = root().with("allowlist-source-range", "198.51.100.0/24");
    let canary = TestIngress::new("a/canary", "a.test").path("Prefix", "/", "two");
    let canary = canary.with("canary", "true").with("canary-weight", "30");
    let canary = canary
        .with("canary-by-header", "X-New")
        .with("canary-by-cookie", "new");
    let probe = Probe::for_cluster(&cluster_with(&[canary, stable]));
    let share = |fields: &[(&str, &str)], client: [u8; 4]| {
        let outcomes = (0..100_u64).map(|chance| {
            probe.ask_with("http://a.test/", |request| {
                let owned = fields
                    .iter()
                    .map(|(name, value)| ((*name).into(), (*value).into()));
                request.fields = owned.collect();
                request.client = Some(client.into());
                request.chance = chance.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            })
        });
        outcomes.filter(|outcome| outcome == "two /").count()
    };
    let known = [198, 51, 100, 1];
    assert!((15..45).contains(&share(&[], known)));
    assert_eq!(
        share(&[("x-new", "x"), ("cookie", "new=always")], known),
        100
    );
    assert_eq!(
        share(&[("x-new", "never"), ("cookie", "new=always")], known),
        0
    );
    assert_eq!(share(&[("x-new", "always")], [10, 0, 0, 1]), 0);
}

#[test]
fn paths_share_a_long_list_and_its_copies_are_limited() {
    let networks = (0..1000).map(|number| format!("1.{}.{}.1,", number >> 8, number & 255));
    let networks = networks.collect::<String>() + "198.51.100.1";
    let big = |path: fn(usize) -> String| {
        let ingress = TestIngress::new("a/big", "a.test").with("denylist-source-range", &networks);
        (1..200).fold(ingress, |ingress, n| {
            ingress.path("Prefix", &path(n), "two")
        })
    };
    let cluster = cluster_with(&[root(), big(|number| format!("/{number}"))]);
    assert_eq!(
        cluster.site(80, "a.test")["route"]
            .as_array()
            .unwrap()
            .len(),
        4
    );
    Probe::check(
        &cluster,
        "http://a.test/17/x -> 403\nhttp://a.test/200 -> one /200",
    );
    let cluster = cluster_with(&[root(), big(|length| format!("/{}", "x".repeat(length)))]);
    assert!(cluster.site(80, "a.test").to_string().len() < 1_200_000);
    Probe::check(&cluster, "http://a.test/x -> 500");
}

#[test]
fn route_gets_external_auth_and_the_lists_of_its_policy() {
    const TARGET: &str =
        "targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: r}]";
    let mut cluster = TestCluster::with_gateway();
    let filter = "{type: ExternalAuth, externalAuth: {protocol: HTTP, http: {path: /check}, \
                  backendRef: {name: two, port: 80}}}";
    let keys = format!("filters: [{filter}], {}", rule("PathPrefix", "/", "one"));
    cluster.apply(&route("r", "a.test", &keys));
    let service = &cluster.site(80, "a.test")["route"][0]["forward_auth"];
    assert_eq!(
        [&service["url"], &service["protocol"]],
        ["http://two.a.svc:80/check", "ext_authz"]
    );
    cluster.apply(&format!(
        "TrafficPolicy a/older: {{spec: {{{TARGET}, priority: High}}}}"
    ));
    assert_eq!(cluster.site(80, "a.test")["route"][0]["priority"], "high");
    for (network, outcome) in [
        (OFFICE, "403"),
        ("office", "500"),
        ("0.0.0.0/0", "login, one /"),
    ] {
        let access = format!("access: {{allow: [{network}]}}");
        cluster.apply(&format!(
            "TrafficPolicy a/p: {{spec: {{{TARGET}, {access}}}}}"
        ));
        Probe::check(&cluster, &format!("http://a.test/ -> {outcome}"));
    }
    cluster.apply("Service a/two: null");
    Probe::check(&cluster, "http://a.test/ -> 500");
}

#[test]
fn edit_adds_protection_if_its_protection_or_what_that_covers_changes() {
    let read = |ingress: TestIngress| {
        let text = ingress.with("proxy-body-size", "1m").text();
        ApiResource::read(&id("Ingress a/i"), text.split_once(": ").unwrap().1).unwrap()
    };
    let protected = || root().with("allowlist-source-range", OFFICE);
    for (before, after, adds) in [
        (root(), protected(), true),
        (
            root().tls("a.test", "cert").with("ssl-redirect", "false"),
            root().tls("a.test", "cert"),
            true,
        ),
        (root(), root().tls("a.test", "cert"), true),
        (protected(), protected().path("Exact", "/b", "one"), true),
        (
            protected(),
            protected().with("proxy-read-timeout", "5"),
            false,
        ),
        (protected(), root(), false),
        (root(), root().path("Exact", "/b", "one"), false),
    ] {
        assert_eq!(ingress_adds_protection(&read(before), &read(after)), adds);
    }
    for (kind, adds) in [
        ("ExternalAuth", true),
        ("ExtensionRef", true),
        ("CORS", false),
    ] {
        let text = json!({"metadata": {}, "spec": {"rules": [{"filters": [{"type": kind}]}]}});
        let route = ApiResource::read(&id("HTTPRoute a/r"), &text.to_string()).unwrap();
        assert_eq!(route_adds_protection(&route), adds);
    }
}

#[test]
fn snippets_that_reject_nobody_keep_the_protection_of_their_ingress() {
    let snippet = r"expires 1h; proxy_ssl_verify off;
        if ($request_uri ~* \.css) { add_header Cache-Control public; }
        if ($request_uri ~ ^/old) { return 301 https://b.test/; }
        if ($host = www.a.test) { return 301 https://a.test$request_uri; }";
    let ingress = root()
        .with("configuration-snippet", snippet)
        .with("auth-url", "https://login.test/check");
    let cluster = cluster_with(&[ingress]);
    let lines = "http://a.test/a.css -> login, one /a.css
        http://a.test/a -> login, one /a
        http://a.test/old -> 301 https://b.test/";
    Probe::check(&cluster, lines);
    let site = cluster.site(80, "a.test").to_string();
    assert_eq!(site.matches("Cache-Control: public").count(), 1);
    assert_eq!(site.matches("Cache-Control: max-age=3600").count(), 2);
}

#[test]
fn redirect_for_one_host_applies_to_each_spelling_of_it() {
    let snippet = "if ($host = a.test) { return 301 https://b.test/; }";
    let cluster = cluster_with(&[root().with("configuration-snippet", snippet)]);
    let lines = "http://a.test/ -> 301 https://b.test/
        http://A.test.:80/ -> 301 https://b.test/";
    Probe::check(&cluster, lines);
}

#[test]
fn braces_in_an_expression_stand_for_themselves() {
    let users = admin("ImplementationSpecific", "/users/{id}/x").with("use-regex", "true");
    let lines = "http://a.test/users/1 -> one /users/1
        http://a.test/users/%7Bid%7D/x -> two /users/%7Bid%7D/x";
    Probe::check(&cluster_with(&[root(), users]), lines);
}

#[test]
fn invalid_attribute_of_a_cookie_is_only_reported() {
    for attribute in ["samesite", "path", "domain"] {
        let name = format!("session-cookie-{attribute}");
        let cluster = cluster_with(&[root().with("affinity", "cookie").with(&name, "no; sense")]);
        Probe::check(&cluster, "http://a.test/ -> one /");
        assert!(cluster.warnings.concat().contains(&name));
    }
}

#[test]
fn new_replica_serves_the_version_before_a_rejected_edit() {
    let broken = || root().with("upstream-vhost", "not a host");
    let mut old = cluster_with(&[root()]);
    broken().apply(&mut old);
    let record = old.translator.previous_versions(4096);
    assert_eq!(old.translator.previous_versions(record.len() - 1), "");
    let of_deleted = record.replace("0123456789abcdef", "another-uid");
    for (current, record, outcome) in [
        (broken(), &record, "one /"),
        (broken(), &of_deleted, "500"),
        (
            broken().with("allowlist-source-range", OFFICE),
            &record,
            "500",
        ),
    ] {
        let mut new = cluster_with(&[current]);
        new.translator.follow_previous_versions(record);
        new.translate();
        assert_eq!(Probe::for_cluster(&new).ask("http://a.test/"), outcome);
    }
    root().apply(&mut old);
    assert_eq!(old.translator.previous_versions(4096), "");
}
