//! Tests of two control loops that share a store, and how each handles the other's changes.

use std::net::TcpListener;
use std::sync::Mutex;

use arc_swap::ArcSwapOption;
use tokio::sync::watch;
use weir_balance::table::BackendState;
use weir_base::epoch::Epoch;
use weir_document::{ObjectPath, Operation, Section};
use weir_fixtures::etcd::EtcdServer;
use weir_state::LifecyclePhase;
use weir_store::{
    Content, Etcd, MemoryStore, SigningKeys, Store, StoreError, StoreFeed, StoreFuture, Write,
};

use super::super::tests::{Asleep, Control, beside, published, retries, run_until, start};
use super::*;
use crate::changes::request::{AppliedChange, ChangeConditions};
use crate::process::signals::ControlSignal;
use crate::startup::bootstrap::InitialConfig;
use crate::tests::etcd_settings;

/// A store in memory that several loops follow, and that can be made unavailable.
#[derive(Clone)]
struct Shared {
    inner: MemoryStore,
    feed: Arc<watch::Sender<StoreFeed>>,
    /// Writes that are committed just before the next commit.
    first: Arc<Mutex<Option<Vec<Write>>>>,
    /// True if the store does not respond, and the feed has not noticed.
    is_cut: Arc<Mutex<bool>>,
    /// The state that the node reports as served.
    served: Arc<ArcSwapOption<Content>>,
}

impl Shared {
    fn new() -> Shared {
        Shared {
            inner: MemoryStore::default(),
            feed: Arc::new(watch::Sender::new(StoreFeed::default())),
            first: Arc::default(),
            is_cut: Arc::default(),
            served: Arc::default(),
        }
    }

    async fn tell(&self) {
        let content = Arc::new(self.inner.load().await.unwrap());
        self.feed.send_modify(|feed| feed.content = content);
    }

    fn look(&self, sight: Reachability) {
        self.feed.send_modify(|feed| feed.sight = sight);
    }

    /// Commits as another node would.
    async fn elsewhere(&self, writes: Vec<Write>) -> Revision {
        let made = self.unheard(writes).await;
        self.tell().await;
        made
    }

    /// Commits as another node would, but the feed is behind until the newest revision is
    /// requested.
    async fn unheard(&self, writes: Vec<Write>) -> Revision {
        let now = self.inner.load().await.unwrap().revision;
        self.inner.commit(now, writes).await.unwrap()
    }
}

impl Store for Shared {
    fn load(&self) -> StoreFuture<Content> {
        self.inner.load()
    }

    fn commit(&self, expected: Revision, writes: Vec<Write>) -> StoreFuture<Revision> {
        let store = self.clone();
        Box::pin(async move {
            let first = store.first.lock().unwrap().take();
            if let Some(first) = first {
                store.elsewhere(first).await;
            }
            let made = store.inner.commit(expected, writes).await;
            store.tell().await;
            made
        })
    }

    fn newest(&self) -> StoreFuture<Revision> {
        let store = self.clone();
        Box::pin(async move {
            if *store.is_cut.lock().unwrap() {
                return Err(StoreError::Failed("no answer".to_owned()));
            }
            store.tell().await;
            Ok(store.inner.load().await?.revision)
        })
    }

    fn follow(&self) -> Option<Following> {
        Some(Following {
            feed: self.feed.subscribe(),
            stats: Arc::default(),
            unserved: Arc::default(),
            faults: Arc::default(),
            served: Arc::clone(&self.served),
        })
    }
}

/// Starts a control loop on `store`, which must have the content of the loop's file at revision 1.
async fn node(store: &Shared) -> Asleep {
    let first = store.clone();
    start(move |initial: InitialConfig| InitialConfig {
        store: Arc::new(first),
        ..initial
    })
    .await
}

