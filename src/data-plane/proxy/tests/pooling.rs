//! Connections to backends: which are kept, reused, replaced and closed.

use crate::tests::peers::Act;
use crate::tests::site::{millis, reply, request, request_with, respond, send, site, text};
use crate::tests::world::{World, load};

#[test]
fn upstream_connection_is_reused_by_the_next_client() {
    let mut world = World::site(1, "", "");
    assert_eq!(world.get("/a"), (200, "1 /a".to_owned()));
    assert_eq!(world.get("/b"), (200, "1 /b".to_owned()));
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn connection_is_closed_after_a_get_with_a_body_that_the_backend_may_not_have_read() {
    for (method, connections) in [("GET", 2), ("DELETE", 2), ("POST", 1)] {
        let mut world = World::site(1, "", "");
        let client = world.connect();
        let response = world.ask(&client, &request_with(method, "/a", "GET /b HTTP/1.1"));
        assert_eq!(response.unwrap().status(), 200);
        assert_eq!(world.get("/c").0, 200);
        assert_eq!(world.backend_connections(1), connections, "{method}");
    }
}

#[test]
fn first_request_of_a_client_takes_a_connection_of_its_own_with_safe_reuse() {
    let mut world = World::site(1, "", "reuse = \"safe\"");
    world.get("/a");
    assert_eq!(world.backend_connections(1), 1);
    let client = world.connect();
    for (target, connections) in [("/b", 2), ("/c", 2)] {
        let response = world.ask(&client, &request("GET", target)).unwrap();
        assert_eq!(text(&response), format!("1 {target}"));
        assert_eq!(world.backend_connections(1), connections, "{target}");
    }
}

#[test]
#[ignore = "takes a while"]
fn busy_connection_is_replaced_at_its_maximum_age() {
    let mut world = World::site(1, "", "connection_age_max = \"5s\"");
    world.backend(1, |_, _| vec![Act::Wait(500_000), reply("x")]);
    for _ in 0..40 {
        assert_eq!(world.get("/").0, 200);
    }
    assert!((4..=6).contains(&world.backend_connections(1)));
}

#[test]
fn two_requests_at_once_take_two_upstream_connections() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(5_000), reply("x")]);
    let clients = [world.connect(), world.connect()];
    for client in &clients {
        world.go_on(client, vec![send(&request("GET", "/"))]);
    }
    for client in &clients {
        assert_eq!(world.wait_for(client, 0).unwrap().status(), 200);
    }
    assert_eq!(world.backend_connections(1), 2);
}

/// Makes the backend close each connection when its second request arrives.
fn with_stale_connection() -> World {
    let mut world = World::site(2, "", "");
    world.publish(&load(&site(1, "", "")));
    world.backend(1, |request, number| match number {
        1 => vec![reply(&String::from_utf8_lossy(&request.body))],
        _ => vec![Act::Close],
    });
    assert_eq!(world.get("/first").0, 200);
    world
}

#[test]
fn idempotent_request_on_a_stale_pooled_connection_is_repeated_on_a_new_one() {
    let mut world = with_stale_connection();
    assert_eq!(world.get("/second").0, 200);
    assert_eq!(
        world.seen_by(1),
        ["GET /first", "GET /second", "GET /second"]
    );
}

#[test]
fn put_on_a_stale_pooled_connection_is_repeated_with_its_body() {
    let mut world = with_stale_connection();
    world.backend(1, |_, _| vec![reply("")]);
    let put = request_with("PUT", "/second", "body");
    assert_eq!(world.fetch(&put).0, 200);
}

#[test]
fn post_on_a_stale_pooled_connection_gets_502_and_is_not_repeated() {
    let mut world = with_stale_connection();
    assert_eq!(world.fetch(&request_with("POST", "/second", "body")).0, 502);
    assert_eq!(world.seen_by(1), ["GET /first", "POST /second"]);
}

