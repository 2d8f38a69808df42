//! What the connection of a client is doing: in the terms by which operators list and select it.

use std::net::SocketAddr;
use std::sync::Arc;

use weir_balance::table::Backend;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_http::masked_target;
use weir_link::connection_dump::{ConnectionId, RequestFilter, WaitingPlace};
use weir_runtime::driver::Driver;
use weir_state::{RequestInProgress, RequestPhase};
use weir_telemetry::top::shard_keys::ShardKeyCounts;

use crate::context::WorkerContext;
use crate::exchange::{Exchange, Phase, RequestLabel};
use crate::http::client::{Client, ClientState};
use crate::http::dispatch::mirror::NO_LISTENER;
use crate::journal::rejections::{client_text, lossy};
use crate::journal::shard_keys::count_one;
use crate::tcp::{Origin, Relay};
use crate::transport::Role;
use crate::udp::UdpFlow;
use crate::upstreams::placement::Placement;
use crate::worker::data_plane::DataPlane;

pub(super) struct Activity<'p, D> {
    cx: &'p WorkerContext<D>,
    key: Key,
    listener: ListenerSlot,
    /// `None` for an idle connection, and for one whose streams have the requests.
    pub(super) phase: Option<RequestPhase>,
    pub(super) age_micros: u64,
    label: &'p RequestLabel,
    placement: Option<&'p Placement>,
    exchange: Option<&'p Exchange>,
    relay: Option<&'p Relay>,
    flow: Option<&'p UdpFlow>,
}

impl<'p, D: Driver> Activity<'p, D> {
    /// Returns `None` for a connection that is closed, or not one of a client.
    pub(super) fn for_connection(plane: &'p DataPlane<D>, key: Key) -> Option<Self> {
        let idle = |listener| Activity {
            cx: &plane.cx,
            key,
            listener,
            phase: None,
            age_micros: 0,
            label: &RequestLabel::EMPTY,
            placement: None,
            exchange: None,
            relay: None,
            flow: None,
        };
        if let Some(flow) = plane.udp.as_ref().and_then(|udp| udp.find(key)) {
            return Some(Activity {
                placement: Some(&flow.placement),
                flow: Some(flow),
                ..idle(flow.listener()?.slot).in_phase(flow.phase()?, flow.started.micros())
            });
        }
        Some(match plane.cx.conns.find_role(key)? {
            Role::Client(client) if client.listener == NO_LISTENER => return None,
            Role::Client(client) => match client.exchange {
                Some(id) => idle(client.listener).with_exchange(plane.http.exchange(id)?),
                None => idle(client.listener).before_exchange(client),
            },
            Role::Relay(side) if side.is_client => {
                let relay = plane.relays.find(side.relay)?;
                idle(relay.listener).with_relay(relay)
            }
            Role::Http2(session) => idle(session.listener()?),
            Role::Quic(_) => idle(plane.cx.conns.quic_session(key)?.listener()),
            Role::ProxyHeader(awaited) => idle(awaited.listener),
            Role::Cancel(_) | Role::Udp | Role::Relay(_) | Role::Upstream(_) => return None,
        })
    }

    fn in_phase(self, phase: RequestPhase, began_micros: u64) -> Self {
        let now = self.cx.conns.clock.now.micros;
        Activity {
            phase: Some(phase),
            age_micros: now.saturating_sub(began_micros),
            ..self
        }
    }

    fn before_exchange(self, client: &Client) -> Self {
        let phase = if client.waits_for_authentication().is_some() {
            RequestPhase::Auth
        } else if client.state() == ClientState::Head {
            RequestPhase::Head
        } else {
            return self;
        };
        self.in_phase(phase, client.began_micros.map_or(u64::MAX, Into::into))
    }

    fn with_exchange(self, exchange: &'p Exchange) -> Self {
        let phase = match exchange.phase() {
            Phase::Buffering => RequestPhase::Upload,
            Phase::Queued(_) => RequestPhase::Queue,
            Phase::Awaiting if self.is_connecting(exchange.placement()) => RequestPhase::Connect,
            Phase::Awaiting if !exchange.has_request() => RequestPhase::Upload,
            Phase::Awaiting => RequestPhase::Wait,
            Phase::Relaying | Phase::Done => RequestPhase::Download,
        };
        Activity {
            label: &exchange.log().label,
            placement: Some(exchange.placement()),
            exchange: Some(exchange),
            ..self.in_phase(phase, exchange.summary().times.started)
        }
    }

    fn with_relay(self, relay: &'p Relay) -> Self {
        let (phase, label) = match &relay.origin {
            Origin::Tunnel(upgraded) => (RequestPhase::Tunnel, &upgraded.exchange.log().label),
            Origin::Queued(_) => (RequestPhase::Queue, self.label),
            _ if relay.placement.attempt().is_none() => (RequestPhase::Head, self.label),
            _ if self.is_connecting(&relay.placement) => (RequestPhase::Connect, self.label),
            _ => (RequestPhase::Tunnel, self.label),
        };
        Activity {
            label,
            placement: Some(&relay.placement),
            relay: Some(relay),
            phase: Some(phase),
            age_micros: relay.started.age_micros(self.cx.conns.clock.now.micros),
            ..self
        }
    }

    /// Counts it for its shard key, if it has one.
    pub(super) fn count_shard_key(&self, counts: &mut ShardKeyCounts) {
        let Some(placement) = self.placement else {
            return;
        };
        let found = self.relay.and_then(|relay| relay.shard_key(self.cx));
        let found = found.or_else(|| self.flow?.shard_key(self.cx.conns.clock.now));
        if let Some(key) = found.as_ref().or(placement.shard_key()) {
            count_one(counts, key, placement);
        }
    }

