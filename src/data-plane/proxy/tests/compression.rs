//! Compression of responses. The random schedules cover faults and slow clients.

use weir_base::limits::ZSTD_STREAMS_MAX;
use weir_fixtures::simulated::SeededRng;
use weir_http::h2::Http2Settings;
use weir_runtime::driver::Driver;

use crate::tests::decoder::decoded;
use crate::tests::message::Message;
use crate::tests::peers::Act;
use crate::tests::site::{Caller, WEB, ending, millis, send};
use crate::tests::streams::{Browser, HTTP2};
use crate::tests::world::World;

const ON: &str = "compression = true";
const STREAM: &str =
    "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nTransfer-Encoding: chunked\r\n\r\n";

fn page(length: usize) -> String {
    let lines = (0..).flat_map(|number| format!("<p>line {number}</p>\n").into_bytes());
    lines.take(length).map(char::from).collect()
}

fn html(fields: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {length}\r\n{fields}\r\n"
    )
}

/// Returns a world whose backend responds to `/LENGTH` with a page of that length.
fn world(settings: &str, group: &str, fields: &'static str) -> World {
    let mut world = World::site(1, settings, group);
    world.backend(1, move |request, _| {
        let body = page(request.target()[1..].parse().unwrap());
        let body_sent = if request.method() == "HEAD" {
            ""
        } else {
            &body
        };
        vec![send(&(html(fields, &body) + body_sent))]
    });
    world
}

fn accepting(line: &str, coding: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: h\r\nAccept-Encoding: {coding}\r\n\r\n")
}

fn chunk(text: &str) -> Act {
    send(&format!("{:x}\r\n{text}\r\n", text.len()))
}

fn first_response(client: &Caller) -> Message {
    client.borrow().talk.reader.messages[0].clone()
}

#[test]
fn compressed_response_has_a_weak_etag_and_no_fields_of_the_plain_bytes() {
    let fields = "ETag: \"a\"\r\nAccept-Ranges: bytes\r\nContent-Digest: x\r\nX-A: b\r\n";
    let mut world = world(ON, "", fields);
    let client = world.connect();
    for coding in ["gzip", "zstd"] {
        let response = world.ask(&client, &accepting("GET /300000", coding));
        let response = response.unwrap();
        assert_eq!(decoded(&response), page(300_000).as_bytes());
        assert!(response.body.len() < 60_000, "{}", response.body.len());
        let head = world.ask(&client, &accepting("HEAD /300000", coding));
        for message in [response, head.unwrap()] {
            assert_eq!(message.field("content-encoding"), Some(coding));
            assert_eq!(message.field("etag"), Some("W/\"weir~a\""));
            assert_eq!(message.field("vary"), Some("Accept-Encoding"));
            assert_eq!(message.field("x-a"), Some("b"));
            for name in ["accept-ranges", "content-digest", "content-length"] {
                assert_eq!(message.field(name), None, "{name}");
            }
        }
    }
    assert_eq!(world.backend_connections(1), 1);
}

#[test]
fn other_clients_and_routes_get_the_bytes_of_the_backend() {
    let settings = format!("{ON}\n[[site.route]]\npath = \"/2001\"\ncompression = false");
    let mut world = world(&settings, "", "ETag: \"a\"\r\n");
    let old = accepting("GET /2000", "gzip").replace("1.1", "1.0");
    for (request, varies) in [
        (accepting("GET /2000", "br"), true),
        (old, true),
        (accepting("GET /2001", "gzip"), false),
    ] {
        let client = world.connect();
        let response = world.ask(&client, &request).unwrap();
        assert!(response.body.starts_with(page(2000).as_bytes()));
        assert_eq!(response.field("etag"), Some("\"a\""));
        assert_eq!(response.field("vary").is_some(), varies, "{request}");
    }
}

