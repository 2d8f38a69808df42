//! Tests of each decision about an attempt, and of the permits that it holds or gives back.

mod backups;

use std::sync::Arc;

use weir_config::{BreakerConfig, PolicyKind};
use weir_telemetry::stats::{BackendStats, PerWorker};

use super::*;
use crate::backends::availability::{Availability, BreakerState};
use crate::backends::availability::{ClientMark, ExchangeResult};
use crate::backends::breaker::{Overflow, without_limits};
use crate::backends::judgement::EjectionCause;
use crate::backends::limit::Limited;
use crate::backends::policy::tests::{WORKERS, changed};
use crate::backends::retry_budget::RetryAllowance;
use crate::table::BackendState;

const WORKER: WorkerId = WorkerId(0);
const SECOND: u64 = 1_000_000;

/// One request to a group.
struct Case {
    group: Group,
    local: LocalGroup,
    attempts: Attempts,
    affinity: Affinity,
    /// The backends with idle connections.
    idle: Vec<u32>,
    now_micros: u64,
}

impl Case {
    /// Creates a group of equal backends whose budget permits ten retries.
    fn new(backends: usize) -> Case {
        Case::with(backends, |_, _| {})
    }

    fn with(backends: usize, change: impl Fn(u32, &mut Backend)) -> Case {
        let mut group = changed(
            PolicyKind::RoundRobin,
            &vec![1; backends],
            |index, backend| {
                backend.stats = PerWorker::new(WORKERS);
                change(index, backend);
            },
        );
        group.parts_mut().attempts.retry_allowance = RetryAllowance {
            percent: 0,
            floor: 10,
        };
        Case::from_group(group)
    }

    /// Returns the limits of the group, none at first.
    fn limits(&mut self) -> &mut BreakerConfig {
        self.group
            .parts_mut()
            .capacity
            .breaker
            .limits
            .get_or_insert_with(without_limits)
    }

    fn from_group(group: Group) -> Case {
        Case {
            local: LocalGroup::new(1, WORKER, group.slot()),
            group,
            attempts: Attempts::default(),
            affinity: Affinity::default(),
            idle: Vec::new(),
            now_micros: 1000 * SECOND,
        }
    }

