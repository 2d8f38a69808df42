//! CORS, rules for some statuses, headers of requests as variables, and changed addresses.

use crate::tests::message::Message;
use crate::tests::site::{reply, send};
use crate::tests::world::World;

const CORS: &str = "cors = { origins = [\"https://a.test\", \"https://*.b.test\", \
                    \"http://localhost:*\"], credentials = true, expose_headers = \"X-Id\" }";

/// Returns a world whose backend responds with the status in X-Status and the field in X-Reply.
fn world(settings: &str, group: &str) -> World {
    let mut world = World::site(1, settings, group);
    world.backend(1, |request, _| {
        let status = request.field("x-status").unwrap_or("200");
        let field = request.field("x-reply").unwrap_or("Server: app");
        let seen = request.field("x-seen").unwrap_or("-");
        vec![send(&format!(
            "HTTP/1.1 {status} X\r\n{field}\r\nX-Seen: {seen}\r\nContent-Length: 0\r\n\r\n"
        ))]
    });
    world
}

fn ask(world: &mut World, line: &str, fields: &str) -> Message {
    let client = world.connect();
    let request = format!("{line} HTTP/1.1\r\nHost: h:8080\r\n{fields}\r\n\r\n");
    world.ask(&client, &request).unwrap()
}

/// Checks how a field changes in the response to a request for `path`; "" stands for no change.
fn check_changes(world: &mut World, path: &str, name: &str, cases: &[(&str, &str)]) {
    for (sent, expected) in cases {
        let response = ask(
            world,
            &format!("GET {path}"),
            &format!("X-Reply: {name}: {sent}"),
        );
        let expected = if expected.is_empty() { sent } else { expected };
        assert_eq!(response.field(name), Some(*expected), "{sent}");
    }
}

#[test]
fn only_listed_origins_may_read_responses_whatever_the_backend_says() {
    let mut world = world(&format!("{CORS}\nresponse.set_header = \"Vary: A\""), "");
    for (origin, is_allowed) in [
        ("https://a.test", true),
        ("https://x.y.b.test", true),
        ("http://localhost:3000", true),
        ("http://localhost", true),
        ("http://a.test", false),
        ("https://a.test:8443", false),
        ("https://a.test.evil.test", false),
        ("https://b.test", false),
        ("https://evilb.test", false),
        ("https://evil.test/.b.test", false),
        ("http://localhost:1.evil.test", false),
        ("https://a.test\r\nOrigin: https://evil.test", false),
        ("null", false),
    ] {
        let fields = format!("Origin: {origin}\r\nX-Reply: Access-Control-Allow-Origin: *");
        let response = ask(&mut world, "GET /", &fields);
        for (name, value) in [
            ("allow-origin", origin),
            ("allow-credentials", "true"),
            ("expose-headers", "X-Id"),
        ] {
            let found = response.field(&format!("access-control-{name}"));
            assert_eq!(found, is_allowed.then_some(value), "{origin}");
        }
        assert_eq!(response.field("vary"), Some("A, Origin"));
    }
}

#[test]
fn preflight_needs_no_password_and_reaches_no_backend() {
    let users = "a:$2y$05$abcdefghijklmnopqrstuuabcdefghijklmnopqrstuvwxyzabcde";
    let settings = format!(
        "{CORS}\nbasic_auth = {{ users = \"{users}\" }}\n\
         [[site.route]]\npath = \"/own\"\ncors = false\nauthentication = false\n\
         [[site.route]]\npath = \"/closed\"\ndeny = \"0.0.0.0/0\""
    );
    let mut world = world(&settings, "");
    let fields = "Origin: https://a.test\r\nAccess-Control-Request-Method: PUT\r\n\
                  Access-Control-Request-Headers: authorization,x-a";
    let response = ask(&mut world, "OPTIONS /", fields);
    assert_eq!(response.status(), 204);
    for (name, value) in [
        ("allow-origin", "https://a.test"),
        ("allow-methods", "GET, HEAD, POST, PUT, PATCH, DELETE"),
        ("allow-headers", "authorization, x-a"),
        ("max-age", "600"),
    ] {
        let found = response.field(&format!("access-control-{name}"));
        assert_eq!(found, Some(value));
    }
    let foreign = ask(&mut world, "OPTIONS /", &fields.replace("a.test", "c.test"));
    assert_eq!(foreign.field("access-control-allow-methods"), None);
    assert_eq!(ask(&mut world, "OPTIONS /closed", fields).status(), 403);
    // Scripts can read weir's own errors, and only preflights pass without a password.
    for (line, fields) in [("PUT /", fields), ("OPTIONS /", "Origin: https://a.test")] {
        let rejected = ask(&mut world, line, fields);
        assert_eq!(rejected.status(), 401);
        assert!(rejected.field("access-control-allow-origin").is_some());
    }
    assert_eq!(ask(&mut world, "OPTIONS /own", fields).status(), 200);
    assert_eq!(world.seen_by(1), ["OPTIONS /own"]);
}

