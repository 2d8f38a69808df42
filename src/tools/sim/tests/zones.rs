//! Requests stay in their zones, at little cost in latency.

use super::*;

#[test]
#[ignore = "takes a while"]
fn zones_keep_their_requests_with_a_p99_within_15_percent() {
    for (name, percent_max) in [
        ("even", 4),
        ("small", 25),
        ("busy", 37),
        ("loaded", 10),
        ("slow", 37),
    ] {
        let root = env!("CARGO_MANIFEST_DIR");
        let path = format!("{root}/../../../benches/scenarios/zones/{name}.toml");
        let mut scenario = load(&std::fs::read_to_string(path).unwrap());
        scenario.duration = 15.0;
        let without = run(&scenario, &scenario.entrants[0], 1);
        let with = run(&scenario, &scenario.entrants[1], 1);
        let percent = 100 * with.across_zones / with.attempts;
        assert!(percent <= percent_max, "{name}: {percent} % cross zones");
        let ratio = with.quantile(0.99) / without.quantile(0.99);
        assert!(ratio <= 1.15, "{name}: {ratio}");
    }
}
