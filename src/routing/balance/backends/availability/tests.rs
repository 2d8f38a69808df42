//! Tests of the availability of one backend: its values are read back as set, and its
//! consecutive failures are counted.

use proptest::prelude::*;
use weir_base::id::WorkerId;

use super::*;
use crate::backends::judgement::EjectionCause;

const FIVE: ConsecutiveLimits = ConsecutiveLimits {
    server: 5,
    connect: 3,
    broken: 5,
    few_clients: 0,
};

const STATES: [BackendState; 3] = [
    BackendState::Drain,
    BackendState::Maint,
    BackendState::Ready,
];

fn cell() -> BackendAvailability {
    AvailabilityBoard::default().claim(0)
}

fn notes(
    cell: &BackendAvailability,
    outcomes: &[ExchangeResult],
    thresholds: &ConsecutiveLimits,
) -> Vec<EjectionCause> {
    let notes = outcomes.iter().map(|outcome| (*outcome, 1));
    notes_of(cell, &notes.collect::<Vec<_>>(), thresholds)
}

/// Records results, each with the number of its client.
fn notes_of(
    cell: &BackendAvailability,
    results: &[(ExchangeResult, u64)],
    limits: &ConsecutiveLimits,
) -> Vec<EjectionCause> {
    let group = GroupStanding::default();
    let note = |(outcome, client): &(ExchangeResult, u64)| {
        cell.succeeded(*outcome);
        if outcome.is_success() {
            return None;
        }
        let client = ClientMark::from(*client);
        Some(cell.failed(*outcome, client, limits, &group)?.cause)
    };
    results.iter().filter_map(note).collect()
}

proptest! {
    #[test]
    fn availability_round_trips_and_keeps_an_ejection(
        available in any::<bool>(),
        state in prop::sample::select(STATES.to_vec()),
        ramp in 1_u8..=RAMP_FULL,
        capacity in proptest::option::of(any::<u32>()),
        released in any::<bool>(),
        others in any::<u16>(),
        ejected in any::<bool>(),
        refused in any::<bool>(),
    ) {
        let cell = cell();
        let standing = Availability { available, refused, state, released, ramp, capacity, others };
        if ejected {
            prop_assert!(cell.set_ejected(true));
        }
        cell.set(standing);
        prop_assert_eq!(cell.get(), standing);
        prop_assert_eq!(cell.is_ejected(), ejected);
        prop_assert_eq!(cell.word().is_up(), available && !ejected);
        let plain = !ejected && standing == Availability::default();
        prop_assert_eq!(cell.word().is_plain(), plain);
        cell.readmit();
        prop_assert_eq!(cell.get(), standing);
        prop_assert!(!cell.is_ejected());
    }

    #[test]
    fn a_load_is_felt_the_more_the_less_the_ramp(load in 0_u32..1_000_000, ramp in 1_u8..100) {
        let cell = cell();
        prop_assert_eq!(cell.word().scaled(load), load);
        cell.set(Availability { ramp, ..Availability::default() });
        let felt = cell.word().scaled(load);
        prop_assert_eq!(felt, u32::try_from(u64::from(load) * 100 / u64::from(ramp)).unwrap());
        prop_assert!(felt >= load);
        cell.set(Availability { others: 7, ..Availability::default() });
        prop_assert_eq!(cell.word().felt(load), load + 7);
    }

    #[test]
    fn it_trips_exactly_at_multiples_of_a_row(
        responses in proptest::collection::vec(any::<bool>(), 0..200),
        threshold in 1_u32..7,
    ) {
        let cell = cell();
        let thresholds = ConsecutiveLimits { server: threshold, ..ConsecutiveLimits::default() };
        let mut row = 0;
        for good in responses {
            let outcome = if good {
                ExchangeResult::Responded
            } else {
                ExchangeResult::ServerFailed
            };
            row = if good { 0 } else { row + 1 };
            let expected = row > 0 && row % threshold == 0;
            let found = notes(&cell, &[outcome], &thresholds);
            prop_assert_eq!(found, vec![EjectionCause::ServerFailures; usize::from(expected)]);
        }
    }
}

#[test]
fn rows_of_different_kinds_are_counted_apart() {
    let cell = cell();
    use ExchangeResult::{ConnectFailed, Connected, Responded, ServerFailed};
    assert_eq!(notes(&cell, &[ConnectFailed; 2], &FIVE), []);
    assert_eq!(notes(&cell, &[ServerFailed; 4], &FIVE), []);
    assert_eq!(
        notes(&cell, &[Responded], &FIVE),
        [],
        "an answer ends one row"
    );
    let third = notes(&cell, &[ConnectFailed], &FIVE);
    assert_eq!(
        third,
        [EjectionCause::ConnectFailures],
        "but not that of connects"
    );
    assert_eq!(notes(&cell, &[Connected, ConnectFailed], &FIVE), []);
    let fifth = notes(&cell, &[ServerFailed; 3], &FIVE);
    assert_eq!(fifth, []);
    assert_eq!(
        notes(&cell, &[ServerFailed; 2], &FIVE),
        [EjectionCause::ServerFailures]
    );
    let off = ConsecutiveLimits::default();
    assert_eq!(notes(&cell, &[ServerFailed; 100], &off), []);
}

