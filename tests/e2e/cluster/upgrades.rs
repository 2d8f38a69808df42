//! Nodes are upgraded and restarted while the configuration changes all the time. No client gets a
//! response by a configuration that `?wait=cluster` has declared over, and the backend never gets
//! more requests at once than its limit. `WEIR_TEST_ROUNDS` sets the number of upgrades and of
//! restarts; a long run uses 100.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::{scope, sleep};
use std::time::Duration;

use serde_json::json;

use crate::support::{
    Client, Ending, Etcd, Nodes, Proxy, ServerResponse, Settings, Upstream, Wire, eventually,
    from_env,
};

/// The limit of requests in flight at the backend, and the number of clients that send them.
const MAX: usize = 6;
const BUSY: usize = 12;

/// Clients that mostly keep their connections idle.
const IDLE: usize = 12;

/// The number of the newest change that every node serves, and all errors.
#[derive(Default)]
struct Record {
    served: AtomicU64,
    changes: AtomicU64,
    checked: AtomicU64,
    errors: Mutex<Vec<String>>,
}

/// Changes a fixed response until `stop`, at each node in turn.
fn change(nodes: &[Mutex<Proxy>], record: &Record, stop: &AtomicBool) {
    for (number, node) in (1_u64..).zip(nodes.iter().cycle()) {
        if stop.load(SeqCst) {
            return;
        }
        let api = node.lock().unwrap().api();
        let body = json!({"return": {"status": 200, "body": number.to_string()}});
        let route = "/v1/sites/web/routes/number?wait=cluster&timeout=10";
        let made = api.try_ask(
            "PATCH",
            route,
            Some(body.to_string()),
            Duration::from_secs(20),
        );
        if made.is_ok_and(|reply| reply.status() == 200) {
            record.served.store(number, SeqCst);
            record.changes.fetch_add(1, SeqCst);
        }
    }
}

/// Sends requests for the fixed response, with long pauses.
fn check(address: std::net::SocketAddr, client: usize, record: &Record, stop: &AtomicBool) {
    let mut kept: Option<Client> = None;
    for turn in 0_usize.. {
        let pause = Duration::from_millis((37 * client + 211 * turn) as u64 % 1500);
        sleep(pause);
        if stop.load(SeqCst) {
            return;
        }
        let served = record.served.load(SeqCst);
        let fresh = || Wire::try_connect(address).ok().map(Client::on);
        let Some(mut client) = kept.take().or_else(fresh) else {
            continue;
        };
        if !client.try_send("GET /number HTTP/1.1\r\nHost: a\r\n\r\n") {
            continue;
        }
        let Ok(response) = client.try_response() else {
            continue;
        };
        let number = response.text().parse().unwrap_or(u64::MAX);
        if number < served {
            let mut errors = record.errors.lock().unwrap();
            errors.push(format!("{number} after every node served {served}"));
        }
        record.checked.fetch_add(1, SeqCst);
        if response.field("connection") != Some("close") {
            kept = Some(client);
        }
    }
}

/// Sends requests to the backend without a pause.
fn load(address: std::net::SocketAddr, stop: &AtomicBool) {
    while !stop.load(SeqCst) {
        let Ok(wire) = Wire::try_connect(address) else {
            continue;
        };
        let mut client = Client::on(wire);
        while !stop.load(SeqCst)
            && client.try_send("GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            && client
                .try_response()
                .is_ok_and(|response| response.field("connection") != Some("close"))
        {}
    }
}

#[test]
#[ignore = "needs etcd"]
fn upgrades_and_restarts_bring_back_no_old_configuration_and_exceed_no_limit() {
    let (now, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counted = (Arc::clone(&now), Arc::clone(&most));
    let upstream = Upstream::http(move |_| {
        let (now, most) = &counted;
        most.fetch_max(now.fetch_add(1, SeqCst) + 1, SeqCst);
        sleep(Duration::from_millis(5));
        now.fetch_sub(1, SeqCst);
        ServerResponse::text("done")
    });
    let etcd = Etcd::start(1);
    let addresses = Nodes::new(3);
    let settings = Settings::http_to(&[])
        .member(&upstream, &format!("requests_max = {MAX}"))
        .route("name = \"number\"\npath = \"/number\"\nreturn = { status = 200, body = \"0\" }")
        .ejecting_nobody()
        .section(&etcd.section());
    let nodes: Vec<Mutex<Proxy>> = (0..3)
        .map(|node| Mutex::new(addresses.start(node, &settings)))
        .collect();
    eventually("all know each other", || {
        nodes
            .iter()
            .all(|node| node.lock().unwrap().nodes("alive") == 2)
    });
    let address = nodes[0].lock().unwrap().address();
    let (record, stop) = (Record::default(), AtomicBool::new(false));
    let rounds = from_env("WEIR_TEST_ROUNDS", 3);
    scope(|scope| {
        let _ending = Ending(&stop);
        let (record, stop, nodes) = (&record, &stop, &nodes);
        scope.spawn(|| change(nodes, record, stop));
        for client in 0..IDLE {
            scope.spawn(move || check(address, client, record, stop));
        }
        for _ in 0..BUSY {
            scope.spawn(|| load(address, stop));
        }
        for round in 0..rounds as usize {
            let before = record.changes.load(SeqCst);
            nodes[round % 3].lock().unwrap().upgrade();
            nodes[(round + 1) % 3].lock().unwrap().stop_and_start();
            eventually("two changes", || record.changes.load(SeqCst) > before + 1);
        }
    });
    let errors = record.errors.lock().unwrap();
    let most = most.load(SeqCst);
    eprintln!(
        "{rounds} upgrades and restarts, {} changes, {} responses, at most {most} of {MAX} \
         requests \
         at once",
        record.changes.load(SeqCst),
        record.checked.load(SeqCst),
    );
    assert_eq!(*errors, Vec::<String>::new());
    assert!(most <= MAX, "{most} requests at once");
}
