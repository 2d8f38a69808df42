//! Tests the decisions of an exchange without a connection: its reaction to each event, and the
//! fallback for a request that no backend takes.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::backends::attempt::{Affinity, Attempt, AttemptGuard, BackendPermits};
use weir_balance::backends::availability::ExchangeResult;
use weir_balance::backends::queue::Wakeups;
use weir_balance::route::shard::chain::PreviousGroup;
use weir_base::decision::SelectionReason;
use weir_base::epoch::Epoch;
use weir_base::id::{BackendIndex, GroupIndex, ShardIndex};
use weir_base::time::ticks::ticks;
use weir_http::RejectionReason;
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;
use weir_runtime::buffers::BufPool;

use super::events::RECONNECTS_MAX;
use super::*;
use crate::transport::clock::LoopTime;
use crate::upstreams::FailedAttempt;
use crate::upstreams::placement::PreviousOwner;
use crate::upstreams::sent_attempt::SentAttempt;

const WORKER: WorkerId = WorkerId(0);

fn key(index: u32) -> Key {
    Key::new(index, 0)
}

/// Returns the connection of the first attempt.
fn first() -> Key {
    key(1)
}

fn second() -> Key {
    key(2)
}

/// Returns the exchange of a GET that was sent to the first backend. `lines` configure the group.
pub(super) fn sent(lines: &str) -> Exchange {
    let text = format!(
        "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n\
         [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:1\", \"127.0.0.1:2\"]\n{lines}"
    );
    let config = weir_config::load(&text, "t").unwrap_or_else(|errors| panic!("{errors}\n{text}"));
    let mut registry = Registry::new(1);
    let planned = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let mut exchange = Exchange::new(PinnedTable::new(Arc::clone(&planned.table)));
    exchange.info.method = Method::Get;
    exchange.attempts.placement.set_group(GroupIndex(0));
    exchange
        .attempts
        .placement
        .begin_attempt(attempt(0, first(), SelectionReason::Policy), WORKER);
    exchange
}

fn attempt(backend: u32, upstream: Key, reason: SelectionReason) -> SentAttempt {
    let guard = AttemptGuard::for_connection(Attempt {
        backend: BackendIndex(backend),
        reason,
        permits: BackendPermits::default(),
        connection: None,
    });
    SentAttempt::new(guard, upstream, true, 0)
}

/// Adds a hedge, at the second backend.
fn hedged(mut exchange: Exchange) -> Exchange {
    exchange.attempts.other = Some(Box::new(attempt(1, second(), SelectionReason::Hedge)));
    exchange
}

/// Keeps a copy of the request, as after it was sent in one segment.
fn copied(mut exchange: Exchange) -> Exchange {
    exchange.request.replay = Replay::Block(BufPool::default().empty());
    exchange
}

/// Keeps what was sent of a request in several segments.
fn copied_in_parts(mut exchange: Exchange) -> Exchange {
    exchange.request.replay = Replay::Blocks {
        first: BufPool::default().empty(),
        rest: SendQueue::default(),
    };
    exchange
}

/// Leaves the body of the request incomplete.
fn uploading(mut exchange: Exchange) -> Exchange {
    let limits = BodyLimits::NONE;
    exchange
        .request
        .begin(Body::new(Framing::Length(10), BodyFraming::Raw, limits));
    exchange
}

pub(super) fn relaying(mut exchange: Exchange) -> Exchange {
    exchange.phase = Phase::Relaying;
    exchange
}

pub(super) fn queued(mut exchange: Exchange) -> Exchange {
    let wakeups = Wakeups::new(Waker::noop().clone());
    let client = exchange.client;
    let ticket = exchange
        .attempts
        .placement
        .enter_queue(client, Some(Default::default()), WORKER, &wakeups, 0)
        .unwrap();
    exchange.attempts.placement.forget_attempt();
    exchange.phase = Phase::Queued(Box::new(QueuedRequest {
        ticket: Some(ticket),
        bytes: b"GET".to_vec(),
        since_micros: 100,
        end: WaitEnd::after(Duration::ZERO, 100),
        reason: WaitReason::RequestsMax,
    }));
    exchange
}

/// A connection that was established and took the request, but sent nothing.
const RESET: FailedAttempt = FailedAttempt {
    fault: Fault::UpstreamAborted,
    error: Errno::CONNRESET,
    reused: false,
    untouched: false,
    refused: false,
    established: true,
    responding: false,
    counted: false,
};

