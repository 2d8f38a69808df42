//! Model checking (`loom`) of the protocol between control thread and workers: runs the real code
//! of both sides over instrumented rings and wake-ups, through the possible interleavings.
//!
//! Each interleaving is checked for this: every wake-up arrives (no wait has a time limit here, so
//! a lost wake-up is a deadlock); no push finds its ring full; epochs only rise and every worker
//! adopts the last one; a table is freed by the control thread, when nothing uses it, and none is
//! leaked; a worker that stops is distinguished from one that dies, and one wake-up is enough for
//! the control thread to notice either. Each mutation below breaks one step on purpose, and the
//! checker must find it.
//!
//! Interleavings are explored with a bounded number of preemptions: switches away from a thread
//! that could continue. Real defects of protocols this small need two or three of them.

mod world;

use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use loom::thread;
use weir_base::epoch::Epoch;
use world::{Bell, Model, Notes, Sheet, ring};

use crate::control_side::{ControlEnd, ControlSide, PublishError, WorkerState};
use crate::parts::{Inbox, LinkParts, Numbered, Signal};
use crate::worker_side::{LastKick, Pinned, WorkerEnd, WorkerSide};
use crate::{DrainLimits, ToWorker, unacknowledged_tables_max};

/// A deliberate defect in one step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mutation {
    /// The control thread reads a worker's messages first and checks afterwards whether the worker
    /// is gone.
    AsksLate,
    /// The control thread reads its messages first and clears its kicks afterwards.
    ControlClearsLast,
    None,
    /// Returned tables use slots that acknowledgements need.
    ReservesNothing,
    /// The worker reads its messages first and clears its kicks afterwards.
    WorkerClearsLast,
}

/// The scenario of one exploration.
#[derive(Clone, Copy)]
struct Story {
    workers: usize,
    tables: u64,
    /// Number of exchanges that a worker keeps open, each with its table.
    hoard: usize,
    /// Number of slots in the ring from the control thread to a worker.
    to_worker: usize,
    /// The first worker dies when it receives this epoch.
    dies_at: Option<u64>,
    mutation: Mutation,
    preemptions: usize,
    /// The exploration ends after this many interleavings, complete or not.
    orders_max: Option<usize>,
}

const STORY: Story = Story {
    workers: 1,
    tables: 3,
    hoard: 1,
    to_worker: 4,
    dies_at: None,
    mutation: Mutation::None,
    preemptions: 3,
    orders_max: None,
};

/// A story in which a worker returns more tables at once than fit into the ring, where some slots
/// are reserved for acknowledgements.
const HOARDER: Story = Story {
    tables: 5,
    hoard: 2,
    preemptions: 2,
    ..STORY
};

fn explore(story: Story) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(story.preemptions);
    model.max_branches = 10_000;
    model.max_permutations = story.orders_max;
    let sheets = Arc::new(AtomicUsize::new(0));
    let left = Arc::clone(&sheets);
    model.check(move || {
        // All threads of the previous run have ended, so no table of that run may be left.
        assert_eq!(left.load(Ordering::Relaxed), 0, "tables leaked");
        live(story, &left);
    });
    assert_eq!(sheets.load(Ordering::Relaxed), 0, "tables leaked");
}

/// Runs one node, from the first table to the final message.
fn live(story: Story, sheets: &Arc<AtomicUsize>) {
    let notes = Rc::new(Notes::new(Arc::clone(sheets)));
    let bell = Bell::new();
    let all_ended = Bell::new();
    let mut ends = Vec::new();
    for worker in 0..story.workers {
        let (control_end, worker_end) = link(story, &bell);
        ends.push(control_end);
        let (bell, notes) = (all_ended.clone(), Rc::clone(&notes));
        thread::spawn(move || {
            work(worker, worker_end, &notes, story);
            notes.ended.set(notes.ended.get() + 1);
            bell.kick();
        });
    }
    let mut control = Control {
        side: ControlSide::new(ends),
        bell,
        notes,
        mutation: story.mutation,
    };
    let newest = control.lead(story);
    // The threads are not joined, because in `loom` a late kick of the other bell would end the
    // join.
    while control.notes.ended.get() < story.workers {
        all_ended.wait();
    }
    drop(newest);
}

