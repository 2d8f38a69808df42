//! New backends before their first result, and the roles that checks find.

use std::task::Waker;

use weir_balance::backends::queue::claim::{Claim, UrlName};
use weir_balance::backends::queue::{SubqueueId, Ticket, TicketRequest, Waiter, Wakeups};
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};
use weir_health::status::{BackendRole, CheckFailure};

use super::*;

const ONE: &str = "backends = [\"127.0.0.1:9001\"]\n";
const CHECK: &str = "[group.check]\npath = \"/\"\ninterval = \"1m\"\n";

impl World {
    /// Returns for each backend whether it is open (o), held (h) or down (-).
    fn gates(&self) -> String {
        (0..self.group().backends().len())
            .map(|at| match self.standing(at) {
                Availability {
                    available: false, ..
                } => '-',
                Availability {
                    capacity: Some(0), ..
                } => 'h',
                _ => 'o',
            })
            .collect()
    }

    /// Advances the time while all checks hang.
    fn hang(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += TICK;
            self.tracker.turn(self.now);
        }
    }

    /// Puts a request into the queue.
    pub(super) fn enqueue(&self, wakeups: &Wakeups) -> Ticket {
        let request = TicketRequest {
            subqueue: SubqueueId::new(self.group().slot()),
            waiter: Waiter::Client(Key::new(1, 0)),
            claim: Claim::anonymous(Priority::Normal),
            url: UrlName::default(),
            order: QueueOrder::Auto,
            now_micros: 0,
        };
        let ticket = self.group().queue().waiting.enter(request, wakeups, 1);
        ticket.unwrap()
    }

    fn end_check(&mut self, at: usize, result: Result<(), HealthReason>) {
        self.tracker.turn(self.now);
        let Backend { slot, address, .. } = self.group().backends()[at].clone();
        let result = result.map(|()| Duration::ZERO);
        self.tracker.checked(slot, address, &result, self.now);
    }
}

#[test]
fn group_opens_as_soon_as_all_backends_have_a_result() {
    let mut world = World::new(&format!("{THREE}{CHECK}"));
    world.end_check(0, Ok(()));
    world.end_check(1, Err("status 503".into()));
    assert_eq!(world.gates(), "h-h");
    assert!(world.group().standing().awaits_checks());
    world.end_check(2, Ok(()));
    assert_eq!(world.gates(), "o-o");
    assert!(world.group().standing().awaits_checks(), "one may be late");
    world.hang(TICK);
    assert!(!world.group().standing().awaits_checks());
}

/// With the queue off, a request behind one that was held would otherwise be rejected.
#[test]
fn requests_may_wait_until_those_that_were_held_have_left_the_queue_but_not_for_ever() {
    for (leaves, is_added) in [(true, false), (false, false), (true, true)] {
        let mut world = World::new(&format!("{ONE}{CHECK}"));
        if is_added {
            // The other backend may be full, or a backup.
            world.end_check(0, Ok(()));
            world.hang(2 * SECOND);
            world.publish(&format!(
                "backends = ['127.0.0.1:9002', '127.0.0.1:9001']\n{CHECK}"
            ));
        }
        let ticket = world.enqueue(&Wakeups::new(Waker::noop().clone()));
        world.end_check(0, Ok(()));
        world.hang(2 * TICK);
        assert_eq!(world.gates(), if is_added { "oo" } else { "o" });
        assert!(world.group().standing().awaits_checks());
        if leaves {
            drop(ticket);
            world.hang(TICK);
        } else {
            world.hang(SECOND);
        }
        assert!(!world.group().standing().awaits_checks());
    }
}

#[test]
fn slow_first_checks_neither_fail_requests_nor_move_keys_nor_use_replicas() {
    let primary = "selects_primary = true";
    for (policy, check, passes, soon, later) in [
        ("adaptive", "", true, "ohh", "o--"),
        ("adaptive", "", false, "hhh", "ooo"),
        ("maglev", "", true, "hhh", "ooo"),
        ("adaptive", primary, true, "o--", "o--"),
        ("adaptive", primary, false, "hhh", "hhh"),
        ("adaptive", "before_traffic = false", false, "ooo", "ooo"),
    ] {
        let mut world = World::new(&format!("{THREE}policy = \"{policy}\"\n{CHECK}{check}"));
        if passes {
            world.end_check(0, Ok(()));
        }
        world.hang(SECOND);
        assert_eq!(world.gates(), soon, "{policy} {check}");
        world.hang(2 * SECOND);
        assert_eq!(world.gates(), later, "{policy} {check}");
    }
}

