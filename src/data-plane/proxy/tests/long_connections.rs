//! When idle and long connections go: at time limits, on request, and with their shard key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weir_base::fault::Fault;
use weir_base::time::date::time_text;
use weir_link::connection_dump::{Inquiry, RequestFilter};

use crate::tests::crowd::{SECOND, Stadium, Wish, group, peak};
use crate::tests::inspection::inquire;
use crate::tests::site::{WEB, millis};

const TCP: &str = "192.0.2.1:81";
const LIMIT: Duration = Duration::from_secs(4);

/// Time that an end may take after its limit: a tick, and the network.
const LATE: u64 = 11_000;

fn listeners(destination: &str) -> String {
    format!(
        "[[listener]]\nname = 'web'\naddress = '{WEB}'\n\
         [[listener]]\nname = 'tcp'\naddress = '{TCP}'\nprotocol = 'tcp'\ngroup = 'app'\n\
         [[site]]\n{destination}\n"
    )
}

fn with_backend(number: u8, removed: &str) -> String {
    let keys = format!("timeouts = {{ removed = '{removed}' }}");
    listeners("group = 'app'") + &group("app", [number], &keys)
}

/// Checks that `count` ends are spread evenly from `first` to `last` seconds.
#[track_caller]
fn check_spread(ends: &[u64], count: usize, first: u64, last: u64) {
    assert_eq!(ends.len(), count);
    let range = first * SECOND..last * SECOND + LATE;
    assert!(ends.iter().all(|end| range.contains(end)), "{ends:?}");
    let even = count / (10 * (last - first) as usize);
    assert!(peak(ends) <= 2 * even + 8, "{} at once", peak(ends));
}

#[test]
fn removed_backend_loses_long_connections_one_by_one_and_young_relays_last() {
    let mut stadium = Stadium::new(1, &with_backend(1, "4s"));
    let old = stadium.admit(TCP, Wish::Tunnel, 100, 1);
    stadium.run_seconds(61);
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 300, 1);
    let events = stadium.admit(WEB, Wish::Events, 100, 1);
    let young = stadium.admit(TCP, Wish::Tunnel, 10, 1);
    let downloads = stadium.admit(WEB, Wish::Download, 10, 1);
    let stats = stadium.world.tables[0].1.groups[0].backends()[0]
        .stats
        .clone();
    let start = stadium.publish(&with_backend(2, "4s"));
    stadium.run_seconds(6);
    check_spread(&tunnels.borrow().ends(start), 300, 2, 4);
    check_spread(&events.borrow().ends(start), 100, 2, 4);
    check_spread(&old.borrow().ends(start), 100, 2, 4);
    let ends = young.borrow().ends(start);
    assert!(
        ends.len() == 10 && ends[0] >= 4 * SECOND && ends[9] < 4 * SECOND + LATE,
        "{ends:?}"
    );
    assert_eq!(downloads.borrow().ended().count(), 0);
    let moved = stats
        .iter()
        .map(|worker| worker.faults[Fault::Moved as usize].read());
    assert_eq!(moved.sum::<u64>(), 510);
}

#[test]
fn times_beyond_the_horizon_are_kept() {
    let mut stadium = Stadium::new(1, &with_backend(1, "100s"));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 200, 1);
    let start = stadium.publish(&with_backend(2, "100s"));
    stadium.run_seconds(101);
    check_spread(&tunnels.borrow().ends(start), 200, 50, 100);
}

#[test]
fn backend_that_is_added_again_keeps_its_remaining_connections() {
    let mut stadium = Stadium::new(1, &with_backend(1, "4s"));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 100, 1);
    stadium.publish(&with_backend(2, "4s"));
    stadium.run_seconds(3);
    stadium.publish(&with_backend(1, "4s"));
    stadium.world.run_for(millis(1));
    let ended = tunnels.borrow().ended().count();
    stadium.run_seconds(5);
    assert!((30..70).contains(&ended), "{ended}");
    assert_eq!(tunnels.borrow().ended().count(), ended);
}

#[test]
fn drain_spreads_idle_and_long_connections_and_gives_the_others_its_whole_limit() {
    let mut stadium = Stadium::new(1, &with_backend(1, "1h"));
    let idle = stadium.admit(WEB, Wish::Nothing, 200, 1);
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 200, 1);
    let downloads = stadium.admit(WEB, Wish::Download, 3, 1);
    let young = stadium.admit(TCP, Wish::Tunnel, 2, 1);
    let start = stadium.world.micros();
    stadium.world.drain(LIMIT, LIMIT / 2);
    stadium.run_seconds(5);
    check_spread(&idle.borrow().ends(start), 200, 1, 2);
    check_spread(&tunnels.borrow().ends(start), 200, 2, 4);
    for crowd in [downloads, young] {
        let ends = crowd.borrow().ends(start);
        assert!(ends.iter().all(|end| *end >= 4 * SECOND), "{ends:?}");
    }
    assert_eq!(stadium.world.aborted(), Some(5));
}

