#![allow(unsafe_code)]
//! The driver that weir is built for: one io_uring per worker.
//!
//! All operations of an iteration are submitted by the one `io_uring_enter` that also waits for the
//! next completions. Receives are multishot from a small ring of provided buffers that is refilled
//! at the end of each iteration with the most recently used blocks, which are still in the cache.
//! Sends use MSG_WAITALL, so a send completes once. Deferred sends use MSG_DONTWAIT, so they
//! complete during submission. They must not end the wait, so the call waits for one more
//! completion than there are deferred sends. Close and cancel report nothing on success.
//!
//! `user_data` is an operation (8 bits) and a key or an index (56): see `base::slab`.

mod buffer_ring;
mod posting;
mod queues;
mod receive_limit;
mod sends;

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::null_mut;
use std::time::Duration;

use io_uring::types::{CancelBuilder, Fd, Napi, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue};
use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::slab::Key;

use crate::buffers::{Buf, BufPool, Segment};
use crate::driver::{Completion, Driver, Event, Readiness, Receive, SystemCalls};
use crate::kick::Kick;
use crate::net;
use crate::ring::buffer_ring::BufferRing;
use crate::ring::queues::RingQueues;
use crate::ring::sends::Sends;

/// Number of entries of the submission queue; when it is full, the batch so far is submitted early.
/// The kernel and the worker walk through both queues from end to end, so large queues displace
/// other data from the cache: 1024 and 16384 entries cost 0.5 % more CPU per request.
const SUBMISSIONS: u32 = 256;

/// Number of entries of the completion queue. The kernel keeps what does not fit, at a price.
const COMPLETIONS: u32 = 4096;

/// Number of further calls for [`Driver::catch_up`]. Since Linux 6.13, one call continues only 20
/// operations that were woken, and each step of closing a socket wakes its receive.
const CATCH_UP_CALLS: usize = 8;

const OP_ACCEPT: u8 = 1;
const OP_KICK: u8 = 2;
const OP_RECEIVE: u8 = 3;
const OP_SEND: u8 = 4;
const OP_POLL_IN: u8 = 5;
const OP_POLL_OUT: u8 = 6;
const OP_SILENT: u8 = 7;
const OP_PULSE: u8 = 8;

/// Longest sleep of a worker, without and with deferred sends. Setting a timer for each sleep takes
/// the kernel of a virtual machine microseconds, so one timer of each kind serves all sleeps.
const PULSES: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(10)];
static PULSE_TIMES: [Timespec; 2] = [
    Timespec::new().nsec(PULSES[0].subsec_nanos()),
    Timespec::new().nsec(PULSES[1].subsec_nanos()),
];

/// The io_uring implementation of [`Driver`].
pub struct RingDriver {
    queues: RingQueues,
    received: BufferRing,
    pool: BufPool,
    /// The segment of each connection's pending send, by index.
    sends: Sends,
    /// Number of deferred sends in this iteration. They complete when submitted and must not end
    /// the wait.
    untold: u32,
    /// True after [`Driver::catch_up`], until the next wait.
    is_behind: bool,
    /// Which timers of [`PULSES`] are pending.
    pulsing: [bool; 2],
    /// Listeners whose accept ended together with a connection. The connection is reported first,
    /// then the end.
    ended_accepts: Vec<u32>,
    /// One past the highest number of a listener that has accepted.
    listeners: u32,
    kick: Kick,
    /// Bytes after which a multishot receive ends, if the kernel supports that.
    receive_limit: Option<u32>,
}

