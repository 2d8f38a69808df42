//! Fuzz entry points: accept any bytes, and fail an assertion if an invariant breaks.
//!
//! Requests: the independent parser accepts everything forwarded as canonical, the reference model
//! finds the same meaning, and the result does not depend on how the input was split. Responses:
//! the written response parses to the same meaning. Chunked: decoding agrees with the model.

pub(crate) use super::h2::fuzz::fuzz_connection;
pub(crate) use super::h3::fuzz::fuzz_http3;

pub(crate) mod canon;
pub(crate) mod drive;
mod model;

use weir_fixtures::fuzz::fuzz;

use self::drive::{BODY, Carried, carry, feed, relay, relay_within};
use self::model::ModelResult;
use super::*;

/// Treats any bytes as a stream of requests.
pub(crate) fn fuzz_request(data: &[u8]) {
    let whole = carry(data, usize::MAX);
    let verdict = canon::judge(&whole.stream());
    assert_eq!(verdict.violations, [""; 0], "not canonical: {data:?}");
    for (message, (_, done)) in verdict.messages.iter().zip(&whole.requests) {
        assert!(
            message.is_complete || !done,
            "complete to us but not to the backend"
        );
        assert!(
            *done || !message.is_complete,
            "a body we did not finish looks finished"
        );
    }
    assert_eq!(
        verdict.messages.len(),
        whole.requests.len(),
        "messages appear or vanish"
    );
    let pieces = carry(data, 1 + data.len() % 7);
    assert_eq!(
        pieces.rejected, whole.rejected,
        "a split changes the verdict"
    );
    let bodies = |carried: &Carried| -> Vec<_> {
        canon::judge(&carried.stream())
            .messages
            .into_iter()
            .map(|m| m.body)
            .collect()
    };
    assert_eq!(bodies(&pieces), bodies(&whole), "a split changes a body");
    check_head(data);
}

/// Checks the first head of `data` against the model, and against the same head cut short.
fn check_head(data: &[u8]) {
    let limits = HeadLimits::default();
    let mut storage = FieldStorage::new();
    let parsed = parse_request(data, &limits, &mut storage);
    let cut = data.len() / 2 + data.len() % 5;
    let mut storage_cut = FieldStorage::new();
    match (
        parse_request(&data[..cut.min(data.len())], &limits, &mut storage_cut),
        &parsed,
    ) {
        (Err(NoHead::Partial), _) => {}
        (Ok(short), Ok(long)) => {
            assert_eq!(
                short.head_len(),
                long.head_len(),
                "a head changes with what follows"
            );
        }
        (Err(NoHead::Rejected(short)), Err(NoHead::Rejected(long))) => {
            assert_eq!(
                short.status, long.status,
                "a refusal changes with what follows"
            );
        }
        (short, _) => panic!("{short:?} from the start of {data:?}, {parsed:?} from all of it"),
    }
    if data.len() > limits.head_bytes || has_special_rules(data) {
        return;
    }
    let understood = match model::request_head(data, limits.fields) {
        ModelResult::Complete(head) => Some(head),
        ModelResult::Incomplete => {
            assert!(parsed.is_err(), "complete without an end: {data:?}");
            return;
        }
        ModelResult::Rejected => None,
    };
    let ours = match &parsed {
        Ok(head) => Some(as_model(head)),
        Err(NoHead::Partial) => panic!("partial although it has an end: {data:?}"),
        Err(NoHead::Rejected(_)) => None,
    };
    assert_eq!(ours, understood, "parser and model disagree on {data:?}");
}

fn has_special_rules(data: &[u8]) -> bool {
    let lower = data.to_ascii_lowercase();
    // The parser limits how many fields Connection may nominate; the model does not.
    let commas = data.iter().filter(|byte| **byte == b',').count();
    let lines = lower.windows(11).filter(|name| name == b"connection:");
    commas + lines.count() > 16
        || canon::find(&lower, b"max-forwards").is_some()
        || canon::find(&lower, b"expect").is_some()
}

fn as_model(head: &RequestHead<'_, '_>) -> model::ModelHead {
    model::ModelHead {
        method: head.method_text().to_vec(),
        target: head.target().to_vec(),
        authority: head.authority().to_vec(),
        is_http11: head.version() == Version::Http11,
        length: match head.framing() {
            Framing::Length(length) => Some(length),
            _ => None,
        },
        is_chunked: head.framing() == Framing::Chunked,
        keeps_alive: head.keeps_alive(),
        head_len: head.head_len(),
    }
}

/// Treats any bytes as a backend's output; the first byte selects the request.
pub(crate) fn fuzz_response(data: &[u8]) {
    let Some((choice, bytes)) = data.split_first() else {
        return;
    };
    let method = if choice & 1 == 0 {
        Method::Get
    } else {
        Method::Head
    };
    let client = if choice & 2 == 0 {
        Version::Http11
    } else {
        Version::Http10
    };
    let whole = relay(bytes, method, client, usize::MAX);
    let pieces = relay(bytes, method, client, 1 + bytes.len() % 7);
    assert_eq!(
        whole.rejected, pieces.rejected,
        "a split changes the verdict"
    );
    assert_eq!(
        whole.content_bytes, pieces.content_bytes,
        "a split changes the body"
    );
    let Some(status) = whole.status else { return };
    let start = whole.head_start;
    check_response_head(&whole.out[start..start + whole.head_len]);
    // The written head may exceed the limits that the received one met, because we add fields.
    let wide = HeadLimits {
        head_bytes: 1 << 20,
        fields: FIELDS_MAX,
        ..HeadLimits::default()
    };
    let again = relay_within(wide, &whole.out[start..], method, client, usize::MAX);
    assert_eq!(again.status, Some(status), "the status changes");
    // For HTTP/1.0 only closing can end a body, so a truncated one cannot be recognised.
    let shows_end = client == Version::Http11 || whole.is_done;
    if shows_end {
        assert_eq!(
            again.is_done, whole.is_done,
            "the end of {bytes:?} is lost: {:?}",
            whole.out
        );
        assert_eq!(again.content_bytes, whole.content_bytes, "content is lost");
    }
}

