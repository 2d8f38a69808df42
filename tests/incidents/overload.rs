//! Guarantee 4: under a limit, one client or URL cannot keep a group from the others.

use weir_fixtures::simulated::SeededRng;

use super::clients::{Call, Visit};
use super::node::{Node, backends};
use super::{MILLI, SECOND};
use crate::tests::site::site;
use crate::tests::world::load;

#[derive(Clone, Copy, Debug)]
enum Limit {
    Fixed,
    Adaptive,
    /// It has had the time to learn what is usual.
    SettledAdaptive,
}

const HOSTILE_USER: u8 = 250;

fn page(rng: &mut SeededRng) -> Call {
    Call {
        work: 200 * MILLI,
        patience: 3 * SECOND,
        ..Call::page(1 + rng.below(200) as u8)
    }
}

/// Sends hostile calls to a backend with four threads, through two workers. Asserts that the other
/// clients are served from this many `seconds` into the attack.
#[track_caller]
fn assert_withstands(
    limit: Limit,
    seconds: u64,
    rate: u64,
    hostile: impl Fn(Call) -> Call,
) -> Node {
    let group = match limit {
        Limit::Fixed => backends(["requests_max = 4,".to_owned()]),
        Limit::Adaptive | Limit::SettledAdaptive => {
            format!("requests_max = 'auto'\n{}", backends([String::new()]))
        }
    };
    let config = load(&site(0, "", &group));
    let mut node = Node::new(1, &config, &[4]);
    node.servers[0].borrow_mut().is_blocking = true;
    let attack = match limit {
        Limit::Fixed | Limit::Adaptive => 4 * SECOND,
        Limit::SettledAdaptive => 10 * SECOND,
    };
    let from = attack + seconds * SECOND;
    let end = from + 8 * SECOND;
    node.plan(4, 0..end, page);
    node.plan(rate, attack..end, |rng| Call {
        user: HOSTILE_USER,
        ..hostile(page(rng))
    });
    node.run_until(end + 3 * SECOND);
    let is_other = |visit: &Visit| visit.call.user != HOSTILE_USER;
    let served = node.percent(from..end, |visit| is_other(visit) && visit.is_served())
        / node.percent(from..end, is_other);
    assert!(served >= 0.95, "{served} with {limit:?}");
    node
}

#[test]
fn flood_from_one_address_starts_the_adaptive_limit() {
    let node = assert_withstands(Limit::Adaptive, 12, 40, |call| Call {
        address: HOSTILE_USER,
        ..call
    });
    assert_eq!(node.floods(), ["198.51.100.250"]);
}

#[test]
fn flood_of_a_costly_url_from_many_addresses_leaves_room() {
    let costly = |call| Call {
        path: "/search",
        work: SECOND,
        ..call
    };
    assert_withstands(Limit::Fixed, 0, 8, costly);
    assert_withstands(Limit::Adaptive, 20, 8, costly);
    let node = assert_withstands(Limit::SettledAdaptive, 20, 8, costly);
    assert_eq!(node.floods(), ["/search"]);
}

#[test]
fn client_that_leaves_keeps_its_places_until_the_backend_is_done() {
    // The requests look like the others, so only the backend's response shows their cost.
    assert_withstands(Limit::Fixed, 0, 10, |call| Call {
        address: HOSTILE_USER,
        work: 2 * SECOND,
        patience: 50 * MILLI,
        ..call
    });
}

#[test]
fn url_that_hangs_loses_some_of_its_places() {
    for patience in [2 * SECOND, 60 * SECOND] {
        assert_withstands(Limit::Fixed, 20, 2, |call| Call {
            path: "/cart",
            wait: 100 * SECOND,
            patience,
            ..call
        });
    }
}

#[test]
fn polls_that_many_clients_cancel_do_not_fill_a_fixed_limit() {
    assert_withstands(Limit::Fixed, 4, 5, |call| Call {
        work: MILLI,
        wait: 100 * SECOND,
        patience: 300 * MILLI,
        ..call
    });
}