/// Returns a store with the content that `node` starts with.
async fn filled() -> Shared {
    let store = Shared::new();
    let mut content = Content::default();
    start(|initial| {
        content.clone_from(&initial.states[0]);
        initial
    })
    .await;
    let records = content.records.into_iter();
    let writes = records.map(|(key, record)| (key, Some(record))).collect();
    store.inner.commit(Revision(0), writes).await.unwrap();
    store.tell().await;
    store
}

/// Returns the record of the only group, with this number of retries.
async fn group_with(store: &Shared, count: u64) -> Vec<Write> {
    let records = store.inner.load().await.unwrap().records;
    let mut record: Section = serde_json::from_slice(&records["groups/app"]).unwrap();
    record["value"]["retries"] = count.into();
    let record = serde_json::to_vec(&record).unwrap();
    vec![("groups/app".to_owned(), Some(record))]
}

async fn until(control: &mut Control, epoch: Epoch) {
    run_until(control, |it| published(it) >= epoch).await;
}

#[tokio::test]
async fn change_of_another_node_is_served_under_its_revision() {
    let store = filled().await;
    let mut node = node(&store).await;
    let made = store.elsewhere(group_with(&store, 9).await).await;
    until(&mut node.control, made.epoch()).await;
    assert_eq!(published(&node.control), Epoch::from_revision(2));
    assert_eq!(node.control.config().groups[0].retries, 9);
    let done = retries(&mut node.control, 3).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(3));
    // Several revisions at once lead to one table: that of the newest.
    for count in 4..8 {
        store.elsewhere(group_with(&store, count).await).await;
    }
    until(&mut node.control, Epoch::from_revision(7)).await;
    assert_eq!(node.control.config().groups[0].retries, 7);
    assert_eq!(node.control.stats.published.read(), 4);
}

#[tokio::test]
async fn stopping_node_serves_changes_of_other_nodes_but_makes_none() {
    let store = filled().await;
    let mut node = node(&store).await;
    let control = &mut node.control;
    control.signals.try_send(ControlSignal::Drain).unwrap();
    run_until(control, |control| {
        control.handle.progress.borrow().phase == LifecyclePhase::Draining
    })
    .await;
    let made = store.elsewhere(group_with(&store, 9).await).await;
    until(control, made.epoch()).await;
    assert_eq!(retries(control, 3).await.unwrap_err(), ChangeError::Ending);
}

#[tokio::test]
async fn backend_drained_at_another_node_drains_here_without_a_new_table() {
    let store = filled().await;
    let mut node = node(&store).await;
    // The node begins with a hash seed of its own, unlike nodes outside of tests.
    let made = store.elsewhere(group_with(&store, 9).await).await;
    until(&mut node.control, made.epoch()).await;
    let records = store.inner.load().await.unwrap().records;
    let mut records = records.into_iter();
    let is_backend = |key: &str| key.starts_with("groups/app/backends/");
    let (key, record) = records.find(|(key, _)| is_backend(key)).unwrap();
    let mut record: Section = serde_json::from_slice(&record).unwrap();
    record["value"]["state"] = "drain".into();
    let record = serde_json::to_vec(&record).unwrap();
    let made = store.elsewhere(vec![(key.clone(), Some(record))]).await;
    until(&mut node.control, made.epoch()).await;
    let view = node.control.handle.view.load_full().unwrap();
    let mut backends = view.table.groups[0].backends().iter();
    let drained = backends
        .find(|backend| key.ends_with(&*backend.id))
        .unwrap();
    // The state follows its epoch, because it waits for the workers to adopt the previous table.
    run_until(&mut node.control, |_| {
        drained.standing.word().state() == BackendState::Drain
    })
    .await;
    assert_eq!(view.table.epoch, Epoch::from_revision(2));
    assert_eq!(
        node.control.handle.snapshot().epoch,
        Epoch::from_revision(3)
    );
}