#[test]
fn rules_for_headers_come_before_compression() {
    let settings = format!(
        "{ON}\nresponse.set_header = [\"Vary: Cookie\", \"ETag: \\\"b\\\"\"]\n\
         [[site.route]]\npath = \"/2001\"\nresponse.set_header = \"Content-Encoding: br\""
    );
    let mut world = world(&settings, "", "");
    let client = world.connect();
    let response = world.ask(&client, &accepting("GET /2000", "gzip")).unwrap();
    assert_eq!(response.field("vary"), Some("Cookie, Accept-Encoding"));
    assert_eq!(response.field("etag"), Some("W/\"weir~b\""));
    let response = world.ask(&client, &accepting("GET /2001", "gzip")).unwrap();
    assert_eq!(response.body, page(2001).as_bytes());
}

#[test]
fn backend_gets_its_own_etag_in_if_match() {
    let settings = format!("[[site.route]]\nmethod = \"GET\"\n{ON}");
    for tag in ["\"3\"", "W/\"3\""] {
        for settings in [ON, &settings] {
            let mut world = World::site(1, settings, "");
            let backend = world.backend(1, move |_, _| {
                let body = page(2000);
                vec![send(&(html(&format!("ETag: {tag}\r\n"), &body) + &body))]
            });
            let client = world.connect();
            let response = world.ask(&client, &accepting("GET /", "gzip")).unwrap();
            let known = response.field("etag").unwrap();
            assert!(known.starts_with("W/"), "{known}");
            world.fetch(&format!(
                "DELETE / HTTP/1.1\r\nHost: h\r\nIf-Match: {known}\r\n\r\n"
            ));
            let request = backend.borrow().requests().last().cloned().unwrap();
            assert_eq!(request.field("if-match"), Some(tag), "{settings}");
        }
    }
}

#[test]
fn legacy_response_is_compressed() {
    let mut world = World::site(1, ON, "legacy_responses = true");
    let response = format!(
        "HTTP/1.0 200 OK\r\nContent-Type : text/html\r\n\r\n{}",
        page(3000)
    );
    world.backend(1, move |_, _| vec![send(&response), Act::Close]);
    let client = world.connect();
    let response = world.ask(&client, &accepting("GET /", "gzip")).unwrap();
    assert_eq!(response.field("content-encoding"), Some("gzip"));
    assert_eq!(decoded(&response), page(3000).as_bytes());
}

#[test]
fn head_and_events_of_interleaved_streams_arrive_at_once() {
    let mut world = World::site(1, ON, "");
    world.backend(1, |request, _| {
        let event = chunk(&request.target().repeat(9));
        let end = send("0\r\nX-Sum: 1\r\nContent-Digest: x\r\n\r\n");
        let steps = [send(STREAM), event.clone(), event, end].into_iter();
        steps.flat_map(|step| [step, Act::Wait(20_000)]).collect()
    });
    let clients = [("/one", "gzip"), ("/two", "gzip"), ("/three", "zstd")].map(|(path, coding)| {
        let request = accepting(&format!("GET {path}"), coding);
        (path, coding, world.client(WEB, vec![send(&request)]))
    });
    world.run_for(millis(10));
    for events in [0, 1, 2, 2] {
        for (path, coding, client) in &clients {
            let response = first_response(client);
            assert_eq!(response.field("content-encoding"), Some(*coding));
            assert_eq!(decoded(&response), path.repeat(9 * events).as_bytes());
        }
        world.run_for(millis(20));
    }
    assert!(clients.iter().all(|it| first_response(&it.2).is_whole));
}

#[test]
fn streams_beyond_the_zstd_contexts_get_gzip_until_one_is_free() {
    let mut world = World::site(1, ON, "");
    world.backend(1, |request, _| match request.target() {
        "/short" => vec![send(&(html("", &page(1024)) + &page(1024)))],
        _ => vec![send(STREAM), chunk("event"), Act::Wait(10_000_000)],
    });
    let open = |world: &mut World, path: &str, accepted: &str| {
        let request = accepting(&format!("GET {path}"), accepted);
        let client = world.client(WEB, vec![send(&request)]);
        world.run_for(millis(10));
        let response = first_response(&client);
        assert!([5, 1024].contains(&decoded(&response).len()));
        let coding = response.field("content-encoding").unwrap_or("none");
        (coding.to_owned(), client)
    };
    let streams = [(); ZSTD_STREAMS_MAX].map(|()| open(&mut world, "/", "gzip, zstd"));
    assert!(streams.iter().all(|(coding, _)| coding == "zstd"));
    assert_eq!(open(&mut world, "/", "gzip, zstd").0, "gzip");
    assert_eq!(open(&mut world, "/", "zstd").0, "none");
    assert_eq!(open(&mut world, "/short", "zstd").0, "zstd");
    world.go_on(&streams[3].1, vec![Act::Reset]);
    world.run_for(millis(5));
    assert_eq!(open(&mut world, "/", "gzip, zstd").0, "zstd");
}

