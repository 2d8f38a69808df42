//! Requests that are small as text and large in memory cost no client its request.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::support::{Api, Ending, Proxy, Settings, TOKEN, Upstream};

fn start(upstream: &Upstream, tokens: &tempfile::TempDir) -> Proxy {
    let mut settings = Settings::http_to(&[])
        .member(upstream, "id = \"b1\"")
        .workers("1")
        .section("[overload]\nmemory_max = \"128MiB\"")
        .section(
            "[[group]]\nname = \"ring\"\npolicy = \"ring_hash\"\n\
             hash_on = { header = \"x-user\" }\ncheck = false\n\
             backend = [{ id = \"a\", address = \"127.0.0.1:1\" }, { address = \"127.0.0.1:2\" }]",
        )
        .admin_with(&format!("token = {TOKEN:?}"));
    for role in ["viewer", "operator"] {
        let file = tokens.path().join(role);
        std::fs::write(&file, format!("the-token-of-{role}")).unwrap();
        settings = settings.admin_with(&format!(
            "[[admin.user]]\nname = {role:?}\nrole = {role:?}\ntoken_file = {file:?}"
        ));
    }
    settings.start()
}

fn user(proxy: &Proxy, role: &str) -> Api {
    let token = format!("Bearer the-token-of-{role}");
    proxy.api_without_token().with("Authorization", token)
}

fn put(path: &str, value: &Value) -> Value {
    json!({"op": "put", "path": path, "value": value})
}

/// Returns operations of one kind, whose memory grows with `size`.
fn costly(kind: &str, size: usize) -> Vec<Value> {
    let addresses = || (0..size).map(|n| format!("10.0.{}.{}:80", n / 256, n % 256));
    let site = |n: usize| json!({"hosts": format!("{n}.test"), "group": "app"});
    let routes = |key: &str, text: &str| {
        let routes = (0..size).map(|n| json!({key: format!("/{n}/{text}"), "group": "app"}));
        json!({"route": Vec::from_iter(routes)})
    };
    let patch = |value: Value| vec![json!({"op": "patch", "path": "sites/web", "value": value})];
    match kind {
        "objects" => vec![put(
            "groups/x",
            &json!({"a": vec![json!({"": 0}); 20 * size]}),
        )],
        "backends" => vec![put(
            "groups/x",
            &json!({"backends": Vec::from_iter(addresses())}),
        )],
        "defaults" => (0..size)
            .map(|n| put(&format!("sites/s{n}"), &site(n)))
            .chain([put("sites/site_defaults", &routes("path", ""))])
            .collect(),
        "expressions" => patch(routes("path_regex", "[a-z]{2000}")),
        "syntax" => {
            let expression = format!("(?u){}", r"\pL".repeat(10 * size));
            patch(json!({"route": [{"path_regex": expression, "group": "app"}]}))
        }
        _ => {
            let backends =
                json!([{"address": "10.0.0.1:80", "weight": 999}, {"address": "[::1]:1"}]);
            let ring =
                json!({"policy": "ring_hash", "hash_on": {"host": true}, "backend": backends});
            (0..size)
                .map(|n| put(&format!("groups/g{n}"), &ring))
                .collect()
        }
    }
}

fn peak_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    line.split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        / 1024
}

#[test]
fn largest_plans_of_a_viewer_cost_no_client_its_request() {
    send_largest_plans(|proxy| user(proxy, "viewer"));
}

#[test]
#[ignore = "takes a while"]
fn largest_plans_of_an_admin_cost_no_client_its_request() {
    send_largest_plans(Proxy::api);
}

fn send_largest_plans(role: fn(&Proxy) -> Api) {
    let upstream = Upstream::named("x");
    let tokens = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &tokens);
    // How much of the binary is resident depends on the build and on the file system.
    let limit = peak_mib(proxy.pid()) + 100;
    let overload = json!({"overload": {"memory_max": format!("{limit}MiB")}});
    proxy
        .api()
        .patch("/v1/settings?wait=node", overload)
        .expect(200);
    let api = &role(&proxy);
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _ending = Ending(&has_ended);
        scope.spawn(|| {
            while !has_ended.load(Ordering::SeqCst) {
                assert_eq!(proxy.client().get("/").status(), 200);
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        });
        let kinds = [
            "objects",
            "backends",
            "defaults",
            "expressions",
            "syntax",
            "tables",
        ];
        let planners = kinds.map(|kind| {
            scope.spawn(move || {
                let mut sizes = (0..8).map(|power| 1 << (2 * power));
                let largest = sizes.find(|size| {
                    let body = json!({"keys": 16, "operations": costly(kind, *size)});
                    let reply = api.post("/v1/plan", body);
                    reply.text.contains("MiB of memory")
                });
                assert!(largest.is_some_and(|size| size > 1), "{kind}: {largest:?}");
            })
        });
        for planner in planners {
            planner.join().unwrap();
        }
    });
    let peak = peak_mib(proxy.pid());
    assert!(peak < limit * 85 / 100, "{peak} MiB");
}