/// Gives the only group another policy.
async fn policy(
    control: &mut Control,
    name: &str,
    conditions: ChangeConditions,
) -> Result<AppliedChange, ChangeError> {
    let handle = control.handle.clone();
    let op = Operation::Patch {
        path: ObjectPath::Group("app".into()),
        value: [("policy".to_owned(), name.into())].into_iter().collect(),
    };
    beside(
        control,
        async move { handle.change(vec![op], conditions).await },
    )
    .await
}

#[tokio::test]
async fn change_after_a_concurrent_one_is_evaluated_again() {
    let store = filled().await;
    let mut node = node(&store).await;
    *store.first.lock().unwrap() = Some(group_with(&store, 9).await);
    let done = policy(&mut node.control, "random", ChangeConditions::default())
        .await
        .unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(3));
    assert_eq!(
        node.control.config().groups[0].retries,
        9,
        "both changes are in effect"
    );
    // A change that requires the revision before the newest one is rejected.
    *store.first.lock().unwrap() = Some(group_with(&store, 8).await);
    let conditions = ChangeConditions {
        epochs: Some(vec![Epoch::from_revision(3)]),
        ..ChangeConditions::default()
    };
    let rejected = policy(&mut node.control, "round_robin", conditions)
        .await
        .unwrap_err();
    assert_eq!(rejected, ChangeError::NotAt(Epoch::from_revision(4)));
}

#[tokio::test]
async fn changes_made_together_are_evaluated_again_after_a_conflict() {
    let store = filled().await;
    let mut node = node(&store).await;
    *store.first.lock().unwrap() = Some(group_with(&store, 9).await);
    let handle = node.control.handle.clone();
    let patch = |group: &str, key: &str, value: &str| {
        let op = Operation::Patch {
            path: ObjectPath::Group(group.into()),
            value: [(key.to_owned(), value.into())].into_iter().collect(),
        };
        handle.change(vec![op], ChangeConditions::default())
    };
    let changes = async {
        tokio::join!(
            patch("app", "policy", "random"),
            patch("gone", "policy", "random"),
            patch("app", "tries", "many"),
            patch("app", "policy", "least_request"),
        )
    };
    let (first, absent, invalid, last) = beside(&mut node.control, changes).await;
    let gone = ChangeError::Absent(ObjectPath::Group("gone".into()));
    assert_eq!(absent.unwrap_err(), gone);
    assert!(
        matches!(invalid, Err(ChangeError::Invalid(_))),
        "{invalid:?}"
    );
    for made in [first, last] {
        assert_eq!(made.unwrap().after.epoch, Epoch::from_revision(3));
    }
    let group = &node.control.config().groups[0];
    assert_eq!(group.retries, 9, "all changes are in effect");
}

#[tokio::test]
async fn change_that_matches_only_an_outdated_copy_is_made() {
    let store = filled().await;
    let mut node = node(&store).await;
    retries(&mut node.control, 5).await.unwrap();
    store.unheard(group_with(&store, 9).await).await;
    // In this node's outdated copy, the number of retries is already 5.
    let done = retries(&mut node.control, 5).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(4));
    let again = retries(&mut node.control, 5).await.unwrap();
    assert_eq!(
        again.after.epoch,
        Epoch::from_revision(4),
        "nothing to change"
    );
}

#[tokio::test]
async fn conditions_are_checked_against_the_newest_revision() {
    let store = filled().await;
    let mut node = node(&store).await;
    let at = |epoch| ChangeConditions {
        epochs: Some(vec![Epoch::from_revision(epoch)]),
        ..ChangeConditions::default()
    };
    store.unheard(group_with(&store, 9).await).await;
    let done = policy(&mut node.control, "random", at(2)).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(3));
    store.unheard(group_with(&store, 8).await).await;
    // Nothing would change, but the condition no longer holds.
    let rejected = policy(&mut node.control, "random", at(3)).await;
    assert_eq!(
        rejected.unwrap_err(),
        ChangeError::NotAt(Epoch::from_revision(4))
    );
}