    fn request<T>(
        &mut self,
        make: impl FnOnce(&mut Attempts, &AttemptRequest<'_>, &mut LocalGroup) -> T,
    ) -> T {
        let idle = &self.idle;
        let request = AttemptRequest {
            group: &self.group,
            now_micros: self.now_micros,
            affinity: self.affinity,
            text: None,
            retries_max: self.group.attempts().retries_max,
            has_idle: &|slot| idle.contains(&slot.0),
        };
        make(&mut self.attempts, &request, &mut self.local)
    }

    fn next(&mut self) -> Result<Attempt, Fault> {
        self.request(|attempts, request, local| attempts.next(request, local))
    }

    fn hedge(&mut self) -> Option<Attempt> {
        self.request(|attempts, request, local| attempts.hedge(request, local))
    }

    fn sent(&mut self, attempt: &Attempt) {
        let Case { group, local, .. } = self;
        self.attempts.sent(group, local, attempt, self.now_micros);
    }

    /// Makes the next attempt.
    fn send(&mut self) -> Attempt {
        let attempt = self.next().expect("a backend");
        self.sent(&attempt);
        attempt
    }

    /// Makes the next attempt, which fails.
    fn send_in_vain(&mut self) -> BackendIndex {
        let backend = self.send().backend;
        self.attempts.failed(backend, Fault::ConnectFailed);
        backend
    }

    /// Begins another request to the same group.
    fn begin(&mut self) {
        self.attempts = Attempts::default();
    }

    fn rejection(&mut self) -> Option<Fault> {
        self.next().err()
    }

    fn stats(&self, backend: BackendIndex) -> &BackendStats {
        self.group.backends()[backend.index()]
            .stats
            .for_worker(WORKER)
    }

    fn sum(&self, count: impl Fn(&BackendStats) -> u64) -> u64 {
        let all = self.group.backends().iter();
        all.map(|backend| count(backend.stats.for_worker(WORKER)))
            .sum()
    }

    fn retries(&self) -> u64 {
        self.sum(|stats| stats.retries.read())
    }

    fn eject(&self, backend: usize) {
        let backend = &self.group.backends()[backend];
        self.group
            .judge()
            .eject(backend, EjectionCause::ConnectFailures, 0);
    }

    fn taken(&self, backend: BackendIndex, what: Limited) -> u32 {
        self.group.backends()[backend.index()]
            .limits
            .gate
            .taken(what)
    }
}

/// Gives a backend a limit that its policy does not know, so that the pick offers the backend even
/// when it is full, as if another worker had taken the last permit at that moment.
fn surprise(group: &mut Group, backend: u32, requests_max: u32) {
    group.parts_mut().backends[backend as usize]
        .limits
        .requests_max = Some(requests_max);
}

fn one_request(_: u32, backend: &mut Backend) {
    backend.limits.requests_max = Some(1);
}

fn opens_on_errors(limits: &mut BreakerConfig) {
    limits.group_error_percent = 50;
}

#[test]
fn first_attempt_without_limits_holds_nothing() {
    let mut case = Case::new(2);
    let attempt = case.send();
    assert_eq!(attempt.reason, SelectionReason::Policy);
    assert!(attempt.permits.request.is_none());
    assert!(matches!(attempt.connection, Some([None, None])));
    assert_eq!((case.attempts.retries(), case.attempts.tried()), (0, 1));
    assert!(case.attempts.more.is_none(), "nothing is allocated");
}

#[test]
fn sticky_client_gets_its_backend() {
    let mut case = Case::new(8);
    case.affinity.preferred = Some(BackendIndex(5));
    for _ in 0..8 {
        let attempt = case.send();
        assert_eq!(attempt.backend, BackendIndex(5));
        assert_eq!(attempt.reason, SelectionReason::Sticky);
        case.begin();
    }
}

#[test]
fn sticky_client_whose_backend_failed_goes_elsewhere() {
    let mut case = Case::new(3);
    case.affinity.preferred = Some(BackendIndex(1));
    assert_eq!(case.send_in_vain(), BackendIndex(1));
    let attempt = case.send();
    assert_ne!(attempt.backend, BackendIndex(1));
    assert_eq!(attempt.reason, SelectionReason::Retry);
}

#[test]
fn sticky_client_whose_backend_is_in_maintenance_goes_by_policy() {
    let mut case = Case::new(2);
    case.affinity.preferred = Some(BackendIndex(1));
    case.group.backends()[1].standing.set(Availability {
        state: BackendState::Maint,
        ..Availability::default()
    });
    let attempt = case.send();
    assert_eq!(attempt.backend, BackendIndex(0));
    assert_eq!(attempt.reason, SelectionReason::Policy);
}

#[test]
fn key_places_a_request_where_the_policy_hashes() {
    let mut case = Case::from_group(changed(PolicyKind::Rendezvous, &[1; 8], |_, _| {}));
    case.affinity.place = Some(77);
    let first = case.send();
    assert_eq!(first.reason, SelectionReason::Key);
    case.begin();
    assert_eq!(case.send().backend, first.backend);
}

#[test]
fn idle_connection_needs_no_permit() {
    let mut case = Case::with(1, |_, backend| backend.limits.connections_max = Some(1));
    let first = case.send();
    assert_eq!(case.taken(first.backend, Limited::Connections), 1);
    case.begin();
    case.idle = vec![0];
    assert!(case.send().connection.is_none());
}

#[test]
fn new_connection_takes_permits_of_backend_and_group() {
    let mut case = Case::with(1, |_, backend| backend.limits.connections_max = Some(9));
    case.limits().connections_max = Some(1);
    let attempt = case.send();
    let for_group = |case: &Case| case.group.breaker().gate.taken(Limited::Connections);
    assert_eq!(for_group(&case), 1);
    case.begin();
    assert_eq!(case.rejection(), Some(Fault::GroupFull));
    assert_eq!(
        case.taken(attempt.backend, Limited::Connections),
        1,
        "the permit of the backend is returned if the group refuses"
    );
    drop(attempt);
    assert_eq!(for_group(&case), 0);
}

#[test]
fn retry_uses_a_new_connection() {
    let mut case = Case::new(2);
    case.idle = vec![0, 1];
    let first = case.send();
    assert!(first.connection.is_none());
    case.attempts.failed(first.backend, Fault::UpstreamAborted);
    assert!(case.send().connection.is_some());
}

#[test]
fn backend_that_another_worker_filled_is_passed_over_but_not_tried() {
    let mut case = Case::new(2);
    surprise(&mut case.group, 0, 0);
    for _ in 0..2 {
        assert_eq!(case.send().backend, BackendIndex(1));
        assert_eq!(case.attempts.tried(), 1);
        case.begin();
    }
}

#[test]
fn full_group_is_reported_as_full() {
    let known = Case::with(2, |_, backend| backend.limits.requests_max = Some(0));
    let mut surprised = Case::new(2);
    (0..2).for_each(|backend| surprise(&mut surprised.group, backend, 0));
    for mut case in [known, surprised] {
        assert_eq!(case.rejection(), Some(Fault::GroupFull));
        assert_eq!(case.attempts.tried(), 0);
    }
}

#[test]
fn group_without_available_backend_is_reported_as_such() {
    let mut case = Case::new(2);
    for backend in case.group.backends() {
        backend.standing.set(Availability {
            available: false,
            ..Availability::default()
        });
    }
    assert_eq!(case.rejection(), Some(Fault::NoBackend));
}

#[test]
fn dropped_attempt_returns_its_request_permit() {
    let mut case = Case::with(1, one_request);
    let attempt = case.send();
    case.begin();
    assert_eq!(case.rejection(), Some(Fault::GroupFull));
    drop(attempt);
    assert!(case.next().is_ok());
}

#[test]
fn request_permit_is_returned_if_no_connection_is_permitted() {
    let mut case = Case::with(1, one_request);
    case.limits().connections_max = Some(0);
    assert_eq!(case.rejection(), Some(Fault::GroupFull));
    assert_eq!(case.taken(BackendIndex(0), Limited::Requests), 0);
}

#[test]
fn ejected_backend_is_used_if_no_other_is_left() {
    let mut case = Case::new(1);
    case.eject(0);
    assert_eq!(case.send().backend, BackendIndex(0));
}

#[test]
fn failures_that_eject_a_backend_are_reported_once() {
    let case = Case::new(2);
    let record = |backend, result| {
        let index = BackendIndex(backend);
        let client = || ClientMark::from(1);
        case.group
            .judge()
            .record_result(index, WORKER, result, client, 0)
    };
    assert_eq!(record(1, ExchangeResult::Connected), None);
    let failed = ExchangeResult::ConnectFailed;
    assert_eq!([(); 2].map(|()| record(0, failed)), [None, None]);
    let ejected = HealthReport::Ejected(BackendSlot(0));
    assert_eq!(record(0, failed), Some(ejected));
    assert_eq!(record(0, failed), None);
}

#[test]
fn open_breaker_rejects_before_a_backend_is_chosen() {
    let mut case = Case::with(1, one_request);
    opens_on_errors(case.limits());
    case.group.standing().set_breaker(BreakerState::Open, 0);
    let before = case.local.picks;
    assert_eq!(case.rejection(), Some(Fault::BreakerOpen));
    assert_eq!(case.local.picks, before);
}

#[test]
fn request_limit_of_the_group_rejects_and_is_free_after_the_request() {
    let mut case = Case::new(2);
    case.limits().stored.requests_max = Some(1);
    case.send();
    let first = std::mem::take(&mut case.attempts);
    assert_eq!(case.rejection(), Some(Fault::BreakerOverflow));
    drop(first);
    assert!(case.next().is_ok());
}

#[test]
fn waiting_request_holds_no_permit_of_the_group_and_counts_once_for_the_budget() {
    let mut case = Case::with(1, one_request);
    case.limits().stored.requests_max = Some(2);
    case.group.parts_mut().attempts.retry_allowance = RetryAllowance {
        percent: 100,
        floor: 0,
    };
    let running = case.send();
    let _attempts = std::mem::take(&mut case.attempts);
    let taken = |case: &Case| case.group.breaker().gate.taken(Limited::Requests);
    for _ in 0..3 {
        assert_eq!(case.rejection(), Some(Fault::GroupFull));
        case.attempts.wait();
        assert_eq!(taken(&case), 1);
    }
    drop(running);
    case.send();
    assert_eq!(taken(&case), 2);
    let allowance = case.group.attempts().retry_allowance;
    let second = case.now_micros / SECOND;
    let budget = &mut case.local.budget;
    (0..2).for_each(|_| budget.charge(second));
    assert!(
        !budget.has_left(second, allowance),
        "two requests pay for two retries"
    );
}

#[test]
fn retries_go_to_other_backends_until_their_number_is_reached() {
    let mut case = Case::new(9);
    let mut backends: Vec<u32> = (0..3).map(|_| case.send_in_vain().0).collect();
    backends.sort_unstable();
    backends.dedup();
    assert_eq!(backends.len(), 3);
    assert_eq!(case.rejection(), Some(Fault::ConnectFailed));
    assert_eq!((case.attempts.retries(), case.attempts.tried()), (2, 3));
}

#[test]
fn exhausted_retries_are_noticed_before_any_permit_is_taken() {
    let mut case = Case::new(2);
    case.group.parts_mut().attempts.retries_max = 0;
    case.send_in_vain();
    assert_eq!(case.rejection(), Some(Fault::ConnectFailed));
    assert_eq!(case.sum(|stats| stats.retries_rejected.read()), 0);
}

#[test]
fn retry_without_another_backend_reports_the_last_failure_and_is_not_counted() {
    let mut case = Case::new(1);
    let backend = case.send().backend;
    case.attempts.failed(backend, Fault::ConnectTimeout);
    assert_eq!(case.rejection(), Some(Fault::ConnectTimeout));
    assert_eq!((case.retries(), case.attempts.retries()), (0, 0));
}

#[test]
fn retry_while_the_others_are_full_may_wait_for_them() {
    let mut case = Case::with(2, |index, backend| {
        backend.limits.requests_max = (index == 1).then_some(1);
    });
    case.affinity.preferred = Some(BackendIndex(1));
    let running = case.send();
    case.begin();
    assert_eq!(case.send_in_vain(), BackendIndex(0));
    assert_eq!(case.rejection(), Some(Fault::GroupFull));
    case.attempts.wait();
    drop(running);
    assert_eq!(case.send().backend, BackendIndex(1));
    assert_eq!(case.retries(), 1, "it is a retry after waiting, too");
}

#[test]
fn retry_is_counted_at_the_backend_that_failed_when_it_is_sent() {
    let mut case = Case::new(3);
    let failed = case.send_in_vain();
    let unsent = case.next().expect("another backend");
    drop(unsent);
    assert_eq!(case.retries(), 0);
    case.send();
    assert_eq!(case.stats(failed).retries.read(), 1);
    assert_eq!((case.retries(), case.attempts.retries()), (1, 1));
}

#[test]
fn retry_is_charged_once_when_it_is_sent() {
    let mut case = Case::new(2);
    case.group.parts_mut().attempts.retry_allowance.floor = 1;
    case.send_in_vain();
    for _ in 0..5 {
        assert!(case.next().is_ok(), "choosing costs nothing");
    }
    case.send();
    case.begin();
    case.send_in_vain();
    assert_eq!(case.rejection(), Some(Fault::ConnectFailed));
    assert_eq!(case.sum(|stats| stats.retries_rejected.read()), 1);
}

#[test]
fn retry_without_budget_returns_its_permits() {
    let mut case = Case::with(2, one_request);
    case.group.parts_mut().attempts.retry_allowance.floor = 0;
    case.limits().retries_max = Some(1);
    case.send_in_vain();
    assert_eq!(case.rejection(), Some(Fault::ConnectFailed));
    let free = |backend| case.taken(BackendIndex(backend), Limited::Requests) == 0;
    assert!(free(0) && free(1));
    let gate = &case.group.breaker().gate;
    assert_eq!(gate.taken(Limited::Retries), 0, "the budget comes first");
}

#[test]
fn retry_limit_of_the_group_holds_until_the_retried_request_ends() {
    let mut case = Case::new(3);
    case.limits().retries_max = Some(1);
    case.send_in_vain();
    case.send_in_vain();
    case.send();
    let retried = std::mem::take(&mut case.attempts);
    case.send_in_vain();
    assert_eq!(case.rejection(), Some(Fault::ConnectFailed));
    assert_eq!(case.group.breaker().overflows.read(Overflow::Retries), 1);
    drop(retried);
    assert!(case.next().is_ok());
}

#[test]
fn turn_of_a_retry_is_given_back() {
    let mut case = Case::new(2);
    let first = case.send_in_vain();
    let second = case.send().backend;
    assert_ne!(first, second);
    case.begin();
    assert_eq!(
        case.send().backend,
        second,
        "or every first attempt would fail"
    );
}

#[test]
fn lack_of_a_resource_is_no_attempt_and_no_retry() {
    let mut case = Case::new(2);
    let attempt = case.next().expect("a backend");
    case.attempts.skip(attempt.backend);
    let other = case.send();
    assert_ne!(other.backend, attempt.backend);
    assert_eq!((case.retries(), case.attempts.retries()), (0, 0));
}

#[test]
fn lack_of_a_resource_is_reported_when_no_backend_is_left() {
    let mut case = Case::new(2);
    for _ in 0..2 {
        let attempt = case.next().expect("a backend");
        case.attempts.skip(attempt.backend);
    }
    assert_eq!(case.rejection(), Some(Fault::Overload));
}

#[test]
fn retry_that_could_not_connect_for_lack_of_a_resource_is_charged_once() {
    let mut case = Case::new(3);
    let failed = case.send_in_vain();
    let unsent = case.next().expect("another backend");
    case.attempts.skip(unsent.backend);
    case.send();
    assert_eq!(case.stats(failed).retries.read(), 1);
    assert_eq!((case.retries(), case.attempts.retries()), (1, 1));
}

#[test]
fn hedge_goes_to_another_backend_and_is_charged_when_sent() {
    let mut case = Case::new(2);
    case.group.parts_mut().attempts.retry_allowance.floor = 1;
    case.idle = vec![0, 1];
    let first = case.send().backend;
    drop(case.hedge().expect("choosing costs nothing"));
    let hedge = case.hedge().expect("another backend");
    case.sent(&hedge);
    assert_ne!(hedge.backend, first);
    assert_eq!(hedge.reason, SelectionReason::Hedge);
    assert!(hedge.connection.is_none(), "it may use an idle connection");
    assert_eq!(case.stats(hedge.backend).hedges.read(), 1);
    assert_eq!((case.retries(), case.attempts.tried()), (0, 2));
    case.begin();
    case.send();
    assert!(case.hedge().is_none());
    assert_eq!(case.sum(|stats| stats.retries_rejected.read()), 1);
}

#[test]
fn hedge_is_never_a_probe() {
    let mut case = Case::new(2);
    case.affinity.preferred = Some(BackendIndex(0));
    case.send();
    case.eject(1);
    assert!(case.hedge().is_none());
}

#[test]
fn reconnect_keeps_backend_and_permits_and_is_no_retry() {
    let mut case = Case::with(2, one_request);
    let first = case.send();
    let (backend, reason) = (first.backend, first.reason);
    let again = Attempt::reconnect(&case.group, backend, reason, first.permits, false);
    let again = again.expect("a connection");
    case.sent(&again);
    assert_eq!((again.backend, again.reason), (backend, reason));
    assert_eq!(case.taken(backend, Limited::Requests), 1);
    assert_eq!((case.retries(), case.attempts.tried()), (0, 1));
}

#[test]
fn reconnect_beyond_the_limit_of_connections_is_refused() {
    let mut case = Case::with(1, |_, backend| backend.limits.connections_max = Some(1));
    let first = case.send();
    let again = Attempt::reconnect(
        &case.group,
        first.backend,
        first.reason,
        first.permits,
        false,
    );
    assert_eq!(again.err(), Some(Fault::GroupFull));
}

#[test]
fn permits_of_a_request_are_free_when_it_ends() {
    let mut case = Case::with(3, |_, backend| {
        backend.limits.requests_max = Some(1);
        backend.limits.connections_max = Some(1);
    });
    let limits = case.limits();
    limits.stored.requests_max = Some(1);
    limits.connections_max = Some(3);
    limits.retries_max = Some(1);
    for _ in 0..5 {
        case.send_in_vain();
        let _running = case.send();
        case.begin();
    }
    for what in [Limited::Connections, Limited::Requests, Limited::Retries] {
        assert_eq!(case.group.breaker().gate.taken(what), 0, "{what:?}");
    }
}

#[test]
fn backend_that_got_the_request_stays_excluded_after_a_pause_without_same_backend() {
    let mut case = Case::new(2);
    Arc::make_mut(&mut case.group.parts_mut().attempts.retry).same_backend = false;
    let first = case.send().backend;
    case.attempts.failed(first, Fault::UpstreamAborted);
    let refusing = case.send_in_vain();
    for _ in 0..4 {
        case.attempts.start_over();
        assert_eq!(case.send_in_vain(), refusing);
    }
}