const REJECTED: FailedAttempt = FailedAttempt {
    fault: Fault::ConnectFailed,
    error: Errno::CONNREFUSED,
    untouched: true,
    established: false,
    ..RESET
};

/// A group that retries only what was not sent.
const PLAIN: &str = "[group.retry]\non = [\"connect-failure\"]\n";
const RETRY_RESET: &str = "[group.retry]\non = [\"reset\"]\n";
const NO_RESPONSE: Option<ExchangeResult> = Some(ExchangeResult::NoResponse);
const ELSEWHERE: NextAttempt = NextAttempt::OtherBackend(BackendIndex(0));

#[track_caller]
fn check(mut exchange: Exchange, event: Event, action: Action) {
    assert_eq!(exchange.on_event(event), action);
}

#[test]
fn refused_connection_is_retried_elsewhere_whatever_the_method() {
    let mut post = sent(PLAIN);
    post.info.method = Method::Post;
    let failed = Some(ExchangeResult::ConnectFailed);
    let event = Event::AttemptFailed(REJECTED);
    check(post, event, Action::Retry(ELSEWHERE, failed));
}

#[test]
fn reset_before_the_first_byte_was_taken_is_retried_elsewhere() {
    let event = Event::AttemptFailed(FailedAttempt {
        untouched: true,
        ..RESET
    });
    check(sent(PLAIN), event, Action::Retry(ELSEWHERE, NO_RESPONSE));
}

#[test]
fn reset_after_the_request_is_retried_only_if_the_group_says_so_and_a_copy_exists() {
    let event = Event::AttemptFailed(RESET);
    let given_up = Action::Respond(Fault::UpstreamAborted, NO_RESPONSE);
    check(copied(sent(PLAIN)), event, given_up);
    check(sent(RETRY_RESET), event, given_up);
    let partial = copied_in_parts(sent(RETRY_RESET));
    check(partial, event, given_up);
    let retried = Action::Retry(ELSEWHERE, NO_RESPONSE);
    check(copied(sent(RETRY_RESET)), event, retried);
}

#[test]
fn stale_pooled_connection_is_replaced_at_the_same_backend_and_no_failure() {
    let stale = FailedAttempt {
        reused: true,
        ..RESET
    };
    let again = Action::Retry(NextAttempt::Reconnect(BackendIndex(0)), None);
    check(copied(sent(PLAIN)), Event::AttemptFailed(stale), again);
    let untouched = FailedAttempt {
        untouched: true,
        ..stale
    };
    check(sent(PLAIN), Event::AttemptFailed(untouched), again);
    // The backend may have taken the request, and without a copy it cannot be sent again.
    let given_up = Action::Respond(Fault::UpstreamAborted, None);
    check(sent(PLAIN), Event::AttemptFailed(stale), given_up);
}

#[test]
fn request_that_its_backend_did_not_process_is_sent_again_whatever_the_method() {
    let post = || {
        let mut post = copied(sent(PLAIN));
        post.info.method = Method::Post;
        post
    };
    let given_up = Action::Respond(Fault::UpstreamAborted, NO_RESPONSE);
    check(post(), Event::AttemptFailed(RESET), given_up);
    let mut rejected = FailedAttempt {
        refused: true,
        ..RESET
    };
    let elsewhere = Action::Retry(ELSEWHERE, NO_RESPONSE);
    check(post(), Event::AttemptFailed(rejected), elsewhere);
    check(sent(PLAIN), Event::AttemptFailed(rejected), given_up);
    let partial = copied_in_parts(post());
    check(partial, Event::AttemptFailed(rejected), elsewhere);
    rejected.reused = true;
    let again = Action::Retry(NextAttempt::Reconnect(BackendIndex(0)), None);
    let mut unlucky = post();
    for _ in 0..RECONNECTS_MAX {
        assert_eq!(unlucky.on_event(Event::AttemptFailed(rejected)), again);
    }
    let elsewhere = Action::Retry(ELSEWHERE, None);
    check(unlucky, Event::AttemptFailed(rejected), elsewhere);
}

