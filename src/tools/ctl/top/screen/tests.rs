//! The screen as a user sees it: responses in, keys pressed, the text read back.

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use weir_state::{
    AttentionKind, Backend, Epoch, EpochOfNode, Group, HealthEvent, Latency, Listener, Member,
    Node, OwnedKeys, RequestInProgress, RequestPhase, Severity, Shard, SystemTraffic,
    TrafficPercentiles, Transition, Worker,
};

use super::super::draw;
use super::*;

fn backend(slot: u32, id: &str, status: &'static str, served: u64) -> Backend {
    Backend {
        group: "app".to_owned(),
        id: id.to_owned(),
        slot: Some(slot),
        state: "ready".into(),
        weight: slot as u16 + 1,
        status: status.into(),
        reason: "refused".to_owned(),
        since_ms: 1_000_000 - 90_000,
        in_flight: slot,
        connections: 4,
        requests: [(200, served)].into(),
        response_ms: Latency {
            count: served,
            mean: 1.5,
            ..Latency::default()
        },
        backup: id == "three",
        ..Backend::default()
    }
}

fn system() -> SystemTraffic {
    let times = |p50, p95, p99| {
        Some(TrafficPercentiles {
            mean: p50,
            p50,
            p95,
            p99,
        })
    };
    SystemTraffic {
        seconds: 62,
        nodes: 2,
        missing: vec!["edge-3".to_owned()],
        requests_per_second: 84.0,
        availability: Some(0.9999),
        latency_ms: times(1.5, 2.5, 9.0),
        added_to_requests_ms: times(0.012, 0.02, 0.04),
        added_to_responses_ms: None,
        added_by_node: Vec::new(),
    }
}

/// Returns a response `second` seconds after the first, in which each backend serves `per_second`
/// requests per second.
fn response(second: u64, per_second: [u64; 3]) -> Status {
    let total: u64 = per_second.iter().sum::<u64>() * second;
    let worker = |worker, requests| Worker {
        worker,
        state: weir_state::WorkerStatus::Running,
        epoch: 7,
        connections: 5,
        requests,
        turns: 10 * second,
        completions: 25 * second,
        ..Worker::default()
    };
    let member = |name: &str, standing: &'static str, adopted: Option<u64>| Member {
        node: name.to_owned(),
        standing: standing.into(),
        reported: adopted.map(|adopted| EpochOfNode {
            epoch: 7,
            adopted,
            ..EpochOfNode::default()
        }),
        ..Member::default()
    };
    let owned = |name: Option<&str>, share| OwnedKeys {
        name: name.map(str::to_owned),
        share,
    };
    Status {
        at_ms: 1_000_000 + 1000 * second,
        node: Node {
            name: "edge-1".to_owned(),
            version: "0.1.0".to_owned(),
            uptime_ms: 60_000 + 1000 * second,
            phase: weir_state::LifecyclePhase::Serving,
            cpu_seconds: 0.25 * second as f64,
            resident_bytes: 50 << 20,
            ..Node::default()
        },
        epoch: Epoch {
            published: 7,
            ..Epoch::default()
        },
        workers: vec![worker(0, total), worker(1, 0)],
        cluster: vec![
            member("edge-1", "alive", Some(7)),
            member("edge-2", "alive", Some(6)),
            member("edge-3", "suspect", None),
        ],
        system: system(),
        listeners: vec![Listener {
            name: "web".to_owned(),
            connections: 12,
            bytes_sent: 2048 * second,
            requests: [(200, total), (503, 2 * second)].into(),
            faults: [("queue_full".into(), 3 * second)].into(),
            outcomes: [("abandoned".into(), 4 * second)].into(),
            response_buckets: vec![1500, 1500, total],
            ..Listener::default()
        }],
        shards: vec![Shard {
            name: "by-tenant".to_owned(),
            function: "map".into(),
            groups: vec![owned(Some("app"), 0.75), owned(None, 0.25)],
            ..Shard::default()
        }],
        groups: vec![Group {
            name: "app".to_owned(),
            policy: Some("round_robin".into()),
            ..Group::default()
        }],
        backends: vec![
            backend(0, "one", "up", per_second[0] * second),
            backend(1, "two", "down", per_second[1] * second),
            backend(2, "three", "up", per_second[2] * second),
        ],
        events: vec![HealthEvent {
            group: "app".to_owned(),
            id: "two".to_owned(),
            change: Transition {
                at_ms: 940_000,
                from: "up".into(),
                to: "down".into(),
                source: "check".into(),
                reason: "refused".to_owned(),
            },
        }],
        ..Status::default()
    }
}

