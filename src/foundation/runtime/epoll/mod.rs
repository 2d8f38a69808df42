//! The driver for machines without io_uring: readiness from epoll and one call per operation.
//!
//! It uses the methods of HAProxy and nginx. Every socket is registered once, edge-triggered, for
//! both directions.
//! Readiness is remembered (see `epoll_socket`): a send is tried at once, a receive only if
//! something may have arrived. One `epoll_wait` fetches up to [`EVENTS_MAX`] events. The sockets
//! are then read one after the other, each just before its bytes are handled, so that all of them
//! share a buffer or two that stay in the cache. Operations that complete at once are reported in
//! the same iteration, which saves a second wait.
//!
//! The [`Driver`] interface identifies sockets by number only. A socket borrows its descriptor from
//! the caller until [`Driver::close`] passes it on; the driver closes it after the last operation.
//!
//! Bounds: one socket has at most [`RECEIVES_MAX`] receives and [`SENDS_MAX`] sends in an
//! iteration, one listener [`ACCEPTS_MAX`] accepts; what is left goes first in the next iteration,
//! which then does not sleep.

mod epoll_socket;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::Errno;
use rustix::time::Timespec;
use weir_base::slab::Key;

use crate::buffers::{BufPool, Segment};
use crate::driver::{Completion, Driver, Event, Readiness, Receive, SystemCalls};
use crate::epoll::epoll_socket::{Descriptor, IterationShare, Socket};
use crate::kick::Kick;
use crate::net;

/// Maximum number of events that one wait fetches.
const EVENTS_MAX: usize = 256;

/// Maximum number of receives from one socket in one iteration.
const RECEIVES_MAX: u32 = 8;

/// Maximum number of completed sends that one socket reports in an iteration; the rest follow in
/// the next one. So a client that sends many requests at once cannot occupy the worker.
const SENDS_MAX: u32 = 8;

/// Maximum number of accepts on one listener in one iteration.
const ACCEPTS_MAX: u32 = 64;

const KICKED: u64 = 1 << 56;
const LISTENER: u64 = 2 << 56;
const SOCKET: u64 = 3 << 56;
const KIND: u64 = 0xff << 56;

/// The owner of a registered descriptor.
#[derive(Clone, Copy)]
enum Owner {
    Listener(u32),
    Socket(Key),
}

impl Owner {
    /// Returns the value stored in epoll's data: a kind (8 bits) and a key or an index (56).
    fn data(self) -> EventData {
        EventData::new_u64(match self {
            Owner::Listener(listener) => LISTENER | u64::from(listener),
            Owner::Socket(key) => SOCKET | key.bits(),
        })
    }
}

struct ListeningSocket {
    fd: Descriptor,
    share: IterationShare,
    accepting: bool,
    ready: bool,
}

/// The epoll implementation of [`Driver`].
pub struct EpollDriver {
    epoll: OwnedFd,
    kick: Kick,
    pool: BufPool,
    /// Indexed by the index of the key.
    sockets: Vec<Option<Socket>>,
    /// Indexed by listener number.
    listeners: Vec<Option<ListeningSocket>>,
    /// Indexed by descriptor number.
    owners: Vec<Option<Owner>>,
    /// Completions to report.
    done: VecDeque<Event>,
    /// Completions to report in the next iteration.
    done_later: VecDeque<Event>,
    /// Sockets and listeners that are ready in this iteration.
    runnable: VecDeque<Owner>,
    /// Sockets and listeners that have used up their share of this iteration.
    later: VecDeque<Owner>,
    turn: u64,
    fetched: Vec<epoll::Event>,
}

