//! The parts of the limit, one at a time. The simulator shows what they do together.

use weir_base::key_load::{DemandReport, LimitAlert, LimitReport};

use super::cap::SourceCap;
use super::caps::SourceCaps;
use super::counts::RequestCounts;
use super::detector::{Detector, ResponseWait};
use super::drain::{BacklogDrain, Conclusion, DrainStart};
use super::harm::{Harm, Tolerance};
use super::peers::PeerReports;
use super::requests::{FlowId, FlowSample, SentRequests};
use super::rise::Rise;
use super::sources::{LoadSource, SourceTraffic, Sources};
use super::state::{GroupTraits, KnownClass, LimitState};
use super::traffic::{CountedFlows, NodeFlows};
use super::witnesses::Witnesses;
use super::*;

const PAGE: FlowId = FlowId {
    url: 1,
    client: None,
};

/// Returns whether three seconds of responses show a queue. Every fourth is abandoned by one of
/// `lost` clients. `took` gives the milliseconds of each by its number.
fn shows_queue(lost: u64, took: impl Fn(u64) -> u64) -> bool {
    let mut detector = Detector::default();
    for number in 0..120 {
        let has_response = number % 4 != 3;
        let client = if has_response {
            100 + number
        } else {
            number / 4 % lost
        };
        let sample = ResponseWait {
            scope: None,
            class: UrlClass::from(0),
            client: client.into(),
            took: Duration::from_millis(took(number)),
            has_response,
            usual: Some(Duration::from_millis(100)),
            is_reliable: true,
        };
        detector.record(&sample, Duration::from_millis(10_000 + 25 * number));
    }
    detector.evidence().is_some()
}

#[test]
fn status_needs_three_lost_clients_and_no_prompt_response() {
    let growing = |number| 400 + 20 * number;
    assert!(shows_queue(3, growing));
    assert!(!shows_queue(2, growing));
    assert!(!shows_queue(3, |number| if number == 116 {
        100
    } else {
        growing(number)
    }));
}

#[test]
fn cut_counts_as_a_success_only_after_a_prompt_request() {
    let mut harm = Harm::default();
    let record = |harm: &mut Harm, late_share| {
        harm.record(
            RequestCounts::steady(1.0, 0.1, late_share),
            Tolerance::default(),
            0.25,
        );
        (harm.is_prompt(), harm.is_delayed())
    };
    let verdicts = [1.0; 3].map(|share| record(&mut harm, share));
    assert_eq!(verdicts, [(false, false), (false, false), (false, true)]);
    harm.forget_delay();
    assert!(!harm.is_prompt() && !harm.is_delayed());
    assert_eq!(record(&mut harm, 0.0), (true, false));
}

#[test]
fn cap_grows_slowly_near_the_size_that_did_harm() {
    let mut cap = SourceCap::new(40.0, true);
    cap.cut(40.0, 0.1, true);
    let sizes = [(); 6].map(|()| {
        cap.grow(1.0);
        cap.size().round() as u32
    });
    assert_eq!(sizes, [8, 14, 23, 33, 39, 41]);
}

#[test]
fn cap_below_one_pauses_between_requests() {
    let mut cap = SourceCap::new(0.25, true);
    let mut busy = SourceTraffic::default();
    busy.all.new.busy = 1.0;
    cap.advance(&busy, None, 1.0);
    let slots = [(); 3].map(|()| {
        cap.advance(&SourceTraffic::default(), None, 1.0);
        cap.slots()
    });
    assert_eq!(slots, [0, 0, 1]);
}

/// Two even blocks of long polls, the second later than the first, started the limit by chance.
#[test]
fn rise_needs_a_longer_row_after_times_like_those_of_long_polls() {
    let (polls, even) = ([0.2, 9.0], |time| [time; 2]);
    for (blocks, has_risen) in [
        (vec![even(3.0), even(6.0)], true),
        (vec![polls, polls, even(3.0), even(6.0)], false),
        (
            vec![polls, polls, even(3.0), even(4.0), even(5.0), even(6.0)],
            true,
        ),
    ] {
        let mut rise = Rise::default();
        for times in &blocks {
            let halves = times.map(|time| RequestCounts::steady(6.0, time, 1.0));
            rise.record(halves.into_iter().sum(), 0.3, 2.0);
        }
        assert_eq!(rise.has_risen(), has_risen, "{blocks:?}");
    }
}