/// Like [`super::link`], with the smallest ring towards the control thread that still lets a table
/// return.
fn link(story: Story, bell: &Bell) -> (ControlEnd<Model>, WorkerEnd<Model>) {
    let (to_worker, from_control) = ring(story.to_worker);
    let (to_control, from_worker) = ring(unacknowledged_tables_max(story.to_worker) + 2);
    let kick = Bell::new();
    let control = ControlEnd {
        to_worker,
        from_worker,
        kick_worker: kick.clone(),
    };
    let worker = WorkerEnd {
        from_control,
        to_control,
        kicked: kick,
        kick_control: LastKick(bell.clone()),
    };
    (control, worker)
}

/// The control thread, as `control::events` drives it.
struct Control {
    side: ControlSide<Model>,
    bell: Bell,
    notes: Rc<Notes>,
    mutation: Mutation,
}

impl Control {
    /// Publishes the tables, waits for everything that must follow, and stops the workers. Returns
    /// the newest table, which the control thread of a node keeps as well.
    fn lead(&mut self, story: Story) -> <Model as LinkParts>::Table {
        let mut last = Sheet::new(1, &self.notes);
        for epoch in 1..=story.tables {
            if epoch > 1 {
                last = Sheet::new(epoch, &self.notes);
            }
            self.until(|side| !matches!(side.check_room(), Err(PublishError::Stuck(_))));
            let sockets = (0..story.workers).map(|_| Vec::new()).collect();
            match self.side.publish(&last, sockets) {
                Ok(()) => {}
                Err(PublishError::Ended(_)) if story.dies_at.is_some() => break,
                Err(error) => panic!("{error}"),
            }
        }
        let lives = |state: WorkerState| state != WorkerState::Died;
        let newest = self.side.published();
        if story.dies_at.is_some() {
            self.until(|side| side.workers()[0].state == WorkerState::Died);
        }
        self.side.drain(DrainLimits {
            is_replaced: false,
            within: Some(Duration::ZERO),
            drain_idle_timeout: Duration::ZERO,
        });
        self.until(|side| {
            let mut living = side.workers().iter().filter(|worker| lives(worker.state));
            living.all(|worker| worker.adopted == newest && worker.held == [newest])
        });
        self.side.stop();
        self.until(|side| {
            let mut workers = side.workers().iter();
            workers.all(|worker| worker.state != WorkerState::Running)
        });
        for (index, worker) in self.side.workers().iter().enumerate() {
            let expected = match story.dies_at {
                Some(_) if index == 0 => WorkerState::Died,
                _ => WorkerState::Stopped { cut: index },
            };
            assert_eq!(worker.state, expected);
        }
        last
    }

    fn until(&mut self, holds: impl Fn(&ControlSide<Model>) -> bool) {
        while !holds(&self.side) {
            self.bell.wait();
            let before: Vec<Epoch> = self
                .side
                .workers()
                .iter()
                .map(|worker| worker.adopted)
                .collect();
            self.receive();
            let after = self.side.workers().iter().map(|worker| worker.adopted);
            assert!(
                before
                    .iter()
                    .zip(after)
                    .all(|(before, after)| *before <= after)
            );
            for (worker, epoch) in self.notes.in_use.borrow().iter() {
                assert!(self.side.workers()[*worker].held.contains(epoch), "in use");
            }
        }
    }

    fn receive(&mut self) {
        match self.mutation {
            Mutation::AsksLate => {
                self.bell.clear();
                self.receive_asking_late();
            }
            Mutation::ControlClearsLast => {
                self.side.receive();
                self.bell.clear();
            }
            Mutation::None | Mutation::ReservesNothing | Mutation::WorkerClearsLast => {
                self.bell.clear();
                self.side.receive();
            }
        }
    }

    /// Does the same as [`ControlSide::receive`], with its first step last.
    fn receive_asking_late(&mut self) {
        let parties = self.side.ends.iter_mut().zip(&mut self.side.workers);
        for (end, worker) in parties {
            end.take_messages(worker, &mut self.side.reports);
            if end.from_worker.is_abandoned() && worker.state == WorkerState::Running {
                worker.state = WorkerState::Died;
            }
        }
    }
}

/// A worker, as `proxy::worker` drives it. One exchange begins in each iteration, with the first
/// table received in it; all exchanges end together when there are more than `story.hoard`.
struct Worker {
    worker: usize,
    side: WorkerSide<Model>,
    exchanges: Vec<Pinned<<Model as LinkParts>::Table>>,
    draining: bool,
    notes: Rc<Notes>,
    story: Story,
}

