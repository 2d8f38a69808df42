//! Tests of ejection by workers: which failures eject a backend, and the largest share that may be
//! ejected, even by several threads at once.

use proptest::prelude::*;
use weir_config::PolicyKind;

use super::*;
use crate::backends::availability::Availability;
use crate::backends::policy::tests::even;
use crate::table::Group;

/// Creates a group in which the failures of all clients count.
fn group(backends: usize, outlier: Outlier) -> Group {
    let mut group = even(PolicyKind::RoundRobin, backends);
    group.parts_mut().judgement.outlier = Outlier {
        clients_min: 1,
        ..outlier
    }
    .into();
    group
}

fn tenth() -> Outlier {
    Outlier {
        max_ejection_percent: 10,
        ..Outlier::default()
    }
}

fn unlimited() -> Outlier {
    Outlier {
        max_ejection_percent: 100,
        ..Outlier::default()
    }
}

fn all(group: &Group) -> impl Iterator<Item = BackendIndex> {
    (0..group.backends().len() as u32).map(BackendIndex)
}

#[test]
fn ten_percent_of_three_is_none_unless_one_may_always() {
    let envoy = tenth();
    let shares = [1, 3, 9, 10, 19, 20].map(|backends| ejected_max(&envoy, backends));
    assert_eq!(shares, [0, 0, 0, 1, 1, 2]);
    let always = Outlier {
        always_eject_one: true,
        ..envoy
    };
    let shares = [1, 2, 9, 10, 20].map(|backends| ejected_max(&always, backends));
    assert_eq!(shares, [0, 1, 1, 1, 2]);
}

proptest! {
    #[test]
    fn no_more_are_out_than_may_be(backends in 1_usize..60, percent in 0_u32..=100) {
        let outlier = Outlier { max_ejection_percent: percent, ..Outlier::default() };
        let group = group(backends, outlier);
        let done = all(&group).filter(|index| reserve(&group, *index));
        let most = (backends * percent as usize / 100).min(backends - 1);
        prop_assert_eq!(done.count(), most);
        prop_assert_eq!(ejected(&group), most);
        for index in all(&group).take(most) {
            prop_assert!(!reserve(&group, index));
        }
        if most > 0 {
            group.backends()[0].standing.readmit();
            prop_assert_eq!(ejected(&group), most - 1);
            prop_assert!(reserve(&group, BackendIndex(0)));
        }
    }
}

const WORKER: WorkerId = WorkerId(0);

fn conclude(group: &Group, index: BackendIndex, outcome: ExchangeResult) -> Option<EjectionCause> {
    group
        .judge()
        .record_result(index, WORKER, outcome, || ClientMark::from(1), 0)?;
    let reputation = group.backends()[index.index()].load.reputation();
    reputation.ejection()?.total_cause()
}

/// Takes a backend out of rotation as a run of errors does, if that is allowed.
fn reserve(group: &Group, index: BackendIndex) -> bool {
    let backend = &group.backends()[index.index()];
    group
        .judge()
        .reserve_ejection(backend, EjectionCause::ServerFailures)
}

fn ejected(group: &Group) -> usize {
    let backends = group.backends().iter();
    backends
        .filter(|backend| backend.standing.is_ejected())
        .count()
}

/// Gives each backend in turn a request, `rounds` times; ejected ones get none.
fn serve(
    group: &Group,
    rounds: usize,
    outcome: impl Fn(BackendIndex) -> ExchangeResult,
) -> Vec<usize> {
    let mut requests = vec![0; group.backends().len()];
    for index in (0..rounds).flat_map(|_| all(group)) {
        if !group.backends()[index.index()].standing.is_ejected() {
            requests[index.index()] += 1;
            conclude(group, index, outcome(index));
        }
    }
    requests
}

#[test]
fn backends_that_return_500_are_ejected_while_another_responds_well() {
    for (well, broken, most) in [(1, 1, 10), (1, 2, 20), (1, 20, 150), (9, 1, 10), (40, 1, 5)] {
        let group = group(well + broken, unlimited());
        let requests = serve(&group, 300, |index| {
            if index.index() < well {
                ExchangeResult::Responded
            } else {
                ExchangeResult::ServerFailed
            }
        });
        assert_eq!(ejected(&group), broken);
        let spent = requests[well..].iter().max();
        assert!(spent <= Some(&most), "{well} well: {requests:?}");
    }
}

#[test]
fn a_500_of_all_backends_ejects_none() {
    for backends in 1..5 {
        let group = group(backends, Outlier::default());
        serve(&group, 10, |_| ExchangeResult::Responded);
        serve(&group, 1000, |_| ExchangeResult::ServerFailed);
        assert_eq!(ejected(&group), 0, "of {backends}");
        // All requests go to one backend, so there are no results of the others.
        for _ in 0..1000 {
            conclude(&group, BackendIndex(0), ExchangeResult::ServerFailed);
        }
        assert_eq!(ejected(&group), 0, "of {backends}");
    }
}

