//! The maximum age of the connections of clients.

use weir_http::h2::Http2Settings;

use crate::tests::peers::Act;
use crate::tests::site::{Caller, ending, millis, reply, request};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::World;

const AGE: &str = "limits.age_max = \"10s\"";

#[test]
fn connections_that_began_together_end_one_by_one_with_a_response() {
    let mut world = World::site(1, AGE, "");
    let mut clients: Vec<Caller> = (0..20).map(|_| world.connect()).collect();
    let mut left = Vec::new();
    for pause in [0, 8_900, 300, 300, 600] {
        world.run_for(millis(pause));
        clients.retain(|client| {
            let response = world.ask(client, &request("GET", "/")).unwrap();
            assert_eq!(response.status(), 200);
            world.run_for(millis(1));
            let closes = response.field("connection") == Some("close");
            assert_eq!(ending(client).is_some(), closes);
            !closes
        });
        left.push(clients.len());
    }
    assert!(matches!(left[..], [20, 20, 1..20, 1..20, 0]), "{left:?}");
}

#[test]
fn old_http2_connection_gets_goaway_and_finishes_its_streams() {
    let mut world = World::site(1, &format!("{AGE}\n{HTTP2}"), "");
    world.backend(1, |request, _| match request.target() {
        "/long" => vec![Act::Wait(15_000_000), reply("long")],
        _ => vec![reply("short")],
    });
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let long = browser.ask(&world, &request("GET", "/long"));
    for (pause, is_old) in [(8_000, false), (2_100, true)] {
        world.run_for(millis(pause));
        let id = browser.ask(&world, &request("GET", "/"));
        browser.run(&mut world, 5, true);
        assert_eq!(browser.response(id), (200, "short"));
        assert_eq!(browser.has_go_away, is_old);
    }
    world.run_for(millis(5_000));
    browser.run(&mut world, 3_000, true);
    assert_eq!(browser.response(long), (200, "long"));
    assert!(ending(&browser.client).is_some());
}
