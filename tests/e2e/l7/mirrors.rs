//! Copies of requests for a second group.

use serde_json::json;

use crate::support::{Settings, Upstream};

#[test]
fn mirror_is_explained_counted_and_follows_changes_of_its_group() {
    let [app, first, second] = ["app", "first", "second"].map(Upstream::named);
    let proxy = Settings::http_to(&[&app])
        .route(
            "path_prefix = \"/\"\ngroup = \"app\"\nmirror = { group = \"copy\" }\n\
             ignore_client_abort = true",
        )
        .group_with("retry", "{ on = [\"non-idempotent\"] }")
        .group("copy", &[&first])
        .with_store()
        .start();
    assert_eq!(proxy.client().post("/", b"one").text(), "app");
    first.wait_for_requests(1);
    assert_eq!(first.only_request().body, b"one");
    proxy.wait_for_metric("weir_mirror_requests_total", &[("result", "sent")], 1.0);

    let api = proxy.api();
    assert_eq!(
        api.post("/v1/explain", json!({"path": "/"})).expect(200)["handling"],
        json!([
            "mirror: group copy gets 100% of requests with a body of up to 64KiB",
            "retries: also of POST and other non-idempotent methods",
            "retries: on the same backend, because there is no other",
            "if the client leaves, the request goes on",
        ])
    );
    let removal = api.delete("/v1/groups/copy");
    assert!(
        removal.status() >= 400 && removal.text.contains("mirror"),
        "{}",
        removal.text
    );
    let group = json!({"backends": [second.address()]});
    api.put("/v1/groups/copy?wait=node", group).expect(200);
    assert_eq!(proxy.client().post("/", b"two").text(), "app");
    second.wait_for_requests(1);
    assert_eq!(first.request_count(), 1);
}
