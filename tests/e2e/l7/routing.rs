//! Which group a request is routed to.

use crate::support::{Proxy, Settings, Upstream};

fn ask(proxy: &Proxy, host: &str, target: &str) -> String {
    let response = proxy
        .client()
        .ask(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    match response.status() {
        200 => response.text(),
        status => status.to_string(),
    }
}

#[test]
fn host_and_path_choose_the_group() {
    let (app, api, exact) = (
        Upstream::named("app"),
        Upstream::named("api"),
        Upstream::named("exact"),
    );
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .route("path = \"/exact\"\ngroup = \"exact\"")
        .route("host = \"api.example.org\"\npath_prefix = \"/api\"\ngroup = \"api\"")
        .group("app", &[&app])
        .group("api", &[&api])
        .group("exact", &[&exact])
        .start();
    for (host, target, expected) in [
        ("test", "/", "app"),
        ("test", "/exact", "exact"),
        ("test", "/exact?q=1", "exact"),
        ("test", "/exact/more", "app"),
        ("test", "/api", "app"),
        ("api.example.org", "/api", "api"),
        ("api.example.org", "/api/v1", "api"),
        ("API.Example.Org", "/api/v1", "api"),
        ("api.example.org:8443", "/api/v1", "api"),
        ("api.example.org.evil", "/api/v1", "app"),
        ("api.example.org", "/other", "app"),
    ] {
        assert_eq!(ask(&proxy, host, target), expected, "{host} {target}");
    }
}

/// Starts a proxy that routes matching requests to `api` and all others to `app`.
fn app_and(matches: &str, app: &Upstream, api: &Upstream) -> Proxy {
    Settings::new()
        .listener("web", "http")
        .to("app")
        .route(&format!("{matches}\ngroup = \"api\""))
        .group("app", &[app])
        .group("api", &[api])
        .start()
}

#[test]
fn path_prefix_matches_bytes_not_segments() {
    // `/api` also matches `/apix`, as in nginx, Envoy and HAProxy; balance/route/matcher.rs
    // explains how to match a whole segment.
    let (app, api) = (Upstream::named("app"), Upstream::named("api"));
    let proxy = app_and("path_prefix = \"/api\"", &app, &api);
    for (target, expected) in [
        ("/api", "api"),
        ("/api/", "api"),
        ("/api?x", "api"),
        ("/apix", "api"),
        ("/ap", "app"),
    ] {
        assert_eq!(ask(&proxy, "test", target), expected, "{target}");
    }
}

#[test]
fn an_absolute_target_is_routed_by_its_own_host() {
    let (app, api) = (Upstream::named("app"), Upstream::named("api"));
    let route = "host = \"api.example.org\"\npath_prefix = \"/\"";
    let proxy = app_and(route, &app, &api);
    let target = "http://api.example.org/x";
    assert_eq!(ask(&proxy, "api.example.org", target), "api");
    // Two hosts for one request: either only the target's counts, or the request is rejected.
    let mixed = ask(&proxy, "test", target);
    assert!(["api", "400"].contains(&&*mixed), "{mixed}");
}

#[test]
fn condition_on_the_host_header_sees_the_host_of_an_absolute_target() {
    let (app, api) = (Upstream::named("app"), Upstream::named("api"));
    let proxy = app_and(
        "header = [{ name = \"host\", regex = \"^api\" }]",
        &app,
        &api,
    );
    assert_eq!(ask(&proxy, "api.test", "/"), "api");
    assert_eq!(ask(&proxy, "test", "http://api.test/"), "api");
    assert_eq!(ask(&proxy, "api.test", "http://test/"), "app");
    let without_host = proxy.client().ask("GET http://api.test/ HTTP/1.0\r\n\r\n");
    assert_eq!(without_host.text(), "api");
}

#[test]
fn each_listener_routes_to_its_own_group() {
    let (app, relay) = (Upstream::named("app"), Upstream::named("relay"));
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .listener("raw", "tcp")
        .to("relay")
        .group("app", &[&app])
        .group("relay", &[&relay])
        .start();
    let mut web = crate::support::Client::connect(proxy.address_of("web"));
    let mut raw = crate::support::Client::connect(proxy.address_of("raw"));
    assert_eq!(web.get("/").text(), "app");
    assert_eq!(raw.get("/").text(), "relay");
}
