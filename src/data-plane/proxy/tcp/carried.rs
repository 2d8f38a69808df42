//! Relays that go to another process, or come from one.
//!
//! Between an offer and its reply, both processes have the relay and count it, and in both its
//! connections are lent. Then one of them reopens them, and the other releases them.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use weir_balance::route::shard::key::Extracted;
use weir_balance::route::site::RoutePosition;
use weir_balance::route::startup::{Startup, StartupField};
use weir_balance::table::{Group, Listener, Protocol};
use weir_base::address::Address;
use weir_base::fault::Fault;
use weir_base::id::BackendIndex;
use weir_base::slab::Key;
use weir_base::time::ticks::TICK_MILLIS;
use weir_link::carrying::StayReason;
use weir_link::carrying::record::{RelayRecord, RequestRecord, SideRecord, StartupRecord};
use weir_runtime::driver::Driver;
use weir_tls::Session;

use super::clean_end::WebSocket;
use super::startup::{StartupState, backend_connected, free_startup};
use super::tunnel::UpgradedRequest;
use super::{ConnectionName, Origin, Relay, RelayId, RelaySide, Relays, verification};
use crate::context::WorkerContext;
use crate::exchange::log::carried::{TunnelPlace, describe_request};
use crate::transport::clock::StartTime;
use crate::transport::peer::Arrival;
use crate::transport::tls::carried::resume_session;
use crate::transport::{Role, Roles};
use crate::upstreams::carried::{NamedBackends, describe_placement, resume_attempt};
use crate::upstreams::placement::PinnedTable;
use crate::upstreams::wait_total::WaitTotal;

/// Numbers in a record are below this, so that no sum of them overflows.
const NUMBER_MAX: u64 = 1 << 60;

/// A relay with both of its connections.
#[derive(Clone, Copy)]
pub(crate) struct OpenRelay {
    id: RelayId,
    pub(crate) client: Key,
    pub(crate) upstream: Key,
}

/// The relays of a worker, borrowed with all that carrying them needs.
pub(crate) struct RelayCarrier<'w, D> {
    pub(crate) relays: &'w mut Relays,
    pub(crate) cx: &'w mut WorkerContext<D>,
}

