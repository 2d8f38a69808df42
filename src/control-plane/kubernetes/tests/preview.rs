//! The report of `weir import`.

use crate::Manifests;

fn ingress(name: &str, annotations: &str) -> String {
    let (namespace, name) = name.split_once('/').unwrap();
    let annotations = annotations.replace('@', "nginx.ingress.kubernetes.io/");
    format!(
        "---\nkind: Ingress\n\
         metadata: {{name: {name}, namespace: {namespace}, annotations: {{{annotations}}}}}\n\
         spec: {{tls: [{{secretName: cert}}], rules: [{{host: {namespace}.test, http: {{paths: \
         [{{path: /{name}, backend: {{service: {{name: web, port: {{name: http}}}}}}}}]}}}}]}}\n"
    )
}

fn report(strings: &[String]) -> (bool, String) {
    let mut manifests = Manifests::default();
    manifests.read(&strings.concat()).unwrap();
    let preview = manifests.preview().unwrap();
    (preview.changes_nothing(), preview.to_string())
}

#[test]
fn missing_services_and_secrets_are_no_difference() {
    let annotations = "@auth-type: basic, @auth-secret: users, @auth-tls-secret: a/ca";
    let (is_same, text) = report(&[ingress("a/one", annotations)]);
    assert!(is_same, "{text}");
}

#[test]
fn report_has_differences_closures_shared_hosts_and_global_protection() {
    let (is_same, text) = report(&[
        ingress("a/same", ""),
        ingress("a/mirrored", "@mirror-target: 'http://x'"),
        ingress("a/firewall", "@enable-modsecurity: 'true'"),
        ingress("a/rejected", "@upstream-vhost: 'a b'"),
        ingress("a/f5", "nginx.org/basic-auth-secret: users"),
        ingress("b/old", ""),
        ingress("c/new", "").replace("c.test", "b.test"),
        "---\nkind: ConfigMap\nmetadata: {name: c}\ndata: {global-auth-url: x}".to_owned(),
        "\n---\nkind: ConfigMap\nmetadata: {name: d}\ndata: {force-ssl-redirect: 'true'}"
            .to_owned(),
    ]);
    assert!(!is_same);
    assert!(!text.contains("a/same"), "{text}");
    for part in [
        "Ingress a/mirrored: different\n  weir ignores its annotations mirror-target\n",
        "Ingress a/firewall: closed\n",
        "Ingress a/rejected: closed\n",
        "  b.test: b, c\n",
        "ConfigMap default/c has global-auth-url",
        "ConfigMap default/d has force-ssl-redirect",
        "it is served without nginx.org/basic-auth-secret",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }
}

#[test]
fn spec_of_another_type_is_an_error() {
    let mut manifests = Manifests::default();
    let text = "{kind: Ingress, metadata: {name: a}, spec: []}";
    manifests.read(text).unwrap();
    assert!(manifests.preview().is_err());
}