#[test]
fn nothing_is_sent_again_after_a_part_of_a_response() {
    let begun = FailedAttempt {
        responding: true,
        reused: true,
        ..RESET
    };
    let given_up = Action::Respond(Fault::UpstreamAborted, NO_RESPONSE);
    check(
        copied(sent(RETRY_RESET)),
        Event::AttemptFailed(begun),
        given_up,
    );
    let mut informed = copied(sent(RETRY_RESET));
    informed.response.count_interim();
    check(informed, Event::AttemptFailed(RESET), given_up);
    let broken = Some(ExchangeResult::BrokeOff);
    let aborted = Action::Abort(Fault::UpstreamAborted, broken);
    let relaying = relaying(copied(sent(RETRY_RESET)));
    check(relaying, Event::AttemptFailed(RESET), aborted);
}

#[test]
fn response_that_breaks_off_is_never_completed() {
    let event = Event::BrokeOff(Fault::UpstreamBadResponse);
    let broken = Some(ExchangeResult::BrokeOff);
    let aborted = Action::Abort(Fault::UpstreamBadResponse, broken);
    check(relaying(sent(PLAIN)), event, aborted);
    let mut without_close_notify = relaying(sent(PLAIN));
    without_close_notify.summary.rejection =
        Some(RejectionCause::Response(RejectionReason::NoCloseNotify));
    let unblamed = Action::Abort(Fault::UpstreamBadResponse, None);
    check(without_close_notify, event, unblamed);
}

#[test]
fn status_to_retry_replaces_the_backend_only_with_a_copy() {
    let lines = "[group.retry]\non = [\"503\"]\n";
    let event = Event::Responded { status: 503 };
    let replaced = Action::Replace(ExchangeResult::ServerFailed);
    check(copied(sent(lines)), event, replaced);
    check(sent(lines), event, Action::Continue);
    check(copied(sent(PLAIN)), event, Action::Continue);
    let other = Event::Responded { status: 500 };
    check(copied(sent(lines)), other, Action::Continue);
}

#[test]
fn client_that_closes_while_a_backend_works_for_it_has_left() {
    let mut last = relaying(sent(PLAIN));
    last.attempts.placement.forget_attempt();
    let ended = |pipelined| Event::ClientEnded { pipelined };
    assert_eq!(last.on_event(ended(true)), Action::Continue);
    assert!(!last.persistence.is_over(), "another request is buffered");
    assert_eq!(last.on_event(ended(false)), Action::Continue);
    assert!(last.persistence.is_over());
    let aborted = Action::Abort(Fault::ClientAborted, None);
    check(uploading(sent(PLAIN)), ended(false), aborted);
    check(sent(PLAIN), ended(false), aborted);
    check(sent(PLAIN), ended(true), aborted);
    check(relaying(sent(PLAIN)), ended(false), aborted);
    check(sent(PLAIN), Event::ClientFailed, aborted);
}

#[test]
fn whoever_does_not_move_is_late() {
    let timed_out = |silence| Event::TimedOut(silence);
    let client = Action::Respond(Fault::ClientTimeout, None);
    let backend = Action::Respond(Fault::UpstreamTimeout, NO_RESPONSE);
    let silence = Silence::default();
    check(sent(PLAIN), timed_out(silence), backend);
    check(uploading(sent(PLAIN)), timed_out(silence), client);
    let upstream_busy = Silence {
        upstream_busy: true,
        ..silence
    };
    check(uploading(sent(PLAIN)), timed_out(upstream_busy), backend);
    let client_busy = Silence {
        client_busy: true,
        ..silence
    };
    let aborted = Action::Abort(Fault::ClientTimeout, None);
    check(relaying(sent(PLAIN)), timed_out(client_busy), aborted);
    let full = Action::Respond(Fault::GroupFull, None);
    check(queued(sent(PLAIN)), timed_out(silence), full);
}

#[test]
fn timeout_of_one_attempt_leads_to_another_backend() {
    let lines = "[group.retry]\non = [\"reset\"]\nper_try_timeout = \"50ms\"\n";
    let silence = Silence::default();
    let event = Event::TimedOut(silence);
    let replaced = Action::Replace(ExchangeResult::NoResponse);
    check(copied(sent(lines)), event, replaced);
    let given_up = Action::Respond(Fault::UpstreamTimeout, NO_RESPONSE);
    check(sent(lines), event, given_up);
    let responding = Event::TimedOut(Silence {
        responding: true,
        ..silence
    });
    check(copied(sent(lines)), responding, given_up);
    let connecting = Event::TimedOut(Silence {
        connecting: true,
        ..silence
    });
    check(sent(lines), connecting, Action::FailConnection);
    check(sent(PLAIN), connecting, given_up);
}

