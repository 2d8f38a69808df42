//! Gateways, routes and endpoints.

use std::sync::Arc;

use super::*;

#[test]
fn routes_follow_the_precedence_of_the_gateway_api_and_go_on_to_wider_hosts() {
    let mut cluster = TestCluster::with_gateway();
    let manifests = [
        route("all", "", &rule("PathPrefix", "/", "two")),
        route("wide", "'*.x.test'", &rule("PathPrefix", "/a/b/c", "two")),
        route("wide2", "'*.x.test'", &rule("PathPrefix", "/z", "two")),
        route("short", "a.x.test", &rule("PathPrefix", "/a", "one")),
        route("long", "a.x.test", &rule("PathPrefix", "/a/b/", "one")),
        route("exact", "a.x.test", &rule("Exact", "/%61", "two")),
        route("a-younger", "a.x.test", &rule("PathPrefix", "/a/", "two")),
    ];
    cluster.apply(&manifests.concat());
    let expected = ["/a two", "/a/b/ one", "/a/ one", "/z/ two", "/ two"];
    assert_eq!(cluster.routes("a.x.test"), expected);
    assert_eq!(cluster.routes(""), ["/ two"]);
}

#[test]
fn route_that_the_node_rejects_is_reported_and_harms_no_other() {
    let mut cluster = TestCluster::with_gateway();
    let bad = route("bad", "a.test", &rule("RegularExpression", "/(", "two"));
    cluster.apply(&(bad + &route("good", "a.test", &rule("PathPrefix", "/", "one"))));
    assert_eq!(cluster.routes("a.test"), ["/ one"]);
    assert_eq!(
        cluster.reasons("HTTPRoute a/bad", "/parents/0")[0],
        "UnsupportedValue"
    );
    assert_eq!(
        cluster.reasons("HTTPRoute a/good", "/parents/0")[0],
        "Accepted"
    );
    cluster.apply(&route("bad", "a.test", &rule("Exact", "/b", "two")));
    assert_eq!(cluster.routes("a.test"), ["/b two", "/ one"]);
}

#[test]
fn share_of_a_backend_in_another_namespace_gets_500_unless_it_is_granted() {
    let mut cluster = TestCluster::with_gateway();
    let backends = "backendRefs: [{name: one, port: 80, weight: 1000000}, \
                    {name: far, namespace: b, port: 80, weight: 500000}]";
    cluster.apply(&(route("r", "", backends) + "Service b/far: {spec: {ports: [{port: 80}]}}"));
    let second = |cluster: &TestCluster| {
        let shard = cluster.destination(&cluster.site(80, "")["route"][0]);
        let share = &shard["hash"]["groups"][1];
        assert_eq!(share["weight"], 31_250);
        cluster.destination(share)["empty_status"].clone()
    };
    assert_eq!(second(&cluster), 500);
    assert_eq!(
        cluster.reasons("HTTPRoute a/r", "/parents/0")[1],
        "RefNotPermitted"
    );
    cluster.apply(
        "ReferenceGrant b/g: {spec: {from: [{kind: HTTPRoute, namespace: a}], \
         to: [{kind: Service}]}}",
    );
    assert_eq!(second(&cluster), 503);
    cluster.apply("Service b/far:");
    assert_eq!(
        cluster.reasons("HTTPRoute a/r", "/parents/0")[1],
        "BackendNotFound"
    );
}

#[test]
fn timeout_of_a_backend_request_is_one_of_each_attempt_if_the_rule_has_retries() {
    let mut cluster = TestCluster::with_gateway();
    let keys = format!(
        "timeouts: {{backendRequest: 1m30s}}, {}",
        rule("Exact", "/", "one")
    );
    cluster.apply(&(route("a", "a.test", &keys) + &route("b", "", &(keys + ", retry: {}"))));
    let once = cluster.site(80, "a.test")["route"][0].clone();
    let retried = cluster.site(80, "")["route"][0].clone();
    let expected = weir_config::duration_text(&std::time::Duration::from_secs(90));
    assert_eq!(once["timeouts"]["response"], expected);
    assert!(retried["timeouts"].is_null());
    assert_eq!(
        cluster.destination(&retried)["retry"]["per_try_timeout"],
        expected
    );
}

#[test]
fn rule_with_an_unknown_filter_reaches_no_backend() {
    let mut cluster = TestCluster::with_gateway();
    let keys = format!(
        "filters: [{{type: ExternalAuth}}], {}",
        rule("Exact", "/", "one")
    );
    cluster.apply(&route("r", "", &keys));
    assert_eq!(cluster.routes(""), ["/ k8s.unresolved"]);
}

#[test]
fn change_of_one_route_or_slice_is_one_operation() {
    let mut cluster = TestCluster::with_gateway();
    let host = |at, path| {
        route(
            &format!("r{at}"),
            &format!("h{at}.test"),
            &rule("Exact", path, "one"),
        )
    };
    cluster.apply(&(0..20).map(|at| host(at, "/")).collect::<String>());
    assert_eq!(cluster.apply(&host(7, "/new")), 1);
    assert_eq!(cluster.apply(&slice("{addresses: [10.0.0.1]}")), 1);
    assert_eq!(cluster.apply("Service a/unused: {spec: {}}"), 0);
}

