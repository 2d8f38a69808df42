//! Workers for tests of the control plane: they reply as a worker does, but serve no traffic.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use weir_base::id::ListenerSlot;
use weir_link::ToWorker;
use weir_link::parts::Live;
use weir_link::worker_side::{WorkerEnd, WorkerSide};

/// The behaviour of a fake worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerBehaviour {
    /// Dies when it receives a table of this revision.
    DiesAt(u64),
    /// Behaves like a real worker.
    Good,
    /// Ignores the request to drain, and ends only when it is stopped.
    NeverDrains,
}

/// Starts one thread for each worker.
pub(crate) fn start(ends: Vec<WorkerEnd>, habit: WorkerBehaviour) -> Vec<JoinHandle<()>> {
    ends.into_iter()
        .map(|end| std::thread::spawn(move || run(end, habit)))
        .collect()
}

fn run(end: WorkerEnd, habit: WorkerBehaviour) {
    let kicked = end.kicked.clone();
    let mut side = WorkerSide::<Live>::new(end);
    let mut sockets = HashMap::<ListenerSlot, Arc<OwnedFd>>::new();
    loop {
        kicked.clear();
        while let Some(message) = side.next_message() {
            match message {
                ToWorker::Adopt {
                    table,
                    sockets: new,
                } => {
                    if habit == WorkerBehaviour::DiesAt(table.epoch.revision()) {
                        return;
                    }
                    let table = side.admit(table).expect("epochs grow");
                    sockets.extend(new.into_iter().map(|socket| (socket.listener, socket.fd)));
                    sockets.retain(|slot, _| table.listener(*slot).is_some());
                    side.adopt(table);
                }
                ToWorker::Drain(_) if habit == WorkerBehaviour::NeverDrains => {}
                ToWorker::Drain(_) => return side.stopped(0),
                ToWorker::Stop => return side.stopped(1),
            }
        }
        if side.is_abandoned() {
            return;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}
