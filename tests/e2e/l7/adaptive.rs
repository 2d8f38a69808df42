//! The adaptive policy, tested end to end.

use serde_json::json;

use crate::support::{ServerResponse, Settings, Upstream, eventually};

/// Sends `count` requests, one after the other; returns how many each of three backends got.
fn shares(proxy: &crate::support::Proxy, count: usize, names: [&str; 3]) -> [usize; 3] {
    let mut client = proxy.client();
    let responses: Vec<String> = (0..count).map(|_| client.get("/").text()).collect();
    names.map(|name| {
        responses
            .iter()
            .filter(|response| **response == name)
            .count()
    })
}

fn adaptive(upstreams: [&Upstream; 3], retries: &str) -> Settings {
    Settings::http_to(&[])
        .member(upstreams[0], "id = \"one\"")
        .member(upstreams[1], "id = \"two\"")
        .member(upstreams[2], "id = \"slow\"")
        .group_with("policy", "\"adaptive\"")
        .group_with("retries", retries)
}

#[test]
fn failing_backend_gets_little_traffic_and_says_so() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let broken = Upstream::http(|_| ServerResponse::new(404, "", b"broken"));
    let proxy = adaptive([&one, &two, &broken], "0").start();
    let line = "backend app/slow is unreliable: its rate of errors";
    eventually("the backend is reported", || {
        shares(&proxy, 10, ["one", "two", "broken"]);
        proxy.stderr().contains(line)
    });
    let shares = shares(&proxy, 90, ["one", "two", "broken"]);
    assert!(shares[2] < 15, "{shares:?}");
    assert_eq!(proxy.stderr().matches(line).count(), 1);

    let backends = proxy.api().get("/v1/backends").expect(200);
    let reason = backends["items"][2]["avoided"].as_str();
    assert!(
        reason.is_some_and(|why| why.contains("errors")),
        "{backends}"
    );
    let status = proxy.api().get("/v1/status").expect(200);
    assert!(status["attention"].to_string().contains(line), "{status}");
    let said = proxy.api().post("/v1/explain", json!({})).expect(200);
    let trust = said["candidates"][2]["estimate"]["trust"].as_f64();
    assert!(trust.is_some_and(|trust| trust < 0.5), "{said}");
    let pace = "weir_backend_pace_ratio";
    assert!(proxy.metrics().count(pace, &[("backend", "one")]) > 0.0);
}

/// Starts a backend that responds at once and reports `in_flight` requests in total.
fn laden(name: &'static str, in_flight: u32) -> Upstream {
    Upstream::http(move |request| match request.target() {
        "/load" => {
            let said = format!("TEXT named_metrics.requests_in_flight={in_flight}");
            ServerResponse::new(200, &format!("Endpoint-Load-Metrics: {said}\r\n"), b"")
        }
        _ => ServerResponse::text(name),
    })
}

#[test]
fn load_probes_steer_requests_away_from_a_busy_backend() {
    let (one, two, slow) = (laden("one", 0), laden("two", 0), laden("slow", 40));
    let settings = adaptive([&one, &two, &slow], "2");
    let proxy = settings.group_with("probe", "{ timeout = \"2s\" }").start();
    // A backend gets its next probe only after weir has read the response to the last one.
    eventually("all backends were probed twice", || {
        [&one, &two, &slow]
            .iter()
            .all(|backend| backend.requests().len() >= 2)
    });
    let results = [("result", "ok")];
    assert!(proxy.metrics().count("weir_load_probes_total", &results) >= 3.0);
    // Only the probes distinguish the three backends.
    let shares = shares(&proxy, 90, ["one", "two", "slow"]);
    assert!(shares[2] <= 3, "{shares:?}");
    assert!(slow.accepted() <= 3, "probes reuse their connection");
}

#[test]
fn failing_load_probes_do_not_affect_requests() {
    let responses = [("one", 404), ("two", 404), ("slow", 500)];
    let upstreams = responses.map(|(name, status)| {
        Upstream::http(move |request| match request.target() {
            "/load" => ServerResponse::new(status, "", b"what?"),
            _ => ServerResponse::text(name),
        })
    });
    let settings = adaptive([&upstreams[0], &upstreams[1], &upstreams[2]], "2");
    let proxy = settings.group_with("probe", "{ rate = 2 }").start();
    eventually("all backends were probed", || {
        let metrics = proxy.metrics();
        metrics.count("weir_load_probes_total", &[("result", "not_understood")]) >= 6.0
    });
    let shares = shares(&proxy, 90, ["one", "two", "slow"]);
    assert_eq!(shares.iter().sum::<usize>(), 90, "{shares:?}");
}
