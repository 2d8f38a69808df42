//! What the response of a backend means for a sticky client: a cookie, a mark, or a move.

use weir_balance::backends::judgement::AttemptPurpose;
use weir_balance::backends::sticky::SessionMove;
use weir_balance::rules::head::HeadText;
use weir_base::cold::unlikely;

use crate::exchange::Exchange;
use crate::transport::clock::LoopTime;
use crate::upstreams::placement::Placement;

enum SessionChange {
    /// The request has named no backend of the group.
    Begins,
    Moves(SessionMove),
}

/// Returns the values of `Set-Cookie`, if the client gets a new backend or has an outdated cookie.
#[inline]
pub(crate) fn sticky_cookies(exchange: &Exchange) -> Option<Vec<Vec<u8>>> {
    let placement = exchange.placement();
    let group = placement.group()?;
    let sticky = group.placement().sticky.as_ref()?;
    let backend = placement.attempt()?.backend();
    let stays = placement.affinity().preferred == Some(backend);
    let is_due = if stays {
        sticky.is_outdated(backend, request(exchange))
    } else {
        session_change(placement).is_some()
    };
    if !is_due {
        return None;
    }
    let mut cookies = vec![sticky.set_cookie(backend, request(exchange).values("cookie"))?];
    let marks = group.session_marks();
    if !stays || marks.is_some_and(|marks| marks.is_returning(request(exchange))) {
        let table = placement.table();
        let sent = request(exchange);
        cookies.extend(sticky.delete_previous_cookies(table, group.name(), backend, sent));
    }
    Some(cookies)
}

/// Adds the mark of the backend to the session id in a head, if the application names sessions.
pub(super) fn mark_session(exchange: &Exchange, head: Vec<u8>) -> Vec<u8> {
    let placement = exchange.placement();
    let marks = placement.group().and_then(|group| group.session_marks());
    match marks.zip(placement.attempt()) {
        Some((marks, attempt)) => marks.mark_response(&head, attempt.backend()),
        None => head,
    }
}

/// Counts the move of a session, if this response is one.
#[inline]
pub(super) fn count_move(exchange: &Exchange, now: LoopTime) {
    if let Some(group) = exchange.placement().group()
        && let Some(sticky) = unlikely(group.placement().sticky.as_ref())
        && let Some(change) = session_change(exchange.placement())
        && sticky.is_session(request(exchange))
    {
        let reason = match change {
            SessionChange::Begins => SessionMove::Gone,
            SessionChange::Moves(reason) => reason,
        };
        group
            .standing()
            .session_moves()
            .count(reason, now.unix_time());
    }
}

/// Returns `None` if the client stays with its backend, even if this request has made a detour.
fn session_change(placement: &Placement) -> Option<SessionChange> {
    let attempts = placement.attempts();
    let preferred = placement.affinity().preferred;
    if preferred == Some(placement.attempt()?.backend())
        || attempts.purpose() == AttemptPurpose::Comparison
    {
        return None;
    }
    let Some(own) = preferred else {
        return Some(SessionChange::Begins);
    };
    let reason = placement
        .group()?
        .sessions()
        .reason_to_move(own, attempts.profile()?);
    reason.map(SessionChange::Moves)
}

fn request(exchange: &Exchange) -> HeadText<'_> {
    // Empty lines may precede a request.
    HeadText(exchange.info().original.head().trim_ascii_start())
}
