//! Hard limits of a backend, for relayed connections.

use std::time::Duration;

use crate::support::{Settings, Upstream, eventually};

fn greeter() -> Upstream {
    Upstream::scripted(|mut connection| {
        connection.send("hello");
        let _ = connection.read_to_end();
    })
}

#[test]
fn connection_over_the_backend_limit_is_refused_until_one_closes() {
    for limit in ["connections_max = 2", "requests_max = 2"] {
        let upstream = greeter();
        let settings = Settings::tcp_to(&[])
            .member(&upstream, limit)
            .group_with("queue", "{ length_max = 0 }");
        let proxy = settings.workers("2").start();
        for round in 0..3 {
            let mut open: Vec<_> = (0..2).map(|_| proxy.connect()).collect();
            for client in &mut open {
                assert_eq!(client.read_exactly(5), b"hello", "{limit}, round {round}");
            }
            proxy.expect_refusal();
            proxy.wait_for_metric("weir_backend_in_flight", &[], 2.0);
            drop(open);
            proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
            eventually("the backend's connections end", || upstream.open() == 0);
        }
        let full = [("fault", "group_full")];
        proxy.wait_for_metric("weir_listener_faults_total", &full, 3.0);
    }
}

#[test]
fn connections_over_the_limit_of_a_backend_wait_on_all_workers() {
    let upstream = Upstream::scripted(|mut connection| {
        std::thread::sleep(Duration::from_millis(10));
        connection.send("hello");
    });
    let settings = Settings::tcp_to(&[]).member(&upstream, "requests_max = 10");
    let proxy = settings.workers("2").start();
    std::thread::scope(|scope| {
        for _ in 0..60 {
            scope.spawn(|| assert_eq!(proxy.connect().read_exactly(5), b"hello"));
        }
    });
}

#[test]
fn connections_over_the_limit_of_one_backend_go_to_another() {
    let (one, two) = (greeter(), greeter());
    let proxy = Settings::tcp_to(&[])
        .member(&one, "connections_max = 1")
        .member(&two, "")
        .start();
    let mut open: Vec<_> = (0..6).map(|_| proxy.connect()).collect();
    for client in &mut open {
        client.read_exactly(5);
    }
    assert_eq!([one.open(), two.open()], [1, 5]);
}
