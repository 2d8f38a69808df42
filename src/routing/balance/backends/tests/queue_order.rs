//! The order in which the queue serves keys and priorities, and which requests a full queue
//! rejects.

use std::collections::BTreeMap;
use std::task::Waker;

use weir_config::Priority::{self, High, Low, Normal};

use super::queue::{SUBQUEUE, request};
use crate::backends::queue::claim::{Claim, KEYS};
use crate::backends::queue::{
    FreedCapacity, InFlightGuard, Ticket, TicketRequest, WaitQueue, Waiter, Wakeups,
};

const MILLISECOND: u64 = 1000;

/// A group whose requests are numbered from 0 as they arrive.
struct Group {
    queue: WaitQueue,
    wakeups: Wakeups,
    max: u32,
    now: u64,
    arrived: u32,
    waiting: BTreeMap<u32, (Ticket, Claim)>,
    in_flight: Vec<InFlightGuard>,
    rejected: Vec<u32>,
}

impl Group {
    fn new(max: u32) -> Group {
        Group {
            queue: WaitQueue::default(),
            wakeups: Wakeups::new(Waker::noop().clone()),
            max,
            now: 0,
            arrived: 0,
            waiting: BTreeMap::new(),
            in_flight: Vec::new(),
            rejected: Vec::new(),
        }
    }

    fn arrive(&mut self, keys: impl IntoIterator<Item = u64>, priority: Priority) {
        for key in keys {
            let number = self.arrived;
            self.arrived += 1;
            let claim = Claim::from_hash(key, priority);
            let request = TicketRequest {
                claim,
                now_micros: self.now,
                ..request(SUBQUEUE, number)
            };
            match self.queue.enter(request, &self.wakeups, self.max) {
                Ok(ticket) => drop(self.waiting.insert(number, (ticket, claim))),
                Err(_) => self.rejected.push(number),
            }
            self.handle_wakeups(0);
        }
    }

    /// Reports that clients with these keys have left.
    fn lose(&self, keys: &[u64]) {
        for key in keys {
            self.queue
                .client_left(&Claim::from_hash(*key, Normal), self.now);
        }
    }

    /// Frees places together, and returns the requests that get them. They stay in flight.
    fn free(&mut self, places: u32) -> Vec<u32> {
        for _ in 0..places {
            self.queue.release(FreedCapacity::Request);
        }
        self.handle_wakeups(places as usize)
    }

    /// Serves requests one after the other.
    fn serve(&mut self, count: usize) -> Vec<u32> {
        let mut served = Vec::new();
        for _ in 0..count {
            served.extend(self.free(1));
            self.in_flight.pop();
        }
        served
    }

    fn handle_wakeups(&mut self, places: usize) -> Vec<u32> {
        let mut served = Vec::new();
        while let Some(wakeup) = self.wakeups.pop() {
            let Waiter::Client(client) = wakeup.waiter else {
                unreachable!("only clients wait");
            };
            let number = client.index();
            if wakeup.is_displaced {
                self.waiting.remove(&number);
                self.rejected.push(number);
            } else if served.len() < places {
                let (ticket, claim) = self.waiting.remove(&number).expect("a ticket");
                self.in_flight.push(self.queue.count_in_flight(&claim));
                ticket.served(self.now);
                served.push(number);
            } else {
                self.waiting[&number].0.wait_again(&wakeup);
            }
        }
        assert_eq!(self.queue.len() as usize, self.waiting.len());
        served
    }
}

#[test]
fn key_with_the_fewest_requests_in_flight_is_next() {
    let mut group = Group::new(99);
    let busy = [1, 1].map(|key| group.queue.count_in_flight(&Claim::from_hash(key, Normal)));
    group.arrive([1, 1, 2, 2, 2, 2, 2], Normal);
    assert_eq!(group.free(3), [2, 3, 0]);
    drop(busy);
    assert_eq!(group.free(1), [1]);
}

#[test]
fn equal_keys_take_turns_even_after_wakeups_in_vain() {
    let mut group = Group::new(99);
    group.arrive([1, 1, 1, 2, 2, 3], Normal);
    group.queue.open();
    group.handle_wakeups(0);
    assert_eq!(group.serve(6), [0, 3, 5, 1, 4, 2]);
}

