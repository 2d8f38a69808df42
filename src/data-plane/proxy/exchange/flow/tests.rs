//! The cases of [`flow`], without connections.

use std::time::Duration;

use weir_balance::backends::availability::ClientMark;
use weir_base::decision::WaitReason;
use weir_http::{Body, BodyFraming, BodyLimits, Framing};

use super::*;
use crate::exchange::buffered_request::BufferedRequest;
use crate::exchange::compressed_body::CompressedBody;
use crate::exchange::detached::{DetachedCounts, DetachedKind};
use crate::exchange::response_body::BodyFilter;
use crate::exchange::tests::{queued, relaying, sent};
use crate::transport::link::ReadMode::{Pause, Receive, Splice};
use crate::upstreams::wait_end::WaitEnd;

/// A plain socket that is read, and for which nothing is queued.
const IDLE: LinkState = LinkState {
    reading: Receive,
    can_splice: true,
    is_in_pipe: false,
    pipelined_bytes: 0,
    is_flushed: true,
    is_congested: false,
    has_backlog: false,
};
const SECURE: LinkState = LinkState {
    can_splice: false,
    ..IDLE
};
const SENDING: LinkState = LinkState {
    is_flushed: false,
    ..IDLE
};
const CONGESTED: LinkState = LinkState {
    is_congested: true,
    ..SENDING
};
const BACKLOGGED: LinkState = LinkState {
    has_backlog: true,
    ..CONGESTED
};
const PAUSED: LinkState = LinkState {
    reading: Pause,
    ..IDLE
};
const SPLICING: LinkState = LinkState {
    reading: Splice,
    ..IDLE
};
const IN_PIPE: LinkState = LinkState {
    is_in_pipe: true,
    ..SPLICING
};
const PIPELINING: LinkState = LinkState {
    pipelined_bytes: PIPELINED_BYTES_MAX + 1,
    ..IDLE
};

const LONG: u64 = 1 << 20;

#[test]
fn client_is_read_unless_its_bytes_have_nowhere_to_go() {
    let cases = [
        ("complete", sent(""), IDLE, IDLE, Receive),
        (
            "complete, backend behind",
            sent(""),
            PAUSED,
            CONGESTED,
            Receive,
        ),
        ("complete, but in the pipe", sent(""), IN_PIPE, IDLE, Splice),
        (
            "complete before the splice",
            sent(""),
            SPLICING,
            IDLE,
            Receive,
        ),
        ("many pipelined", sent(""), PIPELINING, IDLE, Pause),
        ("complete, queued", queued(sent("")), PAUSED, IDLE, Receive),
        ("queued", queued(upload(LONG)), SPLICING, IDLE, Pause),
        ("short", upload(10), IDLE, SENDING, Receive),
        ("backend behind", upload(10), IDLE, CONGESTED, Pause),
        ("backend catches up", upload(10), PAUSED, SENDING, Pause),
        ("backend has caught up", upload(10), PAUSED, IDLE, Receive),
        ("long", upload(LONG), IDLE, IDLE, Splice),
        ("long, after a wait", upload(LONG), PAUSED, SENDING, Pause),
        ("long, with TLS", upload(LONG), IDLE, SECURE, Receive),
        ("end of a splice", upload(10), SPLICING, IDLE, Splice),
        ("discarded", discarded(upload(LONG)), IN_PIPE, IDLE, Receive),
        ("overtaken", done(upload(LONG)), PAUSED, IDLE, Receive),
        ("buffering", buffering(upload(LONG)), PAUSED, IDLE, Receive),
        (
            "buffered in part",
            relaying(buffering(upload(LONG))),
            IDLE,
            IDLE,
            Pause,
        ),
    ];
    for (name, exchange, client, upstream, expected) in cases {
        let links = links(&exchange, client, upstream);
        let mode = flow(&exchange, &links, Progress::Nothing).client;
        assert_eq!(mode, expected, "{name}");
    }
}

#[test]
fn backend_is_read_unless_its_bytes_have_nowhere_to_go() {
    let cases = [
        ("head", sent(""), IDLE, IDLE, Receive),
        ("interims not read", sent(""), CONGESTED, IDLE, Pause),
        ("short", download(10), SENDING, IDLE, Receive),
        ("client behind", download(10), CONGESTED, IDLE, Pause),
        ("client catches up", download(10), SENDING, PAUSED, Pause),
        ("client has caught up", download(10), IDLE, PAUSED, Receive),
        ("long", download(LONG), CONGESTED, IDLE, Splice),
        ("long, with TLS", download(LONG), SECURE, IDLE, Receive),
        ("end of a splice", download(10), IDLE, IN_PIPE, Splice),
        ("backlog full", download(LONG), BACKLOGGED, IDLE, Pause),
        ("compressor behind", compressing(LONG), IDLE, IDLE, Pause),
        ("no client", detached(download(LONG)), IDLE, IDLE, Receive),
    ];
    for (name, exchange, client, upstream, expected) in cases {
        let links = links(&exchange, client, upstream);
        let mode = flow(&exchange, &links, Progress::Nothing).upstream;
        assert_eq!(mode, expected, "{name}");
    }
}

