//! Tests of changes that are made together: their responses, and what happens to the others if one
//! cannot be made.

use std::time::Duration;

use serde_json::json;
use weir_balance::table::BackendState;
use weir_base::epoch::Epoch;
use weir_document::{ObjectPath, Operation};
use weir_store::{Revision, Store as _};

use super::super::tests::{Control, Fragile, behind, beside, published, start, start_with};
use crate::changes::Changes;
use crate::changes::request::{AppliedChange, ChangeConditions, ChangeError};
use crate::tests::fake_worker::{self, WorkerBehaviour};

fn patch(path: &str, value: serde_json::Value) -> Operation {
    Operation::Patch {
        path: path.parse().unwrap(),
        value: value.as_object().unwrap().clone(),
    }
}

fn put(path: &str, value: serde_json::Value) -> Operation {
    Operation::Put {
        path: path.parse().unwrap(),
        value: value.as_object().unwrap().clone(),
        place: None,
    }
}

/// Requests all of these changes at once, and returns their responses in the same order.
async fn together(
    control: &mut Control,
    changes: Vec<(Operation, ChangeConditions)>,
) -> Vec<Result<AppliedChange, ChangeError>> {
    let handle = control.handle.clone();
    let requests: Vec<_> = changes
        .into_iter()
        .map(|(op, conditions)| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.change(vec![op], conditions).await })
        })
        .collect();
    beside(control, async {
        let mut responses = Vec::new();
        for request in requests {
            responses.push(request.await.unwrap());
        }
        responses
    })
    .await
}

fn epochs(responses: &[Result<AppliedChange, ChangeError>]) -> Vec<Option<u64>> {
    let epochs = responses.iter().map(|reply| reply.as_ref().ok());
    epochs
        .map(|made| made.map(|made| made.after.epoch.revision()))
        .collect()
}

#[tokio::test]
async fn changes_that_wait_together_are_one_epoch_and_have_their_own_responses() {
    let mut node = start(|initial| initial).await;
    let always = ChangeConditions::default;
    let new: ObjectPath = "groups/app/backends/new".parse().unwrap();
    let if_absent = ChangeConditions {
        absent: vec![new.clone()],
        ..always()
    };
    let address = |port: u16| json!({"address": format!("127.0.0.1:{port}")});
    let changes = vec![
        (patch("groups/app", json!({"retries": 5})), always()),
        (patch("groups/gone", json!({"retries": 5})), always()),
        (patch("groups/app", json!({"retries": "many"})), always()),
        (
            put("groups/app/backends/new", address(10)),
            if_absent.clone(),
        ),
        (put("groups/app/backends/new", address(11)), if_absent),
        (put("groups/app/backends/new", address(12)), always()),
        (patch("groups/app", json!({"retries": 5})), always()),
        (patch("groups/app", json!({"retries": 7})), always()),
    ];
    let responses = together(&mut node.control, changes).await;
    let made = Some(2);
    let expected = [made, None, None, made, None, made, made, made];
    assert_eq!(epochs(&responses), expected, "{responses:?}");
    let rejections: Vec<_> = responses
        .iter()
        .filter_map(|it| it.as_ref().err())
        .collect();
    assert!(
        matches!(
            rejections[..],
            [
                ChangeError::Absent(_),
                ChangeError::Invalid(_),
                ChangeError::Exists(_)
            ]
        ),
        "{rejections:?}"
    );
    let existed = |reply: usize| responses[reply].as_ref().unwrap().before.contains(&new);
    assert_eq!((existed(3), existed(5)), (false, true));
    assert_eq!(published(&node.control), Epoch::from_revision(2));
    let group = &node.control.config().groups[0];
    assert_eq!(group.retries, 7, "the last change counts");
    let backend = group.backends.iter().find(|backend| &*backend.id == "new");
    assert_eq!(backend.unwrap().address.to_string(), "127.0.0.1:12");
}

#[tokio::test]
async fn change_that_requires_an_epoch_is_evaluated_after_those_before_it() {
    let mut node = start(|initial| initial).await;
    let retries = |count: u32| patch("groups/app", json!({"retries": count}));
    let at = |epoch| ChangeConditions {
        epochs: Some(vec![Epoch::from_revision(epoch)]),
        ..ChangeConditions::default()
    };
    let changes = vec![
        (retries(5), at(1)),
        (retries(6), at(1)),
        (retries(7), at(2)),
        (retries(8), ChangeConditions::default()),
    ];
    let responses = together(&mut node.control, changes).await;
    assert_eq!(epochs(&responses), [Some(2), None, Some(3), Some(3)]);
    let rejection = responses[1].as_ref().unwrap_err();
    assert_eq!(*rejection, ChangeError::NotAt(Epoch::from_revision(2)));
}

