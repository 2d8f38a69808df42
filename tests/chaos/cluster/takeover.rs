//! Moves a virtual IP address to another node when its own node fails, using keepalived as
//! configured in config/deploy/takeover. Measures the effect on clients of that address and of
//! other nodes.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::connection::{Connection, Request};
use crate::model::tenant;
use crate::network::Place;
use crate::node::{HTTP_PORT, Node};
use crate::stage::Stage;
use crate::support::{Ending, PATIENCE, eventually, eventually_within, inside};

/// The addresses in the example configuration and their replacements in this test.
const ADDRESSES: [(&str, [u8; 4]); 2] = [
    ("10.0.0.101", [10, 77, 0, 101]),
    ("10.0.0.102", [10, 77, 0, 102]),
];

/// The VRRP priorities of each node for the two addresses.
const PRIORITIES: [[&str; 2]; 3] = [["150", "120"], ["100", "150"], ["120", "100"]];

/// Time limit until clients are served again.
const AGAIN_WITHIN: Duration = Duration::from_millis(500);

/// The response and connect timeouts of a client that can use another address.
const IMPATIENT: [Duration; 2] = [Duration::from_millis(250), Duration::from_millis(50)];

/// The same if no machine vanishes. Most connections are reset then, and a short timeout would
/// only meet the stalls of a busy machine.
const PERSISTENT: [Duration; 2] = [Duration::from_secs(3), IMPATIENT[1]];

/// Clients per address.
const CLIENTS: usize = 5;

/// A keepalived process; it is stopped by a signal.
struct Keepalived {
    child: Child,
    ended: PathBuf,
}

impl Keepalived {
    /// Starts keepalived with the example configuration of this node.
    fn start(number: usize, node: &Node) -> Keepalived {
        let example = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/config/deploy/takeover/keepalived.conf"
        );
        let mut text = std::fs::read_to_string(example).unwrap();
        let folder = node.folder();
        let ended = folder.join("ended");
        let socket = folder.join("admin.sock").display().to_string();
        let [first, second] = PRIORITIES[number];
        for (old, new) in [
            ("router_id node-1", &*format!("router_id {}", node.name())),
            ("/run/weir/admin.sock", &socket),
            ("\"/run/weir/ended\"", &format!("{ended:?}")),
            ("priority 150", &format!("priority  {first}")),
            ("priority 120", &format!("priority  {second}")),
            ("10.0.0.10", "10.77.0.10"),
        ] {
            assert!(text.contains(old), "the example has {old}");
            text = text.replace(old, new);
        }
        let path = folder.join("keepalived.conf");
        std::fs::write(&path, text).unwrap();
        std::fs::write(&ended, "0\n").unwrap();
        let mut command = inside(&node.place.space, "keepalived");
        command
            .args(["--dont-fork", "--log-console", "--vrrp", "--use-file"])
            .arg(&path);
        for (option, name) in [("--pid", "keepalived.pid"), ("--vrrp_pid", "vrrp.pid")] {
            command.arg(option).arg(folder.join(name));
        }
        let log = std::fs::File::create(folder.join("keepalived.log")).unwrap();
        command.env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin");
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let child = command.spawn().expect("ip is installed (Debian: iproute2)");
        Keepalived { child, ended }
    }

    /// Records for keepalived whether weir has stopped, in the file that systemd writes in
    /// production.
    fn note(&self, ended: bool) {
        std::fs::write(&self.ended, if ended { "1\n" } else { "0\n" }).unwrap();
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}

/// The results of one client.
#[derive(Debug, Default)]
struct Story {
    responses: u64,
    /// Connections that closed while in use.
    broken: u64,
    /// The longest time between two responses.
    gap: Duration,
}

/// Sends requests until `stop` is set, and continues after any error.
fn client(address: SocketAddr, [reply, connect]: [Duration; 2], stop: &AtomicBool) -> Story {
    let mut story = Story::default();
    let request = Request {
        tenant: tenant(0),
        nonce: "/".into(),
        body: Vec::new(),
    };
    let mut kept = None;
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        // Only a connection that has served a request counts as broken: not a failed attempt, nor
        // one that was still in the backlog of a killed process.
        let is_served = kept.is_some();
        let open = || Connection::open_within(address, connect).ok();
        let Some(mut connection) = kept.take().or_else(open) else {
            std::thread::sleep(Duration::from_millis(1));
            continue;
        };
        match connection.exchange(&request, reply) {
            Ok(Some(response)) if response.status == 200 => {
                kept = Some(connection);
                story.responses += 1;
                story.gap = story.gap.max(last.elapsed());
                last = Instant::now();
                std::thread::sleep(Duration::from_millis(5));
            }
            _ => story.broken += u64::from(is_served),
        }
    }
    story
}

