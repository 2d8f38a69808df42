//! A request fails if a backend could read it differently, or if a rule cannot be carried out.

use crate::tests::site::{millis, request, request_with, send, site};
use crate::tests::world::{World, load};

/// An expression whose groups cannot be found in 12 KB within the limit of work.
const COSTLY: &str = "regex = '[a-z0-9-]{1,255}', with = '/b'";

fn with(fields: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: h\r\n{fields}\r\n\r\n")
}

fn sharded_by(key: &str) -> String {
    format!(
        "[[site.route]]\npath = '/'\nshard = 's'\n[[shard]]\nname = 's'\nkey.{key}\n\
         map = [{{ key = 'a', group = 'app' }}]\ndefault = 'app'\nmissing = 'default'"
    )
}

fn complete_requests(world: &World) -> usize {
    let backend = world.backends.values().next().unwrap().borrow();
    backend
        .requests()
        .filter(|request| request.is_whole)
        .count()
}

#[test]
fn method_in_lower_case_is_rejected_where_the_method_decides() {
    for (settings, status) in [
        ("route = [{ method = 'DELETE', allow = '10.0.0.0/8' }]", 400),
        ("route = [{ not.method = 'DELETE', retries = 1 }]", 400),
        ("rate_limit = { requests = 9, key.method = true }", 400),
        ("forward_auth.url = 'http://10.0.0.9:80/'", 400),
        (&sharded_by("method = true"), 400),
        ("", 200),
    ] {
        let mut world = World::site(1, settings, "");
        assert_eq!(world.fetch(&request("Delete", "/")).0, status, "{settings}");
    }
}

#[test]
fn other_spelling_of_a_header_is_rejected_where_the_header_decides() {
    for settings in [
        "route = [{ header = { name = 'x-key', value = 'b' }, return.status = 403 }]",
        "rate_limit = { requests = 9, key.header = 'x-key' }",
        &sharded_by("header = 'x-key'"),
    ] {
        let mut world = World::site(1, settings, "");
        for (fields, status) in [
            ("X-Key: a\r\nX_Key: b", 400),
            ("x.key: b", 400),
            ("X-Key: a\r\nX_Key: a", 200),
            ("X-Key: a\r\nX_Other: b", 200),
        ] {
            assert_eq!(world.fetch(&with(fields)).0, status, "{settings} {fields}");
        }
    }
}

#[test]
fn routes_can_test_both_spellings_of_a_header() {
    let routes = "route = [{ header = { name = 'x-key', value = 'a' }, return.status = 201 }, \
                  { header = { name = 'x_key', value = 'a' }, return.status = 202 }]";
    let mut world = World::site(1, routes, "");
    for (field, status) in [("X-Key: a", 201), ("X_Key: a", 202), ("X.Key: a", 400)] {
        assert_eq!(world.fetch(&with(field)).0, status);
    }
}

#[test]
fn body_with_a_second_value_of_its_shard_key_never_arrives_whole() {
    for group in ["", "request_buffering = '1MiB'"] {
        let mut world = World::site(1, &sharded_by("json = '/k'"), group);
        for length in [0, 300_000] {
            for (name, status) in [("k", 400), ("l", 200)] {
                let body = format!(r#"{{"k":"a","x":"{}","{name}":"b"}}"#, "x".repeat(length));
                let head = with("Transfer-Encoding: chunked");
                let chunked = format!("{head}{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
                assert_eq!(world.fetch(&chunked).0, status);
                assert_eq!(world.fetch(&request_with("POST", "/", &body)).0, status);
            }
        }
        assert_eq!(complete_requests(&world), 4);
    }
}

#[test]
fn waiting_body_is_checked_for_the_key_of_a_new_shard_rule() {
    for (body, status) in [(r#"{"k":"a","k":"b"}"#, 503), (r#"{"k":"a"}"#, 200)] {
        let mut world = World::site(2, "", "");
        world.publish(&load(&site(1, "", "")));
        world.refuse(1);
        let client = world.connect();
        world.go_on(&client, vec![send(&request_with("POST", "/", body))]);
        world.run_for(millis(10));
        world.publish(&load(&site(2, &sharded_by("json = '/k'"), "")));
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), status);
    }
}

#[test]
fn request_fails_if_its_header_is_too_long_for_a_replacement() {
    let rule = format!("request.replace_header = {{ name = 'x-a', {COSTLY} }}");
    let mut world = World::site(1, &rule, "");
    for _ in 0..10 {
        assert_eq!(
            world
                .fetch(&with(&format!("X-A: {}", "a".repeat(12_000))))
                .0,
            400
        );
    }
    assert_eq!(world.fetch(&with("X-A: a")).0, 200);
    assert_eq!(complete_requests(&world), 1);
}

#[test]
fn response_is_replaced_if_its_header_is_too_long_for_a_replacement() {
    let header = format!("response.replace_header = {{ name = 'location', {COSTLY} }}");
    let location = format!("response.replace_location = [{{ {COSTLY} }}]");
    let upgrade = "Connection: upgrade\r\nUpgrade: x";
    for (rule, sent, fields, status) in [
        (&header, 302, "Content-Length: 0", 500),
        (&location, 302, "Content-Length: 9", 500),
        (&header, 101, upgrade, 502),
    ] {
        let mut world = World::site(1, rule, "");
        world.backend(1, move |_, _| {
            let path = "a".repeat(12_000);
            vec![send(&format!(
                "HTTP/1.1 {sent} X\r\nLocation: /{path}\r\n{fields}\r\n\r\n"
            ))]
        });
        let client = world.connect();
        for _ in 0..2 {
            let response = world.ask(&client, &with(upgrade)).unwrap();
            assert_eq!(
                (response.status(), response.field("location")),
                (status, None)
            );
        }
    }
}

#[test]
fn redirect_whose_path_would_leave_its_directory_is_not_skipped() {
    let route = "route = [{ redirect.replace_path = { prefix = '/a', with = '/files/' } }]";
    assert_eq!(World::site(1, route, "").get("/a../b").0, 400);
}

#[test]
fn webdav_request_fails_if_not_all_of_its_addresses_can_be_replaced() {
    let rule = "request.replace_path = { prefix = '/', with = '/alice/' }";
    let mut world = World::site(1, rule, "");
    for (count, status) in [(64, 200), (65, 400)] {
        let field = format!("If:{}", " </bob> (<a>)".repeat(count));
        assert_eq!(world.fetch(&with(&field)).0, status);
    }
}

#[test]
fn second_value_does_not_evade_a_rate_limit() {
    let twice = "GET /?k=a&k=b HTTP/1.1\r\nHost: h\r\nK: a\r\nK: b\r\nX_K: a\r\n\
                 Cookie: k=a; k=b\r\n\r\n";
    for (keys, status) in [
        ("key.header = 'k'", 400),
        ("key.query = 'k'", 400),
        ("key.cookie = 'k'", 200),
        ("key.header = 'x-k', exempt = '0.0.0.0/0'", 200),
    ] {
        let mut world = World::site(1, &format!("rate_limit = {{ requests = 9, {keys} }}"), "");
        assert_eq!(world.fetch(twice).0, status, "{keys}");
    }
}
