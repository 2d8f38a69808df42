//! Tests with a real etcd: guarantees that must hold in spite of failures.

use std::path::Path;
use std::time::Duration;

use weir_fixtures::etcd::EtcdServer;

use super::client::EtcdClient;
use super::layout::Mark;
use super::messages::{RangeResponse, Txn, TxnOp};
use super::settling::SETTLED_AFTER;
use super::*;
use crate::Embedded;

mod hostile;
mod mixed_versions;
mod signed;

/// Time limit for each step, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns settings for a node with its own local copy.
pub(crate) fn settings(server: &EtcdServer, node: &str) -> StoreConfig {
    StoreConfig {
        path: server.copy_of(node),
        etcd: vec![server.url()],
        prefix: "/test/".to_owned(),
        timeout: Duration::from_secs(5),
        ..StoreConfig::default()
    }
}

async fn client_of(server: &EtcdServer) -> EtcdClient {
    let member = &server.url();
    let keep_alive = PATIENCE;
    let options = client::Options {
        keep_alive,
        ..client::Options::default()
    };
    EtcdClient::connect(member, options).await.unwrap()
}

/// Returns a store that has read the current content.
async fn store(server: &EtcdServer, node: &str) -> Etcd {
    store_with(server, node, &[]).await
}

/// Does the same for a node with these keys.
async fn store_with(server: &EtcdServer, node: &str, keys: &[u8]) -> Etcd {
    let store = Etcd::new(&settings(server, node), signing(keys));
    let deadline = Instant::now() + PATIENCE;
    loop {
        match store.begin().await {
            Ok(_) => return store,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn signing(keys: &[u8]) -> SigningKeys {
    let keys: Vec<[u8; 32]> = keys.iter().map(|key| [*key; 32]).collect();
    SigningKeys::new(&keys)
}

/// Returns an empty store, for the contract tests.
pub(crate) async fn empty(server: &EtcdServer) -> Etcd {
    store(server, "contract").await
}

fn write(key: &str, record: &str) -> Write {
    (key.to_owned(), Some(record.as_bytes().to_vec()))
}

async fn until(following: &mut Following, holds: impl FnMut(&StoreFeed) -> bool) -> StoreFeed {
    let waiting = tokio::time::timeout(PATIENCE, following.feed.wait_for(holds));
    waiting.await.expect("in time").unwrap().clone()
}

/// Returns a transaction that removes all keys of the store.
fn deletion() -> Txn {
    let all = TxnOp::delete("/test/".to_owned(), Some("/test0".to_owned()));
    Txn {
        and_then: vec![all],
        ..Txn::default()
    }
}

async fn commit(store: &Etcd, writes: Vec<Write>) -> Revision {
    let now = store.load().await.unwrap().revision;
    store.commit(now, writes).await.unwrap()
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn what_one_node_writes_another_hears() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    let mut heard = two.follow().unwrap();
    for number in 1..=5 {
        let made = commit(&one, vec![write("key", &number.to_string())]).await;
        assert_eq!(made, Revision(number));
        let feed = until(&mut heard, |feed| feed.content.revision == made).await;
        assert_eq!(feed.content.records["key"], number.to_string().into_bytes());
    }
    // The later commit gets a conflict, and its node then has the current state.
    assert!(heard.stats.watch_events.read() > 0, "the bell rings");
    let late = two.commit(Revision(4), vec![write("key", "lost")]).await;
    assert_eq!(late, Err(StoreError::Conflict { now: Revision(5) }));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn many_large_changes_are_whole_for_whoever_comes_late() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    // More operations and more bytes than etcd accepts in one request.
    let many = (0..3000).map(|number| write(&format!("key/{number}"), &"x".repeat(1000)));
    commit(&one, many.collect()).await;
    two.load().await.unwrap();
    for number in 0..backlog::CHANGES_MIN + 3 {
        commit(
            &one,
            vec![
                write("count", &number.to_string()),
                (format!("key/{number}"), None),
            ],
        )
        .await;
    }
    // Small changes do not pay for a base, but the removal of most records does.
    assert_eq!(one.shared.lock().base, None);
    let late = store(&server, "late").await;
    assert_eq!(late.load().await.unwrap(), one.load().await.unwrap());
    let most = (1000..3000).map(|number| (format!("key/{number}"), None));
    commit(&late, most.collect()).await;
    one.load().await.unwrap();
    commit(&one, vec![write("count", "last")]).await;
    let now = one.load().await.unwrap();
    // One node knows an old state, and one knows nothing.
    assert_eq!(two.load().await.unwrap(), now);
    assert_eq!(store(&server, "three").await.load().await.unwrap(), now);
    let mut client = client_of(&server).await;
    let all = KeysRequest {
        key: b"/test/".to_vec(),
        range_end: b"/test0".to_vec(),
        keys_only: true,
    };
    let all = client.call("/etcdserverpb.KV/Range", all).await;
    let all: RangeResponse = all.unwrap();
    let is_hash = |key: &[u8]| key.starts_with(b"/test/hash/");
    let kept = all.kvs.iter().filter(|kv| !is_hash(&kv.key)).count();
    assert!(
        kept < 20,
        "a new base replaces older keys, but {kept} are left"
    );
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeysRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
    #[prost(bool, tag = "8")]
    keys_only: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Compaction {
    #[prost(int64, tag = "1")]
    revision: i64,
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn compaction_and_a_restart_of_etcd_are_no_more_than_a_pause() {
    let mut server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    let mut heard = two.follow().unwrap();
    commit(&one, vec![write("key", "1")]).await;
    until(&mut heard, |feed| feed.content.revision == Revision(1)).await;
    server.kill();
    until(&mut heard, |feed| {
        matches!(feed.sight, Reachability::Away(_))
    })
    .await;
    assert_eq!(
        heard.feed.borrow().content.revision,
        Revision(1),
        "the last state is kept"
    );
    let rejected = one.commit(Revision(1), vec![write("key", "lost")]).await;
    assert!(
        matches!(rejected, Err(StoreError::Failed(_))),
        "{rejected:?}"
    );
    server.start_again();
    store(&server, "three").await;
    let made = commit(&one, vec![write("key", "2")]).await;
    let mut client = client_of(&server).await;
    let at = client.get("/test/head".to_owned(), None).await.unwrap();
    let revision = at.header.unwrap().revision;
    let compacted = client.call("/etcdserverpb.KV/Compact", Compaction { revision });
    let () = compacted.await.unwrap();
    commit(&one, vec![write("key", "3")]).await;
    let feed = until(&mut heard, |feed| feed.content.revision.0 == made.0 + 1).await;
    assert_eq!(feed.content.records["key"], b"3");
    assert_eq!(feed.sight, Reachability::Current);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn what_is_older_other_or_gone_is_not_followed() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    commit(&one, vec![write("key", "1")]).await;
    let mut client = client_of(&server).await;
    let key = || "/test/head".to_owned();
    let head = async |client: &mut EtcdClient| {
        let response = client.get(key(), None).await.unwrap();
        response.kvs[0].value.clone()
    };
    let first = head(&mut client).await;
    commit(&one, vec![write("key", "2")]).await;
    let second = head(&mut client).await;
    two.load().await.unwrap();
    let with = |key: &str| {
        let mut forged: serde_json::Value = serde_json::from_slice(&second).unwrap();
        let is_text = forged[key].is_string();
        forged[key] = if is_text { "1".into() } else { 1.into() };
        forged.to_string().into_bytes()
    };
    for (value, told) in [
        (first, "is at revision 1, but 2 is known"),
        (with("hash"), "revision 2 of the store differs"),
        (with("store"), "not the one that revision 2 came from"),
    ] {
        client.put(key(), value, None).await.unwrap();
        let error = two.load().await.unwrap_err().to_string();
        assert!(error.contains(told), "{error}");
        let rejected = two.commit(Revision(2), vec![write("key", "3")]).await;
        assert!(rejected.is_err(), "{rejected:?}");
    }
    let deletion = Txn {
        and_then: vec![TxnOp::delete(key(), None)],
        ..Txn::default()
    };
    client.txn(deletion).await.unwrap();
    let error = two.load().await.unwrap_err().to_string();
    assert!(error.contains("empty, but revision 2 is known"), "{error}");
    client.put(key(), second, None).await.unwrap();
    assert_eq!(two.load().await.unwrap().records["key"], b"2");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn emptied_store_is_not_filled_by_a_new_node_but_restored_by_one_that_knows_it() {
    let server = EtcdServer::start();
    let (one, behind) = (store(&server, "one").await, store(&server, "two").await);
    commit(&one, vec![write("key", "1")]).await;
    behind.load().await.unwrap();
    commit(&one, vec![write("key", "2")]).await;
    let mut client = client_of(&server).await;
    client.txn(deletion()).await.unwrap();
    // The new node reads the empty store before any other node has marked what it knows.
    let new = store(&server, "new").await;
    let heard = one.follow().unwrap();
    // The other node has only just begun to follow the store.
    until_marked(&one).await;
    let filled = new.commit(Revision(0), vec![write("key", "old")]).await;
    let told = filled.unwrap_err().to_string();
    assert!(told.contains("revision 2 is known"), "{told}");
    assert!(told.contains("weir ctl store restore"), "{told}");
    // A node that knows less would undo acknowledged changes.
    let (old, now) = (vec![write("key", "1")], Revision(2));
    let rejected = behind.restore(Revision(1), old, BTreeSet::new()).await;
    let told = rejected.unwrap_err().to_string();
    assert!(told.contains("another node knows revision 2"), "{told}");
    assert!(told.contains("etcdctl del /test/known/"), "{told}");
    // A revision that no node can have reached was invented.
    let store = one.shared.lock().store;
    let revision = 99_999_999_999;
    let invented = one.shared.keys.known(Mark { store, revision });
    let lease = client.grant_lease(60).await.unwrap();
    client.put(invented, Vec::new(), Some(lease)).await.unwrap();
    let served = || vec![write("key", "2")];
    let restored = one.restore(now, served(), BTreeSet::new()).await.unwrap();
    let now = restored;
    let late = one.restore(Revision(2), served(), BTreeSet::new()).await;
    assert_eq!(late, Err(StoreError::Conflict { now }));
    for node in [&behind, &new] {
        assert_eq!(node.load().await.unwrap().records["key"], b"2");
    }
    let made = commit(&new, vec![write("key", "3")]).await;
    assert_eq!(made, Revision(restored.0 + 1));
    assert_eq!(one.load().await.unwrap().records["key"], b"3");
    assert_eq!(heard.feed.borrow().sight, Reachability::Current);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn restore_replaces_reports_on_holds_only_if_the_store_has_lost_data() {
    let mut server = EtcdServer::start();
    let one = store(&server, "one").await;
    let all = || vec![write("key", "1")];
    let nodes = || BTreeSet::from(["restarted".to_owned(), "new".to_owned()]);
    let made = commit(&one, all()).await;
    let stopped = HoldReport {
        stopped: Some(0),
        ..HoldReport::default()
    };
    one.report_holds("restarted".into(), stopped).await.unwrap();
    let before = one.hold_reports().await.unwrap();
    server.back_up(false);
    store(&server, "ready").await;
    let made = one.restore(made, all(), nodes()).await.unwrap();
    assert_eq!(one.hold_reports().await.unwrap(), before);

    let mut heard = one.follow().unwrap();
    server.back_up(true);
    until(&mut heard, |feed| {
        matches!(feed.sight, Reachability::Untrusted(_))
    })
    .await;
    one.restore(made, all(), nodes()).await.unwrap();
    let running = nodes()
        .into_iter()
        .map(|name| (name, Some(HoldReport::default())));
    assert_eq!(one.hold_reports().await.unwrap(), running.collect());
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn damaged_copy_is_set_aside_only_if_etcd_has_a_configuration() {
    let server = EtcdServer::start();
    let other = store(&server, "other").await;
    let settings = settings(&server, "one");
    std::fs::write(&settings.path, [0; 8192]).unwrap();
    let one = Etcd::new(&settings, signing(&[]));
    assert_eq!(one.local_store().await, Ok(None));
    let error = one.begin().await.unwrap_err().to_string();
    assert!(error.contains("is damaged"), "{error}");
    assert!(error.contains("etcd is empty"), "{error}");

    let made = commit(&other, vec![write("key", "1")]).await;
    assert_eq!(one.begin().await.unwrap()[0].revision, made);
    until_copied(&settings.path, made.0).await;
    let aside = settings.path.with_added_extension("damaged");
    assert_eq!(std::fs::read(aside).unwrap(), [0; 8192]);
}

async fn until_marked(store: &Etcd) {
    let deadline = Instant::now() + PATIENCE;
    while store.shared.newest_mark().await.unwrap().is_none() {
        assert!(Instant::now() < deadline, "no node marks what it knows");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whatever empties the store removes the marks as well, so they must return at once.
#[tokio::test]
#[ignore = "needs etcd"]
async fn new_node_does_not_fill_a_store_that_is_emptied_repeatedly_while_it_starts() {
    let server = EtcdServer::start();
    let one = store(&server, "one").await;
    commit(&one, vec![write("key", "1")]).await;
    let _heard = one.follow().unwrap();
    let mut client = client_of(&server).await;
    let emptying = async {
        for _ in 0..3 {
            tokio::time::sleep(SETTLED_AFTER * 2 / 5).await;
            client.txn(deletion()).await.unwrap();
        }
    };
    let new = Etcd::new(&settings(&server, "new"), signing(&[]));
    let (begun, ()) = tokio::join!(new.begin(), emptying);
    let told = begun.unwrap_err().to_string();
    assert!(told.contains("revision 1 is known"), "{told}");
}

/// A node that knows the lost revisions runs. The others are a new one and one that was stopped
/// before these revisions were made.
#[tokio::test]
#[ignore = "needs etcd"]
async fn store_restored_from_an_old_backup_is_followed_by_no_node_until_an_operator_decides() {
    let mut server = EtcdServer::start();
    let one = store(&server, "one").await;
    commit(&one, vec![write("key", "1")]).await;
    let old = store(&server, "old").await;
    kept::keep(&old.shared).await;
    drop(old);
    server.back_up(false);
    store(&server, "ready").await;
    for value in ["2", "3"] {
        commit(&one, vec![write("key", value)]).await;
    }
    let mut heard = one.follow().unwrap();
    server.back_up(true);
    until(&mut heard, |feed| {
        matches!(&feed.sight, Reachability::Untrusted(why) if why.contains("but 3 is known"))
    })
    .await;
    let [new, old] = ["new", "old"].map(|node| Etcd::new(&settings(&server, node), signing(&[])));
    let told = new.begin().await.unwrap_err().to_string();
    assert!(told.contains("is at revision 1, but 3 is known"), "{told}");
    assert_eq!(old.begin().await.unwrap()[0].revision, Revision(1));
    let rejected = old.commit(Revision(1), vec![write("key", "4")]).await;
    assert!(rejected.is_err(), "{rejected:?}");
    let restored = one
        .restore(Revision(3), vec![write("key", "3")], BTreeSet::new())
        .await;
    let restored = restored.unwrap();
    for node in [&new, &old] {
        let content = node.load().await.unwrap();
        assert_eq!(
            (content.revision, &*content.records["key"]),
            (restored, &b"3"[..])
        );
    }
}

/// While all nodes that know the lost revisions are down, another node makes the same number of
/// changes.
#[tokio::test]
#[ignore = "needs etcd"]
async fn node_does_not_follow_a_store_in_which_its_revision_has_other_content() {
    let mut server = EtcdServer::start();
    let one = store(&server, "one").await;
    commit(&one, vec![write("key", "1")]).await;
    server.back_up(false);
    store(&server, "ready").await;
    commit(&one, vec![write("key", "2")]).await;
    server.back_up(true);
    let other = store(&server, "other").await;
    for value in ["3", "4", "5"] {
        commit(&other, vec![write("key", value)]).await;
    }
    let told = one.load().await.unwrap_err().to_string();
    assert!(told.contains("revision 2 of the store differs"), "{told}");
    assert_eq!(one.shared.lock().content.records["key"], b"2");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_change_that_does_not_come_to_its_hash_is_not_believed() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    commit(&one, vec![write("key", "1")]).await;
    two.load().await.unwrap();
    commit(&one, vec![write("key", "2")]).await;
    let mut client = client_of(&server).await;
    let key = KeyLayout("/test/".to_owned()).change(2);
    let response = client.get(key.clone(), None).await.unwrap();
    let good = String::from_utf8(response.kvs[0].value.clone()).unwrap();
    client
        .put(
            key.clone(),
            good.replace("\"2\"", "\"3\"").into_bytes(),
            None,
        )
        .await
        .unwrap();
    let error = two.load().await.unwrap_err().to_string();
    assert!(error.contains("does not match its hash"), "{error}");
    client.put(key, good.into_bytes(), None).await.unwrap();
    assert_eq!(two.load().await.unwrap().records["key"], b"2");
}

/// Waits until the local copy has this revision.
async fn until_copied(path: &Path, revision: u64) {
    let deadline = Instant::now() + PATIENCE;
    while copy::read(path)
        .ok()
        .flatten()
        .is_none_or(|copied| copied.content.revision.0 != revision)
    {
        assert!(Instant::now() < deadline, "no copy of revision {revision}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A node that is killed, and starts again while etcd is unavailable, must not serve an older state
/// than before.
#[tokio::test]
#[ignore = "needs etcd"]
async fn nothing_is_told_that_the_own_copy_does_not_have() {
    let server = EtcdServer::start();
    let (one, two) = (store(&server, "one").await, store(&server, "two").await);
    let mut heard = two.follow().unwrap();
    let copied = |node: &str| {
        let copied = copy::read(&settings(&server, node).path).unwrap();
        copied.map(|copied| copied.content.revision)
    };
    for number in 1..=20 {
        let made = commit(&one, vec![write("key", &number.to_string())]).await;
        assert_eq!(copied("one"), Some(made), "before the commit is answered");
        until(&mut heard, |feed| feed.content.revision == made).await;
        assert_eq!(copied("two"), Some(made), "before the state is announced");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_copy_that_somebody_had_open_is_written_later() {
    let server = EtcdServer::start();
    let one = store(&server, "one").await;
    let heard = one.follow().unwrap();
    commit(&one, vec![write("key", "1")]).await;
    let path = settings(&server, "one").path;
    until_copied(&path, 1).await;
    let open = loop {
        match Embedded::open(&path) {
            Ok(open) => break open,
            Err(error) => assert_eq!(error, StoreError::Busy),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    commit(&one, vec![write("key", "2")]).await;
    let deadline = Instant::now() + PATIENCE;
    while heard.stats.copy_failures.read() == 0 {
        assert!(Instant::now() < deadline, "nothing was tried");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(open);
    until_copied(&path, 2).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_node_begins_with_its_copy_while_etcd_is_away() {
    let mut server = EtcdServer::start();
    let one = store(&server, "one").await;
    let mut heard = one.follow().unwrap();
    commit(&one, vec![write("key", "1")]).await;
    until(&mut heard, |feed| feed.content.revision == Revision(1)).await;
    until_copied(&settings(&server, "one").path, 1).await;
    server.kill();
    let again = Etcd::new(&settings(&server, "one"), signing(&[]));
    let content = again.begin().await.unwrap().remove(0);
    assert_eq!(
        (content.revision, &*content.records["key"]),
        (Revision(1), &b"1"[..])
    );
    let following = again.follow().unwrap();
    assert_eq!(following.feed.borrow().content.revision, Revision(1));
    let copied = copy::read(&settings(&server, "one").path).unwrap().unwrap();
    let verified = following.stats.verified_unix_millis.read();
    assert_eq!(
        verified, copied.origin.verified_unix_millis,
        "the copy's age"
    );
    assert!(following.stats.age(SystemTime::now()) < PATIENCE);
    let none = Etcd::new(&settings(&server, "two"), signing(&[]))
        .begin()
        .await;
    assert!(matches!(none, Err(StoreError::Failed(_))), "{none:?}");
    server.start_again();
    store(&server, "three").await;
    assert_eq!(commit(&again, vec![write("key", "2")]).await, Revision(2));
}

/// A restarted node has the state that it served, however many newer states it could not serve.
#[tokio::test]
#[ignore = "needs etcd"]
async fn the_own_copy_keeps_the_last_served_state_beside_the_newest() {
    let server = EtcdServer::start();
    let one = store(&server, "one").await;
    let mut heard = one.follow().unwrap();
    commit(&one, vec![write("key", "1"), write("gone", "1")]).await;
    let served = until(&mut heard, |feed| feed.content.revision == Revision(1)).await;
    heard.served.store(Some(served.content));
    for number in 2..=4 {
        commit(&one, vec![write("key", "bad"), ("gone".to_owned(), None)]).await;
        until_copied(&settings(&server, "one").path, number).await;
    }
    let states = Etcd::new(&settings(&server, "one"), signing(&[]))
        .begin()
        .await
        .unwrap();
    let revisions: Vec<u64> = states.iter().map(|state| state.revision.0).collect();
    assert_eq!(revisions, [4, 1]);
    assert_eq!(states[1].records["key"], b"1");
    assert_eq!(states[1].records["gone"], b"1");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn node_that_has_lost_a_commit_gets_the_turn_after_the_next_one() {
    let server = EtcdServer::start();
    let (busy, slow) = (store(&server, "busy").await, store(&server, "slow").await);
    let begun = Instant::now();
    let yields = |etcd: &Etcd, known| !etcd.shared.turns().wait(known, begun).is_zero();
    let first = commit(&busy, vec![write("a", "1")]).await;
    assert!(!yields(&busy, first));
    let lost = slow.commit(Revision(0), vec![write("b", "1")]).await;
    assert_eq!(lost, Err(StoreError::Conflict { now: first }));
    let second = commit(&busy, vec![write("a", "2")]).await;
    assert!(yields(&busy, second));
    let third = commit(&slow, vec![write("b", "1")]).await;
    assert!(!yields(&busy, third) && !yields(&slow, third));
    // It also loses if it has read the commit of the winner before it could send its own.
    assert_eq!(busy.newest().await, Ok(third));
    let fourth = commit(&busy, vec![write("a", "3")]).await;
    assert_eq!(slow.newest().await, Ok(fourth));
    let lost = slow.commit(third, vec![write("b", "2")]).await;
    assert_eq!(lost, Err(StoreError::Conflict { now: fourth }));
    let fifth = commit(&busy, vec![write("a", "4")]).await;
    assert!(yields(&busy, fifth));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn commit_that_waits_after_an_outage_does_not_delay_the_revision_of_another_node() {
    let server = EtcdServer::start();
    let (busy, back) = (store(&server, "busy").await, store(&server, "back").await);
    let first = commit(&busy, vec![write("a", "1")]).await;
    (back.shared.settling()).record(ReadOutcome::Failed, Instant::now());
    assert_eq!(back.newest().await, Ok(first));
    let begun = Instant::now();
    let (lost, second) = tokio::join!(back.commit(first, vec![write("b", "1")]), async {
        commit(&busy, vec![write("a", "2")]).await;
        back.newest().await.unwrap()
    });
    assert_eq!(lost, Err(StoreError::Conflict { now: second }));
    commit(&back, vec![write("b", "1")]).await;
    assert!(begun.elapsed() < SETTLED_AFTER * 9 / 10);
}

/// A node that stops closes its store first, and then leaves the cluster.
#[tokio::test]
#[ignore = "needs etcd"]
async fn registration_is_removed_also_after_the_store_was_dropped() {
    let server = EtcdServer::start();
    let store = store(&server, "one").await;
    let key = store.shared.keys.node("one");
    let me = Registered {
        node: "one".into(),
        address: "127.0.0.1:7946".parse().unwrap(),
        generation: 1,
    };
    let Registration { mut others, task } = store.meet(me, Arc::default()).unwrap();
    let read = others.wait_for(|others| others.read_at.is_some());
    tokio::time::timeout(PATIENCE, read).await.unwrap().unwrap();
    let mut client = client_of(&server).await;
    assert_eq!(client.get(key.clone(), None).await.unwrap().kvs.len(), 1);

    drop((store, others));
    tokio::time::timeout(PATIENCE, task).await.unwrap().unwrap();
    assert_eq!(client.get(key, None).await.unwrap().kvs.len(), 0);
}
