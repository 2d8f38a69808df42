//! A restart of the application is a pause for its clients.

use crate::support::{ServerResponse, Settings, Upstream, closed_port, eventually};

#[test]
fn request_waits_for_a_backend_that_its_checks_have_found_down() {
    // TCP checks would take long to find the backend up, so the request must find it. An HTTP check
    // must pass first, and is made early because a request waits.
    for check in [
        "{ interval = \"1h\", interval_fast = \"400ms\", rise = 100 }",
        "{ interval = \"1h\", interval_fast = \"100ms\", path = \"/\" }",
    ] {
        let port = closed_port();
        let proxy = Settings::http_to(&[&port])
            .group_with("check", check)
            .group_with("queue", "{ timeout = \"1m\" }")
            .start();
        std::thread::scope(|scope| {
            let client = scope.spawn(|| proxy.client().post("/", b"order").text());
            eventually("the request waits", || {
                proxy.api().get("/v1/status").json()["groups"][0]["waiting"] == 1
            });
            proxy.wait_for_metric("weir_backend_up", &[], 0.0);
            eventually("the log says that requests wait", || {
                proxy
                    .stderr()
                    .contains("no available backend: requests wait")
            });
            assert!(!proxy.stderr().contains("requests fail"));
            let _back = Upstream::http_at(port.clone(), |_| ServerResponse::text("back"));
            assert_eq!(client.join().unwrap(), "back", "{check}");
        });
    }
}
