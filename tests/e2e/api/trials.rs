//! Changes on trial on one node: the three results, the operator's verbs, and a crash.

use std::fs;
use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::support::{Client, Proxy, ServerResponse, Settings, Upstream, eventually};

const SITE: &str = "/v1/sites/web";

/// Returns settings with the groups `app` and `new`. Clients are named by X-Forwarded-For.
pub fn settings(current: &Upstream, new: &Upstream) -> Settings {
    let settings = Settings::http_to(&[current]).with("trusted_proxies", "[\"127.0.0.0/8\"]");
    settings.group("new", &[new]).ejecting_nobody()
}

/// Returns a backend that fails every request.
pub fn failing() -> Upstream {
    Upstream::http(|_| ServerResponse::new(500, "", b"new"))
}

/// Sends one request for each of `count` clients, and returns the numbers of those that get "new".
pub fn clients_with_new(proxy: &Proxy, count: u32) -> Vec<u32> {
    clients_with_new_at(proxy.address(), count)
}

/// Does the same at this address of a listener.
pub fn clients_with_new_at(listener: SocketAddr, count: u32) -> Vec<u32> {
    let mut client = Client::connect(listener);
    let with_new = (0..count).filter(|number| {
        let address = format!("10.0.{}.{}", number / 256, number % 256);
        let request = format!("GET /a HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {address}\r\n\r\n");
        client.ask(request).text() == "new"
    });
    with_new.collect()
}

/// Sends the site to the group `new`, for half of the clients; waits until the node has begun.
pub fn begin(proxy: &Proxy, terms: &str) {
    let target = format!("{SITE}?wait=node&share=50&trial={terms}");
    let begun = proxy
        .api()
        .patch(&target, json!({"group": "new"}))
        .expect(200);
    assert_eq!(begun["value"]["group"], "new");
    assert_eq!(begun["trial"]["share"], 50);
}

/// Waits for the end of the trial, and until the workers serve its result.
pub fn result(proxy: &Proxy) -> Value {
    let trial = || proxy.api().get("/v1/trial").expect(200);
    eventually("the trial ends", || !trial()["ended_by"].is_null());
    let no_change = proxy.api().patch(&format!("{SITE}?wait=node"), json!({}));
    no_change.expect(200);
    trial()
}

#[test]
fn failing_change_reaches_only_its_clients_and_is_reverted_with_an_example() {
    let (current, new) = (Upstream::named("old"), failing());
    let proxy = settings(&current, &new).start();
    begin(&proxy, "5m");
    let on_trial = clients_with_new(&proxy, 60);
    assert!((10..=50).contains(&on_trial.len()), "{on_trial:?}");
    let waited = proxy.ctl().weir(&["ctl", "trial", "wait"]);
    assert_eq!(waited.code, 1, "{waited:?}");
    for text in [
        "trial reverted",
        "site web: errors 100.0 % on trial",
        "GET h/a: 500 from new/",
    ] {
        assert!(waited.out.contains(text), "{waited:?}");
    }
    assert!(clients_with_new(&proxy, 60).is_empty());
    assert_eq!(new.request_count(), on_trial.len());
    proxy.wait_for_metric("weir_trials_total", &[("result", "reverted")], 1.0);
    eventually("the log has the reason", || {
        proxy.stderr().contains("trial reverted: site web: errors")
    });
}

#[test]
fn harmless_change_is_accepted_for_all_clients() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = settings(&current, &new).start();
    // A busy machine needs a longer trial for the same requests.
    let is_accepted = ["2s", "4s", "8s", "16s"].iter().any(|duration| {
        begin(&proxy, duration);
        clients_with_new(&proxy, 800);
        result(&proxy)["state"] == "accepted"
    });
    assert!(is_accepted, "{}", result(&proxy));
    assert_eq!(clients_with_new(&proxy, 20).len(), 20);
}

#[test]
fn change_without_enough_traffic_is_reverted_unless_it_is_to_be_kept() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = settings(&current, &new).start();
    for (terms, state, clients) in [
        ("1s", "unsure_reverted", 0),
        ("1s&if_unsure=keep", "unsure_kept", 20),
    ] {
        begin(&proxy, terms);
        let trial = result(&proxy);
        assert_eq!(trial["state"], state, "{trial}");
        assert!(
            trial["reason"]
                .as_str()
                .unwrap()
                .starts_with("not enough traffic")
        );
        assert_eq!(clients_with_new(&proxy, 20).len(), clients);
    }
}

#[test]
fn operator_ends_a_trial_and_other_changes_go_on_meanwhile() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = settings(&current, &new).start();
    let (api, ctl) = (proxy.api(), proxy.ctl());
    api.get("/v1/trial").rejected(404);
    assert!(
        ctl.rejected("trial accept")
            .contains("no change is on trial")
    );
    assert!(
        ctl.rejected("listener set web backlog=9 --trial 5m")
            .contains("cannot be on trial")
    );
    assert!(
        ctl.rejected("reload --trial 5m")
            .contains("all clients at once")
    );
    for command in ["connection close --client 127.0.0.1", "log-level debug"] {
        let rejection = ctl.rejected(&format!("{command} --trial 5m"));
        assert!(rejection.contains("all clients at once"), "{rejection}");
    }
    for (verb, clients) in [("revert", 0), ("accept", 60)] {
        begin(&proxy, "1h");
        let on_trial = clients_with_new(&proxy, 60);
        assert!(
            ctl.rejected("site set web ignore_client_abort=true")
                .contains("on trial until")
        );
        ctl.run(&format!("group set app retries={} --wait", clients / 10));
        assert_eq!(clients_with_new(&proxy, 60), on_trial);
        let explained = json!({"host": "h", "client": format!("10.0.0.{}", on_trial[0])});
        assert_eq!(
            api.post("/v1/explain", explained).expect(200)["site"],
            "web@trial"
        );
        assert!(ctl.run("trial show").contains("site web"));
        ctl.json(&format!("trial {verb} --wait"));
        assert_eq!(clients_with_new(&proxy, 60).len(), clients);
    }
}

