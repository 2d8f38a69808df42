//! The rules of the adaptive policy, one by one. The simulator tests them together.

use weir_base::decision::SelectionReason;
use weir_telemetry::outcome::Outcome;

use super::*;
use crate::backends::availability::ClientMark;
use crate::backends::judgement::{
    AttemptProgress, Impairment, ProbedLoad, RequestProfile, UrlClass,
};

const SECOND: u64 = 1_000_000;
const WORKER: WorkerId = WorkerId(0);

/// A group, and a clock that advances with each response.
struct Bench {
    group: Group,
    now: u64,
    reason: SelectionReason,
}

impl Bench {
    fn new(backends: usize) -> Bench {
        Bench::with(even(PolicyKind::Adaptive, backends))
    }

    fn with(group: Group) -> Bench {
        Bench {
            group,
            now: 1000 << 20,
            reason: SelectionReason::Policy,
        }
    }

    fn send(&self, backend: u32, count: usize) -> Vec<AttemptProgress> {
        let profile = RequestProfile {
            class: UrlClass::from(0),
            client: ClientMark::from(0),
            is_repeatable: true,
        };
        let index = BackendIndex(backend);
        let send = |_| {
            let mut progress =
                AttemptProgress::begin(&self.group, index, WORKER, profile, self.reason, self.now);
            progress.await_response(&self.group, index, self.now);
            progress
        };
        (0..count).map(send).collect()
    }

    fn respond(&self, backend: u32, progress: &mut AttemptProgress, status: u16, micros: u64) {
        let outcome = Outcome::from_status(status);
        progress.responded(
            &self.group,
            BackendIndex(backend),
            outcome,
            micros,
            self.now,
        );
    }

    fn exchange(&mut self, backend: u32, status: u16, micros: u64) {
        let mut progress = self.send(backend, 1).remove(0);
        self.now += 2000;
        self.respond(backend, &mut progress, status, micros);
        progress.completed(&self.group, BackendIndex(backend), micros, self.now);
        progress.end(&self.group, BackendIndex(backend));
    }

    /// Lets each backend respond a hundred times with this status, after this many milliseconds.
    fn teach(&mut self, responses: &[(u16, u64)]) {
        for _ in 0..100 {
            for (backend, (status, millis)) in (0..).zip(responses) {
                self.exchange(backend, *status, millis * 1000);
            }
        }
    }

    /// Returns the share of each backend in 1,200 picks, in percent.
    fn shares(&self) -> Vec<usize> {
        let mut state = seeded(7);
        let ask = PickRequest::new(&AttemptedBackends::NONE, self.now);
        let picks = (0..1200).map(|_| pick(&self.group, &mut state, &ask).unwrap().0);
        let counts = counts(&self.group, &picks.collect::<Vec<u32>>());
        counts.iter().map(|count| (count + 6) / 12).collect()
    }

    fn impaired(&self) -> Vec<(BackendSlot, Impairment)> {
        self.group.verdicts().impaired(|_| false)
    }
}

#[test]
fn slow_backend_is_impaired_until_the_others_are_busy() {
    let mut bench = Bench::new(3);
    bench.teach(&[(200, 5), (200, 300), (200, 5)]);
    assert_eq!(bench.shares(), [50, 0, 50]);
    assert!(matches!(
        bench.impaired()[..],
        [(BackendSlot(1), Impairment::Slow(5.0..))]
    ));
    let _busy = [bench.send(0, 4), bench.send(2, 4)];
    assert_eq!(bench.shares(), [0, 100, 0]);
}

#[test]
fn backend_that_only_fails_is_the_last_resort() {
    let mut bench = Bench::new(3);
    bench.teach(&[(200, 20), (404, 0), (200, 20)]);
    let _busy = [bench.send(0, 500), bench.send(2, 500)];
    assert!(bench.shares()[1] <= 2, "{:?}", bench.shares());
    assert!(matches!(
        bench.impaired()[..],
        [(BackendSlot(1), Impairment::Errors(0.5..))]
    ));
    bench.group.backends()[1].load.reputation().forget();
    assert_eq!(bench.shares(), [0, 100, 0]);
}

#[test]
fn what_all_backends_do_discredits_none() {
    let mut bench = Bench::new(3);
    for response in [(200, 5), (429, 5), (200, 500)] {
        bench.teach(&[response; 3]);
        assert_eq!(bench.shares(), [33; 3], "{response:?}");
    }
}