/// The part of the old process.
impl<D: Driver> RelayCarrier<'_, D> {
    /// Returns the relay of a client, if that can go once it is at rest; `None` if it has ended.
    pub(crate) fn check(&mut self, client: Key) -> Option<Result<OpenRelay, StayReason>> {
        let Role::Relay(side) = self.cx.conns.find_role(client)? else {
            return None;
        };
        let id = side.relay;
        let relay = self.relays.find_mut(id)?;
        let is_open = matches!(relay.origin, Origin::Tcp(_) | Origin::Tunnel(_))
            && relay.origin.waiting_hello().is_none()
            && relay.lost.is_none()
            && !relay.is_ending();
        let (true, Some(upstream)) = (is_open, relay.placement.upstream()) else {
            return Some(Err(StayReason::NotOpen));
        };
        // Without a byte in either direction, only the kernel knows that the backend has accepted.
        if self.cx.conns.is_connected(upstream) && self.cx.conns.establish(upstream) {
            self.relays.connected(self.cx, upstream);
        }
        let conns = &self.cx.conns;
        let checked = conns
            .check_carriable(client)
            .and(conns.check_carriable(upstream));
        Some(checked.map(|()| OpenRelay {
            id,
            client,
            upstream,
        }))
    }

    pub(crate) fn relay_count(&self) -> usize {
        self.relays.0.len()
    }

    /// Stops reading from both sides. Returns true once all that was read has been forwarded.
    pub(crate) fn come_to_rest(&mut self, open: OpenRelay) -> bool {
        // The receive of the backend is the newer one, which the kernel finds sooner.
        let conns = &mut self.cx.conns;
        if !(conns.come_to_rest(open.upstream) & conns.come_to_rest(open.client)) {
            return false;
        }
        for key in [open.client, open.upstream] {
            if let Some(mut tls) = conns.tls_conn(key) {
                tls.detach();
            }
        }
        conns.is_flushed(open.client) && conns.is_flushed(open.upstream)
    }

    /// Returns the record of a relay at rest, and appends the secrets of its TLS.
    ///
    /// # Errors
    /// If its listener was removed, or a peer is in the middle of a handshake message.
    pub(crate) fn describe(
        &mut self,
        open: OpenRelay,
        secrets: &mut Vec<u8>,
    ) -> Result<RelayRecord, StayReason> {
        let relay = self.relays.at_mut(open.id).ok_or(StayReason::NotOpen)?;
        let cx = &mut *self.cx;
        let mut side = |key, is_client| {
            let socket = cx.conns.tls_socket(key);
            let tls = socket.map(|tls| tls.describe(secrets).ok_or(StayReason::SlowReader));
            Ok(SideRecord {
                bytes_received: cx.conns.relay_side(key).map_or(0, |side| side.bytes),
                frames: relay
                    .frames(is_client)
                    .map(|frames| frames.to_bytes().into()),
                tls: tls.transpose()?,
            })
        };
        let client = side(open.client, true)?;
        let backend = side(open.upstream, false)?;
        let (queue, site, request) = match &relay.origin {
            Origin::Tunnel(upgraded) => {
                let exchange = &upgraded.exchange;
                let request = RequestRecord {
                    host: upgraded.host.to_string(),
                    had_certificate: upgraded.had_certificate,
                    ..describe_request(exchange, &relay.placement)
                };
                (
                    exchange.summary().times.queue,
                    exchange.info().route,
                    Some(request),
                )
            }
            origin => {
                let queue = cx.conns.relay_side(open.client).map(|side| side.queue);
                (queue.unwrap_or_default(), origin.site(), None)
            }
        };
        let current = cx.listeners.current(relay.accepted_by);
        let routed_by = relay.placement.table().listener(relay.listener);
        let ((_, current), routed_by) =
            current.zip(routed_by).ok_or(StayReason::UnknownListener)?;
        let name = relay.origin.name();
        let keys = name.and_then(|name| name.startup.as_ref()?.keys.as_ref());
        let address = cx.conns.address(open.client).ok_or(StayReason::NotOpen)?;
        let placement = describe_placement(&relay.placement, &cx.stateful);
        Ok(RelayRecord {
            listener: current.config.name.to_string(),
            listener_address: current.address.to_string(),
            site: site.map(|at| routed_by.site(at).name().to_string()),
            client_address: address.to_string(),
            age_micros: relay.started.age_micros(cx.conns.clock.now.micros),
            idle_timeout_millis: relay.idle() * TICK_MILLIS,
            idle_left_millis: cx.conns.ticks_left(open.client).min(relay.idle()) * TICK_MILLIS,
            client,
            backend,
            placement: placement.ok_or(StayReason::NotOpen)?,
            queue_micros: queue.micros,
            queue_reason: queue.reason.map_or("", |reason| reason.name()).to_owned(),
            server_name: name.map_or_else(Vec::new, |name| name.text.to_vec()),
            startup: keys.and_then(|keys| describe_startup(keys, routed_by.config.protocol)),
            request,
        })
    }

    pub(crate) fn lend(&mut self, open: OpenRelay) {
        self.cx.conns.lend(open.client);
        self.cx.conns.lend(open.upstream);
    }

    /// Goes on with a relay that was coming to rest, or lent.
    pub(crate) fn reopen(&mut self, open: OpenRelay) {
        self.cx.conns.reopen(open.client);
        self.cx.conns.reopen(open.upstream);
    }

    /// Forgets a relay that was lent, because the other process goes on with it and logs it.
    pub(crate) fn release(&mut self, open: OpenRelay) {
        let cx = &mut *self.cx;
        if let Some(mut relay) = self.relays.0.remove(open.id.0) {
            if let Some(backend) = relay.placement.backend() {
                backend.stats.for_worker(cx.worker).connections_open.down();
            }
            relay.placement.end_attempt(cx.worker);
            cx.listeners
                .closed(relay.accepted_by, None, &mut cx.conns.driver);
        }
        cx.conns.release(open.client);
        cx.conns.release(open.upstream);
    }

    /// Ends a relay whose offer will get no reply. The other process may have used its sockets, so
    /// not even an alert or a reset is sent.
    pub(crate) fn abandon(&mut self, open: OpenRelay) {
        self.relays.end(self.cx, open.id, Some(Fault::Shutdown));
        self.cx.conns.release(open.client);
        self.cx.conns.release(open.upstream);
    }
}

