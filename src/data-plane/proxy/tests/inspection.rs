//! What a worker shows of its requests, counts and rejected messages, and what it closes.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use weir_base::limits::{REJECTED_KEPT_MAX, WALKED_MAX};
use weir_link::connection_dump::{Inquiry, RequestDump, RequestFilter};
use weir_state::{RankBy, RequestPhase};
use weir_telemetry::top::{TopHistory, TopKind};

use crate::tests::peers::Act;
use crate::tests::site::{ending, millis, reply, request, respond, send};
use crate::tests::world::World;

pub(super) fn inquire<T>(world: &mut World, inquiry: impl FnOnce(SyncSender<T>) -> Inquiry) -> T {
    let (sender, receiver) = sync_channel(1);
    world.requesters[0].ask(inquiry(sender));
    world.run_for(millis(10));
    receiver.try_recv().expect("a reply")
}

fn list(world: &mut World, filter: RequestFilter, rows: usize) -> RequestDump {
    inquire(world, |reply| {
        Inquiry::Requests(Arc::new(filter), rows, reply)
    })
}

pub(super) fn close(world: &mut World, filter: RequestFilter) -> u64 {
    inquire(world, |reply| {
        Inquiry::Close(Arc::new(filter), Duration::ZERO, reply)
    })
}

/// Creates a site whose backend never responds.
fn hanging_site() -> World {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| Vec::new());
    world
}

#[test]
fn oldest_requests_are_found_behind_more_connections_than_one_iteration_looks_at() {
    let mut world = hanging_site();
    let clients: Vec<_> = (0..WALKED_MAX + 8).map(|_| world.connect()).collect();
    world.run_for(millis(100));
    for (number, client) in clients.iter().enumerate().rev().step_by(40) {
        world.go_on(client, vec![send(&request("GET", &format!("/{number}?q")))]);
        world.run_for(millis(520));
    }
    let dump = list(&mut world, RequestFilter::default(), 2);
    let targets: Vec<&str> = dump.rows.iter().map(|row| &*row.target).collect();
    assert_eq!(targets, ["/519?<1 byte>", "/479?<1 byte>"]);
    let oldest = &dump.rows[0];
    assert_eq!((oldest.phase, &*oldest.method), (RequestPhase::Wait, "GET"));
    assert!(oldest.backend.is_some());
    assert!((6400..7000).contains(&oldest.age_ms), "{oldest:?}");
    assert_eq!(dump.phases[RequestPhase::Wait as usize], 13);
    assert_eq!(dump.hanging.values().map(|it| it.count).sum::<u64>(), 4);
}

#[test]
fn time_in_the_queue_does_not_make_a_backend_hang() {
    let mut world = World::site(1, "", "requests_max = 1");
    world.backend(1, |_, _| vec![Act::Wait(4_000_000), reply("")]);
    for client in [world.connect(), world.connect()] {
        world.go_on(&client, vec![send(&request("GET", "/"))]);
    }
    world.run_for(millis(7_000));
    let dump = list(&mut world, RequestFilter::default(), 2);
    assert_eq!(dump.phases[RequestPhase::Wait as usize], 1);
    assert!(dump.hanging.is_empty());
}

#[test]
fn phase_shows_which_side_a_request_waits_for() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| {
        vec![send("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf")]
    });
    for bytes in [
        "GET /head HTTP/1.1\r\nHo",
        "PUT /upload HTTP/1.1\r\nHost: h\r\nContent-Length: 9\r\n\r\nhalf",
        &request("GET", "/download"),
    ] {
        let client = world.connect();
        world.go_on(&client, vec![send(bytes)]);
        world.run_for(millis(100));
    }
    let rows = list(&mut world, RequestFilter::default(), 9).rows;
    let phases: Vec<&str> = rows.iter().map(|row| row.phase.name()).collect();
    assert_eq!(phases, ["head", "upload", "download"]);
    let filter = RequestFilter {
        path: Some("/up".to_owned()),
        ..RequestFilter::default()
    };
    assert_eq!(list(&mut world, filter, 9).rows.len(), 1);
}

#[test]
fn only_the_selected_connections_are_closed() {
    let mut world = hanging_site();
    let first = world.connect();
    let second = world.connect();
    let idle = world.connect();
    for client in [&first, &second] {
        world.go_on(client, vec![send(&request("GET", "/"))]);
        world.run_for(millis(100));
    }
    let oldest = list(&mut world, RequestFilter::default(), 1).rows.remove(0);
    let by_id = || RequestFilter {
        id: oldest.id.parse().ok(),
        ..RequestFilter::default()
    };
    assert_eq!(
        (close(&mut world, by_id()), close(&mut world, by_id())),
        (1, 0)
    );
    assert!(ending(&first).is_some() && ending(&second).is_none());
    let by_backend = RequestFilter {
        backend: oldest.backend.clone(),
        ..RequestFilter::default()
    };
    assert_eq!(close(&mut world, by_backend), 1);
    assert!(ending(&second).is_some() && ending(&idle).is_none());
    let by_listener = RequestFilter {
        listener: Some(oldest.listener.clone()),
        ..RequestFilter::default()
    };
    assert_eq!(close(&mut world, by_listener), 1);
    world.run_for(millis(100));
    assert_eq!((world.open_links(), world.seen_by(1).len()), (0, 2));
}

