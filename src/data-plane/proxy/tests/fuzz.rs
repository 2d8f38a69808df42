//! A whole worker between clients and backends that send any bytes.
//!
//! The first byte of an input chooses the configuration. The rest are steps, separated by 0x1e. The
//! first byte of a step says what happens: in lower case at the client, and in upper case at the
//! backend. The worker must not panic, must send only canonical requests, and must keep nothing.

use std::sync::LazyLock;

use weir_config::Config;
use weir_fixtures::fuzz::fuzz;

use super::checker::check_nothing_is_left;
use super::peers::{Act, Service};
use super::rule::Rule;
use super::rules::canon;
use super::site::{WEB, millis, site};
use super::world::{World, load};

const STEPS_MAX: usize = 24;

const RULES: &str = "trusted_proxies = '0.0.0.0/0'
request.replace_path = { prefix = '/app/', with = '/v2/' }
request.set_header = 'x-set: {host} {target} {http_x}'
request.replace_header = [{ name = 'x', regex = '^(.)a', with = '$1' }]
response.replace_location = [{ prefix = 'http://app/', with = '/' }]
response.replace_cookie_path = [{ prefix = '/v2/', with = '/' }]
response.replace_cookie_domain = [{ prefix = 'app', with = 'a' }]
cors.origins = 'https://*.app.test'
[[site.route]]
path_prefix = '/admin/'
redirect = { host = 'login.test' }
[[site.route]]
query = { name = 'q', present = true }
request.replace_path = { regex = '^/a/(.*)$', with = '/$1' }
group = 'app'";

const BODIES: &str = "compression = { types = 'text/*', length_min = '1B' }
error_page = [{ status = 503, body = '{status}', intercept = true }]";

const SHARDS: &str = "[[site.route]]
path_prefix = '/'
shard = 'rule'
[[shard]]
name = 'rule'
key = { json = '/a' }
stateful = true
redirect_to = ['app']
map = [{ key = 'x', group = 'app' }]";

/// The keys of the listener and its site, and those of the group.
const SETTINGS: [(&str, &str); 8] = [
    ("", ""),
    (RULES, ""),
    (BODIES, "request_buffering = '16KiB'"),
    (SHARDS, ""),
    (
        "",
        "requests_max = 1\nsticky = { session = { cookie = 's' }, secret = '0123456789abcdef' }",
    ),
    ("ignore_client_abort = true", "hedge = '10ms'"),
    ("", "protocol = 'h2'"),
    (
        "forward_auth = { group = 'app', set_header = 'user', pass_cookies = true }",
        "",
    ),
];

static CONFIGS: LazyLock<[Config; SETTINGS.len()]> = LazyLock::new(|| {
    SETTINGS.map(|(listener, group)| {
        load(&site(
            2,
            &format!("http2.concurrent_streams_max = 4\n{listener}"),
            &format!("timeouts.response = '1s'\n{group}"),
        ))
    })
});

/// Returns the script of the side whose steps are in this case.
fn script(steps: &[u8], is_upper: bool) -> Vec<Act> {
    let mut acts = vec![Act::Wait(500)];
    for step in steps.split(|byte| *byte == 0x1e).take(STEPS_MAX) {
        if let Some((kind, bytes)) = step.split_first()
            && kind.is_ascii_uppercase() == is_upper
        {
            acts.push(match kind.to_ascii_lowercase() {
                b'c' => Act::Close,
                b'f' => Act::Finish,
                b'r' => Act::Reset,
                b'p' => Act::Read(false),
                b'g' => Act::Read(true),
                b'w' => Act::Wait(20_000),
                b'm' => Act::Send(bytes.repeat(20_000 / bytes.len().max(16))),
                _ => Act::Send(bytes.to_vec()),
            });
            if matches!(acts.last(), Some(Act::Close | Act::Finish | Act::Reset)) {
                break;
            }
        }
        acts.push(Act::Wait(1_000));
    }
    if !matches!(acts.last(), Some(Act::Close | Act::Reset)) {
        acts.extend([Act::Wait(50_000), Act::Reset]);
    }
    acts
}

fn run(input: &[u8]) {
    let Some((choice, steps)) = input.split_first() else {
        return;
    };
    let mut world = World::new(1, Rule::FAIR);
    let backends = ["10.0.0.1:80", "10.0.0.2:80"].map(|address| {
        let acts = script(steps, true);
        world.serve(
            address,
            Service::Plain,
            Box::new(move |_, _, _| acts.clone()),
        )
    });
    world.publish(&CONFIGS[usize::from(*choice) % CONFIGS.len()]);
    world.run_for(millis(1));
    for _ in 0..2 {
        world.client(WEB, [vec![Act::Tunnel], script(steps, false)].concat());
    }
    // Most inputs are over at once, and idle time is what a run costs.
    for _ in 0..200 {
        world.run_for(millis(1100));
        if world.open_links() == 0 && world.worker().data_plane.cx.upstreams.upkeep.is_idle() {
            break;
        }
    }
    check_nothing_is_left(&mut world);
    let may_switch = memchr::memmem::find(steps, b" 101").is_some();
    for backend in backends {
        for stream in backend.borrow().requests() {
            if !may_switch && !stream.body.starts_with(b"PRI *") {
                let violations = canon::judge(&stream.body).violations;
                assert!(
                    violations.is_empty(),
                    "{violations:?} in {}",
                    stream.body.escape_ascii()
                );
            }
        }
    }
}

#[test]
fn fuzz_target_worker() {
    fuzz("worker", run);
}