/// The part of the new process.
impl<D: Driver> RelayCarrier<'_, D> {
    /// Adds a relay that another process offers. It stays lent until [`Self::reopen`].
    ///
    /// # Errors
    /// Why it must stay in the other process. Its sockets have not been used then.
    pub(crate) fn adopt(
        &mut self,
        record: &RelayRecord,
        mut secrets: &[u8],
        sockets: Vec<OwnedFd>,
        backends: &mut NamedBackends,
    ) -> Result<OpenRelay, StayReason> {
        let cx = &mut *self.cx;
        let sockets = <[OwnedFd; 2]>::try_from(sockets);
        let address = record.client_address.parse::<SocketAddr>();
        let (Ok([client_socket, backend_socket]), Ok(address), true) =
            (sockets, address, has_plausible_numbers(record))
        else {
            return Err(StayReason::Unreadable);
        };
        let websocket = read_frames(record)?;
        let table = PinnedTable::clone(cx.pressure.table().ok_or(StayReason::UnknownListener)?);
        let (listener, site) = find_site(record, cx.listeners.all_current())?;
        let listener = table
            .listener(listener.slot)
            .ok_or(StayReason::UnknownListener)?;
        let (placement, backend) = backends.place(&record.placement, &table, &cx.stateful)?;
        let client_tls = read_session(&record.client, &mut secrets, true)?;
        let backend_tls = read_session(&record.backend, &mut secrets, false)?;
        let started = StartTime::before(cx.conns.clock.now, record.age_micros);
        let idle = (record.idle_timeout_millis / TICK_MILLIS).try_into();
        let mut upstream = None;
        let id = RelayId(self.relays.0.insert_with(|key| {
            let (of_client, of_backend) = read_roles(record, RelayId(key));
            let client = cx.conns.add_offered(client_socket, client_tls, of_client);
            upstream = Some(
                cx.conns
                    .add_offered(backend_socket, backend_tls, of_backend),
            );
            Relay {
                client,
                accepted_by: listener.slot,
                listener: listener.slot,
                placement,
                origin: Origin::Tcp(None),
                started,
                idle: idle.unwrap_or(u32::MAX),
                lost: None,
                dialect: None,
                end: None,
            }
        }));
        let added = self.relays.at_mut(id).zip(upstream);
        let (relay, upstream) = added.expect("it was just added");
        let client = relay.client;
        cx.listeners.adopted(listener.slot);
        cx.conns.set_peer(client, address);
        if let Some(limit) = &listener.clients.connections
            && !listener.clients.trusted_proxies.contains(address.ip())
            && let Some(permit) = limit.take_beyond_limit(address.ip())
        {
            Arrival::Named(client).hold(&mut cx.conns, address, permit);
        }
        let wait = record.idle_left_millis / TICK_MILLIS;
        cx.conns.set_deadline(client, wait);
        relay.origin = match &record.request {
            Some(request) => {
                let place = TunnelPlace {
                    table: &table,
                    listener: listener.slot,
                    site,
                    client,
                    started_micros: started.micros(),
                    has_traces: cx.journal.has_traces(),
                };
                Origin::Tunnel(Box::new(UpgradedRequest {
                    exchange: place.exchange(record, request),
                    host: request.host.as_str().into(),
                    had_certificate: request.had_certificate,
                    websocket,
                }))
            }
            None => Origin::Tcp(read_name(record, listener, site)),
        };
        let open = OpenRelay {
            id,
            client,
            upstream,
        };
        let checked = count_at_backend(relay, cx, record, backend, upstream);
        checked.inspect_err(|_| self.release(open)).map(|()| open)
    }
}

/// Returns the roles of the client's connection and of the backend's.
fn read_roles(record: &RelayRecord, id: RelayId) -> (Role, Role) {
    let mut client = RelaySide::client(id);
    let mut backend = RelaySide::upstream(id, None);
    client.bytes = record.client.bytes_received;
    client.queue = WaitTotal::from(record);
    backend.bytes = record.backend.bytes_received;
    (Role::Relay(client), Role::Relay(backend))
}