#[test]
fn credentials_for_all_origins_are_allowed_to_the_origin_that_asks() {
    let cors = "cors = { origins = \"*\", credentials = true, insecure_any_origin = true }";
    let response = ask(&mut world(cors, ""), "GET /", "Origin: https://a.test");
    let allowed = response.field("access-control-allow-origin");
    assert_eq!(allowed, Some("https://a.test"));
    assert_eq!(response.field("vary"), Some("Origin"));
}

#[test]
fn redirect_with_always_also_leads_to_the_same_address() {
    let route = "[[site.route]]\npath = \"/a\"\nredirect = { status = 303, always = true }";
    let response = ask(&mut world(route, ""), "GET /a", "A: b");
    assert_eq!(response.status(), 303);
    assert!(response.field("location").unwrap().ends_with("/a"));
}

#[test]
fn group_without_backends_responds_with_its_empty_status() {
    let route = "[[site.route]]\npath = \"/a\"\ngroup = \"none\"\n\
                 [[group]]\nname = \"none\"\nempty_status = 500";
    assert_eq!(ask(&mut world(route, ""), "GET /a", "A: b").status(), 500);
}

#[test]
fn response_for_all_origins_does_not_vary() {
    let response = ask(&mut world("cors.origins = \"*\"", ""), "GET /", "A: b");
    assert_eq!(response.field("access-control-allow-origin"), Some("*"));
    assert_eq!(response.field("vary"), None);
}

#[test]
fn rules_hold_for_their_statuses_and_may_then_cache_errors() {
    let settings = "response.when.status = [200, \"3xx\"]\nresponse.set_header = \"X-A: good\"\n\
        response.rule = [{ when.status = 404, set_header = \"Cache-Control: max-age=9\" }, \
        { set_header = [\"X-B: all\", \"Expires: 0\"] }]";
    let mut world = world(settings, "");
    for (status, expected) in [
        (200, "x-a x-b expires"),
        (302, "x-a x-b expires"),
        (201, "x-b expires"),
        (404, "cache-control x-b"),
        (500, "x-b"),
    ] {
        let response = ask(&mut world, "GET /", &format!("X-Status: {status}"));
        let mut names = vec!["x-a", "cache-control", "x-b", "expires"];
        names.retain(|name| response.field(name).is_some());
        assert_eq!(names.join(" "), expected, "{status}");
    }
}

#[test]
fn variables_have_the_headers_as_the_client_sent_them() {
    let settings = "request.remove_header = \"x-a\"\nresponse.set_header = \"X-B: {http_x_a}\"";
    let group = "request.set_header = \"X-Seen: {http_x_a}|{http_cookie}|{http_host}\"";
    let mut world = world(settings, group);
    let fields = "X-A: 1\r\nX_A: forged\r\nCookie: a=1\r\nx-a: 2\r\nCookie: b=2";
    let response = ask(&mut world, "GET /", fields);
    assert_eq!(response.field("x-seen"), Some("1, 2|a=1; b=2|h:8080"));
    assert_eq!(response.field("x-b"), Some("1, 2"));
    assert_eq!(ask(&mut world, "GET /", "A: b").field("x-b"), None);
}

#[test]
fn changed_path_and_host_are_changed_back() {
    let settings = "request.replace_path = { prefix = \"/shop/\" }";
    let mut world = world(settings, "request.host = \"app.internal\"");
    let locations = [
        ("/login?a=/b", "/shop/login?a=/b"),
        ("/shopping", "/shop/shopping"),
        ("http://APP.internal:80/a", "http://h:8080/shop/a"),
        ("http://app.internal?a", "http://h:8080/shop/?a"),
        ("//app.internal/a", "http://h:8080/shop/a"),
        ("https://app.internal/a", "https://h/shop/a"),
        ("http://h:8080/a", "http://h:8080/shop/a"),
        ("/shop/login", ""),
        ("next", ""),
        ("//other.test/a", ""),
        ("http://app.internal:9000/a", ""),
        ("http://app.internal.other.test/a", ""),
        ("http://app.internal:80@other.test/", ""),
    ];
    check_changes(&mut world, "/shop/x", "location", &locations);
    let refreshes = [
        ("5; URL=/a", "5; URL=/shop/a"),
        ("0;url='/a'", "0;url='/shop/a'"),
        ("5", ""),
    ];
    check_changes(&mut world, "/shop/x", "refresh", &refreshes);
    let cookies = [
        ("a=1; path=/; Secure", "a=1; path=/shop; Secure"),
        (
            "a=1;Path=/b/;Domain=.app.internal",
            "a=1;Path=/shop/b/;Domain=h",
        ),
        (
            "a=1; Path=/b; Domain=other",
            "a=1; Path=/shop/b; Domain=other",
        ),
        ("__Host-a=1; Path=/", ""),
        ("path=/", ""),
    ];
    check_changes(&mut world, "/shop/x", "set-cookie", &cookies);
    // The path of this request was not changed.
    check_changes(&mut world, "/other", "location", &[("/login", "")]);
}

