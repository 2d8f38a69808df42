//! What survives a restart, and which source of configuration takes precedence.

use rustix::process::Signal;
use serde_json::json;
use weir_store::{Embedded, Store as _};

use crate::support::ctl::NOT_SAVED;
use crate::support::{Proxy, Settings, Upstream, eventually, port};

#[test]
fn stored_change_and_its_epoch_survive_a_kill() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let mut proxy = Settings::http_to(&[&one]).with_store().start();
    let api = proxy.api();
    let backend = two.address().to_string();
    let done = api.put("/v1/groups/app?wait=node", json!({"backends": [backend]}));
    done.expect(200);
    let hash = proxy.status()["epoch"]["hash"].clone();
    proxy.kill_and_start();
    assert_eq!(proxy.client().get("/").text(), "two");
    assert_eq!(
        proxy.epoch(),
        Some(done.epoch()),
        "the epoch comes from the store"
    );
    assert_eq!(proxy.status()["epoch"]["hash"], hash);
    let next = api.patch("/v1/groups/app", json!({"retries": 1}));
    assert_eq!(next.epoch(), done.epoch() + 1);
}

#[test]
fn each_store_has_its_own_hash_seed_and_export_includes_it() {
    let upstream = Upstream::named("one");
    let mut proxy = Settings::http_to(&[&upstream]).with_store().start();
    let api = proxy.api();
    let seed = |api: &crate::support::Api| {
        let settings = api.get("/v1/settings").expect(200);
        settings["value"]["hash_seed"].as_u64().expect("a seed")
    };
    let first = seed(&api);
    assert!(first <= i64::MAX as u64);
    proxy.kill_and_start();
    assert_eq!(seed(&proxy.api()), first, "the seed survives a restart");
    let other = Settings::http_to(&[&upstream]).with_store().start();
    assert_ne!(seed(&other.api()), first);

    // The reported seed may be written back. Another seed or null is rejected; omitting it keeps
    // it.
    let value = api.get("/v1/settings").expect(200)["value"].clone();
    api.put("/v1/settings", value).expect(200);
    let rejected = api
        .patch("/v1/settings", json!({"hash_seed": 1}))
        .rejected(422);
    assert_eq!(rejected, ["settings hash_seed"]);
    assert_eq!(
        api.patch("/v1/settings", json!({"hash_seed": null}))
            .status(),
        422
    );
    api.put("/v1/settings", json!({"shutdown": {"drain_timeout": "9s"}}))
        .expect(200);
    assert_eq!(seed(&api), first);

    let export = api.get("/v1/export").text.clone();
    let line = export
        .lines()
        .find(|line| line.starts_with("hash_seed = "))
        .unwrap();
    assert_eq!(line, format!("hash_seed = {first}"));
    let plain = Settings::http_to(&[&upstream]).start();
    let from_file = plain.api().get("/v1/settings").expect(200)["value"].clone();
    assert_eq!(
        from_file.get("hash_seed"),
        None,
        "a node without a store has no seed of its own"
    );
}

#[test]
fn store_that_a_reload_finds_in_the_file_is_not_taken_to_be_in_use() {
    let upstream = Upstream::named("one");
    let settings = Settings::http_to(&[&upstream])
        .shard("name = 's'\nkey.path = true\nhash.groups = [{ group = 'app' }]");
    let mut proxy = settings.start();
    proxy.reload(settings.with_store());
    let ctl = proxy.ctl();
    let change = ctl.weir(&["ctl", "group", "set", "app", "retries=5"]);
    assert!(change.err.contains(NOT_SAVED), "{change:?}");
    let file = proxy.directory().join("weir.toml").display().to_string();
    let plan = ctl.weir(&["plan", &file]);
    assert!(plan.out.contains("only with hash_seed = 0"), "{plan:?}");
    let check = ctl.weir(&["check", "-c", &file]);
    assert!(check.err.contains("write hash_seed = 0"), "{check:?}");
}

