//! Handles the kernel completions of a generator thread: of connecting, sending, receiving and
//! closing.

use std::os::fd::AsRawFd;

use rustix::io::Errno;
use weir_base::slab::Key;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::{Driver, Event, Readiness, Receive};

use crate::load::{Loader, State};
use crate::response_reader::Came;

impl<D: Driver> Loader<D> {
    pub(super) fn handle(&mut self, event: Event) {
        match event {
            Event::Ready { key, .. } => self.ready(key),
            Event::Received { key, segment, more } => self.received(key, segment, more),
            Event::ReceiveEnded { key, error } => self.receive_ended(key, error),
            Event::Sent {
                key,
                segment,
                count,
            } => self.sent(key, segment, Ok(count)),
            Event::SendFailed {
                key,
                segment,
                error,
            } => self.sent(key, segment, Err(error)),
            Event::Accepted { fd, .. } => self.driver.close(fd),
            Event::AcceptEnded { .. } | Event::Kicked => {}
        }
    }

    /// Returns the position of the slot if `key` still refers to its current connection.
    fn at(&self, key: Key) -> Option<u32> {
        let slot = self.slots.get(key.index() as usize)?;
        (slot.key == key).then_some(key.index())
    }

    fn ready(&mut self, key: Key) {
        let Some(index) = self.at(key) else {
            return;
        };
        let slot = &mut self.slots[index as usize];
        slot.polling = false;
        match slot.state {
            State::Connecting => self.connected(index),
            _ => self.close_when_idle(index),
        }
    }

    fn sent(&mut self, key: Key, segment: Segment, result: Result<usize, Errno>) {
        let length = segment.len();
        self.driver.buffers().give(segment);
        let Some(index) = self.at(key) else {
            return;
        };
        let slot = &mut self.slots[index as usize];
        slot.sending = false;
        if slot.state == State::Closing {
            return self.close_when_idle(index);
        }
        match result {
            Ok(count) if count == length => self.counts.bytes.0 += count as u64,
            Ok(_) => self.failed(index, "the request was sent only in part"),
            Err(error) => self.failed(index, &format!("send: {error}")),
        }
    }

    fn received(&mut self, key: Key, segment: Segment, more: bool) {
        let Some(index) = self.at(key) else {
            return self.driver.buffers().give(segment);
        };
        let slot = &mut self.slots[index as usize];
        slot.receiving = more;
        self.counts.bytes.1 += segment.len() as u64;
        if matches!(slot.state, State::Busy | State::Idle) {
            let came = match slot.state {
                State::Busy => slot.response.feed(segment.bytes(), self.orders.expected),
                _ => Came::Bad,
            };
            self.came(index, came);
        }
        self.driver.buffers().give(segment);
        if !more {
            self.receive_again(index);
        }
    }

    fn receive_ended(&mut self, key: Key, error: Option<Errno>) {
        let Some(index) = self.at(key) else {
            return;
        };
        let slot = &mut self.slots[index as usize];
        slot.receiving = false;
        match error {
            Some(Errno::NOBUFS | Errno::CANCELED) => {}
            Some(error) if slot.state == State::Busy => {
                self.failed(index, &format!("receive: {error}"));
            }
            _ => self.ended(index),
        }
        self.receive_again(index);
    }

    fn receive_again(&mut self, index: u32) {
        let key = self.key(index);
        let slot = &mut self.slots[index as usize];
        match (&slot.fd, slot.state) {
            (Some(fd), State::Busy | State::Idle) => {
                slot.receiving = true;
                self.driver
                    .receive(key, fd.as_raw_fd(), Receive::Continuous);
            }
            _ => self.close_when_idle(index),
        }
    }

    fn came(&mut self, index: u32, came: Came) {
        match came {
            Came::Part => {}
            Came::Bad => self.failed(index, "unexpected response"),
            Came::Done(status, stays) => {
                let slot = &mut self.slots[index as usize];
                let due = slot.due.take().unwrap_or(slot.began);
                let began = slot.began;
                slot.state = State::Idle;
                *self.counts.statuses.entry(status).or_default() += 1;
                self.count_response(due, began);
                if self.orders.close || !stays {
                    self.shut(index, true);
                } else {
                    self.hand_out(index);
                }
            }
        }
    }

    /// Handles a close by the peer.
    fn ended(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        match slot.state {
            State::Busy => match slot.response.end() {
                Came::Done(status, _) => self.came(index, Came::Done(status, false)),
                _ => self.failed(index, "closed before the response"),
            },
            State::Idle => {
                self.counts.closed_idle += 1;
                // The slot stays in the free list, and is reopened for its next request.
                self.shut(index, false);
            }
            State::Closed | State::Closing | State::Connecting => {}
        }
    }

    /// Records a failed request and closes its connection.
    fn failed(&mut self, index: u32, why: &str) {
        let was_busy = self.slots[index as usize].state == State::Busy;
        if was_busy {
            *self.counts.errors.entry(why.to_owned()).or_default() += 1;
        }
        self.slots[index as usize].due = None;
        self.shut(index, was_busy);
    }

    /// Fails the requests and connection attempts that exceeded the timeout.
    pub(super) fn give_up_waiting(&mut self) {
        let latest = self.now.saturating_sub(self.orders.timeout);
        for index in 0..self.slots.len() as u32 {
            let slot = &self.slots[index as usize];
            if slot.began > latest {
                continue;
            }
            match slot.state {
                State::Busy => self.failed(index, "response timed out"),
                State::Connecting => {
                    self.connecting -= 1;
                    self.shut(index, false);
                    self.not_connected(index, Errno::TIMEDOUT);
                }
                _ => {}
            }
        }
    }

    /// Closes a connection; with `returns`, its slot is reused once the kernel has released it.
    pub(super) fn shut(&mut self, index: u32, returns: bool) {
        let key = self.key(index);
        let slot = &mut self.slots[index as usize];
        slot.returns |= returns;
        if slot.fd.is_none() || slot.state == State::Closing {
            return;
        }
        slot.state = State::Closing;
        if slot.receiving {
            self.driver.cancel_receive(key);
        }
        if slot.sending {
            self.driver.cancel_send(key);
        }
        if slot.polling {
            self.driver.cancel_poll(key, Readiness::Writable);
        }
        self.close_when_idle(index);
    }

    /// Closes the descriptor of a slot once the kernel has no operation left on it.
    fn close_when_idle(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        if slot.state != State::Closing || !slot.is_quiet() {
            return;
        }
        slot.state = State::Closed;
        slot.response = Default::default();
        if let Some(fd) = slot.fd.take() {
            self.driver.close(fd);
        }
        if std::mem::take(&mut self.slots[index as usize].returns) {
            self.hand_out(index);
        }
    }
}