#[test]
fn prefixes_of_several_levels_are_changed_back_and_never_into_another_host() {
    let settings = "[[site.route]]\npath_prefix = \"/a\"\nrequest.replace_path.prefix = \"/a\"";
    let group = "request.replace_path = { prefix = \"/\", with = \"/app/\" }";
    let mut world = world(settings, group);
    check_changes(&mut world, "/a/x", "location", &[("/app/y", "/a/y")]);
    let locations = [
        ("/app/", "/"),
        ("/app//evil.test", ""),
        ("/app/\\evil.test", ""),
    ];
    check_changes(&mut world, "/x", "location", &locations);
    let cookies = [("a=1; Path=/app", "a=1; Path=/"), ("a=1; Path=/", "")];
    check_changes(&mut world, "/x", "set-cookie", &cookies);
}

#[test]
fn listed_replacements_take_the_place_of_the_automatic_ones() {
    let settings = "request.replace_path.prefix = \"/shop/\"\n\
        response.replace_cookie_path = false\n\
        response.replace_cookie_domain = { prefix = \"local\", with = \"{http_x_reply}\" }\n\
        response.replace_location = [{ prefix = \"http://b:1/\", with = \"{scheme}://{host}/\" }, \
        { regex = \"^http:(.*)\", with = \"https:$1\" }]";
    let mut world = world(settings, "");
    let locations = [
        ("http://b:1/a", "http://h/a"),
        ("http://c/$1", "https://c/$1"),
        ("/a", ""),
    ];
    check_changes(&mut world, "/shop/", "location", &locations);
    let cookies = [("a=1; Path=/; Domain=local", "")];
    check_changes(&mut world, "/shop/", "set-cookie", &cookies);
}

#[test]
fn listed_replacement_never_turns_a_path_into_a_host_name() {
    for rule in [
        "prefix = \"http://b:1/\", with = \"/\"",
        "regex = \"^http://b:1(/.*)\", with = \"$1\"",
    ] {
        let settings = format!(
            "response.replace_location = [{{ {rule} }}, \
             {{ prefix = \"/app\", with = \"https://h\" }}, \
             {{ prefix = \"http://c/\", with = \"//cdn.test/\" }}]"
        );
        let mut world = world(&settings, "");
        let locations = [
            ("http://b:1//evil.test/", "/evil.test/"),
            ("http://b:1/\\evil.test/", "/%5Cevil.test/"),
            ("http://b:1/\t/evil.test/", "/%09/evil.test/"),
            ("http://b:1/a//%2F", "/a//%2F"),
            ("http://c/a", "//cdn.test/a"),
            ("/app@evil.test/", "https://h/@evil.test/"),
        ];
        check_changes(&mut world, "/", "location", &locations);
        let refreshes = [("0; url=http://b:1//evil.test", "0; url=/evil.test")];
        check_changes(&mut world, "/", "refresh", &refreshes);
    }
}

#[test]
fn content_location_follows_the_path_but_the_sticky_cookie_does_not() {
    let sticky = "sticky = { cookie = \"s\", secret = \"0123456789abcdef\", path = \"/dav/a\" }";
    let mut world = world("request.replace_path = { prefix = \"/dav/\" }", sticky);
    let response = ask(
        &mut world,
        "GET /dav/a",
        "X-Reply: Content-Location: /a.txt",
    );
    assert_eq!(response.field("content-location"), Some("/dav/a.txt"));
    let cookie = response.field("set-cookie").unwrap();
    assert!(cookie.contains("; Path=/dav/a;"), "{cookie}");
}

#[test]
fn destination_follows_the_path_before_headers_are_replaced() {
    let rules = "request.replace_path = { prefix = \"/dav/\" }\n\
                 request.set_header = \"X-Seen: {public_port}\"\n\
                 request.replace_header = { name = \"destination\", prefix = \"https://h:8080/b\", \
                 with = \"http://h/c\" }\npublic_port = 443";
    let mut world = World::site(1, rules, "");
    world.backend(1, |request, _| {
        let seen = ["destination", "x-seen"].map(|name| request.field(name).unwrap());
        vec![reply(&seen.join(" "))]
    });
    let response = ask(
        &mut world,
        "MOVE /dav/a",
        "Destination: https://h:8080/dav/b",
    );
    assert_eq!(response.body, b"http://h/c 443");
}
