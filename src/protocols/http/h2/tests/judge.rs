//! Connects our client and our server to those of the `h2` crate, over an in-memory pipe.

use std::cell::RefCell;

use bytes::Bytes;
use h2::{client, server as peer_server};
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::super::fuzz::Driven;
use super::super::huffman;
use super::properties::fields;
use super::*;

const PIPE_BYTES: usize = 1 << 16;

/// Runs our end over `pipe` until the peer closes it. `respond` gets each complete message of the
/// peer and returns ours.
async fn run(mut ours: Driven, mut pipe: DuplexStream, respond: impl Fn(&str) -> String) -> Driven {
    let mut buffer = vec![0; 4096];
    let mut waiting: Vec<(StreamId, String)> = Vec::new();
    loop {
        waiting.retain_mut(|(id, rest)| {
            while !rest.is_empty() {
                match ours.connection.send(*id, rest.as_bytes(), &mut ours.out) {
                    0 => return true,
                    used => drop(rest.drain(..used)),
                }
            }
            ours.connection.close(*id, false, &mut ours.out);
            false
        });
        if pipe
            .write_all(&std::mem::take(&mut ours.out))
            .await
            .is_err()
        {
            return ours;
        }
        let count = pipe.read(&mut buffer).await.unwrap_or(0);
        if count == 0 || !ours.receive(&buffer[..count]) {
            return ours;
        }
        let ids: Vec<u32> = ours.seen.messages.keys().copied().collect();
        for id in ids {
            ours.connection.pass_on(StreamId(id), 0, &mut ours.out);
            if ours.seen.messages[&id].1 {
                let (text, _) = ours.seen.messages.remove(&id).unwrap();
                waiting.push((StreamId(id), respond(&String::from_utf8(text).unwrap())));
            }
        }
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.expect("a runtime").block_on(future)
}

/// The `h2` crate compresses fields with the dynamic table and Huffman code, and rejects whatever
/// violates the RFC.
#[test]
fn client_of_the_judge_gets_responses() {
    block_on(async {
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let server = Driven::server(Http2Settings::default());
        let serve = run(server, ours, |request| {
            let length = request.len();
            format!(
                "HTTP/1.1 200 OK\r\nX-Length: {length}\r\nContent-Length: {length}\r\n\r\n{request}"
            )
        });
        let ask = async {
            let (mut client, connection) = client::handshake(theirs).await.unwrap();
            let requests = async {
                for number in 0..50 {
                    let request = http_request(number);
                    let (response, mut body) = client.send_request(request, false).unwrap();
                    body.send_data(Bytes::from(vec![b'x'; 3000 * number]), true)
                        .unwrap();
                    let response = response.await.unwrap();
                    assert_eq!(response.status(), 200);
                    let mut text = Vec::new();
                    let mut body = response.into_body();
                    while let Some(data) = body.data().await {
                        let data = data.unwrap();
                        body.flow_control().release_capacity(data.len()).unwrap();
                        text.extend_from_slice(&data);
                    }
                    let text = String::from_utf8(text).unwrap();
                    let head = format!("POST /{number}?a=b HTTP/1.1\r\nHost: example.org\r\n");
                    assert!(text.starts_with(&head), "{text:.100}");
                    assert!(text.contains("user-agent: judge/1.0 (a; b)\r\n"));
                    assert!(
                        text.contains(&format!("x-number: {number}{}\r\n", "y".repeat(number)))
                    );
                    assert!(text.matches('x').count() >= 3000 * number);
                }
                drop(client);
            };
            let (result, ()) = tokio::join!(connection, requests);
            result.unwrap();
        };
        let (ours, ()) = tokio::join!(serve, ask);
        assert_eq!((ours.seen.error, ours.seen.resets.len()), (None, 0));
    });
}

fn http_request(number: usize) -> h2_http::Request<()> {
    h2_http::Request::post(format!("http://example.org/{number}?a=b"))
        .header("user-agent", "judge/1.0 (a; b)")
        .header("x-number", format!("{number}{}", "y".repeat(number)))
        .body(())
        .unwrap()
}

#[test]
fn server_of_the_judge_gets_requests() {
    block_on(async {
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let mut client = Driven::client();
        let mut sent = Vec::new();
        for number in 0..50 {
            let id = client.connection.open().unwrap();
            let request = format!(
                "POST /{number} HTTP/1.1\r\nHost: a\r\nX-A: b\r\nTransfer-Encoding: chunked\r\n\r\n\
                 5\r\nhello\r\n0\r\nsum: {number}\r\n\r\n"
            );
            let used = client
                .connection
                .send(id, request.as_bytes(), &mut client.out);
            assert_eq!(used, request.len());
            sent.push(id);
        }
        let serve = async {
            let mut connection = peer_server::handshake(theirs).await.unwrap();
            for _ in 0..50 {
                let (request, mut respond) = connection.accept().await.unwrap().unwrap();
                assert_eq!(
                    (&request.headers()["x-a"], request.method().as_str()),
                    (&"b".parse().unwrap(), "POST")
                );
                let path = request.uri().path().to_owned();
                let response = h2_http::Response::builder()
                    .header("x-path", path)
                    .body(())
                    .unwrap();
                let mut body = respond.send_response(response, false).unwrap();
                body.send_data(Bytes::from_static(b"abc"), false).unwrap();
                let mut trailers = h2_http::HeaderMap::new();
                trailers.insert("grpc-status", "0".parse().unwrap());
                body.send_trailers(trailers).unwrap();
            }
            connection.graceful_shutdown();
            while connection.accept().await.is_some() {}
        };
        let read = async {
            let (mut client, mut pipe) = (client, ours);
            let mut buffer = vec![0; 4096];
            while client.seen.messages.values().filter(|it| it.1).count() < 50 {
                pipe.write_all(&std::mem::take(&mut client.out))
                    .await
                    .unwrap();
                let count = pipe.read(&mut buffer).await.unwrap();
                assert!(
                    count > 0 && client.receive(&buffer[..count]),
                    "{:?}",
                    client.seen
                );
            }
            drop(pipe);
            client
        };
        let ((), client) = tokio::join!(serve, read);
        for (number, id) in sent.iter().enumerate() {
            let (text, _) = &client.seen.messages[&id.0];
            let text = std::str::from_utf8(text).unwrap();
            assert!(text.contains(&format!("x-path: /{number}\r\n")), "{text}");
            assert!(
                text.ends_with("3\r\nabc\r\n0\r\ngrpc-status: 0\r\n\r\n"),
                "{text}"
            );
        }
    });
}

/// Lets the judge send requests with these fields; returns their heads as our server reads them.
/// The judge gets the same fields in the responses.
fn heads_from_judge(requests: &[Vec<&(String, String)>]) -> Vec<String> {
    let heads = RefCell::new(Vec::new());
    block_on(async {
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let serve = run(Driven::server(Http2Settings::default()), ours, |head| {
            heads.borrow_mut().push(head.to_owned());
            let (_, fields) = head.split_once("\r\nHost: a\r\n").expect("a host");
            format!("HTTP/1.1 204 No Content\r\n{fields}")
        });
        let ask = async {
            let (mut client, connection) = client::handshake(theirs).await.unwrap();
            let requests = async {
                for fields in requests {
                    let mut request = h2_http::Request::get("http://a/");
                    for (name, value) in fields {
                        request = request.header(name, value);
                    }
                    let request = request.body(()).unwrap();
                    let sent = request.headers().clone();
                    let (response, _) = client.send_request(request, true).unwrap();
                    let response = response.await.unwrap();
                    assert_eq!(
                        (response.status().as_u16(), response.headers()),
                        (204, &sent)
                    );
                }
                drop(client);
            };
            let (result, ()) = tokio::join!(connection, requests);
            result.unwrap();
        };
        tokio::join!(serve, ask);
    });
    heads.into_inner()
}

/// Returns the fields of a request as the judge's server reads them, sorted; `None` if it rejects
/// the request.
fn fields_by_judge(block: &[u8]) -> Option<Vec<String>> {
    let flags = END_HEADERS | END_STREAM;
    let input = [
        PREFACE,
        &frame(FrameKind::Settings, 0, 0, b"")[..],
        &frame(FrameKind::Headers, flags, 1, block),
        // The judge reports nothing about a rejected request, but continues with this one.
        &frame(FrameKind::Headers, flags, 3, REQUEST),
    ];
    let accepted = block_on(async {
        let (theirs, mut ours) = tokio::io::duplex(PIPE_BYTES);
        ours.write_all(&input.concat()).await.unwrap();
        let mut connection = peer_server::handshake(theirs).await.ok()?;
        connection.accept().await?.ok()
    });
    let (request, response) = accepted?;
    let line = |(name, value): (&h2_http::HeaderName, &h2_http::HeaderValue)| {
        format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()))
    };
    let mut fields: Vec<String> = request.headers().iter().map(line).collect();
    // We drop a second host that agrees with the authority.
    fields.retain(|field| field != "host: a");
    fields.sort_unstable();
    (response.stream_id().as_u32() == 1).then_some(fields)
}

