//! New backends are checked before they get traffic.

use std::time::Duration;

use super::{under_traffic, until_attention, until_served_by};
use crate::support::{Dns, ServerResponse, Settings, Upstream};

#[test]
fn replacing_all_backends_loses_no_request_even_without_a_queue() {
    let old = Upstream::named("old");
    let new = Upstream::http(|request| {
        // Only checks have no body.
        let millis = if request.body.is_empty() { 50 } else { 0 };
        ServerResponse::text("new").after(Duration::from_millis(millis))
    });
    let broken = Upstream::http(|_| ServerResponse::new(500, "", b""));
    let checked = |settings: Settings| {
        settings
            .group_with("check", "{ path = \"/\" }")
            .without_queue()
    };
    let proxy = checked(Settings::http_to(&[&old])).start();
    under_traffic(&proxy, || {
        let both = format!("{}\", \"{}", new.address(), broken.address());
        proxy.reload_text(&proxy.text().replace(&old.address().to_string(), &both));
        new.wait_for_requests(20);
    });
}

#[test]
fn check_sends_the_name_of_its_backend() {
    let upstream = Upstream::named("one");
    let name = format!("app.test:{}", upstream.address().port());
    let dns = Dns::start();
    dns.hosts("app.test", 60, &["127.0.0.1"]);
    let proxy = Settings::http_to(&[])
        .named(&name)
        .group_with("check", "{ path = \"/\" }")
        .section(&dns.section())
        .start();
    until_served_by(&proxy, &["one"]);
    assert_eq!(upstream.requests()[0].head.field("host"), Some(&*name));
}

#[test]
fn replicas_need_no_attention_but_a_second_primary_does() {
    let [primary, replica, second] = ["primary", "replica", "primary"].map(Upstream::named);
    let check = "{ selects_primary = true, timeout = \"1s\", dialogue = [{ \
        send = \"GET / HTTP/1.1\\r\\nHost: a\\r\\n\\r\\n\", expect = \"primary\" }] }";
    let proxy = Settings::tcp_to(&[&replica, &primary])
        .group_with("check", check)
        .start();
    assert_eq!(proxy.client().get("/").text(), "primary");
    proxy.wait_for_metric("weir_group_roles", &[("role", "replica")], 1.0);
    assert!(
        !proxy.status()["attention"]
            .to_string()
            .contains("group app")
    );
    let backend = serde_json::json!({"address": second.address().to_string()});
    proxy
        .api()
        .put("/v1/groups/app/backends/second", backend)
        .expect(201);
    until_attention(&proxy, "group app has 2 primaries");
}
