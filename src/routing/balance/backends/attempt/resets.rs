//! Requests whose backend has closed the connection instead of responding.
//!
//! Any of them may have crashed that backend. So each is repeated only once by default, and all
//! that one backend loses at the same time go to the same other backend.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use weir_base::id::BackendIndex;

use super::{Affinity, AttemptRequest};
use crate::backends::policy::{AttemptedBackends, PickRequest, sticky_allowed};
use crate::backends::restart::may_accept;

/// Resets within this time of the first one count as one crash.
const CRASH_MILLIS: u32 = 250;

/// The resets of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Resets {
    pub(super) count: u8,
    /// The backend of the last one.
    pub(super) backend: Option<BackendIndex>,
}

/// The backend that gets the requests from the last crash of another one, shared by all workers.
/// The upper half has the time of that crash in milliseconds, and the lower half the index.
#[derive(Default)]
pub(crate) struct Substitute(AtomicU64);

impl Substitute {
    /// Returns the substitute for the current crash. `proposed` becomes it if there is none that
    /// `is_usable`, which must also expect an index from another table.
    pub(super) fn choose(
        &self,
        proposed: BackendIndex,
        now_micros: u64,
        is_usable: impl Fn(BackendIndex) -> bool,
    ) -> BackendIndex {
        let now_millis = (now_micros / 1000) as u32;
        let replaced = self.0.fetch_update(Relaxed, Relaxed, |word| {
            let is_current = now_millis.abs_diff((word >> 32) as u32) < CRASH_MILLIS;
            if word != 0 && is_current && is_usable(BackendIndex(word as u32)) {
                return None;
            }
            Some(u64::from(now_millis) << 32 | u64::from(proposed.0))
        });
        match replaced {
            Ok(_) => proposed,
            Err(word) => BackendIndex(word as u32),
        }
    }
}

/// Returns the backend for a request that `failed` has reset: the one that got the other requests
/// from the same crash, or else `picked`. A request with a key keeps the next backend for that key.
pub(super) fn substitute(
    request: &AttemptRequest<'_>,
    failed: BackendIndex,
    picked: BackendIndex,
    tried: &AttemptedBackends,
) -> BackendIndex {
    let group = request.group;
    let Affinity { preferred, place } = request.affinity;
    if place.is_some() || preferred == Some(picked) || group.is_failover() {
        return picked;
    }
    let ask = PickRequest::new(tried, request.now_micros);
    let substitute = group.backends()[failed.index()].standing.substitute();
    substitute.choose(picked, request.now_micros, |index| {
        sticky_allowed(group, index, &ask) && {
            let backend = &group.backends()[index.index()];
            may_accept(backend) && !backend.is_full(ask.has_idle) && !backend.is_failing()
        }
    })
}
