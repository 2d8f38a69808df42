//! Promises about sending and about closing during a send.

use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use weir_base::limits::BUFFER_BYTES;

use super::{Rig, fill, key, narrow_pair, pair, take, tcp_pair};
use crate::driver::{Completion, Driver, Event, Receive};

pub(super) fn one_send_delivers_everything_to_a_slow_reader<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = narrow_pair();
    let bytes: Vec<u8> = (0..BUFFER_BYTES).map(|i| (i % 251) as u8).collect();
    let segment = rig.segment(&bytes);
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.silent();
    let count = bytes.len();
    let reader = std::thread::spawn(move || {
        let mut got = Vec::new();
        while got.len() < count {
            std::thread::sleep(Duration::from_millis(2));
            let piece = 1000.min(count - got.len());
            got.extend(take(&mut theirs, piece));
        }
        got
    });
    assert_eq!(rig.sent(key(0)), (bytes.clone(), Ok(count)));
    rig.silent();
    assert_eq!(reader.join().expect("the reader"), bytes);
}

pub(super) fn send_without_progress_is_reported_as_cancelled<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = narrow_pair();
    let filled = fill(&ours);
    let segment = rig.segment(b"never sent");
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.silent();
    rig.driver.cancel_send(key(0));
    assert_eq!(
        rig.sent(key(0)),
        (b"never sent".into(), Err(Errno::CANCELED))
    );
    take(&mut theirs, filled);
    rig.silent();
    rig.driver.close(ours.into());
    rig.silent();
    assert_eq!(theirs.read(&mut [0; 1]).expect("a read"), 0);
}

pub(super) fn send_cancelled_half_way_reports_the_bytes_sent<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = narrow_pair();
    let bytes: Vec<u8> = (0..BUFFER_BYTES).map(|i| (i % 251) as u8).collect();
    let segment = rig.segment(&bytes);
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.silent();
    rig.driver.cancel_send(key(0));
    let (back, result) = rig.sent(key(0));
    assert_eq!(back, bytes);
    let count = result.expect("part was sent");
    assert!(0 < count && count < bytes.len());
    rig.driver.close(ours.into());
    rig.silent();
    let mut got = Vec::new();
    theirs.read_to_end(&mut got).expect("a read");
    assert_eq!(got, bytes[..count]);
}

pub(super) fn sending_to_a_closed_peer_fails<D: Driver>(mut rig: Rig<D>) {
    let (ours, theirs) = pair();
    drop(theirs);
    let segment = rig.segment(b"hello");
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    assert_eq!(rig.sent(key(0)), (b"hello".into(), Err(Errno::PIPE)));
    rig.silent();
}

pub(super) fn pending_send_fails_when_the_reader_closes<D: Driver>(mut rig: Rig<D>) {
    let (ours, theirs) = narrow_pair();
    fill(&ours);
    let segment = rig.segment(b"too late");
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.silent();
    drop(theirs);
    let (back, result) = rig.sent(key(0));
    assert_eq!(back, b"too late");
    let error = result.expect_err("the reader is gone");
    assert!(matches!(error, Errno::PIPE | Errno::CONNRESET), "{error}");
}

/// Runs `step` 20 times; at least one run must take less than 8 ms. A driver wakes up by itself
/// every 10 ms, so a slower run does not show that the step woke it.
fn often(mut step: impl FnMut()) {
    let times = (0..20).map(|_| {
        let began = Instant::now();
        step();
        began.elapsed()
    });
    let times: Vec<Duration> = times.collect();
    let took: Duration = times.iter().sum();
    assert!(took < Duration::from_secs(1), "{took:?}");
    assert!(times.iter().any(|it| it.as_millis() < 8), "{times:?}");
}

pub(super) fn expedited_send_is_reported_at_once<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = pair();
    often(|| {
        let segment = rig.segment(b"hello");
        rig.driver
            .send(key(0), ours.as_raw_fd(), segment, Completion::Deferred);
        rig.driver.expedite_completions();
        assert_eq!(rig.sent(key(0)), (b"hello".into(), Ok(5)));
        assert_eq!(take(&mut theirs, 5), b"hello");
    });
}

pub(super) fn deferred_sends_do_not_delay_received_bytes<D: Driver>(mut rig: Rig<D>) {
    let (source, mut client) = pair();
    let targets: Vec<_> = (0..3).map(|_| narrow_pair()).collect();
    fill(&targets[0].0);
    rig.driver
        .receive(key(9), source.as_raw_fd(), Receive::Continuous);
    let mut free = [true; 3];
    often(|| {
        for index in (0..3).filter(|index| free[*index]) {
            let segment = rig.segment(b"hello");
            let (ours, at) = (&targets[index].0, key(index as u32));
            rig.driver
                .send(at, ours.as_raw_fd(), segment, Completion::Deferred);
        }
        free = [false; 3];
        client.write_all(b"ping").expect("a write");
        loop {
            match rig.event() {
                Event::Received { segment, .. } => {
                    assert_eq!(rig.text_of(segment), b"ping");
                    break;
                }
                Event::Sent { key, segment, .. } | Event::SendFailed { key, segment, .. } => {
                    rig.driver.buffers().give(segment);
                    free[key.index() as usize] = true;
                }
                _ => panic!("unexpected completion"),
            }
        }
    });
}

pub(super) fn bytes_sent_before_a_close_are_delivered<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = tcp_pair();
    let segment = rig.segment(b"goodbye");
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.driver.close(ours.into());
    assert_eq!(rig.sent(key(0)), (b"goodbye".into(), Ok(7)));
    let mut got = Vec::new();
    theirs.read_to_end(&mut got).expect("a read");
    assert_eq!(got, b"goodbye");
}

pub(super) fn pending_send_survives_a_close<D: Driver>(mut rig: Rig<D>) {
    let (ours, mut theirs) = narrow_pair();
    let bytes: Vec<u8> = (0..BUFFER_BYTES).map(|i| (i % 251) as u8).collect();
    let segment = rig.segment(&bytes);
    rig.driver
        .send(key(0), ours.as_raw_fd(), segment, Completion::AtOnce);
    rig.silent();
    rig.driver.close(ours.into());
    rig.silent();
    let reader = std::thread::spawn(move || {
        let mut got = Vec::new();
        theirs.read_to_end(&mut got).map(|_| got)
    });
    let whole = bytes.len();
    assert_eq!(rig.sent(key(0)), (bytes.clone(), Ok(whole)));
    rig.silent();
    let got = reader.join().expect("the reader").expect("a read");
    assert_eq!(got, bytes);
}
