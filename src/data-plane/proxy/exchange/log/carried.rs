//! The request of a tunnel that goes to another process, as far as it is listed and logged.

use weir_balance::route::site::RoutePosition;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_link::carrying::record::{RelayRecord, RequestRecord};
use weir_telemetry::access_log::frame::RecordStrings;
use weir_telemetry::access_log::{Readers, SiteLog};

use crate::exchange::Exchange;
use crate::upstreams::placement::{PinnedTable, Placement};

/// Returns the record of an upgraded request, whose tunnel has this placement.
pub(crate) fn describe_request(exchange: &Exchange, placement: &Placement) -> RequestRecord {
    let Exchange {
        info, summary, log, ..
    } = exchange;
    let started = summary.times.started;
    let sent = placement.attempt().map_or(0, |attempt| attempt.sent_micros);
    let route = placement.table().listener(info.listener).zip(info.route);
    let mut strings = log.record.strings();
    RequestRecord {
        route: route.map_or_else(String::new, |(listener, at)| {
            listener.route(at).name.to_string()
        }),
        named_client: info.named_client.map(|client| client.to_string()),
        head_micros: summary.times.head,
        sent_micros: sent.saturating_sub(started),
        responded_micros: summary.times.responded.saturating_sub(started),
        bytes_received: summary.bytes_received,
        bytes_sent: summary.bytes_sent,
        number: log.number,
        is_traced: log.readers.spans,
        label: log.label.strings().map(<[u8]>::to_vec).into(),
        log: by_name(&mut strings)
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| (name.to_owned(), text.to_vec()))
            .collect(),
        ..RequestRecord::default()
    }
}

/// Where a tunnel that was carried over has its place in this process.
pub(crate) struct TunnelPlace<'t> {
    pub(crate) table: &'t PinnedTable,
    pub(crate) listener: ListenerSlot,
    pub(crate) site: Option<RoutePosition>,
    pub(crate) client: Key,
    pub(crate) started_micros: u64,
    pub(crate) has_traces: bool,
}

impl TunnelPlace<'_> {
    /// Returns the exchange of the tunnel, without a placement.
    pub(crate) fn exchange(&self, relay: &RelayRecord, request: &RequestRecord) -> Exchange {
        let mut exchange = Exchange::new(PinnedTable::clone(self.table));
        let Exchange {
            info, summary, log, ..
        } = &mut exchange;
        let listener = self.table.listener(self.listener);
        let site = listener
            .zip(self.site)
            .map(|(listener, at)| listener.site(at));
        info.listener = self.listener;
        info.route = site.zip(self.site).map(|(site, rest)| {
            let mut routes = site.routes.iter();
            match routes.position(|route| *route.name == request.route) {
                Some(route) if !request.route.is_empty() => RoutePosition {
                    route: route as u32,
                    ..rest
                },
                _ => rest,
            }
        });
        let named = request.named_client.as_ref();
        info.named_client = named.and_then(|client| client.parse().ok());
        summary.status = 101;
        summary.times.started = self.started_micros;
        summary.times.head = request.head_micros;
        summary.times.responded = (self.started_micros + request.responded_micros).max(1);
        summary.times.queue = relay.into();
        summary.bytes_received = request.bytes_received;
        summary.bytes_sent = request.bytes_sent;
        log.number = request.number;
        log.label.client = info.named_client.or(relay.client_address.parse().ok());
        if let [method, host, target] = &request.label[..] {
            log.label.set(method, host, target);
        }
        log.readers = Readers::NONE;
        if !request.log.is_empty() {
            log.readers.spans = request.is_traced && self.has_traces;
            log.readers.log = site.map_or(SiteLog::Shared, |site| site.log);
            let mut strings = RecordStrings::default();
            for (name, text) in by_name(&mut strings) {
                *text = request.log.get(name).map_or(b"", Vec::as_slice);
            }
            log.record.write(&strings);
        }
        exchange.client = self.client;
        exchange
    }
}

fn by_name<'s, 'a>(strings: &'s mut RecordStrings<'a>) -> [(&'static str, &'s mut &'a [u8]); 13] {
    [
        ("method", &mut strings.method),
        ("target", &mut strings.target),
        ("host", &mut strings.host),
        ("user_agent", &mut strings.user_agent),
        ("referer", &mut strings.referer),
        ("route", &mut strings.route),
        ("shard", &mut strings.shard),
        ("trace", &mut strings.trace),
        ("client_subject", &mut strings.client_subject),
        ("client_fingerprint", &mut strings.client_fingerprint),
        ("user", &mut strings.user),
        ("request_id", &mut strings.request_id),
        ("captured", &mut strings.captured),
    ]
}
