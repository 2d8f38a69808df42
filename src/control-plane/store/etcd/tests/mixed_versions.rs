//! Tests with nodes of other versions, which exist only as their reports.

use std::collections::BTreeSet;

use weir_cluster::{Formats, NodeVersion};

use super::super::versions::report;
use super::*;

const POLICY: &str = "group.policy = \"adaptive\"";

/// Writes the report of a node that reads these formats, and lacks these terms.
async fn report_of(store: &Etcd, name: &str, formats: Formats, lacks: &[&str]) {
    let version = NodeVersion {
        version: "0.0.1".into(),
        store: formats,
        ..NodeVersion::own()
    };
    let mut vocabulary = weir_config::vocabulary();
    vocabulary.retain(|term| !lacks.contains(&term.as_str()));
    let reported = report(&store.shared, name, version, &vocabulary, &mut None).await;
    assert!(reported.is_ok());
}

/// Returns the nodes that do not know the policy.
async fn older_nodes(store: &Etcd) -> Vec<String> {
    let terms = vec!["group.policy".to_owned(), POLICY.to_owned()];
    let unknown = store.unknown_terms(terms).await.unwrap();
    assert!(unknown.iter().all(|unknown| unknown.term == POLICY));
    let nodes = unknown.into_iter().flat_map(|unknown| unknown.nodes);
    nodes.map(|node| node.key).collect()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn node_that_is_away_holds_back_terms_and_formats_until_it_is_upgraded_or_forgotten() {
    let server = EtcdServer::start();
    let one = store_with(&server, "one", &[1]).await;
    let own = Formats::new(5, 6);
    // Without reports from before, so that the test need not wait for those to be read again.
    let format = async || VersionReports::default().format(&one.shared, own).await;
    for name in ["a", "b"] {
        report_of(&one, name, Formats::new(4, 5), &[POLICY]).await;
    }
    let outsider = Etcd::new(&settings(&server, "outsider"), signing(&[2]));
    report_of(&outsider, "c", Formats::new(1, 1), &[POLICY]).await;
    let both = ["/test/version/a", "/test/version/b"];
    assert_eq!(older_nodes(&one).await, both);
    assert_eq!(format().await, Ok(5));

    report_of(&one, "a", own, &[]).await;
    assert_eq!(older_nodes(&one).await, both[1..]);
    assert_eq!(format().await, Ok(5));

    let mut client = client_of(&server).await;
    let forget = Txn {
        and_then: vec![TxnOp::delete(both[1].to_owned(), None)],
        ..Txn::default()
    };
    client.txn(forget).await.unwrap();
    assert_eq!(older_nodes(&one).await, [""; 0]);
    assert_eq!(format().await, Ok(6));

    // A node that is registered and has no report.
    let lease = client.grant_lease(600).await.unwrap();
    let key = "/test/node/d".to_owned();
    client.put(key, Vec::new(), Some(lease)).await.unwrap();
    assert_eq!(format().await, Ok(5));

    report_of(&one, "e", Formats::new(6, 7), &[]).await;
    let error = format().await.unwrap_err().to_string();
    assert!(error.contains("e reads formats 6 to 7"), "{error}");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn attempts_to_report_share_one_lease() {
    let server = EtcdServer::start();
    let one = store(&server, "one").await;
    // etcd grants the lease, and then rejects a request of this size.
    let terms = BTreeSet::from(["x".repeat(1600 * 1024)]);
    let mut granted = None;
    let rejected = report(&one.shared, "a", NodeVersion::own(), &terms, &mut granted).await;
    assert!(
        matches!(rejected, Err(EtcdError::Rejected(_))),
        "{rejected:?}"
    );
    let first = granted.unwrap();

    let terms = BTreeSet::new();
    let reported = report(&one.shared, "a", NodeVersion::own(), &terms, &mut granted).await;
    reported.unwrap();
    let mut client = client_of(&server).await;
    for key in ["/test/version/a", "/test/vocabulary/a"] {
        let stored = client.get(key.to_owned(), None).await.unwrap();
        assert_eq!(stored.kvs[0].lease, first, "{key}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn unreadable_format_prevents_a_start_from_the_copy_unless_it_is_forged() {
    let server = EtcdServer::start();
    let one = store_with(&server, "one", &[1]).await;
    one.commit(Revision(0), Vec::new()).await.unwrap();
    let mut client = client_of(&server).await;
    for (key, starts) in [(2, true), (1, false)] {
        let head = signing(&[key]).seal("head", b"{\"layout\":200}".to_vec());
        let key = "/test/head".to_owned();
        client.put(key, head, None).await.unwrap();
        let again = Etcd::new(&settings(&server, "one"), signing(&[1]));
        let begun = again.begin().await;
        assert_eq!(begun.is_ok(), starts, "{begun:?}");
        let error = again.load().await.unwrap_err();
        assert!(matches!(error, StoreError::Format { found: 200, .. }));
    }
}
