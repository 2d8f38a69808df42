//! Ingresses, with the annotations of ingress-nginx.

use super::probe::{Probe, TestIngress};
use super::*;

/// Returns an Ingress for a path of `a.test`. `annotations` are YAML, without their prefix.
fn ingress(name: &str, path: &str, annotations: &[&str], more: &str) -> String {
    let annotations = (annotations.iter()).map(|it| format!("nginx.ingress.kubernetes.io/{it},"));
    format!(
        "Ingress a/{name}: {{metadata: {{annotations: {{{}}}}}, spec: {{ingressClassName: weir, \
         rules: [{{host: a.test, http: {{paths: [{{path: '{path}', pathType: Prefix, \
         backend: {{service: {{name: one, port: {{number: 80}}}}}}}}]}}}}], {more}}}}}\n",
        annotations.collect::<String>()
    )
}

#[test]
fn certificate_holds_for_all_ingresses_of_its_host_and_plain_requests_are_redirected() {
    let mut cluster = TestCluster::new("addresses = [\"192.0.2.1\"]");
    let manifests = [
        ingress(
            "first",
            "/",
            &[],
            "tls: [{hosts: [a.test], secretName: cert}]",
        ),
        ingress("second", "/b", &["ssl-redirect: 'false'"], ""),
    ];
    cluster.apply(&manifests.concat());
    assert_eq!(cluster.routes("a.test"), ["/b/ one", "/ "]);
    assert!(cluster.warnings[0].ends_with("Secret a/cert does not exist"));
    cluster.apply(&secret("a/cert", "a.test"));
    assert_eq!(cluster.routes("a.test"), ["/b/ one", "/ "]);
    assert_eq!(
        cluster.site(80, "a.test")["route"][1]["redirect"]["status"],
        308
    );
    assert_eq!(
        cluster.site(443, "a.test")["route"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    let status = &cluster.statuses[&id("Ingress a/first")];
    assert_eq!(
        status["loadBalancer"]["ingress"],
        json!([{"ip": "192.0.2.1"}])
    );
}

#[test]
fn certificate_of_an_ingress_without_hosts_redirects_no_other_host() {
    let mut cluster = TestCluster::new("");
    let any = ingress("any", "/", &[], "tls: [{secretName: cert}]").replace("host: a.test, ", "");
    cluster.apply(&(any + &secret("a/cert", "b.test") + &ingress("plain", "/", &[], "")));
    assert_eq!(cluster.routes("a.test"), ["/ one"]);
    assert!(!cluster.site(443, "").is_null());
}

#[test]
fn annotations_become_keys_that_the_node_accepts() {
    let mut cluster = TestCluster::with_gateway();
    let annotations = [
        "rewrite-target: /$2",
        "proxy-body-size: 8m",
        "proxy-read-timeout: '120'",
        "whitelist-source-range: '10.0.0.0/8, 192.0.2.1'",
        "enable-cors: 'true'",
        "limit-rps: '10'",
        "backend-protocol: GRPCS",
        "affinity: cookie",
        "session-cookie-path: /app",
        "session-cookie-domain: .a.test",
        "session-cookie-max-age: '999999999'",
        "session-cookie-samesite: None",
        "proxy-buffer-size: 8k",
        "limit-rate: '100'",
    ];
    cluster.apply(&ingress("i", "/app(/|$)(.*)", &annotations, ""));
    let route = &cluster.site(80, "a.test")["route"][0];
    assert_eq!(
        route["request"]["replace_path"]["regex"],
        route["path_regex"]
    );
    assert_eq!(route["limits"]["body_bytes"], 8 << 20);
    assert_eq!(route["allow"], json!(["10.0.0.0/8", "192.0.2.1"]));
    assert_eq!(route["rate_limit"][0]["burst"], 50);
    assert_eq!(cluster.destination(route)["protocol"], "h2");
    let sticky = &cluster.destination(route)["sticky"];
    assert_eq!([&sticky["path"], &sticky["domain"]], ["/app", ".a.test"]);
    assert_eq!(sticky["ttl"], "34560000s");
    assert_eq!(sticky["secure"], true);
    let warning = "Ingress a/i: weir ignores its annotations limit-rate";
    assert_eq!(cluster.warnings, [warning]);
}

#[test]
fn empty_attributes_of_the_cookie_are_left_out() {
    let mut cluster = TestCluster::with_gateway();
    let annotations = [
        "affinity: cookie",
        "session-cookie-path: ''",
        "session-cookie-domain: ''",
        "session-cookie-samesite: ''",
    ];
    cluster.apply(&ingress("i", "/", &annotations, ""));
    let route = &cluster.site(80, "a.test")["route"][0];
    let group = cluster.destination(route);
    let sticky = group["sticky"].as_object().unwrap();
    assert_eq!(sticky.len(), 2, "{sticky:?}");
}

#[test]
fn ingress_whose_protection_weir_lacks_reaches_no_backend() {
    let mut cluster = TestCluster::new("");
    let manifests = [
        ingress("open", "/", &[], ""),
        ingress("admin", "/admin", &["auth-type: basic"], ""),
        ingress("canary", "/new", &["canary: 'true'"], ""),
        ingress("foreign", "/foreign", &[], "").replace("weir", "nginx"),
    ];
    cluster.apply(&manifests.concat());
    assert_eq!(
        cluster.routes("a.test"),
        ["/admin/ k8s.unresolved", "/ one"]
    );
}

#[test]
fn ingress_with_an_error_is_not_served_by_a_wider_one() {
    let mut cluster = TestCluster::new("");
    let admin = ingress("admin", "/admin", &["allowlist-source-range: office"], "");
    cluster.apply(&(ingress("open", "/", &[], "") + &admin));
    assert_eq!(
        cluster.routes("a.test"),
        ["/admin/ k8s.unresolved", "/ one"]
    );
    cluster.apply(&ingress("admin", "/(", &["use-regex: 'true'"], ""));
    assert_eq!(cluster.routes("a.test"), ["/ k8s.unresolved"]);
}

#[test]
fn secret_with_a_key_inside_of_a_certificate_blocks_no_change() {
    const BLOCK: &str = "-----BEGIN CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\nAAAA\n\
                         -----END PRIVATE KEY-----\n-----END CERTIFICATE-----\n";
    let mut cluster = TestCluster::new("");
    let (certificate, key) = weir_tls::self_signed(&["a.test"]).unwrap();
    let chain = format!("{certificate}\n{BLOCK}");
    let data = json!({"tls.crt": STANDARD.encode(chain), "tls.key": STANDARD.encode(key)});
    cluster.apply(&format!("Secret a/cert: {{data: {data}}}"));
    cluster.apply(&ingress("i", "/", &[], "tls: [{secretName: cert}]"));
    assert!(!cluster.site(443, "a.test").is_null());
}

#[test]
fn ingress_gets_the_host_of_a_listener_only_if_that_admits_its_namespace() {
    let mut cluster = TestCluster::new("");
    let gateway = "Gateway b/own: {spec: {gatewayClassName: weir, listeners: [{name: own, \
                   protocol: HTTP, port: 80, hostname: '*.test', \
                   allowedRoutes: {namespaces: {from: Same}}}]}}\n";
    cluster.apply(&(gateway.to_owned() + &ingress("i", "/login", &[], "")));
    cluster.apply("Service a/unused: {spec: {}}");
    assert!(cluster.routes("a.test").is_empty());
    let warning =
        "Ingress a/i: the host a.test overlaps with *.test of the namespace b (see shared_hosts)";
    assert_eq!(cluster.warnings, [warning]);
    for (own, open) in [("Same", "All"), ("hostname: '*.test', ", "")] {
        cluster.apply(&gateway.replace(own, open));
        assert_eq!(cluster.routes("a.test"), ["/login/ one"]);
    }
}

#[test]
fn values_that_nginx_accepts_are_served() {
    for (name, value, outcome) in [
        ("app-root", "/app", "302 http://a.test/app"),
        ("auth-tls-verify-client", "off", "one /?q"),
        (
            "configuration-snippet",
            "add_header X-A \"{b}\"; proxy_hide_header Server;",
            "one /?q",
        ),
        (
            "configuration-snippet",
            "return 301 https://$host$request_uri;",
            "301 https://a.test/?q",
        ),
        (
            "configuration-snippet",
            "rewrite ^/(.*)$ /b/$1 break;",
            "one /b/?q",
        ),
        (
            "configuration-snippet",
            "rewrite ^/$ /b$uri break;",
            "one /b/?q",
        ),
        (
            "configuration-snippet",
            "rewrite ^/x /b$uri break;",
            "one /?q",
        ),
        ("custom-http-errors", "404, 503", "one /?q"),
        ("load-balance", "ewma", "one /?q"),
        (
            "permanent-redirect",
            "https://b.test/x",
            "301 https://b.test/x",
        ),
        ("proxy-body-size", "0m", "one /?q"),
        ("proxy-buffer-size", "128k", "one /?q"),
        ("proxy-cookie-path", "/ /app", "one /?q"),
        ("proxy-read-timeout", "604800", "one /?q"),
        ("proxy-ssl-verify", "off", "one /?q"),
        ("rewrite-target", "/b/$1", "one /b/?q"),
        (
            "rewrite-target",
            "https://b.test/$1",
            "302 https://b.test/?q",
        ),
        ("upstream-hash-by", "$host$cookie_id", "one /?q"),
        ("upstream-vhost", "$host", "one /?q"),
        (
            "upstream-vhost",
            "$service_name.$namespace.svc:$service_port",
            "one /?q",
        ),
    ] {
        let mut cluster = TestCluster::new("");
        let ingress = TestIngress::new("a/i", "a.test").path("Prefix", "/", "one");
        ingress.with(name, value).apply(&mut cluster);
        Probe::check(&cluster, &format!("http://a.test/?q -> {outcome}"));
    }
}

#[test]
fn aliases_get_the_paths_of_their_host_and_other_hosts_get_none() {
    let mut cluster = TestCluster::new("");
    let ingress = TestIngress::new("a/i", "a.test").path("Prefix", "/a", "one");
    let ingress = ingress.with("server-alias", "b.test, c.test");
    ingress
        .with("from-to-www-redirect", "true")
        .apply(&mut cluster);
    for (name, host) in [("a/own", "c.test"), ("a/any", "")] {
        let other = TestIngress::new(name, host).path("Prefix", "/", "two");
        other.apply(&mut cluster);
    }
    let lines = "http://b.test/a -> one /a
        http://c.test/a -> two /a
        http://www.a.test/x -> 308 http://a.test/x
        http://a.test/x -> 404";
    Probe::check(&cluster, lines);
}

#[test]
fn paths_of_routes_and_ingresses_rank_by_their_length() {
    let mut cluster = TestCluster::with_gateway();
    let ingress = TestIngress::new("a/i", "a.test").path("Prefix", "/(.*)", "one");
    let ingress = ingress.path("Prefix", "/admin/a", "one");
    ingress.with("use-regex", "true").apply(&mut cluster);
    cluster.apply(&route("r", "a.test", &rule("PathPrefix", "/admin", "two")));
    let lines = "http://a.test/admin/b -> two /admin/b
        http://a.test/admin/a -> one /admin/a
        http://a.test/b -> one /b";
    Probe::check(&cluster, lines);
}
