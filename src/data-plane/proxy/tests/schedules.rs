//! Random schedules: clients, backends, network and tables are drawn from a seed.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use weir_config::{BufferLimit, Bytes, Compression, Config, GroupProtocol, Switch};
use weir_fixtures::simulated::{SeededRng, for_seeds};
use weir_http::h2::Http2Settings;

use crate::tests::checker::{
    Caller, Failures, LONG_IDS, Request, check_nothing_is_left, check_promptness, check_requests,
    check_responses, content,
};
use crate::tests::http2_end::Http2Backends;
use crate::tests::peers::{Act, Client, Ending, Responder, Service};
use crate::tests::rule::Rule;
use crate::tests::traffic;
use crate::tests::world::{World, load};

const WEB: &str = "192.0.2.1:80";
const PLAIN: &str = "192.0.2.1:90";

/// Longer than all timeouts together.
const LONG: Duration = Duration::from_secs(20);

/// Configurations that replace each other while clients are served. All timeouts are short, so that
/// a world ends soon.
static CONFIGS: LazyLock<Vec<Config>> = LazyLock::new(|| configs("", "http/1.1"));

/// The same configurations with TLS for all clients.
static SECURE: LazyLock<Vec<Config>> =
    LazyLock::new(|| configs("tls = { handshake_timeout = \"500ms\" }", "http/1.1"));

/// The same configurations with HTTP/2 to all HTTP backends.
static HTTP2: LazyLock<Vec<Config>> = LazyLock::new(|| configs("", "h2"));

fn configs(listener: &str, protocol: &str) -> Vec<Config> {
    let all = [
        (&[1, 2, 3][..], "", ""),
        (&[1, 3], "", "hedge = \"5ms\""),
        (&[2, 4], "", "policy = \"least_connections\""),
        (
            &[1, 2, 4],
            "",
            "retry = { on = [\"5xx\", \"reset\"], per_try_timeout = \"100ms\" }",
        ),
    ];
    let limited = [
        (
            &[1, 2][..],
            "requests_max = 1",
            "policy = \"least_request\"",
        ),
        (&[2, 3], "connections_max = 1", ""),
        (
            &[1, 2, 3],
            "",
            "breaker = { requests_max = 100, connections_max = 2, retries_max = 1 }",
        ),
    ];
    let all = all.iter().chain(&limited);
    all.map(|(backends, limits, more)| load(&config((listener, protocol), backends, limits, more)))
        .collect()
}

/// Returns the same configurations with compression, except for one.
fn compressing(configs: &[Config]) -> Vec<Config> {
    let compression = Arc::new(Compression {
        length_min: Bytes(1),
        ..Compression::default()
    });
    let mut configs = configs.to_vec();
    for (_, config) in configs.iter_mut().enumerate().filter(|(at, _)| *at != 2) {
        let site = Arc::make_mut(&mut config.sites[0]);
        site.compression = Some(Switch::On(Arc::clone(&compression)));
    }
    configs
}

/// Number of configurations, at the beginning of the list, without limits that make requests wait.
const UNLIMITED: u64 = 4;

fn config((listener, protocol): (&str, &str), backends: &[u8], limits: &str, more: &str) -> String {
    let timeouts =
        "timeouts = { connect = \"200ms\", response = \"500ms\", idle = \"1s\", tunnel = \"1s\" }";
    let mut text = format!(
        r#"
        [[certificate]]
        cert_file = "a.pem"
        [[listener]]
        name = "web"
        address = "{WEB}"
        {listener}
        timeouts = {{ head = "500ms", idle = "1s" }}
        [[site]]
        group = "a"
        timeouts.body = "500ms"
        [[site.route]]
        path_prefix = "/b/"
        group = "b"
        [[listener]]
        name = "plain"
        address = "{PLAIN}"
        protocol = "tcp"
        group = "plain"
        {listener}
        timeouts = {{ idle = "1s" }}
        [[group]]
        name = "plain"
        backends = ["10.0.1.1:90", "10.0.1.2:90"]
        {timeouts}
        [[group]]
        name = "b"
        backends = ["10.0.0.5:80"]
        protocol = "{protocol}"
        {timeouts}
        [[group]]
        name = "a"
        protocol = "{protocol}"
        {timeouts}
        {more}
        "#
    );
    for backend in backends {
        text += &format!("[[group.backend]]\naddress = \"10.0.0.{backend}:80\"\n{limits}\n");
    }
    text
}