#[test]
fn change_without_a_store_is_lost_at_a_restart() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let mut proxy = Settings::http_to(&[&one]).start();
    let backend = two.address().to_string();
    let target = "/v1/groups/app?wait=node";
    proxy
        .api()
        .put(target, json!({"backends": [backend]}))
        .expect(200);
    assert_eq!(proxy.client().get("/").text(), "two");
    proxy.kill_and_start();
    assert_eq!(proxy.client().get("/").text(), "one");
}

#[test]
fn changed_file_is_ignored_once_the_store_has_a_configuration() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let mut proxy = Settings::http_to(&[&one]).with_store().start();
    let other = proxy
        .text()
        .replace(&one.address().to_string(), &two.address().to_string());
    std::fs::write(proxy.directory().join("weir.toml"), other).unwrap();
    proxy.kill_and_start();
    assert_eq!(proxy.client().get("/").text(), "one");
    assert!(
        proxy
            .stderr()
            .contains("weir.toml has changed but is ignored"),
        "{}",
        proxy.stderr()
    );
    let epoch = proxy.epoch();
    proxy.signal(Signal::HUP);
    eventually("the reload warns that the file is ignored", || {
        proxy
            .stderr()
            .matches("weir.toml has changed but is ignored")
            .count()
            == 2
    });
    assert_eq!(
        (proxy.epoch(), proxy.client().get("/").text()),
        (epoch, "one".to_owned())
    );
}

#[test]
fn file_is_applied_to_the_store_after_its_plan() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let mut proxy = Settings::http_to(&[&one]).with_store().start();
    let ctl = proxy.ctl();
    ctl.run("group add other --backend 127.0.0.1:9");
    let [one, two] = [one.address(), two.address()].map(|address| address.to_string());
    let path = proxy.directory().join("weir.toml");
    std::fs::write(&path, proxy.text().replace(&one, &two)).unwrap();
    let path = path.to_str().unwrap();

    let plan = ctl.weir(&["plan", path]).out;
    let added = format!("added groups/app/backends/{two}");
    assert!(plan.contains(&added) && !plan.contains("removed"), "{plan}");
    assert_eq!(proxy.client().get("/").text(), "one");

    let applied = ctl.run(&format!("apply {path} --prune --yes --wait"));
    assert!(applied.contains(&added), "{applied}");
    for removed in [&*format!("groups/app/backends/{one}"), "groups/other"] {
        assert!(
            applied.contains(&format!("removed {removed}\n")),
            "{applied}"
        );
    }
    assert!(applied.ends_with("applied, epoch 3\n"), "{applied}");
    assert_eq!(proxy.client().get("/").text(), "two");

    let again = ctl.run(&format!("apply {path} --prune"));
    assert!(again.contains("no changes"), "{again}");
    proxy.kill_and_start();
    assert!(!proxy.stderr().contains("is ignored"), "{}", proxy.stderr());
}

#[test]
fn removal_from_the_file_is_planned_and_reported() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let gone = format!("groups/app/backends/{}", two.address());
    for has_store in [false, true] {
        let settings = Settings::http_to(&[&one, &two]);
        let settings = if has_store {
            settings.with_store()
        } else {
            settings
        };
        let proxy = settings.start();
        let ctl = proxy.ctl();
        let path = proxy.directory().join("weir.toml");
        let text = proxy
            .text()
            .replace(&format!(", \"{}\"", two.address()), "");
        assert_ne!(text, proxy.text());
        std::fs::write(&path, text).unwrap();
        let plan = ctl.weir(&["plan", path.to_str().unwrap()]).out;
        assert_eq!(
            plan.contains(&format!("removed {gone}\n")),
            !has_store,
            "{plan}"
        );
        assert_eq!(plan.contains("--prune removes it"), has_store, "{plan}");
        let reloaded = ctl.run("reload");
        assert_eq!(reloaded.contains(&gone), has_store, "{reloaded}");
        assert_eq!(
            reloaded.contains("ctl apply --prune"),
            has_store,
            "{reloaded}"
        );
        let listed = ctl.run("backend list");
        assert_eq!(
            listed.contains(&two.address().to_string()),
            has_store,
            "{listed}"
        );
    }
}

