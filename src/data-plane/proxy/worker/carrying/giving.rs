//! The old worker: offers its flows at once, and later brings its relays to rest and offers them, a
//! few at a time.
//!
//! A round tries every relay once. Those that cannot go are tried again in further rounds, with
//! longer and longer pauses between them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use weir_base::slab::Key;
use weir_link::carrying::record::ConnectionRecord;
use weir_link::carrying::{
    ACCEPTED, CarryChannel, CarryProgress, ChannelInput, OFFERS_MAX, StayReason,
};
use weir_runtime::driver::Driver;

use super::{CarryContext, WORK_TIME};
use crate::tcp::carried::OpenRelay;
use crate::transport::tls::carried::room_for_secrets;
use crate::transport::{ConnectionWalk, Role};
use crate::worker::data_plane::DataPlane;

/// Microseconds until the first relay is offered. A version that fails at once takes none with it.
const PROBATION: u64 = 5_000_000;

/// Microseconds for which a relay is not read while it comes to rest. It then goes on as before.
const REST_WITHIN: u64 = 100_000;

/// The first and the longest pause between two rounds, in microseconds.
const PAUSE_MIN: u64 = 250_000;
const PAUSE_MAX: u64 = 16_000_000;

pub(super) struct OfferGiver {
    /// The channel whose turn it is comes first.
    targets: VecDeque<OfferTarget>,
    /// The position of the next flow; `None` once all channels have got the end of the flows.
    next_flow: Option<u32>,
    /// `None` between two rounds.
    round: Option<CarryRound>,
    /// The relays that are coming to rest, each with the end of its time.
    resting: VecDeque<(OpenRelay, u64)>,
    /// The reasons of the relays that have stayed in this round.
    staying: BTreeMap<StayReason, u64>,
    next_round: u64,
    pause: u64,
    progress: Arc<Mutex<CarryProgress>>,
}

/// The channel to one new worker.
struct OfferTarget {
    channel: CarryChannel,
    /// The offers that wait for their replies, in order.
    offered: VecDeque<PendingOffer>,
    has_all_flows: bool,
}

#[derive(Clone, Copy)]
enum PendingOffer {
    EndOfFlows,
    Flow,
    Relay(OpenRelay),
}

struct CarryRound {
    walk: ConnectionWalk,
    /// The clients of the relays to try, beginning at the back. That is roughly the newest first,
    /// because the kernel searches the pending receives in this order to cancel one.
    untried: VecDeque<Key>,
    /// The clients that an operator has selected for closing, which the new process would not know.
    ordered: BTreeSet<Key>,
}

impl OfferGiver {
    pub(super) fn new(
        channels: Vec<CarryChannel>,
        progress: Arc<Mutex<CarryProgress>>,
    ) -> OfferGiver {
        let targets = channels.into_iter().map(|channel| OfferTarget {
            channel,
            offered: VecDeque::new(),
            has_all_flows: false,
        });
        OfferGiver {
            targets: targets.collect(),
            next_flow: Some(0),
            round: None,
            resting: VecDeque::new(),
            staying: BTreeMap::new(),
            next_round: 0,
            pause: PAUSE_MIN,
            progress,
        }
    }

    /// Returns the number of relays that are coming to rest, and of offers that wait for a reply.
    pub(super) fn moving(&self) -> usize {
        let offered = self.targets.iter().map(|target| target.offered.len());
        self.resting.len() + offered.sum::<usize>()
    }

    pub(super) fn is_over(&self) -> bool {
        self.targets.is_empty() && self.resting.is_empty()
    }

    /// Does a bounded part of the work. Returns the time from which there is more, unless a
    /// completion or a reply comes first.
    pub(super) fn run<D: Driver>(
        &mut self,
        context: &mut CarryContext<'_, D>,
        has_input: bool,
    ) -> u64 {
        let now = context.now();
        if has_input {
            self.read_replies(context);
        }
        let is_late = self.offer_resting(context);
        let is_ready = self
            .targets
            .iter()
            .all(|target| target.channel.is_greeted());
        let mut next = u64::MAX;
        if is_ready && self.next_flow.is_some() {
            next = self.offer_flows(context);
        } else if is_ready && !context.is_inspected {
            next = self.continue_round(context);
        }
        let first_due = self.resting.iter().map(|(_, until)| *until).min();
        if is_late {
            now
        } else {
            first_due.map_or(next, |due| due.min(next))
        }
    }