#[tokio::test]
async fn object_just_created_at_another_node_can_be_changed() {
    let store = filled().await;
    let mut node = node(&store).await;
    let group = |name: &str| {
        let group = serde_json::json!({"order": 9, "value": {}});
        let backend = serde_json::json!({"order": 1, "value": {"address": "127.0.0.1:9"}});
        vec![
            (format!("groups/{name}"), Some(group.to_string().into())),
            (
                format!("groups/{name}/backends/b"),
                Some(backend.to_string().into()),
            ),
        ]
    };
    store.unheard(group("new")).await;
    let handle = node.control.handle.clone();
    let op = Operation::Patch {
        path: ObjectPath::Group("new".into()),
        value: [("retries".to_owned(), 3.into())].into_iter().collect(),
    };
    let change = handle.change(vec![op], ChangeConditions::default());
    let done = beside(&mut node.control, change).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(3));
    store.unheard(group("newer")).await;
    let added = handle.add_server(Some("newer"), "s", "127.0.0.1:10", 1);
    let done = beside(&mut node.control, added).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(5));
    // An object that does not exist is still rejected.
    let failed = handle.health_check_failed(Some("newest"), "s");
    let rejected = beside(&mut node.control, failed).await.unwrap_err();
    assert_eq!(
        rejected,
        ChangeError::Absent(ObjectPath::Group("newest".into()))
    );
}

#[tokio::test]
async fn change_without_effect_is_rejected_if_the_store_does_not_respond() {
    let store = filled().await;
    let mut node = node(&store).await;
    retries(&mut node.control, 5).await.unwrap();
    *store.is_cut.lock().unwrap() = true;
    let rejected = retries(&mut node.control, 5).await.unwrap_err();
    assert_eq!(rejected, ChangeError::Store("no answer".to_owned()));
}

#[tokio::test]
async fn changes_are_rejected_while_the_store_is_unreachable() {
    let store = filled().await;
    let mut node = node(&store).await;
    store.look(Reachability::Away("no answer".to_owned()));
    let rejected = retries(&mut node.control, 9).await.unwrap_err();
    assert_eq!(
        rejected,
        ChangeError::Store("the store is unreachable: no answer".to_owned())
    );
    assert_eq!(published(&node.control), Epoch::from_revision(1));
    store.look(Reachability::Current);
    assert_eq!(
        retries(&mut node.control, 9).await.unwrap().after.epoch,
        Epoch::from_revision(2)
    );
}

#[tokio::test]
async fn revision_that_cannot_be_served_is_reported_and_retried() {
    let store = filled().await;
    let mut node = node(&store).await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let listener = serde_json::json!({"order": 9, "value": {
        "address": taken.local_addr().unwrap().to_string(),
    }});
    let write = (
        "listeners/taken".to_owned(),
        Some(listener.to_string().into_bytes()),
    );
    store.elsewhere(vec![write]).await;
    run_until(&mut node.control, |it| it.stats.unserved.read() > 0).await;
    let rejected = retries(&mut node.control, 9).await.unwrap_err();
    assert!(
        matches!(&rejected, ChangeError::Store(why) if why.contains("cannot serve")),
        "{rejected:?}"
    );
    assert_eq!(published(&node.control), Epoch::from_revision(1));
    let shown = node.state.store.following.as_ref().unwrap();
    let unserved = shown.unserved.load_full().unwrap().to_string();
    assert!(unserved.starts_with("revision 2: listener"), "{unserved}");
    let served = || store.served.load().as_ref().map(|served| served.revision);
    assert_eq!(served(), Some(Revision(1)), "in the local copy");
    drop(taken);
    until(&mut node.control, Epoch::from_revision(2)).await;
    assert_eq!(served(), Some(Revision(2)));
    assert_eq!(
        retries(&mut node.control, 9).await.unwrap().after.epoch,
        Epoch::from_revision(3)
    );
}