impl EpollDriver {
    /// Creates an epoll set that listens for kicks, for the calling thread.
    ///
    /// # Errors
    /// When the process is out of descriptors.
    pub fn new(kick: Kick) -> io::Result<EpollDriver> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let data = EventData::new_u64(KICKED);
        epoll::add(&epoll, &kick, data, EventFlags::IN | EventFlags::ET)?;
        Ok(EpollDriver {
            epoll,
            kick,
            pool: BufPool::default(),
            sockets: Vec::new(),
            listeners: Vec::new(),
            owners: Vec::new(),
            done: VecDeque::new(),
            done_later: VecDeque::new(),
            runnable: VecDeque::new(),
            later: VecDeque::new(),
            turn: 0,
            fetched: Vec::with_capacity(EVENTS_MAX),
        })
    }

    /// Registers the descriptor `number`.
    fn register(&mut self, number: RawFd, owner: Owner) -> Result<Descriptor, Errno> {
        let fd = Descriptor::Borrowed(number);
        match epoll::add(&self.epoll, &fd, owner.data(), interest(owner)) {
            // A closed descriptor stays in the set while its socket has others, as with QUIC.
            Err(Errno::EXIST) => epoll::modify(&self.epoll, &fd, owner.data(), interest(owner))?,
            added => added?,
        }
        let index = usize::try_from(number).map_err(|_| Errno::BADF)?;
        *at_index(&mut self.owners, index) = Some(owner);
        Ok(fd)
    }

    /// Returns the socket of `key`, which is registered at its first operation.
    fn socket(&mut self, key: Key, number: RawFd) -> Result<&mut Socket, Errno> {
        let known = self.socket_at(key).is_some_and(|s| s.is_at(number));
        let fresh = if known {
            None
        } else {
            Some(self.register(number, Owner::Socket(key))?)
        };
        let place = at_index(&mut self.sockets, key.index() as usize);
        if let Some(fd) = fresh {
            *place = Some(Socket::new(fd, key));
        }
        place.as_mut().ok_or(Errno::BADF)
    }

    fn socket_at(&mut self, key: Key) -> Option<&mut Socket> {
        let socket = self.sockets.get_mut(key.index() as usize)?.as_mut()?;
        (socket.key == key).then_some(socket)
    }

    /// Returns the listener, which is registered at its first accept.
    fn listener(&mut self, listener: u32, number: RawFd) -> Result<&mut ListeningSocket, Errno> {
        let index = listener as usize;
        let known = at_index(&mut self.listeners, index)
            .as_ref()
            .is_some_and(|l| l.fd.as_raw_fd() == number);
        if !known {
            let fd = self.register(number, Owner::Listener(listener))?;
            self.listeners[index] = Some(ListeningSocket {
                fd,
                share: IterationShare::default(),
                accepting: false,
                ready: false,
            });
        }
        self.listeners[index].as_mut().ok_or(Errno::BADF)
    }

    /// Queues a socket if a receive is pending on it and there is something to receive.
    fn line_up(&mut self, key: Key) {
        if let Some(socket) = self.socket_at(key)
            && socket.can_receive()
            && !std::mem::replace(&mut socket.share.queued, true)
        {
            self.runnable.push_back(Owner::Socket(key));
        }
    }

    fn line_up_listener(&mut self, listener: u32) {
        if let Some(Some(state)) = self.listeners.get_mut(listener as usize)
            && state.accepting
            && state.ready
            && !std::mem::replace(&mut state.share.queued, true)
        {
            self.runnable.push_back(Owner::Listener(listener));
        }
    }

    /// Receives once from a queued socket.
    fn receive_once(&mut self, key: Key) -> Option<Event> {
        let turn = self.turn;
        // Borrowed by field, so that the pool can be borrowed at the same time.
        let socket = self.sockets.get_mut(key.index() as usize)?.as_mut()?;
        if socket.key != key {
            return None;
        }
        socket.share.queued = false;
        if !socket.can_receive() {
            return None;
        }
        if !socket.share.take(turn, RECEIVES_MAX) {
            socket.share.queued = true;
            self.later.push_back(Owner::Socket(key));
            return None;
        }
        let event = socket.receive(&mut self.pool)?;
        self.line_up(key);
        self.settle(key);
        Some(event)
    }

    /// Accepts once on a queued listener.
    fn accept_once(&mut self, listener: u32) -> Option<Event> {
        let state = self.listeners.get_mut(listener as usize)?.as_mut()?;
        state.share.queued = false;
        if !(state.accepting && state.ready) {
            return None;
        }
        if !state.share.take(self.turn, ACCEPTS_MAX) {
            state.share.queued = true;
            self.later.push_back(Owner::Listener(listener));
            return None;
        }
        let event = match net::accept(&state.fd) {
            Ok(fd) => Some(Event::Accepted { listener, fd }),
            Err(Errno::INTR) => None,
            Err(Errno::AGAIN) => {
                state.ready = false;
                None
            }
            Err(error) => {
                state.accepting = false;
                Some(Event::AcceptEnded { listener, error })
            }
        };
        self.line_up_listener(listener);
        event
    }

    fn go_on_sending(&mut self, key: Key) {
        let turn = self.turn;
        let Some(socket) = self.socket_at(key) else {
            return;
        };
        let Some(event) = socket.go_on_sending() else {
            return;
        };
        if socket.sends.take(turn, SENDS_MAX) {
            self.done.push_back(event);
        } else {
            self.done_later.push_back(event);
        }
        self.settle(key);
    }

    /// Reports the end of an operation of `key`.
    fn ended(&mut self, key: Key, event: Event) {
        self.done.push_back(event);
        self.settle(key);
    }

    fn end_poll(&mut self, key: Key, readiness: Readiness) {
        if self
            .socket_at(key)
            .is_some_and(|socket| socket.stop_polling(readiness))
        {
            self.ended(key, Event::Ready { key, readiness });
        }
    }

    /// Drops a closed socket once its last operation has ended.
    fn settle(&mut self, key: Key) {
        if self
            .socket_at(key)
            .is_some_and(|s| s.is_closed() && s.is_quiet())
        {
            self.sockets[key.index() as usize] = None;
        }
    }

    fn edge(&mut self, data: u64, flags: EventFlags) {
        let index = data as u32;
        match data & KIND {
            KICKED => {
                self.kick.clear();
                self.done.push_back(Event::Kicked);
            }
            LISTENER => {
                if let Some(Some(state)) = self.listeners.get_mut(index as usize) {
                    state.ready = true;
                }
                self.line_up_listener(index);
            }
            _ => {
                if let Some(key) = Key::from_bits(data) {
                    self.socket_edge(key, flags);
                }
            }
        }
    }

    fn socket_edge(&mut self, key: Key, flags: EventFlags) {
        let Some(socket) = self.socket_at(key) else {
            return;
        };
        socket.note(flags);
        let broken = EventFlags::ERR | EventFlags::HUP;
        if flags.intersects(EventFlags::IN | EventFlags::RDHUP | broken) {
            self.end_poll(key, Readiness::Readable);
        }
        if flags.intersects(EventFlags::OUT | broken) {
            self.end_poll(key, Readiness::Writable);
        }
        self.go_on_sending(key);
        self.line_up(key);
    }
}

