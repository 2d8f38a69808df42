//! The backend of `weir bench`: serves every request with the same bytes, or echoes its input. It
//! counts connections, requests and bytes.
//!
//! It only looks for the end of a request head (the empty line), so requests must not have a body.
//! A client that does not read is disconnected when more than [`OWED_MAX`] responses, or
//! [`QUEUE_MAX`] buffers of echoed input, wait for it.

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use weir_base::slab::{Key, Slab};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::{Completion, Driver, Event, Receive};

const OWED_MAX: u32 = 4096;
const QUEUE_MAX: usize = 64;

const SLEEP_MAX: Duration = Duration::from_millis(100);

/// The end of a request head.
const END: &[u8] = b"\r\n\r\n";

/// Counts of all threads, and their stop flag.
#[derive(Default)]
pub(super) struct Served {
    pub(super) accepted: AtomicU64,
    pub(super) open: AtomicU64,
    pub(super) requests: AtomicU64,
    pub(super) received: AtomicU64,
    /// True if the threads should stop.
    pub(super) ends: AtomicBool,
}

struct Guest {
    fd: OwnedFd,
    /// Consecutive bytes of [`END`] seen so far.
    matched: usize,
    /// Responses still to be sent.
    owed: u32,
    /// Bytes of the current response that were already sent.
    responded: usize,
    queue: VecDeque<Segment>,
    receiving: bool,
    sending: bool,
    closing: bool,
}

/// One thread of the backend.
pub(super) struct BackendThread<D> {
    driver: D,
    guests: Slab<Guest>,
    /// The response; `None` echoes the input.
    response: Option<Arc<[u8]>>,
    listener: Arc<OwnedFd>,
    served: Arc<Served>,
}

impl<D: Driver> BackendThread<D> {
    /// Creates a server and starts to accept connections.
    pub(super) fn new(
        driver: D,
        listener: Arc<OwnedFd>,
        response: Option<Arc<[u8]>>,
        served: Arc<Served>,
    ) -> BackendThread<D> {
        let mut server = BackendThread {
            driver,
            guests: Slab::default(),
            response,
            listener,
            served,
        };
        server.accept();
        server
    }

    fn accept(&mut self) {
        self.driver.accept(0, self.listener.as_raw_fd());
    }