/// Counts a relay that was offered at its backend, and checks that it may stay there.
fn count_at_backend<D: Driver>(
    relay: &mut Relay,
    cx: &mut WorkerContext<D>,
    record: &RelayRecord,
    backend: BackendIndex,
    upstream: Key,
) -> Result<(), StayReason> {
    let needs_claim = relay.placement.group().is_some_and(Group::needs_claims);
    match &relay.origin {
        Origin::Tunnel(upgraded) if needs_claim => {
            let client = upgraded.exchange.log().label.client;
            let priority = upgraded.exchange.priority();
            relay
                .placement
                .claim_by_address(client.map(|client| client.ip()), priority);
        }
        Origin::Tcp(_) if needs_claim => relay.find_claim(cx),
        _ => {}
    }
    let sent_after = record
        .request
        .as_ref()
        .map_or(0, |request| request.sent_micros);
    let permits = resume_attempt(
        &mut relay.placement,
        &record.placement,
        backend,
        upstream,
        relay.started.micros() + sent_after,
        cx.worker,
    );
    if let Some(side) = cx.conns.relay_side(upstream) {
        side.hold(permits);
    }
    backend_connected(relay, cx);
    free_startup(relay);
    // It is counted first, so that a failover either waits for it or is seen here.
    if relay.placement.is_at_inactive_backend() {
        return Err(StayReason::Failover);
    }
    if !verification::is_accepted(relay, cx) {
        return Err(StayReason::Certificate);
    }
    Ok(())
}

fn has_plausible_numbers(record: &RelayRecord) -> bool {
    let of_request = record.request.iter().flat_map(|request| {
        [
            request.head_micros,
            request.sent_micros,
            request.responded_micros,
            request.bytes_received,
            request.bytes_sent,
        ]
    });
    let own = [
        record.client.bytes_received,
        record.backend.bytes_received,
        record.queue_micros,
    ];
    of_request.chain(own).all(|number| number < NUMBER_MAX)
}

fn find_site<'l>(
    record: &RelayRecord,
    mut listeners: impl Iterator<Item = &'l Listener>,
) -> Result<(&'l Listener, Option<RoutePosition>), StayReason> {
    let address: Option<Address> = record.listener_address.parse().ok();
    let listener = listeners
        .find(|listener| {
            *listener.config.name == *record.listener && address.as_ref() == Some(&listener.address)
        })
        .ok_or(StayReason::UnknownListener)?;
    let Some(name) = &record.site else {
        return Ok((listener, None));
    };
    let position = listener.index.names.get(name.as_str());
    let site = *position.ok_or(StayReason::UnknownListener)?;
    let route = listener.sites[site as usize].rest;
    Ok((listener, Some(RoutePosition { site, route })))
}

fn read_frames(record: &RelayRecord) -> Result<Option<WebSocket>, StayReason> {
    let mut websocket = WebSocket::new();
    for (side, is_client) in [(&record.client, true), (&record.backend, false)] {
        let Some(position) = &side.frames else {
            return Ok(None);
        };
        let frames = websocket.sent_by(is_client);
        *frames = frames.continue_at(position).ok_or(StayReason::Unreadable)?;
    }
    Ok(Some(websocket))
}

fn read_session(
    side: &SideRecord,
    secrets: &mut &[u8],
    is_client: bool,
) -> Result<Option<Session>, StayReason> {
    let tls = side.tls.as_ref();
    tls.map(|tls| resume_session(tls, secrets, is_client).ok_or(StayReason::Unreadable))
        .transpose()
}

fn read_name(
    record: &RelayRecord,
    listener: &Listener,
    site: Option<RoutePosition>,
) -> Option<Box<ConnectionName>> {
    let protocol = listener.config.protocol;
    let startup = protocol.has_startup().then(|| {
        let mut state = Box::<StartupState>::default();
        let keys = record.startup.as_ref();
        state.keys = keys.map(|keys| Startup::new(protocol, &keys.id, &keys.user));
        state
    });
    let is_needed = startup.is_some() || site.is_some() || !record.server_name.is_empty();
    is_needed.then(|| {
        Box::new(ConnectionName {
            text: record.server_name.as_slice().into(),
            site,
            startup,
        })
    })
}

/// Returns `None` if a key is too long. Only the load of shard keys misses it.
fn describe_startup(keys: &Startup, protocol: Protocol) -> Option<StartupRecord> {
    let read = |field| match keys.key(protocol, field) {
        Extracted::Key(key) => Some(key.to_vec()),
        Extracted::Missing => Some(Vec::new()),
        _ => None,
    };
    Some(StartupRecord {
        id: read(StartupField::Id)?,
        user: read(StartupField::User)?,
    })
}