/// Returns the configurations with buffering drawn for each group, often with little space, and
/// sometimes with compression.
fn with_buffering(seed: u64, configs: &[Config]) -> Vec<Config> {
    let mut rng = SeededRng::new(seed ^ 0xb0ff);
    let mut draw = |sizes: &[u64]| Bytes(1024 * sizes[rng.below(sizes.len() as u64) as usize]);
    let mut configs = match seed % 5 {
        0 => compressing(configs),
        _ => configs.to_vec(),
    };
    for config in &mut configs {
        config.buffer.memory_max = draw(&[0, 0, 400, 100_000]);
        config.buffer.files_max = draw(&[0, 600, 100_000, 100_000]);
        for group in config.groups.iter_mut().map(Arc::make_mut) {
            let limits = [&[0, 16, 200, 1024, 1024][..], &[0, 200, 1024, 1024]].map(&mut draw);
            let [request, response] = limits.map(|it| BufferLimit((it.0 > 0).then_some(it)));
            (group.request_buffering, group.response_buffering) = (Some(request), response);
        }
    }
    configs
}

/// Creates a world with all backends and a table.
fn begin(seed: u64, rule: Rule, may_fail: Failures, configs: &[Config]) -> World {
    let mut world = World::with_space(1, seed, rule, &configs[0].buffer);
    for number in 1..=5 {
        let respond: Responder =
            Box::new(move |rng, request, number| traffic::respond(rng, request, number, may_fail));
        world.serve(&format!("10.0.0.{number}:80"), Service::Early, respond);
    }
    for number in 1..=2 {
        let respond: Responder = Box::new(|_, _, _| vec![Act::Echo, Act::Close]);
        world.serve(&format!("10.0.1.{number}:90"), Service::Plain, respond);
    }
    world.publish(&configs[0]);
    world.run_for(Duration::from_millis(1));
    world
}

fn run_http(seed: u64, rule: Rule, may_fail: Failures, configs: &[Config]) {
    let mut rng = SeededRng::new(seed ^ 0x5eed);
    let mut world = begin(seed, rule, may_fail, configs);
    let mut groups = configs[0].groups.iter();
    let is_http2 = groups.any(|group| group.protocol == GroupProtocol::Http2);
    if is_http2 {
        world.network().http2_backends = Some(Http2Backends {
            settings: Http2Settings {
                concurrent_streams: 1 + rng.below(5) as u32,
                ..Http2Settings::default()
            },
            leave_percent: if may_fail > Failures::None { 10 } else { 0 },
            announced: None,
        });
    }
    let is_prompt = rule.delay_max == Rule::FAIR.delay_max;
    let is_buffered = configs[0].groups[0].request_buffering.is_some();
    if is_buffered {
        world.disk.delay_max = rule.delay_max;
        world.disk.failing_writes_percent = rng.below(2) * 25;
        world.disk.failing_reads_percent = if may_fail == Failures::Any { 5 } else { 0 };
    }
    let mut next_id = if is_buffered { LONG_IDS } else { 0 };
    let mut callers = Vec::new();
    for _ in 0..1 + rng.below(6) {
        let kind = (may_fail == Failures::Any, !is_http2);
        let mut plan = traffic::client(&mut rng, &mut next_id, kind);
        // A client that half-closes while its request waits counts as gone, so it may miss
        // responses.
        plan.is_impatient |= plan.finishes && !is_prompt;
        if !is_prompt && rng.percent(if is_buffered { 80 } else { 20 }) {
            traffic::read_slowly(&mut rng, &mut plan.acts);
        }
        callers.push(Caller::new(world.client(WEB, plan.acts.clone()), plan));
    }
    let tables = if is_prompt {
        UNLIMITED
    } else {
        configs.len() as u64
    };
    for _ in 0..rng.below(3) {
        world.run_for(Duration::from_micros(rng.below(30_000)));
        world.publish(&configs[rng.below(tables) as usize]);
    }
    if may_fail == Failures::NoResponse {
        world.run_for(Duration::from_micros(rng.below(30_000)));
        world.drain(LONG, Duration::from_millis(rng.below(50)));
    }
    world.run_for(LONG);
    let requests = callers.iter().flat_map(|caller| caller.requests.clone());
    let requests: BTreeMap<u64, Request> = requests.map(|it| (it.id, it)).collect();
    for caller in &callers {
        check_responses(caller, may_fail);
        if is_prompt {
            check_promptness(caller);
        }
    }
    check_requests(&world, &requests);
    check_nothing_is_left(&mut world);
}

