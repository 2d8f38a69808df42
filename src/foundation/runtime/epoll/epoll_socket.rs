//! A socket of the epoll driver: its pending operations, and its known readiness.
//!
//! Readiness is remembered between edges. A flag that is set means "worth a try", never a promise;
//! a flag that is not set means that an edge will come. As in nginx, a receive that leaves room in
//! the buffer and a send that leaves bytes behind count as "nothing more for now", which saves the
//! call that would only return `AGAIN`. That is sound with edges: whatever comes after the call
//! makes a new edge. It is not sound once the other end has hung up or urgent data cuts receives
//! short, so from then on only `AGAIN` counts.
#![allow(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::event::epoll::EventFlags;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;

use crate::buffers::{BufPool, HEAD_ROOM, Segment};
use crate::driver::{Event, Readiness, Receive};

/// A send that has not been completed yet.
struct PendingSend {
    segment: Segment,
    sent: usize,
}

/// A registered descriptor.
pub(super) enum Descriptor {
    /// Kept open by the caller of the driver.
    Borrowed(RawFd),
    /// Passed to the driver for closing.
    Owned(OwnedFd),
}

impl AsFd for Descriptor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            // SAFETY: the caller keeps the descriptor open until `Driver::close` takes it and makes
            // it `Owned`. The interface of drivers passes numbers, so nothing safe can express
            // this.
            Descriptor::Borrowed(number) => unsafe { BorrowedFd::borrow_raw(*number) },
            Descriptor::Owned(fd) => fd.as_fd(),
        }
    }
}

impl AsRawFd for Descriptor {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

pub(super) struct Socket {
    fd: Descriptor,
    pub(super) key: Key,
    /// The number of receives in the current iteration.
    pub(super) share: IterationShare,
    /// The number of sends in the current iteration.
    pub(super) sends: IterationShare,
    receiving: Option<Receive>,
    sending: Option<PendingSend>,
    polling_in: bool,
    polling_out: bool,
    readable: bool,
    writable: bool,
    /// True if only `AGAIN` proves that nothing is left to receive.
    short_proves_nothing: bool,
}

impl Socket {
    /// Creates a socket. When it is added, the epoll set reports its readiness at once, so
    /// receiving waits for that; a send is tried without waiting.
    pub(super) fn new(fd: Descriptor, key: Key) -> Socket {
        Socket {
            fd,
            key,
            share: IterationShare::default(),
            sends: IterationShare::default(),
            receiving: None,
            sending: None,
            polling_in: false,
            polling_out: false,
            readable: false,
            writable: true,
            short_proves_nothing: false,
        }
    }

    /// Records the readiness that an edge reported.
    pub(super) fn note(&mut self, flags: EventFlags) {
        let broken = EventFlags::ERR | EventFlags::HUP;
        let lasting = broken | EventFlags::RDHUP | EventFlags::PRI;
        self.readable |= flags.intersects(lasting | EventFlags::IN);
        self.writable |= flags.intersects(broken | EventFlags::OUT);
        self.short_proves_nothing |= flags.intersects(lasting);
    }

    /// Whether the socket uses the descriptor `number`.
    pub(super) fn is_at(&self, number: RawFd) -> bool {
        self.fd.as_raw_fd() == number
    }

    /// Takes over the descriptor, which is closed when the socket is dropped.
    pub(super) fn close(&mut self, fd: OwnedFd) {
        self.fd = Descriptor::Owned(fd);
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.fd, Descriptor::Owned(_))
    }

    /// Whether no operation is pending.
    pub(super) fn is_quiet(&self) -> bool {
        let polling = self.polling_in || self.polling_out;
        self.receiving.is_none() && self.sending.is_none() && !polling
    }

    pub(super) fn start_receiving(&mut self, how: Receive) {
        debug_assert!(self.receiving.is_none(), "one receive per key");
        self.receiving = Some(how);
    }

