//! Promises about receiving.

use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;

use super::{PATIENCE, Rig, fill, key, listen, narrow_pair, pair, take, tcp_pair, text};
use crate::buffers::HEAD_ROOM;
use crate::driver::{Completion, Driver, Event, Readiness, Receive};
use crate::net;
use crate::process::limits;

pub(super) fn received_bytes_have_head_room<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = pair();
    rig.driver.receive(key(0), ours.as_raw_fd(), Receive::Once);
    theirs.write_all(b"body").expect("a write");
    let Event::Received { mut segment, .. } = rig.event() else {
        panic!("not received");
    };
    assert!(segment.prepend(&[b'h'; HEAD_ROOM]));
    assert_eq!(segment.room(), BUFFER_BYTES - 4);
    rig.driver.buffers().give(segment);
}

pub(super) fn receive_once_ends_and_loses_nothing<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = tcp_pair();
    let sent: Vec<u8> = (0..3 * BUFFER_BYTES).map(|i| (i % 251) as u8).collect();
    theirs.write_all(&sent).expect("a write");
    let mut got = Vec::new();
    while got.len() < sent.len() {
        rig.driver.receive(key(0), ours.as_raw_fd(), Receive::Once);
        let (bytes, more) = rig.received(key(0));
        assert!(!more);
        got.extend(bytes.expect("no error").expect("no end"));
        rig.silent();
    }
    assert_eq!(got, sent);
}

/// This must also hold right after many other sockets were busy, and while a send waits for its
/// reader.
pub(super) fn one_active_socket_of_many_is_served_at_once<D: Driver>(mut rig: Rig<D>) {
    const SOCKETS: u32 = 128;
    let mut pairs: Vec<_> = (0..SOCKETS).map(|_| pair()).collect();
    for _ in 0..8 {
        for (index, (ours, theirs)) in (0..).zip(&mut pairs) {
            theirs.write_all(b"x").expect("a write");
            rig.driver
                .receive(key(index), ours.as_raw_fd(), Receive::Once);
        }
        let mut left = SOCKETS;
        while left > 0 {
            match rig.event() {
                Event::Received { segment, .. } => {
                    rig.driver.buffers().give(segment);
                    left -= 1;
                }
                Event::ReceiveEnded { key, .. } => {
                    let fd = pairs[key.index() as usize].0.as_raw_fd();
                    rig.driver.receive(key, fd, Receive::Once);
                }
                other => panic!("not received: {}", text(&other)),
            }
        }
    }
    let (full, _reader) = narrow_pair();
    fill(&full);
    let waiting = rig.segment(b"late");
    rig.driver
        .send(key(SOCKETS), full.as_raw_fd(), waiting, Completion::AtOnce);
    let (ours, theirs) = &mut pairs[0];
    rig.driver.receive(key(0), ours.as_raw_fd(), Receive::Once);
    theirs.write_all(b"x").expect("a write");
    let began = Instant::now();
    rig.driver.wait(PATIENCE).expect("a wait");
    assert!(began.elapsed() < PATIENCE / 2);
    assert_eq!(rig.received(key(0)).0, Ok(Some(b"x".into())));
}

pub(super) fn long_stream_arrives_whole_and_in_order<D: Driver>(mut rig: Rig<D>) {
    const LENGTH: usize = 8 * 1024 * 1024;
    let (ours, mut theirs) = tcp_pair();
    let writer = std::thread::spawn(move || {
        let sent: Vec<u8> = (0..LENGTH).map(|i| (i % 251) as u8).collect();
        theirs.write_all(&sent).expect("a write");
    });
    let mut count = 0;
    let mut receiving = false;
    loop {
        if !receiving {
            rig.driver
                .receive(key(0), ours.as_raw_fd(), Receive::Continuous);
        }
        let (bytes, more) = rig.received(key(0));
        receiving = more;
        match bytes {
            Ok(Some(bytes)) => {
                let in_order = |(at, byte): (usize, &u8)| *byte == ((count + at) % 251) as u8;
                assert!(bytes.iter().enumerate().all(in_order));
                count += bytes.len();
            }
            Ok(None) => break,
            Err(error) => assert_eq!(error, Errno::NOBUFS),
        }
    }
    assert_eq!(count, LENGTH);
    assert!(!receiving);
    writer.join().expect("the writer");
}

