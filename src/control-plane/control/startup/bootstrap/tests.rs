//! The configuration that a node starts with, for each kind of store.

use super::*;
use crate::changes::request::Snapshot;
use crate::tests::etcd_settings;
use crate::upgrade::UnsavedChanges;
use weir_base::epoch::Epoch;
use weir_document::{ObjectPath, Operation, split};
use weir_fixtures::etcd::EtcdServer;
use weir_store::StoreFeed;

const FILE: &str = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
    address = \"127.0.0.1:1\"\n\
                    [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:9\"]\n";

async fn initial(text: &str) -> Result<InitialConfig, InitialConfigError> {
    initial_after(text, &HandedState::default()).await
}

async fn initial_after(
    text: &str,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let config = weir_config::load(text, "weir.toml").unwrap();
    load_initial_config(split(text).unwrap(), &config, before).await
}

#[tokio::test]
async fn file_fills_only_an_empty_store() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store.redb");
    let text = format!("[store]\npath = {path:?}\n{FILE}");
    let first = initial(&text).await.unwrap();
    assert_eq!((first.revision, first.lasting), (Revision(1), true));
    let path: ObjectPath = "groups/app".parse().unwrap();
    let value = [("retries".to_owned(), 7.into())].into_iter().collect();
    let changed = first
        .document
        .apply(&[Operation::Patch { path, value }])
        .unwrap();
    let writes = changed.records_since(&first.document);
    first.store.commit(Revision(1), writes).await.unwrap();
    assert!(matches!(
        initial(&text).await,
        Err(InitialConfigError::Unusable(_, StoreError::Busy))
    ));
    drop(first);
    let other = text
        .replace("127.0.0.1:9", "127.0.0.1:10")
        .replace("[store]", "workers = 3\n[store]");
    let again = initial(&other).await.unwrap();
    assert_eq!((again.revision, &again.document), (Revision(2), &changed));
    assert_eq!(again.config.groups[0].retries, 7);
    assert_eq!(again.config.workers, weir_config::Workers::Count(3));
    drop(again);
    let clash = "[admin]\naddress = \"127.0.0.1:1\"\n[store]\npath";
    let clash = other.replace("[store]\npath", clash);
    let clash = clash.replace(
        "address = \"127.0.0.1:1\"\n[[group",
        "address = \"127.0.0.1:2\"\n[[group",
    );
    let told = initial(&clash).await.err().unwrap().to_string();
    assert!(
        told.contains("listeners/web: address: 127.0.0.1:1 is already"),
        "{told}"
    );
}

const HASHED: &str = "[[shard]]\nname = 's'\nkey = { path = true }\n\
    hash.groups = [{ group = 'app' }]\n";

/// Starts with a new store, after the process `before`.
async fn with_new_store(
    text: &str,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store.redb");
    initial_after(&format!("{text}[store]\npath = {path:?}\n"), before).await
}

#[tokio::test]
async fn new_store_needs_a_seed_only_if_shard_keys_depend_on_it() {
    let modulo = HASHED.replace("hash.groups = [{ group = 'app' }]", "modulo = ['app']");
    let random = HASHED.replace("path", "random");
    let alone = HandedState::default();
    for (rule, needs_seed) in [
        (HASHED, true),
        (&modulo, true),
        (&random, false),
        ("", false),
    ] {
        let result = with_new_store(&format!("{FILE}{rule}"), &alone).await;
        let is_asked = matches!(result, Err(InitialConfigError::Seed(_)));
        assert_eq!(is_asked, needs_seed, "{rule}");
        let seeded = with_new_store(&format!("hash_seed = 0\n{FILE}{rule}"), &alone).await;
        assert_eq!(seeded.unwrap().config.hash_seed, 0);
    }
}

#[tokio::test]
async fn upgrade_passes_on_its_seed() {
    let before = HandedState {
        pid: 1,
        hash_seed: Some(7),
        ..HandedState::default()
    };
    let next = with_new_store(&format!("{FILE}{HASHED}"), &before).await;
    assert_eq!(next.unwrap().config.hash_seed, 7);
}

