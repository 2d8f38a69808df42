//! Access rules of a running node: shared by its workers, changed through the API, and counted.

use serde_json::json;

use crate::support::{Client, Settings, Upstream};

#[test]
fn workers_share_the_limits_that_the_api_sets() {
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).workers("2").start();
    let api = proxy.api();
    let limit = json!({"rate_limit": {"requests": 20, "per": "1h"}});
    api.patch("/v1/listeners/web?wait=node", limit).expect(200);
    // Each connection goes to any of the two workers.
    let statuses = (0..40).map(|_| Client::connect(proxy.address()).get("/").status());
    let statuses: Vec<u16> = statuses.collect();
    let passed = statuses.iter().filter(|status| **status == 200);
    assert_eq!(passed.count(), 20);
    assert!(statuses.ends_with(&[429; 20]), "{statuses:?}");
    let said = proxy.ctl().weir(&["explain", "http://h/"]);
    assert!(!said.out.contains("admits only some clients"), "{said:?}");
    let limited = [("fault", "rate_limited")];
    proxy.wait_for_metric("weir_listener_faults_total", &limited, 20.0);

    let limit = json!({"rate_limit": {"requests": 1, "zone": "all", "exempt": "127.0.0.0/8"}});
    api.patch("/v1/listeners/web?wait=node", limit).expect(200);
    let said = proxy
        .ctl()
        .weir(&["explain", "http://h/", "--client", "127.0.0.1"]);
    let line = "for each client address, in zone all; this client is exempt\n";
    assert!(said.out.contains(line), "{said:?}");

    let rules = json!({"rate_limit": [], "deny": ["127.0.0.0/8"]});
    api.patch("/v1/listeners/web?wait=node", rules).expect(200);
    assert_eq!(proxy.client().get("/").status(), 403);
    let asks = json!({"host": "h", "client": "127.0.0.1"});
    let explained = api.post("/v1/explain", asks).expect(200);
    assert_eq!(explained["outcome"], "denied");
    assert_eq!(explained["denied_by"], "listener web");
    let said = proxy
        .ctl()
        .weir(&["explain", "http://h/", "--client", "127.0.0.1"]);
    assert!(
        said.out.contains("listener web denies access: 403"),
        "{said:?}"
    );
}
