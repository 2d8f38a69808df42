//! The datagrams of releases still mean the same, and this version writes the same bytes.
//!
//! Each line of `datagrams.txt` has the name of a sample and a datagram. Samples may be added, but
//! a recorded one must stay as it is. All numbers differ, so that swapped fields are noticed.

use std::sync::Arc;

use weir_base::counted_request::CountedRequest;
use weir_base::epoch::Epoch;
use weir_base::key_load::{DemandReport, GroupKeys, KeyUsage, LimitAlert, LimitReport};
use weir_fixtures::recorded::Recording;

use crate::facts::{Fact, FactMessage};
use crate::membership::DatagramKind;
use crate::messages::rate_message;
use crate::quota::QuotaMessage;
use crate::shared_checks::{AgentTopics, Finding};
use crate::*;

const FILE: &str = "datagrams.txt";

/// The name of the datagrams by which the sender joins the receiver.
const JOIN: &str = "join";

/// A message, and the content of its datagram.
struct Sample {
    name: &'static str,
    kind: DatagramKind,
    body: Vec<u8>,
    /// `None` for the state of the sender.
    message: Option<PeerMessage>,
}

#[test]
fn recorded_datagrams_are_read_and_written_alike() {
    if let Some(recording) = Recording::requested() {
        let lines = datagrams().into_iter().map(|(name, datagram)| {
            let digits: String = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{name} {digits}")
        });
        recording.write_lines(FILE, lines);
    }
    for recording in Recording::all() {
        let mut receiver = node("b", 2);
        let mut samples = samples();
        for line in recording.read(FILE).lines() {
            let (name, digits) = line.split_once(' ').unwrap();
            let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
            let datagram: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
            assert_eq!(receiver.handle(&datagram, Moment::ZERO), Ok(()), "{name}");
            // Nodes no longer send these messages about the adaptive limit.
            if name == JOIN || name.starts_with("limit-") {
                continue;
            }
            let at = samples.iter().position(|sample| sample.name == name);
            let sample = samples.remove(at.expect(name));
            let message = receiver.poll_message().map(|(_, message)| message);
            assert_eq!(message, sample.message, "{name}");
            let plain = keys().open(&datagram, "b").unwrap().plain;
            let written = [&[sample.kind as u8], &sample.body[..]].concat();
            let mut from = WireReader(&plain);
            from.member().and_then(|_| from.u64()).unwrap();
            assert_eq!(from.0, written, "that release could not read {name}");
        }
        let sender = receiver.peers().next().expect("the sender has joined");
        assert_eq!(sender.member, *node("a", 1).me());
        assert_eq!(sender.standing, PeerStatus::Alive);
        assert_eq!(sender.state, Some(state()));
        let reported = sender.version.as_ref().unwrap();
        for (own, theirs) in [
            (STORE_FORMATS, reported.store),
            (DATAGRAM_FORMATS, reported.datagrams),
            (UPGRADE_FORMATS, reported.upgrade),
        ] {
            assert!(own.contains(theirs.newest.into()), "{own}, {theirs}");
        }
    }
}

/// Returns what node a sends to node b: it joins, and then sends every sample.
fn datagrams() -> Vec<(&'static str, Vec<u8>)> {
    let mut sender = node("a", 1);
    let mut receiver = node("b", 2);
    sender.change_seeds(vec![receiver.me().address], Moment::ZERO);
    sender.handle_deadline(Moment::ZERO);
    let mut sent = Vec::new();
    while let Some((_, datagram)) = sender.poll_output() {
        receiver.handle(&datagram, Moment::ZERO).unwrap();
        sent.push((JOIN, datagram));
        while let Some((_, reply)) = receiver.poll_output() {
            sender.handle(&reply, Moment::ZERO).unwrap();
        }
    }
    for sample in samples() {
        sender.say(None, sample.kind, &sample.body);
        sent.push((sample.name, sender.poll_output().unwrap().1));
    }
    sent
}

fn keys() -> ClusterKeys {
    ClusterKeys::parse(&"5a".repeat(32), "weir").unwrap()
}

fn node(name: &str, number: u8) -> Membership {
    let settings = NodeSettings {
        me: NodeIdentity {
            name: name.into(),
            generation: 1000 + u64::from(number),
            address: ([10, 0, 0, number], 7946).into(),
        },
        keys: keys(),
        nonce: [number; 16],
        seed: [number; 32],
    };
    Membership::new(settings, Moment::ZERO)
}

fn state() -> NodeState {
    NodeState {
        phase: NodePhase::Serving,
        epoch: Epoch::from_revision(2).next_found(),
        hash: 3,
        backends_hash: 4,
        certificates_hash: 5,
        workers: vec![
            Epoch::from_revision(2),
            Epoch::from_revision(2),
            Epoch::from_revision(1),
        ],
        load: NodeLoad {
            connections: 6,
            in_flight: 7,
        },
        versions: [8, 9],
        store: 10,
        is_cut_off: true,
        unix_millis: 11,
    }
}

