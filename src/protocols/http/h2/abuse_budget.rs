//! Limits the useless work that one connection may cause, in points.
//!
//! Some valid frames cost us more than they cost their sender: a PING, an empty DATA frame, the
//! reset of a stream that was only just opened. Each of them costs points. A connection begins with
//! [`POINTS_MAX`] points. It earns one for each request that was served in full, and ten a second.
//!
//! A connection that runs out of points may carry the requests of many clients, so it is asked to
//! end: its requests are finished, and further ones need another connection. It gets
//! [`LAST_POINTS`] for what was sent before its peer learned of that. If these are used up as well,
//! it is closed.
//!
//! A peer that receives much data has good reason to send PING (gRPC measures the bandwidth with
//! it) and WINDOW_UPDATE, and browsers change the priority of what they load. So each new stream
//! and each DATA frame that we send makes [`FREE_PER_FRAME`] of these frames free, and one more for
//! each [`BYTES_PER_FREE`] bytes in it.

use super::frame::ErrorCode;

/// Number of points that a connection begins with. It never has more.
pub(crate) const POINTS_MAX: u32 = 200;

/// Number of points that it has after it was asked to end.
pub(crate) const LAST_POINTS: u32 = 1000;

/// Microseconds in which a connection earns a point.
const EARN_MICROS: u64 = 100_000;

const FREE_PER_FRAME: u32 = 4;
/// Go sends two WINDOW_UPDATE frames for each read, which may be of only 512 bytes.
const BYTES_PER_FREE: usize = 256;
const FREE_MAX: u32 = 10_000;

/// Age in microseconds from which a reset costs nothing. Rapid Reset (CVE-2023-44487) needs streams
/// that live only for an instant, because the number of open ones is limited. A client whose
/// deadline has passed, or whose user has left a page, resets older ones.
const INSTANT_MICROS: u64 = 100_000;

/// Number of DATA frames with hardly any content that are free if they arrive at the same time.
/// Programs write single characters, but not thousands at once.
const TINY_FREE: u32 = 100;

/// Number of SETTINGS frames that every peer sends: its own, and the acknowledgement of ours.
const SETTINGS_EXPECTED: u8 = 2;

/// An event that costs points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    /// A frame without use: PING, SETTINGS, empty or tiny DATA, or a frame for a closed stream.
    Frame,
    /// The peer resets a stream that it has only just opened.
    PeerReset,
    /// The peer opens more streams than it may.
    RefusedStream,
    /// We reset a stream because of an error of the peer.
    StreamError,
}

/// The number of events that have cost points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AbuseCounts {
    pub useless_frames: u32,
    pub cancelled_streams: u32,
    pub refused_streams: u32,
    pub stream_errors: u32,
    /// 1 if the connection has to end because of them, or because of another limit.
    pub exceeded: u32,
}

/// The points of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AbuseBudget {
    points: u32,
    points_max: u32,
    /// Number of DATA frames with hardly any content that have arrived at `tiny_micros`, less the
    /// other ones.
    tiny: u32,
    tiny_micros: u64,
    /// Number of frames that the peer may still send free of charge.
    free: u32,
    /// Number of SETTINGS frames that are still free.
    free_settings: u8,
    /// The time up to which earned points have been added.
    earned_micros: u64,
    /// Events since the last call of `Connection::take_abuse`.
    pub(crate) counts: AbuseCounts,
}

impl AbuseBudget {
    pub(crate) fn new() -> Self {
        Self {
            points: POINTS_MAX,
            points_max: POINTS_MAX,
            tiny: 0,
            tiny_micros: 0,
            free: FREE_PER_FRAME,
            free_settings: SETTINGS_EXPECTED,
            earned_micros: 0,
            counts: AbuseCounts::default(),
        }
    }

