//! The contract of every [`Driver`], tested with the ring and with epoll.
//!
//! There is one function per promise, generic over the driver; the macro at the end makes it a test
//! for each driver. Peers are plain blocking sockets of the standard library, so a case reads as:
//! start an operation, act as the other end, expect completions. Waiting is bounded by
//! [`PATIENCE`]; a completion counts as absent after [`SILENCE`].

mod lifecycle;
mod receiving;
mod sending;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt;
use weir_base::slab::Key;

use crate::buffers::Segment;
use crate::driver::{Driver, Event, Readiness};
use crate::epoll::EpollDriver;
use crate::kick::Kick;
use crate::ring::RingDriver;

const PATIENCE: Duration = Duration::from_secs(10);
const SILENCE: Duration = Duration::from_millis(60);
const LISTENER: u32 = 3;

/// A driver under test, with the eventfd that wakes it.
struct Rig<D> {
    driver: D,
    kick: Kick,
}

impl<D: Driver> Rig<D> {
    fn new(make: fn(Kick) -> io::Result<D>) -> Rig<D> {
        let kick = Kick::new().expect("an eventfd");
        let driver = make(kick.clone()).expect("a driver");
        Rig { driver, kick }
    }

    /// Returns the next completion.
    fn event(&mut self) -> Event {
        let until = Instant::now() + PATIENCE;
        loop {
            if let Some(event) = self.driver.next() {
                return event;
            }
            assert!(Instant::now() < until, "no completion came");
            self.driver
                .wait(Duration::from_millis(100))
                .expect("a wait");
        }
    }

    fn silent(&mut self) {
        let until = Instant::now() + SILENCE;
        while Instant::now() < until {
            self.driver.wait(SILENCE / 4).expect("a wait");
            if let Some(event) = self.driver.next() {
                panic!("unexpected completion: {}", text(&event));
            }
        }
    }

    fn received(&mut self, key: Key) -> (Result<Option<Vec<u8>>, Errno>, bool) {
        match self.event() {
            Event::Received {
                key: of,
                segment,
                more,
            } if of == key => (Ok(Some(self.text_of(segment))), more),
            Event::ReceiveEnded { key: of, error } if of == key => {
                (error.map_or(Ok(None), Err), false)
            }
            other => panic!("not received: {}", text(&other)),
        }
    }

    fn text_of(&mut self, segment: Segment) -> Vec<u8> {
        let bytes = segment.bytes().to_vec();
        self.driver.buffers().give(segment);
        bytes
    }

    fn sent(&mut self, key: Key) -> (Vec<u8>, Result<usize, Errno>) {
        match self.event() {
            Event::Sent {
                key: of,
                segment,
                count,
            } if of == key => (self.text_of(segment), Ok(count)),
            Event::SendFailed {
                key: of,
                segment,
                error,
            } if of == key => (self.text_of(segment), Err(error)),
            other => panic!("not sent: {}", text(&other)),
        }
    }

    fn ready(&mut self, key: Key, readiness: Readiness) {
        match self.event() {
            Event::Ready {
                key: of,
                readiness: which,
            } if of == key && which == readiness => {}
            other => panic!("not ready: {}", text(&other)),
        }
    }

    fn accepted(&mut self) -> OwnedFd {
        match self.event() {
            Event::Accepted {
                listener: LISTENER,
                fd,
            } => fd,
            other => panic!("not accepted: {}", text(&other)),
        }
    }

    fn accept_cancelled(&mut self) {
        let event = self.event();
        let expected = matches!(
            event,
            Event::AcceptEnded {
                listener: LISTENER,
                error: Errno::CANCELED
            }
        );
        assert!(expected, "accept not cancelled: {}", text(&event));
    }

    fn segment(&mut self, bytes: &[u8]) -> Segment {
        let mut segment = self.driver.buffers().empty();
        assert_eq!(segment.append(bytes), bytes.len());
        segment
    }
}

fn key(index: u32) -> Key {
    Key::new(index, 7)
}

fn pair() -> (UnixStream, UnixStream) {
    let (ours, theirs) = UnixStream::pair().expect("a pair");
    ours.set_nonblocking(true).expect("an option");
    theirs.set_read_timeout(Some(PATIENCE)).expect("an option");
    (ours, theirs)
}