impl RingDriver {
    /// Creates a ring that listens for kicks, for the calling thread.
    ///
    /// # Errors
    /// When the kernel rejects the ring or the registration of its buffers.
    pub fn new(kick: Kick) -> io::Result<RingDriver> {
        let mut ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_submit_all()
            .setup_no_sqarray()
            .setup_cqsize(COMPLETIONS)
            .dontfork()
            .build(SUBMISSIONS)?;
        let mut pool = BufPool::default();
        let mut received = BufferRing::register(&ring.submitter(), &mut pool)?;
        let receive_limit = receive_limit::find(&mut ring, &mut received, &mut pool)?;
        let mut driver = RingDriver {
            queues: RingQueues::new(ring),
            received,
            pool,
            sends: Sends::default(),
            untold: 0,
            is_behind: false,
            pulsing: [false; 2],
            ended_accepts: Vec::new(),
            listeners: 0,
            kick,
            receive_limit,
        };
        driver.listen_for_kicks();
        Ok(driver)
    }

    fn listen_for_kicks(&mut self) {
        let fd = Fd(self.kick.as_raw_fd());
        let entry = opcode::PollAdd::new(fd, libc::POLLIN as u32)
            .multi(true)
            .build();
        self.push(entry, user_data(OP_KICK, 0));
    }

    #[inline(always)]
    fn push(&mut self, entry: squeue::Entry, user_data: u64) {
        let entry = entry.user_data(user_data);
        // SAFETY: every entry made in this file refers to descriptors (numbers, harmless if stale)
        // or to memory that stays valid until the completion: sends point into a segment stored in
        // `sends`, receives into blocks owned by `received`, and neither is freed while an
        // operation could be pending (see `Drop`); the times of pulses are static.
        while unlikely(!unsafe { self.queues.push(&entry) }) {
            self.submit_early();
        }
    }

    /// Submits a full queue in the middle of an iteration. A receive among the submitted operations
    /// must find a block: a receive that finds none is submitted again, in the next burst, and may
    /// never get a block.
    #[cold]
    fn submit_early(&mut self) {
        self.received.refill(&mut self.pool);
        self.queues.submit_early();
    }

    /// Ensures that something completes within `PULSES[which]`.
    fn pulse(&mut self, which: usize) {
        if unlikely(!self.pulsing[which]) {
            self.pulsing[which] = true;
            let entry = opcode::Timeout::new(&raw const PULSE_TIMES[which]).build();
            self.push(entry, user_data(OP_PULSE, which as u64));
        }
    }

    /// Leaves the listeners to another ring, and closes the connections that were not reported.
    fn end_accepts(&mut self) {
        for listener in 0..self.listeners {
            let accept = CancelBuilder::user_data(user_data(OP_ACCEPT, listener.into()));
            // An error means that it was not pending.
            let _ = self
                .queues
                .submitter()
                .register_sync_cancel(Some(PULSE_TIMES[0]), accept);
        }
        // This ends, because no blocks are posted for further receives.
        while self.queues.fetch_completions() {
            while let Some(completion) = self.queues.next() {
                if (completion.user_data() >> 56) as u8 == OP_ACCEPT {
                    drop(self.event(&completion));
                }
            }
        }
    }

    fn cancel(&mut self, target: u64) {
        let entry = opcode::AsyncCancel::new(target)
            .build()
            .flags(squeue::Flags::SKIP_SUCCESS);
        self.push(entry, user_data(OP_SILENT, 0));
    }

    #[inline(always)]
    fn event(&mut self, completion: &cqueue::Entry) -> Option<Event> {
        let user_data = completion.user_data();
        let result = completion.result();
        let listener = user_data as u32;
        let key = Key::from_bits(user_data);
        let more = cqueue::more(completion.flags());
        match (user_data >> 56) as u8 {
            OP_ACCEPT if result >= 0 => {
                if !more {
                    // The accept was for one connection, or the kernel's queue has overflowed. The
                    // caller gets a second event, so that it starts accepting again.
                    self.ended_accepts.push(listener);
                }
                // SAFETY: a successful accept gives a fresh descriptor that no other code owns.
                let fd = unsafe { OwnedFd::from_raw_fd(result) };
                Some(Event::Accepted { listener, fd })
            }
            OP_ACCEPT => Some(Event::AcceptEnded {
                listener,
                error: Errno::from_raw_os_error(-result),
            }),
            OP_KICK => {
                self.kick.clear();
                if !more {
                    self.listen_for_kicks();
                }
                Some(Event::Kicked)
            }
            OP_RECEIVE => Some(self.received_event(key?, completion, more)),
            OP_SEND => {
                let key = key?;
                let segment = self.sends.take(key.index())?;
                Some(match completion_error(result) {
                    None => Event::Sent {
                        key,
                        segment,
                        count: result as usize,
                    },
                    Some(error) => Event::SendFailed {
                        key,
                        segment,
                        error,
                    },
                })
            }
            OP_POLL_IN => Some(Event::Ready {
                key: key?,
                readiness: Readiness::Readable,
            }),
            OP_POLL_OUT => Some(Event::Ready {
                key: key?,
                readiness: Readiness::Writable,
            }),
            OP_PULSE => {
                self.pulsing[user_data as usize & 1] = false;
                None
            }
            _ => None,
        }
    }