#[tokio::test]
async fn upgrade_fills_a_new_store_from_the_previous_one_and_does_not_drop_its_seed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("previous.redb");
    let text = format!("hash_seed = 7\n{FILE}retries = 5\n[store]\npath = {path:?}\n");
    let stored = initial(&text).await.unwrap().document;
    let before = HandedState {
        pid: 1,
        hash_seed: Some(7),
        store_path: Some(path),
        ..HandedState::default()
    };
    assert_eq!(
        with_new_store(FILE, &before).await.unwrap().document,
        stored
    );
    let without_store = initial_after(&format!("{FILE}{HASHED}"), &before).await;
    let error = without_store.err().unwrap().to_string();
    assert!(error.contains("write hash_seed = 7"), "{error}");
}

#[tokio::test]
async fn upgrade_cannot_remove_a_store_that_has_stateful_rules() {
    for has_stateful_rules in [false, true] {
        let before = HandedState {
            pid: 1,
            store_path: Some("previous.redb".into()),
            has_stateful_rules,
            ..HandedState::default()
        };
        let result = initial_after(FILE, &before).await;
        let is_rejected = matches!(result, Err(InitialConfigError::Moves(_)));
        assert_eq!(is_rejected, has_stateful_rules);
    }
}

#[tokio::test]
async fn new_store_gets_unsaved_changes_unless_the_objects_of_the_file_were_edited() {
    let unsaved = UnsavedChanges::new(&Snapshot {
        file: split(FILE).unwrap().document,
        document: split(&format!("{FILE}retries = 5\n")).unwrap().document,
        ..Snapshot::default()
    });
    let before = HandedState {
        pid: 1,
        hash_seed: Some(0),
        unsaved,
        ..HandedState::default()
    };
    for (text, retries) in [
        (FILE.to_owned(), 5),
        (format!("hash_seed = 0\n{FILE}"), 5),
        (format!("{FILE}retries = 4\n"), 4),
    ] {
        let next = with_new_store(&text, &before).await.unwrap();
        assert_eq!(next.config.groups[0].retries, retries, "{text}");
    }
}

#[tokio::test]
async fn store_that_a_failed_upgrade_has_filled_does_not_undo_later_moves() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store.redb");
    let text = format!("hash_seed = 0\n[store]\npath = {path:?}\n{FILE}{HASHED}");
    for (key, takes_over) in [("early", true), ("early", true), ("late", false)] {
        let served = format!("{text}hash.moved = [{{ key = '{key}', group = 'app' }}]\n");
        let snapshot = Snapshot {
            file: split(&text).unwrap().document,
            document: split(&served).unwrap().document,
            ..Snapshot::default()
        };
        let before = HandedState {
            pid: 1,
            states: snapshot.document.states_since(&snapshot.file),
            unsaved: UnsavedChanges::new(&snapshot),
            ..HandedState::default()
        };
        assert_eq!(
            initial_after(&text, &before).await.is_ok(),
            takes_over,
            "{key}"
        );
    }
}