#[test]
fn second_attempt_is_sent_once_and_only_while_nothing_has_arrived() {
    let due = |responding| Event::HedgeDue { responding };
    check(copied(sent(PLAIN)), due(false), Action::Hedge);
    check(copied(sent(PLAIN)), due(true), Action::Continue);
    check(sent(PLAIN), due(false), Action::Continue);
    check(relaying(copied(sent(PLAIN))), due(false), Action::Continue);
    let mut planned = sent("hedge = \"10ms\"\n");
    assert_eq!(planned.hedge_delay(), Some(Duration::from_millis(10)));
    planned.attempts.placement.prefer(BackendIndex(0));
    assert_eq!(
        planned.hedge_delay(),
        None,
        "its client sticks to the backend"
    );
    planned.attempts.placement.set_affinity(Affinity::default());
    planned.info.method = Method::Post;
    assert_eq!(planned.hedge_delay(), None, "not idempotent");
}

#[test]
fn failure_of_one_of_two_attempts_only_drops_it() {
    let events = [
        (Event::AttemptFailed(RESET), NO_RESPONSE),
        (Event::BadResponse, Some(ExchangeResult::ServerFailed)),
        (Event::TimedOut(Silence::default()), NO_RESPONSE),
        (
            Event::Responded { status: 500 },
            Some(ExchangeResult::ServerFailed),
        ),
    ];
    for (event, result) in events {
        check(
            hedged(copied(sent(PLAIN))),
            event,
            Action::DropAttempt(result),
        );
    }
    let mut left = hedged(copied(sent(PLAIN)));
    let group = GroupIndex(0);
    for backend in [BackendIndex(0), BackendIndex(1)] {
        left.attempts
            .placement
            .table()
            .group(group)
            .enter(backend, WORKER);
    }
    assert_eq!(left.attempts.drop_selected(WORKER), Some(first()));
    assert_eq!(left.attempts.placement.upstream(), Some(second()));
    assert!(left.attempts.other.is_none());
    assert_eq!(left.attempts.placement.table().load(group), 1);
}

#[test]
fn event_of_the_other_attempt_selects_it() {
    let mut exchange = hedged(sent(PLAIN));
    exchange.attempts.select(first());
    assert_eq!(exchange.attempts.placement.upstream(), Some(first()));
    exchange.attempts.select(second());
    assert_eq!(exchange.attempts.placement.upstream(), Some(second()));
    let event = Event::TimedOut(Silence::default());
    assert_eq!(exchange.on_event(event), Action::DropAttempt(NO_RESPONSE));
    let selected = exchange.attempts.placement.upstream();
    assert_eq!(selected, Some(first()), "the first attempt is the late one");
}

#[test]
fn first_response_ends_the_other_attempt_and_counts_as_won_once() {
    let mut exchange = hedged(sent(PLAIN));
    let group = GroupIndex(0);
    for backend in [BackendIndex(0), BackendIndex(1)] {
        exchange
            .attempts
            .placement
            .table()
            .group(group)
            .enter(backend, WORKER);
    }
    exchange.attempts.select(second());
    let now = LoopTime::default();
    assert_eq!(exchange.attempts.settle(WORKER, now), Some(first()));
    assert_eq!(exchange.attempts.settle(WORKER, now), None);
    let backend = exchange.attempts.placement.backend().unwrap();
    assert_eq!(backend.stats.for_worker(WORKER).hedges_won.read(), 1);
    assert_eq!(exchange.attempts.placement.table().load(group), 1);
}

#[test]
fn new_request_waits_if_the_group_is_full_and_fails_if_the_queue_is() {
    let full = Fault::GroupFull;
    let mut exchange = sent(PLAIN);
    assert_eq!(
        exchange.choose_fallback(DispatchReason::NewRequest, full, false, WORKER),
        Fallback::Wait
    );
    let none = Fallback::None(Fault::GroupFull);
    assert_eq!(
        exchange.choose_fallback(DispatchReason::NewRequest, full, true, WORKER),
        none
    );
}

