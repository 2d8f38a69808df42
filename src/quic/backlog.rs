//! The first packets of new clients, while they wait for the worker to have time.
//!
//! They wait as they arrived, so a flood costs no cryptography beyond the time that the worker
//! grants to handshakes.

use std::collections::VecDeque;

use bytes::BytesMut;
use weir_base::datagram::DatagramPath;

/// Maximum number of datagrams in each of the two queues, 3 MB in all.
const DATAGRAMS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct HandshakeBacklog {
    /// Datagrams to an id of ours. These answer a Retry, and come first.
    answers: VecDeque<(DatagramPath, BytesMut)>,
    others: VecDeque<(DatagramPath, BytesMut)>,
}

impl HandshakeBacklog {
    /// Adds a datagram; returns false if there is no room.
    pub(crate) fn push(&mut self, path: DatagramPath, bytes: &[u8], has_our_id: bool) -> bool {
        let queue = if has_our_id {
            &mut self.answers
        } else {
            &mut self.others
        };
        let has_room = queue.len() < DATAGRAMS_MAX;
        if has_room {
            queue.push_back((path, bytes.into()));
        }
        has_room
    }

    pub(crate) fn pop(&mut self) -> Option<(DatagramPath, BytesMut)> {
        self.answers.pop_front().or_else(|| self.others.pop_front())
    }

    pub(crate) fn len(&self) -> usize {
        self.answers.len() + self.others.len()
    }
}
