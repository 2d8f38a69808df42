//! The conditions that every simulation must meet, whatever the network and the peers do.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use weir_balance::backends::limit::Limited;
use weir_balance::table::{BackendState, Group, Table};
use weir_base::slab::Key;
use weir_base::time::ticks::noticed_at;
use weir_runtime::driver::Driver;

use crate::exchange::flow::{Deadline, Links, Progress, TimeoutKind, flow};
use crate::exchange::{Exchange, Phase};
use crate::tests::decoder::decoded;
use crate::tests::message::Message;
use crate::tests::network::Link;
use crate::tests::peers::Client;
use crate::tests::traffic::Plan;
use crate::tests::world::World;
use crate::transport::link::{LinkState, ReadMode};
use crate::transport::{Connections, Role};
use crate::worker::data_plane::DataPlane;

/// A request as its client sends it. Its target is `/GROUP/ID`.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) method: &'static str,
    pub(super) group: &'static str,
    /// Length of the body, or of what follows after an upgrade.
    pub(super) body_bytes: usize,
    pub(super) is_upgrade: bool,
    /// Index of the `Send` of its client that contains the last bytes of the request.
    pub(super) last_send: usize,
}

impl Request {
    pub(super) fn target(&self) -> String {
        format!("/{}/{}", self.group, self.id)
    }

    pub(super) fn is_idempotent(&self) -> bool {
        self.method != "POST"
    }

    /// Whether weir can surely repeat the request after a failed connection. It cannot if the end
    /// of a body has not arrived yet.
    fn is_repeatable(&self) -> bool {
        ["GET", "HEAD", "DELETE"].contains(&self.method) && !self.is_upgrade
    }
}

/// A client with all the requests that it sends.
pub(super) struct Caller {
    pub(super) client: Rc<RefCell<Client>>,
    pub(super) requests: Vec<Request>,
    /// True if it leaves without waiting for all responses.
    pub(super) is_impatient: bool,
}

impl Caller {
    pub(super) fn new(client: Rc<RefCell<Client>>, plan: Plan) -> Caller {
        let methods = plan.requests.iter().map(|it| it.method.to_owned());
        client.borrow_mut().talk.reader.asked = methods.collect();
        Caller {
            client,
            requests: plan.requests,
            is_impatient: plan.is_impatient,
        }
    }
}

/// Which requests may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Failures {
    None,
    /// No request fails, but the last ones of a connection may get no response.
    NoResponse,
    /// Backends close idle connections, which may hit a request that cannot be repeated.
    Unrepeatable,
    Any,
}

/// Returns bytes that no other request or response has.
pub(super) fn content(id: u64, is_response: bool, length: usize) -> Vec<u8> {
    let seed = id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 11 ^ u64::from(is_response) << 7;
    let block: Vec<u8> = (0..251)
        .map(|at: u64| (seed >> (at % 40)).wrapping_add(at * 7) as u8)
        .collect();
    let mut bytes = block.repeat(length / block.len() + 1);
    bytes.truncate(length);
    bytes
}

/// Requests from this id on have more and longer bodies, which fill the buffers of the network.
pub(super) const LONG_IDS: u64 = 1 << 20;

/// Returns the length of the response to a request.
pub(super) fn response_bytes(id: u64) -> usize {
    match id % 16 {
        3..6 if id >= LONG_IDS => 300_000 + (id % 1009) as usize * 400,
        0 => 0,
        1 => 20_000 + (id % 97) as usize * 700,
        2 => 150_000 + (id % 1009) as usize,
        _ => (id % 977) as usize,
    }
}

/// Returns the group and the id in the target of a request.
pub(super) fn parse_target(target: &str) -> (&str, u64) {
    let (group, id) = target[1..].split_once('/').expect("a group and an id");
    (group, id.parse().expect("an id"))
}

/// Checks every response that a client got.
pub(super) fn check_responses(caller: &Caller, may_fail: Failures) {
    let client = caller.client.borrow();
    let responses = &client.talk.reader.messages;
    assert!(
        responses.len() <= caller.requests.len(),
        "more responses than requests: {:?}",
        caller.requests
    );
    for (request, response) in caller.requests.iter().zip(responses) {
        check_response(request, response);
        let is_ok = [101, 200].contains(&response.status()) && response.is_whole;
        let permitted = match may_fail {
            Failures::None | Failures::NoResponse => false,
            Failures::Unrepeatable => !request.is_repeatable(),
            Failures::Any => true,
        };
        assert!(
            is_ok || permitted || caller.is_impatient,
            "{request:?} failed: {}",
            response.start
        );
    }
    let lacks = responses.len() < caller.requests.len();
    assert!(
        !lacks || caller.is_impatient || may_fail >= Failures::NoResponse,
        "only {} of these requests got a response: {:?}",
        responses.len(),
        caller.requests
    );
}

