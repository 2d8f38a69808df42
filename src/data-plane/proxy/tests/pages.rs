//! Error pages and fixed responses with variables, pages for errors of backends, and redirects.

use crate::tests::peers::Act;
use crate::tests::site::{request, send, text};
use crate::tests::world::World;

const PAGES: &str = "error_page = [{ status = 502, body = \"<p>{status} {request_id}\", \
                     intercept = true }, { status = 500, body = \"own\" }]";

/// Returns a world whose backend responds to `/STATUS/TYPE` with an error.
fn failing_world(settings: &str) -> World {
    let mut world = World::site(1, settings, "");
    world.backend(1, |request, _| {
        let (status, kind) = request.target()[1..].split_once('/').unwrap();
        let body = if request.method() == "HEAD" {
            ""
        } else {
            "trace"
        };
        vec![send(&format!(
            "HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\nContent-Length: 5\r\nETag: \"a\"\r\n\
             Content-Encoding: br\r\nSet-Cookie: a=1\r\nRetry-After: 9\r\n\r\n{body}"
        ))]
    });
    world
}

#[test]
fn intercepted_error_has_the_page_with_the_status_and_cookies_of_the_backend() {
    let mut world = failing_world(&format!(
        "{PAGES}\nresponse.set_header = \"X-A: {{status}}\""
    ));
    let client = world.connect();
    for method in ["GET", "HEAD", "GET"] {
        let response = world.ask(&client, &request(method, "/502/text/plain"));
        let response = response.unwrap();
        let page = format!("<p>502 {}", response.field("x-request-id").unwrap());
        assert_eq!(text(&response), if method == "GET" { &page } else { "" });
        assert_eq!(response.status(), 502);
        for (name, value) in [
            ("content-length", Some(&*page.len().to_string())),
            ("content-type", Some("text/html; charset=utf-8")),
            ("cache-control", Some("no-store")),
            ("set-cookie", Some("a=1")),
            ("retry-after", Some("9")),
            ("x-a", Some("502")),
            ("content-encoding", None),
            ("etag", None),
        ] {
            assert_eq!(response.field(name), value, "{name}");
        }
    }
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn json_and_statuses_without_intercept_are_left_alone() {
    let mut world = failing_world(PAGES);
    for target in [
        "/502/application/json",
        "/502/Application/Problem+JSON;charset=utf-8",
        "/500/text/html",
        "/200/text/html",
    ] {
        assert_eq!(world.get(target).1, "trace", "{target}");
    }
}

#[test]
fn page_does_not_wait_for_the_body_and_its_rest_reaches_no_other_request() {
    let mut world = World::site(1, PAGES, "");
    world.backend(1, |request, _| match request.target() {
        "/slow" => vec![
            send("HTTP/1.1 502 X\r\nContent-Length: 44\r\n\r\n"),
            Act::Wait(1_000_000),
            send("HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nforged"),
        ],
        _ => vec![send("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")],
    });
    let client = world.connect();
    let page = world.ask(&client, &request("GET", "/slow")).unwrap();
    assert!(text(&page).starts_with("<p>502 ") && page.at < 1_000_000);
    let next = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!((&*text(&next), world.backend_connections(1)), ("ok", 2));
}

#[test]
fn own_pages_have_variables_which_clients_cannot_use_for_markup() {
    let settings = "error_page = { status = 413, body = \"<p>{status} {host} {http_x_a}\" }\n\
                    limits.body_bytes = 0\n[[site.route]]\npath = \"/me\"\n\
                    return = { status = 201, body = \"{status} {client_address} {http_x_a}\" }";
    let mut world = World::site(1, settings, "");
    let head = "HTTP/1.1\r\nHost: h\r\nX-A: <b>\r\n";
    let rejected = world.fetch(&format!("PUT / {head}Content-Length: 1\r\n\r\na"));
    assert_eq!(rejected.1, "<p>413 h &#60;b&#62;");
    let returned = world.fetch(&format!("GET /me {head}\r\n"));
    assert_eq!(returned.1, "201 198.51.100.7 <b>");
}

#[test]
fn redirect_has_variables_but_never_another_host_than_its_pattern_permits() {
    let settings = "[[site.route]]\npath = \"/port\"\n\
        redirect = { status = 303, scheme = \"https\", host = \"{host}:8443\" }\n\
        [[site.route]]\npath = \"/tenant\"\nredirect = { host = \"{http_x_a}.example.org\" }\n\
        [[site.route]]\npath = \"/path\"\n\
        redirect.replace_path = { regex = \"^/(.*)\", with = \"/login/$1?by={http_x_a}\" }";
    let mut world = World::site(1, settings, "");
    let client = world.connect();
    for (path, host, value, status, location) in [
        ("/port?a", "h:80", "", 303, Some("https://h:8443/port?a")),
        (
            "/port",
            "[::1]:80",
            "",
            303,
            Some("https://[::1]:8443/port"),
        ),
        (
            "/tenant",
            "h",
            "a",
            302,
            Some("http://a.example.org/tenant"),
        ),
        ("/tenant", "h", "evil.test/", 400, None),
        ("/tenant", "h", "evil.test:1#", 400, None),
        ("/tenant", "h", "", 400, None),
        (
            "/path",
            "h",
            "$1&/",
            302,
            Some("http://h/login/path?by=%241%26%2F"),
        ),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-A: {value}\r\n\r\n");
        let response = world.ask(&client, &request).unwrap();
        let found = (response.status(), response.field("location"));
        assert_eq!(found, (status, location), "{path} {value}");
    }
}
