//! Transfers by splice(2): bytes move from socket to socket without being copied to user space.
//!
//! A direction that has proved to be bulk (many bytes without a pause) switches from the ring's
//! receives and sends to a pipe: pages are moved, not copied. splice(2) is called directly, because
//! the ring's own SPLICE always starts a kernel worker thread; readiness comes from one-shot polls
//! in the ring. The transfer starts when the source's receive has ended and the target's queue is
//! empty, so order is kept. If no pipe is available, the bytes are copied, which is merely slower.
//! So the number of pipes can be limited to `PIPES_MAX`; otherwise thousands of slow readers could
//! use up the descriptors that connections need.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_runtime::driver::{Driver, Readiness, SystemCalls};

use super::Connections;
use super::conn::{ConnState, Next, Transport, WATCHED};

/// Number of bytes in a row after which a direction whose remaining length is unknown counts as
/// bulk.
const BULK_AFTER: u64 = 128 * 1024;

/// Minimum number of remaining bytes that justify a transfer: one block. Copying fewer bytes costs
/// less.
const BULK_LEFT_MIN: u64 = BUFFER_BYTES as u64;

/// Capacity of a pipe. A transfer moves at most this much before other connections are served.
/// With half of it, a download takes a tenth more CPU.
const PIPE_BYTES: usize = 512 * 1024;

/// Maximum number of pipes of a worker. Linux usually limits the pipes of an unprivileged user to
/// 16,384 pages in total (`pipe-user-pages-soft`), which is enough for this number of pipes.
const PIPES_MAX: usize = 128;

/// Whether to splice a body of which `run` bytes came in a row and `left` bytes remain (`u64::MAX`
/// if unknown).
pub(crate) fn is_worth_splicing(run: u64, left: u64) -> bool {
    match left {
        u64::MAX => run >= BULK_AFTER,
        known => known >= BULK_LEFT_MIN,
    }
}

/// The state that all transfers of a worker share.
#[derive(Default)]
pub(super) struct Transfers {
    pub(super) pipes: Pipes,
    /// Connections whose transfer can continue at once, without waiting for the kernel.
    pub(super) ready: Vec<Key>,
    /// The source of each transfer that waits because its target may not send, by target.
    pub(super) paused: BTreeMap<Key, Key>,
}

/// A transfer from one socket to another.
pub(super) struct Splice {
    /// Holds the bytes that the target has not taken yet; `None` while there are none.
    pipe: Option<Pipe>,
    /// Bytes in the pipe.
    held: usize,
    /// Number of bytes still to take from the source, `u64::MAX` for all until its end; `None`
    /// before splicing has begun.
    left: Option<u64>,
    /// True if the source has ended.
    ended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransferEnd {
    /// All bytes have been moved.
    Done,
    /// The source ended early; all it sent has been moved.
    SourceEnded,
    SourceFailed(Errno),
    TargetFailed(Errno),
}

enum RoundOutcome {
    Ended(TransferEnd),
    /// The transfer continues when a socket is ready in this direction.
    Waits(Readiness),
}

impl Splice {
    /// Whether bytes wait in the pipe for the target.
    pub(super) fn holds_bytes(&self) -> bool {
        self.held > 0
    }

    pub(super) fn has_begun(&self) -> bool {
        self.left.is_some()
    }

    /// Whether the next round takes something from the source.
    fn wants_more(&self) -> bool {
        self.held == 0 && self.left != Some(0) && !self.ended
    }

    /// Fills the pipe if it is empty and empties it as far as the target takes it. Adds what was
    /// taken from the source to `moved`.
    fn round(
        &mut self,
        calls: &impl SystemCalls,
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        moved: &mut u64,
    ) -> RoundOutcome {
        let left = self.left.unwrap_or(0);
        if let Some(pipe) = &self.pipe
            && self.wants_more()
        {
            let count = usize::try_from(left).unwrap_or(usize::MAX).min(PIPE_BYTES);
            match calls.splice(from, pipe.write.as_fd(), count) {
                Ok(0) => self.ended = true,
                Ok(count) => {
                    self.held = count;
                    *moved += count as u64;
                    if left != u64::MAX {
                        self.left = Some(left - count as u64);
                    }
                }
                Err(Errno::AGAIN) => return RoundOutcome::Waits(Readiness::Readable),
                Err(error) => return RoundOutcome::Ended(TransferEnd::SourceFailed(error)),
            }
        }
        if let Some(pipe) = &self.pipe
            && self.held > 0
        {
            match calls.splice(pipe.read.as_fd(), to, self.held) {
                Ok(count) => self.held -= count,
                Err(Errno::AGAIN) => {}
                Err(error) => return RoundOutcome::Ended(TransferEnd::TargetFailed(error)),
            }
        }
        match (self.held, self.left) {
            (0, Some(0)) => RoundOutcome::Ended(TransferEnd::Done),
            (0, _) if self.ended => RoundOutcome::Ended(TransferEnd::SourceEnded),
            (0, _) => RoundOutcome::Waits(Readiness::Readable),
            (_, _) => RoundOutcome::Waits(Readiness::Writable),
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held
    }
}

impl<D: Driver> Connections<D> {
    /// Whether splice can move bytes from `source` to `target`: only between plain sockets, not
    /// with TLS or HTTP/2.
    pub(crate) fn can_splice(&self, source: Key, target: Key) -> bool {
        [source, target].iter().all(|key| {
            self.conns
                .at(*key)
                .is_some_and(|conn| matches!(conn.transport, Transport::Socket(_)))
        })
    }

