//! Resources that are missing in a list.

use std::time::Duration;

use super::*;
use crate::kinds::WatchScope;
use crate::known::{KnownResources, ListOrigin};

const KIND: ResourceKind = ResourceKind::EndpointSlice;
const NOW: Duration = Duration::from_secs(1000);

/// Lists slices of the Service `one`. An empty `cluster` does not have the kind.
fn list(known: &mut KnownResources, cluster: &str, version: u64, names: &[&str]) {
    let slices = names.iter().filter_map(|name| {
        let labels = json!({"kubernetes.io/service-name": &name[..3]});
        let metadata = json!({"namespace": "a", "name": name, "labels": labels});
        ResourceRecord::from_resource(KIND, json!({"metadata": metadata, "endpoints": [{}]}))
    });
    let cluster = cluster.to_owned();
    let origin = (!cluster.is_empty()).then_some(ListOrigin { cluster, version });
    known.put_list(&scope(), origin, slices.collect(), NOW);
}

fn scope() -> WatchScope {
    let namespace = "".into();
    WatchScope {
        kind: KIND,
        namespace,
    }
}

fn has(known: &KnownResources, name: &str) -> bool {
    known.record(&KIND.id("a", name)).is_some()
}

#[test]
fn missing_resource_is_kept_only_if_the_api_server_has_lost_data() {
    for (cluster, version, is_kept) in [
        ("x", 11, false),
        ("x", 9, true),
        ("y", 11, true),
        ("", 0, true),
    ] {
        let mut known = KnownResources::new(&[scope()]);
        list(&mut known, "x", 10, &["one-1"]);
        list(&mut known, cluster, version, &[]);
        assert_eq!(has(&known, "one-1"), is_kept, "{cluster} {version}");
    }
}

#[test]
fn lost_resource_outlasts_lists_and_restarts_until_it_is_replaced_or_expires() {
    let mut known = KnownResources::new(&[scope()]);
    list(&mut known, "x", 10, &["one-1", "two-1"]);
    list(&mut known, "y", 1, &[]);
    let mut known = KnownResources::from_cache(&known.to_cache(), &[scope()]).unwrap();
    list(&mut known, "y", 2, &["one-2"]);
    assert_eq!(
        ["one-1", "one-2", "two-1"].map(|it| has(&known, it)),
        [false, true, true]
    );
    assert_eq!(known.forget_lost(NOW - Duration::from_secs(1)), 0);
    assert_eq!(known.forget_lost(NOW), 1);
    assert!(has(&known, "one-2") && !has(&known, "two-1"));
}