pub(super) fn end_of_input_follows_the_bytes_and_is_reported_again<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = tcp_pair();
    theirs.write_all(b"last words").expect("a write");
    drop(theirs);
    rig.driver
        .receive(key(0), ours.as_raw_fd(), Receive::Continuous);
    assert_eq!(rig.received(key(0)), (Ok(Some(b"last words".into())), true));
    assert_eq!(rig.received(key(0)), (Ok(None), false));
    rig.silent();
    rig.driver.receive(key(0), ours.as_raw_fd(), Receive::Once);
    assert_eq!(rig.received(key(0)), (Ok(None), false));
}

pub(super) fn end_of_input_after_a_pause_is_reported<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = tcp_pair();
    rig.driver
        .receive(key(0), ours.as_raw_fd(), Receive::Continuous);
    theirs.write_all(b"x").expect("a write");
    assert_eq!(rig.received(key(0)), (Ok(Some(b"x".into())), true));
    rig.silent();
    drop(theirs);
    assert_eq!(rig.received(key(0)), (Ok(None), false));
}

pub(super) fn reset_ends_the_receive<D: Driver>(mut rig: Rig<D>) {
    let (ours, theirs) = tcp_pair();
    rig.driver
        .receive(key(0), ours.as_raw_fd(), Receive::Continuous);
    rig.silent();
    sockopt::set_socket_linger(&theirs, Some(Duration::ZERO)).expect("an option");
    drop(theirs);
    assert_eq!(rig.received(key(0)), (Err(Errno::CONNRESET), false));
    rig.silent();
}

pub(super) fn refused_connection_fails_receive_and_send<D: Driver>(mut rig: Rig<D>) {
    let unused = listen();
    let address = unused.local_addr().expect("an address");
    drop(unused);
    let Ok(ours) = net::connect(&address, None) else {
        return;
    };
    rig.driver
        .receive(key(0), ours.as_raw_fd(), Receive::Continuous);
    let (bytes, more) = rig.received(key(0));
    assert!(!more);
    assert_eq!(bytes, Err(Errno::CONNREFUSED));
    let segment = rig.segment(b"hello");
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    assert_eq!(rig.sent(key(0)), (b"hello".into(), Err(Errno::PIPE)));
}

pub(super) fn cancelled_receive_is_reported_once_and_loses_nothing<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = tcp_pair();
    for how in [Receive::Continuous, Receive::Once] {
        rig.driver.receive(key(0), ours.as_raw_fd(), how);
        rig.silent();
        rig.driver.cancel_receive(key(0));
        assert_eq!(rig.received(key(0)), (Err(Errno::CANCELED), false));
    }
    theirs.write_all(b"still here").expect("a write");
    rig.silent();
    rig.driver.receive(key(0), ours.as_raw_fd(), Receive::Once);
    assert_eq!(
        rig.received(key(0)),
        (Ok(Some(b"still here".into())), false)
    );
}

pub(super) fn finish_receiving_ends_pending_receives_and_polls<D: Driver>(mut rig: Rig<D>) {
    let pairs = [tcp_pair(), tcp_pair(), tcp_pair()];
    for (index, how) in (0..).zip([Receive::Continuous, Receive::Once]) {
        let (ours, mut theirs) = (&pairs[index as usize].0, &pairs[index as usize].1);
        rig.driver.receive(key(index), ours.as_raw_fd(), how);
        rig.silent();
        assert!(net::finish_receiving(ours.as_fd()));
        assert_eq!(rig.received(key(index)), (Ok(None), false));
        // Sending still works.
        let segment = rig.segment(b"last");
        rig.driver
            .send(key(index), ours.as_raw_fd(), segment, Completion::AtOnce);
        assert_eq!(rig.sent(key(index)).1, Ok(4));
        let mut last = [0; 4];
        theirs.read_exact(&mut last).expect("a read");
        assert_eq!(&last, b"last");
    }
    let ours = &pairs[2].0;
    rig.driver
        .poll(key(2), ours.as_raw_fd(), Readiness::Readable);
    rig.silent();
    assert!(net::finish_receiving(ours.as_fd()));
    rig.ready(key(2), Readiness::Readable);
}

