//! No rule sees the client's copy of a header that weir or a login vouches for.

use crate::tests::peers::Act;
use crate::tests::site::{WEB, millis, reply, send, site, text};
use crate::tests::world::{World, load};

const LOGIN: &str = "forward_auth = { url = 'http://10.0.0.9:80/v', \
                     set_header = ['Remote-User', 'Remote-Groups', 'Authorization'] }";

const BY_USER: &str = "[[site.route]]\npath = '/open'\nauthentication = false\nshard = 'users'\n\
    [[site.route]]\npath = '/'\nshard = 'users'\n\
    [[shard]]\nname = 'users'\nkey.header = 'remote-user'\n\
    map = [{ key = 'alice', group = 'app' }, { key = 'root', group = 'other' }]\n\
    [[group]]\nname = 'other'\nbackends = '10.0.0.2:80'";

/// Returns a request that the login admits as alice.
fn get(target: &str, field: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: h\r\nCookie: good\r\n{field}\r\n\r\n")
}

#[test]
fn shard_key_is_the_value_of_the_login_and_is_missing_without_one() {
    let mut world = World::site(1, &format!("{LOGIN}\n{BY_USER}"), "");
    let client = world.connect();
    for field in ["A: b", "Remote-User: root", "Remote_User: root"] {
        assert_eq!(text(&world.ask(&client, &get("/", field)).unwrap()), "1 /");
        let open = world.ask(&client, &get("/open", field)).unwrap();
        assert!(text(&open).contains("the key is missing"), "{field}");
    }
}

#[test]
fn waiting_request_is_routed_again_by_the_value_of_its_login() {
    for before in [LOGIN, ""] {
        let mut world = World::site(2, before, "request_buffering = '1MiB'");
        let client = world.connect();
        world.go_on(
            &client,
            vec![send(&get("/", "Remote-User: root\r\nContent-Length: 1"))],
        );
        world.run_for(millis(10));
        world.publish(&load(&site(1, &format!("{LOGIN}\n{BY_USER}"), "")));
        world.run_for(millis(10));
        assert_eq!(text(&world.ask(&client, "x").unwrap()), "1 /");
    }
}

#[test]
fn forged_user_does_not_choose_the_backend() {
    let mut world = World::site(
        4,
        LOGIN,
        "policy = 'rendezvous'\nhash_on.header = 'remote-user'",
    );
    let honest = world.fetch(&get("/", "A: b"));
    for number in 0..8 {
        assert_eq!(
            world.fetch(&get("/", &format!("Remote-User: {number}"))),
            honest
        );
    }
}

#[test]
fn rate_limit_counts_the_user_of_the_login_once_for_each_request() {
    let settings = format!(
        "{LOGIN}\nrate_limit = {{ requests = 2, per = '1h', key.header = 'remote-user' }}\n\
         route = [{{ path = '/open', authentication = false }}]"
    );
    // This policy has each request routed a second time, when its body arrives.
    let mut world = World::site(1, &settings, "policy = 'maglev'\nhash_on.json = '/a'");
    let stranger = "GET / HTTP/1.1\r\nHost: h\r\nRemote-User: alice\r\n\r\n";
    assert_eq!(world.fetch(stranger).0, 302);
    // Without a login, the limit is by address.
    for target in ["/open", "/"] {
        for (user, status) in [("alice", 200), ("b", 200), ("c", 429)] {
            let client = world.connect();
            let head = get(target, &format!("Remote-User: {user}\r\nContent-Length: 2"));
            world.go_on(&client, vec![send(&head)]);
            world.run_for(millis(5));
            world.go_on(&client, vec![send("{}")]);
            assert_eq!(
                world.wait_for(&client, 0).unwrap().status(),
                status,
                "{target} {user}"
            );
        }
    }
}

/// Returns a configuration in which the site `h` has a login, and the site `open` has none.
fn two_sites(listener: &str, each_site: &str, group: &str) -> String {
    format!(
        "[[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\n\
         [[site]]\nhosts = 'h'\ngroup = 'app'\n{LOGIN}\n{each_site}\n\
         [[site]]\nhosts = 'open'\ngroup = 'app'\n{each_site}\n\
         [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n{group}"
    )
}

fn posing_as(user: &str, host: &str) -> String {
    format!("GET /{host} HTTP/1.1\r\nHost: {host}\r\nRemote-User: {user}\r\n\r\n")
}

#[test]
fn forged_user_does_not_spend_the_quota_of_the_real_one() {
    let limit = "rate_limit = { requests = 2, per = '1h', key.header = 'remote-user' }";
    let zone = limit.replace("{ ", "{ zone = 'z', ");
    let internal = "[[listener]]\nname = 'internal'\naddress = '10.9.9.9:80'";
    let on_two_listeners = two_sites(internal, &zone, "")
        .replace("hosts = 'h'", "hosts = 'h'\nlisteners = 'internal'")
        .replace("hosts = 'open'", "hosts = 'open'\nlisteners = 'web'");
    for (config, host, statuses) in [
        (two_sites(limit, "", ""), "unknown", [404, 404, 429, 404]),
        (two_sites(limit, "", ""), "open", [200, 200, 429, 200]),
        (two_sites("", &zone, ""), "open", [200, 200, 429, 200]),
        (on_two_listeners, "open", [200, 200, 429, 200]),
    ] {
        let mut world = World::site(1, "", "");
        world.publish(&load(&config));
        let users = ["alice", "alice", "alice", "bob"];
        let forged = users.map(|user| world.fetch(&posing_as(user, host)).0);
        assert_eq!(forged, statuses, "{config}");
        let address = if config.contains(internal) {
            "10.9.9.9:80"
        } else {
            WEB
        };
        let client = world.client(address, Vec::new());
        let honest = [(); 3].map(|()| world.ask(&client, &get("/", "A: b")).unwrap().status());
        assert_eq!(honest, [200, 200, 429], "{config}");
    }
}

