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

/// Runs clients at both virtual addresses and at a node's own address while `what` runs, and
/// returns their records.
fn during(own: SocketAddr, what: impl FnOnce()) -> [Vec<Story>; 3] {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let end = Ending(&stop);
        let moving = ADDRESSES.map(|(_, address)| SocketAddr::from((address, HTTP_PORT)));
        let all = [
            (moving[0], IMPATIENT),
            (moving[1], IMPATIENT),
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

/// Asserts the limits for a move and prints the measured figures.
#[track_caller]
fn judge(what: &str, stories: &[Story]) -> Duration {
    let gap = stories
        .iter()
        .map(|story| story.gap)
        .max()
        .unwrap_or_default();
    let broken: u64 = stories.iter().map(|story| story.broken).sum();
    let responses: u64 = stories.iter().map(|story| story.responses).sum();
    eprintln!("{what}: longest gap {gap:.2?}, {broken} broken connections, {responses} responses");
    assert!(
        stories.iter().all(|story| story.broken <= 1),
        "{what}: {stories:?}"
    );
    gap
}

#[track_caller]
fn untouched(what: &str, stories: &[Story]) {
    let touched = |story: &&Story| story.broken > 0 || story.responses == 0;
    assert_eq!(
        stories.iter().filter(touched).count(),
        0,
        "{what}: {stories:?}"
    );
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
    let mut gaps = Vec::new();
    for round in 0..3 {
        // The machine of the first address fails: its network and all its processes.
        let node = &stage.nodes[0];
        let [first, second, own] = during(stage.nodes[1].address(), || {
            stage.network.unplug(node.name());
            node.kill();
            let there = || has(&stage.nodes[2].place, ADDRESSES[0].1);
            eventually_within(PATIENCE, "another node takes the address", there);
        });
        gaps.push(judge(&format!("round {round}, a machine fails"), &first));
        untouched("the other address", &second);
        untouched("a remaining node", &own);
        stage.network.plug(node.name());
        node.start();
        eventually("the address is back", || are_at(&stage, [0, 1]));
        // Only the weir process of the second address fails.
        let node = &stage.nodes[1];
        let [first, second, own] = during(stage.nodes[2].address(), || {
            node.kill();
            beside[1].note(true);
            let there = || has(&stage.nodes[0].place, ADDRESSES[1].1);
            eventually_within(PATIENCE, "another node takes the address", there);
        });
        untouched("the other address", &first);
        gaps.push(judge(&format!("round {round}, a process fails"), &second));
        untouched("a remaining node", &own);
        // The node returns: a planned move breaks open connections once, and has no other effect.
        let [first, second, own] = during(stage.nodes[2].address(), || {
            node.start();
            beside[1].note(false);
            eventually("the address is back", || are_at(&stage, [0, 1]));
        });
        untouched("the other address", &first);
        judge(&format!("round {round}, the process is back"), &second);
        untouched("a remaining node", &own);
    }
    // A busy machine is occasionally late, but never six times in a row.
    let fast = gaps.iter().filter(|gap| **gap <= AGAIN_WITHIN).count();
    assert!(fast > 0, "{gaps:?}");
    drop(beside);
}
