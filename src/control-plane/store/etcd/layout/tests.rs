//! Tests of the layout: what is written is read, and nothing else.

use proptest::prelude::*;

use super::*;

fn content(records: &[(&str, &str)]) -> Arc<Content> {
    let records = records.iter();
    let records = records.map(|(key, record)| ((*key).to_owned(), record.as_bytes().to_vec()));
    Arc::new(Content {
        revision: Revision(3),
        records: records.collect(),
    })
}

#[test]
fn what_was_written_is_read() {
    let base = Base {
        revision: 2,
        parts: ContentParts {
            id: "7-a".to_owned(),
            bytes: 3,
        },
    };
    let head = Head::new(9, Revision(3), "5".to_owned(), Some(base));
    let keys = SigningKeys::default();
    assert_eq!(Head::read(&head.write(&keys).unwrap(), &keys), Ok(head));
    let writes = strings(&[
        ("a".to_owned(), None),
        ("b".to_owned(), Some(b"1".to_vec())),
    ]);
    for writes in [
        Writes::Writes(writes.unwrap()),
        Writes::Parts(ContentParts {
            id: "x".to_owned(),
            bytes: 2,
        }),
    ] {
        let change = ChangeRecord {
            revision: 3,
            token: u64::MAX,
            writes,
        };
        let value = change.write(&keys).unwrap();
        assert_eq!(ChangeRecord::read(&value, &keys), Ok(change));
    }
}

#[test]
fn foreign_keys_and_layouts_are_recognised() {
    let keys = SigningKeys::default();
    let previous = "{\"layout\":2,\"store\":9,\"revision\":3,\"hash\":5}";
    let told = Head::read(previous.as_bytes(), &keys).unwrap_err();
    let told = told.to_string();
    assert!(
        told.contains("format 2") && told.contains("weir export"),
        "{told}"
    );
    for strange in ["", "[]", "{}", "\u{fffd}"] {
        assert!(
            Head::read(strange.as_bytes(), &keys).is_err(),
            "{strange:?}"
        );
    }
}

#[test]
fn a_head_or_change_is_read_only_as_a_key_of_the_node_has_signed_it() {
    let keys = |keys: &[u8]| {
        let keys: Vec<[u8; 32]> = keys.iter().map(|key| [*key; 32]).collect();
        SigningKeys::new(&keys)
    };
    let head = Head::new(9, Revision(3), "5".to_owned(), None);
    let signed = head.write(&keys(&[1, 2])).unwrap();
    for (reader, is_read) in [
        (keys(&[1]), true),
        (keys(&[2, 1]), true),
        (keys(&[2]), false),
        (SigningKeys::default(), true),
    ] {
        let read = Head::read(&signed, &reader);
        assert_eq!(read.is_ok_and(|head| head.is_signed), is_read);
    }
    let unsigned = head.write(&SigningKeys::default()).unwrap();
    let told = Head::read(&unsigned, &keys(&[1])).unwrap_err().to_string();
    assert!(
        told.starts_with("revision 3 of the store is not signed"),
        "{told}"
    );
    for at in 0..signed.len() {
        let mut changed = signed.clone();
        changed[at] ^= 1;
        assert!(Head::read(&changed, &keys(&[1])).is_err(), "byte {at}");
        assert!(
            Head::read(&signed[..at], &keys(&[1])).is_err(),
            "{at} bytes"
        );
    }
    let change = ChangeRecord {
        revision: 3,
        token: 1,
        writes: Writes::Writes(TextRecords::default()),
    };
    for (writer, is_read) in [(keys(&[1]), true), (SigningKeys::default(), false)] {
        let value = change.write(&writer).unwrap();
        assert_eq!(ChangeRecord::read(&value, &keys(&[1])).is_ok(), is_read);
    }
    let value = keys(&[1]).seal(CHANGE, b"{}".to_vec());
    assert!(keys(&[1]).open(CHANGE, &value).is_some());
    assert!(keys(&[1]).open(HEAD, &value).is_none(), "another kind");
}

/// A tiny record takes more than ten times its size in memory.
#[test]
fn more_records_than_any_configuration_has_are_rejected_while_they_are_read() {
    let records = |count: usize| {
        let records: Vec<String> = (0..count).map(|key| format!("\"{key:x}\":\"\"")).collect();
        format!("{{{}}}", records.join(","))
    };
    assert!(decoded(records(RECORDS_MAX).as_bytes()).is_ok());
    let told = decoded(records(RECORDS_MAX + 1).as_bytes()).unwrap_err();
    assert!(told.to_string().contains("262144 records"), "{told}");
}

#[test]
fn keys_sort_as_their_revisions_do() {
    let keys = KeyLayout("/weir/".to_owned());
    assert!(keys.change(9) < keys.change(10));
    assert!(keys.change(u64::MAX) < keys.changes_end());
    let (start, end) = keys.all_parts();
    let part = keys.part("00000000000000000001-ffff", 999_999);
    assert!(start < part && part < end);
    let mark = |revision| Mark { store: 7, revision };
    let (start, end) = keys.all_known();
    let known = [9, 10].map(|revision| keys.known(mark(revision)));
    assert!(start < known[0] && known[0] < known[1] && known[1] < end);
    assert_eq!(keys.mark(known[1].as_bytes()), Some(mark(10)));
    assert_eq!(keys.mark(b"/weir/known/10"), None);
}

proptest! {
    #[test]
    fn a_head_that_is_read_names_a_revision_with_a_successor(
        revision: u64,
        based_on: u64,
        bytes: usize,
    ) {
        let base = Base {
            revision: based_on,
            parts: ContentParts { id: String::new(), bytes },
        };
        let keys = SigningKeys::default();
        let head = Head::new(1, Revision(revision), String::new(), Some(base));
        if let Ok(head) = Head::read(&head.write(&keys).unwrap(), &keys) {
            prop_assert!(head.base_revision() <= head.revision);
            prop_assert_eq!(Revision(revision + 1).epoch().revision(), revision + 1);
        }
    }

    #[test]
    fn changes_one_after_the_other_lead_where_all_records_do(
        steps in prop::collection::vec(
            prop::collection::btree_map("[a-c]", prop::option::of("[0-9]"), 0..3), 0..12),
    ) {
        let mut now = content(&[]);
        let mut model = imbl::OrdMap::new();
        for (number, step) in (1..).zip(steps) {
            for (key, record) in &step {
                match record {
                    Some(record) => model.insert(key.clone(), record.clone().into_bytes()),
                    None => model.remove(key),
                };
            }
            apply(&mut now, Revision(number), TextRecords(step));
            prop_assert_eq!((&now.records, now.revision), (&model, Revision(number)));
        }
    }
}
