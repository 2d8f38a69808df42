//! Measures the cost of parsing a head, of rewriting it for the other side, and of header rules.
//!
//! Run with `cargo bench -p weir-benches --bench parse`. Inputs: requests of wrk and of a browser,
//! and typical backend responses.

use std::hint::black_box;

use criterion::{Criterion, criterion_group, criterion_main};
use weir_balance::rules::{MessageRules, Variables, edit_request};
use weir_config::load;
use weir_http::h2::{Connection, Http2Settings, Room, StreamEvent};
use weir_http::{
    Body, BodyFraming, BodyLimits, FieldStorage, Forwarding, Framing, HeadLimits, Method,
    RequestEdits, ResponseEdits, Version, parse_request, parse_response, write_request,
    write_response,
};

const WRK: &[u8] = b"GET / HTTP/1.1\r\nHost: 127.0.0.1:8080\r\n\r\n";

const BROWSER: &[u8] = b"GET /products/42?ref=home&page=2 HTTP/1.1\r\n\
Host: www.example.com\r\n\
Connection: keep-alive\r\n\
Cache-Control: max-age=0\r\n\
sec-ch-ua: \"Chromium\";v=\"130\", \"Google Chrome\";v=\"130\", \"Not?A_Brand\";v=\"99\"\r\n\
sec-ch-ua-mobile: ?0\r\n\
sec-ch-ua-platform: \"Linux\"\r\n\
Upgrade-Insecure-Requests: 1\r\n\
User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) \
Chrome/130.0.0.0 Safari/537.36\r\n\
Accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8\r\n\
Sec-Fetch-Site: same-origin\r\n\
Sec-Fetch-Mode: navigate\r\n\
Sec-Fetch-User: ?1\r\n\
Sec-Fetch-Dest: document\r\n\
Referer: https://www.example.com/products\r\n\
Accept-Encoding: gzip, deflate, br, zstd\r\n\
Accept-Language: en-US,en;q=0.9,de;q=0.8\r\n\
Cookie: session=0123456789abcdef0123456789abcdef; theme=dark; consent=yes\r\n\r\n";

const NGINX: &[u8] = b"HTTP/1.1 200 OK\r\nServer: nginx/1.22.1\r\n\
Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nContent-Type: text/plain\r\nContent-Length: 65\r\n\
Connection: keep-alive\r\n\r\n";

fn request(bytes: &[u8], out: &mut Vec<u8>) -> usize {
    let edits = RequestEdits {
        host: "",
        forwarding: Forwarding::XForwarded,
        trust_forwarded: false,
        client_header: None,
        client: "192.0.2.17",
        named_client: "",
        proto: "http",
        client_certificate: None,
        via: None,
        request_id: None,
        trace: None,
    };
    let mut storage = FieldStorage::new();
    let Ok(head) = parse_request(bytes, &HeadLimits::default(), &mut storage) else {
        unreachable!("the fixture is valid")
    };
    out.clear();
    write_request(out, &head, &edits);
    head.head_len()
}

fn response(bytes: &[u8], out: &mut Vec<u8>) -> usize {
    let edits = ResponseEdits {
        own: &[],
        method: Method::Get,
        client: Version::Http11,
        close: false,
        output: BodyFraming::Raw,
        via: None,
        request_id: None,
        date: None,
        upgrade: false,
    };
    let mut storage = FieldStorage::new();
    let Ok(head) = parse_response(bytes, &HeadLimits::default(), &mut storage) else {
        unreachable!("the fixture is valid")
    };
    out.clear();
    write_response(out, &head, &edits);
    head.head_len()
}

fn heads(criterion: &mut Criterion) {
    let mut out = Vec::with_capacity(4096);
    for (name, bytes) in [("wrk", WRK), ("browser", BROWSER)] {
        criterion.bench_function(&format!("parse/{name}"), |bencher| {
            bencher.iter(|| {
                let mut storage = FieldStorage::new();
                let parsed = parse_request(black_box(bytes), &HeadLimits::default(), &mut storage);
                black_box(&parsed).is_ok()
            });
        });
        criterion.bench_function(&format!("httparse/{name}"), |bencher| {
            bencher.iter(|| {
                let mut slots = [const { std::mem::MaybeUninit::uninit() }; 128];
                let mut tokens = httparse::Request::new(&mut []);
                let parsed = tokens.parse_with_uninit_headers(black_box(bytes), &mut slots);
                black_box(&tokens);
                parsed.is_ok()
            });
        });
        criterion.bench_function(&format!("rewrite/{name}"), |bencher| {
            bencher.iter(|| black_box(request(black_box(bytes), &mut out)));
        });
    }
    criterion.bench_function("rewrite/response", |bencher| {
        bencher.iter(|| black_box(response(black_box(NGINX), &mut out)));
    });
}