#[test]
fn closing_by_age_spares_tunnels_unless_their_phase_is_named() {
    let mut world = World::site(1, "", "");
    let switch = "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    world.backend(1, move |_, _| {
        vec![send(switch), Act::Tunnel, Act::Echo, Act::Close]
    });
    let client = world.connect();
    let upgrade = "GET / HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
    world.go_on(&client, vec![send(upgrade), Act::AwaitSwitch(1)]);
    world.run_for(millis(200));
    for (phase, closed) in [(None, 0), (Some(RequestPhase::Tunnel), 1)] {
        let filter = RequestFilter {
            phase,
            age_min_micros: 100_000,
            ..RequestFilter::default()
        };
        assert_eq!(close(&mut world, filter), closed, "{phase:?}");
    }
}

#[test]
fn backend_is_selected_by_its_id_with_or_without_its_group() {
    let mut world = hanging_site();
    let client = world.connect();
    world.go_on(&client, vec![send(&request("GET", "/"))]);
    world.run_for(millis(100));
    for (name, count) in [
        ("10.0.0.1:80", 1),
        ("app/10.0.0.1:80", 1),
        ("other/10.0.0.1:80", 0),
        ("app/10.0.0.2:80", 0),
    ] {
        let filter = RequestFilter {
            backend: Some(name.to_owned()),
            ..RequestFilter::default()
        };
        assert_eq!(list(&mut world, filter, 9).rows.len(), count, "{name}");
    }
}

#[test]
fn requests_are_counted_by_path_without_ids_and_without_an_access_log() {
    let mut world = World::site(1, "", "");
    let mut statuses = vec![404, 200];
    world.backend(1, move |_, _| vec![respond(statuses.pop().unwrap(), "")]);
    world.get("/users/17?a=1");
    world.get("/users/18");
    let taken = inquire(&mut world, |reply| Inquiry::Counts(1, reply));
    let mut history = TopHistory::new(1, Duration::ZERO);
    history.add([taken].iter(), Duration::ZERO);
    let paths = history.summary(TopKind::Path, 1);
    let rows = paths.ranked(RankBy::Requests, 9, |key| {
        String::from_utf8(key.to_vec()).ok()
    });
    assert_eq!((rows.len(), &*rows[0].name), (1, "/users/*"));
    assert_eq!((rows[0].counted.requests, rows[0].counted.errors), (2, 1));
    for kind in [TopKind::Client, TopKind::Host, TopKind::Backend] {
        assert_eq!(history.summary(kind, 1).total(), paths.total(), "{kind:?}");
    }
}

#[test]
fn flood_of_invalid_requests_does_not_displace_a_rejected_response() {
    let mut world = World::site(1, "", "");
    world.backend(1, |_, _| {
        vec![send("HTTP/1.1 200 OK\r\nSet-Cookie: a\0b\r\n\r\n")]
    });
    assert_eq!(world.get("/page?secret").0, 502);
    for _ in 0..10 {
        assert_eq!(world.fetch("GET / HTTP/1.1\r\nHost: \x01\r\n\r\n").0, 400);
    }
    let rejected = inquire(&mut world, Inquiry::Rejected);
    assert_eq!(rejected.len(), REJECTED_KEPT_MAX + 1);
    assert_eq!(rejected[0].head, ["GET / HTTP/1.1", "Host: \\x01"]);
    let response = &rejected[REJECTED_KEPT_MAX];
    assert_eq!(response.head[1], "Set-Cookie: <1 byte>\\x00");
    assert!(response.backend.is_some());
    assert_eq!(response.request.as_deref(), Some("GET h/page?<6 bytes>"));
}

#[test]
fn flood_of_invalid_requests_is_sampled() {
    let mut world = World::site(1, "", "");
    let early = ["/early"; REJECTED_KEPT_MAX];
    for path in early.into_iter().chain(["/flood"]) {
        world.fetch(&format!("GET {path} HTTP/1.1\r\nHost: \x01\r\n\r\n"));
    }
    world.run_for(millis(100));
    world.fetch("GET /late HTTP/1.1\r\nHost: \x01\r\n\r\n");
    let rejected = inquire(&mut world, Inquiry::Rejected);
    assert_eq!(rejected[0].head[0], "GET /late HTTP/1.1");
    assert_eq!(rejected[1].head[0], "GET /early HTTP/1.1");
}