    fn read_replies<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) {
        // A worker that stops declines more offers than there are.
        let mut buffer = [0; 2 * OFFERS_MAX];
        let mut carried = 0;
        self.targets.retain_mut(|target| {
            let mut input = target.channel.receive(&mut buffer);
            while let ChannelInput::Packet(length, _) = input {
                let count = length.min(target.offered.len());
                for (offer, &reply) in target.offered.drain(..count).zip(&buffer) {
                    let PendingOffer::Relay(open) = offer else {
                        carried +=
                            u64::from(matches!((offer, reply), (PendingOffer::Flow, ACCEPTED)));
                        continue;
                    };
                    if reply == ACCEPTED {
                        context.relays().release(open);
                        carried += 1;
                    } else {
                        context.use_relay(open);
                        let reason = StayReason::from_repr(reply).unwrap_or(StayReason::Unreadable);
                        *self.staying.entry(reason).or_default() += 1;
                    }
                }
                input = target.channel.receive(&mut buffer);
            }
            let is_open = matches!(input, ChannelInput::Empty);
            if !is_open {
                for offer in target.offered.drain(..) {
                    if let PendingOffer::Relay(open) = offer {
                        context.relays().abandon(open);
                    }
                }
            }
            is_open
        });
        self.progress.lock().carried += carried;
    }

    /// Offers the next flows, and then their end. They go to the first new worker, which has the
    /// listening sockets of this one. Returns the time of the next step.
    fn offer_flows<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) -> u64 {
        let now = context.now();
        let mut room = OFFERS_MAX - self.moving();
        let (Some(position), Some(first)) = (&mut self.next_flow, self.targets.front_mut()) else {
            return u64::MAX;
        };
        if let Some(mut flows) = context.flows() {
            while *position < flows.end() && room > 0 {
                if let Some((record, socket)) = flows.describe(*position) {
                    let bytes = ConnectionRecord::Flow(record).into_bytes(&[]);
                    match first.channel.send(&bytes, &[socket]) {
                        Ok(()) => {
                            flows.release(*position);
                            first.offered.push_back(PendingOffer::Flow);
                            room -= 1;
                        }
                        Err(Errno::AGAIN) => break,
                        Err(_) => {}
                    }
                }
                *position += 1;
            }
            first.channel.wake_peer();
            if *position < flows.end() {
                return u64::MAX;
            }
        }
        let end = ConnectionRecord::EndOfFlows(()).into_bytes(&[]);
        let uninformed = self
            .targets
            .iter_mut()
            .filter(|target| !target.has_all_flows);
        for target in uninformed.take(room) {
            if target.channel.send(&end, &[]).is_ok() {
                target.has_all_flows = true;
                target.offered.push_back(PendingOffer::EndOfFlows);
                target.channel.wake_peer();
            }
        }
        if self.moving() > 0 || !self.targets.iter().all(|target| target.has_all_flows) {
            return u64::MAX;
        }
        if let Some(mut flows) = context.flows() {
            flows.finish_giving();
        }
        self.next_flow = None;
        self.next_round = now + PROBATION;
        self.next_round
    }

    /// Offers the relays that have come to rest. Returns true if there was no time for all of them.
    fn offer_resting<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) -> bool {
        if self.resting.is_empty() {
            return false;
        }
        let until = context.plane.cx.conns.driver.now() + WORK_TIME;
        let before = self.resting.len();
        let mut left = before;
        while left > 0 && context.plane.cx.conns.driver.now() < until {
            left -= 1;
            let Some((open, due)) = self.resting.pop_front() else {
                break;
            };
            let offered = match context.relays().check(open.client) {
                Some(checked) => checked.and_then(|_| self.offer(context, open)),
                None => continue,
            };
            match offered {
                Ok(()) => {}
                Err(StayReason::SlowReader) if context.now() < due => {
                    self.resting.push_back((open, due));
                }
                Err(reason) => {
                    context.relays().reopen(open);
                    self.stay(reason);
                }
            }
        }
        if self.resting.len() < before {
            let waiting = self
                .targets
                .iter()
                .filter(|target| !target.offered.is_empty());
            waiting.for_each(|target| target.channel.wake_peer());
        }
        left > 0
    }

    /// Offers a relay over the next channel, and lends it.
    ///
    /// # Errors
    /// Why nothing was sent; [`StayReason::SlowReader`] if that may change in a moment.
    fn offer<D: Driver>(
        &mut self,
        context: &mut CarryContext<'_, D>,
        open: OpenRelay,
    ) -> Result<(), StayReason> {
        let mut relays = context.relays();
        self.targets.rotate_left(self.targets.len().min(1));
        let target = self.targets.front_mut().ok_or(StayReason::Replaced)?;
        if !relays.come_to_rest(open) {
            return Err(StayReason::SlowReader);
        }
        let mut secrets = room_for_secrets();
        let record = ConnectionRecord::Relay(relays.describe(open, &mut secrets)?);
        let conns = &relays.cx.conns;
        let sockets = conns.socket(open.client).zip(conns.socket(open.upstream));
        let (client, upstream) = sockets.ok_or(StayReason::NotOpen)?;
        let sent = target
            .channel
            .send(&record.into_bytes(&secrets), &[client, upstream]);
        sent.map_err(|error| match error {
            Errno::AGAIN => StayReason::SlowReader,
            Errno::CONNRESET | Errno::PIPE => StayReason::Replaced,
            _ => StayReason::Overload,
        })?;
        relays.lend(open);
        target.offered.push_back(PendingOffer::Relay(open));
        Ok(())
    }

    /// Finds the relays, or brings further ones to rest. Returns the time of the next step.
    fn continue_round<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) -> u64 {
        let now = context.now();
        if self.targets.is_empty() {
            return u64::MAX;
        }
        if now < self.next_round {
            return self.next_round;
        }
        let mut round = self.round.take().unwrap_or_else(|| CarryRound {
            walk: ConnectionWalk::start(),
            untried: VecDeque::new(),
            ordered: context.closing.ordered(),
        });
        let mut next = now;
        if round.walk.is_over() {
            let room = OFFERS_MAX - self.moving();
            for _ in 0..room {
                if let Some(client) = round.untried.pop_back() {
                    self.begin_rest(context, client, &round.ordered);
                }
            }
            if self.moving() == OFFERS_MAX || round.untried.is_empty() {
                next = u64::MAX;
            }
        } else {
            round.find_relays(context);
        }
        let is_over = round.walk.is_over() && round.untried.is_empty() && self.moving() == 0;
        if self.pause == PAUSE_MIN {
            self.progress.lock().waiting = (round.untried.len() + self.moving()) as u64;
        }
        if is_over {
            return self.end_round(context);
        }
        self.round = Some(round);
        next
    }

    fn begin_rest<D: Driver>(
        &mut self,
        context: &mut CarryContext<'_, D>,
        client: Key,
        ordered: &BTreeSet<Key>,
    ) {
        match context.relays().check(client) {
            Some(Ok(_)) if ordered.contains(&client) => self.stay(StayReason::NotOpen),
            Some(Ok(open)) => {
                // Without a pending operation, no completion would begin the next step.
                let wait = if context.relays().come_to_rest(open) {
                    0
                } else {
                    REST_WITHIN
                };
                self.resting.push_back((open, context.now() + wait));
            }
            Some(Err(reason)) => self.stay(reason),
            None => {}
        }
    }

    /// Shows what has stayed, and returns the time of the next round.
    fn end_round<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) -> u64 {
        let mut staying = std::mem::take(&mut self.staying);
        let clients = context.plane.cx.listeners.connection_count();
        let others = clients.saturating_sub(context.relays().relay_count());
        if others > 0 {
            staying.insert(StayReason::Http, others as u64);
        }
        let by_text = staying
            .into_iter()
            .map(|(reason, count)| (reason.text().to_owned(), count));
        self.progress.lock().staying = by_text.collect();
        self.next_round = context.now() + self.pause;
        self.pause = PAUSE_MAX.min(2 * self.pause);
        self.next_round
    }

    fn stay(&mut self, reason: StayReason) {
        *self.staying.entry(reason).or_default() += 1;
    }
}

impl Drop for OfferGiver {
    fn drop(&mut self) {
        let mut progress = self.progress.lock();
        progress.waiting = 0;
        progress.staying.clear();
    }
}

impl CarryRound {
    fn find_relays<D: Driver>(&mut self, context: &CarryContext<'_, D>) {
        let DataPlane { cx, relays, .. } = &*context.plane;
        for client in self.walk.step(&cx.conns) {
            if let Some(Role::Relay(side)) = cx.conns.find_role(client)
                && side.is_client
                && let Some(relay) = relays.find(side.relay)
            {
                // A relay with a slow reader is likely to use up its time, so it goes last.
                let mut sides = relay.placement.upstream().into_iter().chain([client]);
                if sides.any(|key| cx.conns.is_sending(key)) {
                    self.untried.push_front(client);
                } else {
                    self.untried.push_back(client);
                }
            }
        }
    }
}
