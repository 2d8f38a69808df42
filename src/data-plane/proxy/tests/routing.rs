//! Which group and backend a request goes to.

use crate::tests::peers::Act;
use crate::tests::site::{millis, reply, request, request_with, send, site, text};
use crate::tests::world::{World, load};

/// Creates a site with group `app` (backend 1), group `other` (backend 2) and these further
/// sections.
fn two_groups(sections: &str) -> World {
    let other = "[[group]]\nname = \"other\"\nbackends = [\"10.0.0.2:80\"]";
    let mut world = World::site(1, &format!("{sections}\n{other}"), "");
    world.backend(2, |_, _| vec![reply("other")]);
    world
}

fn status_and_body(world: &mut World, request: &str) -> (u16, String) {
    let (status, body) = world.fetch(request);
    let is_local = body != "other" && !body.starts_with('1');
    (status, if is_local { String::new() } else { body })
}

#[test]
fn route_by_path_leads_to_its_group() {
    let mut world = two_groups("[[site.route]]\npath_prefix = \"/x/\"\ngroup = \"other\"");
    assert_eq!(world.get("/x/1").1, "other");
    assert_eq!(world.get("/y/1").1, "1 /y/1");
}

#[test]
fn route_by_host_ignores_case_and_port() {
    let route = "[[site.route]]\nhost = \"a.example\"\ngroup = \"other\"";
    let mut world = two_groups(route);
    for (host, body) in [("A.Example:8080", "other"), ("b.example", "1 /")] {
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
        assert_eq!(world.fetch(&request).1, body);
    }
}

#[test]
fn route_by_method_applies_to_each_request_of_a_connection() {
    let mut world = two_groups("[[site.route]]\nmethod = \"DELETE\"\ngroup = \"other\"");
    let client = world.connect();
    for (method, body) in [("GET", "1 /"), ("DELETE", "other"), ("GET", "1 /")] {
        assert_eq!(
            text(&world.ask(&client, &request(method, "/")).unwrap()),
            body
        );
    }
}

#[test]
fn request_without_a_route_gets_404() {
    let mut world = World::new(1, crate::tests::rule::Rule::FAIR);
    let config = "[[listener]]\nname = \"web\"\naddress = \"192.0.2.1:80\"\n\
                  [[site]]\n[[site.route]]\npath = \"/known\"\ngroup = \"app\"\n\
                  [[group]]\nname = \"app\"\nbackends = [\"10.0.0.1:80\"]";
    world.backend(1, |_, _| vec![reply("x")]);
    world.publish(&load(config));
    world.run_for(millis(1));
    assert_eq!(world.get("/known").0, 200);
    assert_eq!(world.get("/unknown").0, 404);
}

const BY_TENANT: &str = "[[site.route]]\npath_prefix = \"/\"\nshard = \"tenant\"\n\
                         [[shard]]\nname = \"tenant\"\n";

#[test]
fn shard_rule_maps_the_key_of_a_header() {
    let rule = "key = { header = \"x-tenant\" }\n\
                map = [{ key = \"acme\", group = \"other\" }]\ndefault = \"app\"";
    let mut world = two_groups(&format!("{BY_TENANT}{rule}"));
    for (key, body) in [("acme", "other"), ("globex", "1 /")] {
        let request = format!("GET / HTTP/1.1\r\nHost: h\r\nX-Tenant: {key}\r\n\r\n");
        assert_eq!(world.fetch(&request).1, body);
    }
    assert_eq!(status_and_body(&mut world, &request("GET", "/")).0, 400);
}