#[test]
fn requests_without_a_response_are_a_row_of_their_own() {
    let cell = cell();
    use ExchangeResult::{NoResponse, Responded, ServerFailed};
    assert_eq!(notes(&cell, &[ServerFailed; 4], &FIVE), []);
    assert_eq!(
        notes(&cell, &[NoResponse], &FIVE),
        [EjectionCause::ServerFailures]
    );
    assert_eq!(
        notes(&cell, &[NoResponse; 4], &FIVE),
        [EjectionCause::NoResponses]
    );
    assert!(cell.is_unresponsive(&FIVE));
    assert_eq!(
        notes(&cell, &[Responded, NoResponse, NoResponse], &FIVE),
        []
    );
    assert!(!cell.is_unresponsive(&FIVE));
}

#[test]
fn a_row_knows_what_its_group_had_done_when_it_began() {
    let (cell, group) = (cell(), GroupStanding::new(2));
    let workers = [WorkerId(0), WorkerId(1)];
    let results = |well, failed| Results {
        well,
        failed,
        no_response: 0,
    };
    for worker in workers {
        group.count(worker, ExchangeResult::Responded);
        group.count(worker, ExchangeResult::ServerFailed);
    }
    let client = ClientMark::from(1);
    let fail = || cell.failed(ExchangeResult::ServerFailed, client, &FIVE, &group);
    assert_eq!([fail(), fail()], [None; 2]);
    for worker in workers {
        group.count(worker, ExchangeResult::Responded);
    }
    group.count(workers[0], ExchangeResult::BrokeOff);
    assert_eq!([fail(), fail()], [None; 2]);
    let row = fail().unwrap();
    assert_eq!((row.length, row.group_at_start), (5, results(2, 2)));
    assert_eq!(group.results().since(row.group_at_start), results(1, 1));
    group.count(workers[0], ExchangeResult::BrokeOff);
    group.count(workers[0], ExchangeResult::BrokeOff);
    let since = group.results().since(row.group_at_start);
    assert_eq!(since, results(0, 3), "never less than nothing");
}

#[test]
fn a_slot_that_changes_hands_begins_again() {
    let mut standings = AvailabilityBoard::default();
    let old = standings.claim(700);
    let before = standings.clone();
    old.set(Availability {
        available: false,
        refused: true,
        state: BackendState::Maint,
        released: true,
        ramp: 7,
        capacity: Some(0),
        others: 9,
    });
    old.set_ejected(true);
    assert_eq!(notes(&old, &[ExchangeResult::ConnectFailed; 2], &FIVE), []);
    assert!(!before.word(700).is_up(), "a clone shares");
    let new = standings.claim(700);
    assert!(new.word().is_plain());
    assert_eq!(notes(&new, &[ExchangeResult::ConnectFailed], &FIVE), []);
    assert!(standings.word(1_000_000).is_plain());
    assert!(standings.memory_bytes() > 0);
}

#[test]
fn responses_that_break_off_are_a_row_of_their_own() {
    let cell = cell();
    let four = [ExchangeResult::Responded, ExchangeResult::BrokeOff].repeat(4);
    assert_eq!(notes(&cell, &four, &FIVE), []);
    let whole = [ExchangeResult::Responded, ExchangeResult::Whole];
    assert_eq!(notes(&cell, &whole, &FIVE), []);
    assert_eq!(notes(&cell, &four, &FIVE), [], "the row began anew");
    let fifth = [ExchangeResult::Responded, ExchangeResult::BrokeOff];
    assert_eq!(
        notes(&cell, &fifth, &FIVE),
        [EjectionCause::BrokenResponses]
    );
    cell.readmit();
    assert_eq!(notes(&cell, &four, &FIVE), []);
}

#[test]
fn failures_of_few_clients_do_not_count() {
    use ExchangeResult::{BrokeOff, NoResponse, Responded, ServerFailed};
    let limits = ConsecutiveLimits {
        few_clients: 2,
        ..FIVE
    };
    let row = |result, clients: std::ops::Range<u64>, length: usize| {
        let clients = clients.cycle().take(length);
        clients.map(|client| (result, client)).collect::<Vec<_>>()
    };
    for result in [BrokeOff, NoResponse, ServerFailed] {
        let cell = cell();
        assert_eq!(notes_of(&cell, &row(result, 0..2, 1000), &limits), []);
        assert_eq!(
            notes_of(&cell, &row(result, 2..3, 4), &limits),
            [],
            "four of a third"
        );
        assert!(!notes_of(&cell, &row(result, 3..4, 1), &limits).is_empty());
        cell.readmit();
        assert_eq!(notes_of(&cell, &row(result, 0..100, 6), &limits), []);
        assert_eq!(notes_of(&cell, &row(result, 100..101, 1), &limits).len(), 1);
    }
    // A client that has left has no address, and does not count as a different client.
    let cell = cell();
    let fail = |client| cell.failed(ServerFailed, client, &limits, &GroupStanding::default());
    for _ in 0..100 {
        let clients = [
            ClientMark::from(1),
            ClientMark::from(2),
            ClientMark::from(None),
        ];
        assert_eq!(clients.map(fail), [None; 3]);
    }
    cell.succeeded(Responded);
}
