//! Relayed TCP connections: if their backend is dead, they go to another.

use crate::fleet::{BACKENDS, Fleet, Size};
use crate::support::Settings;
use crate::tally::Tally;

#[test]
fn connections_to_a_dead_backend_go_to_another() {
    let size = Size::wanted();
    // The rate is limited, because every request opens a new connection.
    let rate = size.rate.min(2000);
    let keys = [("retries", "5")];
    let fleet = Fleet::start(Settings::tcp_to(&[]), &keys, &[]);
    let load = fleet.load(rate, true);
    load.run_for(size.pause);
    let mut deaths = Vec::new();
    for victims in [0..1, 1..BACKENDS / 2] {
        let begin = load.elapsed();
        fleet.servers[victims.clone()]
            .iter()
            .for_each(|server| server.kill());
        deaths.push((begin, load.elapsed()));
        victims.for_each(|number| fleet.becomes(number, "down"));
        load.run_for(size.pause);
    }
    fleet.revive_all();
    // The others were never checked or ejected, so their state is unknown.
    (0..BACKENDS / 2).for_each(|number| fleet.becomes(number, "up"));
    load.run_for(size.pause);
    let tally = Tally::of(load.stop());
    eprintln!("relay, one connection per request: {tally}");
    // Connections that had reached a backend died with it: bytes already sent cannot be retried.
    let lost = tally.lost();
    let excused = |due| {
        let died = |(begin, end): &(_, _)| *begin - size.late.min(*begin) <= due && due < *end;
        deaths.iter().any(died)
    };
    let inexcusable: Vec<_> = lost.iter().filter(|record| !excused(record.due)).collect();
    assert!(inexcusable.is_empty(), "{inexcusable:?}");
    assert!(lost.len() < 50, "{lost:?}");
}