#[tokio::test]
async fn damaged_records_keep_no_change_from_being_followed_or_made() {
    let store = filled().await;
    let mut node = node(&store).await;
    let control = &mut node.control;
    let damage = |control: &Control| control.handle.snapshot().document.damage.count();
    let record = |key: &str, text: &str| (key.to_owned(), Some(text.as_bytes().to_vec()));
    let site = r#"{"order": 9, "value": {"hosts": "a.test", "shard": "tenants"}}"#;
    let mut writes = group_with(&store, 9).await;
    writes.extend([record("shards/tenants", "{"), record("sites/a", site)]);
    let made = store.elsewhere(writes).await;
    until(control, made.epoch()).await;
    assert_eq!(
        (control.config().groups[0].retries, damage(control)),
        (9, 2)
    );

    retries(control, 3).await.unwrap();
    let records = store.inner.load().await.unwrap().records;
    assert_eq!(records["sites/a"], site.as_bytes());

    // The site is closed only because of the rule.
    let rule = serde_json::json!({"key": {"host": true}, "map": [{"key": "a", "group": "app"}]});
    let op = Operation::Put {
        path: ObjectPath::Shard("tenants".into()),
        value: serde_json::from_value(rule).unwrap(),
        place: None,
    };
    let handle = control.handle.clone();
    let change = handle.change(vec![op], ChangeConditions::default());
    beside(control, change).await.unwrap();
    run_until(control, |control| damage(control) == 0).await;
    let document = &control.handle.snapshot().document;
    let served = document.value(&ObjectPath::Site("a".into())).unwrap();
    assert_eq!(served["shard"], "tenants");
}

/// Every node reads the newest revision, and none can serve it.
#[tokio::test]
#[ignore = "needs etcd"]
async fn restore_replaces_a_revision_that_cannot_be_served_by_the_served_one() {
    let server = EtcdServer::start();
    let etcd = Etcd::new(&etcd_settings(&server, "one"), SigningKeys::default());
    while etcd.begin().await.is_err() {
        sleep(Duration::from_millis(50)).await;
    }
    let records = filled().await.inner.load().await.unwrap().records;
    let writes = records.into_iter();
    let writes = writes.map(|(key, record)| (key, Some(record)));
    etcd.commit(Revision(0), writes.collect()).await.unwrap();
    let store = Arc::new(etcd.clone());
    let mut node = start(|initial| InitialConfig { store, ..initial }).await;
    let served = etcd.load().await.unwrap().records;
    let nothing = served.keys().map(|key| (key.clone(), None));
    etcd.commit(Revision(1), nothing.collect()).await.unwrap();
    run_until(&mut node.control, |it| it.stats.unserved.read() > 0).await;
    let restoring = node.state.restore_store();
    let restored = beside(&mut node.control, restoring.unwrap()).await.unwrap();
    let epoch = restored.0;
    assert!(epoch > 2, "{restored}");
    until(&mut node.control, Epoch::from_revision(epoch)).await;
    let records = etcd.load().await.unwrap().records;
    assert!(records.keys().eq(served.keys()), "{records:?}");
    let done = retries(&mut node.control, 9).await.unwrap();
    assert_eq!(done.after.epoch, Epoch::from_revision(epoch + 1));
}

#[tokio::test]
async fn other_tasks_run_while_a_revision_is_validated() {
    let store = filled().await;
    let mut node = node(&store).await;
    let unknown = (0..100_000).map(|number| (format!("key{number}"), 0.into()));
    let record = serde_json::json!({"order": 0, "value": unknown.collect::<Section>()});
    let write = ("settings".to_owned(), Some(record.to_string().into()));
    store.elsewhere(vec![write]).await;
    let control = &mut node.control;
    let turns = std::cell::Cell::new(0);
    run_until(control, |it| {
        turns.set(turns.get() + 1);
        it.handle.snapshot().document.damage.count() > 0
    })
    .await;
    // Validation on this thread would end within the first two turns.
    assert!(turns.get() > 4, "{turns:?}");
    retries(control, 9).await.unwrap();
}
