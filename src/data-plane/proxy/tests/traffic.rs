//! Clients and backends drawn from a seed. They speak HTTP/1.1 in many of the forms that RFC 9112
//! permits; only `misbehave` breaks its rules.

use std::fmt::Write as _;

use weir_fixtures::simulated::SeededRng;

use crate::tests::checker::{Failures, LONG_IDS, Request, content, parse_target, response_bytes};
use crate::tests::message::Message;
use crate::tests::peers::Act;

/// The requests of a client, and the way in which it sends them.
pub(super) struct Plan {
    pub(super) requests: Vec<Request>,
    pub(super) acts: Vec<Act>,
    /// True if it leaves without waiting for all responses.
    pub(super) is_impatient: bool,
    /// True if it closes its sending half before it has all responses.
    pub(super) finishes: bool,
}

/// Draws a client.
pub(super) fn client(
    rng: &mut SeededRng,
    next_id: &mut u64,
    (leaves_early, may_upgrade): (bool, bool),
) -> Plan {
    let mut plan = Plan {
        requests: Vec::new(),
        acts: vec![Act::Wait(rng.below(20_000))],
        is_impatient: leaves_early && rng.percent(20),
        finishes: false,
    };
    let count = 1 + rng.below(5) as usize;
    let mut sends = 0;
    for number in 1..=count {
        let mut request = request(rng, next_id);
        let may_upgrade = may_upgrade && number == count && request.method == "GET";
        request.is_upgrade = may_upgrade && rng.percent(30);
        let acts = send(rng, &mut request, number);
        sends += acts.iter().filter(|it| matches!(it, Act::Send(_))).count();
        request.last_send = sends - 1;
        plan.acts.extend(acts);
        plan.requests.push(request);
        if plan.is_impatient && rng.percent(30) {
            plan.acts.push(Act::Wait(rng.below(5_000)));
            plan.acts.push(if rng.percent(50) {
                Act::Close
            } else {
                Act::Reset
            });
            return plan;
        }
        if rng.percent(70) {
            plan.acts.push(Act::Await(number));
            plan.acts.push(Act::Wait(rng.below(3_000)));
        }
    }
    plan.acts.push(Act::Await(count));
    if rng.percent(20) {
        plan.finishes = true;
        plan.acts.push(Act::Finish);
    }
    plan.acts.push(Act::Close);
    plan
}

/// Lets a client pause reading somewhere, so that buffers fill up.
pub(super) fn read_slowly(rng: &mut SeededRng, acts: &mut Vec<Act>) {
    let at = rng.below(acts.len() as u64) as usize;
    let pause = Act::Wait(rng.below(50_000));
    acts.splice(at..at, [Act::Read(false), pause, Act::Read(true)]);
}

fn request(rng: &mut SeededRng, next_id: &mut u64) -> Request {
    *next_id += 1 + rng.below(20);
    let method = ["GET", "GET", "GET", "HEAD", "DELETE", "PUT", "POST", "POST"];
    let method = method[rng.below(8) as usize];
    let body_bytes = match (method, rng.below(10)) {
        ("GET" | "HEAD" | "DELETE", _) | (_, 0) => 0,
        (_, 1) => 20_000 + rng.below(100_000),
        (_, 2..6) if *next_id >= LONG_IDS => rng.below(400_000),
        _ => rng.below(3_000),
    };
    Request {
        id: *next_id,
        method,
        group: if rng.percent(80) { "a" } else { "b" },
        body_bytes: body_bytes as usize,
        is_upgrade: false,
        last_send: 0,
    }
}

/// Returns how a client sends a request.
fn send(rng: &mut SeededRng, request: &mut Request, number: usize) -> Vec<Act> {
    let (method, target) = (request.method, request.target());
    let coding = ["gzip", "zstd", "identity"][request.id as usize % 3];
    let mut head =
        format!("{method} {target} HTTP/1.1\r\nHost: h\r\nAccept-Encoding: {coding}\r\n");
    if request.is_upgrade {
        request.body_bytes = rng.below(40_000) as usize;
        head.push_str("Connection: upgrade\r\nUpgrade: echo\r\n\r\n");
        let bytes = content(request.id, false, request.body_bytes);
        let head = Act::Send(head.into_bytes());
        return vec![
            head,
            Act::AwaitSwitch(number),
            Act::Send(bytes),
            Act::Finish,
        ];
    }
    let body = content(request.id, false, request.body_bytes);
    let body = match method {
        "PUT" | "POST" => framed(rng, &mut head, &body),
        _ => body,
    };
    let waits = !body.is_empty() && rng.percent(20);
    if waits {
        head.push_str("Expect: 100-continue\r\n");
    }
    head.push_str("\r\n");
    let mut bytes = head.into_bytes();
    if waits {
        let pause = Act::Wait(rng.below(10_000));
        return vec![Act::Send(bytes), pause, Act::Send(body)];
    }
    bytes.extend(body);
    vec![Act::Send(bytes)]
}

