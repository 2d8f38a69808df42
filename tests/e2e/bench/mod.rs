//! `weir bench` against its own server and against the proxy: the counts of both sides match.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::support::port::Port;
use crate::support::{ServerResponse, Settings, Upstream, eventually, tool};

const WEIR: &str = env!("CARGO_BIN_EXE_weir");

/// A `weir bench serve` process.
struct End {
    child: Child,
    out: BufReader<ChildStdout>,
    address: String,
}

impl End {
    fn start(arguments: &[&str]) -> End {
        let mut child = Command::new(WEIR)
            .args(["bench", "serve", "127.0.0.1:0"])
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        out.read_line(&mut line).unwrap();
        let address = line.trim().strip_prefix("listening on ").unwrap();
        End {
            address: address.to_owned(),
            child,
            out,
        }
    }

    /// Stops the server and returns its counters.
    fn finish(mut self) -> Value {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        assert!(self.child.wait().unwrap().success());
        serde_json::from_str(&line).unwrap()
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the generator and returns its report.
fn bench(arguments: &str) -> Value {
    let mut words = vec!["bench"];
    words.extend(arguments.split(' '));
    words.push("--json");
    let said = tool::run(WEIR, &words);
    serde_json::from_str(&said).unwrap_or_else(|error| panic!("{error}: {said}"))
}

/// Asserts that no request of a run at a fixed rate has failed, and returns the number of
/// responses. On a busy machine, the run ends before the last requests have had their turn.
#[track_caller]
fn responses_to(requests: u64, report: &Value) -> u64 {
    let count = |key: &str| report["requests"][key].as_u64().unwrap();
    assert!(count("answered") > 0, "{report}");
    assert_eq!(count("answered") + count("unsent"), requests, "{report}");
    count("answered")
}

#[test]
fn closed_loop_counts_match_those_of_the_server() {
    let end = End::start(&["--threads", "2", "--body", "100"]);
    let url = format!("http://{}/x", end.address);
    let told = bench(&format!("http {url} -c 10 -t 2 -d 1"));
    let responded = told["requests"]["answered"].as_u64().unwrap();
    assert!(responded > 0, "{told}");
    assert_eq!(told["requests"]["sent"], responded, "{told}");
    assert_eq!(told["requests"]["statuses"]["200"], responded, "{told}");
    assert_eq!(
        told["requests"]["errors"].as_object().unwrap().len(),
        0,
        "{told}"
    );
    assert_eq!(told["connections"]["established"], 10, "{told}");
    let served = end.finish();
    assert_eq!(served["requests"], responded);
    assert_eq!(served["accepted"], 10);
    assert_eq!(served["open"], 0);
    assert_eq!(served["bytes_received"], told["bytes"]["sent"]);
}

#[test]
fn open_loop_keeps_its_rate_with_a_connection_per_request() {
    let end = End::start(&[]);
    let url = format!("http://{}/", end.address);
    let told = bench(&format!(
        "http {url} -c 20 -d 2 --rate 200 --close --source 127.0.2.0/30"
    ));
    let responses = responses_to(400, &told);
    let served = end.finish();
    assert_eq!(served["accepted"], responses);
    assert_eq!(served["requests"], responses);
}

#[test]
fn a_stall_counts_for_every_request_it_delays() {
    // Each response takes 100 ms on a single connection: of 50 requests a second, all but 10 are
    // late.
    let upstream = Upstream::http(|_| ServerResponse::text("ok").after(Duration::from_millis(100)));
    let url = format!("http://{}/", upstream.address());
    let told = bench(&format!("http {url} -c 1 -d 2 --rate 50"));
    let micros = |of: &str, percentile: &str| told[of][percentile].as_f64().unwrap();
    assert!(micros("service_us", "p50") < 400_000.0, "{told}");
    assert!(micros("latency_us", "p50") > 500_000.0, "{told}");
    let unsent = told["requests"]["unsent"].as_u64().unwrap();
    assert!(unsent > 40, "{told}");
    // The figures include every request that was due.
    let sent = told["requests"]["sent"].as_u64().unwrap();
    assert_eq!(sent + unsent, 100, "{told}");
    assert_eq!(told["latency_us"]["count"], 100, "{told}");
}

/// A load generator that the test controls step by step.
struct Stepping {
    child: Child,
    orders: ChildStdin,
    out: BufReader<ChildStdout>,
}

impl Stepping {
    fn start(arguments: &str) -> Stepping {
        let mut child = Command::new(WEIR)
            .arg("bench")
            .args(arguments.split(' '))
            .args(["--steps", "--json"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Stepping {
            orders: child.stdin.take().unwrap(),
            out: BufReader::new(child.stdout.take().unwrap()),
            child,
        }
    }

    fn hear(&mut self) -> String {
        let mut line = String::new();
        self.out.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    fn go_on(&mut self) {
        writeln!(self.orders).unwrap();
    }
}

#[test]
fn idle_connections_stay_open_while_a_few_are_active() {
    let end = End::start(&["--echo"]);
    let backend: std::net::SocketAddr = end.address.parse().unwrap();
    let proxy = Settings::tcp_to(&[&backend]).start();
    let mut bench = Stepping::start(&format!(
        "tcp {} -c 500 --active 2 --rate 100 -d 1 --bytes 10",
        proxy.address()
    ));
    assert_eq!(bench.hear(), "ready 500");
    proxy.wait_for_metric("weir_listener_connections", &[], 500.0);
    bench.go_on();
    assert_eq!(bench.hear(), "done");
    proxy.wait_for_metric("weir_listener_connections", &[], 500.0);
    bench.go_on();
    let told: Value = serde_json::from_str(&bench.hear()).unwrap();
    assert!(bench.child.wait().unwrap().success());
    let responses = responses_to(100, &told);
    assert_eq!(told["connections"]["closed_idle"], 0, "{told}");
    proxy.wait_for_metric("weir_listener_connections", &[], 0.0);
    let received = responses as f64 * 10.0;
    proxy.wait_for_metric("weir_listener_received_bytes_total", &[], received);
    eventually("the server has no connections left", || {
        proxy.metrics().count("weir_backend_connections", &[]) == 0.0
    });
    let served = end.finish();
    assert_eq!(served["accepted"], 500);
    assert_eq!(served["bytes_received"], responses * 10);
}

#[test]
fn one_thread_can_be_client_and_backend_of_a_proxy() {
    let end = Port::fresh();
    for (kind, settings) in [
        ("http", Settings::http_to(&[&end.address()])),
        ("tcp", Settings::tcp_to(&[&end.address()])),
    ] {
        let proxy = settings.start();
        let (proxy_at, backend_at) = (proxy.address(), end.address());
        let target = match kind {
            "http" => format!("http://{proxy_at}/"),
            _ => proxy_at.to_string(),
        };
        let told = bench(&format!(
            "{kind} {target} -c 8 -d 1 --rate 300 --backend {backend_at}"
        ));
        responses_to(300, &told);
        assert_eq!(
            told["requests"]["errors"].as_object().unwrap().len(),
            0,
            "{told}"
        );
    }
}

#[test]
fn backend_port_in_use_is_an_error() {
    let end = End::start(&[]);
    let address = &end.address;
    let url = format!("http://{address}/");
    let output = tool::run_any(WEIR, &["bench", "http", &url, "--backend", address]);
    assert_eq!(output.status.code(), Some(4));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("another process responds there"), "{said}");
}

#[test]
fn backend_port_that_is_about_to_be_free_is_waited_for() {
    let port = Port::fresh();
    let address = port.address();
    let leaving = TcpListener::bind(address).unwrap();
    let gone = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        drop(leaving);
    });
    let told = bench(&format!(
        "http http://{address}/ -c 1 -d 0 --backend {address}"
    ));
    assert_eq!(told["connections"]["established"], 1, "{told}");
    gone.join().unwrap();
}

#[test]
fn errors_are_counted_by_cause() {
    let closed = crate::support::closed_port();
    let told = bench(&format!("tcp {} -c 3 -d 0", closed.address()));
    assert_eq!(told["connections"]["established"], 0, "{told}");
    let errors = told["connections"]["errors"].as_object().unwrap();
    let count: u64 = errors.values().map(|count| count.as_u64().unwrap()).sum();
    assert_eq!(count, 3, "{told}");
    let rude = Upstream::scripted(|mut connection| {
        let _ = connection.try_request();
    });
    let told = bench(&format!("http http://{}/ -c 1 -d 0.3", rude.address()));
    assert!(
        told["requests"]["errors"]["closed before the response"].as_u64() > Some(0),
        "{told}"
    );
    let output = tool::run_any(WEIR, &["bench", "http", "nonsense"]);
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn response_may_be_longer_than_the_buffer() {
    let end = End::start(&["--body", "300000"]);
    let url = format!("http://{}/", end.address);
    let told = bench(&format!("http {url} -c 4 -d 1"));
    let responded = told["requests"]["answered"].as_u64().unwrap();
    assert!(responded > 0 && told["bytes"]["received"].as_u64().unwrap() >= responded * 300_000);
    assert_eq!(end.finish()["requests"], responded);
}
