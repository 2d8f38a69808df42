//! Tests of malicious content that an attacker with access to etcd can write.

use weir_runtime::clock::unix_time;

use super::super::layout::PARTS_BYTES_MAX;
use super::*;

/// Writes a change and its head, as an attacker with access to etcd can. A signature is kept.
pub(super) async fn forge(
    server: &EtcdServer,
    change: serde_json::Value,
    records: &[(&str, &str)],
) {
    let mut client = client_of(server).await;
    let head = client.get("/test/head".to_owned(), None).await.unwrap();
    let text = String::from_utf8(head.kvs[0].value.clone()).unwrap();
    let (head, signature) = text.split_once('\n').unwrap_or((&text, ""));
    let mut head: serde_json::Value = serde_json::from_str(head).unwrap();
    let revision = change["revision"].as_u64().unwrap();
    let records = records.iter();
    let records = records.map(|(key, record)| ((*key).to_owned(), record.as_bytes().to_vec()));
    let content = Content {
        revision: Revision(revision),
        records: records.collect(),
    };
    head["revision"] = revision.into();
    head["hash"] = digest::hash_content(&content.into()).into();
    let key = KeyLayout("/test/".to_owned()).change(revision);
    client
        .put(key, change.to_string().into_bytes(), None)
        .await
        .unwrap();
    let head = format!("{head}\n{signature}");
    let head = head.trim_end().to_owned();
    client
        .put("/test/head".to_owned(), head.into_bytes(), None)
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn numbers_nobody_could_have_written_are_rejected_and_end_no_node() {
    let server = EtcdServer::start();
    let one = store(&server, "one").await;
    commit(&one, vec![write("key", "1")]).await;
    let all = [("key", "1")];
    for bytes in [PARTS_BYTES_MAX as u64 + 1, 1_000_000_000_000, u64::MAX] {
        let parts = serde_json::json!({"id": "x", "bytes": bytes});
        let change = serde_json::json!({"revision": 2, "token": 1, "parts": parts});
        forge(&server, change, &all).await;
        let error = one.load().await.unwrap_err().to_string();
        assert!(error.contains("parts"), "{error}");
        // A node that starts now rejects it too, and uses its local copy.
        let again = Etcd::new(&settings(&server, "one"), signing(&[]));
        let states = again.begin().await.unwrap();
        assert_eq!(states[0].revision, Revision(1));
    }
    for revision in [u64::MAX, u64::MAX - 1, 1 << 40] {
        let change = serde_json::json!({"revision": revision, "token": 1, "writes": {}});
        forge(&server, change, &all).await;
        let error = one.load().await.unwrap_err().to_string();
        assert!(error.contains("invalid revision"), "{error}");
    }
}

/// Without a key, nodes follow a forged revision, but it must not use up all numbers.
#[tokio::test]
#[ignore = "needs etcd"]
async fn changes_are_made_after_the_highest_revision_that_can_be_forged() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    commit(&one, vec![write("key", "1")]).await;
    let mut client = client_of(&server).await;
    let base = KeyLayout("/test/".to_owned()).part("x", 0);
    let all = serde_json::json!({"key": "1"}).to_string();
    let value = all.clone().into_bytes();
    client.put(base, value, None).await.unwrap();
    let mut forged = 0;
    for revision in [u64::MAX >> 29, 16 * unix_time().as_secs()] {
        let head = serde_json::json!({
            "layout": STORE_FORMATS.oldest,
            "store": one.shared.lock().store, "revision": revision,
            "hash": one.shared.lock().hash,
            "base": {"revision": revision, "parts": {"id": "x", "bytes": all.len()}},
        });
        let head = head.to_string().into_bytes();
        client
            .put("/test/head".to_owned(), head, None)
            .await
            .unwrap();
        match one.load().await {
            Ok(content) => forged = content.revision.0,
            Err(error) => assert!(error.to_string().contains("cannot have reached"), "{error}"),
        }
    }
    assert!(forged > 1 << 34, "{forged}");
    let made = commit(&one, vec![write("key", "2")]).await;
    assert_eq!(made, Revision(forged + 1));
    let deadline = Instant::now() + PATIENCE;
    while two.load().await.map(|content| content.revision) != Ok(made) {
        assert!(Instant::now() < deadline, "not followed");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
