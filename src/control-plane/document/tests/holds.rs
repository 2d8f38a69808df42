//! A key of a stateful rule moves only by the release of its hold, and nothing else ends a hold.

use super::shard_entries::{HASH, MAP, file, owners, patch_rule, rule, set, text};
use super::*;
use crate::{ChangeAuthor, ChangeStamp, check_moves};

const UNDO: Operation = Operation::Undo { change: None };

fn stateful(function: &str) -> Split {
    file(&format!("stateful = true\n{function}"))
}

fn hold(key: &str, id: u64) -> Operation {
    Operation::Hold {
        path: rule(),
        key: key.to_owned(),
        id,
        limit: "30s".to_owned(),
    }
}

fn release(key: &str, id: Option<u64>, to: Option<&str>) -> Operation {
    Operation::Release {
        path: rule(),
        key: key.to_owned(),
        id,
        to: to.map(str::to_owned),
    }
}

fn make(before: &Document, op: Operation, force: bool) -> Result<Document, OperationError> {
    let ops = [op];
    let after = before.changed(&ops, Duration::ZERO)?;
    check_moves(before, &after, &ops, force)?;
    let stamp = ChangeStamp {
        author: ChangeAuthor::user("ann"),
        node: "n".into(),
        epoch: 2,
        at: Duration::ZERO,
    };
    Ok(after.recorded(before, &ops, stamp))
}

fn after(before: &Document, ops: impl IntoIterator<Item = Operation>) -> Document {
    ops.into_iter().fold(before.clone(), |document, op| {
        make(&document, op, false).unwrap()
    })
}

fn hold_ids(document: &Document) -> Vec<u64> {
    let config = validate(&Section::new(), document).unwrap();
    config.shards[0].holds.iter().map(|hold| hold.id).collect()
}

#[test]
fn release_moves_a_key_only_with_the_id_of_its_current_hold() {
    let held = after(
        &stateful(MAP).document,
        [hold("k0", 1), release("k0", None, None), hold("k0", 2)],
    );
    for op in [
        hold("k0", 3),
        release("k0", Some(1), Some("c")),
        release("k0", None, Some("c")),
    ] {
        assert!(make(&held, op, true).is_err());
    }
    let moved = after(&held, [release("k0", Some(2), Some("c"))]);
    assert_eq!(
        (owners(&moved), hold_ids(&moved)),
        ("cab--".to_owned(), vec![])
    );
}

#[test]
fn other_moves_need_force_and_never_apply_to_a_held_key() {
    for function in [MAP, HASH] {
        let before = stateful(function).document;
        let held = after(&before, [hold("k2", 1), hold("k4", 2)]);
        for op in [
            set("k2", Some("c")),
            set("k2", None),
            set("k4", Some("c")),
            patch_rule(json!({"default": "c"})),
            patch_rule(json!({"key": {"header": "x-other"}})),
            patch_rule(json!({"stateful": false})),
            Operation::Delete { path: rule() },
            Operation::Merge {
                file: stateful(&function.replace("'b'", "'c'")),
                prune: false,
            },
        ] {
            assert!(make(&before, op.clone(), false).is_err(), "{op:?}");
            assert!(make(&held, op.clone(), true).is_err(), "{op:?}");
            make(&before, op, true).unwrap();
        }
    }
}

#[test]
fn renames_and_new_keys_without_a_group_are_no_moves() {
    let before = stateful(MAP).document;
    for name in ["'a'", "'s'"] {
        let file = split(&text(&format!("stateful = true\n{MAP}")).replace(name, "'z'")).unwrap();
        after(&before, [Operation::Merge { file, prune: true }]);
    }
    after(
        &stateful("map = [{ key = 'k0', group = 'a' }]").document,
        [set("k1", Some("b"))],
    );
}

#[test]
fn hold_outlasts_files_and_patches_and_is_never_shown() {
    let file = stateful(MAP);
    let held = after(&file.document, [hold("credential", 1)]);
    for next in [
        after(
            &held,
            [Operation::Merge {
                file: file.clone(),
                prune: true,
            }],
        ),
        after(&held, [patch_rule(json!({"holds": null}))]),
        held.reloaded(&file.document, &file),
        held.upgraded(&file.document, &file.document),
    ] {
        assert_eq!(hold_ids(&next), [1]);
    }
    assert!(!held.lacks(&file));
    assert_eq!(hold_ids(&held.for_export(Duration::ZERO)), [0; 0]);
    let shown = json!([held.whole(&rule()), held.history().list(2)]);
    assert!(!shown.to_string().contains("credential"), "{shown}");
}

#[test]
fn undo_moves_no_key_and_neither_drops_nor_revives_a_hold() {
    let before = stateful(MAP).document;
    let tune = patch_rule(json!({"hold_timeout": "3s"}));
    let undone = after(
        &before,
        [
            hold("k0", 1),
            tune,
            release("k0", None, None),
            hold("k1", 2),
            UNDO,
        ],
    );
    assert_eq!(hold_ids(&undone), [2]);
    assert!(!undone.value(&rule()).unwrap().contains_key("hold_timeout"));
    let moved = after(&undone, [release("k1", Some(2), Some("c"))]);
    assert!(matches!(
        make(&moved, UNDO, true),
        Err(OperationError::Hold(_))
    ));
}