pub(super) fn receive_works_after_direct_calls_on_the_socket<D: Driver>(mut rig: Rig<D>) {
    // As in a bulk transfer: receive, cancel, read directly, wait for readiness, receive again.
    let (ours, mut theirs) = tcp_pair();
    let fd = ours.as_raw_fd();
    rig.driver.receive(key(0), fd, Receive::Continuous);
    rig.silent();
    rig.driver.cancel_receive(key(0));
    assert_eq!(rig.received(key(0)), (Err(Errno::CANCELED), false));
    theirs.write_all(b"direct").expect("a write");
    rig.driver.poll(key(0), fd, Readiness::Readable);
    rig.ready(key(0), Readiness::Readable);
    assert_eq!((&ours).read(&mut [0; 64]).expect("a read"), 6);
    rig.driver.receive(key(0), fd, Receive::Continuous);
    rig.silent();
    theirs.write_all(b"again").expect("a write");
    assert_eq!(rig.received(key(0)), (Ok(Some(b"again".into())), true));
}

pub(super) fn busy_socket_does_not_starve_a_quiet_one<D: Driver>(mut rig: Rig<D>) {
    let (busy, mut flood) = tcp_pair();
    let (quiet, mut drop_of_water) = tcp_pair();
    flood.set_nonblocking(true).expect("an option");
    rig.driver
        .receive(key(0), busy.as_raw_fd(), Receive::Continuous);
    rig.driver
        .receive(key(1), quiet.as_raw_fd(), Receive::Continuous);
    rig.silent();
    drop_of_water.write_all(b"x").expect("a write");
    let until = Instant::now() + PATIENCE;
    loop {
        // Keeps the busy socket full: it is written to again before each completion is taken.
        while flood.write(&[0; BUFFER_BYTES]).is_ok() {}
        let more = match rig.event() {
            Event::Received { key: of, .. } if of == key(1) => break,
            Event::Received { segment, more, .. } => {
                rig.driver.buffers().give(segment);
                more
            }
            Event::ReceiveEnded { .. } => false,
            other => panic!("not received: {}", text(&other)),
        };
        if !more {
            rig.driver
                .receive(key(0), busy.as_raw_fd(), Receive::Continuous);
        }
        assert!(Instant::now() < until, "the quiet socket starves");
    }
}

pub(super) fn many_busy_sockets_are_served_evenly<D: Driver>(mut rig: Rig<D>) {
    // More sockets than a ring has queue entries or blocks. All of them send at once.
    const CROWD: usize = 1200;
    const OFTEN: u32 = 60;
    assert!(limits::raise_descriptors() > 2 * CROWD as u64);
    let pairs: Vec<_> = (0..CROWD).map(|_| pair()).collect();
    let sockets = |key: Key| &pairs[key.index() as usize];
    let listen_to = |rig: &mut Rig<D>, key: Key| {
        let ours = sockets(key).0.as_raw_fd();
        rig.driver.receive(key, ours, Receive::Continuous);
    };
    for (index, (_, theirs)) in (0..).zip(&pairs) {
        (&*theirs).write_all(b"x").expect("a write");
        listen_to(&mut rig, key(index));
    }
    let mut heard = vec![0; CROWD];
    while heard.iter().all(|&times| times < OFTEN) {
        match rig.event() {
            Event::Received { key, segment, more } => {
                heard[key.index() as usize] += 1;
                let ours = sockets(key).0.as_raw_fd();
                rig.driver.send(key, ours, segment, Completion::Deferred);
                if !more {
                    listen_to(&mut rig, key);
                }
            }
            Event::Sent { key, segment, .. } => {
                rig.driver.buffers().give(segment);
                let mut theirs = &sockets(key).1;
                assert_eq!(take(&mut theirs, 1), b"x");
                theirs.write_all(b"x").expect("a write");
            }
            Event::ReceiveEnded { key, .. } => listen_to(&mut rig, key),
            other => panic!("not received: {}", text(&other)),
        }
    }
    let least = heard.iter().min().expect("a crowd");
    assert!(
        *least > OFTEN / 2,
        "one socket was served {least} times, another {OFTEN}"
    );
}
