//! The first packets of new clients, while they wait for the worker to have time.
//!
//! They wait as they arrived, so a flood costs no cryptography beyond the time that the worker
//! grants to handshakes.

use bytes::BytesMut;
use weir_balance::admission::shared_capacity::SharedCapacity;
use weir_base::datagram::DatagramPath;

/// Maximum number of datagrams in each of the two queues, 3 MB in all.
const DATAGRAMS_MAX: usize = 1024;

pub(crate) struct HandshakeBacklog {
    /// Datagrams to an id of ours. These respond to a Retry, and do not wait behind a flood of
    /// others.
    responses: SharedCapacity<(DatagramPath, BytesMut)>,
    others: SharedCapacity<(DatagramPath, BytesMut)>,
    /// The queues take turns, because any client that has seen an id of ours can fill `responses`.
    is_responses_turn: bool,
}

impl HandshakeBacklog {
    pub(crate) fn new() -> HandshakeBacklog {
        HandshakeBacklog {
            responses: SharedCapacity::new(DATAGRAMS_MAX),
            others: SharedCapacity::new(DATAGRAMS_MAX),
            is_responses_turn: false,
        }
    }

    /// Adds a datagram. Returns false if this or another datagram was dropped for lack of space.
    pub(crate) fn push(&mut self, path: DatagramPath, bytes: &[u8], has_our_id: bool) -> bool {
        let queue = if has_our_id {
            &mut self.responses
        } else {
            &mut self.others
        };
        let client = Some(path.remote.ip());
        if !queue.admits(client) {
            return false;
        }
        let (_, displaced) = queue.push(client, (path, bytes.into()));
        displaced.is_none()
    }

    pub(crate) fn pop(&mut self) -> Option<(DatagramPath, BytesMut)> {
        self.is_responses_turn = !self.is_responses_turn;
        if self.is_responses_turn {
            self.responses.pop().or_else(|| self.others.pop())
        } else {
            self.others.pop().or_else(|| self.responses.pop())
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.responses.len() + self.others.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(remote: &str) -> DatagramPath {
        DatagramPath {
            remote: remote.parse().unwrap(),
            local: None,
            ecn: 0,
        }
    }

    fn flood(backlog: &mut HandshakeBacklog) {
        let flooder = path("192.0.2.1:1");
        while backlog.push(flooder, b"", false) {}
        while backlog.push(flooder, b"", true) {}
    }

    #[test]
    fn flood_from_one_address_does_not_starve_another_client() {
        let honest = path("192.0.2.2:1");
        for has_our_id in [false, true] {
            let mut backlog = HandshakeBacklog::new();
            flood(&mut backlog);
            backlog.push(honest, b"", has_our_id);
            let is_served = (0..2 * DATAGRAMS_MAX).any(|_| {
                flood(&mut backlog);
                assert_eq!(backlog.len(), 2 * DATAGRAMS_MAX);
                backlog.pop().unwrap().0 == honest
            });
            assert!(is_served);
        }
    }
}