/// Ten header rules for a browser's request on its way to the backend.
const RULES: &str = r#"
[[listener]]
name = "web"
address = "0.0.0.0:80"
[[site]]
group = "app"
request.remove_header = ["cookie", "x-debug", "sec-fetch-user"]
request.set_header = [
    "X-Client-Address: {client_address}",
    "X-Scheme: {scheme}",
    "X-Site: {host}",
    "X-Served-By: {group}",
    "Accept-Encoding: gzip",
]
request.add_header = ["X-Edge: one", "X-Request: {request_id}"]
[[group]]
name = "app"
backends = "10.0.0.1:80"
"#;

fn rules(criterion: &mut Criterion) {
    let Ok(config) = load(RULES, "bench") else {
        unreachable!("the fixture is valid")
    };
    let site = &config.sites[0];
    let Some(rules) = MessageRules::new(&site.request, &site.response) else {
        unreachable!("there are rules")
    };
    let mut head = Vec::new();
    request(BROWSER, &mut head);
    let variables = Variables {
        client: Some(([192, 0, 2, 17], 4711).into()),
        scheme: "http",
        host: b"www.example.com",
        request_id: b"0123456789abcdef",
        group: "app",
        ..Variables::default()
    };
    criterion.bench_function("rules/ten", |bencher| {
        bencher.iter(|| edit_request(black_box(&head), &[&rules.request], &variables));
    });
}

fn bodies(criterion: &mut Criterion) {
    let mut input = Vec::new();
    for _ in 0..4 {
        input.extend_from_slice(b"1000\r\n");
        input.resize(input.len() + 4096, b'x');
        input.extend_from_slice(b"\r\n");
    }
    input.extend_from_slice(b"0\r\n\r\n");
    let limits = BodyLimits {
        body_bytes: u64::MAX,
        trailer_bytes: 4096,
    };
    let mut out = Vec::with_capacity(32 * 1024);
    criterion.bench_function("chunked/16k", |bencher| {
        bencher.iter(|| {
            out.clear();
            let mut body = Body::new(Framing::Chunked, BodyFraming::Chunked, limits);
            body.transcode(black_box(&input), &mut out).is_ok()
        });
    });
}

/// Measures a browser's request over HTTP/2, whose fields are all in the HPACK table, and its
/// response.
fn http2(criterion: &mut Criterion) {
    let mut out = Vec::new();
    let mut connection = Connection::server(Http2Settings::default(), &mut out);
    let mut room = Room::default();
    let headers = |stream: u32, block: &[u8]| {
        let length = (block.len() as u32).to_be_bytes();
        [&length[1..], &[1, 5], &stream.to_be_bytes(), block].concat()
    };
    let text = std::str::from_utf8(BROWSER).unwrap_or_default();
    let fields = text
        .lines()
        .skip(3)
        .filter_map(|line| line.split_once(": "));
    // Leaves out two long values: HPACK encodes a length from 127 on in more than one byte.
    let fields: Vec<_> = fields.filter(|field| field.1.len() < 127).collect();
    let mut first = b"\x82\x87\x84\x41\x0fwww.example.com".to_vec();
    for (name, value) in &fields {
        first.extend_from_slice(&[0x40, name.len() as u8]);
        first.extend_from_slice(name.to_lowercase().as_bytes());
        first.push(value.len() as u8);
        first.extend_from_slice(value.as_bytes());
    }
    let mut later = b"\x82\x87\x84".to_vec();
    later.extend(
        (62..63 + fields.len() as u8)
            .rev()
            .map(|index| 0x80 | index),
    );
    let settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut stream = 1;
    let mut serve = |bytes: &[u8], out: &mut Vec<u8>| {
        let (mut input, mut length) = (bytes, 0);
        out.clear();
        while let Ok(Some(event)) = connection.receive(&mut input, 0, &mut room, out) {
            if let StreamEvent::Message { stream, bytes, .. } = event {
                length = bytes.len();
                connection.send(stream, NGINX, out);
                connection.send(stream, &[b'x'; 65], out);
                connection.close(stream, false, out);
            }
        }
        length
    };
    serve(&[&settings[..], &headers(1, &first)].concat(), &mut out);
    let mut frame = headers(1, &later);
    criterion.bench_function("http2/browser", |bencher| {
        bencher.iter(|| {
            stream += 2;
            frame[5..9].copy_from_slice(&u32::to_be_bytes(stream));
            assert!(serve(black_box(&frame), &mut out) > 500);
        });
    });
}

criterion_group!(benches, heads, rules, bodies, http2);
criterion_main!(benches);
