//! The congestion controllers of a listener.
//!
//! Cubic takes every lost packet for congestion, so a radio link that loses 1 % keeps it below
//! 0.5 MB/s at 50 ms. [`TolerantCubic`] hides a loss from it if there is no other sign of
//! congestion: no queue has built up on the path, and losses are rare. Otherwise it is Cubic.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, CubicConfig};
use weir_config::CongestionControl;

/// One byte in this many may be lost without a reaction. More loss means a full queue that is too
/// short to show in the round-trip time, or a policer.
const BYTES_PER_TOLERATED_LOSS: u64 = 50;

/// The most that may be lost at once without a reaction: 8 packets.
const LOSS_BURST_BYTES: u64 = 8 * 1500;

/// A queue counts if it adds one part in this many to the round-trip time.
const QUEUE_PART: u32 = 8;

pub(crate) fn controller_factory(
    kind: CongestionControl,
) -> Arc<dyn ControllerFactory + Send + Sync> {
    match kind {
        CongestionControl::Tolerant => Arc::new(TolerantFactory),
        CongestionControl::Cubic => Arc::new(CubicConfig::default()),
    }
}

struct TolerantFactory;

impl ControllerFactory for TolerantFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic {
            cubic: Arc::new(CubicConfig::default()).build(now, mtu),
            signs: CongestionSigns::new(now),
        })
    }
}

struct TolerantCubic {
    cubic: Box<dyn Controller>,
    signs: CongestionSigns,
}

impl Controller for TolerantCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.signs.acknowledged(now, sent, bytes);
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        // An event without lost bytes is a router's explicit notification (ECN).
        if is_persistent || lost == 0 || !self.signs.tolerates_loss(lost) {
            self.cubic
                .on_congestion_event(now, sent, is_persistent, lost);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(TolerantCubic {
            cubic: self.cubic.clone_box(),
            signs: self.signs,
        })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The delay and the losses of a path.
#[derive(Clone, Copy)]
struct CongestionSigns {
    /// The shortest round-trip times of the connection, of the previous round trip and of the
    /// current one. Jitter delays some packets, but a queue delays all.
    shortest: Duration,
    previous: Duration,
    current: Duration,
    round_began: Instant,
    /// Bytes that may still be lost, times [`BYTES_PER_TOLERATED_LOSS`].
    allowance: u64,
}

impl CongestionSigns {
    const ALLOWANCE_MAX: u64 = LOSS_BURST_BYTES * BYTES_PER_TOLERATED_LOSS;

    fn new(now: Instant) -> CongestionSigns {
        CongestionSigns {
            shortest: Duration::MAX,
            previous: Duration::MAX,
            current: Duration::MAX,
            round_began: now,
            allowance: Self::ALLOWANCE_MAX,
        }
    }

    fn acknowledged(&mut self, now: Instant, sent: Instant, bytes: u64) {
        if sent >= self.round_began {
            self.round_began = now;
            self.previous = std::mem::replace(&mut self.current, Duration::MAX);
        }
        let round_trip = now.saturating_duration_since(sent);
        self.current = self.current.min(round_trip);
        self.shortest = self.shortest.min(round_trip);
        self.allowance = (self.allowance + bytes).min(Self::ALLOWANCE_MAX);
    }

    /// Counts lost bytes, and reports whether they were probably not lost to congestion.
    fn tolerates_loss(&mut self, bytes: u64) -> bool {
        let cost = bytes * BYTES_PER_TOLERATED_LOSS;
        let is_rare = cost <= self.allowance;
        self.allowance = self.allowance.saturating_sub(cost);
        let queue = self.previous.min(self.current) - self.shortest;
        is_rare && queue <= self.shortest / QUEUE_PART
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a packet each millisecond, of which one in `lost_every` is lost. Returns whether the
    /// last loss was tolerated.
    fn is_tolerated(lost_every: u64, round_trip_ms: impl Fn(u64) -> u64) -> bool {
        let start = Instant::now();
        let mut signs = CongestionSigns::new(start);
        let mut is_tolerated = false;
        for packet in 1..=1000 {
            let now = start + Duration::from_millis(200 + packet);
            if packet % lost_every == 0 {
                is_tolerated = signs.tolerates_loss(1200);
            } else {
                let sent = now - Duration::from_millis(round_trip_ms(packet));
                signs.acknowledged(now, sent, 1200);
            }
        }
        is_tolerated
    }

    #[test]
    fn rare_loss_is_tolerated_despite_jitter() {
        assert!(is_tolerated(100, |_| 50));
        assert!(is_tolerated(100, |packet| 50 + packet % 30));
    }

    #[test]
    fn loss_behind_a_queue_is_congestion() {
        assert!(!is_tolerated(100, |packet| 50 + packet / 100));
    }

    #[test]
    fn frequent_loss_is_congestion() {
        assert!(!is_tolerated(25, |_| 50));
    }
}