    #[inline(always)]
    fn received_event(&mut self, key: Key, completion: &cqueue::Entry, more: bool) -> Event {
        let buf = cqueue::buffer_select(completion.flags()).map(|id| {
            self.pool.count_received();
            self.received.take(id)
        });
        match (buf, completion.result()) {
            (Some(buf), count @ 1..) => Event::Received {
                key,
                segment: Segment::received(buf, count as usize),
                more,
            },
            (buf, result) => Event::ReceiveEnded {
                key,
                error: self.nothing_received(buf, result),
            },
        }
    }

    /// Handles a receive without bytes; returns the error, or `None` at the end of input.
    #[cold]
    fn nothing_received(&mut self, unused: Option<Buf>, result: i32) -> Option<Errno> {
        if let Some(buf) = unused {
            self.pool.give_buf(buf);
        }
        let error = completion_error(result)?;
        if error == Errno::NOBUFS {
            self.received.note_starved();
        }
        Some(error)
    }
}

impl SystemCalls for RingDriver {}

impl Driver for RingDriver {
    fn accept(&mut self, listener: u32, fd: RawFd) {
        self.listeners = self.listeners.max(listener + 1);
        let flags = libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: the caller keeps the descriptor open while it accepts on it.
        let socket = unsafe { BorrowedFd::borrow_raw(fd) };
        let entry = if net::is_unix(socket) {
            // All workers accept from the one socket, and the kernel wakes the first in line. A
            // multishot accept would stay the first for ever.
            opcode::Accept::new(Fd(fd), null_mut(), null_mut())
                .flags(flags)
                .build()
        } else {
            opcode::AcceptMulti::new(Fd(fd)).flags(flags).build()
        };
        self.push(entry, user_data(OP_ACCEPT, listener.into()));
    }

    fn cancel_accept(&mut self, listener: u32) {
        self.cancel(user_data(OP_ACCEPT, listener.into()));
    }

    fn receive(&mut self, key: Key, fd: RawFd, how: Receive) {
        let entry = match how {
            Receive::Continuous => {
                let entry = opcode::RecvMulti::new(Fd(fd), BufferRing::GROUP).build();
                match self.receive_limit {
                    Some(bytes) => receive_limit::limited(entry, bytes),
                    None => entry,
                }
            }
            Receive::Once => opcode::Recv::new(Fd(fd), null_mut(), 0)
                .buf_group(BufferRing::GROUP)
                .build()
                .flags(squeue::Flags::BUFFER_SELECT),
        };
        self.push(entry, user_data_for(OP_RECEIVE, key));
    }

    fn cancel_receive(&mut self, key: Key) {
        self.cancel(user_data_for(OP_RECEIVE, key));
    }

    #[inline(always)]
    fn send(&mut self, key: Key, fd: RawFd, segment: Segment, completion: Completion) {
        let patience = match completion {
            Completion::AtOnce => libc::MSG_WAITALL,
            Completion::Deferred => {
                self.untold += 1;
                libc::MSG_DONTWAIT
            }
        };
        let flags = libc::MSG_NOSIGNAL | patience;
        let entry = opcode::Send::new(Fd(fd), segment.start_address(), segment.len() as u32)
            .flags(flags)
            .build();
        self.sends.put(key.index(), segment);
        self.push(entry, user_data_for(OP_SEND, key));
    }

