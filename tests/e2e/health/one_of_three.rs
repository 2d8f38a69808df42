//! With one healthy backend of three, it serves every request, however the others fail. Also covers
//! panic mode, which begins without that one.

use std::time::Duration;

use serde_json::json;

use super::{becomes, thought_of};
use crate::support::{Proxy, ServerResponse, Settings, Upstream, closed_port, eventually};

const REQUESTS: usize = 10_000;

/// Returns a group whose first backend is healthy; the others are `b1` and `b2`.
fn settings(healthy: &Upstream) -> Settings {
    Settings::http_to(&[])
        .workers("2")
        .group_with("outlier", "{ max_ejection_percent = 100 }")
        .member(healthy, "id = \"b0\"")
}

const B1: &str = "id = \"b1\"";
const B2: &str = "id = \"b2\"";

/// Sends requests until both other backends are down, then asserts that the healthy one serves
/// every request.
fn healthy_one_serves_all(proxy: &Proxy) {
    eventually("two of three are down", || {
        (0..20).for_each(|_| drop(proxy.client().get("/")));
        ["b1", "b2"].map(|id| thought_of(proxy, id)["status"] == "down") == [true; 2]
    });
    std::thread::sleep(Duration::from_secs(1));
    let mut clients = [(); 4].map(|()| proxy.client());
    let responses = (0..REQUESTS).map(|number| clients[number % 4].get("/").text());
    assert_eq!(responses.filter(|text| text == "healthy").count(), REQUESTS);
}

#[test]
#[ignore = "takes a while"]
fn healthy_one_of_three_serves_all_requests_when_two_fail_their_checks() {
    let healthy = Upstream::named("healthy");
    let sick = || {
        Upstream::http(|request| match request.target() {
            "/health" => ServerResponse::new(404, "", b""),
            _ => ServerResponse::text("sick"),
        })
    };
    let (one, two) = (sick(), sick());
    let check = "{ kind = \"http\", path = \"/health\", interval = \"100ms\", timeout = \"10s\" }";
    let proxy = settings(&healthy)
        .member(&one, B1)
        .member(&two, B2)
        .group_with("check", check)
        .start();
    healthy_one_serves_all(&proxy);
}

#[test]
#[ignore = "takes a while"]
fn healthy_one_of_three_serves_all_requests_when_heartbeats_of_two_are_missing() {
    let [healthy, one, two] = ["healthy", "silent", "silent"].map(Upstream::named);
    let proxy = settings(&healthy)
        .member(&one, B1)
        .member(&two, B2)
        .group_with("check", "{ heartbeat_timeout = \"500ms\" }")
        .start();
    for id in ["b1", "b2"] {
        let beat = json!({"server_id": id, "incarnation": 1, "sequence": 1, "active": 0});
        proxy.api().post("/v1/heartbeat", beat).expect(200);
    }
    healthy_one_serves_all(&proxy);
}

#[test]
#[ignore = "takes a while"]
fn healthy_one_of_three_serves_all_requests_when_two_refuse_connections() {
    let healthy = Upstream::named("healthy");
    let (one, two) = (closed_port(), closed_port());
    let proxy = settings(&healthy).member(&one, B1).member(&two, B2).start();
    healthy_one_serves_all(&proxy);
}

#[test]
#[ignore = "takes a while"]
fn healthy_one_of_three_serves_all_requests_when_two_reset_connections() {
    let healthy = Upstream::named("healthy");
    let resetting = || {
        Upstream::scripted(|mut connection| {
            if connection.try_request().is_ok() {
                connection.into_wire().reset();
            }
        })
    };
    let (one, two) = (resetting(), resetting());
    let proxy = settings(&healthy).member(&one, B1).member(&two, B2).start();
    healthy_one_serves_all(&proxy);
}

#[test]
fn healthy_one_of_three_serves_all_requests_when_two_return_500() {
    let healthy = Upstream::named("healthy");
    let broken = || Upstream::http(|_| ServerResponse::new(500, "", b"broken"));
    let (one, two) = (broken(), broken());
    let proxy = settings(&healthy).member(&one, B1).member(&two, B2).start();
    healthy_one_serves_all(&proxy);
}

#[test]
fn panic_mode_is_shown_wherever_health_is_shown() {
    let healthy = Upstream::named("healthy");
    let broken = || Upstream::http(|_| ServerResponse::new(500, "", b"broken"));
    let (one, two) = (broken(), broken());
    let proxy = settings(&healthy).member(&one, B1).member(&two, B2).start();
    let api = proxy.api();
    let panics = || api.get("/v1/status").expect(200)["groups"][0]["panics"] == true;
    eventually("two are ejected", || {
        (0..20).for_each(|_| drop(proxy.client().get("/")));
        ["b1", "b2"].map(|id| thought_of(&proxy, id)["status"] == "down") == [true; 2]
    });
    assert!(!panics());
    proxy.ctl().run("backend drain app b0 --force");
    eventually("no other backend is left", panics);
    assert_eq!(proxy.client().get("/").status(), 500);
    assert_eq!(thought_of(&proxy, "b1")["group_panics"], true);
    assert_eq!(thought_of(&proxy, "b1")["used_in_panic"], true);
    assert_eq!(thought_of(&proxy, "b0")["used_in_panic"], false);
    let metrics = proxy.metrics();
    assert_eq!(metrics.sum("weir_group_panics", &[]), Some(1.0));
    let ctl = proxy.ctl();
    for shown in ["backend list", "status"] {
        let text = ctl.run(shown);
        assert!(text.contains("panic mode"), "{shown}: {text}");
    }
    let asked = json!({"path": "/"});
    assert_eq!(api.post("/v1/explain", asked).expect(200)["panics"], true);
    let begins = "group app: no backend works, using ejected ones (panic mode)";
    eventually("it is logged", || proxy.stderr().contains(begins));

    let passed = json!({"server_id": "b1"});
    api.post("/v1/rpc/health_check_passed", passed).expect(200);
    becomes(&proxy, "b1", "up");
    eventually("panic mode ends", || {
        !panics() && proxy.stderr().contains("group app: panic mode ends")
    });
}