#[test]
fn failed_request_waits_only_if_it_is_complete_or_was_not_sent() {
    let full = Fault::GroupFull;
    let reason = DispatchReason::AttemptFailed(Fault::ConnectFailed);
    assert_eq!(
        sent(PLAIN).choose_fallback(reason, full, false, WORKER),
        Fallback::Wait
    );
    assert_eq!(
        uploading(sent(PLAIN)).choose_fallback(reason, full, false, WORKER),
        Fallback::Wait
    );
    let reason = DispatchReason::AttemptFailed(Fault::UpstreamAborted);
    assert_eq!(
        uploading(sent(PLAIN)).choose_fallback(reason, full, false, WORKER),
        Fallback::None(Fault::UpstreamAborted)
    );
    assert_eq!(
        sent(PLAIN).choose_fallback(reason, full, false, WORKER),
        Fallback::Wait
    );
}

#[test]
fn waiting_time_adds_up_and_the_bytes_are_returned_once() {
    let mut exchange = queued(sent(PLAIN));
    assert_eq!(exchange.end_wait(150).unwrap().bytes, b"GET");
    assert!(exchange.end_wait(999).is_none());
    assert_eq!(exchange.summary.times.queue.micros, 50);
    assert!(exchange.is_awaiting());
}

#[test]
fn a_copy_is_kept_only_for_a_request_that_may_be_sent_again() {
    assert!(!sent("retries = 0\n").keeps_copy(false, false));
    assert!(
        sent("retries = 0\n").keeps_copy(true, false),
        "a pooled connection"
    );
    assert!(sent(RETRY_RESET).keeps_copy(false, false));
    assert!(
        !copied(sent(RETRY_RESET)).keeps_copy(false, false),
        "there is one"
    );
    assert!(!uploading(sent(RETRY_RESET)).keeps_copy(false, false));
    let mut post = sent(RETRY_RESET);
    post.info.method = Method::Post;
    assert!(!post.keeps_copy(true, false));
}

#[test]
fn late_attempt_has_the_time_that_is_left() {
    let lines = "[group.timeouts]\nresponse = \"1s\"\n";
    let mut exchange = sent(lines);
    assert_eq!(
        exchange.attempts.time_left(0),
        ticks(Duration::from_secs(1))
    );
    assert_eq!(
        exchange.attempts.time_left(2_000_000),
        ticks(Duration::ZERO)
    );
    exchange.attempts.placement.forget_attempt();
    assert_eq!(
        exchange.attempts.time_left(400_000),
        ticks(Duration::from_millis(600))
    );
}

#[test]
fn finished_exchange_holds_no_table_and_its_memory_is_used_again() {
    let mut exchanges = Exchanges::new();
    let table = PinnedTable::default();
    let begin = |exchanges: &mut Exchanges, began, now| {
        let table = PinnedTable::clone(&table);
        exchanges.begin(key(7), table, ListenerSlot(3), began, now)
    };
    let id = begin(&mut exchanges, 5, 7);
    exchanges.at(id).unwrap().summary.bytes_sent = 9;
    assert_eq!(PinnedTable::strong_count(&table), 2);
    let ended = exchanges.remove(id).unwrap();
    let place = &raw const *ended;
    exchanges.recycle(ended);
    assert_eq!(PinnedTable::strong_count(&table), 1);
    assert!(exchanges.find(id).is_none());
    let id = begin(&mut exchanges, 10, 12);
    let next = exchanges.at(id).unwrap();
    assert_eq!(&raw const *next, place);
    assert_eq!((next.client, next.summary.bytes_sent), (key(7), 0));
    assert_eq!(
        (next.summary.times.started, next.summary.times.head),
        (10, 2)
    );
}

#[test]
fn previous_owner_is_the_second_choice_once() {
    let lines = "[[shard]]\nname = \"s\"\nkey = { header = \"k\" }\n\
                 map = [{ key = \"a\", group = \"app\" }]\n";
    let mut exchange = sent(lines);
    exchange
        .attempts
        .placement
        .set_previous_owner(PreviousOwner {
            text: None,
            needs: None,
            owner: PreviousGroup {
                group: GroupIndex(0),
                rule: ShardIndex(0),
            },
            affinity: Affinity::default(),
        });
    let reason = Fault::NoBackend;
    let turned = exchange.choose_fallback(DispatchReason::NewRequest, reason, false, WORKER);
    assert_eq!(turned, Fallback::PreviousOwner);
    let none = Fallback::None(Fault::NoBackend);
    assert_eq!(
        exchange.choose_fallback(DispatchReason::NewRequest, reason, false, WORKER),
        none
    );
}
