//! Whatever a tenant writes must give a configuration that a node accepts.

use weir_fixtures::fuzz::fuzz;

use super::*;

/// The parts of an input are separated by 0x1e. The first is the path, and each other is the name
/// of an annotation, a colon and its value.
#[test]
fn fuzz_target_ingress() {
    fuzz("ingress", |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let mut parts = text.split('\x1e');
        let path = json!({
            "path": parts.next(),
            "pathType": "ImplementationSpecific",
            "backend": {"service": {"name": "one", "port": {"number": 80}}},
        });
        let annotations: BTreeMap<String, &str> = parts
            .filter_map(|part| part.split_once(':'))
            .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value))
            .collect();
        let manifests = json!({"Ingress a/any": {
            "metadata": {"annotations": annotations},
            "spec": {
                "ingressClassName": "weir",
                "rules": [{"host": "a.test", "http": {"paths": [path]}}],
            },
        }});
        TestCluster::new("").apply(&yaml_serde::to_string(&manifests).unwrap());
    });
}

/// An input is `g` for a GRPCRoute or another byte for an HTTPRoute, and then its `spec` in JSON.
/// The older route of another namespace must stay.
#[test]
fn fuzz_target_route() {
    fuzz("route", |bytes| {
        let (id, text) = match bytes {
            [b'g', text @ ..] => (id("GRPCRoute b/any"), text),
            [_, text @ ..] => (id("HTTPRoute b/any"), text),
            [] => return,
        };
        let Ok(Value::Object(mut spec)) = serde_json::from_slice(text) else {
            return;
        };
        spec.entry("parentRefs")
            .or_insert(json!([{"name": "web", "namespace": "a"}]));
        let mut cluster = TestCluster::new("");
        let manifests = [
            GATEWAY.replace("80", "80, allowedRoutes: {namespaces: {from: All}}"),
            route("kept", "a.test", &rule("Exact", "/kept", "one")),
            "Service b/s: {spec: {ports: [{port: 80}]}}".to_owned(),
        ];
        cluster.apply(&manifests.concat());
        let metadata = json!({"creationTimestamp": "99999", "uid": "fedcba9876543210"});
        let resource = json!({"metadata": metadata, "spec": spec});
        let (_, record) = ResourceRecord::from_resource(id.kind, resource).unwrap();
        // A resource with wrong types is an error, after which the controller goes on.
        let _ = cluster.translator.set(&id, Some(&record.text));
        cluster.translate();
        let routes = cluster.routes("a.test");
        assert!(
            routes.iter().any(|route| route == "/kept one"),
            "{routes:?}"
        );
    });
}
