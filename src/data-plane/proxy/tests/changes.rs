//! New tables and drains while clients are connected.

use std::time::Duration;

use crate::tests::peers::{Act, Ending, Service};
use crate::tests::site::{WEB, ending, millis, reply, request, send, site, text};
use crate::tests::world::{World, load};

#[test]
fn next_request_on_an_old_connection_uses_the_new_table() {
    let mut world = World::site(1, "", "");
    world.backend(2, |_, _| vec![reply("new")]);
    let client = world.connect();
    assert_eq!(
        text(&world.ask(&client, &request("GET", "/")).unwrap()),
        "1 /"
    );
    world.publish(&load(&site(0, "", "backends = [\"10.0.0.2:80\"]")));
    world.run_for(millis(1));
    assert_eq!(
        text(&world.ask(&client, &request("GET", "/")).unwrap()),
        "new"
    );
}

#[test]
fn backend_in_maintenance_gets_no_request() {
    let mut world = World::site(2, "", "");
    let maint = "backend = [{ address = \"10.0.0.1:80\", state = \"maint\" }, \
                 { address = \"10.0.0.2:80\" }]";
    world.publish(&load(&site(0, "", maint)));
    world.run_for(millis(1));
    for _ in 0..4 {
        assert_eq!(world.get("/").0, 200);
    }
    assert!(world.seen_by(1).is_empty());
}

#[test]
fn old_table_is_returned_after_its_last_request() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(2_000_000), reply("old")]);
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(1));
    world.publish(&load(&site(0, "", "backends = [\"10.0.0.2:80\"]")));
    world.run_for(millis(1_500));
    assert_eq!(world.tables_held(), 2);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), "old");
    world.run_for(millis(1_100));
    assert_eq!(world.tables_held(), 1);
}

#[test]
fn idle_clients_of_a_removed_listener_are_closed() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/")).unwrap();
    let other = site(1, "", "").replace("192.0.2.1:80", "192.0.2.1:81");
    world.publish(&load(&other.replace("\"web\"", "\"other\"")));
    world.run_for(millis(2));
    assert_eq!(ending(&client), Some(Ending::Finished));
    let late = world.connect();
    assert_eq!(ending(&late), Some(Ending::Reset));
}

#[test]
fn idle_client_is_served_after_its_listener_has_moved_to_the_wildcard_address() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/")).unwrap();
    world.publish(&load(&site(1, "", "").replace(WEB, "0.0.0.0:80")));
    world.run_for(millis(2000));
    let response = world.ask(&client, &request("GET", "/")).unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.field("connection"), Some("close"));
}

#[test]
fn requests_in_flight_count_for_the_limit_of_a_renamed_group() {
    let limited = "backend = [{ address = '10.0.0.1:80', requests_max = 1 }]";
    let mut world = World::site(0, "", limited);
    world.backend(1, |_, _| vec![Act::Wait(200_000), reply("")]);
    let first = world.client(WEB, vec![send(&request("GET", "/first"))]);
    world.run_for(millis(10));
    world.publish(&load(&site(0, "", limited).replace("\"app\"", "\"shop\"")));
    world.run_for(millis(10));
    assert_eq!(world.tables[1].1.groups[0].name(), "shop");
    let second = world.client(WEB, vec![send(&request("GET", "/second"))]);
    world.run_for(millis(100));
    assert_eq!(world.seen_by(1).len(), 1);
    for client in [first, second] {
        assert_eq!(world.wait_for(&client, 0).unwrap().status(), 200);
    }
}

#[test]
fn client_that_waits_for_a_permit_follows_its_address_to_another_listener() {
    let with_two = |first: &str, second: &str| {
        let other = format!("[[listener]]\nname = '{second}'\naddress = '192.0.2.1:81'\n");
        let max = if first == "web" { 1 } else { 2 };
        let text = site(1, &format!("connections_max = {max}"), "") + &other;
        load(&text.replace("\"web\"", &format!("'{first}'")))
    };
    let mut world = World::site(1, "", "");
    world.publish(&with_two("web", "api"));
    world.run_for(millis(10));
    let _open = world.connect();
    let waiting = world.connect();
    world.go_on(&waiting, vec![send(&request("GET", "/"))]);
    world.run_for(millis(10));
    assert!(world.seen_by(1).is_empty());
    world.publish(&with_two("api", "web"));
    assert_eq!(world.wait_for(&waiting, 0).unwrap().status(), 200);
}

