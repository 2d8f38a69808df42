//! What is kept of a request, so that another attempt can get it.
//!
//! Blocks are kept when the kernel returns them after their send, so keeping costs no copy.

use weir_base::limits::BUFFER_BYTES;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;

use super::buffered_request::BufferedRequest;
use crate::transport::{Connections, SendQueue};

/// Maximum number of bytes that are kept of a request to an HTTP/2 backend, after its first block.
/// A backend gets no more than its first window of a stream that it refuses, usually 64 KiB.
const COPY_REST_MAX: usize = 64 * 1024;

/// The bytes of a request that are kept for another attempt.
#[derive(Default)]
pub(crate) enum Replay {
    /// The request can go elsewhere only as long as the kernel has taken nothing of it.
    #[default]
    Nothing,
    /// The whole request as it was sent: its connection came from a pool and may have just died,
    /// its group retries failures, or an HTTP/2 backend may refuse it.
    Block(Segment),
    /// As much as was sent of a request to an HTTP/2 backend, which can refuse it after any part.
    /// It is sent again only if the backend did not process it.
    Blocks { first: Segment, rest: SendQueue },
    /// The request with as much of its body as was buffered.
    Buffered(Box<BufferedRequest>),
}

impl Replay {
    /// Whether anything is kept.
    #[inline]
    pub(crate) fn is_kept(&self) -> bool {
        !matches!(self, Replay::Nothing)
    }

    /// Adds a further segment that was sent to [`Replay::Blocks`], or else frees it.
    pub(super) fn keep_next<D: Driver>(&mut self, conns: &mut Connections<D>, segment: Segment) {
        if let Replay::Blocks { first, rest } = self {
            if rest.bytes() + segment.len() > COPY_REST_MAX {
                self.release(conns);
            } else if rest.is_empty() && first.room() >= segment.len() {
                first.append(segment.bytes());
            } else if !rest.merge(&segment) {
                return rest.push(segment);
            }
        }
        conns.give_back(segment);
    }

    /// Returns the bytes to send to the next attempt, given those that the last one has left
    /// `unsent`. There are none for a buffered request, which is sent part by part.
    pub(super) fn rewind<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        mut unsent: SendQueue,
    ) -> SendQueue {
        match std::mem::take(self) {
            Replay::Nothing => {}
            Replay::Block(block) => unsent.push_front(block),
            Replay::Blocks { first, rest } => {
                unsent.prepend(rest);
                unsent.push_front(first);
            }
            Replay::Buffered(mut request) => {
                conns.give_back_all(std::mem::take(&mut unsent));
                request.rewind(conns);
                *self = Replay::Buffered(request);
            }
        }
        unsent
    }

    /// Frees all that is kept.
    #[inline(always)]
    pub(super) fn release<D: Driver>(&mut self, conns: &mut Connections<D>) {
        match std::mem::take(self) {
            Replay::Nothing => {}
            Replay::Block(block) => conns.give_back(block),
            Replay::Blocks { first, rest } => {
                conns.give_back(first);
                conns.give_back_all(rest);
            }
            Replay::Buffered(request) => request.release(conns),
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Replay::Nothing => 0,
            Replay::Block(_) => BUFFER_BYTES,
            Replay::Blocks { rest, .. } => BUFFER_BYTES + rest.held_bytes(),
            Replay::Buffered(request) => request.held_bytes(),
        }
    }
}
