//! Half of all backends die at once, then the rest; then one returns, then all.

use std::time::Duration;

use crate::fleet::{BACKENDS, Fleet, Size};
use crate::server::Server;
use crate::support::Settings;
use crate::tally::Tally;

/// Enough retries to find a live backend while half of the group is dead and not yet detected.
/// The backends die one after the other, so several of them may reset the same request.
/// Without a queue, no request waits for the end of the outage. Everything else keeps its default.
const KEYS: [(&str, &str); 4] = [
    ("queue", "{ length_max = 0 }"),
    ("retries", "5"),
    ("retry", "{ after_reset_max = 5 }"),
    (
        "check",
        "{ kind = \"http\", interval = \"500ms\", interval_down_max = \"1s\" }",
    ),
];

/// Default retry budget: share of requests, and retries per second on top.
const BUDGET: (f64, f64) = (0.2, 10.0);

#[test]
fn group_recovers_after_half_and_then_all_backends_died() {
    let size = Size::wanted();
    let fleet = Fleet::start(Settings::http_to(&[]), &KEYS, &[]);
    let load = fleet.load(size.rate, false);
    let mut phases = vec![("all are healthy", Duration::ZERO)];
    load.run_for(size.pause);
    let pooled = fleet.sum("weir_backend_connections");

    phases.push(("half are dead", load.elapsed()));
    let half = BACKENDS / 2;
    let kill = |servers: &[Server]| servers.iter().for_each(Server::kill);
    kill(&fleet.servers[..half]);
    (0..half).for_each(|number| fleet.becomes(number, "down"));
    load.run_for(size.pause);

    phases.push(("all are dead", load.elapsed()));
    kill(&fleet.servers[half..]);
    let dead = load.elapsed();
    (half..BACKENDS).for_each(|number| fleet.becomes(number, "down"));
    load.run_for(size.pause * 2);

    phases.push(("one is back", load.elapsed()));
    fleet.servers[0].revive();
    fleet.becomes(0, "up");
    let one_is_up = load.elapsed();
    load.run_for(size.pause);

    phases.push(("all are back", load.elapsed()));
    fleet.revive_all();
    let back = load.elapsed();
    (0..BACKENDS).for_each(|number| fleet.becomes(number, "up"));
    load.run_for(size.pause);
    let span = load.elapsed();
    let tally = Tally::of(load.stop());

    let ends = phases
        .iter()
        .skip(1)
        .map(|(_, begin)| *begin)
        .chain([Duration::MAX]);
    let parts: Vec<Tally> = phases
        .iter()
        .zip(ends)
        .map(|((_, begin), end)| tally.between(*begin, end))
        .collect();
    for ((name, _), part) in phases.iter().zip(&parts) {
        eprintln!("{name}: {part}");
    }
    let attempts = fleet.attempts();
    let recovered = tally
        .last_lost()
        .map_or(Duration::ZERO, |last| last.saturating_sub(back));
    let first = parts[3].by(0) as f64 / parts[3].count() as f64;
    eprintln!(
        "total: {tally}; {:.3} attempts per request; the first backend to return served {:.1} % \
         of the requests; last failure {recovered:?} after all had returned",
        attempts / tally.count() as f64,
        first * 100.0,
    );
    // Ignores requests that were in flight when the last backend died: no backend was left for a
    // retry.
    let mut lost = [parts[0].lost(), parts[1].lost()].concat();
    lost.retain(|record| record.done < phases[2].1);
    assert!(lost.is_empty(), "{lost:?}");
    // Ignores requests that ended after the first backend had returned: a retry may have succeeded
    // there.
    let outage = tally.between(dead, phases[3].1).over_by(phases[3].1);
    assert_eq!(
        outage.lost().len(),
        outage.count(),
        "requests succeeded without a backend"
    );
    // The budget may be spent up to ten seconds in advance. Reconnects after a stale pooled
    // connection are not retries; there are at most as many as there were pooled connections.
    let paid = BUDGET.1 * (span.as_secs_f64() + 10.0) + pooled;
    let most = tally.count() as f64 * (1.0 + BUDGET.0) + paid;
    assert!(attempts <= most, "{attempts} attempts for {tally}");
    // The first backend to return is noticed at one of its next checks. From then on it serves all
    // requests, while the others still fail theirs.
    let noticed = one_is_up - phases[3].1;
    let limit = Duration::from_secs(2) + size.late_check;
    assert!(noticed <= limit, "{noticed:?}");
    let alone = tally.between(one_is_up, phases[4].1);
    assert!(alone.by(0) * 10 > alone.count() * 9, "{alone}");
    assert!(recovered <= size.late, "{recovered:?}");
}
