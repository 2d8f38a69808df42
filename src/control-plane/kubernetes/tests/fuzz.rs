//! An Ingress with any path and annotations must give a configuration that a node accepts.
//!
//! The parts of an input are separated by 0x1e. The first is the path, and each other is the name
//! of an annotation, a colon and its value.

use weir_fixtures::fuzz::fuzz;

use super::*;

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