#[test]
fn forged_user_does_not_take_the_share_of_the_real_one_in_a_queue() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(100_000), reply("")]);
    let group = "requests_max = 1\nqueue.fair_by.header = 'remote-user'";
    world.publish(&load(&two_sites("", "", group)));
    for _ in 0..20 {
        let stranger = world.connect();
        world.go_on(&stranger, vec![send(&posing_as("alice", "open"))]);
    }
    let began = world.micros();
    assert_eq!(world.fetch(&get("/", "A: b")).0, 200);
    assert!(world.micros() - began < 400_000);
}

#[test]
fn variables_have_the_values_of_the_login_and_only_credentials_can_be_restored() {
    let settings = format!(
        "{LOGIN}\nroute = [{{ path = '/open', authentication = false }}]\n\
         request.set_header = ['X-Seen: {{http_remote_user}}|{{http_authorization}}', \
         'Authorization: {{http_authorization}}', 'Remote-Groups: {{http_remote_groups}}']"
    );
    let mut world = World::site(1, &settings, "");
    world.backend(1, |request, _| {
        assert_eq!(request.field("authorization"), Some("outer"));
        assert_eq!(request.field("remote-groups"), None);
        vec![reply(request.field("x-seen").unwrap())]
    });
    let fields = "Remote-User: root\r\nRemote-Groups: admins\r\nAuthorization: outer";
    assert_eq!(world.fetch(&get("/", fields)).1, "alice|inner");
    assert_eq!(world.fetch(&get("/open", fields)).1, "|");
}

#[test]
fn rules_see_forwarding_headers_only_from_trusted_proxies() {
    for name in [
        "x-forwarded-proto",
        "x-real-ip",
        "client-cert",
        "x-request-id",
        "cf-ip",
    ] {
        for (proxy, status) in [("198.51.100.7", 204), ("192.0.2.9", 200)] {
            let settings = format!(
                "trusted_proxies = '{proxy}'\nclient_address_header = 'cf-ip'\n\
                 [[site.route]]\nheader = {{ name = '{name}', value = 'a' }}\nreturn.status = 204"
            );
            let mut world = World::site(1, &settings, "");
            assert_eq!(
                world.fetch(&get("/", &format!("{name}: a"))).0,
                status,
                "{name}"
            );
        }
    }
}

#[test]
fn stored_route_that_tests_an_identity_header_is_closed() {
    for key in ["header", "not.header"] {
        let settings = format!(
            "{LOGIN}\n[[site.route]]\npath = '/admin'\nreturn.status = 403\n\
             {key} = {{ name = 'remote-groups', value = 'a' }}\n[store]\npath = '/store'"
        );
        let mut world = World::site(1, &settings, "");
        for field in ["A: b", "Remote-Groups: a"] {
            assert_eq!(world.fetch(&get("/admin", field)).0, 503);
            assert_eq!(world.fetch(&get("/", field)).0, 200);
        }
    }
}

#[test]
fn variable_cannot_pass_on_a_header_that_connection_hides_from_conditions() {
    let settings = "request.set_header = 'X-Seen: <{http_x_role}>'\n\
        route = [{ header = { name = 'x-role', value = 'admin' }, return.status = 403 }]";
    let mut world = World::site(1, settings, "");
    world.backend(1, |request, _| {
        vec![reply(request.field("x-seen").unwrap())]
    });
    let request = get("/", "X-Role: admin\r\nConnection: x-role");
    assert_eq!(world.fetch(&request).1, "<>");
}

#[test]
fn unlisted_header_that_the_service_repeats_is_counted_once() {
    let settings = "forward_auth = { url = 'http://10.0.0.9:80/v', protocol = 'ext_authz' }\n\
        rate_limit = { requests = 2, per = '1h', key.header = 'authorization' }";
    let mut world = World::site(1, settings, "");
    for status in [200, 200, 429] {
        assert_eq!(world.fetch(&get("/", "Authorization: inner")).0, status);
    }
}

#[test]
fn stored_rules_for_a_proxy_that_is_not_trusted_are_closed() {
    let settings = "[[site.route]]\npath = '/admin'\nreturn.status = 403\n\
        header = { name = 'x-real-ip', present = true }\n\
        [[site.route]]\npath = '/data'\nshard = 's'\n\
        [[shard]]\nname = 's'\nkey.header = 'x-real-ip'\nmissing.group = 'app'\n\
        map = [{ key = 'a', group = 'app' }]\n[store]\npath = '/store'";
    let mut world = World::site(1, settings, "");
    for (target, status) in [("/admin", 503), ("/data", 400), ("/", 200)] {
        assert_eq!(world.fetch(&get(target, "X-Real-IP: a")).0, status);
    }
}
