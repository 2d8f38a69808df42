//! Messages with the requests that rate limits have admitted.
//!
//! They are sent once. If one is lost, its receiver permits the clients in it that many requests
//! more.

use std::time::Duration;

use weir_base::counted_request::CountedRequest;

use crate::Moment;
use crate::wire::{MalformedValue, WireReader};

/// Maximum number of requests in one message. Each takes 20 bytes.
pub const COUNTED_REQUESTS_MAX: usize = 60;

/// A node receives one message in this time, from all others together.
const RECEIVE_EVERY: Duration = Duration::from_millis(2);

/// Number of messages that a node may send at once after a pause.
const BURST: u32 = 32;

/// A node that has not looked for messages for this long has stalled.
const STALLED_AFTER: Duration = Duration::from_millis(500);

/// Time in which a node reads the messages that have piled up during a stall.
const CATCHES_UP_WITHIN: Duration = Duration::from_millis(200);

/// Recognizes reports that have expired while this node was stalled. Counted all at once, they
/// would look like a burst, and lock out clients that have kept to their limits.
#[derive(Default)]
pub struct RateMessageBacklog {
    looked_at: Moment,
    stalled_for: Duration,
    read_by: Moment,
}

impl RateMessageBacklog {
    /// Notes that this node looks for messages.
    pub fn look(&mut self, now: Moment) {
        let pause = now.saturating_sub(std::mem::replace(&mut self.looked_at, now));
        if pause >= STALLED_AFTER {
            self.stalled_for = pause;
            self.read_by = now + CATCHES_UP_WITHIN;
        }
    }

    /// Reports whether the time that a request has used up may have passed already.
    #[must_use]
    pub fn has_expired(&self, request: &CountedRequest) -> bool {
        self.looked_at < self.read_by
            && Duration::from_micros(request.interval_micros) < self.stalled_for
    }
}

/// Limits how often a node sends these messages.
#[derive(Default)]
pub struct RateMessagePacer {
    /// The time until which the messages so far have used up this node's share.
    used_until: Moment,
    next_at: Moment,
}

impl RateMessagePacer {
    /// Returns when the next message may be sent.
    #[must_use]
    pub fn next_at(&self) -> Moment {
        self.next_at
    }

    /// Counts a message in a cluster of this many nodes.
    pub fn sent(&mut self, nodes: u32, now: Moment) {
        let pause = RECEIVE_EVERY * nodes;
        self.used_until = self.used_until.max(now) + pause;
        self.next_at = self.used_until.saturating_sub(pause * (BURST - 1));
    }
}

pub(crate) fn encode_requests(requests: &[CountedRequest]) -> Vec<u8> {
    let mut to = Vec::new();
    for request in requests.iter().take(COUNTED_REQUESTS_MAX) {
        to.extend_from_slice(&request.hash.to_be_bytes());
        to.extend_from_slice(&request.interval_micros.to_be_bytes());
        to.extend_from_slice(&request.burst.to_be_bytes());
    }
    to
}

pub(crate) fn read(from: &mut WireReader<'_>) -> Result<Vec<CountedRequest>, MalformedValue> {
    let mut requests = Vec::new();
    while from.end().is_err() {
        requests.push(CountedRequest {
            hash: from.u64()?,
            interval_micros: from.u64()?,
            burst: from.u32()?,
        });
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_decodes_to_what_was_encoded_unless_it_is_cut() {
        let requests = [CountedRequest {
            hash: u64::MAX - 1,
            interval_micros: 86_400_000_000,
            burst: 5,
        }; COUNTED_REQUESTS_MAX];
        let bytes = encode_requests(&requests);
        assert_eq!(bytes.len(), crate::FACT_BYTES_MAX);
        assert_eq!(read(&mut WireReader(&bytes)).unwrap(), requests);
        assert!(read(&mut WireReader(&bytes[1..])).is_err());
    }

    #[test]
    fn only_short_lived_reports_expire_and_only_right_after_a_stall() {
        let mut backlog = RateMessageBacklog::default();
        for (millis, expected) in [(100, false), (3000, true), (3100, true), (3200, false)] {
            backlog.look(Duration::from_millis(millis));
            let expired = [100_000, 60_000_000].map(|interval_micros| {
                backlog.has_expired(&CountedRequest {
                    hash: 1,
                    interval_micros,
                    burst: 5,
                })
            });
            assert_eq!(expired, [expected, false], "at {millis} ms");
        }
    }

    #[test]
    fn node_sends_a_burst_at_once_and_then_its_share() {
        let start = Duration::from_secs(100);
        for (nodes, in_a_second) in [(2, 250), (50, 10)] {
            let (mut pacer, mut sent) = (RateMessagePacer::default(), 0);
            while pacer.next_at() <= start + Duration::from_secs(1) {
                assert_eq!(pacer.next_at() <= start, sent < BURST);
                pacer.sent(nodes, pacer.next_at().max(start));
                sent += 1;
            }
            assert_eq!(sent, BURST + in_a_second);
        }
    }
}