/// Does the same with our server, and returns its error if it ends the connection.
fn fields_by_us(block: &[u8]) -> Result<Option<Vec<String>>, ErrorCode> {
    let mut server = server();
    let flags = END_HEADERS | END_STREAM;
    server.receive(&frame(FrameKind::Headers, flags, 1, block));
    if let Some(error) = server.seen.error {
        return Err(error);
    }
    let (text, _) = server.seen.messages.remove(&1).expect("a message");
    if parse_request(&text, &HeadLimits::default(), &mut FieldStorage::new()).is_err() {
        return Ok(None);
    }
    let text = String::from_utf8_lossy(&text).into_owned();
    let fields = text.strip_prefix("GET / HTTP/1.1\r\nHost: a\r\n");
    let lines = fields.and_then(|fields| fields.strip_suffix("\r\n"));
    let lines = lines.expect("the request line and the host").lines();
    let mut fields: Vec<String> = lines.map(str::to_owned).collect();
    fields.sort_unstable();
    Ok(Some(fields))
}

/// Generates a part of a header block, valid or not.
fn any_instruction() -> impl Strategy<Value = Vec<u8>> {
    let string = prop_oneof![
        "[a-z]{1,9}".prop_map(|text| [&[text.len() as u8], text.as_bytes()].concat()),
        "[a-z0-9/=]{1,30}".prop_map(|text| {
            let mut code = Vec::new();
            huffman::testing::encode(text.as_bytes(), &mut code);
            [&[0x80 | code.len() as u8][..], &code].concat()
        }),
    ];
    let literal = (
        prop_oneof![Just(0_u8), Just(0x10), Just(0x40)],
        string.clone(),
    );
    prop_oneof![
        // Fields of the tables, without Cookie (number 32), whose pieces would be joined.
        4 => (33_u8..70).prop_map(|index| vec![0x80 | index]),
        4 => (literal, string.clone())
            .prop_map(|((kind, name), value)| [&[kind][..], &name, &value].concat()),
        4 => (33_u8..63, string).prop_map(|(name, value)| [&[0x40 | name][..], &value].concat()),
        1 => any::<u8>().prop_map(|size| vec![0x20 | size & 0x1f]),
        1 => vec(any::<u8>(), 1..4),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// The judge refers to repeated fields by their index in the dynamic table, which changes with
    /// each new field.
    #[test]
    fn any_fields_of_the_judge_arrive_unchanged(
        known in fields(),
        picks in vec(vec(0_usize..20, 0..20), 1..30),
    ) {
        let pick = |at: &usize| known.get(*at);
        let requests: Vec<Vec<_>> = picks
            .iter()
            .map(|it| it.iter().filter_map(pick).collect())
            .collect();
        let heads = heads_from_judge(&requests);
        prop_assert_eq!(heads.len(), requests.len());
        for (head, fields) in heads.iter().zip(&requests) {
            let lines = head.strip_prefix("GET / HTTP/1.1\r\nHost: a\r\n");
            let lines = lines.expect("the first lines");
            let mut lines: Vec<&str> = lines.trim_end_matches("\r\n").split("\r\n").collect();
            let mut expected: Vec<String> =
                fields.iter().map(|(name, value)| format!("{name}: {value}")).collect();
            lines.sort_unstable();
            expected.sort_unstable();
            prop_assert_eq!(lines.join("\n"), expected.join("\n"));
        }
    }

    #[test]
    fn any_header_block_means_the_same_to_the_judge(
        parts in vec(any_instruction(), 0..12)
    ) {
        let block = [REQUEST, &parts.concat()].concat();
        match (fields_by_us(&block), fields_by_judge(&block)) {
            (Ok(Some(ours)), Some(theirs)) => prop_assert_eq!(ours, theirs),
            (Err(error), Some(theirs)) => prop_assert!(false, "{:?}, not {:?}", error, theirs),
            // Each rejects fields that the other accepts, such as a second host.
            _ => {}
        }
    }
}
