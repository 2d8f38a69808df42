//! Drivers for tests and fuzzing: use this layer as the proxy does, without connections.

use super::super::*;

/// Body limits of the drivers.
pub(crate) const BODY: BodyLimits = BodyLimits {
    body_bytes: u64::MAX,
    trailer_bytes: 16 * 1024,
};

const EDITS: RequestEdits<'_> = RequestEdits {
    host: "192.0.2.9:80",
    forwarding: Forwarding::XForwarded,
    trust_forwarded: false,
    client_header: None,
    client: "192.0.2.1",
    named_client: "",
    proto: "http",
    client_certificate: None,
    via: Some("weir"),
    request_id: Some(b"id-1"),
    trace: None,
};

/// The result of forwarding a stream of requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Carried {
    /// For each request begun: the forwarded bytes, and whether the body was complete.
    pub(crate) requests: Vec<(Vec<u8>, bool)>,
    pub(crate) rejected: Option<Rejection>,
    /// True if the client's connection would be closed afterwards.
    pub(crate) is_closed: bool,
}

impl Carried {
    pub(crate) fn stream(&self) -> Vec<u8> {
        self.requests
            .iter()
            .flat_map(|(bytes, _)| bytes.clone())
            .collect()
    }
}

/// Forwards every request in `bytes`, with bodies in pieces of at most `piece` bytes.
pub(crate) fn carry(bytes: &[u8], piece: usize) -> Carried {
    let mut carried = Carried::default();
    let mut rest = bytes;
    while !rest.is_empty() && !carried.is_closed {
        let mut storage = FieldStorage::new();
        let head = match parse_request(rest, &HeadLimits::default(), &mut storage) {
            Ok(head) => head,
            Err(NoHead::Partial) => return carried,
            Err(NoHead::Rejected(rejection)) => {
                carried.rejected = Some(rejection);
                carried.is_closed = true;
                return carried;
            }
        };
        let mut out = Vec::new();
        write_request(&mut out, &head, &EDITS);
        let chunked = head.framing() == Framing::Chunked;
        let output = if chunked {
            BodyFraming::Chunked
        } else {
            BodyFraming::Raw
        };
        let mut body = Body::new(head.framing(), output, BODY);
        let body_bytes = &rest[head.head_len()..];
        let result = feed(&mut body, body_bytes, piece, &mut out);
        carried.is_closed = !head.keeps_alive() || result.is_err();
        carried.requests.push((out, body.is_done()));
        match result {
            Ok(taken) if body.is_done() => rest = &body_bytes[taken..],
            Ok(_) => return carried,
            Err(rejection) => carried.rejected = Some(rejection),
        }
    }
    carried
}

/// Passes `input` to a body in pieces; returns the number of bytes it read.
pub(crate) fn feed(
    body: &mut Body,
    input: &[u8],
    piece: usize,
    out: &mut Vec<u8>,
) -> Result<usize, Rejection> {
    let mut at = 0;
    for part in input.chunks(piece.max(1)) {
        if body.is_done() {
            break;
        }
        let taken = if body.is_verbatim() {
            let taken = body.take_verbatim(part.len());
            out.extend_from_slice(&part[..taken]);
            taken
        } else {
            body.transcode(part, out)?
        };
        assert!(
            taken == part.len() || body.is_done(),
            "a body stops only at its end"
        );
        at += taken;
    }
    Ok(at)
}

/// The result of relaying a backend's bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Relayed {
    /// All bytes for the client, including interim responses.
    pub(crate) out: Vec<u8>,
    /// Content bytes of the final response.
    pub(crate) content_bytes: u64,
    /// Final status, once its head was accepted.
    pub(crate) status: Option<u16>,
    /// `Partial` if the connection ended in a head.
    pub(crate) rejected: Option<NoHead>,
    /// True if the body is complete.
    pub(crate) is_done: bool,
    /// True if the backend's connection can be used for another exchange.
    pub(crate) is_reusable: bool,
    /// Offset in `out` of the final response's head.
    pub(crate) head_start: usize,
    pub(crate) head_len: usize,
}

/// Relays the bytes that a backend sent before it closed the connection, as the proxy would.
pub(crate) fn relay(bytes: &[u8], method: Method, client: Version, piece: usize) -> Relayed {
    relay_within(HeadLimits::default(), bytes, method, client, piece)
}

pub(crate) fn relay_within(
    limits: HeadLimits,
    bytes: &[u8],
    method: Method,
    client: Version,
    piece: usize,
) -> Relayed {
    const INTERIM_MAX: usize = 16;
    let mut relayed = Relayed::default();
    let mut rest = bytes;
    for _ in 0..=INTERIM_MAX {
        let mut storage = FieldStorage::new();
        let head = match parse_response(rest, &limits, &mut storage) {
            Ok(head) => head,
            Err(no_head) => {
                relayed.rejected = Some(no_head);
                return relayed;
            }
        };
        rest = &rest[head.head_len()..];
        if head.status() == 101 {
            relayed.rejected = Some(Rejection::bad(RejectionReason::UnwantedUpgrade).into());
            return relayed;
        }
        if !head.is_interim() {
            finish(&mut relayed, &head, rest, method, client, piece);
            return relayed;
        }
        if client == Version::Http11 {
            write_response(
                &mut relayed.out,
                &head,
                &response_edits(method, client, BodyFraming::Raw),
            );
        }
    }
    relayed.rejected = Some(Rejection::bad(RejectionReason::TooManyInterims).into());
    relayed
}

fn finish(
    relayed: &mut Relayed,
    head: &ResponseHead<'_, '_>,
    rest: &[u8],
    method: Method,
    client: Version,
    piece: usize,
) {
    let delivery = head.delivery(method, client);
    relayed.head_start = relayed.out.len();
    write_response(
        &mut relayed.out,
        head,
        &response_edits(method, client, delivery.output),
    );
    relayed.head_len = relayed.out.len() - relayed.head_start;
    relayed.status = Some(head.status());
    let framing = head.framing(method);
    let mut body = Body::new(framing, delivery.output, BODY);
    let result = feed(&mut body, rest, piece, &mut relayed.out);
    let at_eof = result.and_then(|taken| {
        relayed.is_reusable = head.keeps_alive() && body.is_done() && taken == rest.len();
        body.finish_at_eof(&mut relayed.out)
    });
    relayed.content_bytes = body.bytes();
    relayed.rejected = at_eof.err().map(NoHead::from);
    relayed.is_done = relayed.rejected.is_none();
}

fn response_edits(method: Method, client: Version, output: BodyFraming) -> ResponseEdits<'static> {
    ResponseEdits {
        own: &[],
        method,
        client,
        close: false,
        output,
        via: Some("weir"),
        request_id: Some(b"id-1"),
        date: Some(b"Sun, 06 Nov 1994 08:49:37 GMT"),
        upgrade: false,
    }
}