#[test]
fn a_share_of_500_that_all_backends_have_ejects_none() {
    for percent in [10, 30, 50, 80, 95] {
        let group = group(3, Outlier::default());
        let mut state = 1_u64;
        for index in (0..30_000).flat_map(|_| all(&group)) {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let outcome = if (state >> 33) % 100 < percent {
                ExchangeResult::ServerFailed
            } else {
                ExchangeResult::Responded
            };
            conclude(&group, index, outcome);
        }
        assert_eq!(ejected(&group), 0, "{percent} percent");
    }
}

#[test]
fn an_outage_of_all_backends_ejects_one_at_most() {
    for outcome in [ExchangeResult::ConnectFailed, ExchangeResult::NoResponse] {
        let group = group(5, Outlier::default());
        serve(&group, 10, |_| ExchangeResult::Responded);
        serve(&group, 1000, |_| outcome);
        assert!(ejected(&group) <= 1, "{outcome:?}");
    }
}

#[test]
fn backends_that_do_not_respond_are_ejected_but_for_the_last() {
    for (outcome, most) in [
        (ExchangeResult::ConnectFailed, 3),
        (ExchangeResult::NoResponse, 20),
    ] {
        let group = group(3, unlimited());
        let spent = serve(&group, 100, |index| match index.0 {
            0 => ExchangeResult::Responded,
            _ => outcome,
        });
        assert!(
            spent[1..].iter().max() <= Some(&most),
            "{outcome:?}: {spent:?}"
        );
        for _ in 0..100 {
            conclude(&group, BackendIndex(0), outcome);
        }
        assert_eq!(ejected(&group), 2);
    }
}

#[test]
fn one_that_fails_its_check_is_not_the_last_that_can_be_used() {
    let group = group(2, Outlier::default());
    group.backends()[1].standing.set(Availability {
        available: false,
        ..Availability::default()
    });
    assert!(!reserve(&group, BackendIndex(0)));
    assert!(reserve(&group, BackendIndex(1)));
}

#[test]
fn only_a_backend_that_refuses_connections_is_ejected_over_the_share() {
    let group = group(10, tenth());
    assert!(reserve(&group, BackendIndex(0)));
    let fail = |index, outcome| {
        let mut outcomes = std::iter::repeat_n(outcome, 20);
        outcomes.find_map(|outcome| {
            conclude(&group, BackendIndex(9), ExchangeResult::Responded);
            conclude(&group, index, outcome)
        })
    };
    assert_eq!(fail(BackendIndex(1), ExchangeResult::NoResponse), None);
    let cause = Some(EjectionCause::ConnectFailures);
    assert_eq!(fail(BackendIndex(2), ExchangeResult::ConnectFailed), cause);
    group.backends()[0].standing.readmit();
    group.backends()[2].standing.readmit();
    let cause = Some(EjectionCause::NoResponses);
    assert_eq!(fail(BackendIndex(1), ExchangeResult::NoResponse), cause);
}

#[test]
fn concurrent_ejections_never_exceed_the_share() {
    for _ in 0..50 {
        let group = group(20, tenth());
        std::thread::scope(|scope| {
            for first in 0..4_u32 {
                let group = &group;
                scope.spawn(move || {
                    for index in (0..20).map(|step| BackendIndex((first * 5 + step) % 20)) {
                        reserve(group, index);
                    }
                });
            }
        });
        assert!(ejected(&group) <= 2);
    }
}

#[test]
fn concurrent_ejections_leave_one_backend() {
    for _ in 0..200 {
        let group = group(4, Outlier::default());
        std::thread::scope(|scope| {
            for index in all(&group) {
                let group = &group;
                scope.spawn(move || reserve(group, index));
            }
        });
        assert!(ejected(&group) < 4);
    }
}

#[test]
fn responses_never_leave_only_backups() {
    let mut group = group(3, Outlier::default());
    group.parts_mut().backends[2].tier = crate::table::Tier::new(1, 0);
    let fail = |index: u32, outcome| {
        let outcomes = std::iter::repeat_n(outcome, 20);
        conclude(&group, BackendIndex(2), ExchangeResult::Responded);
        let mut causes =
            outcomes.filter_map(|outcome| conclude(&group, BackendIndex(index), outcome));
        causes.next()
    };
    let cause = Some(EjectionCause::NoResponses);
    assert_eq!(fail(0, ExchangeResult::NoResponse), cause);
    assert_eq!(fail(1, ExchangeResult::NoResponse), None);
    let cause = Some(EjectionCause::ConnectFailures);
    assert_eq!(fail(1, ExchangeResult::ConnectFailed), cause);
}

#[test]
fn ejection_by_another_node_is_half_of_the_evidence() {
    let failures = |is_ejected_elsewhere| {
        let group = group(3, Outlier::default());
        let reputation = group.backends()[0].load.reputation();
        reputation.set_ejected_elsewhere(is_ejected_elsewhere);
        serve(&group, 50, |_| ExchangeResult::Responded);
        assert_eq!(ejected(&group), 0);
        let requests = serve(&group, 50, |index| match index.0 {
            0 => ExchangeResult::ServerFailed,
            _ => ExchangeResult::Responded,
        });
        requests[0]
    };
    assert_eq!((failures(false), failures(true)), (10, 6));
}
