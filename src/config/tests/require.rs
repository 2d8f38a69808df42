//! Labels required by rules and routes: which labels satisfy them, and that some backend must.

use super::*;

/// Returns a file with groups `a` and `b`, of which `a` has a backend with labels, and a rule `s`
/// and a route `r` with these lines.
fn file(rule: &str, route: &str) -> String {
    format!(
        "[[site]]\nshard = \"s\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n\
         [[site.route]]\nname = \"r\"\npath = \"/x\"\n{route}\n\
         [[shard]]\nname = \"s\"\nkey = {{ host = true }}\n\
         map = [{{ key = \"x\", group = \"a\" }}]\n{rule}\n\
         [[group]]\nname = \"a\"\nbackends = [\"127.0.0.1:9001\"]\n\
         [[group.backend]]\naddress = \"127.0.0.1:9002\"\n\
         labels = [\"gpu\", \"zone=eu\", \"zone=us\"]\n\
         [[group]]\nname = \"b\"\nbackends = [\"127.0.0.1:9003\"]\n"
    )
}

fn strings(labels: &[&str]) -> Vec<Arc<str>> {
    labels.iter().map(|label| (*label).into()).collect()
}

#[test]
fn plain_label_matches_any_value_and_a_value_only_itself() {
    let backends = [&[][..], &["gpu", "zone=eu", "zone=us", "zones"], &["gpu=1"]].map(strings);
    for (required, expected) in [
        (&["gpu"][..], &[1, 2][..]),
        (&["zone"], &[1]),
        (&["zone=eu", "gpu", "zone=us"], &[1]),
        (&["zone=asia"], &[]),
        (&["gpu=1"], &[2]),
        (&["gpu", "ssd"], &[]),
        (&["zon"], &[]),
        (&["GPU"], &[]),
        (&["eu"], &[]),
    ] {
        let required = strings(required);
        let index = LabelIndex::new([&required[..]], backends.iter().map(|labels| &labels[..]));
        assert_eq!(index.satisfying(&required), expected, "{required:?}");
    }
}

#[test]
fn rules_and_routes_keep_what_they_require_sorted() {
    let text = file(
        "require = [\"zone=us\", \"gpu\"]",
        "group = \"a\"\nrequire = \"zone\"",
    );
    let config = sound(&text);
    assert_eq!(config.shards[0].require, strings(&["gpu", "zone=us"]));
    assert_eq!(config.sites[0].routes[0].require, strings(&["zone"]));
    let printed = config.to_toml();
    assert!(
        printed.contains("require = [\"gpu\", \"zone=us\"]"),
        "{printed}"
    );
    assert_eq!(sound(&printed), config);
    let plain = sound(&file("require = []", "group = \"a\""));
    assert!(plain.shards[0].require.is_empty());
}

#[test]
fn required_label_without_a_backend_is_reported() {
    one_error(
        &file("require = \"ssd\"", "group = \"a\""),
        "weir.toml:14:11: shard[s].require: no backend of group \"a\" has ssd; fix: add these \
         labels to a backend, or require fewer",
    );
    one_error(
        &file("", "group = \"b\"\nrequire = [\"gpu\", \"zone\"]"),
        "weir.toml:10:11: site[default].route[r].require: no backend of group \"b\" has gpu and \
         zone; fix: add these labels to a backend, or require fewer",
    );
    // The requirement also applies to the default group of the rule, and to the group for missing
    // keys.
    for outcome in ["default = \"b\"", "missing = { group = \"b\" }"] {
        let found = errors(&file(
            &format!("require = \"gpu\"\n{outcome}"),
            "group = \"a\"",
        ));
        assert!(
            found[0].contains("no backend of group \"b\" has gpu"),
            "{found:?}"
        );
    }
    // A backends file may add a backend that has the label.
    let filed = "name = \"b\"\nbackends_file = \"/tmp/b.json\"";
    let text = file("", "group = \"b\"\nrequire = \"gpu\"");
    sound(&text.replace("name = \"b\"", filed));
    // A drained backend keeps its labels.
    let text = file("require = \"gpu\"", "group = \"a\"");
    sound(&text.replace("labels = ", "state = \"drain\"\nlabels = "));
}

#[test]
fn labels_are_written_once_and_in_the_rule() {
    one_error(
        &file("", "shard = \"s\"\nrequire = \"gpu\""),
        "weir.toml:10:11: site[default].route[r].require: cannot be combined with shard; fix: move \
         it to the [[shard]] section of the rule",
    );
    let found = errors(&file(
        "require = [\"gpu\", \"gpu\", \"a=b=c\", \"=x\"]",
        "group = \"a\"",
    ));
    assert_eq!(found.len(), 3, "{found:?}");
    assert!(found[0].contains("\"gpu\" is listed twice"), "{found:?}");
    assert!(found[1].contains("\"a=b=c\" is not a label"), "{found:?}");
    // Only the invalid label is reported: the rejected backend may be the one with the missing
    // label.
    let text = file("require = \"ssd\"", "group = \"a\"").replace("\"gpu\",", "\"g u\",");
    assert_eq!(errors(&text).len(), 1);
}

#[test]
fn a_seed_is_any_number_that_toml_can_hold() {
    let with = |line: &str| format!("{line}\n{}", file("", "group = \"a\""));
    assert_eq!(sound(&with("")).hash_seed, 0);
    assert_eq!(
        sound(&with("hash_seed = 9223372036854775807")).hash_seed,
        i64::MAX as u64
    );
    one_error(
        &with("hash_seed = -1"),
        "weir.toml:1:13: hash_seed: -1 is out of range; \
         fix: write a value from 0 to 9223372036854775807",
    );
}
