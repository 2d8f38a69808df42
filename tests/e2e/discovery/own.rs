//! Backends that point back to weir are rejected, whether from DNS, a file or the API.

use std::fs;

use serde_json::json;

use super::until_served_by;
use crate::support::dns::Service;
use crate::support::{Dns, Nodes, Proxy, Settings, Upstream, eventually};

const NAME: &str = "_http._tcp.test";

fn rejected(proxy: &Proxy) -> serde_json::Value {
    proxy.api().get("/v1/status").json()["backends_rejected"].clone()
}

#[test]
fn srv_records_that_point_to_the_admin_interface_are_not_used() {
    let one = Upstream::named("one");
    let dns = Dns::start();
    dns.hosts("a.test", 60, &["127.0.0.1"]);
    let record = |port| Service {
        priority: 0,
        weight: 1,
        port,
        target: "a.test",
    };
    dns.services(NAME, 1, &[record(one.address().port())]);
    let proxy = Settings::http_to(&[])
        .backend(&format!("srv = \"{NAME}\""))
        .section(&dns.section())
        .start();
    until_served_by(&proxy, &["one"]);
    let admin = proxy.admin_address();
    dns.services(NAME, 1, &[record(admin.port())]);
    eventually("the backend is refused", || rejected(&proxy) != json!([]));
    assert_eq!(proxy.client().get("/v1/export").status(), 503);
    let expected = json!([{
        "group": "app",
        "backend": NAME,
        "address": admin.to_string(),
        "interface": "admin",
        "problem": "is weir's own [admin] interface; write the address of the application",
    }]);
    assert_eq!(rejected(&proxy), expected);
    let counted = proxy.metrics().count("weir_backends_rejected_total", &[]);
    assert_eq!(counted, 1.0);
    let warning = format!("group app: backend {NAME} at {admin} is not used");
    assert!(proxy.stderr().contains(&warning), "{}", proxy.stderr());
}

#[test]
fn a_name_that_leads_back_to_the_listener_makes_no_loop() {
    let dns = Dns::start();
    dns.hosts("a.test", 60, &["127.0.0.1"]);
    let settings = Settings::http_to(&[]);
    let port = settings.listeners[0].port.address().port();
    let proxy = settings
        .backend(&format!("address = \"a.test:{port}\""))
        .section(&dns.section())
        .start();
    assert_eq!(rejected(&proxy)[0]["interface"], "listener");
    assert_eq!(proxy.client().get("/").status(), 503);
}

#[test]
fn a_request_that_runs_in_a_circle_is_ended() {
    let settings = Settings::http_to(&[]);
    let own = settings.listeners[0].port.clone();
    let proxy = settings.member(&own, "").start();
    assert_eq!(proxy.client().get("/").status(), 508);
    let rounds = proxy.metrics().sum("weir_requests_total", &[]);
    assert!(rounds.is_some_and(|rounds| rounds < 30.0), "{rounds:?}");
}

#[test]
fn a_backends_file_cannot_name_the_listener_of_another_node() {
    let nodes = Nodes::apart(2);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("app.json");
    let start = |node: usize| {
        let settings = Settings::http_to(&[]).group_with("backends_file", &format!("{path:?}"));
        nodes.start(node, &settings)
    };
    fs::write(&path, "[]").unwrap();
    let proxy = start(0);
    let _other = start(1);
    eventually("the nodes know each other", || proxy.nodes("alive") == 1);
    let mut there = proxy.address();
    there.set_ip(nodes.address(1).ip());
    fs::write(&path, json!([{"address": there.to_string()}]).to_string()).unwrap();
    eventually("the backend is refused", || {
        rejected(&proxy)[0]["address"] == there.to_string()
    });
}

#[test]
fn a_backends_file_cannot_name_the_admin_interface() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("app.json");
    let settings = Settings::http_to(&[]).group_with("backends_file", &format!("{path:?}"));
    let admin = settings.admin.address();
    fs::write(&path, json!([{"address": admin.to_string()}]).to_string()).unwrap();
    let proxy = settings.start();
    assert_eq!(proxy.client().get("/v1/export").status(), 503);
    assert_eq!(rejected(&proxy)[0]["address"], admin.to_string());
}

#[test]
fn a_change_that_adds_the_admin_interface_as_a_backend_is_an_error() {
    let one = Upstream::named("one");
    let proxy = Settings::http_to(&[&one]).start();
    let (api, port) = (proxy.api(), proxy.admin_address().port());
    for address in [
        proxy.admin_address().to_string(),
        format!("localhost:{port}"),
    ] {
        let backend = json!({"address": address});
        let reply = api.put("/v1/groups/app/backends/own", backend);
        assert_eq!(reply.rejected(422), ["groups/app/backends/own address"]);
        let text = &reply.text;
        assert!(text.contains("weir's own [admin] interface"), "{text}");
    }
    api.put(
        "/v1/groups/app/backends/other",
        json!({"address": "127.0.0.1:9"}),
    )
    .expect(201);
}
