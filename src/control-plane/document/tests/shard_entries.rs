//! A shard key moves only through an explicit change, and has a handover only if one was requested.

use super::*;

pub(super) const MAP: &str = "map = [{ key = ['k0', 'k1'], group = 'a' }, \
                   { key = 'k2', group = 'b' }]\n\
                   default = 'a'";
pub(super) const HASH: &str =
    "hash = { groups = [{ group = 'a' }], moved = [{ key = 'k2', group = 'b' }] }";
const GROUP_C: &str = "[[group]]\nname = 'c'\nbackends = '127.0.0.1:4'\n";

pub(super) fn text(function: &str) -> String {
    format!(
        "[[listener]]\nname = 'web'\naddress = '127.0.0.1:1'\n[[site]]\nshard = 's'\n\
         [[shard]]\nname = 's'\nkey = {{ header = 'x-tenant' }}\n{function}\n\
         [[group]]\nname = 'a'\nbackends = '127.0.0.1:2'\n\
         [[group]]\nname = 'b'\nbackends = '127.0.0.1:3'\n{GROUP_C}"
    )
}

pub(super) fn file(function: &str) -> Split {
    split(&text(function)).unwrap()
}

pub(super) fn rule() -> ObjectPath {
    ObjectPath::Shard("s".into())
}

pub(super) fn set(key: &str, group: Option<&str>) -> Operation {
    Operation::SetMapEntry {
        path: rule(),
        key: key.to_owned(),
        destination: group.map(|group| Section::from_iter([("group".into(), group.into())])),
    }
}

pub(super) fn patch_rule(value: Value) -> Operation {
    let value = serde_json::from_value(value).unwrap();
    Operation::Patch {
        path: rule(),
        value,
    }
}

fn hand_over(key: &str, group: &str) -> [Operation; 2] {
    [set(key, Some(group)), patch_rule(json!({"handover": "1m"}))]
}

fn abort() -> Operation {
    Operation::AbortHandover { path: rule() }
}

#[track_caller]
fn after(document: &Document, ops: &[Operation]) -> Document {
    let changed = document.changed(ops, Duration::ZERO).unwrap();
    validate(&Section::new(), &changed).unwrap();
    changed
}

/// Returns the groups in the entries of k0 to k4, with `-` for a key without an entry.
pub(super) fn owners(document: &Document) -> String {
    let rule = &document.members(&Family::Shards)[0];
    let groups = (0..5).map(
        |number| match document.map_entry(rule, &format!("k{number}")) {
            Some(entry) => entry["group"].as_str().unwrap().to_owned(),
            None => "-".to_owned(),
        },
    );
    groups.collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn abort_moves_only_the_keys_that_were_handed_over(
        function in prop::sample::select(&[MAP, HASH][..]),
        steps in prop::collection::vec((0..4, 1..5_usize, "[abc]"), 1..10),
    ) {
        let file = file(function);
        let mut document = file.document.clone();
        let mut current = owners(&document);
        let mut previous = current.clone();
        for (kind, number, group) in steps {
            let key = format!("k{number}");
            let at = number..=number;
            let owner = current[at.clone()].to_owned();
            let (next, second_choice) = match kind {
                0 if owner != group => {
                    document = after(&document, &hand_over(&key, &group));
                    (&*group, &*owner)
                }
                1 if owner != group => {
                    document = after(&document, &[set(&key, Some(&group))]);
                    (&*group, &*group)
                }
                2 if owner != "-" => {
                    document = after(&document, &[set(&key, None)]);
                    ("-", "-")
                }
                _ => {
                    document = document.reloaded(&file.document, &file);
                    continue;
                }
            };
            current.replace_range(at.clone(), next);
            previous.replace_range(at, second_choice);
        }
        prop_assert_eq!(owners(&document), current);
        let aborted = document.changed(&[abort()], Duration::ZERO).unwrap_or(document);
        prop_assert_eq!(owners(&aborted), previous);
    }
}

#[test]
fn abort_keeps_later_changes_of_the_whole_rule() {
    let running = after(&file(MAP).document, &hand_over("k3", "b"));
    let map = json!([{"key": "k3", "group": "b"}, {"key": "k0", "group": "c"}]);
    let changed = after(&running, &[patch_rule(json!({"map": map}))]);
    assert_eq!(owners(&after(&changed, &[abort()])), "c----");
    let changed = after(&running, &[patch_rule(json!({"default": "c"}))]);
    let aborted = after(&changed, &[abort()]);
    assert_eq!(owners(&aborted), "aaba-");
    assert_eq!(aborted.value(&rule()).unwrap()["default"], "c");
}

#[test]
fn handover_of_a_rule_leaves_out_a_key_that_is_moved_later_or_else_ends() {
    let hash = json!({"groups": [{"group": "b"}]});
    let change = [patch_rule(
        json!({"modulo": null, "hash": hash, "handover": "1m"}),
    )];
    let pinned = |function| {
        after(
            &after(&file(function).document, &change),
            &[set("k0", Some("c"))],
        )
    };
    assert_eq!(owners(&after(&pinned(HASH), &[abort()])), "c-b--");
    assert!(pinned("modulo = ['a']").apply(&[abort()]).is_err());
}