#[test]
fn change_of_a_namespace_plans_only_its_own_routes_again() {
    let mut cluster = TestCluster::new("");
    let allowed = "port: 80, allowedRoutes: {namespaces: {from: Selector, \
                   selector: {matchLabels: {web: open}}}}";
    cluster.apply(&GATEWAY.replace("port: 80", allowed));
    cluster.apply(&route("r", "", &rule("Exact", "/", "one")));
    assert!(cluster.routes("").is_empty());
    cluster.apply("Namespace /a: {metadata: {labels: {web: open}}}");
    assert_eq!(cluster.routes(""), ["/ one"]);
    let before = Arc::clone(&cluster.statuses[&id("HTTPRoute a/r")]);
    cluster.apply("Namespace /b: {metadata: {labels: {web: open}}}");
    assert!(Arc::ptr_eq(
        &before,
        &cluster.statuses[&id("HTTPRoute a/r")]
    ));
}

fn slice(endpoints: &str) -> String {
    format!(
        "EndpointSlice a/s: {{metadata: {{labels: {{kubernetes.io/service-name: one}}}}, \
         ports: [{{port: 8}}], endpoints: [{endpoints}]}}"
    )
}

#[test]
fn slice_of_names_cannot_lead_to_the_loopback_of_the_node() {
    let mut cluster = TestCluster::with_gateway();
    cluster.apply(&route("r", "", &rule("Exact", "/", "one")));
    for (kind, address, is_used) in [("IPv4", "10.0.0.1", true), ("FQDN", "127.0.0.1", false)] {
        let untyped = slice(&format!("{{addresses: [{address}]}}"));
        cluster.apply(&untyped.replace("ports:", &format!("addressType: {kind}, ports:")));
        let group = cluster.destination(&cluster.site(80, "")["route"][0]);
        assert_eq!(group["backend"][0].is_object(), is_used, "{kind}");
    }
}

#[test]
fn group_gets_no_more_endpoints_than_the_node_accepts() {
    let mut cluster = TestCluster::with_gateway();
    cluster.apply(&route("r", "", &rule("Exact", "/", "one")));
    let endpoints = (0..=weir_config::BACKENDS_MAX)
        .map(|at| json!({"addresses": [format!("10.0.{}.{}", at / 256, at % 256)]}));
    let text = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "one"}},
        "spec": {"ports": [{"port": 8}], "endpoints": endpoints.collect::<Value>()},
    })
    .to_string();
    let endpoints = &mut cluster.endpoints;
    endpoints
        .set(&id("EndpointSlice a/s"), Some(&text))
        .unwrap();
    let operations = endpoints.update_backends(&cluster.applied);
    let [weir_document::Operation::Put { value, .. }] = &operations[..] else {
        panic!("{} operations", operations.len());
    };
    let backends = value["backend"].as_array().unwrap();
    assert_eq!(backends.len(), weir_config::BACKENDS_MAX);
}

#[test]
fn pods_that_end_serve_only_without_ready_ones_and_hints_become_zones() {
    let mut cluster = TestCluster::new("");
    cluster.apply(&(GATEWAY.to_owned() + &route("r", "", &rule("Exact", "/", "one"))));
    let ends = "{addresses: [10.0.0.1], conditions: {serving: true, terminating: true}}";
    let gone = "{addresses: [10.0.0.2], conditions: {serving: false, terminating: true}}";
    let starts = "{addresses: [10.0.0.3], conditions: {ready: false}}";
    let near = "{addresses: [10.0.0.4], hints: {forZones: [{name: x}]}}";
    let far = "{addresses: [10.0.0.5], hints: {forZones: [{name: y}]}}";
    for (endpoints, expected) in [
        (vec![ends, gone, starts, far], "10.0.0.5:8 zone=y"),
        (vec![ends, gone, starts], "10.0.0.1:8"),
        (vec![near, far], "10.0.0.4:8 zone=x 10.0.0.5:8 zone=y"),
        (vec![gone], ""),
    ] {
        cluster.apply(&slice(&endpoints.join(",")));
        let group = cluster.destination(&cluster.site(80, "")["route"][0]);
        let backends = group["backend"].as_array().into_iter().flatten();
        let found =
            backends.map(
                |it| match (it["address"].as_str().unwrap(), it["labels"][0].as_str()) {
                    (address, Some(label)) => format!("{address} {label}"),
                    (address, None) => address.to_owned(),
                },
            );
        assert_eq!(found.collect::<Vec<_>>().join(" "), expected);
        assert_eq!(group["locality"] == "zone", expected.contains("zone"));
    }
}