    /// Switches the direction from `source` to its target to a transfer. Nothing more is received
    /// until the target has taken what was queued before.
    #[cold]
    pub(crate) fn start_transfer(&mut self, source: Key) {
        let Some(conn) = self.conns.at_mut(source) else {
            return;
        };
        if conn.splice.is_some() || conn.ended || conn.state.is_closed() {
            return;
        }
        conn.splice = Some(Box::new(Splice {
            pipe: None,
            held: 0,
            left: None,
            ended: false,
        }));
        conn.wants_input = false;
        conn.single_shots = conn.single_shots.max(WATCHED);
        if conn.ops.receiving {
            self.driver.cancel_receive(source);
        }
        self.transfers.ready.push(source);
    }

    /// Gives up a transfer that has not begun, is no longer needed or finds no pipe. The ring
    /// receives from `source` again.
    pub(crate) fn cancel_transfer(&mut self, source: Key) {
        if let Some(conn) = self.conns.at_mut(source)
            && unlikely(conn.splice.is_some())
        {
            conn.splice = None;
            conn.wants_input = true;
            self.receive_more(source);
        }
    }

    /// Ends the transfer from `source`, if there is one, and queues for `target` what is in its
    /// pipe.
    ///
    /// # Errors
    /// If the pipe cannot be read, so that bytes are lost.
    pub(crate) fn interrupt_transfer(&mut self, source: Key, target: Key) -> Result<(), Errno> {
        let splice = self
            .conns
            .at_mut(source)
            .and_then(|conn| conn.splice.as_mut());
        if let Some((mut held, Some(pipe))) = splice.map(|splice| (splice.held, splice.pipe.take()))
        {
            self.driver.cancel_poll(target, Readiness::Writable);
            let mut block = [0; BUFFER_BYTES];
            while held > 0 {
                let count = self.driver.read_pipe(pipe.read.as_fd(), &mut block)?;
                self.send_bytes(target, &block[..count]);
                held -= count;
            }
            self.transfers.pipes.put_back(pipe);
        }
        self.cancel_transfer(source);
        Ok(())
    }

    /// Moves the available bytes from `source` to `target`, then waits for more. `left` counts only
    /// when the transfer begins: it is the number of bytes to move, `u64::MAX` for all until the
    /// end of `source`. Returns the number of bytes taken from `source`, and how the transfer ended
    /// if it did.
    #[cold]
    pub(crate) fn transfer(
        &mut self,
        source: Key,
        target: Key,
        left: u64,
    ) -> (u64, Option<TransferEnd>) {
        const NOTHING: (u64, Option<TransferEnd>) = (0, None);
        let Some((from, to)) = self.conns.pair_mut(source, target) else {
            return NOTHING;
        };
        let Some(splice) = &mut from.splice else {
            return NOTHING;
        };
        let is_at_rest = from.state == ConnState::Leaving && !splice.holds_bytes();
        if from.ops.receiving || from.state.is_over() || is_at_rest {
            return NOTHING;
        }
        if to.is_sending_paused() {
            self.transfers.paused.insert(target, source);
            return NOTHING;
        }
        if splice.left.is_none() {
            if !to.is_flushed() {
                self.driver.expedite_completions();
                return NOTHING;
            }
            splice.left = Some(if from.ended { 0 } else { left });
        }
        // A transfer holds a pipe only while there are bytes in it, so one that waits for its
        // source has none.
        if splice.wants_more() {
            splice.pipe = self.transfers.pipes.take(&self.driver);
            if splice.pipe.is_none() {
                self.cancel_transfer(source);
                return NOTHING;
            }
        }
        let (Transport::Socket(socket), Transport::Socket(sink)) = (&from.transport, &to.transport)
        else {
            // The target was not known before. It uses TLS or HTTP/2, so splice cannot be used.
            self.cancel_transfer(source);
            return NOTHING;
        };
        let mut moved = 0;
        let held = splice.held as u64;
        let outcome = splice.round(&self.driver, socket.as_fd(), sink.as_fd(), &mut moved);
        self.driver.buffers().charge(moved as usize);
        if (splice.held as u64) < held + moved {
            to.sent_at.set(self.clock.now.tick);
        }
        if splice.held == 0
            && let Some(pipe) = splice.pipe.take()
        {
            self.transfers.pipes.put_back(pipe);
        }
        match outcome {
            RoundOutcome::Ended(end) => {
                if !matches!(end, TransferEnd::TargetFailed(_)) {
                    from.splice = None;
                    from.wants_input = true;
                    from.ended |= end != TransferEnd::Done;
                }
                (moved, Some(end))
            }
            RoundOutcome::Waits(readiness) => {
                self.wait_ready(source, target, readiness);
                (moved, None)
            }
        }
    }

