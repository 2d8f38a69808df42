//! A CPU without a worker for the control thread, and for the threads that it starts.
//!
//! Threads and processes inherit the CPUs of the thread that starts them. Workers then pin
//! themselves. The new process of an upgrade must not inherit a single CPU, because it would
//! conclude that it may use no other.

use std::io;
use std::sync::OnceLock;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The CPUs that the process had before [`pin`].
static UNPINNED: OnceLock<CpuSet> = OnceLock::new();

/// Pins the calling thread to a CPU below [`CpuSet::MAX_CPU`].
///
/// # Errors
/// If the kernel rejects the call.
pub fn pin(cpu: usize) -> io::Result<()> {
    let before = sched_getaffinity(None)?;
    UNPINNED.get_or_init(|| before);
    let mut only = CpuSet::new();
    only.set(cpu);
    Ok(sched_setaffinity(None, &only)?)
}

/// Calls `start` with all CPUs that the process had at its start.
///
/// # Errors
/// Those of `start`, or if the kernel rejects these CPUs.
pub fn unpinned<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some(all) = UNPINNED.get() else {
        return start();
    };
    let pinned = sched_getaffinity(None)?;
    sched_setaffinity(None, all)?;
    let started = start();
    if let Err(error) = sched_setaffinity(None, &pinned) {
        tracing::warn!(%error, "a thread cannot return to control_cpu");
    }
    started
}