fn samples() -> Vec<Sample> {
    let sample = |name, kind, body, message| Sample {
        name,
        kind,
        body,
        message: Some(message),
    };
    let mut body = Vec::new();
    state().put(&mut body);
    let mut all = vec![Sample {
        name: "state",
        kind: DatagramKind::State,
        body,
        message: None,
    }];
    all.extend(fact_samples());
    for (name, message, body) in QuotaMessage::samples() {
        let message = PeerMessage::Quota(message);
        all.push(sample(name, DatagramKind::Slots, body, message));
    }
    let requests = vec![CountedRequest {
        hash: 1,
        interval_micros: 2,
        burst: 3,
    }];
    let body = rate_message::encode_requests(&requests);
    let message = PeerMessage::CountedRequests(requests);
    all.push(sample("rates", DatagramKind::Rates, body, message));
    let message = PeerMessage::Prefixes(vec![1, 2]);
    all.push(sample(
        "prefixes",
        DatagramKind::Prefixes,
        vec![1, 2],
        message,
    ));
    all
}

fn fact_samples() -> [Sample; 5] {
    let topics =
        AgentTopics::from_topics([(1, "drain"), (2, "down"), (3, "50%"), (4, "maxconn:9")]);
    let findings = vec![
        (1, None),
        (2, Some(Finding::Unknown)),
        (3, Some(Finding::Up)),
        (4, Some(Finding::Down("timeout".into()))),
        (5, Some(Finding::Said(Arc::new(topics)))),
    ];
    let mut results = ExternalResults::default();
    results.report(("app".into(), "b1".into()), true, 7);
    let key = hash_strings(&["app", "b1"]);
    let results = vec![(key, results.table.own(key).cloned())];
    let measurements = measurements().map(|measurement| (measurement.key(), Some(measurement)));
    let pull = FactMessage::Pull { version: 6 };
    [
        facts("pull", pull, PeerMessage::Findings),
        facts("findings", page(findings), PeerMessage::Findings),
        facts("results", page(results), PeerMessage::ExternalResults),
        facts(
            "measurements",
            page(measurements.into()),
            PeerMessage::Measurements,
        ),
        facts("demand", page(vec![demand()]), PeerMessage::Measurements),
    ]
}

fn page<F>(entries: Vec<(u64, Option<F>)>) -> FactMessage<F> {
    FactMessage::Page {
        from: 20,
        to: 30,
        entries,
    }
}

fn facts<F: Fact>(
    name: &'static str,
    message: FactMessage<F>,
    received_as: fn(FactMessage<F>) -> PeerMessage,
) -> Sample {
    Sample {
        name,
        kind: DatagramKind::Facts,
        body: [vec![F::TOPIC as u8], message.bytes()].concat(),
        message: Some(received_as(message)),
    }
}

fn demand() -> (u64, Option<Measurement>) {
    let flow = |client| DemandReport {
        url: 2,
        client,
        is_held: true,
        cap: 21,
        in_flight: 22,
        backlog: 23,
        new: [3, 4, 5, 6, 7, 8, 9, 10, 11],
        usual: [12, 13, 14, 15, 16, 17, 18, 19, 20],
    };
    let report = LimitReport {
        node: 24,
        alert: LimitAlert::Trouble,
        flows: vec![flow(Some(11)), flow(None)],
    };
    let message = DemandMessage { key: 1, report };
    (message.key, Some(Measurement::Demand(message)))
}

fn measurements() -> [Measurement; 6] {
    let usage = |first| KeyUsage {
        micros: first,
        requests: first + 1,
        connections: first + 2,
    };
    [
        Measurement::Node(NodeStats {
            cpu_permille: Some(1),
            memory_permille: Some(2),
            connections: 3,
            in_flight: 4,
            capacity: 5,
            responses: 6,
            latency_micros: 7,
        }),
        Measurement::Traffic(Box::new(TrafficMessage {
            millis: 1000,
            requests: 9,
            failures: 2,
            latency: [(300, 4), (5000, 5)].into_iter().collect(),
            to_backend: [(60, 7)].into_iter().collect(),
            to_client: [(80, 3)].into_iter().collect(),
        })),
        Measurement::ShardKeys(ShardKeyMessage::Watch(1)),
        Measurement::ShardKeys(ShardKeyMessage::Report(Box::new(GroupKeyReport {
            rule: 1,
            millis: 2000,
            groups: 3,
            group: "app".into(),
            load: GroupKeys {
                total: usage(40),
                errors: 5,
                keys: vec![(b"acme"[..].into(), usage(6))],
            },
        }))),
        Measurement::Backend(SharedBackendStats {
            key: 11,
            in_flight: 2,
            responses: 3,
            latency_micros: 4,
            claimed: Some(ReportedStats {
                active: Some(5),
                capacity: Some(6),
                cpu_percent: Some(7),
                memory_percent: Some(8),
                memory_mib: Some(9),
            }),
        }),
        Measurement::Heartbeat {
            key: 12,
            json: b"{}".to_vec(),
        },
    ]
}