#[test]
fn reload_without_a_store_restores_the_file() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one]).start();
    let api = proxy.api();
    let target = "/v1/groups/app?wait=node";
    api.put(target, json!({"backends": [two.address().to_string()]}))
        .expect(200);
    let said = proxy
        .ctl()
        .weir(&["ctl", "--wait", "backend", "add", "app", "127.0.0.1:9"]);
    assert_eq!((said.code, &*said.err), (0, NOT_SAVED));
    let before = proxy.epoch().unwrap();
    proxy.signal(Signal::HUP);
    eventually("a newer epoch", || proxy.epoch() > Some(before));
    assert_eq!(proxy.client().get("/").text(), "one");
    let log = proxy.stderr();
    let undone = log.lines().find(|line| line.contains("the reload undoes"));
    let undone = undone.unwrap_or_else(|| panic!("{log}"));
    assert!(
        undone.contains("groups/app/backends/127.0.0.1:9"),
        "{undone}"
    );
}

#[test]
fn second_process_cannot_open_the_store() {
    let upstream = Upstream::named("first");
    let proxy = Settings::http_to(&[&upstream]).with_store().start();
    let second = Settings::http_to(&[&upstream]).toml(proxy.directory());
    let path = proxy.directory().join("store.redb");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("{second}[store]\npath = {path:?}\n")).unwrap();
    let arguments = ["run", "-c", file.path().to_str().unwrap()];
    let output = crate::support::tool::run_any(env!("CARGO_BIN_EXE_weir"), &arguments);
    assert_eq!(output.status.code(), Some(4));
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(said.contains("another process has it open"), "{said}");
    assert_eq!(proxy.client().get("/").text(), "first");
}

#[test]
fn acknowledged_changes_survive_repeated_kills() {
    let upstream = Upstream::named("x");
    let mut proxy = Settings::http_to(&[&upstream]).with_store().start();
    let api = proxy.api();
    let mut epoch = proxy.epoch().unwrap();
    for round in 0..5 {
        for change in 0..4 {
            let target = format!("/v1/groups/g{round}-{change}");
            let made = api.put(&target, json!({"backends": ["127.0.0.1:9"]}));
            assert_eq!(made.epoch(), epoch + 1);
            epoch += 1;
        }
        proxy.kill_and_start();
        assert_eq!(proxy.epoch(), Some(epoch));
    }
    assert_eq!(
        api.get("/v1/groups").json()["items"]
            .as_array()
            .unwrap()
            .len(),
        21
    );
}

#[test]
fn stored_route_that_tests_a_header_of_its_login_is_closed_and_a_new_one_is_rejected() {
    const SITE: &str = "[[site]]\nhosts = 'shop'\ngroup = 'app'\n\
        [[site.route]]\nname = 'admin'\npath = '/admin'\nreturn.status = 403\n\
        not.header = { name = 'x-user', value = 'root' }\n\
        [[site.route]]\npath = '/login'\n\
        basic_auth = { users = 'root:$5$x', user_header = 'x-user' }";
    let upstream = Upstream::named("one");
    let proxy = Settings::http_to(&[&upstream])
        .with_store()
        .section(SITE)
        .start();
    let forged = "GET /admin HTTP/1.1\r\nHost: shop\r\nX-User: root\r\n\r\n";
    assert_eq!(proxy.client().ask(forged).status(), 503);
    let needs_attention = || {
        proxy.status()["attention"]
            .to_string()
            .contains("route_closed")
    };
    assert!(needs_attention());

    let ctl = proxy.ctl();
    let file = proxy.directory().join("weir.toml").display().to_string();
    let check = ctl.weir(&["check", "-c", &file]);
    assert!(
        check.err.contains("tests x-user") && !check.err.contains(": valid"),
        "{check:?}"
    );
    let error = ctl.rejected("route add shop new header.name=x-user header.value=a group=app");
    assert!(error.contains("[[shard]]"), "{error}");
    ctl.run("site set shop priority=high");
    ctl.run("route remove shop admin --wait");
    assert!(!needs_attention());
}

