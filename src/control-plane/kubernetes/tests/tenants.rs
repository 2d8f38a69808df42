//! What one namespace can and cannot do to another.

use std::time::Duration;

use super::*;

/// Creates a cluster in which the namespaces `a` and `b` both have a Service `one`.
fn cluster(settings: &str) -> TestCluster {
    let mut cluster = TestCluster::new(settings);
    cluster.apply("Service b/one: {spec: {ports: [{port: 80}]}}");
    cluster
}

/// Returns an Ingress such as `a/name`. `annotations` are YAML, without their prefix.
fn ingress(name: &str, host: &str, paths: &[&str], annotations: &[&str]) -> String {
    let backend = json!({"service": {"name": "one", "port": {"number": 80}}});
    let paths = paths
        .iter()
        .map(|path| json!({"path": path, "pathType": "Prefix", "backend": backend}));
    let rules = json!([{"host": host, "http": {"paths": paths.collect::<Value>()}}]);
    let annotations = annotations
        .iter()
        .map(|line| format!("nginx.ingress.kubernetes.io/{line}"));
    let annotations = annotations.collect::<Vec<_>>().join(", ");
    format!(
        "Ingress {name}: {{metadata: {{annotations: {{{annotations}}}}}, \
         spec: {{ingressClassName: weir, rules: {rules}}}}}\n"
    )
}

fn gateway(name: &str, listener: &str) -> String {
    format!(
        "Gateway {name}: {{spec: {{gatewayClassName: weir, \
         listeners: [{{name: l, {listener}}}]}}}}\n"
    )
}

/// Returns the namespaces whose Services get requests for a host on port 80.
fn served_by(cluster: &TestCluster, host: &str) -> String {
    let site = cluster.site(80, host);
    let routes = site["route"].as_array().into_iter().flatten();
    let groups = routes.filter_map(|route| route["group"].as_str()?.split('.').nth(1));
    groups.collect::<Vec<_>>().join(" ")
}

fn problem_reasons(cluster: &TestCluster, resource: &str) -> Vec<String> {
    let problems = cluster.problems.get(&id(resource)).into_iter().flatten();
    problems
        .map(|problem| format!("{:?}", problem.reason))
        .collect()
}

fn slice(namespace: &str, pods: usize) -> String {
    let endpoints = (0..pods)
        .map(|pod| json!({"addresses": [format!("10.0.{}.{}", pod / 250, 1 + pod % 250)]}));
    format!(
        "EndpointSlice {namespace}/one: {{\
         metadata: {{labels: {{kubernetes.io/service-name: one}}}}, \
         ports: [{{port: 80}}], endpoints: {}}}\n",
        endpoints.collect::<Value>()
    )
}

#[test]
fn host_stays_with_its_namespace_even_if_an_older_resource_is_edited_to_claim_it() {
    let old = ingress("b/old", "b.test", &["/"], &[]);
    let own = ingress("a/own", "a.test", &["/"], &[]);
    let edited = ingress("b/old", "a.test", &["/"], &[]);
    let mut first = cluster("");
    for manifest in [&old, &own, &edited] {
        first.apply(manifest);
    }
    assert_eq!(served_by(&first, "a.test"), "a");
    assert_eq!(problem_reasons(&first, "Ingress b/old"), ["HostConflict"]);

    let mut second = cluster("");
    second.apply(&(edited.clone() + &own));
    assert_eq!(served_by(&second, "a.test"), "b");
    let record = first.translator.take_host_record(false).unwrap();
    second.translator.follow_host_record(record);
    second.translate();
    assert_eq!(served_by(&second, "a.test"), "a");

    // The owner may create its resource again, even if a replica starts meanwhile.
    first.apply("Ingress a/own: null");
    let mut third = cluster("");
    let record = first.translator.take_host_record(false).unwrap();
    let config = weir_config::load("[kubernetes]", "weir.toml").unwrap();
    third.translator = Translator::new(config.kubernetes.unwrap());
    third.translator.follow_host_record(record);
    third.apply(&(BASE.to_owned() + &edited));
    for replica in [&mut first, &mut third] {
        assert_eq!(problem_reasons(replica, "Ingress b/old")[0], "HostConflict");
        replica.apply(&own);
        assert_eq!(served_by(replica, "a.test"), "a");
    }

    first.apply("Ingress a/own: null");
    first.translator.set_time(Duration::from_secs(60));
    first.translate();
    assert_eq!(served_by(&first, "a.test"), "b");
}

