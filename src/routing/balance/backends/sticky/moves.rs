//! When a session leaves its backend, and how often that has happened.
//!
//! A request that merely ends at another backend, such as after a lost connection attempt, is a
//! detour. Its client keeps its cookie, and nothing is counted.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use strum::{IntoStaticStr, VariantArray};
use weir_base::id::BackendIndex;
use weir_hashing::hash_key;

use super::Sticky;
use crate::backends::attempt::Affinity;
use crate::backends::judgement::RequestProfile;
use crate::table::{Backend, BackendState, Group};

const REASONS: usize = SessionMove::VARIANTS.len();

/// Why a session leaves its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum SessionMove {
    Backup,
    Down,
    Ejected,
    Gone,
    Operator,
    SpillOver,
}

impl SessionMove {
    /// Returns the words that follow "sessions have moved because".
    #[must_use]
    pub fn explanation(self) -> &'static str {
        match self {
            SessionMove::Backup => "their backup is no longer needed",
            SessionMove::Down => "their backend is down",
            SessionMove::Ejected => "their backend is ejected",
            SessionMove::Gone => "their backend has left the group",
            SessionMove::Operator => "their backend was drained or is in maintenance",
            SessionMove::SpillOver => "their backend was full (sticky.spill_over)",
        }
    }
}

/// The rules by which the sessions of a group stay at their backends or leave them.
#[derive(Clone, Copy)]
pub struct StickySessions<'a> {
    pub(crate) group: &'a Group,
}

impl StickySessions<'_> {
    /// Reports whether sticky clients wait for their backend, and are retried there.
    #[inline]
    pub(crate) fn are_kept(self) -> bool {
        self.group.placement().sticky.is_some()
            && !self
                .group
                .config()
                .sticky
                .as_ref()
                .is_some_and(|sticky| sticky.spill_over)
    }

    /// Reports whether a request has a session with a fixed order of substitutes for its backend.
    /// A hashing policy has such an order itself.
    #[inline]
    #[must_use]
    pub fn has_substitutes(self, affinity: &Affinity) -> bool {
        match &self.group.placement().sticky {
            Some(Sticky::Source(_)) => affinity.preferred.is_some(),
            Some(Sticky::Session(_)) => affinity.place.is_some() && !self.group.needs_key(),
            Some(Sticky::Cookie(_)) | None => false,
        }
    }

    /// Reports whether the session of a request chooses its backend, instead of the policy.
    #[inline]
    #[must_use]
    pub fn is_followed(self, affinity: &Affinity) -> bool {
        affinity.preferred.is_some() || self.has_substitutes(affinity)
    }

    /// Returns the first allowed substitute for a marked session, by weighted rendezvous hashing.
    /// Few requests need one, so there is no table.
    #[cold]
    pub(crate) fn substitute(
        self,
        affinity: &Affinity,
        is_allowed: impl Fn(BackendIndex) -> bool,
    ) -> Option<BackendIndex> {
        let marks = self.group.session_marks()?;
        if !self.has_substitutes(affinity) {
            return None;
        }
        let place = affinity.place?;
        // Without a record of its move, a session may be on a draining substitute already.
        let accepts = |backend: &Backend| {
            backend.is_in_rotation() || backend.weight > 0 && !marks.records_moves()
        };
        (0..)
            .map(BackendIndex)
            .zip(self.group.backends())
            .filter(|(index, backend)| accepts(backend) && is_allowed(*index))
            .min_by_key(|(_, backend)| {
                let draw =
                    hash_key(place, &backend.identity.to_le_bytes()) as f64 / u64::MAX as f64;
                let bid = draw.ln().abs() / f64::from(backend.weight);
                // Positive numbers have the order of their bits.
                (backend.tier, bid.to_bits())
            })
            .map(|(index, _)| index)
    }

    /// Returns why all sessions must leave a backend, if they must for another reason than its
    /// ejection.
    #[inline]
    pub(crate) fn reason_to_leave(self, backend: &Backend) -> Option<SessionMove> {
        let is_leaving =
            backend.withdrawal.state == BackendState::Maint && backend.withdrawal.leaving.is_set();
        let word = backend.standing.word();
        if is_leaving || word.state() == BackendState::Maint || word.is_drain_over() {
            Some(SessionMove::Operator)
        } else if !word.standing().available {
            Some(SessionMove::Down)
        } else {
            self.group
                .tiers()
                .is_standing_by(backend)
                .then_some(SessionMove::Backup)
        }
    }

    /// Returns why a session moves whose request was served by another backend than its `own`;
    /// `None` if that was a detour.
    #[cold]
    #[must_use]
    pub fn reason_to_move(self, own: BackendIndex, profile: RequestProfile) -> Option<SessionMove> {
        let backend = &self.group.backends()[own.index()];
        if let Some(reason) = self.reason_to_leave(backend) {
            Some(reason)
        } else if backend.standing.refusing_since().is_some() {
            Some(SessionMove::Down)
        } else if self.group.verdicts().is_ejected_for(own, Some(profile)) {
            Some(SessionMove::Ejected)
        } else {
            (!self.are_kept()).then_some(SessionMove::SpillOver)
        }
    }

    /// Returns the number of moves for each reason, if requests name their backends.
    #[must_use]
    pub fn moves(self) -> Vec<(&'static str, u64)> {
        if matches!(
            self.group.placement().sticky,
            None | Some(Sticky::Source(_))
        ) {
            return Vec::new();
        }
        let moves = self.group.standing().session_moves();
        let reasons = SessionMove::VARIANTS.iter();
        reasons
            .map(|reason| (reason.into(), moves.total(*reason)))
            .collect()
    }
}

