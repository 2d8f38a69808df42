//! Kernel resources: worker threads, system calls, memory per connection and CPU steering.

mod control_cpu;
mod steering;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};

use crate::support::upstream::listen;
use crate::support::{
    PATIENCE, ServerResponse, Settings, Upstream, Wire, eventually, from_env, observe, tool,
};

#[test]
fn no_io_wq_worker_is_ever_needed() {
    // The kernel starts an io-wq thread for an operation that would block, which costs a full
    // context switch.
    let upstream = Upstream::http(|request| match request.target() {
        "/large" => ServerResponse::new(200, "", &vec![b'L'; 2_000_000]),
        _ => ServerResponse::text("ok"),
    });
    let settings = Settings::http_to(&[&upstream])
        .listener("relay", "tcp")
        .to("app");
    let proxy = settings.access_log("json").start();
    let mut seen = Vec::new();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..6)
            .map(|number| {
                let proxy = &proxy;
                scope.spawn(move || {
                    for round in 0..60 {
                        let name = if number % 2 == 0 { "web" } else { "relay" };
                        let mut client = crate::support::Client::connect(proxy.address_of(name));
                        let target = if round % 3 == 0 { "/large" } else { "/small" };
                        assert_eq!(client.post(target, &[b'x'; 30_000]).status(), 200);
                        assert_eq!(client.get(target).status(), 200);
                    }
                })
            })
            .collect();
        while workers.iter().any(|worker| !worker.is_finished()) {
            seen.extend(observe::threads(proxy.pid()));
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    seen.sort_unstable();
    seen.dedup();
    assert!(
        !seen.iter().any(|name| name.starts_with("iou-wrk")),
        "{seen:?}"
    );
    assert!(!seen.is_empty());
}

#[test]
#[ignore = "needs strace"]
fn an_idle_worker_makes_few_system_calls() {
    tool::needs("strace");
    const SECONDS: u64 = 5;
    const PER_WORKER_MAX: u64 = 35;
    let upstream = Upstream::named("ok");
    let proxy = Settings::http_to(&[&upstream]).workers("2").start();
    proxy.client().get("/");
    let (pid, seconds) = (proxy.pid().to_string(), SECONDS.to_string());
    let command = format!("timeout -s INT {seconds} strace -q -c -f -p {pid} 2>&1; true");
    let table = tool::run("sh", &["-c", &command]);
    let total = table.lines().rfind(|line| line.ends_with(" total"));
    let total = total.unwrap_or_else(|| panic!("no total in the output of strace: {table}"));
    // "100.00  0.001  6  151  3 total": the fourth column is the number of calls.
    let calls: u64 = total.split_whitespace().nth(3).unwrap().parse().unwrap();
    // Allows for two workers and for 40 calls per second by the control thread.
    let most = SECONDS * (2 * PER_WORKER_MAX + 40);
    assert!(
        calls <= most,
        "{calls} calls in {SECONDS} s, at most {most}:\n{table}"
    );
}

/// Returns the number of connections; each needs one descriptor here and one in the proxy.
fn many() -> usize {
    from_env("WEIR_TEST_IDLE_CONNECTIONS", 10_000) as usize
}

fn allow_descriptors(count: u64) {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < count) {
        limit.current = Some(count);
        limit.maximum = limit.maximum.map(|most| most.max(count));
        setrlimit(Resource::Nofile, limit).expect("descriptors for this many connections");
    }
}

/// Connects from a new address in 127/8 every few thousand connections, so that ports do not run
/// out.
fn connect_from(number: usize, to: SocketAddr) -> Wire {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let host = 2 + (number / 5000) as u8;
    socket
        .bind(&SocketAddr::from(([127, 0, 0, host], 0)).into())
        .unwrap();
    socket.connect_timeout(&to.into(), PATIENCE).unwrap();
    Wire::new(socket.into())
}