#[test]
fn host_goes_to_a_namespace_that_shares_it_and_not_to_one_that_waits() {
    let mut cluster = cluster("");
    let allowed = "allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {x: y}}}}";
    let labelled = |name| format!("Namespace /{name}: {{metadata: {{labels: {{x: y}}}}}}\n");
    cluster.apply(&(labelled("a") + &labelled("b")));
    cluster.apply(&gateway(
        "a/web",
        &format!("protocol: HTTP, port: 80, {allowed}"),
    ));
    cluster.apply(&route("r", "a.test", &rule("PathPrefix", "/", "one")));
    cluster.apply(&ingress("c/waits", "a.test", &["/"], &[]));
    cluster.apply(&ingress("b/shares", "a.test", &["/b"], &[]));
    cluster.apply("HTTPRoute a/r: null");
    assert_eq!(served_by(&cluster, "a.test"), "b");
}

#[test]
fn ingress_cannot_join_a_host_that_is_shared_on_only_some_listeners() {
    let mut cluster = cluster("");
    cluster.apply(
        "Gateway a/web: {spec: {gatewayClassName: weir, listeners: [
          {name: own, protocol: HTTP, port: 80},
          {name: all, protocol: HTTP, port: 81, allowedRoutes: {namespaces: {from: All}}}]}}",
    );
    cluster.apply(&route("r", "a.test", &rule("PathPrefix", "/", "one")));
    cluster.apply(&ingress("b/new", "a.test", &["/login"], &[]));
    assert_eq!(served_by(&cluster, "a.test"), "a");
}

