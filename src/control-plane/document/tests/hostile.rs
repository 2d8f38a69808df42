//! Tests with records that an attacker with access to the shared store could write: each is
//! rejected or planned, and none crashes the process.

use proptest::prelude::*;
use serde_json::{Value, json};
use weir_fixtures::any_file::any_file;
use weir_fixtures::simulated::sweep_size;
use weir_planner::discovered::Discovered;
use weir_planner::dry_run;

use crate::{Document, PROCESS_KEYS, Section, Vault, split, validate};

/// Generates values of all types, to replace any value in a record.
fn any_value() -> impl Strategy<Value = Value> {
    let numbers = prop_oneof![
        Just(json!(u64::MAX)),
        Just(json!(i64::MAX)),
        Just(json!(i64::MIN)),
        Just(json!(-1)),
        Just(json!(0)),
        Just(json!(1e300)),
        any::<u32>().prop_map(Value::from),
    ];
    let strings = prop_oneof![
        "\\PC{0,8}".prop_map(Value::from),
        Just(json!("18446744073709551615s")),
        Just(json!("[::]:0")),
        Just(json!("sealed:1:AAAA")),
        Just(json!("\0")),
        Just(json!("x".repeat(100_000))),
    ];
    let deep = (0..100).fold(json!([]), |inner, _| json!([inner]));
    prop_oneof![
        numbers,
        strings,
        Just(Value::Null),
        Just(json!({})),
        Just(json!([1, "a", {}])),
        Just(deep),
    ]
}

/// Replaces one nested value by `by`: the one at position `number`, counted depth-first from 0.
fn replace(inside: &mut Value, number: &mut usize, by: &Value) {
    let parts: Vec<&mut Value> = match inside {
        Value::Array(list) => list.iter_mut().collect(),
        Value::Object(map) => map.values_mut().collect(),
        _ => return,
    };
    for part in parts {
        if *number == 0 {
            *part = by.clone();
        }
        *number = number.wrapping_sub(1);
        replace(part, number, by);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sweep_size(200)))]
    #[test]
    fn mutated_records_are_rejected_or_planned(
        file in any_file(),
        changes in prop::collection::vec(
            (any::<prop::sample::Index>(), 0_usize..12, any_value()), 1..4),
        cut in prop::option::of((any::<prop::sample::Index>(), any::<u8>())),
    ) {
        let document = split(&file).unwrap().document;
        let mut records = document.records_since(&Document::default());
        for (which, mut number, by) in changes {
            let record = which.get(&records).1.clone().unwrap_or_default();
            let mut value: Value = serde_json::from_slice(&record).unwrap_or_default();
            replace(&mut value, &mut number, &by);
            let which = which.index(records.len());
            records[which].1 = Some(value.to_string().into_bytes());
        }
        if let Some((which, byte)) = cut {
            let which = which.index(records.len());
            let record = records[which].1.as_mut().unwrap();
            let at = usize::from(byte) % record.len();
            record[at] = byte;
        }
        let read = records.iter().map(|(key, record)| (&**key, record.as_deref().unwrap()));
        let Ok(document) = Document::from_records(read) else {
            return Ok(());
        };
        let Ok(document) = document.opened(&Vault::default()) else {
            return Ok(());
        };
        if let Ok(config) = validate(&Section::new(), &document) {
            let _ = dry_run::run(&config, &config, &Discovered::default(), 16);
        }
    }
}

#[test]
fn a_store_cannot_configure_the_process_of_a_node() {
    for key in PROCESS_KEYS {
        let record = format!("{{\"order\":0,\"value\":{{\"{key}\":{{}}}}}}");
        let read = Document::from_records([("settings", record.as_bytes())]);
        assert!(read.is_err(), "{key}");
    }
    let record = b"{\"order\":0,\"value\":{\"hash_seed\":7}}";
    assert!(Document::from_records([("settings", &record[..])]).is_ok());
}