#[test]
fn every_tenth_place_goes_to_the_next_lower_priority() {
    let mut group = Group::new(999);
    for priority in [Low, Normal, High] {
        group.arrive([1; 200], priority);
    }
    let served = group.serve(200);
    assert!(served[..9].iter().all(|number| *number >= 400));
    let share = |range: std::ops::Range<u32>| {
        served
            .iter()
            .filter(|number| range.contains(number))
            .count()
    };
    assert_eq!(
        [share(400..600), share(200..400), share(0..200)],
        [180, 18, 2]
    );
    let together = group.free(20);
    assert_eq!(together.iter().filter(|number| **number >= 400).count(), 18);
}

#[test]
fn full_queue_rejects_the_longest_key_of_the_lowest_priority() {
    let mut group = Group::new(5);
    group.arrive([1, 1, 1], Normal);
    group.arrive([2, 2], Low);
    group.arrive([3, 4, 1, 3], Normal);
    // The last two would not make the queue fairer.
    assert_eq!(group.rejected, [3, 0, 7, 8]);
    group.arrive([5], Low);
    group.arrive([1], High);
    assert_eq!(group.rejected[4..], [9, 1]);
}

#[test]
fn newest_go_first_only_while_clients_give_up() {
    let mut group = Group::new(99);
    group.arrive([1; 10], Normal);
    group.lose(&[8, 9]);
    assert_eq!(group.serve(1), [0], "the queue has only just formed");

    group.now = 600 * MILLISECOND;
    group.arrive([1, 2, 3], Normal);
    assert_eq!(group.serve(4), [12, 11, 10, 9]);
    let congestion = group.queue.congestion(group.now).expect("congested");
    assert!(congestion.is_newest_first);
    assert_eq!(
        (congestion.longest, congestion.waiting),
        (Claim::from_hash(1, Normal), 8)
    );

    // Requests that wait too long are no loss.
    group.now = 1200 * MILLISECOND;
    group.waiting.retain(|number, _| *number > 4);
    group.arrive([1], Normal);
    assert_eq!(group.serve(2), [5, 6]);
}

#[test]
fn losses_of_one_key_do_not_change_the_order_of_others() {
    let mut group = Group::new(99);
    group.arrive([1; 10], Normal);
    group.now = 600 * MILLISECOND;
    group.lose(&[1; 4]);
    group.arrive([2, 2, 3], Normal);
    assert_eq!(group.serve(5), [9, 10, 12, 8, 11]);
}

#[test]
fn key_that_keeps_sending_is_not_always_the_newest() {
    let mut group = Group::new(99);
    group.arrive([1, 2, 3], Normal);
    group.now = 600 * MILLISECOND;
    group.lose(&[9]);
    let mut served = Vec::new();
    for _ in 0..3 {
        group.arrive([1], Normal);
        served.extend(group.serve(1));
    }
    assert_eq!(served, [3, 1, 2]);
}

#[test]
fn ticket_can_get_another_priority() {
    let mut group = Group::new(99);
    group.arrive([1, 1, 1], Normal);
    let (ticket, _) = group.waiting.get_mut(&2).expect("a ticket");
    ticket.set_claim(Claim::from_hash(2, High));
    assert_eq!(group.serve(3), [2, 0, 1]);
}

#[test]
fn any_number_of_keys_shares_the_same_counters() {
    let mut group = Group::new(99);
    group.arrive((0..9).map(|number| 7 + number * KEYS as u64), Normal);
    let congestion = group.queue.congestion(600 * MILLISECOND);
    assert_eq!(congestion.map(|congestion| congestion.waiting), Some(9));
}

#[test]
fn high_priority_cannot_take_the_whole_queue() {
    let mut group = Group::new(20);
    group.arrive(0..20, High);
    group.arrive([21, 22, 23], Normal);
    group.arrive([24], High);
    assert_eq!(group.rejected, [0, 1, 22, 23]);
}
