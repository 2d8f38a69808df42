//! Responses that the parser rejects. If their group has `legacy_responses`, they are rewritten so
//! that the parser accepts them.

use weir_http::{LegacyHead, MaskedHead, RejectionReason, rewrite_response};
use weir_runtime::driver::Driver;

use super::ResponseReader;
use super::head::ResponseOutcome;
use crate::exchange::{Event, RejectionCause, response_head_limits};
use crate::http::step::Step;
use crate::transport::read_buffer::{Input, ReadBuffer};

impl<D: Driver> ResponseReader<'_, D> {
    /// Handles a response that was rejected for `reason`. If its group has `legacy_responses`, the
    /// response is rewritten and read again; otherwise it is a bad response.
    #[cold]
    pub(super) fn read_again(&mut self, received: ReadBuffer, mut reason: RejectionReason) -> Step {
        let group = self.exchange.placement().group();
        let head_max = group
            .filter(|group| group.transport().legacy_responses)
            .map_or(0, |group| group.transport().head_bytes_max);
        let rewritten = (head_max > 0).then(|| rewrite_response(received.bytes()));
        match rewritten.flatten() {
            None if received.len() < head_max => return self.keep_partial(received),
            None => {}
            Some(LegacyHead { head, more, length }) => {
                let bytes = [&head, &received.bytes()[length..]].concat();
                match self.read_head(&bytes) {
                    ResponseOutcome::Final(mut head, length) => {
                        // `more` belongs before the empty line that ends the head.
                        let end = head.len() - 2;
                        head.splice(end..end, more);
                        return self.forward(
                            head,
                            Input::Gathered(ReadBuffer::copy_from(&bytes)),
                            length,
                        );
                    }
                    ResponseOutcome::Interim(length) => {
                        let rest = Input::Gathered(ReadBuffer::copy_from(&bytes[length..]));
                        return self.read_heads(rest).after_interims(true);
                    }
                    ResponseOutcome::Again(step) => return step,
                    ResponseOutcome::Bad(again) => reason = again,
                    ResponseOutcome::Partial | ResponseOutcome::Switched(..) => {}
                }
            }
        }
        let cause = RejectionCause::Response(reason);
        self.exchange.set_rejection(cause);
        let head = MaskedHead::for_response(received.bytes(), &response_head_limits(self.exchange));
        let now = self.cx.conns.clock.now;
        self.cx
            .journal
            .rejected
            .add(self.exchange, cause, head, now);
        self.on_event(Event::BadResponse)
    }
}
