//! Responses that weir gives itself: redirects, fixed responses, pages for errors, monitors.

use crate::tests::message::Message;
use crate::tests::site::{NO_QUEUE, millis, reply, request, respond, send, text};
use crate::tests::world::World;

fn route(action: &str) -> String {
    format!("[[site.route]]\npath_prefix = \"/old/\"\n{action}\n")
}

fn ask(world: &mut World, request: &str) -> Message {
    let client = world.connect();
    world.ask(&client, request).expect("a response")
}

#[test]
fn redirect_changes_the_configured_parts_of_the_address() {
    for (action, wanted) in [
        ("scheme = \"https\"", "https://h/old/a?b"),
        ("host = \"x.org:81\"", "http://x.org:81/old/a?b"),
        (
            "status = 308, replace_path = { prefix = \"/old/\", with = \"/new/\" }",
            "http://h:80/new/a?b",
        ),
    ] {
        let mut world = World::site(1, &route(&format!("redirect = {{ {action} }}")), "");
        let response = ask(&mut world, "GET /old/a?b HTTP/1.1\r\nHost: h:80\r\n\r\n");
        let status = if action.contains("308") { 308 } else { 302 };
        assert_eq!(response.status(), status);
        assert_eq!(response.field("location"), Some(wanted), "{action}");
        assert!(world.seen_by(1).is_empty());
    }
}

#[test]
fn request_that_is_already_there_is_not_redirected() {
    let to_https = route("redirect = { scheme = \"https\" }");
    let trusted = "trusted_proxies = \"198.51.100.7\"\n";
    let mut world = World::site(1, &format!("{trusted}{to_https}"), "");
    let by = |scheme: &str| {
        format!("GET /old/ HTTP/1.1\r\nHost: h\r\nX-Forwarded-Proto: {scheme}\r\n\r\n")
    };
    assert_eq!(ask(&mut world, &by("http")).status(), 302);
    let response = ask(&mut world, &by("https"));
    assert_eq!((response.status(), &*text(&response)), (200, "1 /old/"));
}

#[test]
fn request_that_is_already_there_belongs_to_later_routes() {
    let to_https = route("redirect = { scheme = \"https\" }");
    let closed = "[[site.route]]\npath_prefix = \"/\"\ndeny = [\"0.0.0.0/0\"]\ngroup = \"app\"\n";
    let trusted = "trusted_proxies = \"198.51.100.7\"\n";
    let mut world = World::site(1, &format!("{trusted}{to_https}{closed}"), "");
    let request = "GET /old/ HTTP/1.1\r\nHost: h\r\nX-Forwarded-Proto: https\r\n\r\n";
    assert_eq!(ask(&mut world, request).status(), 403);
    assert!(world.seen_by(1).is_empty());
}

#[test]
fn request_without_a_host_does_not_pass_a_redirect() {
    let to_https = "[[site.route]]\nredirect = { scheme = \"https\" }\n";
    let mut world = World::site(1, to_https, "");
    for request in [
        "GET /old/ HTTP/1.0\r\n\r\n",
        "OPTIONS * HTTP/1.1\r\nHost: h\r\n\r\n",
    ] {
        assert_eq!(ask(&mut world, request).status(), 400, "{request}");
    }
    assert!(world.seen_by(1).is_empty());
    let to_host = "[[site.route]]\nredirect = { host = \"a.org\" }\n";
    let mut world = World::site(1, to_host, "");
    let response = ask(&mut world, "GET /old/ HTTP/1.0\r\n\r\n");
    assert_eq!(response.field("location"), Some("http://a.org/old/"));
}

#[test]
fn fixed_405_does_not_claim_to_know_the_allowed_methods() {
    let mut world = World::site(1, &route("return = { status = 405 }"), "");
    let client = world.connect();
    let response = world.ask(&client, &request("DELETE", "/old/x")).unwrap();
    assert_eq!((response.status(), response.field("allow")), (405, None));
    let trace = "TRACE / HTTP/1.1\r\nHost: a\r\nMax-Forwards: 0\r\n\r\n";
    let response = world.ask(&client, trace).unwrap();
    assert!(response.field("allow").is_some());
}