fn check_response(request: &Request, response: &Message) {
    let Some(id) = response.field("x-id") else {
        let known = [400, 408, 413, 502, 503, 504].contains(&response.status());
        assert!(known, "{request:?}: {}", response.start);
        return;
    };
    assert_eq!(
        id,
        request.id.to_string(),
        "the response to another request"
    );
    let length = match request.method {
        _ if request.is_upgrade => request.body_bytes,
        "HEAD" => 0,
        _ => response_bytes(request.id),
    };
    let expected = content(request.id, !request.is_upgrade, length);
    let body = decoded(response);
    let is_complete = body.len() == length;
    assert!(is_complete || !response.is_whole, "{request:?} was cut");
    let is_same = expected.starts_with(&body);
    assert!(is_same, "{request:?}: other bytes");
}

/// Checks that weir did not delay responses: they waited only for network and backend.
pub(super) fn check_promptness(caller: &Caller) {
    /// Several times what five pipelined requests take, and less than the sleep of a worker that
    /// has forgotten something.
    const MICROS_MAX: u64 = 60_000;
    let talk = &caller.client.borrow().talk;
    for (request, response) in caller.requests.iter().zip(&talk.reader.messages) {
        let took = response.at - talk.sent_at[request.last_send];
        assert!(took < MICROS_MAX, "{request:?} took {took} us");
    }
}

/// Checks every request that a backend got.
pub(super) fn check_requests(world: &World, requests: &BTreeMap<u64, Request>) {
    let mut served = BTreeMap::<u64, usize>::new();
    for (address, backend) in &world.backends {
        for request in backend
            .borrow()
            .requests()
            .filter(|it| !it.start.is_empty())
        {
            let (group, id) = parse_target(request.target());
            let known = &requests[&id];
            assert_eq!((request.method(), group), (known.method, known.group));
            let length = if known.is_upgrade {
                0
            } else {
                known.body_bytes
            };
            let expected = content(id, false, length);
            assert!(expected.starts_with(&request.body), "{known:?}");
            let is_complete = request.body.len() == expected.len();
            assert!(!request.is_whole || is_complete, "{known:?} was cut");
            assert!(
                world
                    .tables
                    .iter()
                    .any(|(_, it)| allows(it, group, *address)),
                "{known:?} at {address}"
            );
            *served.entry(id).or_default() += 1;
        }
    }
    for (id, count) in served {
        let request = &requests[&id];
        assert!(count == 1 || request.is_idempotent(), "{request:?} twice");
    }
}

fn allows(table: &Table, group: &str, address: SocketAddr) -> bool {
    let group = table.group_named(group).expect("a group");
    let mut backends = group.backends().iter();
    backends.any(|it| it.address == address && it.withdrawal.state == BackendState::Ready)
}

/// Checks after an iteration of a worker that the connections of each exchange are read and timed
/// as [`flow`] says.
pub(crate) fn check_flow<D: Driver>(plane: &DataPlane<D>) {
    let conns = &plane.cx.conns;
    for key in conns.keys().take(CHECKED_MAX.get()) {
        if let Some(Role::Client(client)) = conns.find_role(key)
            && let Some(id) = client.exchange
        {
            let exchange = plane.http.exchange(id).expect("an exchange");
            // Nothing follows from a failure before the last completion.
            if !exchange
                .upstream()
                .is_some_and(|upstream| conns.has_failed(upstream))
            {
                check_exchange(conns, exchange);
            }
        }
    }
}

