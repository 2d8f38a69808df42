//! Long connections spread to new backends, and stay while that would not help.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use crate::tests::crowd::{Crowd, Stadium, Wish, group, peak};
use crate::tests::site::WEB;

const HASHING: &str = "policy = 'rendezvous'\nhash_on = { header = 'x-key' }";

fn config(backends: u8, keys: &str) -> String {
    let group = group(
        "app",
        1..=backends,
        &format!("rebalance_connections = '20s'\n{keys}"),
    );
    format!("[[listener]]\nname = 'web'\naddress = '{WEB}'\n[[site]]\ngroup = 'app'\n{group}")
}

/// Connects clients that return, each with a key of its own.
fn filled(workers: usize, config: &str, count: usize) -> (Stadium, Rc<RefCell<Crowd>>) {
    let mut stadium = Stadium::new(workers, config);
    let crowd = stadium.admit(WEB, Wish::Tunnel, count, count);
    crowd.borrow_mut().returns = true;
    stadium.run_seconds(2);
    (stadium, crowd)
}

fn grow_from_8_to_10(workers: usize, count: usize) {
    let (mut stadium, crowd) = filled(workers, &config(8, ""), count);
    stadium.publish(&config(10, ""));
    stadium.run_seconds(60);
    let counts = crowd.borrow().by_backend(10);
    let ends = crowd.borrow().ends(0);
    eprintln!("{counts:?}, {} closed, {} at once", ends.len(), peak(&ends));
    assert!(
        counts
            .iter()
            .all(|held| held.abs_diff(count / 10) <= count / 100),
        "{counts:?}"
    );
    assert!(ends.len() <= count / 4 && peak(&ends) <= ends.len() / 25);
    let clients: BTreeSet<usize> = crowd.borrow().ended().map(|visit| visit.client).collect();
    assert_eq!(clients.len(), ends.len(), "a client was closed twice");
    stadium.run_seconds(300);
    assert_eq!(crowd.borrow().ended().count(), ends.len());
}

fn grow_with_keys(count: usize) {
    let (mut stadium, crowd) = filled(1, &config(8, HASHING), count);
    stadium.publish(&config(10, HASHING));
    stadium.run_seconds(22);
    let moved = crowd.borrow().ended().count();
    stadium.run_seconds(70);
    let fresh = stadium.admit(WEB, Wish::Tunnel, count, count);
    let (crowd, fresh) = (crowd.borrow(), fresh.borrow());
    for (first, now) in crowd.visits.iter().zip(&fresh.visits) {
        assert_eq!(
            first.ended_at.is_some(),
            first.backend != now.backend,
            "{first:?}"
        );
    }
    eprintln!("{moved} closed, {} at once", peak(&crowd.ends(0)));
    assert_eq!(crowd.ended().count(), moved);
    assert!(moved > count / 7 && peak(&crowd.ends(0)) <= 5 + moved / 50);
}

#[test]
#[ignore = "takes a while"]
fn workers_together_give_new_backends_their_share() {
    grow_from_8_to_10(2, 1600);
}

#[test]
fn hashing_policy_moves_exactly_the_keys_that_lead_elsewhere() {
    grow_with_keys(300);
}

#[test]
#[ignore = "takes long"]
fn eight_thousand_connections_are_rebalanced() {
    grow_from_8_to_10(1, 8000);
    grow_with_keys(8000);
}

#[test]
fn flapping_backend_moves_nothing_until_it_has_been_up_for_a_minute() {
    for keys in ["", HASHING] {
        let config = config(3, &format!("on_down = 'close'\n{keys}"));
        let (mut stadium, crowd) = filled(1, &config, 150);
        for _ in 0..3 {
            for is_up in [false, true] {
                stadium.set_up(3, is_up);
                stadium.run_seconds(20);
            }
        }
        stadium.run_seconds(38);
        assert!(crowd.borrow().ended().all(|visit| visit.backend == 3));
        assert_eq!(crowd.borrow().by_backend(3)[2], 0);
        stadium.run_seconds(45);
        assert!(crowd.borrow().by_backend(3)[2] >= 35);
    }
}

#[test]
fn round_ends_early_if_clients_do_not_return() {
    let (mut stadium, crowd) = filled(1, &config(1, ""), 300);
    crowd.borrow_mut().returns = false;
    stadium.publish(&config(2, ""));
    stadium.run_seconds(200);
    let ended = crowd.borrow().ended().count();
    assert!((40..110).contains(&ended), "{ended}");
}

#[test]
fn connections_that_are_older_than_the_key_are_rebalanced() {
    let without = config(1, "").replace("rebalance_connections = '20s'", "");
    let (mut stadium, crowd) = filled(1, &without, 100);
    stadium.publish(&config(2, ""));
    stadium.run_seconds(45);
    assert!(crowd.borrow().by_backend(2)[1] >= 38);
}

#[test]
fn events_in_response_to_a_post_are_left_to_the_policy() {
    for (wish, expected) in [(Wish::Events, 4), (Wish::PostedEvents, 0)] {
        let mut stadium = Stadium::new(1, &config(1, ""));
        let crowd = stadium.admit(WEB, wish, 4, 1);
        stadium.run_seconds(2);
        assert_eq!(crowd.borrow().by_backend(1), [4]);
        let backend = &stadium.world.tables[0].1.groups[0].backends()[0];
        assert_eq!(backend.long_connections(), expected);
    }
}

#[test]
fn sticky_clients_stay() {
    let sticky = "sticky = { source = true }";
    let (mut stadium, crowd) = filled(1, &config(2, sticky), 100);
    stadium.run_seconds(60);
    assert_eq!(crowd.borrow().ended().count(), 0);
}