#[tokio::test]
async fn changes_that_remain_when_the_time_is_up_are_left_to_the_next_batch() {
    let node = start_with(
        |initial| initial,
        |changes| changes.evaluation_max = Duration::ZERO,
    );
    let mut node = node.await;
    let changes = (5..8).map(|count| {
        let op = patch("groups/app", json!({"retries": count}));
        (op, ChangeConditions::default())
    });
    let responses = together(&mut node.control, changes.collect()).await;
    assert_eq!(epochs(&responses), [Some(2), Some(3), Some(4)]);
    assert_eq!(node.control.config().groups[0].retries, 7);
}

#[tokio::test]
async fn listener_that_cannot_be_bound_is_rejected_alone() {
    let mut node = start(|initial| initial).await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let changes = (0..8).map(|number| {
        let op = match number {
            5 => put("listeners/taken", json!({"address": address})),
            _ => patch("groups/app", json!({"retries": number})),
        };
        (op, ChangeConditions::default())
    });
    let responses = together(&mut node.control, changes.collect()).await;
    for (number, reply) in responses.iter().enumerate() {
        match reply {
            Err(rejection) => {
                assert_eq!(number, 5, "{rejection}");
                let ChangeError::Listen { listeners, .. } = rejection else {
                    panic!("{rejection:?}");
                };
                assert_eq!(*listeners, ["taken"]);
            }
            Ok(_) => assert_ne!(number, 5),
        }
    }
    // Changes 0 to 3, change 4, and changes 6 and 7.
    assert_eq!(published(&node.control), Epoch::from_revision(4));
    assert_eq!(node.control.config().groups[0].retries, 7);
}

#[tokio::test]
async fn hundred_changes_of_many_clients_need_few_epochs() {
    let mut node = start(|initial| initial).await;
    let before = node.control.config().groups[0].backends.len();
    let handle = node.control.handle.clone();
    let clients: Vec<_> = (0..25)
        .map(|client| {
            let handle = handle.clone();
            tokio::spawn(async move {
                for turn in 0..4 {
                    let path = format!("groups/app/backends/b{client}");
                    let address = format!("127.0.{client}.{}:80", turn + 1);
                    let op = put(&path, json!({"address": address}));
                    let conditions = ChangeConditions::default();
                    handle.change(vec![op], conditions).await.unwrap();
                }
            })
        })
        .collect();
    beside(&mut node.control, async {
        for client in clients {
            client.await.unwrap();
        }
    })
    .await;
    let epoch = published(&node.control);
    assert!(epoch < Epoch::from_revision(50), "{epoch}");
    assert_eq!(node.control.config().groups[0].backends.len(), before + 25);
}

/// Returns the state by which workers judge the first backend of the only group, and the epoch of
/// their table.
fn state_and_table(control: &Control) -> (BackendState, Epoch) {
    let view = control.handle.view.load_full().unwrap();
    let backend = &view.table.groups[0].backends()[0];
    (backend.standing.word().state(), view.table.epoch)
}

fn first_backend(control: &Control) -> String {
    let group = &control.config().groups[0];
    format!("groups/{}/backends/{}", group.name, group.backends[0].id)
}

#[tokio::test]
async fn state_of_a_backend_makes_an_epoch_but_no_table() {
    let mut node = start(|initial| initial).await;
    let control = &mut node.control;
    let backend = first_backend(control);
    for (epoch, state, expected) in [
        (2, json!("maint"), BackendState::Maint),
        (3, json!("drain"), BackendState::Drain),
        (4, json!(null), BackendState::Ready),
        (5, json!("maint"), BackendState::Maint),
    ] {
        let op = patch(&backend, json!({"state": state}));
        let responses = together(control, vec![(op, ChangeConditions::default())]).await;
        assert_eq!(epochs(&responses), [Some(epoch)]);
        assert_eq!(
            state_and_table(control),
            (expected, Epoch::from_revision(1))
        );
        assert_eq!(published(control), Epoch::from_revision(epoch));
    }
    let op = patch("groups/app", json!({"retries": 7}));
    let responses = together(control, vec![(op, ChangeConditions::default())]).await;
    assert_eq!(epochs(&responses), [Some(6)]);
    let expected = (BackendState::Maint, Epoch::from_revision(6));
    assert_eq!(state_and_table(control), expected, "a later table keeps it");
}