/// Sends a request for the page, and returns its number.
fn send(state: &mut LimitState) -> u64 {
    let known = KnownClass {
        class: UrlClass::from(0),
        time: None,
        rate: None,
        is_prompt: true,
        group: GroupTraits::default(),
    };
    state.send(PAGE, known, 1.0)
}

/// Sends ten quick requests a second in these seconds, or only lets them pass.
fn pass(state: &mut LimitState, seconds: std::ops::Range<u32>, sends: bool) {
    for tenth in 10 * seconds.start..10 * seconds.end {
        if state.advance(f64::from(tenth) / 10.0) {
            state.review(&std::collections::BTreeSet::new());
        }
        if sends {
            let number = send(state);
            state.end(number, Some(0.05));
        }
    }
}

/// It was learned again from the flood during which the key returned.
#[test]
fn usual_traffic_is_kept_without_the_key() {
    let mut state = LimitState::default();
    pass(&mut state, 1..200, true);
    let before = format!("{:?}", state.hand_over());
    assert_ne!(before, format!("{:?}", HandedLimit::default()));
    state.turn_off();
    pass(&mut state, 200..500, false);
    assert_eq!(format!("{:?}", state.hand_over()), before);
}

/// The queue had not counted the backlog, so each new request was exempted in its place.
#[test]
fn backlog_of_a_page_gives_its_new_requests_no_further_slots() {
    let mut state = LimitState::default();
    pass(&mut state, 1..200, true);
    for _ in 0..50 {
        send(&mut state);
    }
    pass(&mut state, 200..202, false);
    let report = |alert| LimitReport {
        node: 2,
        alert,
        flows: Vec::new(),
    };
    state.receive(report(LimitAlert::Drain));
    pass(&mut state, 202..203, false);
    state.receive(report(LimitAlert::None));
    pass(&mut state, 203..206, true);
    let slots = |state: &LimitState, counted| state.slots(|_| counted)[&UrlClass::from(0).into()];
    for _ in 0..3 {
        send(&mut state);
    }
    state.advance(206.1);
    state.review(&std::collections::BTreeSet::new());
    assert!(state.status().is_none(), "the drain has ended");
    assert_eq!(slots(&state, 3), slots(&state, 0));
}

#[test]
fn clients_cannot_use_up_the_caps() {
    let mut caps = SourceCaps::default();
    for client in 0..1000 {
        caps.hold(LoadSource::Client(client), 0.0, true);
    }
    caps.hold(PAGE.into(), 0.0, true);
    assert!(caps.contains(PAGE.into()));
    assert_eq!(caps.clients().count(), 64);
}

#[test]
fn upload_takes_no_part_in_a_drain() {
    let mut requests = SentRequests::default();
    let number = requests.send(PAGE, 1.0, Some(0.1), 0.0);
    requests.set_awaited(number, None);
    for (is_draining, in_flight) in [(false, 1), (true, 0)] {
        let flow = requests.review(is_draining, 60.0)[&PAGE];
        assert_eq!(
            (flow.in_flight as u32, flow.new.late as u32),
            (in_flight, 0)
        );
    }
}

/// A few such uploads filled the cap of a page, and its other users waited for a minute.
#[test]
fn upload_counts_as_slow_until_it_is_complete() {
    let mut requests = SentRequests::default();
    let number = requests.send(PAGE, 1.0, Some(0.1), 0.0);
    requests.set_awaited(number, None);
    let mut slow = |now| requests.review(false, now)[&PAGE].parked as u32;
    assert_eq!([slow(0.25), slow(1.0)], [0, 1]);
    requests.set_awaited(number, Some(1.0));
    assert_eq!(requests.review(false, 1.25)[&PAGE].parked as u32, 0);
}

/// Each of ten nodes let one request of a costly URL pass, which doubled the time of a drain.
#[test]
fn first_request_of_a_url_waits_for_the_cap_that_other_nodes_have_set() {
    let mut state = LimitState::default();
    pass(&mut state, 1..2, true);
    let handed =
        serde_json::json!({"usual": [], "caps": [[{"Url": 7}, SourceCap::new(0.0, true)]]});
    state.take_over(&serde_json::from_value(handed).unwrap());
    let [page, costly, other] = [0, 1, 2].map(|class| UrlClass::from(class).into());
    let slots = |state: &LimitState| {
        let slots = state.slots(|_| 0);
        [page, costly, other].map(|key| slots.get(&key).copied())
    };
    assert_eq!(slots(&state), [None, Some(0), Some(0)]);
    state.identify(&[costly].into(), |_| 7);
    assert_eq!(slots(&state), [None, Some(0), None]);
}

