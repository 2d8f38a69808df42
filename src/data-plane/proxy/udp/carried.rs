//! Flows that go to another process, or come from one.
//!
//! Both processes have the listening sockets, and a datagram that the new one read too early would
//! begin a second flow. So it reads a socket that it has inherited only when the flows have
//! arrived. The old process never takes a flow back: if one is declined, it begins again.

use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

use weir_balance::backends::limit::Limited;
use weir_balance::table::Listener;
use weir_link::carrying::StayReason;
use weir_link::carrying::record::FlowRecord;
use weir_runtime::driver::Driver;

use super::flow::{FlowClient, FlowKey, FlowStage, UdpFlow};
use super::review::is_routed_alike;
use super::sockets::SocketIndex;
use super::{DRAIN_MICROS, UdpListeners};
use crate::context::WorkerContext;
use crate::transport::clock::StartTime;
use crate::upstreams::carried::{NamedBackends, describe_placement, resume_attempt};

/// The UDP side of a worker, borrowed with all that carrying flows needs.
pub(crate) struct FlowCarrier<'w, D> {
    pub(crate) udp: &'w mut UdpListeners,
    pub(crate) cx: &'w mut WorkerContext<D>,
}

/// The part of the old process.
impl<D: Driver> FlowCarrier<'_, D> {
    /// Returns the number after the highest position of a flow.
    pub(crate) fn end(&self) -> u32 {
        self.udp.flows.sockets.end()
    }

    /// Returns the record and the socket of the flow at a position, if that is one to carry.
    pub(crate) fn describe(&mut self, position: u32) -> Option<(FlowRecord, BorrowedFd<'_>)> {
        let index = SocketIndex(position);
        let is_bound = self.udp.flows.sockets.is_bound(index);
        let (socket, flow) = self.udp.flows.sockets.find(index)?;
        let flow = flow.filter(|flow| {
            matches!(flow.key, Some(FlowKey::Client(_))) && flow.closing_micros == u64::MAX
        })?;
        let now = self.cx.conns.clock.now.micros;
        let record = FlowRecord {
            listening_socket: self.udp.entrances.find(flow.client.entrance)?.inode()?,
            client_address: flow.client.address.to_string(),
            local_address: flow.client.local.map(|local| local.to_string()),
            is_bound,
            age_micros: flow.started.age_micros(now),
            bytes_received: flow.bytes_received,
            bytes_sent: flow.bytes_sent,
            chance: flow.chance,
            placement: describe_placement(&flow.placement, &self.cx.stateful)?,
        };
        Some((record, socket))
    }

    /// Forgets a flow that was offered, because the other process goes on with it and logs it.
    pub(crate) fn release(&mut self, position: u32) {
        if let Some(flow) = self.udp.flows.give_up(SocketIndex(position)) {
            flow.release(self.cx.worker);
        }
    }

    /// Records that all flows were offered. Only responses to requests are still awaited.
    pub(crate) fn finish_giving(&mut self) {
        let now = self.cx.conns.clock.now.micros;
        self.udp.awaits_successor = false;
        if let Some(end) = &mut self.udp.drain_end_micros {
            *end = (*end).min(now + DRAIN_MICROS);
        }
    }
}

/// The part of the new process.
impl<D: Driver> FlowCarrier<'_, D> {
    /// Goes on with the flow of a record.
    ///
    /// # Errors
    /// Why it ends instead.
    pub(crate) fn adopt(
        &mut self,
        record: &FlowRecord,
        sockets: Vec<OwnedFd>,
        backends: &mut NamedBackends,
    ) -> Result<(), StayReason> {
        let FlowCarrier { udp, cx } = self;
        let [socket] = sockets.try_into().or(Err(StayReason::Unreadable))?;
        let client = read_client(record, udp)?;
        let (placement, backend) = backends.place(&record.placement, &udp.table, &cx.stateful)?;
        let permit = |listener: &Listener| {
            Ok(listener
                .clients
                .gate
                .take_beyond_limit(Limited::Connections))
        };
        let mut flow =
            UdpFlow::new(cx, &udp.table, client, 0, 0, permit).or(Err(StayReason::Overload))?;
        let now = cx.conns.clock.now;
        flow.stage = FlowStage::Established;
        flow.started = StartTime::before(now, record.age_micros);
        flow.bytes_received = record.bytes_received.min(i64::MAX as u64 / 4);
        flow.bytes_sent = record.bytes_sent.min(i64::MAX as u64 / 4);
        flow.chance = record.chance;
        flow.placement = placement;
        flow.backend_permits = resume_attempt(
            &mut flow.placement,
            &record.placement,
            backend,
            udp.watched,
            flow.started.micros(),
            cx.worker,
        )
        .map(|permits| *permits);
        if !is_routed_alike(&flow, &udp.table) {
            flow.release(cx.worker);
            return Err(StayReason::UnknownBackend);
        }
        udp.flows.sockets.update_allowance(cx);
        udp.flows.adopt(cx, flow, socket, record.is_bound)
    }

    /// Begins to read the inherited sockets, because no further flow will come.
    pub(crate) fn finish_taking(&mut self) {
        self.udp.read_inherited();
    }
}

fn read_client(record: &FlowRecord, udp: &UdpListeners) -> Result<FlowClient, StayReason> {
    let address = record.client_address.parse::<SocketAddr>();
    let local = record.local_address.as_deref().map(str::parse).transpose();
    let (Ok(address), Ok(local)) = (address, local) else {
        return Err(StayReason::Unreadable);
    };
    let found = udp.entrances.find_by_inode(record.listening_socket);
    let (entrance, listener) = found.ok_or(StayReason::UnknownListener)?;
    Ok(FlowClient {
        entrance,
        listener,
        address,
        local,
    })
}