#[test]
fn certificates_of_a_tenant_are_offered_for_no_host_of_others() {
    let offered = |cluster: &TestCluster| {
        let listeners = cluster.all(&Family::Listeners);
        let lists = listeners.iter().map(|own| &own["tls"]["certificates"]);
        let items = lists.filter_map(Value::as_array).flatten();
        Vec::from_iter(
            items.map(|item| format!("{} {}", service_name(&item["name"]), item["hosts"])),
        )
    };
    let mut cluster = cluster("");
    let secrets = [
        ("a/own", "x.a.test"),
        ("b/wide", "*.a.test"),
        ("b/one", "one.b.test"),
    ];
    cluster.apply(&secrets.map(|(name, host)| secret(name, host)).concat());
    let https = "protocol: HTTPS, port: 443, allowedRoutes: {namespaces: {from: All}}";
    let own = format!("{https}, tls: {{certificateRefs: [{{name: own}}]}}");
    cluster.apply(&gateway("a/web", &own));
    cluster.apply(&route("r", "x.a.test", &rule("PathPrefix", "/", "one")));
    let wildcard = ingress("b/i", "*.a.test", &["/"], &[]);
    cluster.apply(&wildcard.replace("rules:", "tls: [{secretName: wide}], rules:"));
    let expected = [r#"own ["*","x.a.test"]"#, r#"wide ["*.a.test"]"#];
    assert_eq!(offered(&cluster), expected);

    let both = "hostname: '*.b.test', tls: {certificateRefs: [{name: one}, {name: wide}]}";
    cluster.apply(&(gateway("b/web", &format!("{https}, {both}")) + "Ingress b/i: null"));
    let expected = [r#"own ["*"]"#, r#"one ["*.b.test","one.b.test"]"#];
    assert_eq!(offered(&cluster), expected);
}

#[test]
fn password_that_takes_too_long_to_hash_closes_its_ingress() {
    let mut cluster = cluster("");
    let annotations = ["auth-type: basic", "auth-secret: users"];
    cluster.apply(&ingress("a/i", "a.test", &["/"], &annotations));
    for (start, expected) in [
        ("$2y$14$", "a"),
        ("$2y$31$", "unresolved"),
        ("$6$rounds=656000$", "a"),
        ("$6$rounds=999999999$", "unresolved"),
    ] {
        let users = STANDARD.encode(format!("bob:{start}{}", "x".repeat(53)));
        cluster.apply(&format!("Secret a/users: {{data: {{auth: {users}}}}}"));
        assert_eq!(served_by(&cluster, "a.test"), expected, "{start}");
    }
}

#[test]
fn ingress_pays_for_the_secrets_that_it_reads() {
    // Room for 335 KB.
    let mut cluster = cluster("namespace_share = 1");
    let users = STANDARD.encode("bob:$5$x");
    let rest = "A".repeat(200_000);
    cluster.apply(&format!(
        "Secret a/users: {{data: {{auth: {users}, rest: {rest}}}}}"
    ));
    let annotations = ["auth-type: basic", "auth-secret: users"];
    for (host, expected) in [("1.test", "a"), ("2.test", "unresolved")] {
        cluster.apply(&ingress(&format!("a/{host}"), host, &["/"], &annotations));
        assert_eq!(served_by(&cluster, host), expected);
    }
}

#[test]
fn rejected_edit_that_protects_a_further_host_closes_it() {
    let annotations = ["server-snippet: 'deny all;'"];
    let before = ingress("a/i", "a.test", &["/"], &annotations);
    let after = before.replace("rules: [", "rules: [{host: b.test}, ");
    let parse = |text: &str| {
        let (_, resource) = text.split_once(": ").unwrap();
        let resource: Value = yaml_serde::from_str(resource).unwrap();
        crate::specs::ApiResource::read(&id("Ingress a/i"), &resource.to_string()).unwrap()
    };
    let before = parse(&before);
    let after = parse(&after);
    assert!(crate::translate::ingress_adds_protection(&before, &after));
}

#[test]
fn wildcards_and_aliases_cannot_take_the_hosts_of_others_unless_those_are_shared() {
    for (own, host, annotations) in [
        ("x.a.test", "*.a.test", &[][..]),
        ("*.a.test", "x.a.test", &[]),
        ("*.a.test", "b.test", &["server-alias: x.a.test"]),
    ] {
        for (settings, expected) in [
            ("", &["HostConflict"][..]),
            ("shared_hosts = \"*.a.test\"", &[]),
        ] {
            let mut cluster = cluster(settings);
            cluster.apply(&ingress("a/own", own, &["/"], &[]));
            cluster.apply(&ingress("b/new", host, &["/"], annotations));
            assert_eq!(
                problem_reasons(&cluster, "Ingress b/new"),
                expected,
                "{host}"
            );
            let sites = cluster.all(&Family::Sites).len();
            assert_eq!(sites, 2 + annotations.len() - expected.len(), "{host}");
        }
    }
}

#[test]
fn listener_shares_the_hosts_of_its_routes_with_the_namespaces_that_it_admits() {
    for (from, expected) in [("Same", "a"), ("All", "b a")] {
        let mut cluster = cluster("");
        let allowed = format!("allowedRoutes: {{namespaces: {{from: {from}}}}}");
        cluster.apply(&gateway(
            "a/web",
            &format!("protocol: HTTP, port: 80, {allowed}"),
        ));
        cluster.apply(&route("r", "a.test", &rule("PathPrefix", "/", "one")));
        cluster.apply(&ingress("b/new", "a.test", &["/login"], &[]));
        assert_eq!(served_by(&cluster, "a.test"), expected);
    }
}

#[test]
fn route_gets_no_requests_for_the_host_of_an_ingress_of_another_namespace() {
    let mut cluster = cluster("");
    cluster.apply(&(GATEWAY.to_owned() + &ingress("b/own", "b.test", &["/api"], &[])));
    let all = rule("PathPrefix", "/", "one");
    cluster.apply(&(route("named", "b.test", &all) + &route("any", "", &all)));
    assert_eq!(served_by(&cluster, "b.test"), "b");
    let reasons = cluster.reasons("HTTPRoute a/named", "/parents/0");
    assert_eq!(reasons, ["NotAllowedByListeners", "ResolvedRefs"]);
}

#[test]
fn gateway_takes_neither_hosts_nor_ports_unless_its_namespace_is_privileged() {
    for (settings, listener, reason, expected) in [
        (
            "",
            "protocol: HTTP, hostname: '*.test'",
            "HostnameConflict",
            "a",
        ),
        ("", "protocol: TCP", "ProtocolConflict", "a"),
        (
            "gateway_namespaces = \"c\"",
            "protocol: TCP",
            "Accepted",
            "a",
        ),
        (
            "gateway_namespaces = \"b\"",
            "protocol: HTTP, hostname: a.test",
            "Accepted",
            "",
        ),
    ] {
        let mut cluster = cluster(settings);
        cluster.apply(&gateway("b/old", "protocol: TCP, port: 81"));
        cluster.apply(&ingress("a/own", "a.test", &["/"], &[]));
        cluster.apply(&gateway("b/old", &format!("port: 80, {listener}")));
        assert_eq!(cluster.reasons("Gateway b/old", "/listeners/0")[0], reason);
        assert_eq!(
            served_by(&cluster, "a.test"),
            expected,
            "{settings} {listener}"
        );
    }
}

#[test]
fn rejected_edit_keeps_the_previous_version_unless_it_adds_protection() {
    let mut cluster = cluster("");
    let regex = "use-regex: 'true'";
    let too_large = ["/[a-z]{9000}"];
    cluster.apply(&ingress("a/i", "a.test", &["/"], &[]));
    for _ in 0..2 {
        cluster.apply(&ingress("a/i", "a.test", &too_large, &[regex]));
        assert_eq!(served_by(&cluster, "a.test"), "a");
        assert_eq!(problem_reasons(&cluster, "Ingress a/i"), ["Rejected"]);
    }
    cluster.apply(&ingress(
        "a/i",
        "a.test",
        &too_large,
        &[regex, "allowlist-source-range: 10.0.0.0/8"],
    ));
    assert_eq!(served_by(&cluster, "a.test"), "unresolved");

    cluster.apply(&(GATEWAY.to_owned() + &route("r", "r.test", &rule("PathPrefix", "/", "one"))));
    let invalid = rule("RegularExpression", "/admin/(", "two");
    cluster.apply(&route("r", "r.test", &invalid));
    assert_eq!(cluster.routes("r.test"), ["/ one"]);
    assert_eq!(
        cluster.reasons("HTTPRoute a/r", "/parents/0")[0],
        "UnsupportedValue"
    );
    cluster.apply(&route(
        "r",
        "r.test",
        &format!("{invalid}, filters: [{{type: ExtensionRef}}]"),
    ));
    assert_eq!(served_by(&cluster, "r.test"), "unresolved");
    assert_eq!(
        cluster.site(80, "r.test")["route"][0]["path_regex"],
        "^/admin/"
    );
}

#[test]
fn resource_beyond_the_budget_waits_for_room_and_other_namespaces_have_their_own() {
    // Room for 40 small expressions on both ports.
    let mut cluster = cluster("namespace_share = 1");
    let paths: Vec<String> = (0..25).map(|number| format!("/{number}/.+")).collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    for (name, host) in [
        ("b/first", "1.test"),
        ("b/second", "2.test"),
        ("a/own", "a.test"),
    ] {
        cluster.apply(&ingress(name, host, &paths, &["use-regex: 'true'"]));
    }
    assert_eq!(served_by(&cluster, "2.test"), "unresolved");
    assert_eq!(
        Vec::from_iter(cluster.problems.keys()),
        [&id("Ingress b/second")]
    );
    cluster.translator.set_paused(["b".into()].into());
    cluster.apply("Ingress b/first: null");
    assert_eq!(served_by(&cluster, "2.test"), "unresolved");
    cluster.translator.set_paused([].into());
    cluster.translate();
    assert!(cluster.problems.is_empty());

    // Alone, these paths are no expressions.
    cluster.apply(&ingress("a/plain", "c.test", &paths, &[]));
    cluster.apply(&ingress(
        "a/regex",
        "c.test",
        &["/x.+"],
        &["use-regex: 'true'"],
    ));
    assert_eq!(served_by(&cluster, "c.test"), "unresolved");
    cluster.apply("Ingress a/own: null");
    assert!(cluster.problems.is_empty());
}

#[test]
fn protected_resource_that_cannot_even_be_closed_takes_its_host_out_of_service() {
    let mut cluster = cluster("namespace_share = 1");
    cluster.apply(&ingress("a/open", "a.test", &["/"], &[]));
    cluster.apply(&ingress("a/wider", "*.test", &["/"], &[]));
    let hosts = (0..600).map(|number| format!("{{\"host\": \"{number}.test\"}}, "));
    let protected = ingress(
        "a/admin",
        "a.test",
        &["/admin"],
        &["allowlist-source-range: 10.0.0.0/8"],
    );
    cluster.apply(&protected.replace(
        "rules: [",
        &format!("rules: [{}", hosts.collect::<String>()),
    ));
    assert_eq!(served_by(&cluster, "a.test"), "");
    assert_eq!(served_by(&cluster, "*.test"), "");
    cluster.apply(&protected);
    assert_eq!(served_by(&cluster, "a.test"), "a a");
}

#[test]
fn namespace_with_too_many_pods_uses_only_some_of_its_own() {
    // Room for 1,310 backends.
    let mut cluster = cluster("namespace_share = 1");
    let counts = |cluster: &TestCluster| {
        let groups = cluster.all(&Family::Groups).into_iter();
        Vec::from_iter(groups.map(|group| group["backend"].as_array().unwrap().len()))
    };
    let other = ingress("b/other", "c.test", &["/"], &["proxy-connect-timeout: '1'"]);
    let own = ingress("a/own", "a.test", &["/"], &[]);
    let first = ingress("b/first", "b.test", &["/"], &[]);
    cluster.apply(&[slice("a", 2), slice("b", 800), own, first, other].concat());
    assert_eq!(counts(&cluster), [2, 655, 655]);
    cluster.apply(&(slice("a", 3) + "Ingress b/other: null"));
    assert_eq!(counts(&cluster), [3, 800]);
}

#[test]
fn only_secrets_that_a_served_resource_may_use_are_needed() {
    let mut cluster = cluster("");
    let with_secret = |name: &str, secret: &str| {
        ingress(
            name,
            "a.test",
            &["/"],
            &["auth-type: basic", &format!("auth-secret: '{secret}'")],
        )
    };
    let manifests = [
        with_secret("a/own", "users"),
        with_secret("a/foreign", "b/users"),
        with_secret("a/selector", "x,y"),
        with_secret("a/nginx", "other").replace("weir", "nginx"),
    ];
    cluster.apply(&manifests.concat());
    let needed = cluster.translator.take_references().unwrap();
    assert_eq!(Vec::from_iter(needed), [id("Secret a/users")]);
    cluster.apply("Ingress a/own: null");
    assert!(cluster.translator.take_references().unwrap().is_empty());
}

#[test]
fn host_cannot_be_snatched_while_its_owner_creates_a_resource_again() {
    let mut cluster = cluster("");
    let own = ingress("a/own", "a.test", &["/"], &[]);
    cluster.apply(&own);
    cluster.translator.set_time(Duration::from_secs(3600));
    cluster.apply("Ingress a/own: null");
    cluster.apply(&ingress("b/quick", "a.test", &["/"], &[]));
    cluster.apply(&own);
    assert_eq!(served_by(&cluster, "a.test"), "a");
}

#[test]
fn ingress_that_multiplies_the_size_of_a_request_is_closed() {
    let mut cluster = cluster("");
    let target = |count| format!("rewrite-target: '/{}'", "$1".repeat(count));
    let header = format!(
        "configuration-snippet: 'add_header X {};'",
        "$http_a".repeat(65)
    );
    for (annotation, expected) in [
        (target(65), "unresolved"),
        (header, "unresolved"),
        (target(64), "a"),
    ] {
        cluster.apply(&ingress("a/i", "a.test", &["/(.*)"], &[&annotation]));
        assert_eq!(served_by(&cluster, "a.test"), expected, "{annotation}");
    }
}

#[test]
fn ingress_pays_for_its_text_and_its_certificates() {
    // Room for 335 KB.
    let mut cluster = cluster("namespace_share = 1");
    let plain = ingress("a/i", "a.test", &["/"], &[]);
    let missing = (0..2000).map(|number| json!({"secretName": number.to_string()}));
    for tls in [missing.collect(), json!([{"hosts": ["a".repeat(400_000)]}])] {
        cluster.apply(&plain.replace("rules:", &format!("tls: {tls}, rules:")));
        let reasons = problem_reasons(&cluster, "Ingress a/i");
        assert!(reasons[0] == "Closed" && reasons.len() < 20, "{reasons:?}");
    }

    let plain = plain.replace("rules:", "tls: [{secretName: s}], rules:");
    for (count, is_usable) in [(1024, true), (1025, false)] {
        let mut names = vec!["z.test"; count];
        names[1] = "*.test";
        let (certificate, key) = weir_tls::self_signed(&names).unwrap();
        let certificate = STANDARD.encode(certificate);
        let key = STANDARD.encode(key);
        let data = json!({"tls.crt": certificate, "tls.key": key});
        cluster.apply(&format!("{plain}Secret a/s: {{data: {data}}}"));
        assert_eq!(
            problem_reasons(&cluster, "Ingress a/i").is_empty(),
            is_usable
        );
    }
}

#[test]
fn small_change_of_a_large_host_pauses_its_namespace() {
    let mut cluster = cluster("namespace_share = 1");
    let paths = Vec::from_iter((0..100).map(|number| format!("/{number}")));
    let paths = Vec::from_iter(paths.iter().map(String::as_str));
    cluster.apply(&ingress("b/large", "b.test", &paths, &[]));
    cluster.apply(&ingress("b/small", "b.test", &["/"], &[]));
    assert_eq!(cluster.costly, ["b".into()].into());
    cluster.apply(&ingress("b/small", "c.test", &["/"], &[]));
    assert!(cluster.costly.is_empty());
}

#[test]
fn long_hosts_and_paths_pay_for_their_lookups() {
    // Room for 335 KB.
    let mut cluster = cluster("namespace_share = 1");
    let paths = Vec::from_iter((0..30).map(|number| format!("/{number}{}", "a".repeat(1000))));
    let paths = Vec::from_iter(paths.iter().map(String::as_str));
    cluster.apply(&ingress("a/paths", "a.test", &paths, &[]));
    assert_eq!(problem_reasons(&cluster, "Ingress a/paths"), ["Closed"]);

    cluster.apply(&ingress("b/open", "b.test", &["/"], &[]));
    let protected = ingress(
        "b/i",
        "c.test",
        &["/"],
        &["denylist-source-range: 10.0.0.1"],
    );
    for (count, expected) in [(30, "b"), (300, "")] {
        let labels = "a.".repeat(120);
        let hosts = (0..count).map(|number| format!("{{host: {labels}x{number}}}, "));
        let rules = format!("rules: [{}", hosts.collect::<String>());
        cluster.apply(&protected.replace("rules: [", &rules));
        assert_eq!(problem_reasons(&cluster, "Ingress b/i"), ["Closed"]);
        assert_eq!(served_by(&cluster, "b.test"), expected);
    }
}

#[test]
fn previous_versions_stay_within_the_budget() {
    // Room for 335 KB.
    let mut cluster = cluster("namespace_share = 1");
    let padding = format!("tls: [{{hosts: [{}]}}], rules:", "a".repeat(200_000));
    for (name, expected) in [("a/first", "Rejected"), ("a/second", "Closed")] {
        let host = format!("{}.test", &name[2..]);
        cluster.apply(&ingress(name, &host, &["/"], &[]).replace("rules:", &padding));
        let target = format!("rewrite-target: '/{}'", "$1".repeat(65));
        let invalid = ingress(name, &host, &["/(.*)"], &[&target]);
        cluster.apply(&invalid.replace("rules:", "tls: [{}], rules:"));
        let reasons = problem_reasons(&cluster, &format!("Ingress {name}"));
        assert_eq!(reasons[0], expected, "{:?}", cluster.warnings);
    }
}

#[test]
fn secret_that_is_listed_for_each_host_is_charged_once() {
    // Room for 335 KB.
    let mut cluster = cluster("namespace_share = 1");
    let tls = "{secretName: s}, ".repeat(500);
    let rules = format!("tls: [{tls}], rules: [{}", "{host: a.test}, ".repeat(500));
    cluster.apply(&ingress("a/i", "a.test", &["/"], &[]).replace("rules: [", &rules));
    assert!(!problem_reasons(&cluster, "Ingress a/i").contains(&"Closed".into()));
}

#[test]
fn host_cannot_be_snatched_just_after_a_start() {
    let mut cluster = cluster("");
    let config = weir_config::load("[kubernetes]", "weir.toml").unwrap();
    cluster.translator = Translator::new(config.kubernetes.unwrap());
    cluster.translator.set_time(Duration::from_secs(3600));
    cluster.apply(&(BASE.to_owned() + &ingress("a/own", "a.test", &["/"], &[])));
    cluster.apply("Ingress a/own: null");
    cluster.apply(&ingress("b/quick", "a.test", &["/"], &[]));
    assert_eq!(
        problem_reasons(&cluster, "Ingress b/quick")[0],
        "HostConflict"
    );
}
