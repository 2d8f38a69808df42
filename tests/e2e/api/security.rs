//! Access control of the API.

use std::os::unix::fs::PermissionsExt as _;

use serde_json::json;

use crate::support::port::Port;
use crate::support::{Api, Settings, TOKEN, Upstream};

#[test]
fn api_request_without_the_right_token_gets_401() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api_without_token();
    for target in [
        "/v1/groups",
        "/v1/backends",
        "/v1/status",
        "/v1/export",
        "/v1/openapi.json",
    ] {
        let rejected = api.get(target);
        rejected.rejected(401);
        assert_eq!(rejected.head.field("www-authenticate"), Some("Bearer"));
    }
    for shown in [
        "Bearer",
        "Bearer ",
        "Bearer 0",
        "Basic MDE6",
        "Bearer 0123456789abcdef",
    ] {
        let rejected = api.with("Authorization", shown);
        rejected
            .patch("/v1/groups/app", json!({"retries": 1}))
            .rejected(401);
    }
    for target in ["/ready", "/live", "/metrics"] {
        assert_eq!(api.get(target).status(), 200, "{target} is open");
    }
    let known = api.with("Authorization", format!("Bearer {TOKEN}"));
    known
        .patch("/v1/groups/app", json!({"retries": 1}))
        .expect(200);
    let known = api.with("Authorization", format!("bearer {TOKEN}"));
    assert_eq!(known.get("/v1/groups/app").json()["value"]["retries"], 1);
    assert!(!proxy.stderr().contains(TOKEN));
}

#[test]
fn token_is_read_from_token_file_and_a_reload_replaces_it_with_its_sessions() {
    let upstream = Upstream::named("x");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("{TOKEN}\n")).unwrap();
    let line = format!("token_file = {:?}", file.path());
    let proxy = Settings::http_to(&[&upstream]).admin_with(&line).start();
    let api = proxy.api_without_token();
    api.get("/v1/groups").rejected(401);
    proxy.api().get("/v1/groups").expect(200);

    let with = |secret: &str| api.with("Authorization", format!("Bearer {secret}"));
    let login = proxy.api().ask("POST", "/login", None).expect(200);
    let session = with(login["session"].as_str().unwrap());
    session.ask("POST", "/login", None).rejected(401);
    session.get("/v1/export?secrets=true").rejected(403);
    assert_eq!(session.get("/v1/export").status(), 200);
    let new = "another-long-token";
    for (content, warns) in [(TOKEN, false), ("short", true), (new, false)] {
        std::fs::write(file.path(), content).unwrap();
        let reload = session
            .ask("POST", "/v1/reload", None)
            .expect(200)
            .to_string();
        assert_eq!(reload.contains("token stays valid"), warns, "{reload}");
    }
    session.get("/v1/groups").rejected(401);
    with(TOKEN).get("/v1/groups").rejected(401);
    with(new).get("/v1/groups").expect(200);
}

#[test]
fn request_through_a_proxy_is_rejected_without_a_token() {
    let proxy = Settings::http_to(&[&Upstream::named("x")]).start();
    for (name, value) in [
        ("X-Forwarded-For", "10.0.0.1"),
        ("Forwarded", "for=10.0.0.1"),
        ("Via", "1.1 weir"),
    ] {
        let through = proxy.api_without_token().with(name, value);
        for target in ["/v1/export", "/metrics", "/ui/"] {
            through.get(target).rejected(403);
        }
    }
    let known = proxy.api().with("X-Forwarded-For", "10.0.0.1");
    assert_eq!(known.get("/v1/export").status(), 200);
}

#[test]
fn cross_site_request_gets_403() {
    let proxy = Settings::http_to(&[&Upstream::named("x")]).start();
    let api = proxy.api_without_token();
    for site in ["cross-site", "same-site"] {
        let script = api.with("Sec-Fetch-Site", site);
        for target in ["/v1/export", "/metrics", "/nothing"] {
            script.get(target).rejected(403);
        }
    }
    for (target, status) in [
        ("/v1/export", 401),
        ("/metrics", 200),
        ("/ui/main.js", 200),
        ("/nothing", 404),
    ] {
        let own = api.with("Sec-Fetch-Site", "same-origin").get(target);
        assert_eq!(own.status(), status, "{target}");
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("cross-origin-resource-policy", "same-origin"),
        ] {
            assert_eq!(own.head.field(name), Some(value), "{target}");
        }
    }
}

#[test]
fn unknown_host_name_gets_403_on_every_path() {
    let settings = Settings::http_to(&[&Upstream::named("x")]);
    let proxy = settings
        .admin_with("host_names = [\"weir1.example\"]")
        .start();
    let api = proxy.api_without_token();
    for (host, status) in [
        ("evil.example:9901", 403),
        ("127.0.0.1.evil.example", 403),
        ("weir1.example:9901", 200),
        ("[::1]:9901", 200),
    ] {
        let response = api.with("Host", host).get("/metrics");
        assert_eq!(response.status(), status, "{host}");
    }
    let rebound = api.with("Host", "evil.example:9901");
    rebound.get("/v1/export").rejected(403);
}

/// The session is not a cookie, because a browser sends cookies to every port of a host: to web
/// servers of other users, and through listeners of this node to their backends.
#[test]
fn login_gives_a_session_that_a_browser_sends_to_no_other_port() {
    let proxy = Settings::http_to(&[&Upstream::named("x")]).start();
    let wrong = proxy.api_without_token().with("Authorization", "Bearer 0");
    let rejected = wrong.ask("POST", "/login", None);
    rejected.rejected(401);
    assert!(rejected.text.contains("the token is wrong"), "{rejected:?}");
    let response = proxy.api().ask("POST", "/login", None);
    assert_eq!(response.head.field("set-cookie"), None);
    let session = response.expect(200)["session"].clone();
    let session = session.as_str().expect("the secret of the session");
    let browser = proxy.api_without_token();
    let page = browser.with("Authorization", format!("Bearer {session}"));
    page.patch("/v1/groups/app", json!({"retries": 1}))
        .expect(200);
    let port = proxy.admin_address().port();
    let cookie = browser.with("Cookie", format!("weir-{port}={session}"));
    cookie.get("/v1/groups").rejected(401);
}

#[test]
fn health_address_serves_only_health_and_metrics_without_a_token() {
    let port = Port::fresh();
    let line = format!("health_address = \"{}\"", port.address());
    let settings = Settings::http_to(&[&Upstream::named("x")]).admin_with(&line);
    let mut proxy = settings.start();
    let health = Api::at(port.address());
    for _ in 0..2 {
        for (target, status) in [
            ("/live", 200),
            ("/ready", 200),
            ("/metrics", 200),
            ("/ui/", 404),
            ("/v1/status", 404),
            ("/login", 404),
        ] {
            assert_eq!(health.get(target).status(), status, "{target}");
        }
        proxy.upgrade();
    }
}

#[test]
fn unix_socket_is_private_to_its_owner_and_usable_after_a_kill() {
    let upstream = Upstream::named("x");
    let settings = Settings::http_to(&[&upstream]).admin_with("unix = \"DIRECTORY/admin.sock\"");
    let mut proxy = settings.start();
    let path = proxy.directory().join("admin.sock");
    for _ in 0..2 {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let api = Api::at_socket(&path);
        api.patch("/v1/groups/app", json!({"retries": 1}))
            .expect(200);
        assert_eq!(api.get("/ready").status(), 200);
        proxy.kill_and_start();
    }
}
