//! The ways in which an attempt chooses its backend, before it takes any permit.

use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, BackendSlot};

use super::{AttemptRequest, Kind, LocalGroup};
use crate::backends::judgement::UrlClass;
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

/// Lets `choose` pick a backend whose window has room for a request under the adaptive limit. If
/// the request can go to only one backend and has to wait for it, that becomes `awaited`.
pub(super) fn within_windows(
    request: &AttemptRequest<'_>,
    class: UrlClass,
    excluded: Option<Exclusion<'_>>,
    awaited: &mut Option<BackendSlot>,
    choose: &mut dyn FnMut(Option<Exclusion<'_>>) -> Result<BackendIndex, NoPick>,
) -> Result<BackendIndex, NoPick> {
    let group = request.group;
    *awaited = None;
    let index = choose(excluded)?;
    let preferred = &group.backends()[index.index()];
    let has_key = group.needs_key() && request.affinity.place.is_some();
    group
        .auto_limit()
        .with_windows(group, class, request.now_micros, |has_room| {
            if has_room(preferred.slot) {
                return Ok(index);
            }
            if has_key || request.is_bound_to(index) || group.is_failover() {
                *awaited = Some(preferred.slot);
                return Err(NoPick::Full);
            }
            let is_unfit = |other: BackendIndex| {
                let backend = &group.backends()[other.index()];
                backend.tier != preferred.tier
                    || !has_room(backend.slot)
                    || excluded.is_some_and(|excluded| excluded(other))
            };
            choose(Some(&is_unfit)).map_err(|_| NoPick::Full)
        })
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