    /// Ends the receive; returns whether there was one.
    pub(super) fn stop_receiving(&mut self) -> bool {
        self.receiving.take().is_some()
    }

    /// Whether a receive is pending and worth a try.
    pub(super) fn can_receive(&self) -> bool {
        self.receiving.is_some() && self.readable
    }

    /// Receives once; returns `None` if there is nothing to receive.
    pub(super) fn receive(&mut self, pool: &mut BufPool) -> Option<Event> {
        let key = self.key;
        let how = self.receiving?;
        let mut buf = pool.take();
        let room = &mut buf.block_mut()[HEAD_ROOM..];
        match retry_on_intr(|| recv(&self.fd, &mut *room, RecvFlags::DONTWAIT)) {
            Ok((count, _)) if count > 0 => {
                self.readable = count == BUFFER_BYTES || self.short_proves_nothing;
                let more = how == Receive::Continuous;
                if !more {
                    self.receiving = None;
                }
                Some(Event::Received {
                    key,
                    segment: Segment::received(buf, count),
                    more,
                })
            }
            Err(Errno::AGAIN) => {
                pool.give_buf(buf);
                self.readable = false;
                None
            }
            ended => {
                pool.give_buf(buf);
                self.receiving = None;
                let error = ended.err();
                Some(Event::ReceiveEnded { key, error })
            }
        }
    }

    pub(super) fn start_sending(&mut self, segment: Segment) {
        debug_assert!(self.sending.is_none(), "one send per key");
        self.sending = Some(PendingSend { segment, sent: 0 });
    }

    /// Sends what the kernel takes; returns the outcome once all is sent or an error ends the send.
    pub(super) fn go_on_sending(&mut self) -> Option<Event> {
        let sending = self.sending.as_mut()?;
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        let mut failure = None;
        while self.writable && failure.is_none() && sending.sent < sending.segment.len() {
            let rest = &sending.segment.bytes()[sending.sent..];
            match retry_on_intr(|| send(&self.fd, rest, flags)) {
                Ok(count) => {
                    self.writable = count == rest.len();
                    sending.sent += count;
                }
                Err(Errno::AGAIN) => self.writable = false,
                Err(error) => failure = Some(error),
            }
        }
        if failure.is_none() && sending.sent < sending.segment.len() {
            return None;
        }
        self.end_send(failure)
    }

    /// Ends the send. If bytes were sent before an error, only their number is reported, as with
    /// the ring: the error shows again when the rest is sent.
    pub(super) fn end_send(&mut self, failure: Option<Errno>) -> Option<Event> {
        let key = self.key;
        let PendingSend {
            segment,
            sent: count,
        } = self.sending.take()?;
        Some(match failure {
            Some(error) if count == 0 => Event::SendFailed {
                key,
                segment,
                error,
            },
            _ => Event::Sent {
                key,
                segment,
                count,
            },
        })
    }

    pub(super) fn start_polling(&mut self, readiness: Readiness) {
        *self.polling(readiness) = true;
    }

    /// Ends a wait for readiness; returns whether there was one.
    pub(super) fn stop_polling(&mut self, readiness: Readiness) -> bool {
        std::mem::take(self.polling(readiness))
    }

    fn polling(&mut self, readiness: Readiness) -> &mut bool {
        match readiness {
            Readiness::Readable => &mut self.polling_in,
            Readiness::Writable => &mut self.polling_out,
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Counts the operations of a descriptor in one iteration, which are limited. `queued` is true
/// while the descriptor is queued for its next operation.
#[derive(Default)]
pub(super) struct IterationShare {
    pub(super) queued: bool,
    turn: u64,
    used: u32,
}

impl IterationShare {
    /// Takes one of `most` operations of iteration `turn`; returns false when none is left.
    pub(super) fn take(&mut self, turn: u64, most: u32) -> bool {
        if self.turn != turn {
            (self.turn, self.used) = (turn, 0);
        }
        self.used += 1;
        self.used <= most
    }
}
