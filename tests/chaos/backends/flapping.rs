//! A backend that alternates between healthy and failing faster than health checks can follow: no
//! request is lost, and weir stays healthy.

use std::time::Duration;

use crate::fleet::{Fleet, Size, now_ms};
use crate::support::Settings;
use crate::tally::Tally;

const FLAPPING: usize = 7;

/// The duration of each state.
const HALF: Duration = Duration::from_millis(300);

/// The number of state changes.
const TURNS: u32 = 20;

#[test]
fn flapping_backend_changes_state_only_a_few_times() {
    let size = Size::wanted();
    let retry = "{ on = [\"connect-failure\", \"reset\", \"5xx\"] }";
    let keys = [
        ("retry", retry),
        ("check", "{ kind = \"http\", interval = \"400ms\" }"),
    ];
    let fleet = Fleet::start(Settings::http_to(&[]), &keys, &[]);
    let load = fleet.load(size.rate, false);
    load.run_for(size.pause);
    let since = now_ms();
    for turn in 0..TURNS {
        fleet.servers[FLAPPING].respond_with(if turn % 2 == 0 { 500 } else { 200 });
        std::thread::sleep(HALF);
    }
    let changes = fleet.transitions(FLAPPING, since);
    fleet.becomes(FLAPPING, "up");
    let tally = Tally::of(load.stop());
    eprintln!(
        "flapping {TURNS} times: {} state changes; {tally}",
        changes.len()
    );
    for change in &changes {
        eprintln!("  {change:?}");
    }
    assert!(tally.lost().is_empty(), "{:?}", tally.lost());
    assert!(changes.len() <= 10, "{changes:#?}");
}
