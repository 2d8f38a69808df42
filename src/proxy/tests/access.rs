//! Access rules and limits of clients. Clients connect from 198.51.100.7.

use crate::tests::peers::{Act, Ending};
use crate::tests::site::{WEB, ending, millis, request, site};
use crate::tests::world::{World, load};

const TRUSTED: &str = "trusted_proxies = \"198.51.100.7\"\n";

fn from(client: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {client}\r\n\r\n")
}

#[test]
fn clients_are_refused_by_the_address_that_a_trusted_proxy_names() {
    let rules = "allow = \"192.0.2.0/24\"\ndeny = \"192.0.2.9\"\nmonitor_path = \"/up\"\n\
                 [[site.route]]\npath = \"/admin\"\nallow = \"192.0.2.1\"\ngroup = \"app\"\n";
    let mut world = World::site(1, &format!("{TRUSTED}{rules}"), "");
    let mut status = |request: &str| world.fetch(request).0;
    assert_eq!(status(&from("192.0.2.1")), 200);
    assert_eq!(status(&from("192.0.2.9")), 403);
    assert_eq!(status(&from("203.0.113.1")), 403);
    assert_eq!(status(&request("GET", "/")), 403);
    assert_eq!(status(&request("GET", "/up")), 200);
    let admin = |client| from(client).replace("GET / ", "GET /%61dmin ");
    assert_eq!(status(&admin("192.0.2.1")), 200);
    assert_eq!(status(&admin("192.0.2.2")), 403);
    assert_eq!(world.seen_by(1).len(), 2);
}

/// A path beside `/admin/` to weir, but below it to a backend that does not resolve `..`, or not in
/// this spelling.
const EVASIONS: [&str; 6] = [
    "/admin/5%2f..%2f..%2fx",
    "/admin/../x",
    "/admin/%2e%2E/x",
    "/x/..;a=b/admin/5",
    "/x%5c..%5Cadmin/5",
    "/admin/..",
];

/// Paths in which two dots are a part of a name.
const NAMES: [&str; 3] = ["/a..b/..c/d../...", "/v1...v2/e%2Ff..", "/g%2F..h?/../i"];

#[test]
fn dots_do_not_lead_past_the_rules_for_a_path() {
    let route = |rules: &str| format!("[[site.route]]\npath_prefix = \"/admin/\"\n{rules}\n");
    let by_path = "[[shard]]\nname = \"s\"\nkey = { path_segment = 1 }\ndefault = \"app\"\n\
                   map = [{ key = \"x\", group = \"app\" }]\n";
    for rules in [
        &*route("deny = \"0.0.0.0/0\"\ngroup = \"app\""),
        &route("rate_limit = { requests = 9 }\ngroup = \"app\""),
        &route("basic_auth = { users = \"a:$5$x\" }\ngroup = \"app\""),
        &route("forward_auth = { url = \"http://10.0.0.9:80/\" }\ngroup = \"app\""),
        &route("return = { status = 404 }"),
        "request.replace_path = { prefix = \"/\", with = \"/\" }",
        &format!("[[site.route]]\nshard = \"s\"\n{by_path}"),
    ] {
        let mut world = World::site(1, rules, "");
        for path in EVASIONS {
            assert_eq!(world.get(path).0, 400, "{rules} {path}");
        }
        let passed = NAMES.map(|path| world.get(path));
        assert_eq!(
            passed,
            NAMES.map(|path| (200, format!("1 {path}"))),
            "{rules}"
        );
    }
}

#[test]
fn dots_do_not_lead_to_paths_that_no_route_has() {
    let route = "[[site.route]]\npath_prefix = \"/x\"\ngroup = \"app\"";
    let mut world = World::site(1, "", "");
    // Without rules that look at the path, the backend decides what it means.
    assert_eq!(world.get(EVASIONS[0]), (200, format!("1 {}", EVASIONS[0])));
    let routes_only = site(1, route, "").replacen("group = \"app\"\n", "", 1);
    world.publish(&load(&routes_only));
    world.run_for(millis(1));
    assert_eq!(EVASIONS.map(|path| world.get(path).0), [400; 6]);
    assert_eq!((world.get("/x").0, world.get("/admin/5").0), (200, 404));
}