fn screen() -> Screen {
    let mut screen = Screen::new();
    screen.take(Ok(response(1, [10, 0, 30])));
    screen.take(Ok(response(2, [10, 0, 30])));
    screen
}

fn seen(screen: &mut Screen) -> Vec<String> {
    seen_at(screen, 140)
}

fn seen_at(screen: &mut Screen, width: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, 24)).unwrap();
    terminal.draw(|frame| draw::all(frame, screen)).unwrap();
    let buffer = terminal.backend().buffer();
    let lines = buffer.content.chunks(usize::from(buffer.area.width));
    let text = lines.map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
    text.map(|line| line.trim_end().to_owned()).collect()
}

fn press(screen: &mut Screen, keys: &str) {
    for letter in keys.chars() {
        let code = match letter {
            '\t' => KeyCode::Tab,
            '\n' => KeyCode::Enter,
            letter => KeyCode::Char(letter),
        };
        assert_eq!(screen.press(KeyEvent::from(code)), After::Stay);
    }
}

/// Returns the first word of each line below the header of the panel.
fn names(screen: &mut Screen) -> Vec<String> {
    let lines = seen(screen);
    let rows = lines[9..23].iter().filter(|line| !line.is_empty());
    rows.map(|line| line.split_whitespace().nth(1).unwrap_or("").to_owned())
        .collect()
}

#[test]
fn rates_are_the_difference_of_two_responses() {
    let lines = seen(&mut screen());
    assert!(
        lines[0].contains("edge-1  weir 0.1.0  serving  up 1min  epoch 7 on every worker  live")
    );
    assert!(
        lines[1].contains("requests 42/s   p50 1.50ms"),
        "{}",
        lines[1]
    );
    assert!(lines[1].contains("connections 12"), "{}", lines[1]);
    assert!(
        lines[2].contains("2xx 40/s") && lines[2].contains("5xx 2/s"),
        "{}",
        lines[2]
    );
    assert!(
        lines[2].contains("unserved 4/s  queue_full 3/s"),
        "{}",
        lines[2]
    );
    let third = "out 2.00 KiB/s   0.25 CPUs  50.0 MiB   imbalance 2.00   nodes 2 of 3, 1 behind";
    assert!(lines[3].contains(third), "{}", lines[3]);
    assert!(
        lines[4].starts_with("2 nodes, last 62 s: 84 requests/s"),
        "{}",
        lines[4]
    );
    assert!(lines[5].ends_with("no figures of edge-3"), "{}", lines[5]);
    assert!(lines[23].contains("q quit") && lines[23].contains("/ filter"));
}

#[test]
fn backends_are_sorted_by_the_chosen_column_in_both_directions() {
    let mut screen = screen();
    assert_eq!(
        names(&mut screen),
        ["two", "three", "one"],
        "those in trouble first, then those with most requests"
    );
    press(&mut screen, "r");
    assert_eq!(names(&mut screen), ["two", "one", "three"]);
    press(&mut screen, "r<<");
    assert_eq!(screen.sort, Sort::State);
    assert_eq!(
        names(&mut screen),
        ["two", "one", "three"],
        "those that are down first"
    );
    press(&mut screen, "<");
    assert_eq!(names(&mut screen), ["one", "three", "two"]);
    let lines = seen(&mut screen);
    assert!(lines[8].contains("backend v"), "{}", lines[8]);
    let row = lines.iter().find(|line| line.contains("two")).unwrap();
    for word in ["down", "1min", "refused"] {
        assert!(row.contains(word), "{row}");
    }
    let row = lines.iter().find(|line| line.contains("three")).unwrap();
    assert!(row.ends_with("backup"), "{row}");
}

#[test]
fn names_and_reasons_fit_into_80_columns() {
    let lines = seen_at(&mut screen(), 80);
    assert!(lines[8].contains("req/s v"), "{lines:#?}");
    assert!(
        lines[9].ends_with("refused") && lines[10].contains(" three "),
        "{lines:#?}"
    );
}

#[test]
fn filter_selects_backends_until_escape_clears_it() {
    let mut screen = screen();
    press(&mut screen, "/TWO\n");
    assert_eq!(names(&mut screen), ["two"]);
    assert!(seen(&mut screen)[7].contains("filter: TWO"));
    press(&mut screen, "/q");
    assert_eq!(
        names(&mut screen),
        Vec::<String>::new(),
        "q is a letter while typing"
    );
    screen.press(KeyEvent::from(KeyCode::Esc));
    assert_eq!(names(&mut screen).len(), 3);
    assert_eq!(
        screen.press(KeyEvent::from(KeyCode::Char('q'))),
        After::Leave
    );
}

