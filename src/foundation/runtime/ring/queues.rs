#![allow(unsafe_code)]
//! The two queues of an io_uring, and the one system call that submits operations and waits for
//! completions.
//!
//! The ring is split into its queues once, because a worker uses them some ten times in an
//! iteration; the handles that the `io-uring` crate lends for each use read and write the shared
//! indices every time. The call uses the index the ring is registered under, which saves the kernel
//! the look-up of a descriptor that several threads share. The wait does not count as I/O wait:
//! otherwise the CPU of an idle worker would look busy with its disk.

use std::io;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{CompletionQueue, EnterFlags, IoUring, SubmissionQueue, Submitter, cqueue, squeue};

/// A ring, split into its queues.
pub(super) struct RingQueues {
    submitter: Submitter<'static>,
    submissions: SubmissionQueue<'static>,
    completions: CompletionQueue<'static>,
    waiting: EnterFlags,
    /// The descriptors of the queued operations that close one.
    closing: Vec<RawFd>,
    /// The ring that the other fields borrow from; fields are dropped in this order.
    _ring: Owned,
}

impl Drop for RingQueues {
    fn drop(&mut self) {
        for fd in self.closing.drain(..) {
            // SAFETY: its owner was the operation that closes it, which will never be submitted.
            drop(unsafe { OwnedFd::from_raw_fd(fd) });
        }
        // If it stayed registered, the ring would live as long as its thread.
        let _ = self.submitter.unregister_ring_fd();
    }
}

/// The owner of the ring, which is dropped last.
struct Owned(NonNull<IoUring>);

impl Drop for Owned {
    fn drop(&mut self) {
        // SAFETY: the pointer came from a box in `RingQueues::new`, and what borrowed from it was
        // dropped before.
        drop(unsafe { Box::from_raw(self.0.as_ptr()) });
    }
}

impl RingQueues {
    /// Splits a ring of the calling thread into its queues.
    pub(super) fn new(ring: IoUring) -> RingQueues {
        let quietly = if ring.params().is_feature_no_iowait() {
            EnterFlags::NO_IOWAIT
        } else {
            EnterFlags::empty()
        };
        let mut owned = Owned(NonNull::from(Box::leak(Box::new(ring))));
        // SAFETY: no other code has this pointer, and the ring lives until `_ring` is dropped,
        // after all that borrows from it.
        let ring: &'static mut IoUring = unsafe { owned.0.as_mut() };
        let (mut submitter, submissions, completions) = ring.split();
        // If registration fails, the descriptor is used, which works as well.
        let _ = submitter.register_ring_fd();
        RingQueues {
            submitter,
            submissions,
            completions,
            waiting: EnterFlags::GETEVENTS | quietly,
            closing: Vec::new(),
            _ring: owned,
        }
    }

    /// Queues an operation, if there is room.
    ///
    /// # Safety
    /// What the entry refers to must stay valid until the operation has completed.
    #[inline(always)]
    pub(super) unsafe fn push(&mut self, entry: &squeue::Entry) -> bool {
        // SAFETY: the caller's promise.
        unsafe { self.submissions.push(entry) }.is_ok()
    }

    /// Takes over a descriptor whose closing was just queued.
    pub(super) fn own_until_submitted(&mut self, fd: OwnedFd) {
        self.closing.push(fd.into_raw_fd());
    }

    /// Fetches completions without submitting or waiting. Returns false if there are none.
    pub(super) fn fetch_completions(&mut self) -> bool {
        self.completions.sync();
        // SAFETY: the kernel reads no argument.
        let _ = unsafe { self.submitter.enter::<()>(0, 0, self.waiting.bits(), None) };
        !self.all_told()
    }

    /// Submits what is queued, to make room. Errors that are not transient show again in `enter`,
    /// which returns them.
    pub(super) fn submit_early(&mut self) {
        self.closing.clear();
        self.submissions.sync();
        let _ = self.submitter.submit();
        self.submissions.sync();
    }

    /// Submits what is queued and waits until `wanted` completions are available, including those
    /// of the submitted operations, or until `limit` has passed.
    ///
    /// # Errors
    /// Those of `io_uring_enter(2)`, including ETIME after `limit`.
    #[inline(always)]
    pub(super) fn enter(&mut self, wanted: u32, limit: Option<Timespec>) -> io::Result<()> {
        self.closing.clear();
        self.submissions.sync();
        self.completions.sync();
        let queued = self.submissions.len() as u32;
        let result = match &limit {
            // SAFETY: the kernel reads no argument.
            None => unsafe {
                let flags = self.waiting.bits();
                self.submitter.enter::<()>(queued, wanted, flags, None)
            },
            // SAFETY: the argument has the type that EXT_ARG announces. The argument and the time
            // that it points to live until the call returns.
            Some(limit) => unsafe {
                let flags = (self.waiting | EnterFlags::EXT_ARG).bits();
                let arguments = SubmitArgs::new().timespec(limit);
                self.submitter
                    .enter(queued, wanted, flags, Some(&arguments))
            },
        };
        self.submissions.sync();
        self.completions.sync();
        result.map(drop)
    }

    /// Returns the next completion of those available when `enter` returned.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Option<cqueue::Entry> {
        self.completions.next()
    }

    /// Whether all completions have been taken.
    pub(super) fn all_told(&mut self) -> bool {
        self.completions.sync();
        self.completions.is_empty() && !self.submissions.cq_overflow()
    }

    pub(super) fn submitter(&self) -> &Submitter<'static> {
        &self.submitter
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::sync::Barrier;
    use std::time::{Duration, Instant};

    use io_uring::opcode;
    use io_uring::types::Fd;

    use super::*;
    use crate::kick::Kick;

    const SLEEPERS: usize = 8;

    /// Returns the number of threads of this machine that are in I/O wait.
    fn blocked() -> usize {
        let stat = std::fs::read_to_string("/proc/stat").expect("a file");
        let line = stat
            .lines()
            .find_map(|it| it.strip_prefix("procs_blocked "));
        line.expect("a line").parse().expect("a number")
    }

    /// Sleeps until it is kicked; returns whether the kernel supports waits without I/O wait.
    fn sleep(kick: &Kick, ready: &Barrier) -> bool {
        let mut queues = RingQueues::new(IoUring::new(8).expect("a ring"));
        let poll = opcode::PollAdd::new(Fd(kick.as_raw_fd()), libc::POLLIN as u32).build();
        // SAFETY: the entry points to no memory.
        assert!(unsafe { queues.push(&poll) });
        ready.wait();
        queues.enter(1, None).expect("a kick");
        queues.waiting.contains(EnterFlags::NO_IOWAIT)
    }

    #[test]
    fn sleeping_worker_does_not_count_as_io_wait() {
        let kicks: Vec<_> = (0..SLEEPERS).map(|_| Kick::new().expect("one")).collect();
        let ready = Barrier::new(SLEEPERS + 1);
        std::thread::scope(|threads| {
            let sleepers: Vec<_> = kicks
                .iter()
                .map(|kick| threads.spawn(|| sleep(kick, &ready)))
                .collect();
            ready.wait();
            std::thread::sleep(Duration::from_millis(100));
            let until = Instant::now() + Duration::from_secs(10);
            let mut fewest = blocked();
            while fewest >= SLEEPERS && Instant::now() < until {
                std::thread::sleep(Duration::from_millis(20));
                fewest = fewest.min(blocked());
            }
            kicks.iter().for_each(Kick::kick);
            for sleeper in sleepers {
                let can = sleeper.join().expect("a thread");
                assert_eq!(can, fewest < SLEEPERS, "{fewest} threads in I/O wait");
            }
        });
    }
}