/// Clients send bytes to backends that return them.
fn run_plain(seed: u64, rule: Rule, configs: &[Config]) {
    let mut rng = SeededRng::new(seed ^ 0x5eed);
    let mut world = begin(seed, rule, Failures::None, configs);
    let count = 1 + rng.below(5);
    let clients = (0..count).map(|id| {
        let mut bytes = content(id, false, rng.below(400_000) as usize);
        let whole = bytes.clone();
        let rest = bytes.split_off(rng.below(bytes.len() as u64 + 1) as usize);
        let pauses = [rng.below(20_000), rng.below(20_000)].map(Act::Wait);
        let [first, second] = pauses;
        let mut acts = vec![
            first,
            Act::Send(bytes),
            second,
            Act::Send(rest),
            Act::Finish,
        ];
        if rng.percent(30) {
            traffic::read_slowly(&mut rng, &mut acts);
        }
        acts.extend([Act::Await(1), Act::Close]);
        let client = world.client(PLAIN, acts);
        client.borrow_mut().talk.reader.tunnel();
        (client, whole)
    });
    let clients: Vec<_> = clients.collect();
    world.run_for(LONG);
    for (client, sent) in clients {
        let Client { talk, .. } = &*client.borrow();
        let received = &talk.reader.messages[0].body;
        assert!(sent.starts_with(received), "other bytes");
        let is_whole = received.len() == sent.len();
        let has_ended = talk.ending == Some(Ending::Finished);
        assert!(!has_ended || is_whole, "a part taken for the whole");
        assert!(is_whole || rule.fault_percent > 0, "bytes are missing");
    }
    check_nothing_is_left(&mut world);
}

#[test]
fn simulated_http_without_faults_responds_to_everything() {
    for_seeds("simulated_http_without_faults", 200, |seed| {
        run_http(seed, Rule::ROUGH, Failures::None, &CONFIGS);
    });
}

#[test]
fn simulated_http_on_a_fast_network_is_prompt() {
    for_seeds("simulated_http_on_a_fast", 200, |seed| {
        run_http(seed, Rule::FAIR, Failures::None, &CONFIGS);
    });
}

#[test]
fn simulated_http_with_closed_connections_repeats_requests() {
    for_seeds("simulated_http_with_closed", 200, |seed| {
        run_http(seed, Rule::ROUGH, Failures::Unrepeatable, &CONFIGS);
    });
}

#[test]
fn simulated_http_with_faults_mixes_and_repeats_nothing() {
    for_seeds("simulated_http_with_faults", 200, |seed| {
        run_http(seed, Rule::FOUL, Failures::Any, &CONFIGS);
    });
}