#[test]
fn idle_connection_that_its_backend_closed_is_not_used() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![reply("x"), Act::Wait(2_000), Act::Close]);
    world.get("/a");
    world.run_for(millis(5));
    assert_eq!(world.fetch(&request_with("POST", "/b", "x")).0, 200);
    assert_eq!(world.seen_by(1), ["GET /a", "POST /b"]);
}

#[test]
fn late_second_response_reaches_no_client() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| {
        let right = reply(request.target());
        vec![right, Act::Wait(2_000), reply("late")]
    });
    assert_eq!(world.get("/a").1, "/a");
    world.run_for(millis(5));
    assert_eq!(world.get("/b").1, "/b");
    assert_eq!(world.backend_connections(1), 2);
}

#[test]
fn second_response_in_the_same_packet_reaches_no_client() {
    let mut world = World::site(1, "", "");
    let one = "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n";
    let both = format!("{one}1{one}2");
    world.backend(1, move |_, _| vec![send(&both)]);
    let client = world.connect();
    for _ in 0..3 {
        let response = world.ask(&client, &request("GET", "/")).unwrap();
        assert_eq!(text(&response), "1");
    }
    assert_eq!(world.backend_connections(1), 3);
}

#[test]
fn connection_is_not_reused_after_connection_close() {
    let mut world = World::site(1, "", "");
    let last = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    world.backend(1, move |_, _| vec![send(last)]);
    world.get("/a");
    world.get("/b");
    assert_eq!(world.backend_connections(1), 2);
}

#[test]
fn connection_is_reused_after_responses_without_a_body() {
    let mut world = World::site(1, "", "");
    world.backend(1, |request, _| match request.method() {
        "HEAD" => vec![send("HTTP/1.1 200 OK\r\nContent-Length: 99\r\n\r\n")],
        _ => vec![send("HTTP/1.1 204 No Content\r\n\r\n")],
    });
    let client = world.connect();
    for (method, status) in [("HEAD", 200), ("GET", 204), ("HEAD", 200), ("DELETE", 204)] {
        let response = world.ask(&client, &request(method, "/")).unwrap();
        assert_eq!((response.status(), response.body.len()), (status, 0));
    }
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn no_idle_connection_is_kept_with_a_limit_of_0() {
    let mut world = World::site(1, "", "idle_connections_max = 0");
    world.get("/a");
    world.get("/b");
    assert_eq!(world.backend_connections(1), 2);
}

#[test]
fn idle_connection_is_closed_after_its_timeout() {
    let mut world = World::site(1, "", "timeouts = { idle = \"2s\" }");
    world.get("/a");
    world.run_for(millis(1_900));
    assert_eq!(world.open_links(), 1);
    world.run_for(millis(300));
    assert_eq!(world.open_links(), 0);
}

#[test]
fn idle_connections_to_a_removed_backend_are_closed() {
    let mut world = World::site(2, "", "");
    world.get("/a");
    world.get("/b");
    assert_eq!(world.open_links(), 2);
    world.publish(&load(&site(1, "", "")));
    world.run_for(millis(1));
    assert_eq!(world.open_links(), 1);
}

#[test]
fn connections_are_replaced_when_a_setting_that_they_keep_changes() {
    for (setting, connections) in [
        ("source = \"127.0.0.2\"", 3),
        ("timeouts.tcp_keepalive.idle = \"5s\"", 3),
        ("breaker = { connections_max = 5 }", 3),
        ("retries = 1", 2),
    ] {
        let mut world = World::site(1, "", "");
        world.backend(1, |request, _| match request.target() {
            "/slow" => vec![Act::Wait(50_000), reply("x")],
            _ => vec![reply("x")],
        });
        // One connection is busy during the change, and one is idle.
        let client = world.connect();
        world.go_on(&client, vec![send(&request("GET", "/slow"))]);
        world.run_for(millis(5));
        world.get("/");
        world.publish(&load(&site(1, "", setting)));
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
        world.get("/");
        world.get("/");
        assert_eq!(world.backend_connections(1), connections, "{setting}");
    }
}

#[test]
fn lower_limit_of_connections_applies_to_those_in_the_pool() {
    let limited =
        |max| format!("backend = [{{ address = \"10.0.0.1:80\", connections_max = {max} }}]");
    let mut world = World::site(0, "", &limited(2));
    world.backend(1, |_, _| vec![Act::Wait(5_000), reply("x")]);
    let clients = [world.connect(), world.connect()];
    for (round, max) in [2, 1].into_iter().enumerate() {
        world.publish(&load(&site(0, "", &limited(max))));
        world.run_for(millis(5));
        for client in &clients {
            world.go_on(client, vec![send(&request("GET", "/"))]);
        }
        for client in &clients {
            assert_eq!(world.wait_for(client, round).unwrap().status(), 200);
        }
        assert_eq!(world.open_links(), clients.len() + max);
    }
}

#[test]
fn error_response_leaves_the_connection_reusable() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![respond(404, "no")]);
    assert_eq!(world.get("/a"), (404, "no".to_owned()));
    assert_eq!(world.get("/b"), (404, "no".to_owned()));
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn connection_that_a_backend_has_authenticated_serves_only_its_client() {
    for scheme in ["NTLM", "negotiate", "Basic realm=\"a\""] {
        let is_private = !scheme.starts_with("Basic");
        let mut world = World::site(1, "", "");
        // The backend authenticates connections: the first request on each is refused.
        world.backend(1, move |_, count| match count {
            1 => vec![send(&format!(
                "HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: {scheme}\r\n\
                 Content-Length: 0\r\n\r\n"
            ))],
            _ => vec![reply("welcome")],
        });
        let (alice, other) = (world.connect(), world.connect());
        let mut ask = |client| {
            let response = world.ask(client, "GET / HTTP/1.1\r\nHost: h\r\n\r\n");
            response.expect("a response").status()
        };
        assert_eq!(ask(&alice), 401, "{scheme}");
        assert_eq!(ask(&alice), 200, "{scheme}");
        assert_eq!(ask(&other), if is_private { 401 } else { 200 }, "{scheme}");
        assert_eq!(ask(&alice), 200, "{scheme}");
        assert_eq!(ask(&other), 200, "{scheme}");
    }
}

