//! The requests of clients and the responses of backends. A request has a number in `X-Id`, from
//! which its body and its response follow, so bytes that reach the wrong peer are noticed.

use std::fmt::Write as _;

use super::personas::Persona;
use super::table::Kind;
use crate::tests::checker::content;
use crate::tests::message::Message;

/// Every forged header has this value.
pub(super) const FORGED: &str = "198.51.99.99";

/// The headers with which weir may describe a client to a backend.
pub(super) const IDENTITY_HEADERS: [&str; 6] = [
    "client-cert",
    "remote-user",
    "x-subject",
    "x-user",
    "x-forwarded-for",
    "forwarded",
];

/// Each Location of a backend, split into the part that a rule may replace and the rest.
pub(super) const LOCATIONS: [[&str; 2]; 5] = [
    ["http://app.internal/v2/", "a%2Fb//c?d=%2F"],
    ["http://app.internal//", "evil.test/"],
    ["http://app.internal/\\", "evil.test/"],
    ["/v2//", "evil.test/"],
    ["/v2/", "a%2fb//c"],
];

/// Returns a request. The backend pauses in its response for the microseconds in `X-Pause`.
pub(super) fn request(id: u64, persona: &Persona, kind: Kind, target: &str, pause: u64) -> Message {
    let method = match kind {
        Kind::Get | Kind::Stream | Kind::Upgrade => "GET",
        Kind::Upload if id.is_multiple_of(3) => "PUT",
        Kind::Upload | Kind::Grpc => "POST",
    };
    let mut request = Message {
        start: format!("{method} {target} HTTP/1.1"),
        ..Message::default()
    };
    add(&mut request, "host", persona.tenant.host());
    add(&mut request, "x-id", id);
    add(&mut request, "x-kind", format!("{kind:?}"));
    add(&mut request, "x-pause", pause);
    add(&mut request, "x-odd", "a,  B;\"c\" %2F");
    add(&mut request, "x-secret", "of the client");
    add(
        &mut request,
        "accept-encoding",
        ["gzip", "zstd", "identity"][id as usize % 3],
    );
    add(&mut request, "origin", "https://app.test");
    add(&mut request, "if-match", entity_tag(id));
    // These are bob:bob and bob:bab.
    let [password, cookie] = if persona.has_credentials {
        ["Basic Ym9iOmJvYg==", "good"]
    } else {
        ["Basic Ym9iOmJhYg==", "bad"]
    };
    add(&mut request, "authorization", password);
    add(&mut request, "cookie", cookie);
    if persona.forges {
        for name in IDENTITY_HEADERS {
            add(&mut request, name, FORGED);
        }
    }
    match kind {
        Kind::Get | Kind::Stream => {}
        Kind::Upload => {
            add(&mut request, "content-type", "application/json");
            let length = [600, 24_000][id as usize / 2 % 2];
            set_body(&mut request, json(id, length), id.is_multiple_of(2));
        }
        Kind::Upgrade => {
            add(&mut request, "connection", "upgrade");
            add(&mut request, "upgrade", "websocket");
            request.body = content(id, false, 500);
        }
        Kind::Grpc => {
            add(&mut request, "content-type", "application/grpc");
            add(&mut request, "te", "trailers");
            set_body(&mut request, content(id, false, 300), true);
        }
    }
    request
}

/// Returns the response of any backend to a request.
pub(super) fn response_to(request: &Message) -> Message {
    let id = message_id(request).unwrap();
    let mut response = Message {
        start: "HTTP/1.1 200 OK".to_owned(),
        ..Message::default()
    };
    add(&mut response, "x-id", id);
    add(&mut response, "x-odd", "d,  E;\"f\" %2F");
    add(&mut response, "server", "backend");
    let kind = request_kind(request);
    let length = [300, 3000, 3000, 20_000][id as usize / 3 % 4];
    match kind {
        Kind::Upgrade => {
            response.start = "HTTP/1.1 101 Switching Protocols".to_owned();
            add(&mut response, "connection", "upgrade");
            add(&mut response, "upgrade", "websocket");
            response.body = request.body.clone();
        }
        Kind::Grpc => {
            add(&mut response, "content-type", "application/grpc");
            set_body(&mut response, content(id, true, length), true);
            response.trailers = vec![("grpc-status".to_owned(), "0".to_owned())];
        }
        Kind::Get | Kind::Upload | Kind::Stream => {
            add(&mut response, "content-type", "text/plain");
            add(&mut response, "etag", entity_tag(id));
            add(
                &mut response,
                "location",
                LOCATIONS[id as usize % 5].concat(),
            );
            add(
                &mut response,
                "set-cookie",
                format!("id={id}; Path=/v2/; Domain=app.internal"),
            );
            set_body(
                &mut response,
                content(id, true, length),
                kind == Kind::Stream,
            );
        }
    }
    response
}

/// Returns the ETag of a response; every other one is weak.
pub(super) fn entity_tag(id: u64) -> String {
    format!("{}\"{id}\"", ["", "W/"][id as usize % 2])
}

pub(super) fn message_id(message: &Message) -> Option<u64> {
    message.field("x-id")?.parse().ok()
}

pub(super) fn request_kind(request: &Message) -> Kind {
    let name = request.field("x-kind").unwrap();
    *Kind::ALL
        .iter()
        .find(|kind| format!("{kind:?}") == name)
        .unwrap()
}

pub(super) fn requested_pause(request: &Message) -> u64 {
    request.field("x-pause").unwrap().parse().unwrap()
}

pub(super) fn add(message: &mut Message, name: &str, value: impl ToString) {
    message.fields.push((name.to_owned(), value.to_string()));
}

/// Replaces the value of a field.
pub(super) fn set(message: &mut Message, name: &str, value: impl ToString) {
    message.fields.retain(|(known, _)| known != name);
    add(message, name, value);
}

pub(super) fn set_body(message: &mut Message, body: Vec<u8>, is_chunked: bool) {
    let framing = ["transfer-encoding", "content-length"];
    message
        .fields
        .retain(|(name, _)| !framing.contains(&&**name));
    if is_chunked {
        add(message, "transfer-encoding", "chunked");
    } else {
        add(message, "content-length", body.len());
    }
    message.body = body;
}

/// Returns a body whose shard key comes last.
pub(super) fn json(id: u64, length: usize) -> Vec<u8> {
    let text = format!("{id:07} ").repeat(length / 8);
    format!(r#"{{"text":"{text}","tenant":"acme"}}"#).into_bytes()
}

/// Returns a message in HTTP/1.1: its head, and the two halves of its body.
pub(super) fn encode(message: &Message) -> [Vec<u8>; 3] {
    let head = format!("{}\r\n{}\r\n", message.start, lines(&message.fields));
    let (first, second) = message.body.split_at(message.body.len() / 2);
    if message.field("transfer-encoding").is_none() {
        return [head.into_bytes(), first.to_vec(), second.to_vec()];
    }
    let chunk =
        |bytes: &[u8]| [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
    let end = format!("0\r\n{}\r\n", lines(&message.trailers));
    [
        head.into_bytes(),
        chunk(first),
        [chunk(second), end.into_bytes()].concat(),
    ]
}

fn lines(fields: &[(String, String)]) -> String {
    let mut text = String::new();
    for (name, value) in fields {
        write!(text, "{name}: {value}\r\n").unwrap();
    }
    text
}