#[test]
fn listener_keeps_its_hosts_from_the_routes_of_a_wider_one() {
    let mut cluster = TestCluster::with_gateway();
    cluster.apply(
        "Gateway b/own: {spec: {gatewayClassName: weir, listeners: [\
         {name: own, protocol: HTTP, port: 80, hostname: b.test}, \
         {name: all, protocol: HTTP, port: 80}]}}",
    );
    cluster.apply(&route(
        "r",
        "a.test, b.test",
        &rule("PathPrefix", "/", "one"),
    ));
    assert_eq!(cluster.routes("a.test"), ["/ one"]);
    assert_eq!(cluster.site(80, "b.test")["return"]["status"], 404);
    assert_eq!(
        cluster.reasons("Gateway b/own", "/listeners/1")[0],
        "HostnameConflict"
    );
}

#[test]
fn gateways_of_a_pool_keep_the_addresses_in_their_statuses() {
    let mut cluster = TestCluster::new("address_pool = \"10.0.0.0/30\"");
    let gateway = |name: &str, status: &str| {
        GATEWAY.replace(
            "a/web: {",
            &format!("a/{name}: {{status: {{addresses: [{status}]}}, "),
        )
    };
    let (new, late) = (gateway("new", ""), gateway("late", ""));
    for (held, free) in [("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.1")] {
        cluster.apply(&format!(
            "{new}{late}{}",
            gateway("old", &format!("{{value: {held}}}"))
        ));
        let address = |name| cluster.statuses[&id(name)]["addresses"][0]["value"].clone();
        assert_eq!(
            ["Gateway a/old", "Gateway a/new"].map(address),
            [held, free]
        );
        assert_eq!(
            cluster.reasons("Gateway a/late", "")[1],
            "AddressNotAssigned"
        );
    }
}

#[test]
fn gateway_is_served_before_the_service_in_front_has_an_address() {
    let mut cluster = TestCluster::new("service = \"weir\"");
    cluster.apply(&format!(
        "{GATEWAY}Service weir/weir: {{spec: {{type: LoadBalancer}}}}"
    ));
    assert_eq!(
        cluster.reasons("Gateway a/web", "")[1],
        "AddressNotAssigned"
    );
    assert_eq!(cluster.all(&Family::Listeners).len(), 1);
    cluster.apply("Service weir/weir: {status: {loadBalancer: {ingress: [{hostname: lb.test}]}}}");
    let addresses = &cluster.statuses[&id("Gateway a/web")]["addresses"];
    assert_eq!(
        *addresses,
        json!([{"type": "Hostname", "value": "lb.test"}])
    );
}

#[test]
fn port_that_cannot_be_opened_is_reported_and_tried_again() {
    let mut cluster = TestCluster::with_gateway();
    (cluster.translator).reject_listener(&"k8s.0.0.0.0-80".into(), "in use".to_owned());
    cluster.translate();
    assert_eq!(
        cluster.reasons("Gateway a/web", "/listeners/0")[0],
        "PortUnavailable"
    );
    assert!(cluster.all(&Family::Listeners).is_empty());
    cluster.translator.retry_listeners();
    cluster.translate();
    assert_eq!(cluster.all(&Family::Listeners).len(), 1);
}

#[test]
fn one_port_terminates_tls_for_one_host_and_passes_it_through_for_others() {
    let mut cluster = TestCluster::new("");
    cluster.apply(
        &(secret("a/cert", "a.test")
            + "
Gateway a/web: {spec: {gatewayClassName: weir, listeners: [
  {name: a, protocol: HTTPS, port: 443, hostname: a.test, tls: {certificateRefs: [{name: cert}]}},
  {name: b, protocol: TLS, port: 443, hostname: '*.b.test', tls: {mode: Passthrough}}]}}
TLSRoute a/r: {spec: {parentRefs: [{name: web}], hostnames: ['*.test'],
  rules: [{backendRefs: [{name: two, port: 80}]}]}}"),
    );
    let site = cluster.site(443, "*.b.test");
    assert_eq!(
        (service_name(&site["group"]), &site["tls"]),
        ("two", &json!("passthrough"))
    );
    let tls = &cluster.all(&Family::Listeners)[0]["tls"];
    assert_eq!(tls["certificates"][0]["hosts"], json!(["a.test"]));
    cluster.apply("Secret a/cert: {data: {tls.crt: eA==}}");
    assert_eq!(
        cluster.reasons("Gateway a/web", "/listeners/0")[2],
        "InvalidCertificateRef"
    );
    assert_eq!(service_name(&cluster.site(443, "*.b.test")["group"]), "two");
}

#[test]
fn change_of_a_route_builds_only_the_site_of_its_host_again() {
    let mut cluster = TestCluster::with_gateway();
    for name in ["a", "b"] {
        let hosts = format!("{name}.test");
        cluster.apply(&route(name, &hosts, &rule("Exact", "/", "one")));
    }
    let before = cluster.applied.clone();
    cluster.apply(&route("a", "a.test", &rule("Exact", "/new", "two")));
    assert_eq!(cluster.routes("a.test"), ["/new two"]);
    assert_eq!(cluster.routes("b.test"), ["/ one"]);
    let sites = before
        .iter()
        .filter(|(path, _)| matches!(path, ObjectPath::Site(_)));
    let kept = sites.map(|(path, site)| Arc::ptr_eq(site, &cluster.applied[path]));
    assert_eq!(kept.collect::<Vec<_>>(), [false, true]);
}