fn check_response_head(head: &[u8]) {
    let lines = canon::split_crlf(&head[..head.len() - 4]);
    assert!(
        lines[0].starts_with(b"HTTP/1.1 ") && lines[0].get(12) == Some(&b' '),
        "status line"
    );
    let fields: Vec<_> = lines[1..]
        .iter()
        .map(|line| canon::field_line(line).unwrap_or_else(|| panic!("field {line:?}")))
        .collect();
    let count = |name: &str| {
        fields
            .iter()
            .filter(|(key, _)| key == name.as_bytes())
            .count()
    };
    assert!(
        count("content-length") + count("transfer-encoding") <= 1,
        "two framings"
    );
    assert!(count("connection") <= 1, "two Connection fields");
    for hop in [
        "keep-alive",
        "proxy-connection",
        "te",
        "content_length",
        "transfer_encoding",
    ] {
        assert_eq!(count(hop), 0, "{hop} passed");
    }
}

/// Treats any bytes as a chunked body.
pub(crate) fn fuzz_chunked(data: &[u8]) {
    let decode = |piece| {
        let mut body = Body::new(Framing::Chunked, BodyFraming::Raw, BODY);
        let mut content = Vec::new();
        let result = feed(&mut body, data, piece, &mut content);
        (result, content, body.is_done())
    };
    let (result, content, done) = decode(usize::MAX);
    for piece in [1, 2, 7] {
        assert_eq!(
            decode(piece),
            (result, content.clone(), done),
            "pieces of {piece}"
        );
    }
    match model::chunked_body(data) {
        _ if result.as_ref().is_err_and(exceeds_limit) => {}
        ModelResult::Complete((expected, _, len)) => {
            assert_eq!(
                (result, &content, done),
                (Ok(len), &expected, true),
                "{data:?}"
            );
        }
        ModelResult::Incomplete => assert!(!done, "done without an end"),
        ModelResult::Rejected => assert!(!done, "done although malformed: {data:?}"),
    }
    check_encoding(data, &content, done);
}

/// Whether a body is rejected for its size, which the model does not limit.
fn exceeds_limit(rejection: &Rejection) -> bool {
    rejection.status != 400 || rejection.reason == RejectionReason::ChunkOverhead
}

/// Checks that the re-encoded body decodes to the same content.
fn check_encoding(data: &[u8], content: &[u8], done: bool) {
    let mut body = Body::new(Framing::Chunked, BodyFraming::Chunked, BODY);
    let mut encoded = Vec::new();
    let _ = feed(&mut body, data, 1 + data.len() % 11, &mut encoded);
    match model::chunked_body(&encoded) {
        ModelResult::Complete((again, trailers, len)) => {
            assert!(
                done && again == content && len == encoded.len(),
                "re-encoding changes it"
            );
            // `X:y` becomes `X: y`.
            assert!(trailers.len() <= 2 * data.len(), "trailers grow");
        }
        ModelResult::Incomplete => assert!(!done, "the end is lost"),
        ModelResult::Rejected => panic!("we wrote a malformed body: {encoded:?}"),
    }
}

#[test]
fn fuzz_target_request() {
    fuzz("request", fuzz_request);
}

#[test]
fn fuzz_target_response() {
    fuzz("response", fuzz_response);
}

#[test]
fn fuzz_target_chunked() {
    fuzz("chunked", fuzz_chunked);
}

#[test]
fn fuzz_target_http2() {
    fuzz("http2", fuzz_connection);
}

#[test]
fn fuzz_target_http3() {
    fuzz("http3", fuzz_http3);
}

#[test]
fn fuzz_target_proxy_header() {
    fuzz("proxy_header", |bytes| {
        use crate::proxy_protocol::{HEADER_BYTES_MAX, read_proxy_header};

        match read_proxy_header(bytes) {
            Ok(Some(header)) => {
                assert_eq!(read_proxy_header(&bytes[..header.length]), Ok(Some(header)));
                assert_eq!(read_proxy_header(&bytes[..header.length - 1]), Ok(None));
            }
            Ok(None) => assert!(bytes.len() < HEADER_BYTES_MAX),
            Err(_) => assert!(read_proxy_header(&[bytes, b"\r\n"].concat()).is_err()),
        }
    });
}

#[test]
fn fuzz_target_messages() {
    fuzz("messages", |bytes| {
        use crate::websocket::Frames;

        let mut storage = FieldStorage::new();
        let head = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n";
        let head = parse_response(head, &HeadLimits::default(), &mut storage).unwrap();
        let events = MessageStream::for_events(&head).unwrap();
        let positions = |size: usize| {
            let mut sockets = [Frames::for_client(), Frames::for_server()];
            let mut streams = [MessageStream::GRPC, events];
            for piece in bytes.chunks(size) {
                sockets.iter_mut().for_each(|frames| frames.pass(piece));
                streams.iter_mut().for_each(|stream| stream.pass(piece));
            }
            (
                sockets.map(|mut frames| (frames.has_close(), frames.pass_rest_of_message(bytes))),
                streams.map(|mut stream| stream.pass_rest_of_message(bytes)),
            )
        };
        assert_eq!(positions(usize::MAX), positions(1 + bytes.len() % 5));
    });
}