#[test]
fn client_beyond_its_rate_gets_429_until_it_has_waited() {
    let limit = "rate_limit = { requests = 2, per = \"4s\" }";
    let mut world = World::site(1, &format!("{TRUSTED}{limit}"), "");
    let client = world.connect();
    let ask = |world: &mut World, from: &str| world.ask(&client, from).unwrap();
    for _ in 0..2 {
        assert_eq!(ask(&mut world, &from("192.0.2.1")).status(), 200);
    }
    let refused = ask(&mut world, &from("192.0.2.1"));
    assert_eq!(
        (refused.status(), refused.field("retry-after")),
        (429, Some("2"))
    );
    assert_eq!(ask(&mut world, &from("192.0.2.2")).status(), 200);
    world.run_for(millis(2_000));
    assert_eq!(ask(&mut world, &from("192.0.2.1")).status(), 200);
    assert_eq!(ask(&mut world, &from("192.0.2.1")).status(), 429);
    // Requests that were counted before a new table still count.
    world.publish(&load(&site(
        1,
        &format!("{TRUSTED}{limit}\nvia = \"w\""),
        "",
    )));
    world.run_for(millis(1));
    assert_eq!(ask(&mut world, &from("192.0.2.1")).status(), 429);
}

#[test]
fn refused_client_of_a_tcp_listener_is_reset() {
    let mut world = World::site(1, "protocol = \"tcp\"\ndeny = \"198.51.100.0/24\"", "");
    let client = world.client(WEB, Vec::new());
    world.run_for(millis(10));
    assert_eq!(ending(&client), Some(Ending::Reset));
    let limit = "protocol = \"tcp\"\nrate_limit = { requests = 2 }";
    world.publish(&load(&site(1, limit, "")));
    world.run_for(millis(1));
    let clients: Vec<_> = (0..3).map(|_| world.client(WEB, Vec::new())).collect();
    world.run_for(millis(10));
    let reset = clients.iter().filter(|client| ending(client).is_some());
    assert_eq!(reset.count(), 1);
    world.run_for(millis(1_000));
    let client = world.client(WEB, Vec::new());
    world.run_for(millis(10));
    assert_eq!(ending(&client), None);
}

#[test]
fn client_has_a_number_of_connections() {
    for (protocol, header) in [("http", ""), ("tcp", ""), ("http", "proxy")] {
        let proxied = match header {
            "" => String::new(),
            _ => "proxy_protocol_from = \"198.51.100.7\"\n".to_owned(),
        };
        let lines = format!("protocol = \"{protocol}\"\n{proxied}connections_max_per_client = 2");
        let mut world = World::site(1, &lines, "");
        let open = |world: &mut World, client: &str| {
            let line = format!("PROXY TCP4 {client} 192.0.2.1 4711 80\r\n");
            let acts = match header {
                "" => Vec::new(),
                _ => vec![Act::Send(line.into_bytes())],
            };
            let client = world.client(WEB, acts);
            world.run_for(millis(10));
            client
        };
        let first = open(&mut world, "192.0.2.9");
        let _second = open(&mut world, "192.0.2.9");
        let third = open(&mut world, "192.0.2.9");
        assert_eq!(ending(&third), Some(Ending::Reset), "{protocol} {header}");
        if !header.is_empty() {
            assert_eq!(ending(&open(&mut world, "192.0.2.8")), None);
        }
        world.go_on(&first, vec![Act::Close]);
        world.run_for(millis(100));
        assert_eq!(
            ending(&open(&mut world, "192.0.2.9")),
            None,
            "{protocol} {header}"
        );
    }
    // A trusted proxy connects for many clients.
    let lines = format!("{TRUSTED}connections_max_per_client = 1");
    let mut world = World::site(1, &lines, "");
    let clients: Vec<_> = (0..3).map(|_| world.connect()).collect();
    assert!(clients.iter().all(|client| ending(client).is_none()));
}

#[test]
fn limits_of_a_zone_count_together_but_not_exempt_clients() {
    let limit = "rate_limit = { requests = 3, per = \"1h\", exempt = \"10.0.0.0/8\"";
    let routes = format!(
        "{TRUSTED}[[site.route]]\npath = \"/a\"\n{limit}, zone = \"login\" }}\n\
         [[site.route]]\npath = \"/b\"\n{limit}, zone = \"login\" }}\n\
         [[site.route]]\npath = \"/c\"\n{limit} }}\n"
    );
    let mut world = World::site(1, &routes, "");
    let mut statuses = |client| {
        ["/a", "/b", "/a", "/b", "/a", "/c"].map(|path| {
            let request = from(client).replacen('/', path, 1);
            world.fetch(&request).0
        })
    };
    assert_eq!(statuses("10.0.0.1"), [200; 6]);
    assert_eq!(statuses("192.0.2.1"), [200, 200, 200, 429, 429, 200]);
}