/// Returns a pair that takes a few kilobytes before a send has to wait.
fn narrow_pair() -> (UnixStream, UnixStream) {
    let (ours, theirs) = pair();
    sockopt::set_socket_send_buffer_size(&ours, 4096).expect("an option");
    (ours, theirs)
}

fn tcp_pair() -> (TcpStream, TcpStream) {
    let listener = listen();
    let address = listener.local_addr().expect("an address");
    let theirs = TcpStream::connect(address).expect("a connection");
    listener.set_nonblocking(false).expect("an option");
    let (ours, _) = listener.accept().expect("a connection");
    ours.set_nonblocking(true).expect("an option");
    theirs.set_nodelay(true).expect("an option");
    theirs.set_read_timeout(Some(PATIENCE)).expect("an option");
    (ours, theirs)
}

fn listen() -> TcpListener {
    let any: SocketAddr = (Ipv4Addr::LOCALHOST, 0).into();
    let listener = TcpListener::bind(any).expect("a port");
    listener.set_nonblocking(true).expect("an option");
    listener
}

/// Writes until nothing more fits; returns the number of bytes written.
fn fill(mut socket: &UnixStream) -> usize {
    let mut count = 0;
    loop {
        match socket.write(&[0; 512]) {
            Ok(written) => count += written,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return count,
            Err(error) => panic!("{error}"),
        }
    }
}

fn take(from: &mut impl Read, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    from.read_exact(&mut bytes).expect("a read");
    bytes
}

fn text(event: &Event) -> String {
    match event {
        Event::Accepted { listener, .. } => format!("accepted on {listener}"),
        Event::AcceptEnded { listener, error } => format!("accept on {listener} ended: {error}"),
        Event::Kicked => "kicked".to_owned(),
        Event::Received { key, segment, more } => {
            format!("received {key:?} {}, more: {more}", segment.len())
        }
        Event::ReceiveEnded { key, error } => format!("receive {key:?} ended: {error:?}"),
        Event::Sent { key, count, .. } => format!("sent {key:?} {count}"),
        Event::SendFailed { key, error, .. } => format!("not sent {key:?} {error}"),
        Event::Ready { key, readiness } => format!("ready {key:?} {readiness:?}"),
    }
}

macro_rules! contract {
    ($($part:ident: $($promise:ident)*;)*) => {
        mod ring {
            $($(
                #[test]
                fn $promise() {
                    super::$part::$promise(super::Rig::new(super::RingDriver::new));
                }
            )*)*
        }
        mod epoll {
            $($(
                #[test]
                fn $promise() {
                    super::$part::$promise(super::Rig::new(super::EpollDriver::new));
                }
            )*)*
        }
    };
}

contract! {
    lifecycle:
        accept_continues_until_cancelled
        cancel_without_an_operation_reports_nothing
        cancelled_poll_completes_as_ready
        closed_listener_ends_no_wait_although_a_duplicate_is_open
        every_kick_ends_a_wait
        messages_are_received_and_sent_back
        readiness_is_reported_once_for_each_poll
        reused_descriptor_and_index_belong_to_the_new_key
        wait_ends_after_its_timeout
        writable_is_reported_once_there_is_room_to_send;
    receiving:
        busy_socket_does_not_starve_a_quiet_one
        cancelled_receive_is_reported_once_and_loses_nothing
        end_of_input_after_a_pause_is_reported
        end_of_input_follows_the_bytes_and_is_reported_again
        finish_receiving_ends_pending_receives_and_polls
        long_stream_arrives_whole_and_in_order
        many_busy_sockets_are_served_evenly
        one_active_socket_of_many_is_served_at_once
        receive_once_ends_and_loses_nothing
        receive_works_after_direct_calls_on_the_socket
        received_bytes_have_head_room
        refused_connection_fails_receive_and_send
        reset_ends_the_receive;
    sending:
        bytes_sent_before_a_close_are_delivered
        deferred_sends_do_not_delay_received_bytes
        expedited_send_is_reported_at_once
        one_send_delivers_everything_to_a_slow_reader
        pending_send_fails_when_the_reader_closes
        pending_send_survives_a_close
        send_cancelled_half_way_reports_the_bytes_sent
        send_without_progress_is_reported_as_cancelled
        sending_to_a_closed_peer_fails;
}
