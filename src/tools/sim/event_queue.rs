//! The event queue.
//!
//! Most events are the end of a job. Each backend has at most one such event, whose time changes
//! with every arrival there. So these events have a heap of their own with one entry per backend.
//! When a time changes, the entry is moved, so the heap never contains outdated events. All other
//! events are rarer and use a plain heap. Events at the same time are handled in the order in which
//! they were added, so a run depends on nothing but its seed.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

const NOWHERE: u32 = u32::MAX;

/// The time of the next event of each backend.
pub(super) struct Moments {
    /// Time of the next event of each backend; infinite if there is none.
    at: Vec<f64>,
    /// Backends, as a heap by the time of their event.
    heap: Vec<u32>,
    /// Position of each backend in the heap.
    position: Vec<u32>,
}

impl Moments {
    pub(super) fn new(places: usize) -> Moments {
        Moments {
            at: vec![f64::INFINITY; places],
            heap: Vec::with_capacity(places),
            position: vec![NOWHERE; places],
        }
    }

    /// Returns the earliest event with its backend.
    pub(super) fn first(&self) -> Option<(f64, u32)> {
        let place = *self.heap.first()?;
        Some((self.at[place as usize], place))
    }

    /// Sets the time of the next event of the backend `place`; `None` removes it.
    pub(super) fn set(&mut self, place: u32, moment: Option<f64>) {
        let index = place as usize;
        let held = self.position[index];
        match (moment, held) {
            (None, NOWHERE) => {}
            (None, at) => self.remove(at as usize),
            (Some(moment), NOWHERE) => {
                self.at[index] = moment;
                self.position[index] = self.heap.len() as u32;
                self.heap.push(place);
                self.rise(self.heap.len() - 1);
            }
            (Some(moment), at) => {
                self.at[index] = moment;
                let at = self.rise(at as usize);
                self.sink(at);
            }
        }
    }

    fn remove(&mut self, at: usize) {
        let place = self.heap.swap_remove(at);
        self.position[place as usize] = NOWHERE;
        self.at[place as usize] = f64::INFINITY;
        if at < self.heap.len() {
            self.position[self.heap[at] as usize] = at as u32;
            let at = self.rise(at);
            self.sink(at);
        }
    }

    fn is_before(&self, left: u32, right: u32) -> bool {
        let earlier = self.at[left as usize];
        let later = self.at[right as usize];
        earlier.total_cmp(&later).then(left.cmp(&right)) == Ordering::Less
    }

    fn rise(&mut self, mut at: usize) -> usize {
        while at > 0 {
            let above = (at - 1) / 4;
            if !self.is_before(self.heap[at], self.heap[above]) {
                break;
            }
            self.swap(at, above);
            at = above;
        }
        at
    }

    fn sink(&mut self, mut at: usize) {
        loop {
            let below = (4 * at + 1)..(4 * at + 5).min(self.heap.len());
            let first = below.reduce(|best, at| {
                if self.is_before(self.heap[at], self.heap[best]) {
                    at
                } else {
                    best
                }
            });
            let Some(first) =
                first.filter(|first| self.is_before(self.heap[*first], self.heap[at]))
            else {
                return;
            };
            self.swap(at, first);
            at = first;
        }
    }

    fn swap(&mut self, left: usize, right: usize) {
        self.heap.swap(left, right);
        self.position[self.heap[left] as usize] = left as u32;
        self.position[self.heap[right] as usize] = right as u32;
    }
}

/// A queue of all events other than the ends of jobs.
pub(super) struct EventQueue<E> {
    heap: BinaryHeap<Scheduled<E>>,
    numbers: u64,
}

/// An event with its time. The earliest is the greatest, so that a `BinaryHeap` yields it first.
#[derive(Clone, Copy)]
pub(super) struct Scheduled<E> {
    pub(super) at: f64,
    /// Orders events of the same time.
    pub(super) number: u64,
    pub(super) event: E,
}

impl<E> Ord for Scheduled<E> {
    fn cmp(&self, other: &Scheduled<E>) -> Ordering {
        let by_time = other.at.total_cmp(&self.at);
        by_time.then(other.number.cmp(&self.number))
    }
}

impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Scheduled<E>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Scheduled<E>) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Scheduled<E> {}

impl<E> EventQueue<E> {
    pub(super) fn new() -> EventQueue<E> {
        EventQueue {
            heap: BinaryHeap::new(),
            numbers: 0,
        }
    }

    pub(super) fn add(&mut self, at: f64, event: E) {
        self.numbers += 1;
        self.heap.push(Scheduled {
            at,
            number: self.numbers,
            event,
        });
    }

    pub(super) fn first(&self) -> Option<f64> {
        self.heap.peek().map(|entry| entry.at)
    }

    pub(super) fn take(&mut self) -> Option<E> {
        self.heap.pop().map(|entry| entry.event)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_first_moment_is_the_least(
            steps in prop::collection::vec((0_u32..40, prop::option::of(0_u32..1000)), 1..300),
        ) {
            let mut moments = Moments::new(40);
            let mut plain = vec![None; 40];
            for (place, moment) in steps {
                let moment = moment.map(f64::from);
                moments.set(place, moment);
                plain[place as usize] = moment;
                let known = (0..).zip(&plain);
                let least = known
                    .filter_map(|(place, at)| Some(((*at)?, place)))
                    .min_by(|left: &(f64, u32), right| {
                        left.0.total_cmp(&right.0).then(left.1.cmp(&right.1))
                    });
                prop_assert_eq!(moments.first(), least);
            }
        }
    }

    #[test]
    fn simultaneous_events_keep_their_order() {
        let mut events = EventQueue::new();
        for (at, event) in [(2.0, 'c'), (1.0, 'a'), (2.0, 'd'), (1.0, 'b')] {
            events.add(at, event);
        }
        assert_eq!(events.first(), Some(1.0));
        let order: String = std::iter::from_fn(|| events.take()).collect();
        assert_eq!(order, "abcd");
    }
}
