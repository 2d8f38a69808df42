//! Access rules and limits of clients. Clients connect from 198.51.100.7.

use crate::tests::peers::{Act, Ending};
use crate::tests::site::{WEB, ending, millis, request, site};
use crate::tests::world::{World, load};

const TRUSTED: &str = "trusted_proxies = \"198.51.100.7\"\n";

fn from(client: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {client}\r\n\r\n")
}

#[test]
fn clients_are_rejected_by_the_address_that_a_trusted_proxy_names() {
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

#[test]
fn client_in_a_trusted_network_cannot_choose_its_address_beyond_the_hops() {
    for (hops, status) in [(1, 403), (2, 200)] {
        let rules = format!(
            "trusted_proxies = '0.0.0.0/0'\ntrusted_hops = {hops}\nallow = '192.0.2.0/24'\n"
        );
        let mut world = World::site(1, &rules, "");
        let forged = from("203.0.113.1, 192.0.2.1, 203.0.113.9");
        assert_eq!(world.fetch(&forged).0, status, "{hops}");
    }
}

#[test]
fn target_is_tested_and_passed_on_as_the_client_sent_it() {
    let rules = "[[site.route]]\ntarget = { part = 'query', regex = '^a%20b' }\n\
                 return = { status = 403 }\n\
                 [[site.route]]\ntarget = [{ part = 'path', value = '/c%2Fd' }, \
                 { part = 'query', present = false }]\nreturn = { status = 404 }\n\
                 [[site.route]]\ntarget = { prefix = '/?f' }\n\
                 request.set_header = 'X-Was: {method} {target}'\n";
    let mut world = World::site(1, rules, "");
    for (target, status) in [
        ("http://h?f=%41", 200),
        ("/?a%20b", 403),
        ("/?a+b", 200),
        ("/a%20b", 200),
        ("/c%2Fd", 404),
        ("/c%2Fd?", 200),
        ("/c/d", 200),
        ("/e/../x", 400),
    ] {
        assert_eq!(world.fetch(&request("GET", target)).0, status, "{target}");
    }
    let backend = world.backends.values().next().unwrap().borrow();
    let first = backend.requests().next().unwrap();
    assert_eq!(first.field("x-was"), Some("GET /?f=%41"));
}

/// A path beside `/admin/` to weir, but below it to a backend that does not resolve `..`, or not in
/// this spelling.
const EVASIONS: [&str; 7] = [
    "/admin/5%2f..%2f..%2fx",
    "/admin/../x",
    "/admin/%2e%2E/x",
    "/x/..;a=b/admin/5",
    "/x%5c..%5Cadmin/5",
    "/x/%252e%252e/admin/5",
    "/admin/..",
];

/// Paths that a URL parser reads as `/admin/5`, some of them at the host `x`.
const FOR_URL_PARSERS: [&str; 4] = [
    "//x/admin/5",
    "/\\x/admin/5",
    "/%2Fx/admin/5",
    "/.\\admin/5",
];

/// Paths in which dots and slashes are a part of a name.
const NAMES: [&str; 5] = [
    "/a..b/..c/d../...",
    "/v1...v2/e%2Ff..",
    "/g%2F..h?/../i",
    "/queues/%2F/100%25",
    "/fit/https://a.test//b",
];

fn check_names_pass(world: &mut World, settings: &str) {
    for path in NAMES {
        assert_eq!(world.get(path), (200, format!("1 {path}")), "{settings}");
    }
}

#[test]
fn ambiguous_paths_are_rejected_where_the_path_decides() {
    let route = |rules: &str| format!("[[site.route]]\npath_prefix = \"/admin/\"\n{rules}\n");
    let by_path = "[[shard]]\nname = \"s\"\nkey = { path_segment = 1 }\ndefault = \"app\"\n\
                   map = [{ key = \"x\", group = \"app\" }]\n";
    for rules in [
        &*route("deny = \"0.0.0.0/0\""),
        &route("redirect = { host = \"login.test\" }"),
        &route("request.remove_header = \"cookie\""),
        "[[site.route]]\nnot = { path_prefix = \"/x/\" }\nrate_limit = { requests = 99 }",
        "[[site.route]]\nrate_limit = { requests = 99, key = { path_segment = 1 } }",
        "[[site.route]]\nredirect.replace_path = { prefix = \"/admin/\", with = \"/login/\" }",
        &format!("[[site.route]]\nshard = \"s\"\n{by_path}"),
    ] {
        let mut world = World::site(1, rules, "");
        for path in EVASIONS.iter().chain(&FOR_URL_PARSERS) {
            assert_eq!(world.get(path).0, 400, "{rules} {path}");
        }
        check_names_pass(&mut world, rules);
    }
}

#[test]
fn ambiguous_paths_are_rejected_even_if_forward_auth_admits_them() {
    let mut world = World::site(1, "forward_auth = { url = \"http://10.0.0.9:80/\" }", "");
    for path in EVASIONS.iter().chain(&FOR_URL_PARSERS) {
        let request = format!("GET {path} HTTP/1.1\r\nHost: h\r\nCookie: good\r\n\r\n");
        assert_eq!(world.fetch(&request).0, 400, "{path}");
    }
}

#[test]
fn dots_do_not_lead_out_of_the_directory_of_a_replacement() {
    let replacement = "request.replace_path = { prefix = \"/\", with = \"/\" }";
    let by_header = "[[site.route]]\nshard = \"s\"\n\
                     [[shard]]\nname = \"s\"\nkey = { header = \"host\" }\ndefault = \"app\"\n\
                     map = [{ key = \"h\", group = \"app\" }]\n\
                     [[group]]\nname = \"other\"\nbackends = \"10.0.0.9:80\"";
    for text in [
        site(1, replacement, ""),
        site(1, "", replacement),
        site(1, by_header, replacement).replacen("group = \"app\"", "group = \"other\"", 1),
    ] {
        let mut world = World::site(1, "", "");
        world.publish(&load(&text));
        world.run_for(millis(1));
        assert_eq!(EVASIONS.map(|path| world.get(path).0), [400; 7], "{text}");
        assert_eq!(
            FOR_URL_PARSERS.map(|path| world.get(path).0),
            [200; 4],
            "{text}"
        );
        check_names_pass(&mut world, &text);
    }
}

#[test]
fn request_whose_new_path_would_have_a_parent_segment_is_rejected() {
    let replacement = "request.replace_path = { regex = '^/(.*)[.]html$', with = '/jail/$1' }";
    for (for_site, for_group) in [(replacement, ""), ("", replacement)] {
        let mut world = World::site(1, for_site, for_group);
        assert_eq!(world.get("/a.html"), (200, "1 /jail/a".to_owned()));
        assert_eq!(world.get("/admin/...html").0, 400);
    }
}

#[test]
fn two_slashes_pass_if_both_readings_get_the_same_rules() {
    let routes = "route = [{ path_prefix = '/admin/', deny = '10.9.0.0/16' }, \
                  { target = { part = 'path', prefix = '/raw' }, return.status = 403 }, \
                  { host = 'admin.test', return.status = 403 }, \
                  { path_regex = '[.]a$', forward_auth.url = 'http://10.0.0.9:80/' }, \
                  { path_regex = '[.]b$', rate_limit = { requests = 9, key.path_segment = 1 } }, \
                  { path_regex = '[.]c$', request.replace_path = { prefix = '/a', with = '/' } }]\n\
                  [[site]]\nhosts = 'other.test'\nreturn.status = 403";
    let mut world = World::site(1, routes, "");
    for path in [
        "//",
        "//?a",
        "//api/users?/../b",
        "///a.css",
        "//admin/admin/5",
    ] {
        assert_eq!(world.get(path), (200, format!("1 {path}")));
    }
    let long = format!("//{}admin/5", "x".repeat(63));
    let ambiguous = "//admin/5 ///x/admin/5 //x/%61dmin/5 //x//y/admin/5 //x/%2Fy/admin/5 //raw \
                     //x/raw //x%2Fadmin/5 //x;admin/5 //x:admin/5 //x/../y //../y //x/y\\z \
                     //x/y.a //x/y.b //x/y.c //other.test/ //OTHER.test./ //Admin.test/y";
    for path in ambiguous.split(' ').chain([&*long]) {
        assert_eq!(world.get(path).0, 400, "{path}");
    }
    let route = "route = [{ path_prefix = '/static/', retries = 1 }]";
    let replacement = "request.replace_path = { prefix = '/a', with = '/b' }";
    assert_eq!(World::site(1, route, replacement).get("//x/a").0, 400);
}

#[test]
fn public_page_is_no_reason_to_reject_two_slashes() {
    let mut world = World::site(
        1,
        "route = [{ path = '/robots.txt', return.body = '' }]",
        "",
    );
    assert_eq!(world.get("//api/x").0, 200);
}

#[test]
fn every_path_passes_unchanged_where_it_decides_nothing() {
    let mut world = World::site(1, "[[site.route]]\nmethod = \"PUT\"\ndeny = \"::/0\"", "");
    for path in EVASIONS.iter().chain(&FOR_URL_PARSERS) {
        assert_eq!(world.get(path), (200, format!("1 {path}")));
    }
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
    let rejected = ask(&mut world, &from("192.0.2.1"));
    assert_eq!(
        (rejected.status(), rejected.field("retry-after")),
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
fn rejected_client_of_a_tcp_listener_is_reset() {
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

#[test]
fn request_that_is_too_long_for_the_expressions_of_its_site_reaches_no_backend() {
    let mut seed = 1_u32;
    let noise: String = (0..8000)
        .map(|_| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            if seed >> 31 == 0 { 'a' } else { 'b' }
        })
        .collect();
    let costly = "a[ab]{600}c";
    for lines in [
        format!("[[site.route]]\npath_regex = \"{costly}\"\nreturn = {{ status = 403 }}"),
        format!("[[site.route]]\nnot = [{{ path_regex = \"{costly}\" }}]\ngroup = \"app\""),
        format!("[[site.route]]\nredirect.replace_path = {{ regex = \"{costly}\", with = \"/\" }}"),
        format!("request.replace_path = {{ regex = \"{costly}\", with = \"/\" }}"),
    ] {
        let mut world = World::site(1, &lines, "");
        assert_eq!(world.get(&format!("/{noise}")).0, 400, "{lines}");
        assert_eq!(world.get(&format!("/{}", &noise[..500])).0, 200, "{lines}");
    }
}