#[test]
fn connection_on_which_a_client_has_sent_its_ticket_first_serves_only_that_client() {
    let mut world = World::site(1, "", "");
    let (alice, other) = (world.connect(), world.connect());
    let login = "GET / HTTP/1.1\r\nHost: h\r\nAuthorization: Negotiate YII=\r\n\r\n";
    assert_eq!(world.ask(&alice, login).unwrap().status(), 200);
    assert_eq!(
        world.ask(&other, &request("GET", "/")).unwrap().status(),
        200
    );
    assert_eq!(world.backend_connections(1), 2);
    assert_eq!(world.ask(&alice, login).unwrap().status(), 200);
    assert_eq!(world.backend_connections(1), 2);
    world.go_on(&alice, vec![Act::Close]);
    world.run_for(millis(100));
    assert_eq!(
        world.ask(&other, &request("GET", "/")).unwrap().status(),
        200
    );
    assert_eq!(world.backend_connections(1), 2);
}

#[test]
fn connection_is_closed_before_the_timeout_that_its_backend_announces() {
    for (field, kept_millis) in [
        ("timeout=5, max=100", 4000),
        ("max=3, Timeout = \"2\"", 1000),
        ("timeout=1", 500),
        ("timeout=0", 0),
        ("timeout=600", 8000),
        ("timeout=65537", 8000),
        ("timeout=-1, timeouts=1, timeout", 8000),
    ] {
        let mut world = World::site(1, "", "timeouts.idle = \"8s\"");
        let response = format!("HTTP/1.1 204 X\r\nKeep-Alive: {field}\r\n\r\n");
        world.backend(1, move |_, _| vec![send(&response)]);
        assert_eq!(world.get("/").0, 204);
        if kept_millis > 0 {
            world.run_for(millis(kept_millis - 50));
            assert_eq!(world.open_links(), 1, "{field}");
        }
        world.run_for(millis(200));
        assert_eq!(world.open_links(), 0, "{field}");
    }
}