#[test]
fn admin_can_repair_a_node_without_memory_to_spare_but_not_copy_its_configuration() {
    let upstream = Upstream::named("x");
    let folder = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &folder);
    let admin = proxy.api();
    let ctl = proxy.ctl();
    let site = |n| json!({"hosts": format!("{n}.test"), "group": "app"});
    let sites = (0..900).map(|n| put(&format!("sites/s{n}"), &site(n)));
    let body = json!({"operations": Vec::from_iter(sites)});
    ctl.run("settings set overload.memory_max=1GiB --wait");
    admin.post("/v1/transaction", body).expect(200);
    ctl.run("settings set overload.memory_max=32MiB --wait");

    let small = json!({"operations": [put("sites/new", &site(900))]});
    let defaults = json!({"route": [{"path": "/robots.txt", "return": {"status": 204}}]});
    for reply in [
        admin.post("/v1/plan", small.clone()),
        user(&proxy, "viewer").get("/v1/traffic"),
        admin.post(
            "/v1/transaction",
            json!({"operations": [{"op": "undo", "change": "3"}]}),
        ),
        admin.put("/v1/sites/site_defaults", defaults.clone()),
        admin.post(
            "/v1/rpc/add_server",
            json!({"group": "ring", "server_id": "c", "address": "127.0.0.1:3", "weight": 9999}),
        ),
        admin.patch(
            "/v1/sites/s1",
            json!({"rate_limit": {"requests": 1, "per": "1s"}}),
        ),
    ] {
        assert!(reply.text.contains("MiB of memory"), "{}", reply.text);
        reply.rejected(503);
    }

    for typo in [json!({"group": "absent"}), json!({"gruop": "app"})] {
        admin.patch("/v1/sites/s1", typo).rejected(422);
    }

    admin.post("/v1/transaction", small).expect(200);
    admin.delete("/v1/sites/s1").expect(200);
    // This one needs a turn.
    let routes = (0..50).map(|n| json!({"path": format!("/{n}"), "group": "app"}));
    admin
        .patch("/v1/sites/s2", json!({"route": Vec::from_iter(routes)}))
        .expect(200);
    admin
        .patch("/v1/sites/s2", json!({"group": "ring"}))
        .expect(200);
    user(&proxy, "operator")
        .put("/v1/groups/ring/backends/a/weight", json!({"weight": 2}))
        .expect(200);
    assert!(admin.get("/v1/export").text.contains("899.test"));
    assert!(ctl.run("history").contains("sites/new"));
    assert!(ctl.rejected("undo").contains("without a plan, add --yes"));
    let undone = ctl.weir(&["ctl", "undo", "--yes"]);
    assert_eq!(undone.code, 0, "{undone:?}");

    ctl.run("settings set overload.memory_max=1GiB --wait");
    admin.put("/v1/sites/site_defaults", defaults).expect(200);
}

#[test]
fn reload_is_charged_by_the_new_file_and_those_it_includes() {
    let upstream = Upstream::named("x");
    let folder = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &folder);
    let admin = proxy.api();
    let included = folder.path().join("more.toml");
    let text = format!("include = {included:?}\n{}", proxy.text());
    std::fs::write(proxy.directory().join("weir.toml"), text).unwrap();
    let reload = |more: &str| {
        std::fs::write(&included, more).unwrap();
        admin.post("/v1/reload", json!({}))
    };
    let site = |n| format!("[[site]]\nhosts = '{n}.test'\ngroup = 'app'\n");
    let sites = |count: usize| (0..count).map(site).collect::<String>();
    let route = |n| format!("[[site_defaults.route]]\npath = '/{n}'\nreturn.status = 204\n");
    let defaults: String = (0..300).map(route).collect();
    let ring = "[[group]]\nname = 'large'\npolicy = 'ring_hash'\ncheck = false\n\
                backend = [{ address = '127.0.0.1:1', weight = 65535 }, { address = '[::1]:1' }]";
    for more in [sites(40_000), sites(300) + &defaults, ring.to_owned()] {
        let reply = reload(&more);
        assert!(reply.text.contains("MiB of memory"), "{}", reply.text);
        reply.rejected(503);
    }
    reload(&sites(300)).expect(200);
    assert_eq!(proxy.client().get("/").status(), 200);
}