#[tokio::test]
async fn new_store_gets_ordered_certificates_and_the_account() {
    let (certificate, key) = weir_tls::self_signed(&["a.test"]).unwrap();
    let records = serde_json::json!({
        "account": "{}",
        "certificates": {"a.test": {"certificate": certificate, "private_key": key}},
    });
    let storage = tempfile::NamedTempFile::new().unwrap();
    let path = storage.path();
    std::fs::write(path, records.to_string()).unwrap();
    let text = format!("{FILE}[[certificate]]\nnames = 'a.test'\n[acme]\nstorage = {path:?}\n");
    let next = with_new_store(&text, &HandedState::default())
        .await
        .unwrap();
    assert_eq!(
        next.document.acme_records().to_string(),
        format!("{records:#}")
    );
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn local_store_fills_an_empty_etcd_and_is_not_overwritten_by_a_filled_one() {
    let server = EtcdServer::start();
    let local = |node| format!("[store]\npath = {:?}\n", server.copy_of(node));
    let shared = |node| format!("{}etcd = {:?}\n{FILE}", local(node), server.url());
    let edited = |node| format!("{}{FILE}retries = 5\n", local(node));
    let first = initial(&edited("one")).await.unwrap().document;
    let second = initial(&edited("two")).await.unwrap().document;
    let deadline = Instant::now() + FILLED_WITHIN;
    while let Err(error) = initial(&shared("one")).await {
        assert!(Instant::now() < deadline, "{error}");
        sleep(LOAD_EVERY / 10).await;
    }
    assert_eq!(initial(&shared("three")).await.unwrap().document, first);
    let error = initial(&shared("two")).await.err().unwrap().to_string();
    assert!(
        error.contains("etcd already has a configuration"),
        "{error}"
    );
    assert_eq!(initial(&edited("two")).await.unwrap().document, second);
}

#[test]
fn takeover_is_rejected_if_it_would_lose_the_store() {
    let format = StoreError::Format {
        found: 7,
        reads: weir_cluster::Formats::new(5, 6),
        is_forged: true,
    };
    let unsigned = |has_signature| StoreError::Unsigned {
        revision: Revision(3),
        has_signature,
    };
    for (error, is_rejected) in [
        (format, [true, true]),
        (StoreError::Failed("no response".into()), [true, false]),
        (unsigned(true), [true, false]),
        (unsigned(false), [false, false]),
    ] {
        let found = [true, false].map(|is_current| prevents_takeover(&error, is_current));
        assert_eq!(found, is_rejected, "{error}");
    }
}

#[tokio::test]
async fn file_is_used_at_every_start_without_a_store() {
    for _ in 0..2 {
        let initial = initial(FILE).await.unwrap();
        assert_eq!(
            (initial.revision.epoch(), initial.lasting),
            (Epoch::from_revision(1), false)
        );
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn only_the_first_node_needs_listeners_in_its_file() {
    let server = EtcdServer::start();
    let settings = etcd_settings(&server, "one");
    let (path, etcd) = (&settings.path, &settings.etcd);
    let text = format!(
        "listen = [{{ listener = \"web\", address = \"127.0.0.1:3\" }}]\n[store]\n\
         path = {path:?}\netcd = {etcd:?}\nprefix = \"/listeners/\"\n"
    );
    let early = async {
        loop {
            match initial(&text).await {
                Err(InitialConfigError::Unusable(..)) => sleep(LOAD_EVERY / 10).await,
                other => break other.unwrap(),
            }
        }
    };
    let late = async {
        sleep(4 * LOAD_EVERY).await;
        initial(&format!("{text}{FILE}")).await.unwrap()
    };
    let (second, first) = tokio::join!(early, late);
    assert_eq!(second.document, first.document);
    let address = &second.config.listeners[0].addresses[0];
    assert_eq!(address.to_string(), "127.0.0.1:3");
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn restart_after_unreadable_revisions_uses_the_last_served_one() {
    let server = EtcdServer::start();
    let settings = etcd_settings(&server, "one");
    let text = format!(
        "[store]\npath = {:?}\netcd = {:?}\nprefix = \"/test/\"\n{FILE}",
        settings.path, settings.etcd
    );
    let first = loop {
        match initial(&text).await {
            Ok(initial) => break initial,
            Err(_) => sleep(Duration::from_millis(50)).await,
        }
    };
    // Mark the first revision as served, as the control loop does.
    let mut following = first.store.follow().unwrap();
    let is_first = |feed: &StoreFeed| feed.content.revision == first.revision;
    let served = following.feed.wait_for(is_first).await.unwrap().clone();
    let served = served.content;
    following.served.store(Some(Arc::clone(&served)));
    let write = |key: &str, record: &str| vec![(key.to_owned(), Some(record.as_bytes().to_vec()))];
    let records = served.records.keys();
    let nothing = records.map(|key| (key.clone(), None)).collect();
    let invalid = [
        (write("settings", "{"), true),
        (
            write("settings", "{\"order\":0,\"value\":{\"dns\":-1}}"),
            true,
        ),
        (nothing, false),
    ];
    for (number, (writes, is_followed)) in (0..).zip(invalid) {
        let now = Revision(first.revision.0 + number);
        let made = first.store.commit(now, writes).await.unwrap();
        let again = initial(&text).await.unwrap();
        let revision = if is_followed { made } else { first.revision };
        assert_eq!(
            (again.revision, &again.document),
            (revision, &first.document)
        );
    }
}

#[tokio::test]
async fn upgrade_to_a_filled_store_is_rejected_unless_it_equals_the_previous_one() {
    let folder = tempfile::tempdir().unwrap();
    let text = |name: &str, retries: u8| {
        let path = folder.path().join(name);
        format!("hash_seed = 7\n{FILE}retries = {retries}\n[store]\npath = {path:?}\n")
    };
    initial(&text("previous", 5)).await.unwrap();
    let before = HandedState {
        pid: 1,
        store_path: Some(folder.path().join("previous")),
        ..HandedState::default()
    };
    for (file, takes_over) in [(text("same", 5), true), (text("outdated", 4), false)] {
        initial(&file).await.unwrap();
        assert_eq!(initial_after(&file, &before).await.is_ok(), takes_over);
    }
}