#[test]
fn differences_within_a_millisecond_are_noise() {
    let mut bench = Bench::new(3);
    for _ in 0..200 {
        for (backend, micros) in (0..).zip([100, 300, 150]) {
            bench.exchange(backend, 200, micros);
        }
    }
    assert_eq!(bench.shares(), [33; 3]);
}

#[test]
fn chance_on_a_quiet_site_is_not_reported_but_a_slow_backend_is() {
    let mut bench = Bench::new(3);
    let mut state = seeded(3);
    let mut serve = |factors: [u64; 3]| {
        bench.now += SECOND;
        let ask = PickRequest::new(&AttemptedBackends::NONE, bench.now);
        let backend = pick(&bench.group, &mut state, &ask).unwrap();
        // Pages take from 5 to 320 ms.
        let micros = 5000 << (state.random() % 7);
        bench.exchange(backend.0, 200, micros * factors[backend.index()]);
        bench.impaired()
    };
    assert!((0..5000).all(|_| serve([1, 1, 1]).is_empty()));
    assert!((0..5000).any(|_| matches!(serve([1, 30, 1])[..], [(BackendSlot(1), _)])));
}

#[test]
fn sticky_client_cannot_discredit_its_backend() {
    let mut bench = Bench::new(3);
    bench.reason = SelectionReason::Sticky;
    bench.teach(&[(200, 5), (404, 5), (200, 500)]);
    assert_eq!(bench.shares(), [33; 3]);
}

#[test]
fn lone_fast_backend_gets_at_most_twice_its_share() {
    let mut bench = Bench::new(5);
    bench.teach(&[(200, 0), (200, 50), (200, 50), (200, 50), (200, 50)]);
    assert!(
        (30..=43).contains(&bench.shares()[0]),
        "{:?}",
        bench.shares()
    );
}

#[test]
fn light_backend_does_not_inherit_the_turns_of_a_heavy_one() {
    let mut bench = Bench::with(weighted(PolicyKind::Adaptive, &[2, 48, 50]));
    bench.teach(&[(200, 5), (200, 5), (404, 5)]);
    assert!(matches!(bench.shares()[..], [3..=5, _, 0..=1]));
    bench.group.backends()[2].standing.set_ejected(true);
    assert!(matches!(bench.shares()[..], [3..=5, _, 0]));
}

#[test]
fn light_backend_that_alone_is_fast_gets_at_most_twice_its_share() {
    let mut bench = Bench::with(weighted(PolicyKind::Adaptive, &[4, 48, 48]));
    bench.teach(&[(200, 0), (200, 50), (200, 50)]);
    assert!(matches!(bench.shares()[..], [4..=11, _, _]));
}

#[test]
fn absurd_reported_time_is_outlived() {
    let bench = Bench::new(2);
    let reputation = bench.group.backends()[0].load.reputation();
    reputation.observe_pace(0.0, bench.now);
    (0..300).for_each(|_| reputation.observe_pace(1.0, bench.now));
    assert!((0.99..1.01).contains(&reputation.pace()));
}

#[test]
fn streams_stop_counting_when_they_are_old() {
    let mut bench = Bench::new(2);
    for progress in &mut bench.send(0, 50) {
        bench.respond(0, progress, 200, 1000);
    }
    assert_eq!(bench.shares(), [0, 100]);
    bench.now += 3 * SECOND;
    assert_eq!(bench.shares(), [50, 50]);
}

#[test]
fn backend_that_fails_quickly_does_not_look_idle_to_any_policy() {
    for policy in policies() {
        let mut bench = Bench::with(even(policy, 3));
        if bench.group.policy().ranks_by_load() {
            bench.teach(&[(200, 20), (404, 0), (200, 20)]);
            load(&bench.group, 0, 50);
            load(&bench.group, 2, 50);
            assert!(bench.shares()[1] <= 2, "{policy:?}: {:?}", bench.shares());
        }
    }
}