/// Users who repeated their late requests got caps, and each cap made the next user stand out.
#[test]
fn client_is_heavy_only_beside_users_with_far_fewer_requests() {
    for (users, own, is_heavy) in [(3.0, 5.0, false), (3.0, 30.0, true), (0.1, 5.0, true)] {
        let mut node = NodeFlows::default();
        for (client, in_flight) in (0..).zip([own].into_iter().chain([users; 8])) {
            let sample = FlowSample {
                new: RequestCounts::steady(in_flight, 4.0, 1.0),
                in_flight,
                ..FlowSample::default()
            };
            let client = Some(client);
            node.samples.insert(FlowId { client, ..PAGE }, sample);
        }
        let (mut flows, caps) = (CountedFlows::default(), SourceCaps::default());
        flows.review(&node, &NodeFlows::default(), &caps, 4.0);
        let heavy = flows.sources(&caps).clients().count();
        assert_eq!(heavy, usize::from(is_heavy), "{own} beside {users}");
    }
}

/// The requests at one backend kept all slots, so the users of the idle ones waited for minutes.
#[test]
fn late_requests_are_parked_one_by_one_until_a_newer_one_is_prompt() {
    let mut requests = SentRequests::default();
    for _ in 0..5 {
        requests.send(PAGE, 1.0, Some(0.1), 0.0);
    }
    let parked = |requests: &mut SentRequests, now| {
        requests.find_stuck(now);
        requests.review(false, now)[&PAGE].parked as u32
    };
    let counts = [2.0, 4.0, 5.0, 7.5].map(|now| parked(&mut requests, now));
    assert_eq!(counts, [0, 1, 1, 2]);
    let number = requests.send(PAGE, 1.0, Some(0.1), 7.5);
    requests.end(number, Some(0.1), 7.6);
    assert_eq!(parked(&mut requests, 7.75), 5);
}

/// Prompt responses are not those of the backlog, so they do not prolong the drain.
#[test]
fn drain_without_witnesses_ends_although_its_backlog_stays() {
    for (late_share, seconds) in [(1.0, 181), (0.0, 16)] {
        let mut sources = Sources::default();
        let own = sources.entry(PAGE);
        own.all.backlog = 10.0;
        own.all.new = RequestCounts::steady(1.0, 0.1, late_share);
        let (witnesses, mut caps) = (Witnesses::default(), SourceCaps::default());
        let mut drain = BacklogDrain::new(DrainStart {
            delay: 1.0,
            ..DrainStart::default()
        });
        drain.hold(&sources, &witnesses, &mut caps);
        let mut review = || drain.review(&sources, &witnesses, &caps, &PeerReports::default(), 1.0);
        let end = (1..300).find_map(|second| Some((second, review()?)));
        assert_eq!(end, Some((seconds, Conclusion::Queue)));
    }
}

#[test]
fn nodes_together_use_the_slots_of_a_cap_and_take_turns() {
    let report = |node| LimitReport {
        node,
        alert: LimitAlert::Trouble,
        flows: vec![DemandReport {
            url: PAGE.url,
            client: None,
            is_held: true,
            cap: 4000,
            in_flight: 0,
            backlog: 0,
            new: Default::default(),
            usual: Default::default(),
        }],
    };
    let shares = |now| {
        [1, 2, 3].map(|own| {
            let mut peers = PeerReports::default();
            peers.set_own(own);
            for node in (1..=3).filter(|node| *node != own) {
                peers.receive(report(node), now);
            }
            peers.share(4, PAGE.into(), false, now)
        })
    };
    assert_eq!(
        [0.0, 1.0, 2.0].map(shares),
        [[1, 1, 2], [1, 2, 1], [2, 1, 1]]
    );
}

#[test]
fn rounded_report_has_no_time_without_a_response() {
    let mut sum = RequestCounts::steady(0.001, 1.0, 0.0);
    for _ in 0..9 {
        sum += RequestCounts::from_report(RequestCounts::steady(0.0004, 1.0, 0.0).to_report());
    }
    assert!(sum.typical_time().is_some_and(|time| time < 1.1));
}