/// Writes records as weir 0.10 or a failing disk could.
fn write_records(proxy: &Proxy, records: &[(&str, String)]) {
    let store = Embedded::open(&proxy.directory().join("store.redb")).unwrap();
    let revision = store.read_all().unwrap().revision;
    let writes = records
        .iter()
        .map(|(key, record)| ((*key).to_owned(), Some(record.clone().into_bytes())));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime
        .block_on(async { store.commit(revision, writes.collect()).await })
        .unwrap();
}

/// Restarts a node that has nothing to serve.
fn start_closed(proxy: &mut Proxy) {
    proxy.kill_and_launch(|| {});
    eventually("the node says why it is not ready", || {
        port::listens(proxy.admin_address())
            && proxy.admin("/ready").text().contains("has closed objects")
    });
}

#[test]
fn node_with_damaged_records_starts_closed_and_can_be_repaired() {
    let upstream = Upstream::named("x");
    let settings = Settings::http_to(&[])
        .member(&upstream, "id = \"b1\"")
        .route("name = \"private\"\npath_prefix = \"/private/\"\nallow = \"10.0.0.0/8\"");
    let mut proxy = settings.with_store().start();
    let site = proxy.api().get("/v1/sites/web").json()["value"].clone();
    proxy.kill();
    let state = "[".repeat(126) + &"]".repeat(126);
    let value = format!(r#"{{"address": "127.0.0.1:1", "health": "failed", "state": {state}}}"#);
    let backend = format!(r#"{{"order": 1, "value": {value}}}"#);
    let route = "{".to_owned();
    write_records(
        &proxy,
        &[
            ("groups/app/backends/b2", backend),
            ("sites/web/routes/private", route),
        ],
    );
    start_closed(&mut proxy);
    assert_eq!(proxy.client().get("/private/").status(), 403);
    assert!(
        proxy
            .api()
            .get("/v1/export")
            .text
            .starts_with("# Incomplete")
    );
    for said in [proxy.stderr(), proxy.status()["attention"].to_string()] {
        assert!(said.contains("backends/b2 is in maintenance"), "{said}");
        assert!(said.contains("sites/web is closed"), "{said}");
        assert!(said.contains("weir ctl store restore"), "{said}");
    }

    proxy.api().put("/v1/sites/web", site).expect(200);
    assert_eq!(proxy.client().get("/").status(), 200);
    proxy.ctl().run("store restore");
    proxy.kill_and_start();
    assert!(!proxy.status()["attention"].to_string().contains("damaged"));
    assert_eq!(proxy.client().get("/private/").status(), 403);
}

#[test]
fn node_with_damaged_settings_or_listener_starts_and_is_repaired_from_a_backup() {
    let upstream = Upstream::named("x");
    let mut settings = Settings::http_to(&[])
        .member(&upstream, "id = \"b1\"")
        .with_store();
    settings.hash_seed = Some(7);
    let mut proxy = settings.start();
    let export = proxy.api().get("/v1/export").text;
    let backup = proxy.directory().join("backup.toml");
    std::fs::write(&backup, proxy.api().get("/v1/export?secrets=true").text).unwrap();
    for key in ["settings", "listeners/web"] {
        proxy.kill();
        write_records(&proxy, &[(key, "{".to_owned())]);
        start_closed(&mut proxy);
        assert!(
            proxy
                .ctl()
                .rejected("store restore")
                .contains("serves nothing")
        );
        proxy
            .ctl()
            .run(&format!("apply --yes --wait {}", backup.display()));
        assert_eq!(proxy.client().get("/").status(), 200);
        assert_eq!(proxy.admin("/ready").status(), 200);
        assert_eq!(proxy.api().get("/v1/export").text, export);
    }
}
