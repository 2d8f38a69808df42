//! The requests that one backend may have without acknowledging them.
//!
//! As in TCP, a response acknowledges every request that the backend got earlier, because those
//! have left its queue. So long polls, uploads and requests that hang do not use up the window.
//! A response that may have bypassed the queue acknowledges only its own request.

use std::collections::VecDeque;
use std::time::Duration;

/// A late response leaves at most this share of the window.
const DECREASE: f32 = 0.7;

#[derive(Clone)]
pub(super) struct Window {
    /// In the order of their numbers.
    unacknowledged: VecDeque<PendingRequest>,
    size: f32,
    /// The newest request at the last decrease. `None` before the first, while the size doubles.
    decreased_at: Option<u64>,
    /// False until a response shows that the backend is past the requests from before the limit.
    is_drained: bool,
    /// When it gets a request even if it has no room.
    probe_due: Duration,
}

#[derive(Clone, Copy)]
pub(super) struct PendingRequest {
    pub(super) number: u64,
    /// The time that its class takes without a queue; zero if that is unknown.
    pub(super) expected: Duration,
    pub(super) probe_interval: Duration,
}

/// What a response has acknowledged.
#[derive(Clone, Copy)]
pub(super) struct Acknowledgement {
    requests: usize,
    was_full: bool,
}

impl Window {
    pub(super) fn new(size: f32) -> Window {
        Window {
            unacknowledged: VecDeque::new(),
            size,
            decreased_at: None,
            is_drained: false,
            probe_due: Duration::ZERO,
        }
    }

    /// Returns a window that has had this `size` in a previous process, and so does not double.
    pub(super) fn resume(size: f32) -> Window {
        Window {
            decreased_at: Some(0),
            ..Window::new(size.max(1.0))
        }
    }

    /// Returns the most unacknowledged requests. Until the queue `is_proved`, that is one.
    pub(super) fn size(&self, is_proved: bool) -> usize {
        if is_proved && self.is_drained {
            self.size as usize
        } else {
            1
        }
    }

    /// Returns how many more requests the backend may get.
    pub(super) fn room(&self, is_proved: bool, now: Duration) -> usize {
        let free = self
            .size(is_proved)
            .saturating_sub(self.unacknowledged.len());
        free.max((now >= self.probe_due).into())
    }

    pub(super) fn has_only_slower_than(&self, time: Duration) -> bool {
        self.unacknowledged.iter().all(|one| one.expected > time)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.is_drained
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unacknowledged.is_empty()
    }

    /// Reports whether the backend has acknowledged everything that it got before this request.
    pub(super) fn is_next(&self, number: u64) -> bool {
        self.is_drained && self.position(number) == Some(0)
    }

    /// Counts a request. Without a response, probes follow after one, two and four intervals.
    pub(super) fn push(&mut self, request: PendingRequest, is_proved: bool, now: Duration) {
        let had_room = self.room(is_proved, now) > 0;
        self.unacknowledged.push_back(request);
        // Otherwise late answers to challenges could put off the next probe for good.
        if !had_room {
            return;
        }
        let probes = self
            .unacknowledged
            .len()
            .saturating_sub(self.size(is_proved));
        self.probe_due = now + request.probe_interval * (1 << probes.min(2));
    }

    /// Removes a request that has ended without showing anything about the queue.
    pub(super) fn withdraw(&mut self, number: u64) {
        if let Some(position) = self.position(number) {
            self.unacknowledged.remove(position);
        }
    }

    /// Records the response to a request. Returns `None` if its time says nothing about the window,
    /// because a later request has overtaken it or it has waited behind the backlog.
    pub(super) fn acknowledge(&mut self, number: u64) -> Option<Acknowledgement> {
        let was_full = self.unacknowledged.len() >= self.size as usize;
        let requests = self.position(number)? + 1;
        self.unacknowledged.drain(..requests);
        let was_drained = std::mem::replace(&mut self.is_drained, true);
        was_drained.then_some(Acknowledgement { requests, was_full })
    }

    pub(super) fn increase(&mut self, acknowledgement: Acknowledgement) {
        if acknowledgement.was_full {
            let step = match self.decreased_at {
                None => 1.0,
                // Small windows grow by a larger share, so that those of several nodes even out.
                Some(_) => self.size.sqrt().recip(),
            };
            self.size += step * self.size.min(acknowledgement.requests as f32);
        }
    }

    /// Shrinks the window for a request that took `lateness` times as long as it may, unless that
    /// was sent before the last decrease.
    pub(super) fn decrease(&mut self, lateness: f32, number: u64, newest: u64) {
        if self.decreased_at.is_none_or(|at| number > at) {
            self.size = (self.size * DECREASE.min(lateness.recip())).max(1.0);
            self.decreased_at = Some(newest);
        }
    }

    fn position(&self, number: u64) -> Option<usize> {
        let pending = &self.unacknowledged;
        pending.binary_search_by_key(&number, |one| one.number).ok()
    }
}
