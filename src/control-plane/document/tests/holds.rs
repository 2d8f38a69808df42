//! A key of a stateful rule moves only by the release of its hold, and nothing else ends a hold.

use super::shard_entries::{HASH, MAP, file, owners, patch_rule, rule, set, text};
use super::*;
use crate::{ChangeAuthor, ChangeStamp, CheckedDocument, TrialTerms, check_moves};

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

fn check(
    before: &Document,
    after: &Document,
    ops: &[Operation],
    force: bool,
) -> Result<(), OperationError> {
    let process = &Section::new();
    let old = validate(process, before).unwrap();
    let new = validate_change(process, before, &old, after).unwrap();
    let checked = |document, config| CheckedDocument {
        process,
        document,
        config,
    };
    check_moves(checked(before, &old), checked(after, &new), ops, force)
}

fn make(before: &Document, op: Operation, force: bool) -> Result<Document, OperationError> {
    let ops = [op];
    let after = before.changed(&ops, Duration::ZERO)?;
    check(before, &after, &ops, force)?;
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
            patch_rule(json!({"key": {"header": "x-other"}})),
            Operation::Merge {
                file: split("[[site]]\nreturn.status = 404").unwrap(),
                prune: true,
            },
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
fn key_that_a_node_may_still_hash_cannot_be_added() {
    let key = weir_config::CONVERSION_KEY;
    let converted = stateful("map = [{ key = 'k0', group = 'a' }]").document;
    let before = after(&converted, [hold(key, 1)]);
    let add = || set("k1", Some("b"));
    let error = make(&before, add(), false).unwrap_err().to_string();
    assert!(error.contains("may still have the rule's hash"), "{error}");
    assert!(!error.contains("--force"), "{error}");
    assert!(make(&before, release(key, None, None), false).is_err());
    let confirmed = after(&before, [release(key, Some(1), None)]);
    assert!(make(&confirmed, add(), false).is_ok());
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

const ROUTED: &str = "\
    listener = [{ name = 'web', address = '127.0.0.1:1' },
        { name = 'inner', address = '127.0.0.1:9' },
        { name = 'db', address = '127.0.0.1:8', protocol = 'tcp', shard = 'u' }]
    group = [{ name = 'a', backends = '127.0.0.1:2' }, { name = 'b', backends = '127.0.0.1:3' }]
    [[shard]]\nname = 's'\nkey.header = 'x-tenant'\nstateful = true\ndefault = 'a'
    map = [{ key = 'k0', group = 'a' }]
    [[shard]]\nname = 'u'\nstateful = true\nkey.client_address = true\nhash.groups.group = 'b'
    [[shard]]\nname = 'first'\nkey.header = 'x-region'
    map = [{ key = 'eu', shard = 's' }, { key = 'us', group = 'b' }]
    [[site]]\nhosts = 'other.test'\ngroup = 'a'
    [[site]]\nhosts = 'chain.test'\nshard = 'first'
    [[site]]\nhosts = '*.shop.test'\nlisteners = 'web'\nshard = 's'
    [[site.route]]\npath_prefix = '/img'\ngroup = 'b'\n#";

fn edited(from: &str, to: &str) -> Split {
    assert!(ROUTED.contains(from), "{from}");
    split(&ROUTED.replace(from, to)).unwrap()
}

#[test]
fn rerouting_needs_force_and_never_applies_beside_a_hold() {
    let before = split(ROUTED).unwrap().document;
    let held = after(&before, [hold("k0", 1)]);
    let swapped = ROUTED
        .replace(":1'", ":x'")
        .replace(":9'", ":1'")
        .replace(":x'", ":9'");
    for (from, to) in [
        ("\nshard = 's'", "\ngroup = 'b'"),
        ("\nshard = 's'", "\nshard = 'u'"),
        ("\nshard = 's'", "\nreturn.status = 503"),
        ("\ngroup = 'a'", "\nshard = 's'"),
        ("\nshard = 'first'", "\nshard = 's'"),
        ("*.shop", "*.store"),
        ("listeners = 'web'", "listeners = 'inner'"),
        ("/img", "/"),
        ("#", "[[site.route]]\nmethod = 'PUT'\ngroup = 'b'"),
        ("#", "[[site_defaults.route]]\npath = '/x'\ngroup = 'b'"),
        ("#", "[[site]]\nhosts = 'A.b.Shop.test'\ngroup = 'b'"),
        ("#", "[[site]]\nhosts = 'x'\nlisteners = 'db'\ngroup = 'b'"),
        ("shard = 'u'", "group = 'a'"),
        ("'eu', shard = 's'", "'eu', group = 'a'"),
        ("'us', group = 'b'", "'us', shard = 's'"),
        ("x-region", "x-zone"),
        ("'x-region'", "'x-region'\nmissing.shard = 's'"),
        ("default = 'a'", "default = 'b'"),
        ("default = 'a'", "default = 'a'\noversized.group = 'b'"),
        (ROUTED, &swapped),
    ] {
        let op = Operation::Merge {
            file: edited(from, to),
            prune: true,
        };
        assert!(make(&before, op.clone(), false).is_err(), "{to}");
        assert!(make(&held, op.clone(), true).is_err(), "{to}");
        make(&before, op, true).unwrap();
    }
    for file in [
        edited("stateful = true", ""),
        edited("listener =", "hash_seed = 7\nlistener ="),
    ] {
        assert!(check(&before, &before.reloaded(&before, &file), &[], false).is_err());
    }
}

#[test]
fn ordinary_edits_need_no_force_even_beside_a_hold() {
    let held = after(&split(ROUTED).unwrap().document, [hold("k0", 1)]);
    for (from, to) in [
        ("\nshard = 's'", "\nshard = 's'\ntimeouts.body = '9s'"),
        ("\nshard = 's'", "\nshard = 's'\nname = 'renamed'"),
        ("'*.shop.test'", "['*.shop.test', 'new.test']"),
        ("\ngroup = 'a'", "\ngroup = 'b'"),
        ("\ngroup = 'b'", "\ngroup = 'a'"),
        ("'web'", "'www'"),
        ("'first'", "'regions'"),
        ("default = 'a'", "default = 'a'\nmissing = 'reject'"),
        (":1'", ":7'"),
        ("#", "request.set_header = 'A: b'"),
        ("#", "[[site.route]]\npath = '/slow'\nretries = 0"),
        ("#", "[[site_defaults.route]]\nreturn.status = 503"),
        ("#", "[[site]]\ngroup = 'b'"),
        ("#", "[[site]]\nhosts = 'new.test'\nshard = 's'"),
        ("'us', group = 'b'", "'us', group = 'a'"),
        ("'eu'", "['eu', 'uk']"),
    ] {
        let op = Operation::Merge {
            file: edited(from, to),
            prune: true,
        };
        make(&held, op, false).unwrap_or_else(|error| panic!("{to}: {error}"));
    }
}

#[test]
fn neither_an_undo_nor_a_trial_reroutes_even_with_force() {
    let terms = TrialTerms {
        duration: TrialTerms::DURATION_MAX,
        percent: 10,
        keeps_if_unsure: false,
    };
    let bypass = patch("sites/default", json!({"shard": null, "group": "c"}));
    let on_trial = |before: &Document| {
        let changed = before.apply(std::slice::from_ref(&bypass)).unwrap();
        before.with_trial(&changed, terms, Duration::ZERO).unwrap()
    };
    let before = stateful(MAP).document;
    assert!(check(&before, &on_trial(&before), &[], true).is_err());
    let earlier = on_trial(&file(MAP).document);
    let forced = make(&before, bypass, true).unwrap();
    for (document, op) in [
        (earlier, patch_rule(json!({"stateful": true}))),
        (forced, UNDO),
    ] {
        assert!(matches!(
            make(&document, op, true),
            Err(OperationError::Hold(_))
        ));
    }
}
