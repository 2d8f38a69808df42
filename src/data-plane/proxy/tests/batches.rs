//! Long bodies that cannot be spliced, and so move in batches.

use weir_base::limits::BUFFER_BYTES;
use weir_http::h2::Http2Settings;

use crate::tests::checker::content;
use crate::tests::peers::Act;
use crate::tests::rule::Rule;
use crate::tests::secure::SITE;
use crate::tests::site::{Caller, millis, request, send, site};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::work;
use crate::tests::world::{World, load};

const BLOCKS: usize = 64;
const LENGTH: usize = BLOCKS * BUFFER_BYTES;

#[test]
fn long_bodies_over_tls_take_fewer_calls_than_they_have_blocks() {
    // Blocks pile up only while the worker is busy.
    let rule = Rule {
        busy_max: 2_000,
        ..Rule::FAIR
    };
    let (mut world, client) = secure_client(1, rule);
    world.backend(1, |request, _| {
        vec![message("HTTP/1.1 200 OK", &request.body)]
    });
    let body = content(1, false, LENGTH);
    work::take_transfers();
    world.go_on(
        &client,
        vec![message("PUT / HTTP/1.1\r\nHost: a.test", &body)],
    );
    assert!(world.wait_for(&client, 0).unwrap().body == body);
    // Each block is received twice and sent twice.
    let calls = work::take_transfers();
    assert!(calls < 4 * BLOCKS / 2, "{calls} calls");
}

#[test]
fn client_that_stops_reading_holds_one_batch_and_loses_nothing() {
    for seed in 0..4 {
        let (mut world, client) = secure_client(seed, Rule::ROUGH);
        world.backend(1, |_, _| {
            vec![message("HTTP/1.1 200 OK", &content(2, true, LENGTH))]
        });
        world.go_on(
            &client,
            vec![send("GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")],
        );
        for _ in 0..3 {
            world.go_on(&client, vec![Act::Read(false)]);
            world.run_for(millis(100));
            assert!(world.buffers() <= 10, "{} buffers", world.buffers());
            world.go_on(&client, vec![Act::Read(true)]);
            world.run_for(millis(1));
        }
        assert!(world.wait_for(&client, 0).unwrap().body == content(2, true, LENGTH));
    }
}

#[test]
fn full_blocks_do_not_wait_for_the_rest_of_their_batch() {
    for length in [BUFFER_BYTES, 3 * BUFFER_BYTES] {
        let (mut world, client) = secure_client(1, Rule::FAIR);
        world.backend(1, move |_, _| {
            let head = send("HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n");
            vec![head, Act::Wait(1_000), Act::Send(vec![0; length])]
        });
        world.go_on(
            &client,
            vec![send("GET / HTTP/1.1\r\nHost: a.test\r\n\r\n")],
        );
        world.run_for(millis(3));
        assert_eq!(client.borrow().talk.reader.messages[0].body.len(), length);
    }
}

#[test]
fn blocks_of_several_streams_become_frames_within_their_windows() {
    for stream_window in [65_535, 1 << 20] {
        let mut world = World::site(1, HTTP2, "");
        world.backend(1, |request, _| {
            let length = request.target()[1..].parse().unwrap();
            vec![message("HTTP/1.1 200 OK", &content(3, true, length))]
        });
        let settings = Http2Settings {
            stream_window,
            ..Http2Settings::default()
        };
        let mut browser = Browser::connect(&mut world, settings);
        let lengths = [30_000, 2 * BUFFER_BYTES, 100_000, 300_000];
        let ids = lengths.map(|length| browser.ask(&world, &request("GET", &format!("/{length}"))));
        browser.run(&mut world, 30, true);
        for (id, length) in ids.into_iter().zip(lengths) {
            assert!(browser.message(id).body == content(3, true, length));
        }
        assert_eq!(browser.resets, []);
    }
}

fn secure_client(seed: u64, rule: Rule) -> (World, Caller) {
    let mut world = World::new(seed, rule);
    let config = site(1, "tls = {}", "response_buffering = 'none'");
    world.publish(&load(&(config + "[[certificate]]\ncert_file = 'a.pem'")));
    world.run_for(millis(5));
    world.network().secure_clients = Some(SITE.1.clone());
    let client = world.connect();
    world.run_for(millis(50));
    (world, client)
}

fn message(start: &str, body: &[u8]) -> Act {
    let head = format!("{start}\r\nContent-Length: {}\r\n\r\n", body.len());
    Act::Send([head.as_bytes(), body].concat())
}