#[test]
fn without_a_spread_all_connections_get_the_whole_limit() {
    let config = format!("[shutdown]\nspread_percent = 0\n{}", with_backend(1, "1h"));
    let mut stadium = Stadium::new(1, &config);
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 40, 1);
    let start = stadium.world.micros();
    stadium.world.drain(LIMIT, LIMIT);
    stadium.run_seconds(5);
    let ends = tunnels.borrow().ends(start);
    assert!(ends.len() == 40 && ends[0] >= 4 * SECOND, "{ends:?}");
    assert_eq!(stadium.world.aborted(), Some(0));
}

#[test]
fn operator_closes_the_connections_that_exist_within_a_time() {
    let mut stadium = Stadium::new(1, &with_backend(1, "1h"));
    let idle = stadium.admit(WEB, Wish::Nothing, 100, 1);
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 100, 1);
    let downloads = stadium.admit(WEB, Wish::Download, 3, 1);
    tunnels.borrow_mut().returns = true;
    let filter = Arc::new(RequestFilter {
        listener: Some("web".to_owned()),
        ..RequestFilter::default()
    });
    let start = stadium.world.micros();
    let count = inquire(&mut stadium.world, |reply| {
        Inquiry::Close(filter, LIMIT, reply)
    });
    assert_eq!(count, 203);
    stadium.run_seconds(6);
    for crowd in [idle, tunnels] {
        let ends = crowd.borrow().ends(start);
        assert!(
            ends.len() == 100 && peak(&ends) <= 13 && ends[99] < 4 * SECOND + 2 * LATE,
            "{ends:?}"
        );
    }
    assert!(downloads.borrow().ends(start)[0] >= 4 * SECOND);
}

#[test]
fn draining_backend_is_emptied_by_its_time_unless_it_is_ready_again() {
    let config = |keys: &str| {
        let first = format!("[[group.backend]]\naddress = '10.0.0.1:80'\n{keys}\n");
        listeners("group = 'app'") + "[[group]]\nname = 'app'\n" + &first
    };
    for is_undone in [false, true] {
        let mut stadium = Stadium::new(1, &config(""));
        let tunnels = stadium.admit(WEB, Wish::Tunnel, 100, 1);
        let end = time_text(stadium.world.network().clock.unix_time() + LIMIT);
        let start = stadium.publish(&config(&format!(
            "state = 'drain'\ndrain_close_by = '{end}'"
        )));
        stadium.run_seconds(1);
        if is_undone {
            stadium.publish(&config(""));
        }
        stadium.run_seconds(4);
        let ends = tunnels.borrow().ends(start);
        if is_undone {
            assert!((10..40).contains(&ends.len()), "{ends:?}");
        } else {
            check_spread(&ends, 100, 0, 4);
        }
    }
}

/// Returns a configuration in which these keys belong to the group `new`, and the others to `app`.
fn rooms(moved: &[usize], keys: &str) -> String {
    let listed: Vec<String> = moved.iter().map(|key| format!("'k{key}', ")).collect();
    format!(
        "{}[[shard]]\nname = 'rooms'\nkey = {{ header = 'x-key' }}\ndefault = 'app'\n\
         map = [{{ key = [{}'other'], group = 'new' }}]\n{keys}\n{}{}",
        listeners("shard = 'rooms'"),
        listed.concat(),
        group("app", [1], ""),
        group("new", [2], ""),
    )
}

const CLOSE: &str = "on_move = 'close'";

#[test]
fn only_the_connections_of_a_moved_key_end_and_they_end_together() {
    for (keys, expected) in [("", 0), (CLOSE, 6)] {
        let mut stadium = Stadium::new(3, &rooms(&[], keys));
        let crowds = [Wish::Tunnel, Wish::Events].map(|wish| stadium.admit(WEB, wish, 120, 20));
        crowds[0].borrow_mut().returns = true;
        let start = stadium.publish(&rooms(&[7], keys));
        stadium.run_seconds(3);
        assert_eq!(crowds[0].borrow().by_backend(2), [120 - expected, expected]);
        let mut ends = Vec::new();
        for crowd in crowds {
            assert!(crowd.borrow().ended().all(|visit| visit.key == 7));
            ends.extend(crowd.borrow().ends(start));
        }
        assert_eq!(ends.len(), 2 * expected);
        assert!(
            ends.iter()
                .all(|end| *end < SECOND + LATE && end.abs_diff(ends[0]) < 2 * LATE),
            "{ends:?}"
        );
    }
}