    fn expedite_completions(&mut self) {
        self.untold = 0;
    }

    fn cancel_send(&mut self, key: Key) {
        self.cancel(user_data_for(OP_SEND, key));
    }

    fn poll(&mut self, key: Key, fd: RawFd, readiness: Readiness) {
        let (mask, operation) = match readiness {
            Readiness::Readable => (libc::POLLIN | libc::POLLRDHUP, OP_POLL_IN),
            Readiness::Writable => (libc::POLLOUT, OP_POLL_OUT),
        };
        let entry = opcode::PollAdd::new(Fd(fd), mask as u32).build();
        self.push(entry, user_data_for(operation, key));
    }

    fn cancel_poll(&mut self, key: Key, readiness: Readiness) {
        let operation = match readiness {
            Readiness::Readable => OP_POLL_IN,
            Readiness::Writable => OP_POLL_OUT,
        };
        self.cancel(user_data_for(operation, key));
    }

    fn close(&mut self, fd: OwnedFd) {
        let entry = opcode::Close::new(Fd(fd.as_raw_fd()))
            .build()
            .flags(squeue::Flags::SKIP_SUCCESS);
        self.push(entry, user_data(OP_SILENT, 0));
        self.queues.own_until_submitted(fd);
    }

    fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        self.received.refill(&mut self.pool);
        if unlikely(self.received.has_surplus()) && self.queues.all_told() {
            self.received.free_surplus();
        }
        let untold = std::mem::take(&mut self.untold);
        let pulse = usize::from(untold > 0);
        let limit = if timeout < PULSES[pulse] {
            Some(Timespec::from(timeout))
        } else {
            self.pulse(pulse);
            None
        };
        // With a timeout of zero, the call must not sleep at all.
        let wanted = if timeout.is_zero() { 0 } else { untold + 1 };
        if unlikely(std::mem::take(&mut self.is_behind)) {
            for _ in 0..CATCH_UP_CALLS {
                // An error that is not transient shows again below.
                let _ = self.queues.enter(0, None);
            }
        }
        match self.queues.enter(wanted, limit) {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(()),
        }
    }

    fn catch_up(&mut self) {
        self.is_behind = true;
    }

    fn poll_cards(&mut self, span: Duration) -> io::Result<()> {
        let micros = u32::try_from(span.as_micros()).unwrap_or(u32::MAX);
        // Interrupts stay enabled; to avoid them, set napi_defer_hard_irqs as well.
        let mut napi = Napi::new().set_busy_poll_timeout(micros);
        self.queues.submitter().register_napi(&mut napi)
    }

    #[inline(always)]
    fn next(&mut self) -> Option<Event> {
        while let Some(completion) = self.queues.next() {
            let event = self.event(&completion);
            if event.is_some() {
                return event;
            }
        }
        let listener = self.ended_accepts.pop()?;
        let error = Errno::AGAIN;
        Some(Event::AcceptEnded { listener, error })
    }

    fn buffers(&mut self) -> &mut BufPool {
        &mut self.pool
    }
}

impl Drop for RingDriver {
    /// The kernel ends the operations of a closed ring in the background, so memory that one of
    /// them may still use is leaked. That happens only when a worker ends or is replaced.
    ///
    /// Queued operations are not submitted: after a panic, the numbers of their descriptors may
    /// already belong to other clients.
    fn drop(&mut self) {
        self.end_accepts();
        std::mem::forget(std::mem::take(&mut self.sends));
        self.received.leak();
    }
}

/// Whether the wait ended by time, by a signal, or because completions must be taken first.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
    )
}

fn completion_error(result: i32) -> Option<Errno> {
    unlikely(result < 0).then(|| Errno::from_raw_os_error(-result))
}

fn user_data(operation: u8, number: u64) -> u64 {
    u64::from(operation) << 56 | number
}