/// The moves of a group by reason. The counters are allocated with the first one.
#[derive(Debug, Default)]
pub struct SessionMoves(OnceLock<Box<[MoveCounter; REASONS]>>);

#[derive(Debug, Default)]
struct MoveCounter {
    total: AtomicU64,
    /// For an even and an odd minute: the minute in the upper half, and its moves in the lower.
    minutes: [AtomicU64; 2],
}

impl SessionMoves {
    #[cold]
    pub fn count(&self, reason: SessionMove, unix_time: Duration) {
        let counter = &self.0.get_or_init(Box::default)[reason as usize];
        counter.total.fetch_add(1, Relaxed);
        let minute = unix_time.as_secs() / 60;
        let _ = counter.minutes[minute as usize % 2].fetch_update(Relaxed, Relaxed, |word| {
            let before = if word >> 32 == minute {
                word
            } else {
                minute << 32
            };
            Some(before + 1)
        });
    }

    /// Returns the moves of this minute and the last that no operator has asked for, with their
    /// most frequent reason.
    #[must_use]
    pub fn recent(&self, unix_time: Duration) -> Option<(u64, SessionMove)> {
        let minute = unix_time.as_secs() / 60;
        let counts = SessionMove::VARIANTS
            .iter()
            .zip(self.0.get()?.iter())
            .filter(|(reason, _)| !matches!(reason, SessionMove::Operator | SessionMove::SpillOver))
            .map(|(reason, counter)| (counter.count_around(minute), *reason));
        let (_, reason) = counts.clone().max_by_key(|(count, _)| *count)?;
        Some((counts.map(|(count, _)| count).sum(), reason))
    }

    fn total(&self, reason: SessionMove) -> u64 {
        let counters = self.0.get();
        counters.map_or(0, |counters| counters[reason as usize].total.load(Relaxed))
    }
}

impl MoveCounter {
    fn count_around(&self, minute: u64) -> u64 {
        self.minutes
            .iter()
            .map(|word| word.load(Relaxed))
            .filter(|word| minute.abs_diff(word >> 32) <= 1)
            .map(|word| u64::from(word as u32))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_moves_leave_out_old_and_intended_ones() {
        let moves = SessionMoves::default();
        for (minute, reason) in [
            (100, SessionMove::Gone),
            (101, SessionMove::Down),
            (102, SessionMove::Down),
            (102, SessionMove::Gone),
            (102, SessionMove::Operator),
        ] {
            moves.count(reason, Duration::from_mins(minute));
        }
        assert_eq!(
            moves.recent(Duration::from_mins(102)),
            Some((3, SessionMove::Down))
        );
        assert_eq!(moves.recent(Duration::from_mins(104)).unwrap().0, 0);
        assert_eq!(moves.total(SessionMove::Gone), 2);
    }
}