fn work(worker: usize, end: WorkerEnd<Model>, notes: &Rc<Notes>, story: Story) {
    let bell = end.kicked.clone();
    let clears_last = story.mutation == Mutation::WorkerClearsLast;
    let mut worker = Worker {
        worker,
        side: WorkerSide::new(end),
        exchanges: Vec::new(),
        draining: false,
        notes: Rc::clone(notes),
        story,
    };
    if story.mutation == Mutation::ReservesNothing {
        worker.side.reserved = 0;
    }
    loop {
        bell.wait();
        if !clears_last {
            bell.clear();
        }
        if worker.turn().is_break() {
            return;
        }
        if clears_last {
            bell.clear();
        }
    }
}

impl Worker {
    fn turn(&mut self) -> ControlFlow<()> {
        let end = self.take_messages();
        if end.is_break() || self.draining || self.exchanges.len() > self.story.hoard {
            self.finish_exchanges();
        }
        if end.is_break() {
            if !self.notes.death.get() {
                self.side.stopped(self.worker);
            }
            return end;
        }
        // Housekeeping, which otherwise runs once a second.
        self.side.give_back();
        let unused = |table: &Pinned<_>| Rc::strong_count(table) == 1;
        while self.side.leaving.iter().any(unused) {
            thread::yield_now();
            self.side.give_back();
        }
        ControlFlow::Continue(())
    }

    fn take_messages(&mut self) -> ControlFlow<()> {
        let mut fresh = !self.draining;
        while let Some(message) = self.side.next_message() {
            match message {
                ToWorker::Adopt { table, .. } => {
                    self.adopt(table, fresh)?;
                    fresh = false;
                }
                ToWorker::Drain(_) => self.draining = true,
                ToWorker::Stop => return ControlFlow::Break(()),
            }
        }
        ControlFlow::Continue(())
    }

    fn adopt(&mut self, table: <Model as LinkParts>::Table, fresh: bool) -> ControlFlow<()> {
        let epoch = table.epoch();
        if self.worker == 0 && self.story.dies_at == Some(epoch.0) {
            self.notes.death.set(true);
            return ControlFlow::Break(());
        }
        let table = self.side.admit(table).expect("epochs rise");
        if fresh {
            self.notes.in_use.borrow_mut().push((self.worker, epoch));
            self.exchanges.push(Pinned::clone(&table));
        }
        self.side.adopt(table);
        assert_eq!(self.side.epoch(), epoch);
        ControlFlow::Continue(())
    }

    fn finish_exchanges(&mut self) {
        let mut in_use = self.notes.in_use.borrow_mut();
        in_use.retain(|(worker, _)| *worker != self.worker);
        self.exchanges.clear();
    }
}

#[test]
#[ignore = "takes a while"]
fn worker_adopts_tables_as_fast_as_they_are_published() {
    explore(STORY);
}

#[test]
#[ignore = "takes a while"]
fn tables_returned_together_leave_room_for_acknowledgements() {
    explore(HOARDER);
}

#[test]
fn two_workers_hold_the_same_table() {
    explore(Story {
        workers: 2,
        tables: 1,
        preemptions: 1,
        // Three threads have more interleavings than a test has time for.
        orders_max: Some(20_000),
        ..STORY
    });
}

#[test]
fn dead_worker_is_noticed_by_its_last_kick() {
    explore(Story {
        dies_at: Some(2),
        ..STORY
    });
}

#[test]
#[should_panic(expected = "deadlock")]
fn worker_that_clears_kicks_after_reading_misses_a_message() {
    explore(Story {
        mutation: Mutation::WorkerClearsLast,
        ..STORY
    });
}

#[test]
#[should_panic(expected = "deadlock")]
fn control_thread_that_clears_kicks_after_reading_misses_a_message() {
    explore(Story {
        mutation: Mutation::ControlClearsLast,
        ..STORY
    });
}

#[test]
#[should_panic(expected = "left: Died")]
fn late_check_for_dead_workers_takes_a_stopped_one_for_dead() {
    explore(Story {
        mutation: Mutation::AsksLate,
        ..STORY
    });
}

#[test]
#[should_panic(expected = "room was counted")]
#[ignore = "takes a while"]
fn returned_tables_without_a_reserve_leave_no_room_to_acknowledge() {
    explore(Story {
        mutation: Mutation::ReservesNothing,
        ..HOARDER
    });
}
