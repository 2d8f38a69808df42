//! State follows a rename, and objects without a name are not identified by their positions.

use super::*;

const MAINT: &str = "groups/app/backends/127.0.0.1:9001";

fn changed(document: &Document, ops: &[Operation]) -> Document {
    document.changed(ops, Duration::ZERO).unwrap()
}

fn merge(text: &str, prune: bool) -> Operation {
    let file = split(text).unwrap();
    Operation::Merge { file, prune }
}

fn in_maintenance() -> Document {
    changed(&file().document, &[patch(MAINT, json!({"state": "maint"}))])
}

fn states(document: &Document) -> Vec<String> {
    let states = document.states_since(&Document::default());
    states.into_keys().collect()
}

#[test]
fn maintenance_follows_a_group_however_it_is_renamed() {
    let before = in_maintenance();
    let text = FILE.replace("\"app\"", "\"shop\"");
    let reloaded = before.reloaded(&file().document, &split(&text).unwrap());
    assert_eq!(before.undone_by(&reloaded, &file().document), []);
    let group = put("groups/shop", json!({"backends": "127.0.0.1:9001"}));
    for after in [
        reloaded,
        changed(&before, &[merge(&text, true)]),
        changed(&before, &[delete("groups/app"), group]),
    ] {
        assert_eq!(states(&after), [MAINT.replace("app", "shop")]);
    }
}

#[test]
fn maintenance_reaches_no_other_group_and_no_other_server() {
    let before = in_maintenance();
    let same_server = json!({"backends": "127.0.0.1:9001"});
    let beside = changed(&before, &[put("groups/shop", same_server)]);
    assert_eq!(states(&beside), [MAINT]);
    assert!(states(&changed(&beside, &[delete("groups/app")])).is_empty());

    let same_id = json!({"id": "127.0.0.1:9001", "address": "127.0.0.1:9"});
    let group = json!({"backend": [same_id, {"address": "[::1]:9002"}]});
    let renamed = changed(&before, &[delete("groups/app"), put("groups/shop", group)]);
    assert!(states(&renamed).is_empty());
}

#[test]
fn node_keeps_its_own_address_through_renames_of_a_listener() {
    let process = section(json!({"listen": [{"listener": "web", "address": "127.0.0.2:80"}]}));
    let mut document = file().document;
    let mut name = "web".to_owned();
    for number in 0..20 {
        let old = std::mem::replace(&mut name, format!("web-{number}"));
        let keys = json!({"address": "127.0.0.1:8080"});
        let added = put(&format!("listeners/{name}"), keys);
        let removed = delete(&format!("listeners/{old}"));
        document = changed(&document, &[removed, added.clone()]);
        // A client that writes the listener again does not know of its previous names.
        document = changed(&document, &[added]);
        let config = validate(&process, &document).unwrap();
        assert_eq!(config.listeners[0].addresses[0].to_string(), "127.0.0.2:80");
    }
    let current = json!({"listener": name, "address": "127.0.0.3:80"});
    let process = section(json!({"listen": [current, process["listen"][0]]}));
    let config = validate(&process, &document).unwrap();
    assert_eq!(config.listeners[0].addresses[0].to_string(), "127.0.0.3:80");
}

#[test]
fn new_listener_cannot_take_the_address_that_nodes_keep_under_a_previous_name() {
    let listener = |path, address: &str| put(path, json!({"address": address}));
    let www = listener("listeners/www", "127.0.0.1:8080");
    let renamed = changed(&file().document, &[delete("listeners/web"), www]);
    let other = [listener("listeners/web", "127.0.0.1:81")];
    let error = renamed.changed(&other, Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("previous_names"), "{error}");

    let forget = patch("listeners/www", json!({"previous_names": []}));
    changed(&changed(&renamed, &[forget]), &other);
    let back = listener("listeners/web", "127.0.0.1:8080");
    changed(&renamed, &[delete("listeners/www"), back]);
}

/// Returns a file with a route and a certificate for each word, all without names.
fn unnamed(words: &[&str]) -> String {
    let mut text = "[[site]]\nname = 's'\nreturn = { status = 404 }\n".to_owned();
    for word in words {
        text += &format!("[[site.route]]\npath = '/{word}'\n");
        text += &format!("[[certificate]]\ncert_file = '/{word}'\n");
    }
    text
}

fn values(document: &Document, family: &Family, key: &str) -> Vec<Value> {
    let members = document.members(family).into_iter();
    members
        .map(|member| document.value(&member).unwrap()[key].clone())
        .collect()
}

#[test]
fn merged_file_replaces_no_unnamed_object_that_it_does_not_mention() {
    let before = split(&unnamed(&["a", "b"])).unwrap().document;
    let routes = Family::Routes("s".into());
    for (words, expected) in [
        (&["b"][..], &["/a", "/b"][..]),
        (&["c", "a", "b"], &["/c", "/a", "/b"]),
        (&["b", "a"], &["/b", "/a"]),
    ] {
        let text = unnamed(words);
        let after = changed(&before, &[merge(&text, false)]);
        assert_eq!(values(&after, &routes, "path"), expected);
        assert_eq!(values(&after, &Family::Certificates, "cert_file"), expected);
        assert_eq!(changed(&after, &[merge(&text, false)]), after);
    }
    let only_b = split(&unnamed(&["b"])).unwrap().document;
    let surplus = ["certificates/certificate-1", "sites/s/routes/route-1"].map(path);
    assert_eq!(before.missing_in(&only_b), surplus);
}

#[test]
fn merged_file_leaves_no_old_version_in_front_of_an_edited_route() {
    let before = split(&unnamed(&["a"])).unwrap().document;
    let edited = unnamed(&["a"]).replace("path = '/a'", "path_prefix = '/a'\ndeny = '::/0'");
    let error = before.apply(&[merge(&edited, false)]).unwrap_err();
    assert!(error.to_string().contains("route-1"), "{error}");
    assert!(before.apply(&[merge(&edited, true)]).is_ok());

    let named = unnamed(&["b"]).replace("path =", "name = 'b'\npath =");
    let after = changed(&before, &[merge(&named, false)]);
    let routes = Family::Routes("s".into());
    assert_eq!(values(&after, &routes, "path"), ["/a", "/b"]);
    let files = values(&after, &Family::Certificates, "cert_file");
    assert_eq!(files, ["/a", "/b"]);
}

#[test]
fn merged_file_replaces_objects_whose_default_names_it_uses() {
    let before = split(&unnamed(&["a"])).unwrap().document;
    let text = unnamed(&["b"])
        .replace("path =", "name = 'route-1'\npath =")
        .replace("return =", "certificate = 'certificate-1'\nreturn =");
    let after = changed(&before, &[merge(&text, false)]);
    assert_eq!(values(&after, &Family::Routes("s".into()), "path"), ["/b"]);
    assert_eq!(values(&after, &Family::Certificates, "cert_file"), ["/b"]);
}
