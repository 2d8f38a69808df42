//! BackendTLSPolicies and TrafficPolicies.

use super::*;

const BOTH: &str = "backendRefs: [{name: one, port: 80}, {name: two, port: 80}]";

fn policy(name: &str, target: &str, keys: &str) -> String {
    format!("TrafficPolicy a/{name}: {{spec: {{targetRefs: [{{{target}}}], {keys}}}}}\n")
}

#[test]
fn service_with_an_invalid_tls_policy_gets_no_plain_text() {
    let mut cluster = TestCluster::with_gateway();
    cluster.apply(
        &(route("r", "", &rule("Exact", "/", "one"))
            + "
BackendTLSPolicy a/p: {spec: {targetRefs: [{name: one}], validation: {hostname: one.test,
  caCertificateRefs: [{name: ca}], subjectAltNames: [{uri: 'spiffe://a/b'}]}}}"),
    );
    assert_eq!(cluster.routes(""), ["/ k8s.unresolved"]);
    assert_eq!(
        cluster.reasons("BackendTLSPolicy a/p", "/ancestors/0")[0],
        "NoValidCACertificate"
    );
    let (ca, _) = weir_tls::self_signed(&["ca.test"]).unwrap();
    cluster.apply(&format!(
        "ConfigMap a/ca: {}",
        json!({"data": {"ca.crt": ca}})
    ));
    let group = cluster.destination(&cluster.site(80, "")["route"][0]);
    assert_eq!(group["tls"]["subject_alt_names"], json!(["spiffe://a/b"]));
}

#[test]
fn route_is_sharded_by_the_map_of_its_policy_and_then_by_a_hash() {
    let mut cluster = TestCluster::with_gateway();
    let keys = "rateLimits: [{requests: 5, key: {pathSegment: 1}}], sharding: {key: {json: /id}, \
                map: [{keys: [acme], service: two}, {keys: [x], service: foreign}]}";
    let target = "group: gateway.networking.k8s.io, kind: HTTPRoute, name: r";
    cluster.apply(&(route("r", "a.test, b.test", BOTH) + &policy("p", target, keys)));
    let route = &cluster.site(80, "a.test")["route"][0];
    assert_eq!(route["rate_limit"][0]["key"], json!({"path_segment": 1}));
    // The rate table takes the tenant from the zone.
    let zone = route["rate_limit"][0]["zone"].as_str().unwrap();
    assert!(zone.starts_with("k8s.a.p."), "{zone}");
    let map = cluster.destination(route);
    assert_eq!(map["map"].as_array().unwrap().len(), 1);
    assert_eq!(service_name(&map["map"][0]["group"]), "two");
    assert_eq!(service_name(&map["missing"]["group"]), "one");
    assert_eq!(
        cluster.destination(&map["default"])["key"],
        json!({"json": "/id"})
    );
}

#[test]
fn policy_that_is_invalid_or_younger_is_reported_and_its_route_is_served() {
    let mut cluster = TestCluster::with_gateway();
    let good = "balancing: {policy: RingHash, hashOn: {header: x}}, limits: {requestsMax: 9}";
    let manifests = [
        route("r", "", &rule("Exact", "/", "one")),
        policy("bad", "name: one", "balancing: {hashOn: {header: x}}"),
        policy("good", "name: one", good),
        policy("again", "name: one", "balancing: {policy: Random}"),
    ];
    cluster.apply(&manifests.concat());
    for (name, reason) in [
        ("bad", "Invalid"),
        ("good", "Accepted"),
        ("again", "Conflicted"),
    ] {
        assert_eq!(
            cluster.reasons(&format!("TrafficPolicy a/{name}"), "/ancestors/0"),
            [reason]
        );
    }
    let group = cluster.destination(&cluster.site(80, "")["route"][0]);
    assert_eq!(group["policy"], "ring_hash");
    assert_eq!(group["requests_max"], 9);
}

#[test]
fn persistent_session_keeps_its_group_and_gets_a_fair_queue() {
    let mut cluster = TestCluster::with_gateway();
    let session = "sessionPersistence: {sessionName: s, absoluteTimeout: 48h, \
                   cookieConfig: {lifetimeType: Permanent}}";
    let limits = "limits: {fairBy: {header: x-key}, queueLength: 7}";
    let manifests =
        route("r", "", &format!("{BOTH}, {session}")) + &policy("p", "name: one", limits);
    cluster.apply(&manifests);
    let shard = cluster.destination(&cluster.site(80, "")["route"][0]);
    assert_eq!(shard["key"], json!({"client_address": true}));
    let group = cluster.destination(&shard["hash"]["groups"][0]);
    assert_eq!(
        [&group["sticky"]["cookie"], &group["sticky"]["ttl"]],
        ["s", "48h"]
    );
    let queue = json!({"fair_by": {"header": "x-key"}, "length_max": 7});
    assert_eq!(group["queue"], queue);
}
