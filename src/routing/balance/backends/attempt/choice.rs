//! The ways in which an attempt chooses its backend, before it takes any permit.

use weir_base::cold::unlikely;
use weir_base::id::BackendIndex;

use super::{AttemptRequest, Kind, LocalGroup};
use crate::backends::policy::{
    AttemptedBackends, Exclusion, NoPick, PickRequest, pick, pick_fewest, sticky_pick,
};

/// Returns the backend the client sticks to, or else the pick of the group's policy.
#[inline(always)]
pub(super) fn by_policy(
    request: &AttemptRequest<'_>,
    local: &mut LocalGroup,
    tried: &AttemptedBackends,
    excluded: Option<Exclusion<'_>>,
    kind: Kind,
) -> Result<BackendIndex, NoPick> {
    let group = request.group;
    let ask = PickRequest {
        key: request.affinity.place,
        text: request.text,
        tried,
        excluded,
        now_micros: request.now_micros,
        has_idle: match kind {
            Kind::Retry if group.transport().http2.is_none() => &|_| false,
            Kind::First | Kind::Hedge | Kind::Retry => request.has_idle,
        },
    };
    if group.sessions().is_followed(&request.affinity)
        && kind != Kind::Hedge
        && let Some(index) = sticky_pick(group, &request.affinity, &ask)
    {
        if group.backends()[index.index()].is_full(ask.has_idle) {
            return Err(NoPick::Full);
        }
        return Ok(index);
    }
    let before = local.picks;
    let found = pick(group, &mut local.picks, &ask);
    if unlikely(kind != Kind::First) {
        local.picks.return_turn(before);
    }
    found
}

/// Returns the backend with the fewest long connections, unless a key or a cookie decides.
pub(super) fn by_long_connections(
    request: &AttemptRequest<'_>,
    local: &mut LocalGroup,
    tried: &AttemptedBackends,
    excluded: Option<Exclusion<'_>>,
    kind: Kind,
) -> Result<BackendIndex, NoPick> {
    let ask = PickRequest {
        excluded,
        ..PickRequest::new(tried, request.now_micros)
    };
    if !request.group.sessions().is_followed(&request.affinity)
        && !request.group.needs_key()
        && let Some(index) = pick_fewest(request.group, &mut local.picks, &ask)
    {
        return Ok(index);
    }
    by_policy(request, local, tried, excluded, kind)
}