#[test]
fn lists_of_backends_and_rebuilt_hash_tables_have_a_budget() {
    let upstream = Upstream::named("x");
    let tokens = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &tokens);
    let admin = proxy.api();
    let ctl = proxy.ctl();
    let weight = "/v1/groups/ring/backends/a/weight";
    let addresses = (0..1000).map(|n| format!("127.0.{}.{}:1", n / 250, 1 + n % 250));
    let many = json!({"check": false, "backends": Vec::from_iter(addresses)});
    ctl.run("settings set overload.memory_max=1GiB --wait");
    admin.put("/v1/groups/many", many).expect(201);
    admin.put(weight, json!({"weight": 1000})).expect(200);
    ctl.run("settings set overload.memory_max=32MiB --wait");

    admin.put(weight, json!({"weight": 999})).rejected(503);
    admin
        .post("/v1/groups/ring/backends/a/drain", json!({}))
        .expect(200);
    for target in [
        "/v1/status?backends",
        "/v1/backends",
        "/v1/top?limit=9999",
        "/v1/traffic/busiest?limit=9999",
    ] {
        admin.get(target).rejected(503);
    }
    let viewer = user(&proxy, "viewer");
    viewer.get("/v1/requests?limit=1000").rejected(503);
    for target in ["/v1/status?groups=false", "/v1/top", "/v1/requests"] {
        viewer.get(target).expect(200);
    }
    admin.get("/v1/backends?group=ring").expect(200);
    let status = ctl.weir(&["ctl", "status"]);
    assert_eq!(status.code, 1, "{status:?}");
    assert!(status.out.contains("epoch"), "{status:?}");
}

#[test]
fn full_node_leaves_its_backends_out_of_the_metrics_until_it_has_room() {
    let upstream = Upstream::named("x");
    let tokens = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &tokens);
    let addresses = (0..1500).map(|n| format!("127.0.{}.{}:1", n / 250, 1 + n % 250));
    let many = json!({"check": false, "backends": Vec::from_iter(addresses)});
    let scrape = |limit: &str| {
        let command = format!("settings set overload.memory_max={limit} --wait");
        proxy.ctl().run(&command);
        proxy.api().get("/metrics").text
    };
    scrape("1GiB");
    proxy.api().put("/v1/groups/many", many).expect(201);

    let page = scrape("32MiB");
    assert!(page.contains("\nweir_metrics_partial 1\n"));
    assert!(page.contains("listener=\"web\"") && !page.contains("group=\"many\""));
    let page = scrape("1GiB");
    assert!(page.contains("\nweir_metrics_partial 0\n") && page.contains("group=\"many\""));
}

#[test]
fn plan_allocates_no_tables_for_the_limits_of_clients() {
    let upstream = Upstream::named("x");
    let tokens = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &tokens);
    let plan = |value: Value| {
        let patch = json!({"op": "patch", "path": "listeners/web", "value": value});
        proxy
            .api()
            .post("/v1/plan", json!({"keys": 16, "operations": [patch]}))
            .expect(200);
        peak_mib(proxy.pid())
    };
    let before = plan(json!({"deny": "192.0.2.1"}));
    let rate = json!({"requests": 1, "per": "1s"});
    let after = plan(json!({"connections_max_per_client": 1, "rate_limit": rate}));
    assert!(after < before + 12, "from {before} to {after} MiB");
}

#[test]
fn only_an_admin_may_set_weights_whose_table_takes_much_of_the_memory() {
    let upstream = Upstream::named("x");
    let tokens = tempfile::tempdir().unwrap();
    let proxy = start(&upstream, &tokens);
    let operator = user(&proxy, "operator");
    let target = "/v1/groups/ring/backends/a/weight";
    operator.put(target, json!({"weight": 3})).expect(200);
    operator
        .put(target, json!({"weight": 65_535}))
        .rejected(403);
}