#[test]
fn previous_owner_of_a_key_gets_no_request_with_rules_of_another_group() {
    let rule = "key = { header = \"x-tenant\" }\nmodulo = [\"other\"]\n[shard.handover]\n\
                window = \"1h\"\nsince = \"2027-01-15T07:59:00Z\"\nmodulo = [\"app\"]\n";
    for (changes, status) in [
        ("", 200),
        ("response.set_header = \"X-A: b\"", 200),
        ("request.set_header = \"Authorization: b\"", 502),
    ] {
        let other = "[[group]]\nname = \"other\"\nbackends = [\"10.0.0.2:80\"]\n";
        let sections = format!("{BY_TENANT}{rule}{other}{changes}");
        let mut world = World::site(1, &sections, "");
        world.refuse(2);
        let request = "GET / HTTP/1.1\r\nHost: h\r\nX-Tenant: 1\r\n\r\n";
        assert_eq!(world.fetch(request).0, status, "{changes}");
    }
}

#[test]
fn shard_rule_waits_for_a_key_in_the_body() {
    let rule = "key = { json = \"/user\" }\n\
                map = [{ key = \"acme\", group = \"other\" }]\ndefault = \"app\"";
    let mut world = two_groups(&format!("{BY_TENANT}{rule}"));
    world.backend(2, |request, _| vec![reply(&text(request))]);
    let client = world.connect();
    let whole = request_with("POST", "/", "{\"user\": \"acme\"}");
    let mut acts = Vec::new();
    for byte in whole.into_bytes() {
        acts.extend([Act::Send(vec![byte]), Act::Wait(300)]);
    }
    world.go_on(&client, acts);
    assert_eq!(
        text(&world.wait_for(&client, 0).unwrap()),
        "{\"user\": \"acme\"}"
    );
    assert_eq!(
        world.fetch(&request_with("POST", "/", "{\"id\": 1}")).0,
        400
    );
}

#[test]
fn random_choice_is_made_once_although_the_body_arrives_later() {
    let rule = "key = { random = true }\n\
                hash = { groups = [{ group = \"app\" }, { shard = \"body\" }] }\n\
                [[shard]]\nname = \"body\"\nkey = { json = \"/a\" }\nmodulo = [\"other\"]";
    let mut world = two_groups(&format!("{BY_TENANT}{rule}"));
    let whole = request_with("POST", "/", "{\"a\": 1}");
    let (head, body) = whole.split_at(whole.len() - 3);
    let mut others = 0;
    for _ in 0..400 {
        let client = world.connect();
        let acts = vec![send(head), Act::Wait(700), send(body)];
        world.go_on(&client, acts);
        others += u32::from(text(&world.wait_for(&client, 0).unwrap()) == "other");
    }
    // If the choice were made again when the body arrives, only a quarter would go to `other`.
    assert!((160..240).contains(&others), "{others}");
}

#[test]
fn weights_determine_the_share_of_requests() {
    let backends = "backend = [{ address = \"10.0.0.1:80\", weight = 3 }, \
                    { address = \"10.0.0.2:80\", weight = 1 }]";
    let mut world = World::site(0, "", backends);
    world.backend(1, |_, _| vec![reply("")]);
    world.backend(2, |_, _| vec![reply("")]);
    for _ in 0..40 {
        world.get("/");
    }
    assert_eq!([1, 2].map(|number| world.seen_by(number).len()), [30, 10]);
}

#[test]
fn least_connections_avoids_a_busy_backend() {
    let mut world = World::site(2, "", "policy = \"least_connections\"");
    for number in 1..=2 {
        world.backend(number, |request, _| match request.target() {
            "/slow" => vec![Act::Wait(1_000_000), reply("")],
            _ => vec![reply("")],
        });
    }
    let slow = world.connect();
    world.go_on(&slow, vec![send(&request("GET", "/slow"))]);
    world.run_for(millis(1));
    let busy = 2 - world.seen_by(1).len() as u8;
    for _ in 0..6 {
        world.get("/");
    }
    let counts = [busy, 3 - busy].map(|number| world.seen_by(number).len());
    assert_eq!(counts, [1, 6]);
}

#[test]
fn hashing_policy_keeps_a_client_on_its_backend() {
    let mut world = World::site(4, "", "policy = \"rendezvous\"");
    let first = world.get("/").1;
    for _ in 0..10 {
        assert_eq!(world.get("/").1, first);
    }
}

