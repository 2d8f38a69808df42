//! Responses that the parser refuses. If their group has `legacy_responses`, they are rewritten so
//! that the parser accepts them.

use weir_base::slab::Key;
use weir_http::{LegacyHead, MaskedHead, RefusalReason, rewrite_response};
use weir_runtime::driver::Driver;

use super::filter::finish_head;
use super::head::ResponseOutcome;
use crate::exchange::{Event, RefusalCause, Switched, response_head_limits};
use crate::http::Http;
use crate::http::dispatch::events::on_event;
use crate::parts::Parts;
use crate::transport::read_buffer::{Input, ReadBuffer};
use crate::transport::{ExchangeId, Roles};

/// Handles a response that was refused for `reason`. If its group has `legacy_responses`, the
/// response is rewritten and read again; otherwise it is a bad response.
#[cold]
pub(crate) fn read_again<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    key: Key,
    received: ReadBuffer,
    mut reason: RefusalReason,
) -> Option<Box<Switched>> {
    let head_max = http
        .exchanges
        .at(id)
        .and_then(|exchange| exchange.placement().group())
        .filter(|group| group.legacy_responses)
        .map_or(0, |group| group.head_bytes_max);
    let rewritten = (head_max > 0).then(|| rewrite_response(received.bytes()));
    match rewritten.flatten() {
        None if received.len() < head_max => {
            parts.conns.upstream(key)?.stash = received;
            return None;
        }
        None => {}
        Some(LegacyHead { head, more, length }) => {
            let bytes = [&head, &received.bytes()[length..]].concat();
            // The rules for responses apply to the whole head, so they wait until it is complete.
            defer_response_rules(http, id, true);
            let outcome = http.response_head(parts, id, &bytes);
            defer_response_rules(http, id, false);
            match outcome {
                ResponseOutcome::Final(mut head, length) => {
                    // `more` belongs before the empty line that ends the head.
                    let end = head.len() - 2;
                    head.splice(end..end, more);
                    if let Some(exchange) = http.exchanges.at(id) {
                        head = finish_head(parts, &http.compressor, exchange, head);
                    }
                    let input = Input::Gathered(ReadBuffer::of(&bytes));
                    http.forward_response(parts, id, key, head, input, length);
                    return None;
                }
                ResponseOutcome::Interim(length) => {
                    let rest = Input::Gathered(ReadBuffer::of(&bytes[length..]));
                    return http.read_response(parts, id, key, rest);
                }
                ResponseOutcome::Again => return None,
                ResponseOutcome::Bad(again) => reason = again,
                ResponseOutcome::Partial | ResponseOutcome::Switched(..) => {}
            }
        }
    }
    if let Some(exchange) = http.exchanges.at(id) {
        let cause = RefusalCause::Response(reason);
        exchange.set_refusal(cause);
        let head = MaskedHead::of_response(received.bytes(), &response_head_limits(exchange));
        let now = parts.conns.clock.now;
        parts.journal.refused.add(exchange, cause, head, now);
    }
    on_event(http, parts, id, Event::BadResponse);
    None
}

fn defer_response_rules(http: &mut Http, id: ExchangeId, defers: bool) {
    let facts = http
        .exchanges
        .at(id)
        .and_then(|exchange| exchange.facts_mut().as_mut());
    if let Some(facts) = facts {
        facts.defers_response_rules = defers;
    }
}