impl SystemCalls for EpollDriver {
    /// Removes the given descriptor from the epoll set first. Closing it would not do that, because
    /// the duplicate keeps the socket open.
    fn duplicate(&self, fd: &OwnedFd) -> io::Result<OwnedFd> {
        // This fails if no operation was started on the descriptor, because it is then not in the
        // set.
        let _ = epoll::delete(&self.epoll, fd);
        fd.try_clone()
    }
}

impl Driver for EpollDriver {
    fn accept(&mut self, listener: u32, fd: RawFd) {
        match self.listener(listener, fd) {
            Ok(state) => {
                state.accepting = true;
                self.line_up_listener(listener);
            }
            Err(error) => self.done.push_back(Event::AcceptEnded { listener, error }),
        }
    }

    fn cancel_accept(&mut self, listener: u32) {
        if let Some(Some(state)) = self.listeners.get_mut(listener as usize)
            && std::mem::take(&mut state.accepting)
        {
            self.done.push_back(Event::AcceptEnded {
                listener,
                error: Errno::CANCELED,
            });
        }
    }

    fn receive(&mut self, key: Key, fd: RawFd, how: Receive) {
        match self.socket(key, fd) {
            Ok(socket) => {
                socket.start_receiving(how);
                self.line_up(key);
            }
            Err(error) => self.done.push_back(Event::ReceiveEnded {
                key,
                error: Some(error),
            }),
        }
    }

    fn cancel_receive(&mut self, key: Key) {
        if self.socket_at(key).is_some_and(Socket::stop_receiving) {
            let error = Some(Errno::CANCELED);
            self.ended(key, Event::ReceiveEnded { key, error });
        }
    }