#[test]
fn backend_is_read_while_the_backlog_of_a_slow_client_has_room() {
    let exchange = download(LONG);
    let links = Links {
        backlog_has_room: true,
        ..links(&exchange, BACKLOGGED, PAUSED)
    };
    assert_eq!(
        flow(&exchange, &links, Progress::Response).upstream,
        Receive
    );
}

#[test]
fn backend_that_has_waited_for_the_compressor_does_not_wait_for_its_output() {
    let exchange = compressing(10);
    for (client, expected) in [(SENDING, Receive), (CONGESTED, Pause)] {
        let links = links(&exchange, client, PAUSED);
        assert_eq!(
            flow(&exchange, &links, Progress::Compressed).upstream,
            expected
        );
    }
}

#[test]
fn timeout_starts_again_only_with_the_progress_that_it_waits_for() {
    use Deadline::{Extend, Keep, Restart};
    use Progress::{Acknowledged, AttemptDropped, Dispatched, Nothing, Request};
    use TimeoutKind::{Authentication, ClientRead, Probe, Queue, ResponseHead, RestOfResponseHead};
    let body = Restart(TimeoutKind::Body);
    let response = Restart(TimeoutKind::Response);
    let cases = [
        (sent(""), Nothing, Keep),
        (sent(""), Request, Restart(ResponseHead)),
        (sent(""), Dispatched, Restart(ResponseHead)),
        (sent(""), Progress::Response, Restart(ResponseHead)),
        (sent(""), AttemptDropped, Restart(RestOfResponseHead)),
        (upload(10), Request, Restart(TimeoutKind::Upload)),
        (upload(10), Acknowledged, Extend),
        (buffering(upload(10)), Request, body),
        (buffering(upload(10)), Dispatched, Keep),
        (queued(sent("")), Dispatched, Restart(Queue)),
        (queued(sent("")), Request, Keep),
        (paused(queued(sent(""))), Dispatched, Restart(Probe)),
        (suspended(sent("")), Dispatched, Restart(Authentication)),
        (download(10), Progress::Response, response),
        (download(10), Request, response),
        (compressing(10), Progress::Compressed, Keep),
        (relaying(upload(10)), Request, body),
        (relaying(upload(10)), Progress::Response, response),
        (done(sent("")), Progress::Response, Restart(ClientRead)),
        (done(upload(10)), Request, Keep),
        (relaying(upload(10)), Progress::Drained, body),
        (download(10), Progress::Drained, Keep),
    ];
    for (number, (exchange, progress, expected)) in cases.into_iter().enumerate() {
        let links = links(&exchange, IDLE, IDLE);
        let deadline = flow(&exchange, &links, progress).deadline;
        assert_eq!(deadline, expected, "case {number}");
    }
}

#[test]
fn wait_for_the_response_begins_when_the_request_has_left_its_pipe() {
    let exchange = sent("");
    let links = links(&exchange, IN_PIPE, IDLE);
    let deadline = flow(&exchange, &links, Progress::Request).deadline;
    assert_eq!(deadline, Deadline::Restart(TimeoutKind::Upload));
}

fn links(exchange: &Exchange, client: LinkState, upstream: LinkState) -> Links {
    Links {
        client,
        upstream: exchange.upstream().map(|_| upstream),
        backlog_has_room: false,
    }
}

fn sized_body(length: u64) -> Body {
    Body::new(Framing::Length(length), BodyFraming::Raw, BodyLimits::NONE)
}

/// Returns an exchange of whose request `left` bytes are missing.
fn upload(left: u64) -> Exchange {
    let mut exchange = sent("");
    exchange.request.begin(sized_body(left));
    exchange
}

/// Returns an exchange of whose response `left` bytes are missing.
fn download(left: u64) -> Exchange {
    let mut exchange = relaying(sent(""));
    exchange.response.begin(sized_body(left));
    exchange
}

/// Returns an exchange of whose response `held` bytes wait for the compressor.
fn compressing(held: u64) -> Exchange {
    let mut exchange = download(2 * held);
    let compressed = Box::new(CompressedBody::new(Vec::new()));
    exchange
        .response
        .set_filter(BodyFilter::Compress(compressed));
    let content = vec![0; held as usize];
    exchange.response.push(&content, &mut Vec::new()).unwrap();
    exchange
}

fn buffering(mut exchange: Exchange) -> Exchange {
    let mark = ClientMark::from(None);
    exchange.begin_buffering(BufferedRequest::new(
        Vec::new(),
        exchange.client,
        mark,
        LONG,
    ));
    exchange
}

fn discarded(mut exchange: Exchange) -> Exchange {
    exchange.request.discard();
    exchange
}

fn paused(mut exchange: Exchange) -> Exchange {
    exchange.attempts.set_pause(Some(Default::default()));
    exchange
}

fn suspended(mut exchange: Exchange) -> Exchange {
    exchange.queue(None, WaitEnd::after(Duration::MAX, 0), WaitReason::Hold, 0);
    exchange
}

fn detached(mut exchange: Exchange) -> Exchange {
    let counts = DetachedCounts::default();
    let (detached, _) = counts.take(DetachedKind::Abandoned, None, exchange.id);
    exchange.detach(detached);
    exchange
}

fn done(mut exchange: Exchange) -> Exchange {
    exchange.attempts.placement.forget_attempt();
    exchange.response_queued();
    exchange
}