    /// A connection on which nothing was sent or received yet may be established or not; only the
    /// kernel knows.
    fn is_connecting(&self, placement: &Placement) -> bool {
        let is_known = placement
            .attempt()
            .is_some_and(|attempt| attempt.connect_micros().is_some());
        let upstream = placement.upstream();
        !is_known && upstream.is_some_and(|key| !self.cx.conns.is_connected(key))
    }

    fn client(&self) -> Option<SocketAddr> {
        self.label
            .client
            .or(self.flow.map(UdpFlow::client_address))
            .or_else(|| self.cx.conns.address(self.key))
    }

    fn id(&self) -> ConnectionId {
        ConnectionId {
            worker: self.cx.worker,
            key: self.key,
        }
    }

    fn listener_name(&self) -> &str {
        let listener = self.flow.and_then(UdpFlow::listener);
        let listener = listener.or_else(|| self.cx.listeners.listener(self.listener));
        listener.map_or("", |listener| &listener.config.name)
    }

    fn group(&self) -> Option<&Arc<str>> {
        Some(self.placement?.group()?.shared_name())
    }

    /// Returns the backend that serves the request. A request in a queue has left its last one.
    fn backend(&self) -> Option<&Backend> {
        let backend = self.placement?.backend()?;
        (self.phase != Some(RequestPhase::Queue)).then_some(backend)
    }

    /// Returns the names of its group and its backend.
    pub(super) fn place(&self) -> Option<WaitingPlace> {
        let id = self.backend().map(|backend| Arc::clone(&backend.id));
        Some((Arc::clone(self.group()?), id))
    }

    /// Returns for how long it has waited for a backend, if it does so and is not a long poll. A
    /// backend is not charged with the time in the queue.
    pub(super) fn waited_micros(&self) -> Option<u64> {
        let now = self.cx.conns.clock.now;
        let waited = match self.phase? {
            RequestPhase::Queue => return Some(self.age_micros),
            RequestPhase::Connect => self.age_micros,
            RequestPhase::Wait => {
                let exchange = self.exchange.filter(|exchange| {
                    exchange.is_backend_overdue(now) && exchange.is_overdue(now)
                })?;
                now.micros.saturating_sub(exchange.waiting_since()?)
            }
            _ => return None,
        };
        let attempt = self
            .exchange
            .and_then(|exchange| exchange.placement().attempt());
        let sent_micros = attempt.map_or(0, |attempt| attempt.sent_micros);
        Some(waited.min(now.micros.saturating_sub(sent_micros)))
    }

    pub(super) fn matches(&self, filter: &RequestFilter) -> bool {
        let [_, host, target] = self.label.strings();
        filter.id.is_none_or(|id| id == self.id())
            && filter.phase.is_none_or(|phase| Some(phase) == self.phase)
            && self.age_micros >= filter.age_min_micros
            && filter
                .group
                .as_deref()
                .is_none_or(|group| self.has_group(group))
            && filter
                .backend
                .as_deref()
                .is_none_or(|backend| self.has_backend(backend))
            && filter
                .listener
                .as_deref()
                .is_none_or(|name| name == self.listener_name())
            && filter
                .host
                .as_ref()
                .is_none_or(|wanted| host.eq_ignore_ascii_case(wanted.as_bytes()))
            && filter
                .path
                .as_ref()
                .is_none_or(|path| target.starts_with(path.as_bytes()))
            && filter.client.as_ref().is_none_or(|clients| {
                self.client()
                    .is_some_and(|client| clients.contains(client.ip()))
            })
    }

    /// Tunnels are old by design, and would hide the requests that hang. So they are listed only
    /// if the filter names their phase.
    pub(super) fn is_hidden_by(&self, filter: &RequestFilter) -> bool {
        self.phase == Some(RequestPhase::Tunnel) && filter.phase.is_none()
    }

    /// An order to close by age is about the requests in the list, not about every tunnel.
    pub(super) fn is_to_be_closed(&self, filter: &RequestFilter) -> bool {
        self.matches(filter) && (filter.age_min_micros == 0 || !self.is_hidden_by(filter))
    }

    fn has_group(&self, name: &str) -> bool {
        self.group().is_some_and(|group| **group == *name)
    }

    /// Accepts an id or an address, also after `GROUP/`. Both may have slashes: `unix:/run/a.sock`.
    fn has_backend(&self, name: &str) -> bool {
        let id = match name.split_once('/') {
            Some((group, id)) if self.has_group(group) => id,
            _ => name,
        };
        self.backend().is_some_and(|backend| backend.is_named(id))
    }

    pub(super) fn to_row(&self) -> Option<RequestInProgress> {
        let [method, host, target] = self.label.strings();
        Some(RequestInProgress {
            id: self.id().to_string(),
            age_ms: self.age_micros / 1000,
            phase: self.phase?,
            client: client_text(self.client()),
            listener: self.listener_name().to_owned(),
            method: lossy(method),
            host: lossy(host),
            target: masked_target(target),
            group: self.group().map(ToString::to_string),
            backend: self.backend().map(|backend| backend.id.to_string()),
            backend_address: self.backend().map(|backend| backend.address.to_string()),
            retries: self
                .placement
                .map_or(0, |placement| placement.attempts().retries()),
        })
    }
}
