//! What is handed over: connections in use, sockets when the number of workers changes, listeners
//! that are added and removed, and admin sockets that stay open.

use std::sync::Mutex;
use std::sync::mpsc;
use std::thread::{scope, sleep};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use super::load::Load;
use crate::support::{
    Api, Broken, PATIENCE, Proxy, ServerResponse, Settings, Upstream, Wire, eventually, port,
};

/// Returns settings with an upgrade socket, which `--takeover` needs.
fn settings(upstream: &Upstream) -> Settings {
    Settings::http_to(&[upstream]).section("[upgrade]\nsocket = \"DIRECTORY/up.sock\"")
}

#[test]
fn old_process_finishes_its_requests_and_relays_after_an_upgrade() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let upstream = Upstream::http(move |request| {
        if request.target() == "/long" {
            released.lock().unwrap().recv_timeout(PATIENCE).unwrap();
        }
        ServerResponse::text("here")
    });
    let echo = echo();
    let mut proxy = relaying(settings(&upstream), &echo).start();
    let mut relay = Wire::connect(proxy.address_of("relay"));
    relay.send("a");
    assert_eq!(relay.read_exactly(1), b"a");
    let mut idle = proxy.client();
    assert_eq!(idle.get("/").text(), "here");
    let mut long = proxy.client();
    long.send("GET /long HTTP/1.1\r\nHost: a\r\n\r\n");
    upstream.wait_for_requests(2);
    let mut before = proxy.take_over();
    relay.send("b");
    assert_eq!(relay.read_exactly(1), b"b");
    // An idle client may send one more request; the response closes its connection.
    let response = idle.get("/");
    assert_eq!(
        (response.status(), response.field("connection")),
        (200, Some("close"))
    );
    assert_eq!(idle.try_response().unwrap_err(), Broken::Closed);
    assert_eq!(proxy.client().get("/").status(), 200);
    release.send(()).unwrap();
    assert_eq!(long.response().text(), "here");
    assert!(
        before.try_wait().unwrap().is_none(),
        "it still serves the relay"
    );
    relay.send("c");
    assert_eq!(relay.read_exactly(1), b"c");
    drop(relay);
    eventually("the first process has ended", || {
        before.try_wait().unwrap().is_some()
    });
    assert_eq!(before.wait().unwrap().code(), Some(0));
}

#[test]
fn change_after_two_upgrades_holds_for_the_connections_from_before() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let mut proxy = settings(&one).group("new", &[&two]).start();
    // An old process serves one more request on each connection.
    let clients = [(); 2].map(|()| {
        let mut pair = [proxy.client(), proxy.client()];
        for client in &mut pair {
            let response = client.get("/");
            assert_eq!(response.text(), "one");
            assert_eq!(response.field("connection"), None, "it stays open");
        }
        drop(proxy.take_over());
        pair
    });
    let [[mut a, mut b], [mut c, mut d]] = clients;
    let change = |change| {
        let site = "/v1/sites/web?wait=node";
        proxy.api().patch(site, change).expect(200);
    };
    change(json!({"group": "new"}));
    assert_eq!([a.get("/").text(), c.get("/").text()], ["two"; 2]);
    change(json!({"deny": ["127.0.0.0/8"]}));
    assert_eq!([b.get("/").status(), d.get("/").status()], [403; 2]);
}

#[test]
fn limit_rejects_a_connection_from_before_an_upgrade_only_if_the_group_is_full() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let upstream = Upstream::http(move |_| {
        let _ = released.lock().unwrap().recv();
        ServerResponse::text("done")
    });
    let mut proxy = settings(&upstream)
        .group_with("requests_max", "1")
        .group_with("queue", "{ length_max = 0, timeout = \"1h\" }")
        .drain_timeout("1h")
        .start();
    let [mut served, mut rejected] = [(); 2].map(|()| {
        let mut client = proxy.client();
        release.send(()).unwrap();
        assert_eq!(client.get("/").status(), 200);
        client
    });
    proxy.upgrade();
    release.send(()).unwrap();
    assert_eq!(served.get("/").status(), 200);
    let mut new = proxy.client();
    assert!(new.try_send("GET / HTTP/1.1\r\nHost: test\r\n\r\n"));
    eventually("the group is full", || upstream.request_count() == 4);
    let response = rejected.get("/");
    assert!(response.text().contains("group_full"), "{response:?}");
    drop(release);
    assert_eq!(new.response().status(), 200);
}

/// Returns settings with a `tcp` listener named `relay` that leads to `echo`.
fn relaying(settings: Settings, echo: &Upstream) -> Settings {
    settings
        .listener("relay", "tcp")
        .to("echo")
        .group("echo", &[echo])
}

/// Returns a backend that sends back every byte.
fn echo() -> Upstream {
    Upstream::scripted(|mut connection| {
        let mut byte = [0];
        while std::io::Read::read(&mut connection.stream(), &mut byte).is_ok_and(|got| got > 0) {
            connection.send(byte);
        }
    })
}

#[test]
fn session_outlives_two_upgrades_and_ends_with_the_service() {
    let (upstream, echo) = (Upstream::named("b"), echo());
    let settings = relaying(settings(&upstream).drain_timeout("1s"), &echo);
    let mut proxy = settings.start();
    let mut session = Wire::connect(proxy.address_of("relay"));
    let mut echoes = |byte: &str| {
        session.send(byte);
        session.read_exactly(1) == byte.as_bytes()
    };
    assert!(echoes("a"));
    let mut old = [proxy.take_over(), proxy.take_over()];
    // Longer than the drain_timeout of [shutdown], with its grace period.
    sleep(Duration::from_millis(3500));
    assert!(echoes("b"));
    assert!(old[0].try_wait().unwrap().is_none());
    proxy.signal(Signal::TERM);
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
    for process in &mut old {
        assert_eq!(process.wait().unwrap().code(), Some(0));
    }
    let told = "1 connections aborted, because [shutdown] drain_timeout has passed";
    assert!(proxy.stderr().contains(told), "{}", proxy.stderr());
}