#[test]
fn states_of_backends_hold_in_a_group_on_trial() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = Settings::http_to(&[&current, &new])
        .with("trusted_proxies", "[\"127.0.0.0/8\"]")
        .start();
    let (api, ctl) = (proxy.api(), proxy.ctl());
    let backend = format!("app {}", new.address());
    let here = format!("/v1/groups/app/backends/{}/node_state", new.address());
    api.put(&here, json!({"state": "maint"})).expect(200);
    let target = "/v1/groups/app?wait=node&share=50&trial=1h";
    api.patch(target, json!({"policy": "random"})).expect(200);
    assert!(clients_with_new(&proxy, 60).is_empty());
    api.put(&here, json!({"state": "ready"})).expect(200);
    eventually("the backend gets requests", || {
        !clients_with_new(&proxy, 60).is_empty()
    });
    ctl.json(&format!("backend maint {backend} --wait"));
    assert!(clients_with_new(&proxy, 60).is_empty());
    assert!(ctl.run("backend list").contains("app@trial"));
}

#[test]
fn server_that_is_added_on_trial_is_shown_in_the_response() {
    let proxy = Settings::http_to(&[&Upstream::named("old")]).start();
    let server = json!({"server_id": "b", "address": "127.0.0.1:9"});
    let added = proxy.api().post("/v1/rpc/add_server?trial=1h", server);
    let added = added.expect(200);
    assert_eq!(added["trial"]["state"], "running", "{added}");
    assert_eq!(added["value"]["address"], "127.0.0.1:9", "{added}");
}

#[test]
fn call_that_changes_nothing_does_not_show_the_trial_of_another() {
    let proxy = Settings::http_to(&[&Upstream::named("old")]).start();
    let call = |name: &str, body| proxy.api().post(&format!("/v1/rpc/{name}"), body);
    let server = json!({"server_id": "b", "address": "127.0.0.1:9"});
    call("add_server", server.clone()).expect(200);
    call("remove_server?trial=1h", json!({"server_id": "b"})).expect(200);
    let again = call("add_server?trial=1h", server).expect(200);
    assert_eq!(again["value"]["address"], "127.0.0.1:9", "{again}");
    assert!(again["trial"].is_null(), "{again}");
}

#[test]
fn node_that_is_killed_in_a_trial_starts_with_the_previous_configuration() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let mut proxy = settings(&current, &new).with_store().start();
    begin(&proxy, "1h&if_unsure=keep");
    assert!(!clients_with_new(&proxy, 60).is_empty());
    proxy.kill_and_start();
    assert!(clients_with_new(&proxy, 60).is_empty());
    let trial = result(&proxy);
    assert_eq!(trial["state"], "reverted", "{trial}");
    assert!(trial["reason"].as_str().unwrap().contains("restarted"));
}

#[test]
fn change_that_is_in_the_file_of_a_node_without_a_store_cannot_be_on_trial() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = settings(&current, &new).start();
    let (file, text) = (proxy.directory().join("weir.toml"), proxy.text());
    fs::write(&file, text.replace("group = \"app\"", "group = \"new\"")).unwrap();
    let apply = format!("apply --yes {}", file.display());
    for command in [&*apply, "site set web group=new"] {
        let rejection = proxy.ctl().rejected(&format!("{command} --trial 1h"));
        assert!(rejection.contains("move the edit to a copy"), "{rejection}");
    }
    let more =
        "[[group]]\nname = \"more\"\n[[group.backend]]\nid = \"b\"\naddress = \"127.0.0.1:9\"";
    fs::write(&file, format!("{text}\n{more}")).unwrap();
    let without_b = json!({"backends": ["127.0.0.2:9"]});
    proxy.api().put("/v1/groups/more", without_b).expect(201);
    let server = json!({"group": "more", "server_id": "b", "address": "127.0.0.1:9"});
    let added = proxy.api().post("/v1/rpc/add_server?trial=1h", server);
    assert!(added.expect(409).to_string().contains("move the edit"));
    fs::write(&file, text).unwrap();
    begin(&proxy, "1h");
    let reverted = proxy.ctl().weir(&["ctl", "trial", "revert"]);
    assert_eq!((reverted.code, &*reverted.err), (0, ""));
}

#[test]
fn trial_of_a_group_is_reverted_when_its_last_site_moves_to_another() {
    let (current, new) = (Upstream::named("old"), Upstream::named("new"));
    let proxy = settings(&current, &new).start();
    let (api, target) = (proxy.api(), "/v1/groups/app?trial=1h");
    api.patch(target, json!({"policy": "random"})).expect(200);
    api.patch(SITE, json!({"group": "new"})).expect(200);
    let trial = result(&proxy);
    assert_eq!(trial["state"], "reverted", "{trial}");
    let reason = trial["reason"].as_str().unwrap();
    assert!(reason.contains("affects no site"), "{reason}");
}
