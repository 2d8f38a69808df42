//! Rules and local responses of a running node: changed through the API, with pages from files.

use serde_json::json;

use crate::support::{Settings, Upstream, closed_port};

#[test]
fn rules_and_redirects_change_without_a_reload() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    let mut client = proxy.client();
    client.get("/api/x");
    let rules = json!({
        "path_prefix": "/api/",
        "group": "app",
        "request": {"replace_path": {"prefix": "/api/"}, "set_header": ["X-By: {client_address}"]},
        "response": {"set_header": "X-Backend: {backend}"}
    });
    api.put("/v1/sites/web/routes/api?wait=node", rules)
        .expect(201);
    let response = client.get("/api/x");
    let backend = upstream.address().to_string();
    assert_eq!(response.field("x-backend"), Some(&*backend));
    let to_https = json!({"path": "/login", "redirect": {"scheme": "https", "status": 308}});
    api.put("/v1/sites/web/routes/login?wait=node", to_https)
        .expect(201);
    let response = client.get("/login");
    assert_eq!(response.status(), 308);
    assert_eq!(response.field("location"), Some("https://test/login"));
    let requests = upstream.requests();
    let targets: Vec<_> = requests.iter().map(|request| request.target()).collect();
    assert_eq!(targets, ["/api/x", "/x"]);
    assert_eq!(requests[1].field("x-by"), Some("127.0.0.1"));
}

#[test]
fn error_page_comes_from_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("503.html");
    std::fs::write(&page, "<h1>Back soon</h1>\n").unwrap();
    let text = format!("${{file:{}}}", page.display());
    let pages = format!("[{{ status = [502, 503], body = {text:?} }}]");
    let closed = closed_port();
    let proxy = Settings::http_to(&[&closed])
        .without_queue()
        .with("error_page", &pages)
        .start();
    let response = proxy.client().get("/");
    assert!(response.status() >= 502, "{response:?}");
    assert_eq!(response.text(), "<h1>Back soon</h1>");
}