#[test]
fn connections_count_for_the_listener_that_has_their_address_now() {
    let with_two = |first: &str, second: &str| {
        let other = format!("[[listener]]\nname = '{second}'\naddress = '192.0.2.1:81'\n");
        let text = site(1, "connections_max = 1", "") + &other + "connections_max = 1\n";
        load(&text.replace("\"web\"", &format!("'{first}'")))
    };
    let mut world = World::site(1, "", "");
    world.publish(&with_two("web", "api"));
    world.run_for(millis(10));
    let _open = world.connect();
    world.publish(&with_two("api", "web"));
    world.run_for(millis(10));
    let _waiting = world.client(WEB, vec![send(&request("GET", "/"))]);
    world.run_for(millis(10));
    assert!(world.seen_by(1).is_empty());
    let other = world.client("192.0.2.1:81", vec![send(&request("GET", "/"))]);
    assert_eq!(world.wait_for(&other, 0).unwrap().status(), 200);
}

#[test]
fn drain_finishes_requests_and_announces_the_end() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| vec![Act::Wait(20_000), reply("done")]);
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(2));
    world.drain(Duration::from_secs(10), millis(0));
    let response = world.wait_for(&client, 0).unwrap();
    assert_eq!(response.field("connection"), Some("close"));
    world.go_on(&client, vec![Act::Close]);
    world.run_for(millis(200));
    assert_eq!((world.has_stopped, world.aborted()), (true, Some(0)));
}

#[test]
fn drain_aborts_what_lasts_longer_than_its_deadline() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| Vec::new());
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(2));
    world.drain(millis(500), millis(0));
    world.run_for(millis(400));
    assert!(!world.has_stopped);
    world.run_for(millis(400));
    assert_eq!(world.aborted(), Some(1));
}

#[test]
fn idle_client_may_send_one_more_request_during_a_drain() {
    let mut world = World::site(1, "", "");
    let client = world.connect();
    world.ask(&client, &request("GET", "/")).unwrap();
    world.drain(Duration::from_secs(10), millis(500));
    world.run_for(millis(100));
    let last = world.ask(&client, &request("GET", "/last")).unwrap();
    assert_eq!(last.field("connection"), Some("close"));
    assert_eq!(text(&last), "1 /last");
}

#[test]
fn connections_in_the_backlog_are_served_when_a_drain_begins() {
    let mut world = World::site(1, "connections_max = 1", "");
    let first = world.connect();
    let waiting = world.connect();
    world.go_on(&waiting, vec![send(&request("GET", "/"))]);
    world.drain(Duration::from_secs(10), millis(0));
    world.go_on(&first, vec![Act::Close]);
    assert_eq!(world.wait_for(&waiting, 0).unwrap().status(), 200);
}

#[test]
fn request_sent_while_an_idle_connection_closes_does_not_destroy_the_last_response() {
    let mut world = World::site(1, "", "");
    let long = "x".repeat(150_000);
    let response = reply(&long);
    world.backend(1, move |_, _| vec![response.clone()]);
    let client = world.connect();
    client
        .borrow_mut()
        .talk
        .reader
        .asked
        .push_back("GET".into());
    world.go_on(&client, vec![Act::Read(false), send(&request("GET", "/"))]);
    world.run_for(millis(20));
    world.drain(Duration::from_secs(10), millis(0));
    world.run_for(millis(20));
    world.go_on(&client, vec![send(&request("GET", "/late"))]);
    world.run_for(millis(20));
    world.go_on(&client, vec![Act::Read(true)]);
    assert_eq!(text(&world.wait_for(&client, 0).unwrap()), long);
}

#[test]
fn long_connections_keep_no_replaced_table() {
    let slow = [send("begin "), Act::Wait(5_000_000), send("end")];
    for (listener, service, head) in [
        ("protocol = \"tcp\"", Service::Plain, ""),
        (
            "",
            Service::Whole,
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n",
        ),
    ] {
        let mut world = World::site(1, listener, "");
        let acts = [&[send(head)], &slow[..]].concat();
        let respond = Box::new(move |_: &mut _, _: &_, _| acts.clone());
        world.serve("10.0.0.1:80", service, respond);
        let clients = [2, 3, 2].map(|backends| {
            let client = world.client(WEB, vec![send(&request("GET", "/"))]);
            if head.is_empty() {
                client.borrow_mut().talk.reader.tunnel();
            }
            world.run_for(millis(20));
            world.publish(&load(&site(backends, listener, "")));
            client
        });
        world.run_for(millis(5));
        assert_eq!(world.tables_held(), 4);
        world.run_for(millis(1_100));
        assert_eq!(world.tables_held(), 1);
        world.run_for(millis(5_000));
        for client in clients {
            let received = text(&client.borrow().talk.reader.messages[0]);
            assert_eq!(received, "begin end");
        }
    }
}