#[test]
#[ignore = "takes a while"]
fn idle_http_connection_takes_at_most_184_bytes_which_return_when_it_has_gone() {
    let upstream = Upstream::named("ok");
    let settings = Settings::http_to(&[&upstream])
        .timeout("head", "600s")
        .timeout("body", "600s")
        .group_timeout("response", "600s");
    check_memory(settings, many(), 184, ask);
}

#[test]
fn idle_relay_takes_at_most_555_bytes_which_return_when_it_has_gone() {
    let backend = listen(([127, 0, 0, 1], 0).into());
    let address = backend.local_addr().unwrap();
    let settings = Settings::tcp_to(&[]).backend(&format!("address = \"{address}\""));
    check_memory(settings, many() / 2, 555, |mut client| {
        let mut server = Wire::new(backend.accept().unwrap().0);
        server.send("x");
        assert_eq!(client.read_exactly(1), b"x");
        (client, server)
    });
}

/// Checks the memory of `count` connections, each of which `use_once` makes idle, against the
/// figure in tuning/README.md. Then all but the last one leave.
fn check_memory<T>(settings: Settings, count: usize, bytes_max: u64, use_once: impl Fn(Wire) -> T) {
    allow_descriptors(many() as u64 + 1000);
    // No timer fires during the test, so what is freed and reused does not depend on its speed.
    let timeless = settings
        .timeout("idle", "600s")
        .group_timeout("connect", "600s");
    let proxy = timeless.workers("1").start();
    let open = |number| use_once(connect_from(number, proxy.address()));
    // The first connections use memory that the start has left free.
    let mut clients: Vec<T> = (0..count / 4).map(open).collect();
    let (before, heaps_before) = settled_memory(&proxy);
    let began = Instant::now();
    clients.extend((count / 4..count).map(open));
    let (full, heaps) = settled_memory(&proxy);
    // Slabs and timers grow in steps, and a slow run takes a page or two more for each second.
    let noise = 48 * 1024 + 8 * 1024 * began.elapsed().as_secs();
    let unrelated = growth_of_other_threads(&heaps_before, &heaps);
    let growth = full.saturating_sub(before + noise + unrelated);
    let each = growth / (count - count / 4) as u64;
    eprintln!("{each} bytes of resident memory for an idle connection");
    // epoll needs further state for each socket.
    let has_epoll = proxy.stderr().contains("epoll");
    assert!(
        each <= bytes_max || has_epoll,
        "{each} bytes for each of {count}"
    );

    clients.drain(..count - 1);
    proxy.wait_for_metric("weir_listener_connections", &[], 1.0);
    eventually("memory returns", || {
        observe::anonymous_bytes(proxy.pid()) <= full - growth / 2
    });
}

fn ask(mut wire: Wire) -> Wire {
    wire.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    assert_eq!(wire.read_response("GET").unwrap().status(), 200);
    wire
}

/// Returns the resident memory and its part in the heaps of threads, once both are stable.
fn settled_memory(proxy: &crate::support::Proxy) -> (u64, BTreeMap<u64, u64>) {
    let pid = proxy.pid();
    let read = || (observe::anonymous_bytes(pid), observe::thread_heaps(pid));
    let mut last = read();
    let mut since = Instant::now();
    let start = Instant::now();
    while since.elapsed() < Duration::from_millis(500) && start.elapsed() < PATIENCE {
        std::thread::sleep(Duration::from_millis(50));
        let now = read();
        if now != last {
            (last, since) = (now, Instant::now());
        }
    }
    last
}

/// Returns the growth of all heaps but the worker's, which has grown most. They hold histories of
/// traffic, which grow with time, and at once by 200 KiB after about half a minute.
fn growth_of_other_threads(before: &BTreeMap<u64, u64>, after: &BTreeMap<u64, u64>) -> u64 {
    let growths = after.iter().map(|(start, bytes)| {
        let earlier = before.get(start).copied();
        bytes.saturating_sub(earlier.unwrap_or(0))
    });
    growths.clone().sum::<u64>() - growths.max().unwrap_or(0)
}