#[test]
fn keys_move_one_after_the_other_during_a_handover_until_it_is_undone() {
    let mut stadium = Stadium::new(1, &rooms(&[], CLOSE));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 120, 40);
    let since = time_text(stadium.world.network().clock.unix_time());
    let handover =
        format!("{CLOSE}\nhandover = {{ window = '40s', since = '{since}', modulo = ['app'] }}");
    stadium.publish(&rooms(&Vec::from_iter(0..40), &handover));
    stadium.run_seconds(20);
    stadium.publish(&rooms(&[], CLOSE));
    stadium.run_seconds(25);
    let tunnels = tunnels.borrow();
    let times: BTreeSet<_> = tunnels
        .ended()
        .map(|visit| (visit.key, visit.ended_at.map(|time| time / 10_000)))
        .collect();
    assert!((12..=28).contains(&times.len()), "{times:?}");
    assert_eq!(tunnels.ended().count(), 3 * times.len());
    assert!(peak(&tunnels.ends(0)) <= 9);
}

#[test]
fn connections_that_share_only_an_earlier_key_or_have_none_move_one_by_one() {
    let hosts = "[[shard]]\nname = 'hosts'\nkey = { host = true }\non_move = 'close'\n\
                 map = [{ key = 'h', shard = 'rooms' }]\n";
    for header in ["x-key", "x-absent"] {
        let config = |owner: &str| {
            format!(
                "{}{hosts}[[shard]]\nname = 'rooms'\nkey = {{ header = '{header}' }}\n\
                 map = [{{ key = 'other', group = 'new' }}]\nmissing = 'default'\n\
                 default = '{owner}'\n{}{}",
                listeners("shard = 'hosts'"),
                group("app", [1], ""),
                group("new", [2], ""),
            )
        };
        let mut stadium = Stadium::new(1, &config("app"));
        let tunnels = stadium.admit(WEB, Wish::Tunnel, 100, 100);
        let start = stadium.publish(&config("new"));
        stadium.run_seconds(2);
        check_spread(&tunnels.borrow().ends(start), 100, 0, 1);
    }
}

#[test]
fn connections_leave_a_backend_without_the_labels_that_their_rule_requires_now() {
    let config = |label: &str| {
        format!(
            "{}[[shard]]\nname = 'rooms'\nkey = {{ header = 'x-key' }}\ndefault = 'app'\n\
             map = [{{ key = 'other', group = 'app' }}]\nrequire = ['{label}']\n{CLOSE}\n\
             [[group]]\nname = 'app'\n\
             [[group.backend]]\naddress = '10.0.0.1:80'\nlabels = ['blue', 'old']\n\
             [[group.backend]]\naddress = '10.0.0.2:80'\nlabels = ['green']\n",
            listeners("shard = 'rooms'"),
        )
    };
    let mut stadium = Stadium::new(1, &config("blue"));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 4, 2);
    for (label, expected) in [("old", 0), ("green", 4)] {
        stadium.publish(&config(label));
        stadium.run_seconds(2);
        assert_eq!(tunnels.borrow().ended().count(), expected, "{label}");
    }
}

#[test]
fn renamed_group_keeps_the_connections_of_its_keys() {
    let mut stadium = Stadium::new(1, &rooms(&[0], CLOSE));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 4, 2);
    stadium.publish(&rooms(&[0], CLOSE).replace("'new'", "'renamed'"));
    stadium.run_seconds(3);
    assert_eq!(tunnels.borrow().by_backend(2), [2, 2]);
}

#[test]
fn forecast_counts_the_connections_of_moved_keys_and_closes_none() {
    let mut stadium = Stadium::new(1, &rooms(&[], CLOSE));
    let tunnels = stadium.admit(WEB, Wish::Tunnel, 30, 10);
    stadium.admit(WEB, Wish::Download, 10, 10);
    let planned = Stadium::new(1, &rooms(&[3, 4], CLOSE));
    let table = Arc::clone(&planned.world.tables[0].1);
    let forecast = inquire(&mut stadium.world, |reply| Inquiry::Forecast(table, reply));
    assert_eq!(
        Vec::from_iter(forecast.moved),
        [(("rooms".into(), None), 6)]
    );
    let held: Vec<u64> = forecast.held.values().map(|counts| counts.all).collect();
    assert_eq!(held, [24]);
    stadium.run_seconds(2);
    assert_eq!(tunnels.borrow().ended().count(), 0);
}
