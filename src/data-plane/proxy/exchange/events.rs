//! The events of an exchange, and what they show about its backend.

use weir_balance::failure::FailureReason;
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_http::RefusalReason;

use super::outcome::RefusalCause;
use super::{Action, Event, Exchange, NextAttempt};
use crate::upstreams::failures::{NO_RESPONSE, is_of_backend, reason_of};

/// Returns why the selected attempt of an exchange has ended with `event`, if its backend has
/// failed.
#[cold]
pub(crate) fn failure_of(
    exchange: &Exchange,
    event: Event,
    action: Action,
) -> Option<(Fault, FailureReason)> {
    let fault = match action {
        Action::Respond(fault, _) | Action::Abort(fault, _) => fault,
        Action::Retry(NextAttempt::OtherBackend(_), _) | Action::DropAttempt(_) => event.fault(),
        _ => return None,
    };
    let reason = match event {
        Event::AttemptFailed(failed) if !failed.counted => {
            reason_of(failed.error, failed.established)
        }
        Event::BadResponse | Event::BrokeOff(Fault::UpstreamBadResponse) => {
            let Some(RefusalCause::Response(reason)) = exchange.refusal else {
                return None;
            };
            let fix = fix_of_response(reason, exchange.placement.group());
            FailureReason::specific(reason.name(), fix)
        }
        Event::BrokeOff(_) => FailureReason::unresponsive("connection closed during a response"),
        Event::TimedOut(_) if exchange.is_awaiting() => NO_RESPONSE,
        Event::TimedOut(_) => FailureReason::unresponsive("a response stopped"),
        _ => return None,
    };
    is_of_backend(fault).then_some((fault, reason))
}

/// Returns what an operator can do about responses of a group that are refused for this reason.
fn fix_of_response(reason: RefusalReason, group: Option<&Group>) -> &'static str {
    let accepts_legacy = group.is_some_and(|group| group.legacy_responses);
    match reason {
        RefusalReason::HeadTooLarge => "raise limits.head_bytes of its group",
        _ if reason.is_accepted_as_legacy() && !accepts_legacy => {
            "legacy_responses = true in its group accepts what old servers send"
        }
        _ => "",
    }
}