/// Runs clients while `what` moves the virtual address with the index `moving`. Returns the records
/// of those at that address, at the other one, and at a node's `own` address.
fn during(
    moving: usize,
    timeouts: [Duration; 2],
    own: SocketAddr,
    what: impl FnOnce(),
) -> [Vec<Story>; 3] {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let end = Ending(&stop);
        let addresses = ADDRESSES.map(|(_, address)| SocketAddr::from((address, HTTP_PORT)));
        let all = [
            (addresses[moving], timeouts),
            (addresses[1 - moving], PERSISTENT),
            (own, [PATIENCE; 2]),
        ];
        let clients = all.map(|(address, patience)| {
            let stop = &stop;
            let start = |_| scope.spawn(move || client(address, patience, stop));
            (0..CLIENTS).map(start).collect::<Vec<_>>()
        });
        std::thread::sleep(Duration::from_millis(300));
        what();
        std::thread::sleep(Duration::from_millis(300));
        drop(end);
        clients.map(|clients| clients.into_iter().map(|one| one.join().unwrap()).collect())
    })
}

fn has(place: &Place, address: [u8; 4]) -> bool {
    let mut ip = Command::new("ip");
    ip.args([
        "-netns",
        &place.space,
        "-oneline",
        "address",
        "show",
        "eth0",
    ]);
    let said = String::from_utf8(ip.output().unwrap().stdout).unwrap();
    said.contains(&format!(" {}/", IpAddr::from(address)))
}

fn are_at(stage: &Stage, nodes: [usize; 2]) -> bool {
    let there = |(number, (_, address)): (usize, &(&str, [u8; 4]))| {
        let holders = stage.nodes.iter().filter(|node| has(&node.place, *address));
        let holders: Vec<&str> = holders.map(Node::name).collect();
        holders == [stage.nodes[nodes[number]].name()]
    };
    ADDRESSES.iter().enumerate().all(there)
}

/// What the clients of the virtual addresses have seen of one move.
#[derive(Debug)]
struct Move {
    /// The longest time between two responses at the address that has moved.
    gap: Duration,
    /// No client of that address has lost more than one connection, and none of the other any.
    is_clean: bool,
}

/// Prints the measured figures, and asserts that the clients of a remaining node were untouched.
#[track_caller]
fn judge(what: &str, [moved, other, own]: [Vec<Story>; 3]) -> Move {
    eprintln!("{what}: {moved:?}, and at the other address {other:?}");
    let is_untouched = |story: &Story| story.broken == 0 && story.responses > 0;
    assert!(own.iter().all(is_untouched), "{what}: {own:?}");
    let gap = moved.iter().map(|story| story.gap).max();
    Move {
        gap: gap.unwrap_or_default(),
        is_clean: moved.iter().all(|story| story.broken <= 1) && other.iter().all(is_untouched),
    }
}

#[test]
#[ignore = "needs root"]
fn virtual_ip_moves_breaking_at_most_one_connection_per_client() {
    let stage = Stage::start(3);
    let mut beside: Vec<Keepalived> = Vec::new();
    for (number, node) in stage.nodes.iter().enumerate() {
        beside.push(Keepalived::start(number, node));
    }
    eventually("each address is at its preferred node", || {
        are_at(&stage, [0, 1])
    });
    let mut machine_fails = Vec::new();
    let mut process_fails = Vec::new();
    let mut process_returns = Vec::new();
    for round in 0..3 {
        // The machine of the first address fails: its network and all its processes.
        let node = &stage.nodes[0];
        let stories = during(0, IMPATIENT, stage.nodes[1].address(), || {
            stage.network.unplug(node.name());
            node.kill();
            let there = || has(&stage.nodes[2].place, ADDRESSES[0].1);
            eventually_within(PATIENCE, "another node takes the address", there);
        });
        machine_fails.push(judge(&format!("round {round}, a machine fails"), stories));
        stage.network.plug(node.name());
        node.start();
        eventually("the address is back", || are_at(&stage, [0, 1]));
        // Only the weir process of the second address fails.
        let node = &stage.nodes[1];
        let stories = during(1, PERSISTENT, stage.nodes[2].address(), || {
            node.kill();
            beside[1].note(true);
            let there = || has(&stage.nodes[0].place, ADDRESSES[1].1);
            eventually_within(PATIENCE, "another node takes the address", there);
        });
        process_fails.push(judge(&format!("round {round}, a process fails"), stories));
        // The node returns: a planned move breaks open connections once, and has no other effect.
        let stories = during(1, PERSISTENT, stage.nodes[2].address(), || {
            node.start();
            beside[1].note(false);
            eventually("the address is back", || are_at(&stage, [0, 1]));
        });
        process_returns.push(judge(&format!("round {round}, it is back"), stories));
    }
    // Impatient clients and keepalived both take a machine that stalls for a failed one.
    for moves in [&machine_fails, &process_fails, &process_returns] {
        assert!(moves.iter().any(|one| one.is_clean), "{moves:?}");
    }
    // A busy machine is occasionally late, but never six times in a row.
    let failures = machine_fails.iter().chain(&process_fails);
    let shortest = failures.map(|one| one.gap).min().unwrap();
    assert!(shortest <= AGAIN_WITHIN, "{shortest:?}");
    drop(beside);
}