    /// Returns the next connection whose transfer can continue without waiting for the kernel.
    #[inline]
    pub(crate) fn next_ready(&mut self) -> Option<(Key, Next)> {
        let key = unlikely(self.transfers.ready.pop())?;
        // The connection may have been closed since it was added.
        if self
            .conns
            .find(key)
            .is_some_and(|conn| conn.splice.is_some())
        {
            Some((key, Next::Transfer))
        } else {
            Some((key, Next::Nothing))
        }
    }

    /// Records the end of a wait for readiness.
    pub(crate) fn ready(&mut self, key: Key, readiness: Readiness) -> Next {
        let Some(conn) = self.conns.at_mut(key) else {
            return Next::Nothing;
        };
        match readiness {
            Readiness::Readable => conn.ops.polling_in = false,
            Readiness::Writable => conn.ops.polling_out = false,
        }
        if conn.state.is_over() {
            self.after_failure(key)
        } else {
            Next::Transfer
        }
    }

    /// Resumes receiving after a transfer, if the connection is still open.
    pub(crate) fn receive_again(&mut self, key: Key) {
        if self.conns.find(key).is_some() {
            self.receive_more(key);
        }
    }

    fn wait_ready(&mut self, source: Key, target: Key, readiness: Readiness) {
        let key = match readiness {
            Readiness::Readable => source,
            Readiness::Writable => target,
        };
        let Some(conn) = self.conns.at_mut(key) else {
            return;
        };
        let waiting = match readiness {
            Readiness::Readable => &mut conn.ops.polling_in,
            Readiness::Writable => &mut conn.ops.polling_out,
        };
        if let Some(socket) = conn.transport.socket()
            && !std::mem::replace(waiting, true)
        {
            self.driver.poll(key, socket.as_raw_fd(), readiness);
        }
    }
}

/// The two descriptors of a pipe, counted in [`Pipes`].
struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    _counted: Rc<()>,
}

/// The unused pipes of a worker, and the number of all its pipes. The most recently used pipe is
/// used next.
#[derive(Default)]
pub(super) struct Pipes {
    spare: Vec<Pipe>,
    count: Rc<()>,
}

impl Pipes {
    /// Returns an empty pipe; `None` at the limit, or if the kernel grants none of full size.
    fn take(&mut self, calls: &impl SystemCalls) -> Option<Pipe> {
        if let Some(pipe) = self.spare.pop() {
            return Some(pipe);
        }
        let made = Rc::strong_count(&self.count) - 1;
        if made == PIPES_MAX {
            return None;
        }
        let (read, write) = calls.pipe(PIPE_BYTES).ok()?;
        let _counted = Rc::clone(&self.count);
        Some(Pipe {
            read,
            write,
            _counted,
        })
    }

    /// Takes back an empty pipe. One that may still contain bytes must be dropped: they would reach
    /// the next connection.
    fn put_back(&mut self, pipe: Pipe) {
        self.spare.push(pipe);
    }

    /// Closes half of the unused pipes; called periodically, so that those of a burst are freed.
    pub(super) fn trim(&mut self) {
        self.spare.truncate(self.spare.len() / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Kernel;

    impl SystemCalls for Kernel {}

    #[test]
    fn pipes_are_limited_until_one_is_closed_or_comes_back() {
        let mut pipes = Pipes::default();
        let mut taken: Vec<Pipe> = (0..PIPES_MAX).map_while(|_| pipes.take(&Kernel)).collect();
        assert_eq!(taken.len(), PIPES_MAX);
        assert!(pipes.take(&Kernel).is_none());
        taken.pop();
        taken.extend(pipes.take(&Kernel));
        assert_eq!(taken.len(), PIPES_MAX);
        taken.drain(1..).for_each(|pipe| pipes.put_back(pipe));
        assert!(pipes.take(&Kernel).is_some());
        while !pipes.spare.is_empty() {
            pipes.trim();
        }
        assert_eq!(Rc::strong_count(&pipes.count), 2, "one is still taken");
    }
}
