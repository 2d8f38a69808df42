//! The result of a step of an exchange.

use weir_base::fault::Fault;
use weir_http::Rejection;

use super::reply::Reply;
use crate::exchange::flow::Progress;
use crate::transport::ExchangeId;
use crate::transport::read_buffer::ReadBuffer;

/// The action to take on an exchange after a step. A step never ends its exchange, sets its
/// deadline or pauses its connections by itself.
#[must_use]
pub(crate) enum Step {
    /// The exchange goes on. Its connections are read and timed as its flow says.
    Continue(Progress),
    /// The request waits, and a newer table has to route it again.
    Reroute,
    /// The client gets a response of weir's own.
    Respond(Box<Reply>),
    /// The exchange ends without a complete response.
    Abort(Fault),
    /// The response is complete, and the next request may begin.
    Finish,
    /// Both connections become a tunnel. These bytes came behind the head of the response.
    Switch(ReadBuffer),
}

impl Step {
    #[cold]
    pub(crate) fn respond(reply: impl Into<Reply>) -> Step {
        Step::Respond(Box::new(reply.into()))
    }

    /// Returns the step after the search for a backend, which succeeds also if the request waits.
    pub(super) fn dispatched(result: Result<(), Fault>) -> Step {
        match result {
            Ok(()) => Step::Continue(Progress::Dispatched),
            Err(fault) => Step::respond(fault),
        }
    }

    /// Adds to a step without progress that interim responses have come before it, if they have.
    pub(super) fn after_interims(self, has_interims: bool) -> Step {
        match self {
            Step::Continue(Progress::Nothing) if has_interims => Step::Continue(Progress::Response),
            step => step,
        }
    }
}

pub(super) enum HeadOutcome {
    /// The request goes to a backend, waits for one, or is buffered.
    Forward {
        id: ExchangeId,
        /// The head as its backend gets it; empty if the request is buffered.
        head: Vec<u8>,
        /// The length of the head as received.
        received: usize,
    },
    /// weir responds itself. What follows the head is a pipelined request, if the connection stays
    /// open.
    Responded {
        id: ExchangeId,
        step: Step,
        received: usize,
    },
    /// More bytes are needed.
    Partial,
    /// The head is invalid.
    Rejected(Rejection),
}
