//! Responses that name the epoch and the backend that served them.

use crate::support::{ServerResponse, Settings, Upstream, closed_port};

#[test]
fn decision_headers_name_the_epoch_and_the_backend() {
    let claims = "X-Weir-Epoch: 999\r\nx-weir-backend: forged\r\n";
    let upstream = Upstream::http(move |_| ServerResponse::new(200, claims, b"ok"));
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .with("decision_headers", "true")
        .group("app", &[&upstream])
        .start();
    let response = proxy.client().get("/");
    assert_eq!(response.all("x-weir-epoch"), ["1"]);
    let backend = upstream.address().to_string();
    assert_eq!(response.all("x-weir-backend"), [&*backend]);
}

#[test]
fn error_response_names_its_epoch() {
    let nobody = closed_port();
    let proxy = Settings::new()
        .listener("web", "http")
        .to("app")
        .with("decision_headers", "true")
        .group("app", &[&nobody])
        .without_queue()
        .start();
    let response = proxy.client().get("/");
    assert_eq!(response.status(), 502);
    assert_eq!(response.all("x-weir-epoch"), ["1"]);
}

#[test]
fn decision_headers_are_off_by_default() {
    let upstream = Upstream::named("ok");
    let response = Settings::http_to(&[&upstream]).start().client().get("/");
    assert!(!response.has("x-weir-epoch") && !response.has("x-weir-backend"));
}