fn check_exchange<D: Driver>(conns: &Connections<D>, exchange: &Exchange) {
    /// A deadline is rounded up, and is set when part of the current tick has already passed.
    const ROUNDING_TICKS: u64 = 2;
    let client = exchange.client();
    let mut links = Links::look_up(conns, exchange).expect("a client");
    // Asking a backlog for room would change it.
    links.backlog_has_room = links
        .upstream
        .is_some_and(|upstream| upstream.reading == ReadMode::Receive);
    let expected = flow(exchange, &links, Progress::Nothing);
    let mut is_right = is_read_as(conns, links.client, exchange.upstream(), expected.client);

    if let Some(upstream) = links.upstream {
        is_right &= is_read_as(conns, upstream, Some(client), expected.upstream);
    }
    assert!(is_right, "{expected:?} for {links:?}");

    let now = conns.clock.now;
    let waits = [Progress::Request, Progress::Dispatched, Progress::Response].map(|progress| {
        match flow(exchange, &links, progress).deadline {
            Deadline::Restart(kind) => kind.ticks(exchange, now.micros),
            Deadline::Keep | Deadline::Extend => 0,
        }
    });
    let mut longest = waits.into_iter().max().unwrap_or(0);
    // The deadline of a client that is slow to read is extended when it has passed.
    if matches!(exchange.phase(), Phase::Relaying) || conns.is_sending(client) {
        longest = longest.max(TimeoutKind::ClientRead.ticks(exchange, now.micros));
    }
    let deadline = conns.deadline(client).expect("a timeout runs");
    let latest = noticed_at(now.tick + longest + ROUNDING_TICKS, now.tick);
    assert!(
        deadline <= latest,
        "tick {deadline} for {waits:?} at {}",
        now.tick
    );
}

/// Reports whether `source`, whose bytes go to `target`, is read as expected.
fn is_read_as<D>(
    conns: &Connections<D>,
    source: LinkState,
    target: Option<Key>,
    expected: ReadMode,
) -> bool {
    match (source.reading, expected) {
        // A splice that finds no pipe is given up until more bytes have arrived.
        (ReadMode::Receive, ReadMode::Splice) => true,
        // A stream's share shrinks without an event when another stream is opened.
        (ReadMode::Receive, ReadMode::Pause) => {
            target.is_some_and(|target| conns.parent(target).is_some())
        }
        (reading, expected) => reading == expected,
    }
}

/// Checks that nothing is left of the clients after they have gone.
pub(super) fn check_nothing_is_left(world: &mut World) {
    // A worker that has stopped leaves its last completions behind.
    let is_held = |link: &Link| link.socket.is_held();
    let is_left = world.network().links.iter().any(is_held);
    assert!(!is_left || world.has_stopped, "connections are left");
    let buffers = world
        .worker()
        .data_plane
        .cx
        .conns
        .driver
        .buffers()
        .outstanding();
    assert!(
        buffers == 0 || world.has_stopped,
        "{buffers} buffers are left"
    );
    let space = &world.stats.buffering;
    let used = [space.memory_bytes.read(), space.file_bytes.read()];
    assert_eq!(used, [0, 0], "space for bodies is left");
    assert!(world.disk.files.is_empty() || world.has_stopped, "files");
    assert_eq!(world.aborted().unwrap_or(0), 0, "aborted");
    let (_, table) = world.tables.last().expect("a table");
    let groups = table.groups.iter();
    groups.for_each(|group| check_group(group, world.has_stopped));
    for listener in table.listeners.iter().flatten() {
        let mut workers = listener.stats.iter();
        assert!(workers.all(|worker| worker.connections_open.read() == 0));
        let taken = listener.clients.gate.taken(Limited::Connections);
        assert!(taken == 0 || world.has_stopped, "{taken} clients");
    }
}

fn check_group(group: &Group, has_stopped: bool) {
    assert_eq!(group.load().in_flight(), 0, "{}: in flight", group.name());
    assert_eq!(group.queue().waiting(), 0, "{}: waiting", group.name());
    let gates = group.backends().iter().map(|backend| &backend.limits.gate);
    for gate in gates.chain([&group.breaker().gate]) {
        let kinds = [Limited::Connections, Limited::Requests, Limited::Retries];
        let taken = kinds.map(|kind| gate.taken(kind));
        assert!(
            taken == [0; 3] || has_stopped,
            "{}: {taken:?}",
            group.name()
        );
    }
    for backend in group.backends() {
        assert_eq!(backend.load.in_flight(), 0, "{}: in flight", backend.id);
        assert_eq!(backend.long_connections(), 0, "{}: long", backend.id);
        let mut workers = backend.stats.iter();
        let is_closed = workers.all(|worker| worker.connections_open.read() == 0);
        assert!(is_closed, "{}: connections", backend.id);
    }
}

thread_local! {
    /// Number of connections that [`check_flow`] looks at. With thousands, it would take minutes.
    pub(super) static CHECKED_MAX: Cell<usize> = const { Cell::new(64) };
}