#[test]
fn drain_timeout_of_an_upgrade_aborts_sessions_with_a_warning() {
    let (upstream, echo) = (Upstream::named("b"), echo());
    let section = "[upgrade]\nsocket = \"DIRECTORY/up.sock\"\ndrain_timeout = \"1s\"";
    let settings = relaying(Settings::http_to(&[&upstream]).section(section), &echo);
    let mut proxy = settings.start();
    let mut session = Wire::connect(proxy.address_of("relay"));
    session.send("a");
    assert_eq!(session.read_exactly(1), b"a");
    assert_eq!(proxy.take_over().wait().unwrap().code(), Some(0));
    let told = "WARN the old process has stopped, 1 connections aborted, because [upgrade] \
                drain_timeout has passed";
    assert!(proxy.stderr().contains(told), "{}", proxy.stderr());
}

#[test]
fn old_process_closes_idle_clients_without_aborting_them() {
    let upstream = Upstream::named("b");
    let mut proxy = settings(&upstream).drain_timeout("1s").start();
    let mut idle = proxy.client();
    assert_eq!(idle.get("/").status(), 200);
    let mut before = proxy.take_over();
    assert_eq!(idle.try_response().unwrap_err(), Broken::Closed);
    assert_eq!(before.wait().unwrap().code(), Some(0));
    assert!(
        proxy.stderr().contains("stopped, 0 connections aborted"),
        "{}",
        proxy.stderr()
    );
}

#[test]
fn upgrade_may_change_the_number_of_workers() {
    let upstream = Upstream::named("b");
    let mut settings = settings(&upstream).workers("2");
    let mut proxy = settings.start();
    let load = Load::default();
    scope(|scope| {
        let _asking = load.start(scope, proxy.address(), (2, 3));
        for (turn, workers) in ["1", "2", "1", "1", "2"].iter().enumerate() {
            load.wait_for(200 * (turn as u64 + 1));
            settings.workers = (*workers).to_owned();
            proxy.rewrite(settings.clone());
            let mut before = proxy.take_over();
            assert_eq!(before.wait().unwrap().code(), Some(0));
        }
        load.wait_for(1500);
    });
    load.assert_clean("other numbers of workers");
}

#[test]
fn upgrade_adds_and_removes_listeners() {
    let upstream = Upstream::named("b");
    let first = settings(&upstream).listener("old", "http").to("app");
    let mut proxy = first.start();
    let gone = proxy.address_of("old");
    let second = settings(&upstream).listener("new", "http").to("app");
    let mut second = Settings {
        admin: first.admin.clone(),
        ..second
    };
    second.listeners[0] = first.listeners[0].clone();
    proxy.rewrite(second);
    let load = Load::default();
    scope(|scope| {
        let _asking = load.start(scope, proxy.address(), (1, 1));
        load.wait_for(100);
        let mut before = proxy.take_over();
        assert_eq!(before.wait().unwrap().code(), Some(0));
        load.wait_for(200);
    });
    load.assert_clean("the listener that stays");
    let mut client = crate::support::Client::connect(proxy.address_of("new"));
    assert_eq!(client.get("/").status(), 200);
    assert!(!port::listens(gone), "the removed listener is closed");
}

#[test]
fn admin_socket_responds_throughout_repeated_upgrades() {
    let upstream = Upstream::named("b");
    let heartbeats = port::Port::fresh();
    let mut proxy = settings(&upstream)
        .admin_with("unix = \"DIRECTORY/admin.sock\"")
        .section(&format!(
            "[heartbeat]\nudp = \"{}\"\nallow_unsigned = true",
            heartbeats.address()
        ))
        .start();
    let api = Api::at_socket(&proxy.directory().join("admin.sock"));
    let (stop, stopped) = mpsc::channel::<()>();
    scope(|scope| {
        let stop = stop;
        let asking = scope.spawn(move || {
            let mut asked = 0;
            let pause = Duration::from_millis(2);
            while stopped.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                let response = api.get("/ready");
                // A request that reaches the old process just before it exits gets a response, not
                // a reset.
                let left = response.head.field("connection") == Some("close");
                assert!(response.status() == 200 || left, "{response:?}");
                asked += 1;
            }
            asked
        });
        for _ in 0..3 {
            let mut before = proxy.take_over();
            assert_eq!(before.wait().unwrap().code(), Some(0));
        }
        stop.send(()).unwrap();
        assert!(asking.join().unwrap() > 3);
    });
}

#[test]
fn upgrade_that_adds_a_store_is_followed_by_changes() {
    let upstream = Upstream::named("b");
    let settings = settings(&upstream);
    let mut proxy = settings.start();
    let weigh = |proxy: &Proxy, weight: u32| {
        let change = format!("backend weight app {} {weight} --wait", upstream.address());
        proxy.ctl().run(&change);
    };
    (2..6).for_each(|weight| weigh(&proxy, weight));
    proxy.rewrite(settings.with_store());
    let mut before = proxy.take_over();
    assert_eq!(before.wait().unwrap().code(), Some(0));
    (6..9).for_each(|weight| weigh(&proxy, weight));
    assert_eq!(proxy.client().get("/").status(), 200);
}