    /// Serves until the stop flag is set.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn run(&mut self) -> std::io::Result<()> {
        while !self.served.ends.load(Ordering::Relaxed) {
            self.turn(SLEEP_MAX)?;
        }
        Ok(())
    }

    /// Waits for events, at most for `sleep`, and handles them.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn turn(&mut self, sleep: Duration) -> std::io::Result<()> {
        self.driver.wait(sleep)?;
        while let Some(event) = self.driver.next() {
            self.handle(event);
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Accepted { fd, .. } => self.accepted(fd),
            Event::AcceptEnded { error, .. } => {
                if !matches!(error, Errno::AGAIN | Errno::CANCELED) {
                    // Out of descriptors: wait for connections to close.
                    std::thread::sleep(Duration::from_millis(1));
                }
                self.accept();
            }
            Event::Received { key, segment, more } => self.received(key, segment, more),
            Event::ReceiveEnded { key, error } => self.receive_ended(key, error),
            Event::Sent { key, segment, .. } => self.sent(key, segment, true),
            Event::SendFailed { key, segment, .. } => self.sent(key, segment, false),
            Event::Kicked | Event::Ready { .. } => {}
        }
    }

    fn accepted(&mut self, fd: OwnedFd) {
        self.served.accepted.fetch_add(1, Ordering::Relaxed);
        self.served.open.fetch_add(1, Ordering::Relaxed);
        let raw = fd.as_raw_fd();
        let key = self.guests.insert_with(|_| Guest {
            fd,
            matched: 0,
            owed: 0,
            responded: 0,
            queue: VecDeque::new(),
            receiving: true,
            sending: false,
            closing: false,
        });
        self.driver.receive(key, raw, Receive::Continuous);
    }

    fn received(&mut self, key: Key, segment: Segment, more: bool) {
        if let Some(guest) = self.guests.find_mut(key) {
            guest.receiving = more;
        }
        self.take(key, segment);
        if !more {
            self.receive_again(key);
        }
    }

    fn receive_ended(&mut self, key: Key, error: Option<Errno>) {
        if let Some(guest) = self.guests.find_mut(key) {
            guest.receiving = false;
        }
        if !matches!(error, Some(Errno::NOBUFS | Errno::CANCELED)) {
            self.shut(key);
        }
        self.receive_again(key);
    }

    fn receive_again(&mut self, key: Key) {
        if let Some(guest) = self.guests.find_mut(key).filter(|guest| !guest.closing) {
            guest.receiving = true;
            let raw = guest.fd.as_raw_fd();
            self.driver.receive(key, raw, Receive::Continuous);
        } else {
            self.close_when_idle(key);
        }
    }

    fn take(&mut self, key: Key, segment: Segment) {
        let count = segment.len() as u64;
        self.served.received.fetch_add(count, Ordering::Relaxed);
        let Some(guest) = self.guests.find_mut(key).filter(|guest| !guest.closing) else {
            return self.driver.buffers().give(segment);
        };
        if self.response.is_some() {
            let ends = ends_in(segment.bytes(), &mut guest.matched);
            guest.owed += ends;
            self.served
                .requests
                .fetch_add(u64::from(ends), Ordering::Relaxed);
            self.driver.buffers().give(segment);
        } else {
            self.served.requests.fetch_add(1, Ordering::Relaxed);
            guest.queue.push_back(segment);
        }
        if guest.owed > OWED_MAX || guest.queue.len() > QUEUE_MAX {
            return self.shut(key);
        }
        self.send_next(key);
    }

    /// Sends pending responses, as many as fit into one buffer.
    fn send_next(&mut self, key: Key) {
        let Some(guest) = self.guests.find_mut(key) else {
            return;
        };
        if guest.sending || guest.closing {
            return;
        }
        let segment = match &self.response {
            None => match guest.queue.pop_front() {
                Some(segment) => segment,
                None => return,
            },
            Some(_) if guest.owed == 0 => return,
            Some(response) => {
                let mut segment = self.driver.buffers().empty();
                while guest.owed > 0 && segment.room() > 0 {
                    guest.responded += segment.append(&response[guest.responded..]);
                    if guest.responded == response.len() {
                        guest.responded = 0;
                        guest.owed -= 1;
                    }
                }
                segment
            }
        };
        guest.sending = true;
        let raw = guest.fd.as_raw_fd();
        self.driver.send(key, raw, segment, Completion::AtOnce);
    }

    fn sent(&mut self, key: Key, segment: Segment, well: bool) {
        self.driver.buffers().give(segment);
        let Some(guest) = self.guests.find_mut(key) else {
            return;
        };
        guest.sending = false;
        if guest.closing {
            return self.close_when_idle(key);
        }
        if well {
            self.send_next(key);
        } else {
            self.shut(key);
        }
    }

    fn shut(&mut self, key: Key) {
        let Some(guest) = self.guests.find_mut(key).filter(|guest| !guest.closing) else {
            return;
        };
        guest.closing = true;
        while let Some(segment) = guest.queue.pop_front() {
            self.driver.buffers().give(segment);
        }
        if guest.receiving {
            self.driver.cancel_receive(key);
        }
        if guest.sending {
            self.driver.cancel_send(key);
        }
        self.close_when_idle(key);
    }

    fn close_when_idle(&mut self, key: Key) {
        if !self
            .guests
            .find(key)
            .is_some_and(|guest| guest.closing && !guest.receiving && !guest.sending)
        {
            return;
        }
        if let Some(guest) = self.guests.remove(key) {
            self.served.open.fetch_sub(1, Ordering::Relaxed);
            self.driver.close(guest.fd);
        }
    }
}

/// Returns the response to every request, with `body` bytes of body.
pub(super) fn response(body: usize) -> Arc<[u8]> {
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {body}\r\n\r\n");
    let mut bytes = head.into_bytes();
    bytes.resize(bytes.len() + body, b'x');
    bytes.into()
}

/// Counts the request heads that end in `bytes`. `matched` is how many bytes of [`END`] have been
/// seen so far, and is updated.
fn ends_in(bytes: &[u8], matched: &mut usize) -> u32 {
    let mut count = 0;
    for byte in bytes {
        *matched = match (END[*matched] == *byte, *byte) {
            (true, _) => *matched + 1,
            (false, b'\r') => 1,
            (false, _) => 0,
        };
        if *matched == END.len() {
            count += 1;
            *matched = 0;
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ends_are_found_across_pieces() {
        let text = b"GET / HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\nA: b\r\n\r\r\n\r\n";
        for piece in 1..text.len() {
            let mut matched = 0;
            let ends = text.chunks(piece).map(|bytes| ends_in(bytes, &mut matched));
            assert_eq!(ends.sum::<u32>(), 2, "pieces of {piece}");
        }
    }

    #[test]
    fn response_has_a_body_of_the_requested_size() {
        let text = String::from_utf8(response(3).to_vec()).unwrap();
        assert_eq!(text, "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nxxx");
    }
}
