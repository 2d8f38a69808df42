//! A session stays on its backend while that is usable.

use super::clients::{Call, Shape, Visit};
use super::ejections::{USERS, node, node_with, page};
use super::node::{NAMED_SESSIONS, Node, STICKY};
use super::servers::Failure;
use super::{MILLI, SECOND};

/// Returns the users that more than one backend has responded to.
fn strays(node: &Node) -> Vec<u8> {
    let clients = node.clients();
    let has_strayed = |user: &u8| {
        let own = clients
            .visits
            .iter()
            .filter(|visit| visit.call.user == *user);
        let backends = own.filter_map(|visit| visit.backend);
        backends.clone().min() != backends.max()
    };
    (1..=USERS).filter(has_strayed).collect()
}

/// Lets the first user send six requests at once, and returns that user's backend.
fn burst(node: &mut Node) -> usize {
    for _ in 0..6 {
        node.plan_call(
            2 * SECOND,
            Call {
                work: 300 * MILLI,
                ..Call::page(1)
            },
        );
    }
    node.clients().visits[0].backend.unwrap()
}

#[test]
fn client_waits_for_its_full_backend_and_holds_up_nobody_else() {
    for sticky in [STICKY, NAMED_SESSIONS, "sticky.source = true"] {
        for limit in ["requests_max = 2,", "connections_max = 2,"] {
            let mut node = node_with(sticky, [limit; 3]);
            let full = burst(&mut node);
            for user in 2..=USERS + 3 {
                node.plan_call(2 * SECOND + u64::from(user) * 35 * MILLI, Call::page(user));
            }
            node.run_until(5 * SECOND);
            assert_eq!(strays(&node), [0; 0], "{sticky} {limit}");
            for visit in &node.clients().visits {
                let is_prompt = visit.ended < Some(visit.sent + 100 * MILLI);
                assert!(
                    visit.is_served() && (is_prompt || visit.backend == Some(full)),
                    "{visit:?}"
                );
            }
            assert_eq!(node.counted_moves(), []);
        }
    }
}

#[test]
fn idle_connections_to_other_backends_make_room_for_a_session() {
    let mut node = node(&format!("{STICKY}\nbreaker.connections_max = 1"));
    node.plan(5, SECOND..5 * SECOND, page);
    node.run_until(7 * SECOND);
    assert_eq!(node.percent(0..5 * SECOND, Visit::is_served), 100.0);
    assert_eq!(strays(&node), [0; 0]);
}

#[test]
fn client_leaves_a_full_backend_with_spill_over() {
    let sticky = STICKY.replace('{', "{ spill_over = true,");
    let mut node = node_with(&sticky, ["requests_max = 2,"; 3]);
    burst(&mut node);
    node.run_until(3 * SECOND);
    assert_eq!(strays(&node), [1]);
    assert_eq!(node.counted_moves(), [("spill_over", 4)]);
}

#[test]
fn waiting_requests_move_when_their_backend_dies() {
    let mut node = node_with(NAMED_SESSIONS, ["requests_max = 1,"; 3]);
    let full = burst(&mut node);
    node.run_until(2 * SECOND + 100 * MILLI);
    node.fail(full, Failure::Refuses, "");
    node.run_until(5 * SECOND);
    assert_eq!(node.percent(0..5 * SECOND, Visit::is_served), 100.0);
    assert_eq!(node.counted_moves(), [("down", 6)]);
}

#[test]
fn retry_stays_with_the_session() {
    for failure in [Failure::HalfCloses, Failure::Unavailable] {
        let mut node = node(&format!("{STICKY}\nretry.on = ['reset', '503']"));
        let own = node.clients().visits[0].backend.unwrap();
        node.fail(own, failure, "/broken");
        node.plan_call(
            2 * SECOND,
            Call {
                path: "/broken",
                ..Call::page(1)
            },
        );
        node.plan_call(3 * SECOND, Call::page(1));
        node.run_until(4 * SECOND);
        assert_eq!(strays(&node), [0; 0], "{failure:?}");
    }
}

#[test]
fn sessions_leave_a_backend_whose_limit_is_full_of_hanging_requests_unless_all_are() {
    for hung in [1, 3] {
        let mut node = node_with(STICKY, ["requests_max = 2,"; 3]);
        node.plan(10, SECOND..20 * SECOND, |rng| Call {
            patience: 100 * SECOND,
            ..page(rng)
        });
        (0..hung).for_each(|backend| node.fail(backend, Failure::Hangs, ""));
        node.run_until(21 * SECOND);
        if hung == 1 {
            assert_eq!(
                node.percent(11 * SECOND..20 * SECOND, Visit::is_served),
                100.0
            );
        }
        assert_eq!(strays(&node).len(), if hung == 1 { 6 } else { 0 });
    }
}

/// All backends hang until they are drained, and then all but one recover.
#[test]
fn adaptive_limit_does_not_keep_sessions_on_a_hung_backend() {
    let mut node = node(&format!("{STICKY}\nrequests_max = 'auto'"));
    node.plan(10, SECOND..77 * SECOND, page);
    node.run_until(10 * SECOND);
    (0..3).for_each(|backend| node.fail(backend, Failure::Hangs, ""));
    node.run_until(62 * SECOND);
    (1..3).for_each(|backend| node.fail(backend, Failure::None, ""));
    node.run_until(79 * SECOND);
    assert_eq!(
        node.percent(72 * SECOND..77 * SECOND, Visit::is_served),
        100.0
    );
}

#[test]
fn three_hostile_clients_cost_no_bystander_its_session() {
    for (shape, status, wait) in [
        (Shape::Post(100 * SECOND), 200, 0),
        (Shape::Get, 500, 0),
        (Shape::Get, 200, 100 * SECOND),
    ] {
        // Three clients can cause a run of failures at an idle backend, so runs are turned off.
        let mut node = node(&format!("{STICKY}\noutlier.consecutive_5xx = 1000"));
        for user in [1, 4, 7] {
            node.plan(3, SECOND..14 * SECOND, |_| Call {
                shape,
                status,
                wait,
                ..Call::page(user)
            });
        }
        node.plan(5, SECOND..14 * SECOND, |_| Call::page(2));
        for user in 8..=USERS {
            node.plan_call(12 * SECOND, Call::page(user));
            node.plan_call(
                12 * SECOND,
                Call {
                    shape: Shape::Post(0),
                    ..Call::page(user)
                },
            );
        }
        node.run_until(15 * SECOND);
        assert!(
            strays(&node).iter().all(|user| *user < 8),
            "{shape:?} {status}"
        );
    }
}

#[test]
fn client_whose_requests_fail_again_and_again_keeps_its_session() {
    let mut node = node(NAMED_SESSIONS);
    node.plan(4, SECOND..15 * SECOND, |_| Call {
        path: "/widget",
        status: 500,
        ..Call::page(1)
    });
    node.plan(2, SECOND..15 * SECOND, |_| Call::page(2));
    node.run_until(16 * SECOND);
    assert_eq!(strays(&node), [0; 0]);
}