/// Adds the framing of `body` to the head, and returns it framed.
fn framed(rng: &mut SeededRng, head: &mut String, body: &[u8]) -> Vec<u8> {
    if rng.percent(60) {
        let _ = write!(head, "Content-Length: {}\r\n", body.len());
        return body.to_vec();
    }
    head.push_str("Transfer-Encoding: chunked\r\n");
    let mut framed = Vec::new();
    let mut rest = body;
    while !rest.is_empty() {
        let length = rest.len().min(1 + rng.below(30_000) as usize);
        let (chunk, after) = rest.split_at(length);
        framed.extend(format!("{length:x}\r\n").into_bytes());
        framed.extend_from_slice(chunk);
        framed.extend_from_slice(b"\r\n");
        rest = after;
    }
    framed.extend_from_slice(b"0\r\n\r\n");
    framed
}

/// Draws how a backend responds to request `number` of a connection.
pub(super) fn respond(
    rng: &mut SeededRng,
    request: &Message,
    number: usize,
    may_fail: Failures,
) -> Vec<Act> {
    let (_, id) = parse_target(request.target());
    let waits = Act::Await(number);
    if request.field("upgrade").is_some() {
        let head = format!(
            "HTTP/1.1 101 Switching Protocols\r\nx-id: {id}\r\nConnection: upgrade\r\n\
             Upgrade: echo\r\n\r\n"
        );
        return vec![
            waits,
            Act::Send(head.into_bytes()),
            Act::Tunnel,
            Act::Echo,
            Act::Close,
        ];
    }
    let mut acts = vec![waits, Act::Wait(rng.below(2_000))];
    if rng.percent(5) {
        acts.push(Act::Send(
            b"HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\n".to_vec(),
        ));
    }
    let mut head = format!("HTTP/1.1 200 OK\r\nx-id: {id}\r\nContent-Type: text/plain\r\n");
    let body = content(id, true, response_bytes(id));
    let closes = rng.percent(10);
    let is_until_close = closes && rng.percent(50);
    let body = match request.method() {
        "HEAD" => Vec::new(),
        _ if is_until_close => body,
        _ => framed(rng, &mut head, &body),
    };
    if closes {
        head.push_str("Connection: close\r\n");
    }
    head.push_str("\r\n");
    let mut bytes = head.into_bytes();
    bytes.extend(body);
    if may_fail == Failures::Any && !is_until_close && rng.percent(15) {
        return misbehave(rng, number, bytes);
    }
    if rng.percent(20) {
        let rest = bytes.split_off(rng.below(bytes.len() as u64) as usize);
        acts.extend([Act::Send(bytes), Act::Wait(rng.below(3_000))]);
        bytes = rest;
    }
    acts.push(Act::Send(bytes));
    if closes || may_fail >= Failures::Unrepeatable && rng.percent(10) {
        acts.extend([Act::Wait(rng.below(3_000)), Act::Close]);
    }
    acts
}

/// Returns a response that a backend should not give.
fn misbehave(rng: &mut SeededRng, number: usize, mut response: Vec<u8>) -> Vec<Act> {
    let waits = Act::Await(number);
    let part = rng.below(response.len() as u64) as usize;
    let error = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
    let pause = Act::Wait(rng.below(2_000));
    match rng.below(7) {
        0 => vec![Act::Reset],
        1 => vec![waits, Act::Close],
        // Later than any timeout.
        2 => vec![waits, Act::Wait(600_000), Act::Send(response)],
        // Before the request is complete.
        3 => vec![Act::Send(response)],
        4 => vec![waits, Act::Send(error.to_vec())],
        5 => {
            response.truncate(part);
            vec![waits, Act::Send(response), pause, Act::Reset]
        }
        _ => {
            response.truncate(part);
            vec![waits, Act::Send(response), Act::Close]
        }
    }
}