#[test]
fn simulated_compression_changes_no_content_and_no_promise() {
    let configs = [&CONFIGS, &HTTP2, &SECURE].map(|configs| compressing(configs));
    let cases = [
        (Rule::ROUGH, Failures::None, 0),
        (Rule::FAIR, Failures::None, 0),
        (Rule::ROUGH, Failures::Unrepeatable, 0),
        (Rule::ROUGH, Failures::NoResponse, 0),
        (Rule::FOUL, Failures::Any, 0),
        (Rule::ROUGH, Failures::None, 1),
        (Rule::FOUL, Failures::Any, 1),
        (Rule::FOUL, Failures::Any, 2),
    ];
    for_seeds("simulated_compression", 320, |seed| {
        let (rule, may_fail, kind) = cases[seed as usize % cases.len()];
        run_http(seed, rule, may_fail, &configs[kind]);
    });
}

#[test]
fn simulated_drain_aborts_nothing() {
    for_seeds("simulated_drain", 100, |seed| {
        run_http(seed, Rule::ROUGH, Failures::NoResponse, &CONFIGS);
    });
}

#[test]
fn simulated_relay_returns_all_bytes() {
    for_seeds("simulated_relay_returns", 100, |seed| {
        run_plain(seed, Rule::ROUGH, &CONFIGS);
    });
}

#[test]
fn simulated_relay_with_faults_never_takes_a_part_for_the_whole() {
    for_seeds("simulated_relay_with_faults", 100, |seed| {
        run_plain(seed, Rule::FOUL, &CONFIGS);
    });
}

#[test]
fn simulated_https_responds_to_everything() {
    for_seeds("simulated_https_answers", 50, |seed| {
        run_http(seed, Rule::ROUGH, Failures::None, &SECURE);
    });
}

#[test]
fn simulated_https_with_faults_mixes_and_repeats_nothing() {
    for_seeds("simulated_https_with_faults", 50, |seed| {
        run_http(seed, Rule::FOUL, Failures::Any, &SECURE);
    });
}

#[test]
fn simulated_http2_backends_respond_to_everything() {
    for_seeds("simulated_http2_backends_answer", 200, |seed| {
        run_http(seed, Rule::ROUGH, Failures::None, &HTTP2);
    });
}

#[test]
fn simulated_http2_backends_on_a_fast_network_are_prompt() {
    for_seeds("simulated_http2_backends_on_a_fast", 100, |seed| {
        run_http(seed, Rule::FAIR, Failures::None, &HTTP2);
    });
}

#[test]
fn simulated_http2_backends_that_leave_get_requests_again() {
    for_seeds("simulated_http2_backends_that_leave", 200, |seed| {
        run_http(seed, Rule::ROUGH, Failures::Unrepeatable, &HTTP2);
    });
}

#[test]
fn simulated_http2_backends_with_faults_mix_and_repeat_nothing() {
    for_seeds("simulated_http2_backends_with_faults", 200, |seed| {
        run_http(seed, Rule::FOUL, Failures::Any, &HTTP2);
    });
}

#[test]
fn simulated_buffering_responds_to_everything() {
    for_seeds("simulated_buffering_answers", 90, |seed| {
        let configs = with_buffering(seed, [&CONFIGS, &SECURE, &HTTP2][seed as usize % 3]);
        let may_fail = [Failures::None, Failures::NoResponse][seed as usize % 2];
        run_http(seed, Rule::ROUGH, may_fail, &configs);
    });
}

#[test]
fn simulated_buffering_with_faults_mixes_and_repeats_nothing() {
    for_seeds("simulated_buffering_with_faults", 90, |seed| {
        let configs = with_buffering(seed, [&CONFIGS, &SECURE, &HTTP2][seed as usize % 3]);
        run_http(seed, Rule::FOUL, Failures::Any, &configs);
    });
}

#[test]
fn simulated_secure_relay_never_takes_a_part_for_the_whole() {
    for_seeds("simulated_secure_relay", 50, |seed| {
        run_plain(seed, [Rule::ROUGH, Rule::FOUL][seed as usize % 2], &SECURE);
    });
}