#[test]
fn ended_handover_cannot_be_aborted_and_protects_no_group() {
    for function in [MAP, HASH] {
        let document = after(&file(function).document, &hand_over("k2", "c"));
        for (second, has_ended) in [(59, false), (60, true)] {
            let now = Duration::from_secs(second);
            assert_eq!(document.changed(&[abort()], now).is_err(), has_ended);
            let path = ObjectPath::Group("b".into());
            let changed = document
                .changed(&[Operation::Delete { path }], now)
                .unwrap();
            assert_eq!(validate(&Section::new(), &changed).is_ok(), has_ended);
            let changed = document.changed(&[set("k4", Some("a"))], now).unwrap();
            assert_ne!(
                changed.value(&rule()).unwrap().contains_key(HANDOVER_KEY),
                has_ended
            );
        }
    }
}

#[test]
fn applied_file_moves_only_the_keys_that_it_lists_unless_it_prunes() {
    for function in [MAP, HASH] {
        let start = file(function).document;
        let moved = after(
            &after(&start, &[set("k4", Some("c"))]),
            &hand_over("k3", "c"),
        );
        let applied = |function: &str, prune| {
            let file = file(function);
            after(&moved, &[Operation::Merge { file, prune }])
        };
        assert_eq!(applied(function, false), moved);
        assert_eq!(moved.entries_missing_in(&start)[0].1, ["k3", "k4"]);
        let edited = applied(&function.replace("k2", "k4"), false);
        assert_eq!(&owners(&edited)[2..], "bcb");
        assert_eq!(&owners(&after(&edited, &[abort()]))[2..], "b-b");
        assert_eq!(applied(function, true), start);
    }
}

#[test]
fn export_with_a_handover_is_restored_without_handing_over_other_keys() {
    let start = file(MAP).document;
    let export = to_toml(&Section::new(), &after(&start, &hand_over("k0", "b")));
    let file = split(&export).unwrap();
    let restored = after(
        &start,
        &[
            set("k4", Some("c")),
            Operation::Merge { file, prune: false },
        ],
    );
    assert_eq!(owners(&restored), "bab-c");
    assert_eq!(owners(&after(&restored, &[abort()])), "aab-c");
}

#[test]
fn reload_and_upgrade_keep_entries_until_the_file_changes_them() {
    let start = file(MAP).document;
    let moved = after(
        &start,
        &[set("k0", None), set("k2", Some("c")), set("k3", Some("c"))],
    );
    for (old, new, expected, is_undone) in [
        ("", "", "-acc-", false),
        ("'k1'", "'k4'", "--cca", false),
        ("group = 'b'", "group = 'a'", "-aac-", true),
    ] {
        let edited = file(&MAP.replace(old, new));
        let reloaded = moved.reloaded(&start, &edited);
        assert_eq!(owners(&reloaded), expected);
        assert_ne!(moved.undone_by(&reloaded, &start).is_empty(), is_undone);
        let upgraded = edited.document.with_states(&moved.states_since(&start));
        assert_eq!(owners(&upgraded), expected);
    }
}

#[test]
fn entries_follow_renames_in_a_reload_and_protect_their_group() {
    let start = file(MAP).document;
    let moved = after(&start, &[set("k2", Some("c"))]);
    let reloaded = |old, new| moved.reloaded(&start, &split(&text(MAP).replace(old, new)).unwrap());
    assert_eq!(owners(&reloaded("'c'", "'d'")), "aad--");
    assert_eq!(owners(&reloaded("'b'", "'d'")), "aac--");
    assert_eq!(owners(&reloaded("'s'", "'t'")), "aac--");
    assert!(validate(&Section::new(), &reloaded(GROUP_C, "")).is_err());
}

#[test]
fn replaced_hash_keeps_its_pinned_keys_unless_it_has_a_list() {
    let groups = json!([{"group": "c"}]);
    for (hash, expected) in [
        (json!({"groups": groups}), "--b--"),
        (json!({"groups": groups, "moved": []}), "-----"),
    ] {
        let value = json!({"key": {"header": "x-tenant"}, "hash": hash});
        let value = serde_json::from_value(value).unwrap();
        let put = Operation::Put {
            path: rule(),
            value,
            place: None,
        };
        assert_eq!(owners(&after(&file(HASH).document, &[put])), expected);
    }
}

#[test]
fn export_has_no_ended_handover_and_fits_only_its_own_seed() {
    let document = after(&file(HASH).document, &hand_over("k0", "b"));
    for (second, is_running) in [(59, true), (60, false)] {
        let export = to_toml(
            &Section::new(),
            &document.for_export(Duration::from_secs(second)),
        );
        assert_eq!(export.contains(HANDOVER_KEY), is_running);
        let file = split(&export).unwrap();
        let restore = [Operation::Merge { file, prune: true }];
        assert_eq!(after(&document, &restore), document);
        assert!(
            document
                .clone()
                .or_hash_seed(7.into())
                .apply(&restore)
                .is_err()
        );
    }
}

#[test]
fn upgrade_keeps_handovers_and_follows_renames_like_a_reload() {
    let start = file(MAP).document;
    let moved = after(&after(&start, &[set("k0", None)]), &hand_over("k2", "c"));
    for (old, new) in [("", ""), ("'c'", "'d'"), ("'b'", "'d'"), ("'s'", "'t'")] {
        let edited = split(&text(MAP).replace(old, new)).unwrap();
        let reloaded = moved.reloaded(&start, &edited);
        let upgraded = moved.upgraded(&start, &edited.document);
        validate(&Section::new(), &upgraded).unwrap();
        assert_eq!(owners(&upgraded), owners(&reloaded), "{old}");
        assert_eq!(
            upgraded.apply(&[abort()]).is_ok(),
            reloaded.apply(&[abort()]).is_ok(),
            "{old}"
        );
    }
}
