//! A group that a node of 0.10 has stored with keys that were removed since.

use serde_json::{Value, json};

use crate::{Document, Operation, OperationError, Section, split, split_json, to_toml, validate};

const FILE: &str = "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n\
                    [[site]]\nname = 'web'\ngroup = 'app'\n\
                    [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n";

fn stored() -> Document {
    let record = br#"{"order":0,"value":{"queue":{"requests_max":7},"shadow":"random"}}"#;
    let file = split(FILE).unwrap().document;
    file.with_records([("groups/app", Some(&record[..]))])
        .unwrap()
}

fn patched(value: Value) -> Result<Document, OperationError> {
    stored().apply(&[Operation::Patch {
        path: "groups/app".parse().unwrap(),
        value: serde_json::from_value(value).unwrap(),
    }])
}

#[test]
fn change_may_keep_or_drop_a_removed_key_and_the_export_has_its_replacement() {
    for change in [json!({"retries": 1}), json!({"shadow": null})] {
        let document = patched(change).unwrap();
        let config = validate(&Section::new(), &document).unwrap();
        assert_eq!(config.groups[0].queue.length_max, 7);
        let export = to_toml(&Section::new(), &document);
        let config = weir_config::load(&export, "export.toml").unwrap();
        assert_eq!(config.groups[0].queue.length_max, 7);
    }
}

#[test]
fn neither_a_change_nor_a_merged_file_may_write_a_removed_key() {
    for (change, fix) in [
        (json!({"queue": {"requests_max": 8}}), "write length_max"),
        (json!({"rebalance": "1m"}), "write rebalance_connections"),
    ] {
        let error = patched(change).unwrap_err().to_string();
        assert!(error.contains(fix), "{error}");
    }
    let file = json!({"group": [{"name": "app", "queue": {"requests_max": 7}}]});
    let error = split_json(file).unwrap_err();
    assert_eq!(error.field, "queue.requests_max");
    assert_eq!(error.fix, "write length_max");
}

#[test]
fn zone_of_kubernetes_is_read_only_from_another_process() {
    let text = format!("{FILE}[kubernetes]\nzone = 'a'");
    let errors = weir_config::load(&text, "weir.toml").unwrap_err();
    assert!(errors.to_string().contains("write zone at the top"));
    let sent = split(&text).unwrap();
    validate(&sent.process, &sent.document).unwrap();
}
