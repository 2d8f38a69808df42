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