#[test]
fn added_backend_holds_up_no_other_after_a_reload_or_an_upgrade() {
    let more = format!("{THREE}policy = \"maglev\"\n{CHECK}");
    let mut reloaded = World::new(&format!("{ONE}{CHECK}"));
    reloaded.end_check(0, Ok(()));
    let mut upgraded = World::new(&more);
    upgraded
        .tracker
        .restore(&reloaded.tracker.known(), upgraded.now);
    reloaded.publish(&more);
    for mut world in [reloaded, upgraded] {
        assert_eq!(world.gates(), "ohh");
        world.hang(3 * SECOND);
        world.end_check(1, Ok(()));
        assert_eq!(world.gates(), "oo-");
    }
}

#[test]
fn replacements_of_a_leaving_backend_are_held_together_while_it_serves_older_tables() {
    for (policy, check, later) in [
        ("maglev", "", "ohh"),
        ("adaptive", "selects_primary = true", "oo-"),
    ] {
        let backend = |port| format!("[[group.backend]]\naddress = '127.0.0.1:{port}'\n");
        let (old, new) = (backend(9001), backend(9002) + &backend(9003));
        let mut world = World::new(&format!("policy = '{policy}'\n{old}{CHECK}{check}"));
        world.end_check(0, Ok(()));
        world.adopt(&format!(
            "policy = '{policy}'\n{old}state = 'drain'\n{new}{CHECK}{check}"
        ));
        assert_eq!(world.gates(), "ohh", "{policy}");
        world.end_check(1, Ok(()));
        world.hang(TICK);
        assert_eq!(world.gates(), later, "{policy}");
    }
}

#[test]
fn another_check_gives_no_traffic_to_a_backend_that_was_down() {
    let mut world = World::new(&format!("{THREE}{CHECK}"));
    world.pass(SECOND, is_second);
    world.publish(&format!("{THREE}{CHECK}method = \"HEAD\""));
    assert_eq!(world.gates(), "hoh");
}

#[test]
fn lack_of_local_ports_changes_no_status() {
    let mut world = World::new(&format!("{THREE}{TCP}"));
    world.pass(SECOND, is_second);
    world.failure = HealthReason::fixed(CheckFailure::LocalShortage, "no ports");
    assert!(world.pass(10 * SECOND, |_| false) < 150);
    assert_eq!(world.gates(), "-o-");
}

#[test]
fn replica_is_told_from_a_dead_backend() {
    let mut world = World::new(&format!("{THREE}{CHECK}selects_primary = true"));
    world.end_check(0, Ok(()));
    world.end_check(1, Err("status 503".into()));
    world.end_check(2, Err(HealthReason::REFUSED));
    let table = &world.tracker.table;
    let group = &table.groups[&world.group().slot()];
    let roles = Vec::from_iter(table.backends.values().map(|backend| backend.role(group)));
    assert_eq!(
        roles,
        [Some(BackendRole::Primary), Some(BackendRole::Replica), None]
    );
}

#[test]
fn failover_neither_uses_nor_passes_over_a_backend_without_a_result() {
    let failover = format!("policy = \"failover\"\n{CHECK}");
    let active = |world: &World| Some(world.group().tiers().active_backend()?.address.port());
    let mut world = World::new(&format!("{THREE}{failover}"));
    world.end_check(1, Ok(()));
    world.hang(4 * SECOND);
    assert_eq!(active(&world), None);
    world.end_check(0, Ok(()));
    world.end_check(2, Ok(()));
    assert_eq!(active(&world), Some(9001));
    world.publish(&format!(
        "backends = [\"127.0.0.1:9000\", \"127.0.0.1:9001\"]\n{failover}"
    ));
    world.hang(4 * SECOND);
    assert_eq!(active(&world), Some(9001));
}