#[test]
fn every_panel_has_its_rows() {
    let mut screen = screen();
    press(&mut screen, "\t\t\t\t\t");
    for wanted in [
        vec!["app", "round_robin", "2 of 3", "40"],
        vec!["0", "running", "7", "40", "5", "2.50"],
        vec!["by-tenant", "map", "app", "75.00 %"],
        vec!["1min", "app", "two", "up -> down", "check", "refused"],
    ] {
        press(&mut screen, "\t");
        let line = &seen(&mut screen)[9];
        for word in wanted {
            assert!(line.contains(word), "{word}: {line}");
        }
    }
    press(&mut screen, "\t");
    assert_eq!(screen.panel, Panel::Backends);
}

#[test]
fn unreachable_node_is_reported_and_its_last_rates_stay() {
    let mut screen = screen();
    screen.take(Err("127.0.0.1:1: connection refused\n".into()));
    let lines = seen(&mut screen);
    assert!(
        lines[0].contains("UNREACHABLE: 127.0.0.1:1: connection refused"),
        "{}",
        lines[0]
    );
    assert!(lines[1].contains("requests 42/s"));
    screen.take(Ok(response(4, [10, 0, 30])));
    assert!(
        seen(&mut screen)[1].contains("requests 42/s"),
        "the mean of two seconds"
    );
}

#[test]
fn paused_screen_does_not_change_and_a_restarted_node_has_no_rates() {
    let mut screen = screen();
    press(&mut screen, " ");
    screen.take(Ok(response(3, [500, 0, 0])));
    assert!(seen(&mut screen)[1].contains("requests 42/s"));
    press(&mut screen, " ");
    screen.take(Ok(response(0, [1, 0, 0])));
    assert!(seen(&mut screen)[1].contains("waiting for the second response"));
}

#[test]
fn scrolling_stops_at_the_last_row() {
    let mut screen = screen();
    for _ in 0..9 {
        screen.press(KeyEvent::from(KeyCode::PageDown));
    }
    assert_eq!(names(&mut screen).len(), 3);
    assert_eq!(screen.top, 0);
}

#[test]
fn hanging_request_is_seen_first_and_closed_only_after_a_yes() {
    let request = |id: &str, target: &str| RequestInProgress {
        id: id.to_owned(),
        age_ms: 12_000,
        phase: RequestPhase::Wait,
        client: "192.0.2.1:4711".to_owned(),
        listener: "web".to_owned(),
        method: "GET".to_owned(),
        host: "shop".to_owned(),
        target: target.to_owned(),
        group: Some("app".to_owned()),
        backend: Some("two".to_owned()),
        retries: 1,
    };
    let mut lists = LiveLists::default();
    lists.requests.items = vec![request("0-1-0", "/a"), request("0-2-0", "/b")];
    let mut screen = screen();
    screen.take_live(Ok(lists));
    let item = AttentionItem {
        severity: Severity::Warning,
        kind: AttentionKind::RequestsHang,
        text: "backend app/two hangs".to_owned(),
        advice: "weir ctl request list".to_owned(),
        subject: None,
        count: 1,
    };
    screen.now.as_mut().unwrap().attention = vec![item.clone(); 20];
    assert_eq!(seen(&mut screen)[8], " ! and 13 more: weir ctl status");
    screen.now.as_mut().unwrap().attention = vec![item];
    let line = " ! backend app/two hangs  next: weir ctl request list";
    assert_eq!(seen(&mut screen)[1], line);
    assert_eq!(
        seen_at(&mut screen, 40)[2],
        "   next: weir ctl request list"
    );
    press(&mut screen, "\t/phase=wait shop/b\n");
    assert_eq!(screen.queries().requests["phase"], "wait");
    let words = seen(&mut screen)[10]
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    assert_eq!(
        words,
        "0-2-0 12.0s wait 192.0.2.1:4711 web app/two 1 GET shop/b"
    );
    press(&mut screen, "xnyx");
    let After::Close(order) = screen.press(KeyEvent::from(KeyCode::Char('y'))) else {
        panic!("nothing is closed");
    };
    assert_eq!(order.conditions["id"], "0-2-0");
    press(&mut screen, "\t<");
    assert_eq!(screen.queries().busiest["by"], "mean");
}
