//! Why messages are refused, and what happens to responses that the parser refuses: if their group
//! has `legacy_responses`, they are rewritten so that the parser accepts them.

use weir_base::slab::Key;
use weir_http::{LegacyHead, MaskedHead, RefusalReason, rewrite_response};
use weir_runtime::driver::Driver;

use super::filter::finish_head;
use super::head::ResponseOutcome;
use super::head_limits_of;
use crate::exchange::{Event, ExchangeId};
use crate::http::Http;
use crate::http::dispatch::events::on_event;
use crate::parts::Parts;
use crate::tcp::Tunnel;
use crate::transport::read_buffer::{Input, ReadBuffer};

/// Why a request, or the response to it, was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalCause {
    /// The request is invalid or exceeds a limit.
    Request(RefusalReason),
    /// The response is invalid, exceeds a limit or was not asked for.
    Response(RefusalReason),
    /// Another reason, in words.
    Other(&'static str),
}

impl RefusalCause {
    /// Returns the text for the log, which names the limit that a request exceeds.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Request(RefusalReason::BodyTooLarge) => "body-too-large: limits.body_bytes",
            Self::Request(RefusalReason::HeadTooLarge) => "head-too-large: limits.head_bytes",
            Self::Request(RefusalReason::Loop) => {
                "loop: a backend leads back to a listener of weir"
            }
            Self::Request(RefusalReason::TargetTooLong) => "target-too-long: limits.target_bytes",
            Self::Request(RefusalReason::TooManyFields) => "too-many-fields: limits.fields",
            Self::Request(reason) | Self::Response(reason) => reason.name(),
            Self::Other(text) => text,
        }
    }
}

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
) -> Option<Box<Tunnel>> {
    let head_max = http
        .exchanges
        .at(id)
        .and_then(|exchange| exchange.placement.group())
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
                        head = finish_head(parts, exchange, head);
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
        exchange.refusal = Some(cause);
        let head = MaskedHead::of_response(received.bytes(), &head_limits_of(exchange));
        let now = parts.conns.clock.now;
        parts.journal.refused.add(exchange, cause, head, now);
    }
    on_event(http, parts, id, Event::BadResponse);
    None
}

fn defer_response_rules(http: &mut Http, id: ExchangeId, defers: bool) {
    let facts = http.exchanges.at(id).and_then(|it| it.facts.as_mut());
    if let Some(facts) = facts {
        facts.defers_response_rules = defers;
    }
}