#[test]
fn fixed_response_keeps_the_connection() {
    let action = "return = { status = 410, body = \"<p>gone\" }\nresponse.set_header = \"X-A: b\"";
    let mut world = World::site(1, &route(action), "");
    let client = world.connect();
    for _ in 0..2 {
        let response = world.ask(&client, &request("GET", "/old/x")).unwrap();
        assert_eq!((response.status(), &*text(&response)), (410, "<p>gone"));
        let kind = Some("text/html; charset=utf-8");
        assert_eq!(response.field("content-type"), kind);
        assert_eq!(response.field("x-a"), Some("b"));
    }
    let response = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!(text(&response), "1 /");
}

#[test]
fn error_page_replaces_only_the_text_of_errors_of_weir_itself() {
    let pages = "error_page = [{ status = [502, 503], body = \"back soon\" }]\n";
    let mut world = World::site(1, pages, NO_QUEUE);
    world.refuse(1);
    let response = ask(&mut world, &request("GET", "/"));
    assert_eq!((response.status(), &*text(&response)), (502, "back soon"));
    let mut world = World::site(1, pages, "");
    world.backend(1, |_, _| vec![respond(503, "own")]);
    assert_eq!(text(&ask(&mut world, &request("GET", "/"))), "own");
}

#[test]
fn rules_do_not_let_caches_keep_errors() {
    let rules = "response.set_header = [\"Cache-Control: max-age=9\", \"X-A: b\"]\n\
                 response.add_header = [\"Expires: 0\", \"CDN-Cache-Control: max-age=9\"]\n";
    let kept = |world: &mut World, path: &str| {
        let response = ask(world, &request("GET", path));
        assert_eq!(response.field("x-a"), Some("b"), "{path}");
        let for_caches = ["expires", "cdn-cache-control"].map(|name| response.field(name));
        let control = response.field("cache-control").map(str::to_owned);
        (
            response.status(),
            control,
            for_caches.iter().flatten().count(),
        )
    };
    let control = |value: &str| Some(value.to_owned());
    let page = "error_page = [{ status = [503], body = \"back soon\" }]\n";
    let with_return = format!(
        "{page}{rules}[[site.route]]\npath = \"/gone\"\nreturn = {{ status = 410 }}\n\
         [[site.route]]\npath = \"/moved\"\nreturn = {{ status = 404 }}\n\
         response.set_header = \"Cache-Control: max-age=1\"\n"
    );
    let for_route = format!("[[site.route]]\npath_prefix = \"/\"\ngroup = \"app\"\n{rules}");
    for (listener, group) in [(&*with_return, ""), (&for_route, ""), ("", rules)] {
        let group = format!("retries = 0\nqueue.restart_timeout = '1s'\n{group}");
        let mut world = World::site(1, listener, &group);
        let own = "HTTP/1.1 404 X\r\nContent-Length: 0\r\nCache-Control: no-cache\r\n\r\n";
        world.backend(1, move |request, _| match request.target() {
            "/missing" => vec![send(own)],
            _ => vec![reply("x")],
        });
        assert_eq!(kept(&mut world, "/"), (200, control("max-age=9"), 2));
        assert_eq!(kept(&mut world, "/missing"), (404, control("no-cache"), 0));
        if listener == with_return {
            assert_eq!(kept(&mut world, "/gone"), (410, control("no-store"), 0));
            let moved = ask(&mut world, &request("GET", "/moved"));
            assert_eq!(moved.field("cache-control"), Some("max-age=1"));
        }
        world.refuse(1);
        world.run_for(millis(61_000));
        assert_eq!(kept(&mut world, "/"), (503, control("no-store"), 0));
    }
}

#[test]
fn monitor_gets_200_until_the_worker_drains() {
    let mut world = World::site(1, "monitor_path = \"/up\"", "");
    let client = world.connect();
    assert_eq!(
        world.ask(&client, &request("GET", "/up")).unwrap().status(),
        200
    );
    world.drain(millis(10_000), millis(5_000));
    world.run_for(millis(1));
    assert_eq!(
        world.ask(&client, &request("GET", "/up")).unwrap().status(),
        503
    );
    assert!(world.seen_by(1).is_empty());
}
