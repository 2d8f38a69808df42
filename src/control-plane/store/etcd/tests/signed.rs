//! Tests of nodes with keys: they follow only what one of these keys has signed.

use super::hostile::forge;
use super::*;

fn change(revision: u64) -> serde_json::Value {
    serde_json::json!({"revision": revision, "token": 1, "writes": {"key": "forged"}})
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_revision_that_the_cluster_has_not_signed_is_ignored_until_the_store_is_restored() {
    let server = EtcdServer::start();
    let one = store_with(&server, "one", &[1]).await;
    let two = store_with(&server, "two", &[1]).await;
    let made = commit(&one, vec![write("key", "1")]).await;
    let mut heard = two.follow().unwrap();
    until(&mut heard, |feed| feed.content.revision == made).await;
    forge(&server, change(2), &[("key", "forged")]).await;
    // A forged change with a number that honest changes reach later.
    let key = KeyLayout("/test/".to_owned()).change(5);
    let mut client = client_of(&server).await;
    let later = change(5).to_string().into_bytes();
    client.put(key, later, None).await.unwrap();
    let told = |feed: &StoreFeed| match &feed.sight {
        Reachability::Untrusted(why) => why.contains("revision 2 of the store is not signed"),
        _ => false,
    };
    let feed = until(&mut heard, told).await;
    assert_eq!(feed.content.records["key"], b"1", "the last good revision");
    assert!(one.commit(made, vec![write("key", "2")]).await.is_err());
    // A new node has nothing that it could serve, and a restarted one its copy.
    let new = Etcd::new(&settings(&server, "new"), signing(&[1]));
    assert!(new.begin().await.is_err());
    let again = Etcd::new(&settings(&server, "one"), signing(&[1]));
    assert_eq!(again.begin().await.unwrap()[0].records["key"], b"1");
    let restored = one
        .restore(made, vec![write("key", "1")], BTreeSet::new())
        .await;
    assert!(restored.is_ok_and(|revision| revision > Revision(2)));
    until(&mut heard, |feed| feed.sight == Reachability::Current).await;
    for value in ["3", "4", "5", "6"] {
        commit(&two, vec![write("key", value)]).await;
        assert_eq!(one.load().await.unwrap().records["key"], value.as_bytes());
    }
    new.begin().await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_key_is_added_and_replaced_while_nodes_follow_each_other() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    commit(&one, vec![write("key", "1")]).await;
    two.load().await.unwrap();
    until_copied(&settings(&server, "one").path, 1).await;
    drop(one);
    commit(&two, vec![write("key", "unsigned")]).await;
    // The first node with the key starts from its copy and signs what it serves.
    let one = Etcd::new(&settings(&server, "one"), signing(&[1]));
    assert_eq!(one.begin().await.unwrap()[0].revision, Revision(1));
    let all = || vec![write("key", "1")];
    let restored = one
        .restore(Revision(1), all(), BTreeSet::new())
        .await
        .unwrap();
    // The other node follows, but an unsigned change would stop all nodes that have the key.
    assert_eq!(two.load().await.unwrap().revision, restored);
    let rejected = two.commit(restored, all()).await.unwrap_err().to_string();
    assert!(rejected.contains("has no cluster.key_file"), "{rejected}");
    let two = store_with(&server, "two", &[1, 2]).await;
    commit(&two, vec![write("key", "2")]).await;
    one.load().await.unwrap();
    let one = store_with(&server, "one", &[2, 1]).await;
    let now = one.load().await.unwrap().revision;
    let restored = one.restore(now, all(), BTreeSet::new()).await.unwrap();
    assert_eq!(two.load().await.unwrap().revision, restored);
    store_with(&server, "new", &[2]).await;
}