    /// Ignores `_completion`: every send is tried and reported at once here.
    fn send(&mut self, key: Key, fd: RawFd, segment: Segment, _completion: Completion) {
        match self.socket(key, fd) {
            Ok(socket) => {
                socket.start_sending(segment);
                self.go_on_sending(key);
            }
            Err(error) => self.done.push_back(Event::SendFailed {
                key,
                segment,
                error,
            }),
        }
    }

    fn expedite_completions(&mut self) {}

    fn cancel_send(&mut self, key: Key) {
        let ended = self
            .socket_at(key)
            .and_then(|socket| socket.end_send(Some(Errno::CANCELED)));
        if let Some(event) = ended {
            self.ended(key, event);
        }
    }

    /// The data plane has used the socket directly before it waits here, so the remembered
    /// readiness may be outdated. Modifying the registration makes epoll check and report the
    /// current state.
    fn poll(&mut self, key: Key, fd: RawFd, readiness: Readiness) {
        let owner = Owner::Socket(key);
        let modified = match self.socket(key, fd) {
            Ok(socket) => {
                socket.start_polling(readiness);
                let socket = self.sockets[key.index() as usize].as_ref();
                socket.map_or(Err(Errno::BADF), |socket| {
                    epoll::modify(&self.epoll, socket, owner.data(), interest(owner))
                })
            }
            Err(error) => Err(error),
        };
        if modified.is_err() {
            // The next call on the socket reports its error.
            self.socket_at(key)
                .map(|socket| socket.stop_polling(readiness));
            self.done.push_back(Event::Ready { key, readiness });
        }
    }

    fn cancel_poll(&mut self, key: Key, readiness: Readiness) {
        self.end_poll(key, readiness);
    }

    fn close(&mut self, fd: OwnedFd) {
        let number = usize::try_from(fd.as_raw_fd()).unwrap_or(usize::MAX);
        match self.owners.get_mut(number).and_then(Option::take) {
            Some(Owner::Listener(listener)) => {
                // Another process or worker may have a duplicate, which would keep the listener in
                // the set.
                let _ = epoll::delete(&self.epoll, &fd);
                self.listeners[listener as usize] = None;
            }
            Some(Owner::Socket(key)) => {
                if let Some(socket) = self.socket_at(key) {
                    socket.close(fd);
                    self.settle(key);
                }
            }
            None => {}
        }
    }

    fn unregister(&mut self, fd: BorrowedFd<'_>) {
        // This fails if no operation was started on the descriptor.
        let _ = epoll::delete(&self.epoll, fd);
    }

    fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        self.turn += 1;
        self.done.append(&mut self.done_later);
        self.later.append(&mut self.runnable);
        std::mem::swap(&mut self.later, &mut self.runnable);
        let idle = self.done.is_empty() && self.runnable.is_empty();
        let patience = if idle { timeout } else { Duration::ZERO };
        let timeout = Timespec::try_from(patience).map_err(io::Error::other)?;
        self.fetched.clear();
        let room = spare_capacity(&mut self.fetched);
        match epoll::wait(&self.epoll, room, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for index in 0..self.fetched.len() {
            let epoll::Event { flags, data, .. } = self.fetched[index];
            self.edge(data.u64(), flags);
        }
        Ok(())
    }

    fn next(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.done.pop_front() {
                return Some(event);
            }
            let event = match self.runnable.pop_front()? {
                Owner::Listener(listener) => self.accept_once(listener),
                Owner::Socket(key) => self.receive_once(key),
            };
            if event.is_some() {
                return event;
            }
        }
    }

    fn poll_cards(&mut self, _span: Duration) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn buffers(&mut self) -> &mut BufPool {
        &mut self.pool
    }
}

fn interest(owner: Owner) -> EventFlags {
    match owner {
        Owner::Listener(_) => EventFlags::IN | EventFlags::ET,
        Owner::Socket(_) => {
            let input = EventFlags::IN | EventFlags::RDHUP | EventFlags::PRI;
            input | EventFlags::OUT | EventFlags::ET
        }
    }
}

/// Returns the entry for `index`; grows the list if necessary.
fn at_index<T>(places: &mut Vec<Option<T>>, index: usize) -> &mut Option<T> {
    if places.len() <= index {
        places.resize_with(index + 1, || None);
    }
    &mut places[index]
}
