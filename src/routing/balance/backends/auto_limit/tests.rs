//! The rules of the limit, one at a time. The scoreboard of the simulator shows what they gain.

use super::detector::Detector;
use super::peers::PeerLimits;
use super::*;
use crate::backends::queue::caps::ClientLoss;

const USUAL: Duration = Duration::from_millis(100);
const FIRST: BackendSlot = BackendSlot(0);
const SECOND: BackendSlot = BackendSlot(1);

fn page() -> UrlClass {
    UrlClass::from(0)
}

fn files() -> UrlClass {
    UrlClass::from(1)
}

fn reports() -> UrlClass {
    UrlClass::from(3)
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn response(client: u64, took: Duration) -> ResponseWait {
    ResponseWait {
        backend: FIRST,
        has_affinity: false,
        class: page(),
        client: client.into(),
        took,
        end: WaitOutcome::Served,
        is_mostly_served: true,
        usual: Some(USUAL),
        is_reliable: true,
    }
}

/// Returns the detector after three seconds of responses, of which every fourth is abandoned by one
/// of `lost` clients. `took` gives the milliseconds of each by its number.
fn detector(lost: u64, took: impl Fn(u64) -> u64) -> Detector {
    let mut detector = Detector::default();
    for number in 0..120 {
        let mut sample = response(100 + number, millis(took(number)));
        if number % 4 == 3 {
            sample.client = (number / 4 % lost).into();
            sample.end = WaitOutcome::Left;
        }
        detector.record(&sample, millis(10_000 + 25 * number));
    }
    detector
}

/// Returns a limit for a delay of two seconds that began at time zero.
fn begin(phase: LimitPhase, backend: Option<BackendSlot>) -> ActiveLimit {
    let evidence = Evidence {
        class: page(),
        usual: USUAL,
        delay: millis(2000),
        patience: millis(2400),
        work: USUAL,
        bypassing: ClassSet::default(),
        has_grown: true,
        is_starved: false,
        is_from_peer: false,
    };
    let unusual = [(files(), millis(2)), (reports(), millis(1500))];
    let usual = |class| {
        let found = unusual.iter().find(|(other, _)| *other == class);
        Some(found.map_or(USUAL, |(_, time)| *time))
    };
    let mut active = ActiveLimit::new(evidence, phase, backend, usual, Duration::ZERO);
    active
        .classes_mut()
        .add_late(ClassSet::default().with(page()));
    active
}

/// Has the first backend work off its backlog, and respond three times after this long.
fn drain(active: &mut ActiveLimit, took: Duration) -> Duration {
    let mut now = Duration::ZERO;
    for took in [millis(2000), took, took, took] {
        let request = active.send(FIRST, page(), now).unwrap();
        now += took;
        active.note_served(request);
        active.record_response(request, took, now);
    }
    now
}

#[test]
fn delay_has_grown_only_if_it_rises_more_than_once() {
    let has_grown = |detector: Detector| detector.evidence().unwrap().has_grown;
    assert!(has_grown(detector(3, |number| 400 + 20 * number)));
    assert!(!has_grown(detector(3, |number| 3000 + 200 * (number % 7))));
}

#[test]
fn evidence_needs_three_lost_clients_and_no_prompt_response() {
    assert_eq!(detector(2, |number| 400 + 20 * number).evidence(), None);
    let one_is_prompt = |number| {
        if number == 116 {
            100
        } else {
            400 + 20 * number
        }
    };
    assert_eq!(detector(3, one_is_prompt).evidence(), None);
}

/// Returns the loss after six seconds in which clients leave before their responses. Every tenth is
/// `served` instead, which gives the client and the milliseconds.
fn starve(is_mostly_served: bool, served: impl Fn(u64) -> (u64, u64)) -> ClientLoss {
    let mut state = LimitState::default();
    for number in 0..120 {
        let (client, took, end) = match number % 10 {
            9 => (served(number).0, served(number).1, WaitOutcome::Served),
            8 => (number, 3000, WaitOutcome::Wasted),
            _ => (number, 2000, WaitOutcome::Left),
        };
        let sample = ResponseWait {
            end,
            is_mostly_served,
            ..response(client, millis(took))
        };
        state.advance(millis(10_000 + 50 * number));
        state.record(&sample);
    }
    state.loss()
}

#[test]
fn loss_is_total_unless_patient_or_several_clients_are_served() {
    let is_total = |loss| loss == ClientLoss::Total;
    assert!(is_total(starve(true, |_| (500, 100))), "one client");
    assert!(!is_total(starve(false, |_| (500, 100))), "long polls");
    assert!(!is_total(starve(true, |_| (500, 3000))), "patient");
    assert!(!is_total(starve(true, |own| (own, 1900))), "several");
}

#[test]
fn drain_is_not_refuted_before_a_client_is_served() {
    let mut active = begin(LimitPhase::Draining, None);
    let mut now = Duration::ZERO;
    for is_served in [false; 30].into_iter().chain([true]) {
        assert_eq!(active.conclusion(now), None);
        let request = active.send(FIRST, page(), now).unwrap();
        now += millis(3000);
        active.note_waiting(true, now);
        if is_served {
            active.note_served(request);
        }
        active.record_response(request, millis(3000), now);
    }
    assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
}

#[test]
fn backend_gets_one_request_and_ever_rarer_probes_until_the_proof() {
    let mut active = begin(LimitPhase::Draining, None);
    let sent: Vec<u64> = (0..12)
        .filter(|second| {
            let now = millis(1000 * second);
            active.has_room(FIRST, page(), now) && active.send(FIRST, page(), now).is_some()
        })
        .collect();
    assert_eq!(sent, [0, 1, 3, 7, 11]);
    assert!(active.send(FIRST, files(), millis(11_000)).is_none());
    // Without any response, it lasts while probes are needed.
    let conclusions = [10, 11].map(|second| active.conclusion(millis(1000 * second) + DRAIN_MAX));
    assert_eq!(conclusions, [None, Some(Conclusion::Refuted)]);
}

#[test]
fn slow_responses_without_a_queue_refute_the_limit() {
    let mut active = begin(LimitPhase::Draining, None);
    let now = drain(&mut active, millis(2000));
    assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
}

/// Returns the reports of this many nodes that need the limit.
fn peers(count: u32, now: Duration) -> PeerLimits {
    let need = LimitNeed {
        is_proved: false,
        undelayed: None,
        patience: millis(2400),
    };
    let mut peers = PeerLimits::default();
    for _ in 0..count {
        peers.receive(need, now);
    }
    peers
}

#[test]
fn probes_of_a_drain_are_rare_in_a_cluster_with_a_long_backlog() {
    // A node that has joined knows only how long it has had no response.
    for (count, delay, now, seconds) in [(0, 40, 0, 1), (1, 40, 0, 10), (1, 2, 0, 1), (1, 2, 12, 6)]
    {
        let evidence = Evidence {
            delay: Duration::from_secs(delay),
            ..begin(LimitPhase::Draining, None).evidence()
        };
        let usual = |_| Some(USUAL);
        let mut active =
            ActiveLimit::new(evidence, LimitPhase::Draining, None, usual, Duration::ZERO);
        active.classes_mut().add_late(ClassSet::ALL);
        let now = Duration::from_secs(now);
        active.follow(&peers(count, now), now);
        active.send(FIRST, page(), now).unwrap();
        let due = now + Duration::from_secs(seconds);
        let rooms = [due - millis(1), due].map(|time| active.room(FIRST, time));
        assert_eq!(rooms, [0, 1], "{count} peers, {delay} s, at {now:?}");
    }
}

#[test]
fn nodes_leave_a_drain_together() {
    let mut active = begin(LimitPhase::Draining, None);
    active.follow(&peers(1, Duration::ZERO), Duration::ZERO);
    let now = drain(&mut active, millis(2000));
    assert_eq!((active.conclusion(now), active.need(now)), (None, None));
    active.follow(&peers(0, now), now);
    assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
    let relapse = active.relapse_delay(Conclusion::Refuted, now);
    assert_eq!(relapse, Some(2 * (millis(2000) - USUAL)));
}

#[test]
fn first_node_of_a_drain_pauses_causes_once_another_has_joined_but_is_not_kept_by_it() {
    for is_from_peer in [false, true] {
        let evidence = Evidence {
            is_from_peer,
            ..begin(LimitPhase::Draining, None).evidence()
        };
        let (usual, start) = (|_| Some(USUAL), Duration::ZERO);
        let mut active = ActiveLimit::new(evidence, LimitPhase::Draining, None, usual, start);
        active
            .classes_mut()
            .add_late(ClassSet::default().with(page()));
        let mut peers = PeerLimits::default();
        peers.note_follower(start);
        active.follow(&peers, start);
        assert_eq!(
            active.pressure(ClientLoss::Rare, start).is_some(),
            !is_from_peer
        );
        let now = drain(&mut active, millis(2000));
        peers.note_follower(now);
        active.follow(&peers, now);
        assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
    }
}

#[test]
fn class_that_has_not_met_the_delay_cannot_prove_the_limit() {
    for (longest, phase) in [(150, LimitPhase::Draining), (2000, LimitPhase::Limiting)] {
        let mut active = begin(LimitPhase::Draining, None);
        active
            .classes_mut()
            .add_late(ClassSet::default().with(files()));
        let times = [(files(), millis(longest))].into_iter();
        active.classes_mut().set_history(ClassSet::ALL, times);
        let mut now = Duration::ZERO;
        for _ in 0..5 {
            let request = active.send(FIRST, files(), now).unwrap();
            now += millis(150);
            active.record_response(request, millis(150), now);
        }
        assert_eq!(active.phase(), phase, "{longest} ms");
    }
}

#[test]
fn resumed_limit_does_not_take_a_backlog_for_the_base_time() {
    let evidence = Evidence {
        delay: Duration::ZERO,
        patience: 8 * USUAL,
        ..begin(LimitPhase::Draining, None).evidence()
    };
    let mut active = ActiveLimit::resume(evidence, ClassSet::ALL, 1.0, Duration::ZERO);
    let mut now = Duration::ZERO;
    for took in [millis(9000), USUAL, millis(1000)] {
        let request = active.send(FIRST, page(), now).unwrap();
        now += took;
        active.record_response(request, took, now);
    }
    assert_eq!(active.size([FIRST].into_iter()), 1);
}

#[test]
fn refutation_of_another_node_ends_the_limit_only_where_responses_are_slow_too() {
    for (took, has_ended) in [(USUAL, false), (millis(400), true)] {
        let mut active = begin(LimitPhase::Draining, None);
        let start = drain(&mut active, USUAL);
        let mut state = LimitState::default();
        state.activate(active);
        for second in 0..15 {
            state
                .active_mut()
                .unwrap()
                .note_waiting(true, start + millis(1000 * second));
            state.advance(start + millis(1000 * second));
            let now = state.now();
            let request = state.active_mut().unwrap().send(FIRST, page(), now);
            state.end_request(request.unwrap(), Some(took), true);
        }
        assert_eq!(state.receive(LimitReport::Refutation), has_ended);
        assert_eq!(state.active().is_none(), has_ended);
        assert_eq!(state.report() == Some(LimitReport::Refutation), has_ended);
    }
}

#[test]
fn delay_is_put_down_to_other_nodes_for_thirty_responses() {
    for (is_shared, seconds) in [(false, 3), (true, 30)] {
        let mut active = begin(LimitPhase::Draining, None);
        let mut now = drain(&mut active, USUAL);
        active.follow(&peers(is_shared.into(), now), now);
        for second in 0..seconds {
            assert_eq!(active.conclusion(now), None, "second {second}");
            let is_delayed = active.pressure(ClientLoss::Rare, now).unwrap().is_delayed;
            assert_eq!(is_delayed, is_shared && second > 0);
            let request = active.send(FIRST, page(), now).unwrap();
            now += millis(1000);
            active.record_response(request, millis(1000), now);
        }
        assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
    }
}

#[test]
fn delay_stays_a_queue_while_another_node_has_quick_responses() {
    let mut active = begin(LimitPhase::Draining, None);
    let mut now = drain(&mut active, USUAL);
    assert!(active.need(now).unwrap().undelayed.is_some());
    for _ in 0..100 {
        active.follow(&peers(1, now), now);
        active.note_undelayed_peer(USUAL, now);
        active.note_waiting(true, now);
        let request = active.send(FIRST, page(), now).unwrap();
        now += millis(1000);
        active.record_response(request, millis(1000), now);
    }
    assert!(active.pressure(ClientLoss::Rare, now).unwrap().is_delayed);
    assert_eq!(active.conclusion(now), None);
    assert_eq!(active.size([FIRST].into_iter()), 1);
    let own = active.need(now).unwrap();
    assert_eq!(own.undelayed, None, "it does not repeat what others report");
}

#[test]
fn node_that_has_got_used_to_slower_backends_does_not_make_their_delay_a_queue() {
    let mut active = begin(LimitPhase::Draining, None);
    let mut now = drain(&mut active, USUAL);
    while active.conclusion(now).is_none() {
        assert!(now < Duration::from_mins(2));
        active.follow(&peers(1, now), now);
        active.note_undelayed_peer(millis(1000), now);
        let request = active.send(FIRST, page(), now).unwrap();
        now += millis(1000);
        active.record_response(request, millis(1000), now);
    }
    assert_eq!(active.conclusion(now), Some(Conclusion::Refuted));
}

#[test]
fn delays_of_other_nodes_show_a_rise_only_where_requests_are_late() {
    for (own_millis, step, has_grown) in [(900, 200, true), (900, 0, false), (100, 200, false)] {
        let mut detector = Detector::default();
        for number in 0..40 {
            let now = millis(250 * number);
            let lost = ResponseWait {
                end: WaitOutcome::Left,
                ..response(number, millis(own_millis))
            };
            detector.record(&lost, now);
            detector.record_peer_delay(millis(1000 + step * number), now);
        }
        let evidence = detector.evidence();
        assert_eq!(
            evidence.is_some_and(|found| found.has_grown),
            has_grown,
            "{own_millis}, {step}"
        );
        assert_eq!(detector.take_delay(), None, "it reports only its own");
    }
}

#[test]
fn node_that_joins_a_drain_sends_only_quick_requests_and_reports_only_its_own_need() {
    let report = begin(LimitPhase::Draining, None).need(Duration::ZERO);
    let mut detector = Detector::default();
    let confirmed = [1, 2].map(|client| {
        detector.record(&response(client, millis(900)), Duration::ZERO);
        detector.confirm(report.unwrap(), page())
    });
    assert_eq!(confirmed[0], None, "one late response may be chance");

    let usual = |class| (class == page()).then_some(USUAL);
    let evidence = confirmed[1].unwrap();
    let mut active = ActiveLimit::new(evidence, LimitPhase::Draining, None, usual, Duration::ZERO);
    active.classes_mut().add_late(detector.late_classes(1));
    assert_eq!(active.need(Duration::ZERO), None);
    assert!(!active.has_room(FIRST, reports(), Duration::ZERO));
    let now = drain(&mut active, USUAL);
    assert!(active.has_room(FIRST, reports(), now));
    assert!(active.need(now).unwrap().is_proved);
    assert_eq!(active.need(now + IDLE_MAX), None);
}

#[test]
fn node_without_a_history_joins_a_drain_unless_only_polls_are_late() {
    let need = begin(LimitPhase::Draining, None).need(Duration::ZERO);
    for (usual, joins) in [(USUAL, true), (millis(5000), false)] {
        let mut detector = Detector::default();
        for class in [reports(), page()] {
            let late = ResponseWait {
                class,
                usual: Some(usual),
                is_reliable: false,
                ..response(1, 5 * usual)
            };
            detector.record(&late, Duration::ZERO);
        }
        assert_eq!(detector.confirm(need.unwrap(), page()).is_some(), joins);
    }
}

#[test]
fn long_tolerable_delay_does_not_let_a_sudden_one_refute_the_limit() {
    let mut active = begin(LimitPhase::Draining, None);
    let mut now = drain(&mut active, USUAL);
    for took in [millis(400); 200].into_iter().chain([millis(3000); 5]) {
        active.follow(&peers(1, now), now);
        let request = active.send(FIRST, page(), now).unwrap();
        now += took;
        active.record_response(request, took, now);
        active.note_waiting(true, now);
        assert_eq!(active.conclusion(now), None, "{now:?}");
    }
}

#[test]
fn request_is_overtaken_from_the_response_to_a_later_one() {
    let mut active = begin(LimitPhase::Draining, None);
    let start = drain(&mut active, USUAL);
    let [costly, quick] = [(); 2].map(|()| active.send(FIRST, page(), start).unwrap());
    let times = [(quick, millis(300)), (costly, millis(2000))].map(|(request, took)| {
        active.record_response(request, took, start + took);
        let sample = active.take_work_sample(request, Some(took), start + took);
        sample.overtaken
    });
    assert_eq!(times, [Duration::ZERO, millis(1700)]);
}

#[test]
fn one_slow_class_among_several_late_ones_refutes_nothing() {
    let mut active = begin(LimitPhase::Draining, None);
    active
        .classes_mut()
        .add_late(ClassSet::default().with(UrlClass::from(2)));
    let now = drain(&mut active, millis(2000));
    assert_eq!(active.conclusion(now), None);
}

#[test]
fn response_acknowledges_earlier_polls_and_resizes_the_window() {
    let mut active = begin(LimitPhase::Draining, None);
    let mut now = drain(&mut active, USUAL);
    assert_eq!(active.phase(), LimitPhase::Limiting);
    let mut rooms = Vec::new();
    for took in [USUAL, USUAL, millis(500), USUAL] {
        // Only the last request of each round gets a response.
        let round = (0..active.room(FIRST, now)).map(|_| active.send(FIRST, page(), now));
        let last = round.flatten().fold(None, |_, request| Some(request));
        assert_eq!(active.room(FIRST, now), 0);
        now += took;
        active.record_response(last.unwrap(), took, now);
        rooms.push(active.room(FIRST, now));
    }
    assert_eq!(rooms, [4, 8, 5, 7]);
    assert_eq!(active.conclusion(now), None);
    assert_eq!(
        active.conclusion(now + millis(5000)),
        Some(Conclusion::Recovered)
    );
}

#[test]
fn one_quick_request_passes_a_window_full_of_slow_ones() {
    let mut active = begin(LimitPhase::Draining, None);
    let now = drain(&mut active, USUAL);
    for class in [reports(), reports(), page()] {
        assert!(active.has_room(FIRST, page(), now));
        active.send(FIRST, class, now).unwrap();
    }
    assert!(!active.has_room(FIRST, page(), now));
    assert!(!active.has_room(FIRST, reports(), now));
}

#[test]
fn cache_hit_acknowledges_only_its_own_request() {
    let mut active = begin(LimitPhase::Draining, None);
    let hit = active.send(FIRST, page(), Duration::ZERO).unwrap();
    active.record_response(hit, millis(2), millis(2));
    assert!(active.windows().is_draining(FIRST));

    let now = drain(&mut active, USUAL);
    let [first, second] = [(); 2].map(|()| active.send(FIRST, page(), now).unwrap());
    active.record_response(second, millis(2), now);
    assert_eq!(active.room(FIRST, now), 1);

    // If it overtakes nothing, it counts, or a window could not grow for quick URLs.
    active.send(FIRST, page(), now).unwrap();
    active.record_response(first, millis(2), now);
    assert_eq!(active.size([FIRST].into_iter()), 3);
}

#[test]
fn test_succeeds_only_if_the_others_are_late_while_its_backend_is_quick() {
    let mut active = begin(LimitPhase::Testing, Some(FIRST));
    assert!(active.send(SECOND, page(), Duration::ZERO).is_none());
    assert!(active.routed_classes().contains(files()));
    assert!(!active.has_room(FIRST, files(), Duration::ZERO));
    assert!(active.has_room(SECOND, files(), Duration::ZERO));
    let now = drain(&mut active, USUAL);
    active.compare(Some(millis(1000)), now);
    assert_eq!(
        active.phase(),
        LimitPhase::Testing,
        "it may have been a pause"
    );
    active.compare(Some(now), now + millis(2000));
    assert_eq!(active.phase(), LimitPhase::Limiting);
    assert!(active.send(SECOND, page(), now).is_some());
    assert!(!active.routed_classes().contains(files()));
    assert_eq!(active.size([SECOND].into_iter()), 1);
}