fn user_data_for(operation: u8, key: Key) -> u64 {
    user_data(operation, key.bits())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::limits;
    use std::io::{Read, Write};
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::time::Instant;
    use weir_base::limits::{BUFFER_BYTES, RECEIVE_BYTES_MAX};

    #[test]
    fn receives_submitted_early_find_posted_blocks() {
        assert!(limits::raise_descriptors() > 3 * u64::from(SUBMISSIONS));
        let mut driver = RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        driver.wait(Duration::ZERO).expect("a turn");
        let pair = || UnixStream::pair().expect("a pair");
        let pairs: Vec<_> = (0..=SUBMISSIONS).map(|_| pair()).collect();
        // Returns how many of the first `count` sockets, which all send, are received from in one
        // iteration.
        let hear = |driver: &mut RingDriver, count: usize| {
            for (index, (ours, theirs)) in (0..).zip(&pairs[..count]) {
                (&*theirs).write_all(b"x").expect("a write");
                driver.receive(Key::new(index, 1), ours.as_raw_fd(), Receive::Once);
            }
            driver.wait(Duration::from_secs(1)).expect("a turn");
            let events = std::iter::from_fn(|| driver.next());
            let heard = events.filter(|it| matches!(it, Event::Received { .. }));
            heard.count()
        };
        let posted = driver.received.posted();
        assert_eq!(hear(&mut driver, posted), posted);
        assert_eq!(driver.received.posted(), 0);
        // Adding the last operation submits the others first.
        assert!(hear(&mut driver, pairs.len()) >= posted);
    }

    #[test]
    fn blocks_posted_for_a_burst_are_freed_afterwards() {
        let mut driver = RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let key = Key::new(0, 1);
        driver.receive(key, ours.as_raw_fd(), Receive::Continuous);
        driver.wait(Duration::ZERO).expect("a turn");
        let posted_at_rest = driver.received.posted();
        for _ in 0..3 {
            driver.received.note_starved();
            driver.wait(Duration::ZERO).expect("a turn");
        }
        assert!(driver.received.posted() >= 4 * posted_at_rest);
        let until = Instant::now() + Duration::from_secs(10);
        while driver.received.posted() > posted_at_rest {
            driver.wait(Duration::ZERO).expect("a turn");
            assert!(driver.next().is_none() && Instant::now() < until);
        }
        // The remaining blocks can be used, and reused.
        for _ in 0..2 * driver.received.posted() {
            theirs.write_all(b"x").expect("a write");
            driver.wait(Duration::from_secs(1)).expect("a turn");
            let Some(Event::Received { segment, .. }) = driver.next() else {
                panic!("nothing was received");
            };
            assert_eq!(segment.bytes(), b"x");
            driver.buffers().give(segment);
        }
    }

    #[test]
    fn rings_take_turns_in_accepting_from_a_unix_socket() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("socket");
        let listener = UnixListener::bind(&path).expect("a socket");
        let new = || RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        let mut drivers = [new(), new()];
        let mut accepted = [0, 0];
        for driver in &mut drivers {
            driver.accept(0, listener.as_raw_fd());
            driver.wait(Duration::ZERO).expect("a turn");
        }
        for _ in 0..10 {
            let _client = UnixStream::connect(&path).expect("a connection");
            for (driver, accepted) in drivers.iter_mut().zip(&mut accepted) {
                driver.wait(Duration::from_millis(5)).expect("a turn");
                while let Some(event) = driver.next() {
                    match event {
                        Event::Accepted { .. } => *accepted += 1,
                        Event::AcceptEnded { .. } => driver.accept(0, listener.as_raw_fd()),
                        _ => panic!("another event"),
                    }
                }
                driver.wait(Duration::ZERO).expect("a turn");
            }
        }
        assert_eq!(accepted, [5, 5]);
    }

    #[test]
    fn dropped_ring_closes_its_descriptors_and_sends_nothing_that_was_queued() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut unreported = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut driver = RingDriver::new(Kick::new().unwrap()).unwrap();
        driver.accept(0, listener.as_raw_fd());
        driver.wait(Duration::from_secs(1)).unwrap();
        let (near, mut far) = UnixStream::pair().unwrap();
        let mut segment = driver.pool.empty();
        segment.append(b"secret");
        driver.send(
            Key::new(0, 1),
            near.as_raw_fd(),
            segment,
            Completion::AtOnce,
        );
        driver.close(near.into());
        drop(driver);
        let patience = Some(Duration::from_secs(5));
        far.set_read_timeout(patience).unwrap();
        unreported.set_read_timeout(patience).unwrap();
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
        assert_eq!(unreported.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn busy_polling_is_enabled_where_the_kernel_supports_it() {
        let mut driver = RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        let (micros, polled) = (20, driver.poll_cards(Duration::from_micros(20)));
        match polled {
            Ok(()) => {
                // The kernel returns the previous setting.
                let mut again = Napi::new().set_busy_poll_timeout(micros);
                driver
                    .queues
                    .submitter()
                    .register_napi(&mut again)
                    .expect("as before");
                assert_eq!(again.busy_poll_timeout(), micros);
            }
            Err(error) => {
                let known = [libc::EINVAL, libc::EOPNOTSUPP];
                assert!(
                    error.raw_os_error().is_some_and(|it| known.contains(&it)),
                    "{error}"
                );
            }
        }
        driver.wait(Duration::from_millis(1)).expect("a turn");
    }

    #[test]
    fn deferred_send_never_waits_for_room() {
        let mut driver = RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        let (near, mut far) = UnixStream::pair().expect("a pair");
        near.set_nonblocking(true).expect("an option");
        rustix::net::sockopt::set_socket_send_buffer_size(&near, 4096).expect("an option");
        let mut send = |bytes: &[u8]| {
            let mut segment = driver.pool.empty();
            segment.append(bytes);
            driver.send(
                Key::new(0, 1),
                near.as_raw_fd(),
                segment,
                Completion::Deferred,
            );
            driver.expedite_completions();
            driver.wait(Duration::from_secs(1)).expect("a turn");
            let event = driver.next();
            assert!(driver.next().is_none());
            match event {
                Some(Event::Sent { count, .. }) => Ok(count),
                Some(Event::SendFailed { error, .. }) => Err(error),
                _ => panic!("no send"),
            }
        };
        assert_eq!(send(b"hello"), Ok(5));
        let part = send(&[0; BUFFER_BYTES]).expect("a part");
        assert!(0 < part && part < BUFFER_BYTES, "{part}");
        assert_eq!(send(b"hello"), Err(Errno::AGAIN));
        far.read_exact(&mut vec![0; 5 + part]).expect("a read");
        assert_eq!(send(b"hello"), Ok(5));
    }

    #[test]
    fn continuous_receive_ends_after_a_bounded_number_of_bytes() {
        let mut driver = RingDriver::new(Kick::new().expect("an eventfd")).expect("a ring");
        let (mut near, far) = UnixStream::pair().expect("a pair");
        let writer = std::thread::spawn(move || {
            let _ = near.write_all(&vec![0; 16 * RECEIVE_BYTES_MAX]);
        });
        let key = Key::new(0, 1);
        driver.receive(key, far.as_raw_fd(), Receive::Continuous);
        let mut count = 0;
        for _ in 0..1000 {
            driver.wait(Duration::from_millis(100)).expect("a turn");
            while let Some(event) = driver.next() {
                let more = match event {
                    Event::Received { segment, more, .. } => {
                        count += segment.len();
                        driver.pool.give(segment);
                        more
                    }
                    Event::ReceiveEnded { .. } => false,
                    _ => continue,
                };
                if !more {
                    drop(far);
                    writer.join().expect("the writer");
                    let bound = RECEIVE_BYTES_MAX + BUFFER_BYTES;
                    assert!(count <= bound || driver.receive_limit.is_none(), "{count}");
                    return;
                }
            }
        }
        panic!("the receive never ended");
    }
}
