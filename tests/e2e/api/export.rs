//! The running configuration can be exported as a file, wherever it was set.

use std::process::{Command, Output, Stdio};

use serde_json::json;

use crate::support::tool::run_any;
use crate::support::{Proxy, Settings, TOKEN, Upstream};

fn weir(arguments: &[&str]) -> Output {
    run_any(env!("CARGO_BIN_EXE_weir"), arguments)
}

#[track_caller]
fn printed(arguments: &[&str]) -> String {
    let output = weir(arguments);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{arguments:?}: {said}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the path of a file with the node's token.
fn token_file(proxy: &Proxy) -> String {
    let path = proxy.directory().join("token");
    std::fs::write(&path, format!("{TOKEN}\n")).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Starts a node and makes a change that its file does not have.
fn changed(settings: Settings) -> Proxy {
    let proxy = settings.start();
    let value = json!({"path_prefix": ["/a\"b", "/c"], "group": "app"});
    proxy
        .api()
        .put("/v1/sites/web/routes/new", value)
        .expect(201);
    proxy
        .api()
        .patch("/v1/groups/app", json!({"retries": 7}))
        .expect(200);
    proxy
}

#[test]
fn export_is_the_same_from_a_running_node_and_from_its_store() {
    let upstream = Upstream::named("x");
    let settings = Settings::http_to(&[&upstream]).with_store();
    let mut proxy = changed(settings.admin_with("unix = \"DIRECTORY/admin.sock\""));
    let address = proxy.admin_address().to_string();
    let token = token_file(&proxy);
    let text = printed(&["export", "--admin", &address, "--token-file", &token]);
    assert!(
        text.contains("retries = 7") && text.contains("name = \"new\""),
        "{text}"
    );
    let socket = proxy.directory().join("admin.sock");
    assert_eq!(
        printed(&[
            "export",
            "--admin",
            socket.to_str().unwrap(),
            "--token-file",
            &token
        ]),
        text
    );
    let with_secrets = [
        "export",
        "--with-secrets",
        "--admin",
        socket.to_str().unwrap(),
    ];
    let exported = weir_config::load(&printed(&with_secrets), "exported").unwrap();
    assert_eq!(exported.groups[0].retries, 7);

    let file = proxy.directory().join("weir.toml");
    let store = proxy.directory().join("store.redb");
    let (file, store) = (file.to_str().unwrap(), store.to_str().unwrap());
    let busy = weir(&["export", "-c", file]);
    assert_eq!(busy.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&busy.stderr).contains("--admin"));
    proxy.signal(rustix::process::Signal::INT);
    assert!(proxy.wait_for_exit(crate::support::PATIENCE).success());
    assert_eq!(printed(&["export", "-c", file]), text);
    let alone = printed(&["export", "--store", store]);
    assert!(!alone.contains("[admin]") && text.ends_with(&alone[alone.find("[[").unwrap()..]));
}

#[test]
fn secrets_are_exported_only_on_request_and_survive_a_write_back() {
    const SECRET: &str = "0123456789abcdef-of-cookies";
    let upstream = Upstream::named("x");
    let sticky = format!("{{ cookie = \"weir\", secret = {SECRET:?} }}");
    let settings = Settings::http_to(&[&upstream]).group_with("sticky", &sticky);
    let settings = settings.admin_with("unix = \"DIRECTORY/admin.sock\"");
    let proxy = settings.start();
    let api = proxy.api();
    let shown = api.get("/v1/export").text.clone();
    assert!(
        !shown.contains(SECRET) && shown.contains("(hidden)"),
        "{shown}"
    );
    let asked_for = api.get("/v1/export?secrets=true").text.clone();
    assert!(asked_for.contains(SECRET), "{asked_for}");
    let socket = proxy.directory().join("admin.sock");
    let exported = || {
        printed(&[
            "export",
            "--admin",
            socket.to_str().unwrap(),
            "--with-secrets",
        ])
    };
    assert!(exported().contains(SECRET));
    // Write an object back as it was read, with one change.
    let mut group = api.get("/v1/groups/app").expect(200)["value"].clone();
    assert_eq!(group["sticky"]["secret"], "(hidden)");
    group["retries"] = 9.into();
    api.put("/v1/groups/app", group.clone()).expect(200);
    let now = exported();
    assert!(now.contains(SECRET) && now.contains("retries = 9"), "{now}");
    // "(hidden)" stands for the stored secret, so it is rejected for a group that has none.
    group["name"] = "other".into();
    let told = api.put("/v1/groups/other", group).rejected(422);
    assert_eq!(told, ["groups/other sticky.secret"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &shown).unwrap();
    let rejected = weir(&["-t", "-c", file.path().to_str().unwrap()]);
    let said = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        said.contains("is hidden: this was exported without secrets"),
        "{said}"
    );
}

#[test]
fn export_of_a_file_without_store_is_the_same_configuration() {
    let upstream = Upstream::named("x");
    let text = Settings::http_to(&[&upstream]).toml(std::path::Path::new("/nowhere"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &text).unwrap();
    let path = file.path().to_str().unwrap();
    let exported = printed(&["export", "--with-secrets", "-c", path]);
    let load = |text: &str| weir_config::load(text, "x").unwrap();
    assert_eq!(load(&exported), load(&text));
}

#[test]
fn export_names_the_source_it_cannot_read() {
    let said = |arguments: &[&str]| {
        let output = weir(arguments);
        assert_eq!(output.status.code(), Some(4));
        String::from_utf8(output.stderr).unwrap()
    };
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("none.redb");
    assert!(said(&["export", "--store", missing.to_str().unwrap()]).contains("none.redb"));
    assert!(!missing.exists(), "export must not create a store");
    let port = crate::support::closed_port();
    let closed = port.address().to_string();
    assert!(said(&["export", "--admin", &closed]).contains(&closed));
    let upstream = Upstream::named("x");
    let proxy = changed(Settings::http_to(&[&upstream]));
    let address = proxy.admin_address().to_string();
    assert!(said(&["export", "--admin", &address]).contains("--token-file"));
    let token = token_file(&proxy);
    assert!(printed(&["export", "--admin", &address, "--token-file", &token]).contains("[admin]"));
}

#[test]
fn closed_output_pipe_is_no_error_but_a_full_disk_is() {
    let text = Settings::http_to(&[&Upstream::named("x")]).toml(std::path::Path::new("/nowhere"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &text).unwrap();
    let file = file.path().to_str().unwrap();
    let told_to = |arguments: &[&str], output: Stdio| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
        let command = command.args(arguments).stdout(output);
        let ended = command.stderr(Stdio::piped()).output().unwrap();
        (
            ended.status.code(),
            String::from_utf8(ended.stderr).unwrap(),
        )
    };
    for (arguments, failed) in [
        (&["export", "-c", file][..], 4),
        (&["check", "-T", "-c", file], 4),
        (&["ctl", "completion", "bash"], 1),
        (&["man"], 1),
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let (code, said) = told_to(arguments, writer.into());
        assert_eq!(code, Some(0), "{arguments:?}: {said}");
        let full = std::fs::File::options().write(true).open("/dev/full");
        let (code, said) = told_to(arguments, full.unwrap().into());
        assert_eq!(code, Some(failed), "{arguments:?}: {said}");
        assert!(said.contains("No space left"), "{said}");
    }
}
