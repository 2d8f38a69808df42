//! The new worker: accepts or declines each connection that is offered, before it uses its sockets.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use weir_balance::admission::overload::Admission;
use weir_link::carrying::record::ConnectionRecord;
use weir_link::carrying::{
    ACCEPTED, CarryChannel, ChannelInput, OFFERS_MAX, PACKET_BYTES_MAX, StayReason,
};
use weir_runtime::driver::Driver;
use zeroize::{Zeroize as _, Zeroizing};

use super::{CarryContext, WORK_TIME};
use crate::upstreams::carried::NamedBackends;
use crate::worker::eviction::relieve_pressure;

#[derive(Default)]
pub(super) struct OfferTaker {
    sources: Vec<OfferSource>,
    buffer: Zeroizing<Vec<u8>>,
    backends: NamedBackends,
}

/// The channel to one old worker.
struct OfferSource {
    channel: CarryChannel,
    /// The replies that have yet to be sent.
    replies: Vec<u8>,
    may_have_flows: bool,
}

impl OfferTaker {
    pub(super) fn add(&mut self, channels: Vec<CarryChannel>) {
        self.buffer.resize(PACKET_BYTES_MAX, 0);
        self.sources
            .extend(channels.into_iter().map(|channel| OfferSource {
                channel,
                replies: Vec::new(),
                may_have_flows: true,
            }));
    }

    pub(super) fn is_over(&self) -> bool {
        self.sources.is_empty()
    }

    pub(super) fn has_all_flows(&self) -> bool {
        !self.sources.iter().any(|source| source.may_have_flows)
    }

    pub(super) fn close(self) {
        self.sources.into_iter().for_each(OfferSource::close);
    }

    /// Replies to the offers that have arrived. Returns true if there was no time for all of them.
    pub(super) fn run<D: Driver>(&mut self, context: &mut CarryContext<'_, D>) -> bool {
        let until = context.plane.cx.conns.driver.now() + WORK_TIME;
        // Each channel goes to the end of the line after its turn.
        for _ in 0..self.sources.len() {
            let mut source = self.sources.remove(0);
            let mut is_late = false;
            let is_open = loop {
                let taken = match source.channel.receive(&mut self.buffer) {
                    ChannelInput::Packet(length, sockets) => {
                        let packet = &mut self.buffer[..length];
                        let taken = take(context, packet, sockets, &mut self.backends, &mut source);
                        packet.zeroize();
                        taken
                    }
                    ChannelInput::Truncated(length) => {
                        self.buffer[..length].zeroize();
                        Err(StayReason::Overload)
                    }
                    ChannelInput::Empty => break true,
                    ChannelInput::Closed => break false,
                };
                let reply = taken.map_or_else(|reason| reason as u8, |()| ACCEPTED);
                source.replies.push(reply);
                is_late = context.plane.cx.conns.driver.now() >= until;
                if is_late {
                    break true;
                }
            };
            if is_open {
                source.reply();
                self.sources.push(source);
            } else {
                source.close();
            }
            if is_late {
                return true;
            }
        }
        false
    }
}

impl OfferSource {
    fn reply(&mut self) {
        if !self.replies.is_empty() {
            match self.channel.send(&self.replies, &[]) {
                // No reply may be skipped, because each belongs to the next offer in turn.
                Err(error) if error != Errno::PIPE => {}
                _ => self.replies.clear(),
            }
            self.channel.wake_peer();
        }
    }

    /// Declines all offers that can be on their way. Without a reply, their connections would end.
    fn close(mut self) {
        self.channel.close_input();
        self.replies
            .extend([StayReason::Replaced as u8; OFFERS_MAX]);
        self.reply();
    }
}

/// Goes on with the connection of a record.
///
/// # Errors
/// Why it stays in the old process.
fn take<D: Driver>(
    context: &mut CarryContext<'_, D>,
    bytes: &[u8],
    sockets: Vec<OwnedFd>,
    backends: &mut NamedBackends,
    source: &mut OfferSource,
) -> Result<(), StayReason> {
    match ConnectionRecord::read(bytes).ok_or(StayReason::Unreadable)? {
        (ConnectionRecord::Relay(record), secrets) => {
            check_room(context)?;
            let open = context
                .relays()
                .adopt(&record, secrets, sockets, backends)?;
            context.use_relay(open);
        }
        (ConnectionRecord::Flow(record), _) => {
            let mut flows = context.flows().ok_or(StayReason::UnknownListener)?;
            flows.adopt(&record, sockets, backends)?;
        }
        (ConnectionRecord::EndOfFlows(()), _) => source.may_have_flows = false,
    }
    Ok(())
}

fn check_room<D: Driver>(context: &mut CarryContext<'_, D>) -> Result<(), StayReason> {
    let cx = &mut context.plane.cx;
    if cx.pressure.is_room_used(cx.conns.len()) {
        relieve_pressure(cx, &mut context.plane.relays);
    }
    // This process would soon close connections that the old one can keep.
    if cx.pressure.ends_keep_alive()
        || cx.pressure.eviction.is_needed()
        || cx.pressure.admission() != Admission::Admitted
    {
        return Err(StayReason::Overload);
    }
    Ok(())
}