#[test]
fn client_that_does_not_read_pauses_the_backend() {
    const LENGTH: usize = 4_000_000;
    let mut rng = SeededRng::new(1);
    let noise = (0..LENGTH / 4).flat_map(|_| (rng.below(1 << 32) as u32).to_le_bytes());
    let noise: Vec<u8> = noise.collect();
    let head = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n\r\n";
    let response = [head, &noise[..]].concat();
    let mut world = World::site(1, ON, "");
    world.backend(1, move |_, _| vec![Act::Send(response.clone()), Act::Close]);
    let request = send(&accepting("GET /", "gzip"));
    let client = world.client(WEB, vec![Act::Read(false), request]);
    world.run_for(millis(1000));
    let stats = world.tables[0].1.groups[0].backends()[0].stats.iter();
    let received: u64 = stats.map(|stats| stats.bytes_received.read()).sum();
    assert!(received < LENGTH as u64 / 2, "{received}");
    world.go_on(&client, vec![Act::Read(true)]);
    world.run_for(millis(5000));
    assert!(decoded(&world.wait_for(&client, 0).unwrap()) == noise);
}

#[test]
fn worker_that_is_behind_sends_new_responses_plain_until_it_has_caught_up() {
    let mut world = World::site(1, ON, "");
    let body = "a".repeat(40_000);
    let response = send(&(html("", &body) + &body));
    world.backend(1, move |_, _| vec![response.clone()]);
    let request = accepting("GET /", "gzip");
    let clients = [(); 140].map(|()| world.connect());
    for client in &clients {
        world.go_on(client, vec![send(&request)]);
        // Iterations without turns: the worker is too busy with other events.
        let until = world.micros() + 2000;
        while world.micros() < until {
            let data_plane = &mut world.worker().data_plane;
            let conns = &mut data_plane.cx.conns;
            conns.driver.wait(millis(1)).unwrap();
            conns.clock.advance(&conns.driver);
            data_plane.run_once();
        }
    }
    let responses = clients.each_ref().map(|it| world.wait_for(it, 0).unwrap());
    assert!(responses.iter().all(|it| decoded(it) == body.as_bytes()));
    let plain = responses.iter().filter(|it| it.body.len() == body.len());
    let stats = &world.worker().data_plane.cx.conns.stats.compression;
    assert_eq!((stats.gzip.read(), stats.skipped.read()), (128, 12));
    assert_eq!(plain.count(), 12);
    let later = world.ask(&clients[0], &request).unwrap();
    assert_eq!(later.field("content-encoding"), Some("gzip"));
}

#[test]
fn response_that_breaks_off_at_once_has_a_head_and_no_end() {
    let mut world = World::site(1, ON, "");
    world.backend(1, |_, _| vec![send(&format!("{STREAM}1\r\na\r\nnonsense"))]);
    let client = world.connect();
    assert_eq!(world.ask(&client, &accepting("GET /", "gzip")), None);
    assert!(ending(&client).is_some());
    assert_eq!(first_response(&client).status(), 200);
}

#[test]
fn streams_of_http2_are_compressed() {
    let mut world = world(&format!("{ON}\n{HTTP2}"), "", "");
    let mut browser = Browser::connect(&mut world, Http2Settings::default());
    let asked = [(2000, "gzip"), (900_000, "gzip"), (900_000, "zstd")].map(|(length, coding)| {
        let request = accepting(&format!("GET /{length}"), coding);
        (length, coding, browser.ask(&world, &request))
    });
    browser.run(&mut world, 300, true);
    for (length, coding, id) in asked {
        let response = browser.message(id);
        assert_eq!(response.field("content-encoding"), Some(coding));
        assert!(decoded(&response) == page(length).as_bytes());
    }
}
