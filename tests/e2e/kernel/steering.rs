//! The worker that gets a connection, for each `steering` of a listener.

use core_affinity::CoreId;

use crate::support::{Proxy, Settings, Upstream, Wire, eventually};

const CONNECTIONS: usize = 24;

/// Connects from a thread on this CPU: on loopback, the first packet is received there.
fn connect_from(proxy: &Proxy, cpu: usize) -> Vec<Wire> {
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| {
            assert!(core_affinity::set_for_current(CoreId { id: cpu }));
            (0..CONNECTIONS).map(|_| proxy.connect()).collect()
        });
        connecting.join().unwrap()
    })
}

/// Returns the number of open connections per worker.
fn open_by_worker(proxy: &Proxy) -> [f64; 2] {
    let metrics = proxy.metrics();
    ["0", "1"].map(|worker| metrics.count("weir_worker_connections", &[("worker", worker)]))
}

#[test]
fn connections_stay_on_the_cpu_that_received_them_until_a_reload() {
    let upstream = Upstream::named("b");
    let plain = Settings::http_to(&[&upstream]).workers("[0, 1]");
    let mut proxy = plain.clone().with("steering", "\"cpu\"").start();
    for cpu in [0, 1, 0] {
        let open = connect_from(&proxy, cpu);
        let mut expected = [0.0; 2];
        expected[cpu] = CONNECTIONS as f64;
        eventually("all are on the worker of that CPU", || {
            open_by_worker(&proxy) == expected
        });
        drop(open);
        eventually("they are closed", || open_by_worker(&proxy) == [0.0; 2]);
    }
    proxy.reload(plain);
    let _open = connect_from(&proxy, 0);
    // The hash puts all of them on one worker with a probability of 1 in 2^23.
    eventually("both workers have connections", || {
        let [one, two] = open_by_worker(&proxy);
        one > 0.0 && two > 0.0 && one + two == CONNECTIONS as f64
    });
}

#[test]
fn each_connection_goes_to_the_worker_that_has_the_fewest() {
    let upstream = Upstream::named("b");
    let settings = Settings::http_to(&[&upstream]).workers("[0, 1]");
    let proxy = settings.with("steering", "\"even\"").start();
    let mut open = Vec::new();
    for count in 0..CONNECTIONS {
        eventually("the workers differ by one at most", || {
            let [one, two] = open_by_worker(&proxy);
            one + two == count as f64 && (one - two).abs() <= 1.0
        });
        open.push(proxy.connect());
    }
}