    /// Reports whether the points were used up, so that the connection must end.
    #[inline]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.points_max != POINTS_MAX
    }

    /// Takes points.
    ///
    /// # Errors
    /// If the last points are used up.
    pub(crate) fn charge(&mut self, cost: Cost, now_micros: u64) -> Result<(), ErrorCode> {
        let earned = now_micros.saturating_sub(self.earned_micros) / EARN_MICROS;
        if earned > 0 {
            // The rest of an interval counts for the next charge.
            self.earned_micros += earned * EARN_MICROS;
            let earned = u32::try_from(earned).unwrap_or(POINTS_MAX);
            self.points = self.points.saturating_add(earned).min(self.points_max);
        }
        let counts = &mut self.counts;
        let (points, count) = match cost {
            Cost::Frame => (1, &mut counts.useless_frames),
            Cost::PeerReset => (2, &mut counts.cancelled_streams),
            Cost::RefusedStream => (1, &mut counts.refused_streams),
            Cost::StreamError => (4, &mut counts.stream_errors),
        };
        *count += 1;
        self.points = match self.points.checked_sub(points) {
            Some(left) => left,
            None if self.is_exhausted() => return Err(ErrorCode::EnhanceYourCalm),
            None => {
                self.counts.exceeded += 1;
                self.points_max = LAST_POINTS;
                LAST_POINTS
            }
        };
        Ok(())
    }

    /// Charges for a reset by the peer of a stream that was opened at `opened_micros`.
    pub(crate) fn charge_reset(
        &mut self,
        opened_micros: u64,
        now_micros: u64,
    ) -> Result<(), ErrorCode> {
        if now_micros.saturating_sub(opened_micros) < INSTANT_MICROS {
            self.charge(Cost::PeerReset, now_micros)?;
        }
        Ok(())
    }

    /// Charges for a DATA frame with hardly any content, if many arrive at the same time. Each
    /// frame with more content offsets one such frame ([`AbuseBudget::data_received`]).
    #[cold]
    pub(crate) fn charge_tiny(&mut self, now_micros: u64) -> Result<(), ErrorCode> {
        if now_micros != self.tiny_micros {
            self.tiny = 0;
            self.tiny_micros = now_micros;
        }
        self.tiny += 1;
        if self.tiny > TINY_FREE {
            self.charge(Cost::Frame, now_micros)?;
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn data_received(&mut self) {
        self.tiny = self.tiny.saturating_sub(1);
    }

    /// Charges for a PING, WINDOW_UPDATE or PRIORITY frame, one of an unknown kind, or one for a
    /// closed stream, unless it is free.
    pub(crate) fn charge_reaction(&mut self, now_micros: u64) -> Result<(), ErrorCode> {
        match self.free.checked_sub(1) {
            Some(left) => self.free = left,
            None => self.charge(Cost::Frame, now_micros)?,
        }
        Ok(())
    }

    /// Charges for a SETTINGS frame, except for those that every peer sends.
    pub(crate) fn charge_settings(&mut self, now_micros: u64) -> Result<(), ErrorCode> {
        match self.free_settings.checked_sub(1) {
            Some(left) => self.free_settings = left,
            None => self.charge(Cost::Frame, now_micros)?,
        }
        Ok(())
    }

    /// Makes some frames free, after we have opened a stream or sent this much data.
    #[inline]
    pub(crate) fn allow_reactions(&mut self, bytes: usize) {
        let free = FREE_PER_FRAME + (bytes / BYTES_PER_FREE) as u32;
        self.free = (self.free + free).min(FREE_MAX);
    }

    /// Records a request that was served in full.
    #[inline]
    pub(crate) fn responded(&mut self) {
        self.points = (self.points + 1).min(self.points_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many events of a kind use up the points of a connection.
    fn count(budget: &mut AbuseBudget, cost: Cost, now_micros: u64) -> usize {
        let mut tried = *budget;
        let is_left = |_: &usize| tried.charge(cost, now_micros).is_ok() && !tried.is_exhausted();
        let count = (0..1_000_000).take_while(is_left).count();
        (0..count).for_each(|_| budget.charge(cost, now_micros).expect("points"));
        count
    }

    #[test]
    fn budget_is_used_up_and_earned_again() {
        let budget = &mut AbuseBudget::new();
        assert_eq!(count(budget, Cost::StreamError, 0), 50);
        budget.responded();
        assert_eq!(count(budget, Cost::Frame, 0), 1);
        assert_eq!(count(budget, Cost::Frame, 1_000_000), 10);
        assert_eq!(count(budget, Cost::Frame, u64::MAX), POINTS_MAX as usize);
    }

    #[test]
    fn connection_without_points_has_some_for_what_is_on_its_way() {
        let budget = &mut AbuseBudget::new();
        assert_eq!(count(budget, Cost::Frame, 0), POINTS_MAX as usize);
        let last = (0..10_000).take_while(|_| budget.charge(Cost::Frame, 0).is_ok());
        assert_eq!(last.count(), 1 + LAST_POINTS as usize);
        assert_eq!(budget.counts.exceeded, 1);
    }

    #[test]
    fn five_instant_resets_a_second_and_any_later_ones_are_covered_forever() {
        let budget = &mut AbuseBudget::new();
        for number in 0..10_000 {
            let now_micros = INSTANT_MICROS + number * 200_000 + number % 2 * 90_000;
            assert_eq!(budget.charge_reset(now_micros, now_micros), Ok(()));
            for _ in 0..1000 {
                let opened_micros = now_micros - INSTANT_MICROS;
                assert_eq!(budget.charge_reset(opened_micros, now_micros), Ok(()));
            }
        }
        assert!(!budget.is_exhausted());
    }

    #[test]
    fn tiny_data_costs_points_only_if_much_of_it_arrives_at_once() {
        let budget = &mut AbuseBudget::new();
        for number in 0..100_000 {
            assert_eq!(budget.charge_tiny(number), Ok(()));
        }
        for _ in 0..100_000 {
            assert_eq!(budget.charge_tiny(7), Ok(()));
            budget.data_received();
        }
        assert_eq!(budget.counts, AbuseCounts::default());
        let all = (0..100_000).take_while(|_| budget.charge_tiny(7).is_ok());
        assert_eq!(
            all.count(),
            (TINY_FREE + POINTS_MAX + 1 + LAST_POINTS) as usize
        );
    }

    #[test]
    fn settings_that_every_peer_sends_are_no_abuse() {
        let budget = &mut AbuseBudget::new();
        for useless in [0, 0, 1] {
            assert_eq!(budget.charge_settings(0), Ok(()));
            assert_eq!(budget.counts.useless_frames, useless);
        }
    }

    #[test]
    fn reactions_to_data_are_free() {
        let budget = &mut AbuseBudget::new();
        for _ in 0..100_000 {
            budget.allow_reactions(0);
            assert_eq!(budget.charge_reaction(0), Ok(()));
        }
        let reactions = (0..).take_while(|_| budget.charge_reaction(0).is_ok());
        let points = POINTS_MAX + 1 + LAST_POINTS;
        assert_eq!(reactions.count(), (FREE_MAX - 1 + points) as usize);
    }
}