#[tokio::test]
async fn table_that_takes_a_backend_out_never_uses_it() {
    for state_in_old_table in ["ready", "maint"] {
        let patient = |changes: &mut Changes| changes.adoption_max = Duration::from_secs(3600);
        let mut node = start_with(|initial| initial, patient).await;
        let control = &mut node.control;
        let path = "groups/app/backends/b";
        let state = |state: &str| patch(path, json!({"state": state}));
        let value = json!({"address": "127.0.0.1:10", "state": state_in_old_table});
        for op in [put(path, value), state("ready")] {
            let responses = together(control, vec![(op, ChangeConditions::default())]).await;
            assert!(responses[0].is_ok(), "{responses:?}");
        }
        let handle = control.handle.clone();
        let in_table = || {
            let view = handle.view.load_full().unwrap();
            view.table.groups[0].backends().last().unwrap().clone()
        };
        let (old, before) = (in_table(), handle.snapshot().epoch);

        let other_change = patch("listeners/web", json!({"decision_headers": true}));
        let operations = vec![state("maint"), other_change];
        let mut change = Box::pin(handle.change(operations, ChangeConditions::default()));
        while handle.snapshot().epoch == before {
            let waiting = tokio::time::timeout(Duration::from_millis(10), &mut change);
            assert!(beside(control, waiting).await.is_err(), "the reply waits");
        }
        let new = in_table();
        assert!(old.is_in_rotation() && !new.is_in_rotation());

        let _threads = fake_worker::start(node.workers, WorkerBehaviour::Good);
        beside(control, change).await.unwrap();
        assert!(!old.is_in_rotation() && !new.is_in_rotation());
        together(control, vec![(state("ready"), ChangeConditions::default())]).await;
        assert!(new.is_in_rotation(), "the mark was cleared");
    }
}

#[tokio::test]
async fn backend_stays_in_use_until_workers_have_its_replacement() {
    for is_one_change in [true, false] {
        let patient = |changes: &mut Changes| changes.adoption_max = Duration::from_secs(3600);
        let mut node = start_with(|initial| initial, patient).await;
        let control = &mut node.control;
        let address = json!({"address": "127.0.0.1:10"});
        let add = put("groups/app/backends/new", address);
        let mut operations = vec![patch(&first_backend(control), json!({"state": "drain"}))];
        if is_one_change {
            operations.push(add);
        } else {
            together(control, vec![(add, ChangeConditions::default())]).await;
        }

        let handle = control.handle.clone();
        let before = handle.snapshot().epoch;
        let mut change = Box::pin(handle.change(operations, ChangeConditions::default()));
        while handle.snapshot().epoch == before {
            let waiting = tokio::time::timeout(Duration::from_millis(10), &mut change);
            assert!(beside(control, waiting).await.is_err(), "the reply waits");
        }
        assert_eq!(state_and_table(control).0, BackendState::Ready);

        let _threads = fake_worker::start(node.workers, WorkerBehaviour::Good);
        beside(control, change).await.unwrap();
        assert_eq!(state_and_table(control).0, BackendState::Drain);
    }
}

#[tokio::test]
async fn state_that_cannot_be_stored_never_takes_effect() {
    let store = Fragile::default();
    store.inner.commit(Revision(0), Vec::new()).await.unwrap();
    let mut node = start(|initial| behind(initial, &store)).await;
    let control = &mut node.control;
    let op = patch(&first_backend(control), json!({"state": "maint"}));
    *store.fails.lock().unwrap() = true;
    let responses = together(control, vec![(op, ChangeConditions::default())]).await;
    let rejection = responses[0].as_ref().unwrap_err();
    assert!(matches!(rejection, ChangeError::Store(_)), "{rejection:?}");
    let expected = (BackendState::Ready, Epoch::from_revision(1));
    assert_eq!(state_and_table(control), expected);
    assert_eq!(published(control), Epoch::from_revision(1));
}
