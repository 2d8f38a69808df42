//! Carries connections through an upgrade: an old worker [gives](giving) them, and a new one
//! [takes](taking) them. `weir_link::carrying` has the protocol.

mod giving;
mod taking;
#[cfg(test)]
pub(crate) mod testing;

use std::time::Duration;

use weir_base::cold::unlikely;
use weir_link::carrying::CarryOrder;
use weir_runtime::driver::Driver;
use weir_runtime::kick::Kick;

use self::giving::OfferGiver;
use self::taking::OfferTaker;
use super::closing::ClosingQueue;
use super::data_plane::DataPlane;
use super::leases::LeaseWatch;
use crate::tcp::carried::{OpenRelay, RelayCarrier};
use crate::udp::carried::FlowCarrier;

/// Time for describing or adopting connections in one iteration. It is checked between two of them.
const WORK_TIME: Duration = Duration::from_millis(2);

/// Microseconds after which the channels are read without a kick. A process that dies sends none.
const LOOK_EVERY: u64 = 100_000;

pub(super) struct Carrier {
    /// Wakes this worker.
    kick: Kick,
    giver: Option<Box<OfferGiver>>,
    taker: Option<Box<OfferTaker>>,
    /// The time at which the channels are read next, and that at which there is other work.
    next_look: u64,
    next_task: u64,
}

/// The parts of a worker that a [`Carrier`] works with.
pub(super) struct CarryContext<'w, D> {
    pub(super) plane: &'w mut DataPlane<D>,
    pub(super) closing: &'w mut ClosingQueue,
    pub(super) leases: &'w LeaseWatch,
    /// True if an inquiry waits or is in progress, so that no further relay may begin to move.
    pub(super) is_inspected: bool,
}

impl Carrier {
    pub(super) fn new(kick: Kick) -> Carrier {
        Carrier {
            kick,
            giver: None,
            taker: None,
            next_look: 0,
            next_task: 0,
        }
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.giver.is_some() || self.taker.is_some()
    }

    /// Whether relays are coming to rest, or wait for the reply to their offer.
    pub(super) fn is_moving_relays(&self) -> bool {
        self.giver.as_ref().is_some_and(|giver| giver.moving() > 0)
    }

    /// Follows an order. No relay may be moving, because the order replaces an earlier one.
    pub(super) fn begin(&mut self, order: CarryOrder) {
        let (CarryOrder::Give(channels, _) | CarryOrder::Take(channels)) = &order;
        for channel in channels {
            // A channel that is closed shows that when it is read.
            let _ = channel.greet(&self.kick);
        }
        match order {
            CarryOrder::Give(channels, progress) => {
                self.giver = Some(Box::new(OfferGiver::new(channels, progress)));
            }
            CarryOrder::Take(channels) => self.taker.get_or_insert_default().add(channels),
        }
        self.next_look = 0;
    }

    /// Declines all connections that were offered or will be.
    pub(super) fn stop_taking(&mut self) {
        if let Some(taker) = self.taker.take() {
            taker.close();
        }
    }

    /// Closes all channels without a further reply, because this worker has no connections left.
    pub(super) fn cancel(&mut self) {
        self.giver = None;
        self.taker = None;
    }

    /// Returns the time until there is work, at most `most`.
    #[inline]
    pub(super) fn time_to_next_task(&self, now: u64, most: Duration) -> Duration {
        if unlikely(self.is_active()) {
            let next = self.next_look.min(self.next_task);
            return most.min(Duration::from_micros(next.saturating_sub(now)));
        }
        most
    }

    /// Does a bounded part of the work.
    #[cold]
    pub(super) fn run<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) {
        let now = context.now();
        let has_input = std::mem::take(&mut context.plane.is_kicked) || now >= self.next_look;
        if has_input {
            self.next_look = now + LOOK_EVERY;
        }
        if context.plane.cx.listeners.is_draining() {
            self.stop_taking();
        }
        if has_input
            && let Some(taker) = &mut self.taker
            && taker.run(context)
        {
            self.next_look = now;
        }
        if self
            .taker
            .as_ref()
            .is_some_and(|taker| taker.has_all_flows())
            && let Some(mut flows) = context.flows()
        {
            flows.finish_taking();
        }
        self.next_task = match &mut self.giver {
            Some(giver) => giver.run(context, has_input),
            None => u64::MAX,
        };
        self.taker.take_if(|taker| taker.is_over());
        self.giver.take_if(|giver| giver.is_over());
    }
}

impl<D: Driver> CarryContext<'_, D> {
    fn now(&self) -> u64 {
        self.plane.cx.conns.clock.now.micros
    }

    fn relays(&mut self) -> RelayCarrier<'_, D> {
        RelayCarrier {
            relays: &mut self.plane.relays,
            cx: &mut self.plane.cx,
        }
    }

    fn flows(&mut self) -> Option<FlowCarrier<'_, D>> {
        Some(FlowCarrier {
            udp: self.plane.udp.as_deref_mut()?,
            cx: &mut self.plane.cx,
        })
    }

    /// Begins to use a relay that was lent, and shows it to all that has walked past it meanwhile.
    fn use_relay(&mut self, open: OpenRelay) {
        self.relays().reopen(open);
        self.leases.catch_up(self.plane, open.upstream);
        self.closing.review();
        let DataPlane { relays, cx, .. } = self.plane;
        relays.verify_client(cx, open.client);
    }
}