/// Each client sends its next request when the last one ends. The durations are exponential.
#[test]
fn weights_are_shares_at_any_concurrency() {
    const REQUESTS: usize = 4000;
    let large: Vec<u16> = [5].into_iter().chain([3, 7].repeat(9)).chain([5]).collect();
    for weights in [&[5, 95][..], &[30, 70], &large] {
        for clients in [1, 2, 10, 30, 100] {
            let mut bench = Bench::with(weighted(PolicyKind::Adaptive, weights));
            let mut state = seeded(clients as u64);
            let mut in_flight = std::collections::BTreeMap::new();
            let mut count = 0;
            for number in 0..REQUESTS {
                let ask = PickRequest::new(&AttemptedBackends::NONE, bench.now);
                let index = pick(&bench.group, &mut state, &ask).unwrap();
                count += usize::from(index.0 == 0);
                let micros = (-50e3 * (state.random() as f64 / u64::MAX as f64).ln()) as u64;
                let progress = bench.send(index.0, 1).remove(0);
                in_flight.insert((bench.now + micros, number), (index, progress, micros));
                if in_flight.len() == clients {
                    let ((end, _), (index, mut progress, micros)) = in_flight.pop_first().unwrap();
                    bench.now = end;
                    bench.respond(index.0, &mut progress, 200, micros);
                    progress.completed(&bench.group, index, micros, end);
                    progress.end(&bench.group, index);
                }
            }
            let percent = 100.0 * count as f64 / REQUESTS as f64;
            let weight = f64::from(weights[0]);
            assert!(
                (percent - weight).abs() <= f64::max(1.0, weight / 10.0),
                "{weights:?}, {clients} clients: {percent:.1} %"
            );
        }
    }
}

#[test]
fn requests_count_longer_in_a_group_whose_responses_take_long() {
    let mut bench = Bench::new(2);
    bench.teach(&[(200, 3000); 2]);
    bench.now += 3 * SECOND;
    bench.respond(0, &mut bench.send(0, 1)[0], 200, 1000);
    bench.now += 10 * SECOND;
    assert_eq!(bench.shares(), [0, 100]);
}

#[test]
fn backend_is_not_reported_without_a_better_one() {
    let mut bench = Bench::new(2);
    bench.teach(&[(200, 5), (200, 300)]);
    assert_eq!(bench.impaired().len(), 1);
    bench.group.backends()[0].standing.set_ejected(true);
    assert_eq!(bench.impaired(), []);
}

#[test]
fn load_of_other_nodes_is_assumed_to_equal_our_own() {
    let share_of_slow = |nodes| {
        let mut policy = PolicySettings::from(PolicyKind::Adaptive);
        policy.adaptive.nodes = nodes;
        let mut bench = Bench::with(even(policy, 2));
        bench.teach(&[(200, 300), (200, 5)]);
        let _busy = bench.send(1, 1);
        bench.shares()[0]
    };
    assert!(share_of_slow(1) <= 2);
    assert_eq!(share_of_slow(4), 100);
}

#[test]
fn load_that_other_nodes_report_counts() {
    let bench = Bench::new(3);
    for (backend, others) in (0..).map(BackendIndex).zip([30, 10, 30]) {
        bench
            .group
            .judge()
            .record_remote_load(backend, others, bench.now);
    }
    assert_eq!(bench.shares(), [0, 100, 0]);
}

#[test]
fn new_backend_gets_only_its_share_of_relayed_connections() {
    let bench = Bench::new(3);
    (1..3).for_each(|backend| load(&bench.group, backend, 1000));
    assert_eq!(bench.shares(), [33; 3]);
}

#[test]
fn backend_that_returns_during_a_pick_is_chosen() {
    let ask = PickRequest::new(&AttemptedBackends::NONE, SECOND);
    let picked = pick_returning(&even(PolicyKind::Adaptive, 1), &mut seeded(7), &ask);
    assert_eq!(picked, Ok(BackendIndex(0)));
}

/// The last backend of one round of probes may be the first of the next.
#[test]
fn busy_backend_is_impaired_although_no_other_was_probed_lately() {
    for backends in [3, 40] {
        let group = changed(PolicyKind::Adaptive, &vec![1; backends], |_, _| {});
        let load = ProbedLoad {
            in_flight: 40,
            latency_micros: None,
        };
        let mut state = seeded(5);
        let ask = PickRequest::new(&AttemptedBackends::NONE, 1_000_000);
        for probes in 1..=16 {
            group.judge().record_probe(BackendIndex(0), load, 1_000_000);
            let picked = pick(&group, &mut state, &ask).unwrap();
            assert_ne!(
                picked,
                BackendIndex(0),
                "{probes} probes, {backends} backends"
            );
        }
    }
}

#[test]
fn busy_backend_is_impaired_although_it_has_most_of_the_weight() {
    for backends in [16, 17] {
        let mut weights = vec![1; backends];
        weights[0] = 50;
        let bench = Bench::with(changed(PolicyKind::Adaptive, &weights, |_, _| {}));
        assert!(
            (72..=80).contains(&bench.shares()[0]),
            "idle, of {backends}"
        );
        let _busy = bench.send(0, 100);
        assert_eq!(bench.shares()[0], 0, "busy, of {backends}");
    }
}
