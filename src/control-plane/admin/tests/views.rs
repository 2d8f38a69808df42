//! Tests that all views agree on what a failure is.

use serde_json::Value;
use strum::VariantArray;
use tokio::task::JoinSet;
use weir_balance::route::site::{EndedRequest, RoutePosition};
use weir_base::fault::Fault;
use weir_control::tables::metadata::TableMetadata;
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;
use weir_telemetry::outcome::Outcome;

use super::*;

const CONFIG: &str = "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n\
                      [[site]]\nname = 'a'\nhosts = 'a'\nbackends = ['127.0.0.1:8000']\n\
                      [[site]]\nname = 'b'\nhosts = 'b'\nreturn = { status = 200 }";

#[tokio::test]
async fn views_agree_on_every_fault_before_and_after_the_head() {
    let mut cases = Vec::from([200, 404, 500].map(|status| (status, Outcome::from_status(status))));
    for &fault in Fault::VARIANTS {
        for (status, is_overdue) in [
            (fault.status(), false),
            (fault.status(), true),
            (200, false),
        ] {
            let case = (status, Outcome::new(status, Some(fault), is_overdue));
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
    }
    let comparisons = cases
        .into_iter()
        .map(|(status, outcome)| compare_views(status, outcome));
    JoinSet::from_iter(comparisons).join_all().await;
}

/// Counts ten equal requests, and asks each view whether they were served.
async fn compare_views(status: u16, outcome: Outcome) {
    let config = weir_config::load(CONFIG, "weir.toml").unwrap();
    let mut registry = Registry::new(2);
    let table = plan(&config, &Resolved::default(), Epoch(1), &mut registry).table;
    let monitor = Monitor::new("one".into(), &[], &HealthHandle::new(&Arc::default()));
    monitor.adopt(&table);
    let site = site_with(|sources| {
        let view = TableMetadata::new(Arc::clone(&table), registry, Vec::new(), None);
        sources.node.view.store(Some(Arc::new(view)));
        sources.node.monitor = monitor.clone();
    })
    .await;
    let json = async |path| serde_json::from_str::<Value>(&fetch(&site, path).await.2).unwrap();
    json("/v1/traffic").await;

    let listener = table.listeners.iter().flatten().next().unwrap();
    let request = EndedRequest {
        route: Some(RoutePosition { site: 0, route: 0 }),
        backend: Some(&table.groups[0].backends()[0]),
        client: None.into(),
        status,
        outcome: outcome.kind(),
    };
    for _ in 0..10 {
        request.count(listener, WorkerId(1));
        monitor.measure();
    }
    let system = monitor.system(&[]);
    // The map reuses a measurement for almost a second.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let state = json("/v1/status?sites&backends").await;
    let attention = state["attention"].to_string();
    let traffic = json("/v1/traffic").await;
    let history = json("/v1/traffic/history").await;
    let metrics = fetch(&site, "/metrics").await.2;
    let mut views = vec![
        ("availability", system.availability == Some(0.0)),
        (
            "attention for the site",
            attention.contains("site a: 100.0 %"),
        ),
        (
            "attention for the listener",
            attention.contains("listener web: 100.0 %"),
        ),
        ("site", state["sites"][0]["failures"] == 10),
        ("backend", state["backends"][0]["unserved"] == 10),
        ("top", traffic["total"]["failures"] != 0.0),
        ("dashboard", traffic["listeners"][0]["health"] == "failing"),
        ("history", history["samples"][0]["failures"] != 0.0),
        (
            "alert",
            metrics.contains("weir_requests_unserved_ratio{site=\"a\"} 1"),
        ),
    ];
    for path in [
        "/v1/traffic/sites",
        "/v1/traffic/groups",
        "/v1/traffic/backends",
    ] {
        views.push((path, json(path).await["rows"][0]["health"] == "failing"));
    }
    for (view, shows_failure) in views {
        assert_eq!(
            shows_failure,
            outcome.is_unserved(),
            "{view}: {status}, {outcome:?}"
        );
    }
    let kind = outcome.kind().name();
    let line = format!("weir_site_outcomes_total{{site=\"a\",outcome=\"{kind}\"}} 10");
    assert!(metrics.contains(&line), "{line}");
}