#[test]
fn sticky_client_returns_to_its_backend() {
    let sticky = "sticky = { cookie = \"s\", secret = \"0123456789abcdef\" }";
    let mut world = World::site(3, "", sticky);
    let client = world.connect();
    let first = world.ask(&client, &request("GET", "/")).unwrap();
    let cookie = first
        .field("set-cookie")
        .unwrap()
        .split(';')
        .next()
        .unwrap();
    let again = format!("GET / HTTP/1.1\r\nHost: h\r\nCookie: {cookie}\r\n\r\n");
    for _ in 0..6 {
        let next = world.ask(&client, &again).unwrap();
        assert_eq!(
            (text(&next), next.field("set-cookie")),
            (text(&first), None)
        );
    }
    let forged = "GET / HTTP/1.1\r\nHost: h\r\nCookie: s=00000000\r\n\r\n";
    let response = world.ask(&client, forged).unwrap();
    assert!(response.field("set-cookie").is_some());
}

#[test]
fn sticky_client_of_a_broken_backend_moves() {
    let sticky =
        "idle_connections_max = 0\nsticky = { cookie = \"s\", secret = \"0123456789abcdef\" }";
    let mut world = World::site(2, "", sticky);
    let client = world.connect();
    let first = world.ask(&client, &request("GET", "/")).unwrap();
    let cookie = first
        .field("set-cookie")
        .unwrap()
        .split(';')
        .next()
        .unwrap();
    let again = format!("GET / HTTP/1.1\r\nHost: h\r\nCookie: {cookie}\r\n\r\n");
    let number = first.body[0] - b'0';
    world.refuse(number);
    let moved = world.ask(&client, &again).unwrap();
    assert_eq!(moved.status(), 200);
    assert_ne!(moved.body[0], first.body[0]);
    assert!(moved.field("set-cookie").is_some());
}

#[test]
fn random_key_splits_the_requests_by_weight() {
    let rule = "[[site.route]]\npath_prefix = \"/\"\nshard = \"release\"\n\
                [[shard]]\nname = \"release\"\nkey = { random = true }\n\
                hash = { groups = [{ group = \"app\", weight = 9 }, { group = \"other\" }] }";
    let mut world = two_groups(rule);
    let client = world.connect();
    let ask = |_| text(&world.ask(&client, &request("GET", "/")).unwrap());
    let new = (0..2000).map(ask).filter(|body| body == "other").count();
    assert!((150..250).contains(&new), "{new}");
}

#[test]
fn random_key_splits_the_connections_of_a_tcp_listener() {
    let rule = "protocol = \"tcp\"\n[[shard]]\nname = \"release\"\nkey = { random = true }\n\
                hash = { groups = [{ group = \"app\" }, { group = \"other\" }] }";
    let other = "[[group]]\nname = \"other\"\nbackends = [\"10.0.0.2:80\"]";
    let text = site(1, &format!("{rule}\n{other}"), "");
    let text = text.replacen("group = \"app\"", "shard = \"release\"", 1);
    let mut world = World::site(2, "", "");
    world.publish(&load(&text));
    world.run_for(millis(1));
    for _ in 0..40 {
        world.get("/");
    }
    let counts = [1, 2].map(|number| world.seen_by(number).len());
    assert!(counts.iter().all(|count| *count > 8), "{counts:?}");
}

#[test]
fn backup_serves_while_the_others_are_down() {
    let backends = "outlier = { consecutive_connect_failures = 1 }\n\
                    backend = [{ address = \"10.0.0.1:80\" }, \
                    { address = \"10.0.0.2:80\", backup = true }]";
    for (is_down, expected) in [(false, "1"), (true, "2")] {
        let mut world = World::site(0, "", backends);
        for number in 1..=2 {
            world.backend(number, move |_, _| vec![reply(&number.to_string())]);
        }
        if is_down {
            world.refuse(1);
        }
        assert!((0..10).all(|_| world.get("/").1 == expected));
    }
}
