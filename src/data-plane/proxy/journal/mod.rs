//! The records of finished requests and connections: counters, log, traces.

pub(super) mod rejections;
pub(super) mod shard_keys;
pub(super) mod trace;
pub(super) mod trials;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weir_balance::admission::access::DeniedBy;
use weir_balance::admission::identity::HeaderFilter;
use weir_balance::backends::sticky::Sticky;
use weir_balance::route::site::EndedRequest;
use weir_balance::table::{Group, Listener};
use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::fault::Fault;
use weir_base::id::{ListenerSlot, WorkerId};
use weir_base::tls_suite::TlsSuite;
use weir_config::CertificateField;
use weir_http::{RequestHead, ResponseHead, UnreadableRequest, Version};
use weir_state::RequestSums;
use weir_telemetry::access_log::frame::RecordStrings;
use weir_telemetry::access_log::record_builder::RecordBuilder;
use weir_telemetry::access_log::{
    AccessLogSender, AccessRecord, Reached, Readers, SiteLog, Stickiness,
};
use weir_telemetry::outcome::{Outcome, OutcomeKind};
use weir_telemetry::stats::WorkerStats;
use weir_telemetry::top::shard_keys::ShardKeyCounts;
use weir_telemetry::top::{LimitedClient, TopCounts};
use weir_tls::ClientCertificate;

use self::rejections::RecentRejections;
use self::trace::{Trace, Traces};
use self::trials::TrialRequests;
use crate::exchange::{Exchange, RequestFacts, RequestLog};
use crate::transport::clock::{IterationSample, LoopTime};
use crate::upstreams::placement::Placement;

/// Numbers of messages that a worker has passed on.
#[derive(Clone, Copy, Default)]
pub(super) struct ForwardedMessages {
    pub(super) requests: u64,
    pub(super) responses: u64,
}

/// Counts, logs and traces the requests and connections of a worker.
pub(super) struct Journal {
    worker: WorkerId,
    seed: u64,
    /// Number of request ids created so far.
    requests: u64,
    log: Option<AccessLogSender>,
    /// True if the log has headers of responses.
    captures_responses: bool,
    traces: Option<Traces>,
    pub(super) trial_requests: TrialRequests,
    pub(super) forwarded: ForwardedMessages,
    stats: Arc<WorkerStats>,
    pub(super) top: TopCounts,
    pub(super) shard_keys: ShardKeyCounts,
    pub(super) rejected: RecentRejections,
}

impl Journal {
    /// Creates a journal; of the traces that begin here, one in `sample` is recorded.
    pub(super) fn new(
        worker: WorkerId,
        seed: u64,
        log: Option<AccessLogSender>,
        sample: Option<u32>,
        stats: Arc<WorkerStats>,
    ) -> Journal {
        Journal {
            worker,
            seed,
            requests: 0,
            captures_responses: log
                .as_ref()
                .is_some_and(|log| !log.captured().response.is_empty()),
            log,
            traces: sample.map(|sample| Traces::new(seed, sample)),
            trial_requests: TrialRequests::default(),
            forwarded: ForwardedMessages::default(),
            stats,
            top: TopCounts::new(seed),
            shard_keys: ShardKeyCounts::default(),
            rejected: RecentRejections::default(),
        }
    }

    /// Takes over the settings of the access log if a reload has changed them.
    #[inline]
    pub(super) fn follow_log_settings(&mut self) {
        if let Some(log) = &mut self.log
            && unlikely(log.follow_settings())
        {
            self.captures_responses = !log.captured().response.is_empty();
        }
    }

    /// Reports whether there is a log for what belongs to no site.
    #[inline]
    pub(super) fn is_logging(&self) -> bool {
        self.is_reportable(Readers::default())
    }

    /// Whether an exchange may appear in the log or among the traces.
    #[inline]
    pub(super) fn is_reportable(&self, readers: Readers) -> bool {
        self.log.as_ref().is_some_and(|log| log.may_log(readers))
    }

    /// Begins the record of a request: its number, its trace, and the strings of its head. `shard`
    /// is the rule that routed it.
    #[inline(always)]
    pub(super) fn begin(
        &mut self,
        exchange: &mut Exchange,
        listener: &Listener,
        head: &RequestHead<'_, '_>,
        filter: HeaderFilter<'_>,
        shard: Option<&str>,
    ) -> Option<Trace> {
        let (info, log) = exchange.info_and_log_mut();
        let trace = self.traces.as_mut().map(|traces| {
            let may_decide = filter.is_trusted || listener.clients.trusted_proxies.is_empty();
            traces.start_trace(head, may_decide)
        });
        let sampled = trace.filter(|trace| trace.context.is_sampled());
        let readers = Readers {
            spans: sampled.is_some(),
            log: info
                .route
                .map_or(SiteLog::Shared, |at| listener.site(at).log),
            ..Readers::default()
        };
        let is_reportable = self.is_reportable(readers);
        // A log that is started later does not get this request, whose strings are not copied.
        log.readers = if is_reportable {
            readers
        } else {
            Readers::NONE
        };
        if unlikely(listener.config.request_id || is_reportable) {
            log.number = self.next_number();
        }
        if is_reportable {
            let client = info.certificate.as_deref();
            let facts = info.facts.as_deref();
            let route = info.route.map(|at| &*listener.route(at).name);
            let record = &mut log.record;
            write_strings(record, head, route, shard, client, facts, sampled);
            for name in self
                .log
                .iter()
                .flat_map(|sender| &sender.captured().request)
            {
                record.capture(filter.logged(name, head.field(name)).unwrap_or_default());
            }
        }
        trace
    }

    /// Begins the record of a request whose head is invalid or incomplete: `head` is what has
    /// arrived.
    #[cold]
    pub(super) fn begin_unreadable(&mut self, log: &mut RequestLog, head: &[u8]) {
        let seen = UnreadableRequest::new(head);

        log.number = self.next_number();
        log.record.write(&RecordStrings {
            method: seen.method,
            target: seen.target,
            host: seen.host,
            ..RecordStrings::default()
        });
    }

    /// Copies the response headers that the access log shows.
    #[inline]
    pub(super) fn capture(&self, record: &mut RecordBuilder, head: &ResponseHead<'_, '_>) {
        if unlikely(self.captures_responses) {
            for name in self.log.iter().flat_map(|log| &log.captured().response) {
                record.capture(head.field(name).unwrap_or_default());
            }
        }
    }

    /// Takes the access log, for a worker that takes over.
    pub(super) fn take_log(&mut self) -> Option<AccessLogSender> {
        self.log.take()
    }

    /// Returns a request id. A worker never repeats one, and its random seed keeps the ids of other
    /// workers and of earlier runs apart.
    fn next_number(&mut self) -> u64 {
        self.requests += 1;
        // An odd multiplier makes this a bijection of the counter.
        self.seed
            .wrapping_add(self.requests.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    /// Records the duration of a loop iteration for all messages that were passed on in it: those
    /// since `before`.
    #[cold]
    pub(super) fn record_forwarding(&self, sample: IterationSample, before: ForwardedMessages) {
        let IterationSample { micros, weight } = sample;
        let now = self.forwarded;
        let stats = &self.stats.forwarding;
        let requests = now.requests - before.requests;
        stats.to_backend.record_many(micros, requests * weight);
        let responses = now.responses - before.responses;
        stats.to_client.record_many(micros, responses * weight);
    }

    pub(super) fn has_traces(&self) -> bool {
        self.traces.is_some()
    }

    /// Counts and logs a finished exchange. `relayed` is the number of bytes that the client has
    /// sent through its tunnel, which were counted as they passed.
    #[inline(always)]
    pub(super) fn record(
        &mut self,
        exchange: &mut Exchange,
        now: LoopTime,
        relayed: u64,
        client: impl Fn() -> (Option<SocketAddr>, Option<TlsSuite>),
    ) {
        let duration = now.micros.saturating_sub(exchange.summary().times.started);
        if let Some(listener) = exchange.listener() {
            let summary = exchange.summary();
            let outcome = summary.outcome().kind();
            let stats = listener.stats.for_worker(self.worker);
            stats.latency.record_micros(duration);
            stats
                .head_latency
                .record_micros(summary.times.until_response(now.micros));
            stats.bytes_received.add(summary.bytes_received);
            let request = EndedRequest {
                route: exchange.info().route,
                backend: exchange.placement().backend(),
                client: exchange.log().label.client.into(),
                status: summary.status,
                outcome,
            };
            request.count(listener, self.worker);
            self.stats
                .phases
                .upstream_micros
                .add(upstream_micros(exchange, now.micros));
            if let Some(fault) = unlikely(summary.fault) {
                stats.faults[fault as usize].inc();
                if exchange.summary().times.responded == 0 {
                    let placement = exchange.placement();
                    placement.report_unserved(fault, exchange.priority(), now.unix_micros());
                }
            }
            if let Some(trial) = unlikely(listener.trial.as_ref()) {
                self.trial_requests
                    .count(&trial.state, exchange, outcome, now.micros);
            }
            self.count_request(exchange, outcome, now.micros);
            if unlikely(!self.shard_keys.is_empty()) {
                shard_keys::count_exchange(&mut self.shard_keys, exchange, now.micros);
            }
        }
        let times = exchange.summary().times;
        let connect = connect_micros(exchange).unwrap_or(0);
        self.stats
            .phases
            .record(times.head, times.queue.micros, connect);
        if self.is_reportable(exchange.log().readers) {
            let (client, tls) = client();
            if let Some(client) = exchange.info().named_client.or(client) {
                let mut record = record_of_exchange(exchange, client, tls, duration, now);
                record.bytes_received += relayed;
                self.push(&record, &mut exchange.log_mut().record);
            }
        }
    }

    /// Counts a request for its client, host, path and backend.
    #[inline(always)]
    fn count_request(&mut self, exchange: &Exchange, outcome: OutcomeKind, now_micros: u64) {
        let summary = exchange.summary();
        let is_stream = summary.status == 101 || exchange.response().has_messages();
        let sums = RequestSums {
            requests: 1,
            errors: u64::from(outcome != OutcomeKind::Served),
            bytes: summary.bytes_received + summary.bytes_sent,
            micros: if is_stream {
                summary.times.until_response(now_micros)
            } else {
                now_micros.saturating_sub(summary.times.started)
            },
        };
        self.count_ends(exchange.log().label.client, exchange.placement(), sums);
        if !exchange.log().label.is_unreadable() {
            let [_, host, target] = exchange.log().label.strings();
            self.top.count_url(host, target, sums);
        }
    }

    /// Counts a request or a TCP connection for its client and its backend.
    #[inline(always)]
    pub(super) fn count_ends(
        &mut self,
        client: Option<SocketAddr>,
        placement: &Placement,
        sums: RequestSums,
    ) {
        if let Some(client) = client {
            self.top.count_client(client.ip(), sums);
        }
        if let Some(backend) = placement.backend() {
            self.top.count_backend(backend.slot, backend.identity, sums);
        }
    }

    /// Counts a request or a connection that was denied, if a rate limit has denied it.
    pub(super) fn count_denied(&mut self, client: Option<IpAddr>, denied: DeniedBy) {
        if let Some((client, counter)) = client.zip(denied.counter) {
            self.top.count_limited(LimitedClient {
                client,
                limit: counter.limit,
                counter: counter.hash,
            });
        }
    }

    /// Logs a client that was rejected before its first request; `name` is the server name that it
    /// wanted.
    pub(super) fn record_rejected(&mut self, record: &AccessRecord, reason: &str, name: &str) {
        let mut strings = RecordBuilder::default();
        strings.write(&RecordStrings {
            host: name.as_bytes(),
            ..RecordStrings::default()
        });
        strings.reject(reason);
        self.push(record, &mut strings);
    }

    pub(super) fn push(&mut self, record: &AccessRecord, strings: &mut RecordBuilder) {
        let Some(log) = self.log.as_mut() else { return };
        if !log.push(record, strings) {
            self.stats.log_dropped.inc();
        }
    }
}

fn connect_micros(exchange: &Exchange) -> Option<u64> {
    let attempt = exchange.placement().attempt()?;
    attempt.connect_micros().map(u64::from)
}

/// Returns the time from the dispatch to the last backend until its response, or else until now.
#[inline]
fn upstream_micros(exchange: &Exchange, now_micros: u64) -> u64 {
    let end = exchange.summary().times.wait_end(now_micros);
    let attempt = exchange.placement().attempt();
    attempt.map_or(0, |attempt| end.saturating_sub(attempt.sent_micros))
}

fn record_of_exchange(
    exchange: &Exchange,
    client: SocketAddr,
    tls: Option<TlsSuite>,
    duration_micros: u64,
    now: LoopTime,
) -> AccessRecord {
    let attempt = exchange.placement().attempt();
    let begun = exchange.summary().times.started + exchange.summary().times.head;
    let sent = attempt.map_or(begun, |attempt| attempt.sent_micros);
    AccessRecord {
        ended_unix_micros: now.unix_micros(),
        listener: exchange.info().listener,
        client,
        group: exchange.placement().group().map(Group::slot),
        backend: exchange.placement().backend().map(|backend| backend.slot),
        status: exchange.summary().status,
        version: exchange.info().version,
        tls,
        retries: exchange.placement().attempts().retries(),
        bytes_received: exchange.summary().bytes_received,
        bytes_sent: exchange.summary().bytes_sent,
        body_bytes_sent: exchange.response().bytes_sent(),
        duration_micros,
        upstream_micros: upstream_micros(exchange, now.micros),
        head_micros: exchange.summary().times.head,
        queue_micros: exchange.summary().times.queue.micros,
        queue_reason: exchange.summary().times.queue.reason,
        connect_micros: connect_micros(exchange),
        handed_micros: sent.saturating_sub(exchange.summary().times.started),
        reached: reached(exchange),
        reason: attempt.map_or(SelectionReason::Nobody, |attempt| attempt.reason()),
        readers: exchange.log().readers,
        stickiness: stickiness(exchange),
        epoch: exchange.placement().epoch().0,
        fault: exchange.summary().fault,
        outcome: exchange.summary().outcome().kind(),
        request_number: exchange.log().number,
    }
}

/// Returns how far the request got.
fn reached(exchange: &Exchange) -> Reached {
    match (exchange.summary().fault, exchange.placement().backend()) {
        (None, _) => Reached::End,
        (Some(_), None) if exchange.summary().times.queue.micros > 0 => Reached::Queue,
        (Some(_), None) if exchange.log().label.is_unreadable() => Reached::Head,
        (Some(_), None) => Reached::Route,
        (Some(_), Some(_)) if connect_micros(exchange).is_none() => Reached::Connect,
        (Some(_), Some(_)) if exchange.summary().times.responded == 0 => Reached::Response,
        (Some(_), Some(_)) => Reached::Body,
    }
}

fn stickiness(exchange: &Exchange) -> Stickiness {
    let placement = exchange.placement();
    let sticky = placement
        .group()
        .and_then(|group| group.placement().sticky.as_ref());
    let backend = placement.attempt().map(|attempt| attempt.backend());
    let named = placement.affinity().preferred;
    Stickiness {
        looked: backend.is_some() && matches!(sticky, Some(Sticky::Cookie(_))),
        named: named.is_some(),
        moved: named != backend,
    }
}

/// Returns the record of a connection that began at `began_micros` and has carried nothing. Its
/// status is 0.
pub(super) fn record_of_connection(
    listener: ListenerSlot,
    client: SocketAddr,
    fault: Option<Fault>,
    began_micros: u64,
    now: LoopTime,
) -> AccessRecord {
    AccessRecord {
        ended_unix_micros: now.unix_micros(),
        listener,
        client,
        group: None,
        backend: None,
        status: 0,
        version: Version::Http11,
        tls: None,
        retries: 0,
        bytes_received: 0,
        bytes_sent: 0,
        body_bytes_sent: 0,
        duration_micros: now.micros.saturating_sub(began_micros),
        upstream_micros: 0,
        head_micros: 0,
        queue_micros: 0,
        queue_reason: None,
        connect_micros: None,
        handed_micros: 0,
        reached: Reached::Head,
        reason: SelectionReason::Nobody,
        readers: Readers::default(),
        stickiness: Stickiness::default(),
        epoch: 0,
        fault,
        outcome: Outcome::new(0, fault, false).kind(),
        request_number: 0,
    }
}

fn write_strings(
    record: &mut RecordBuilder,
    head: &RequestHead<'_, '_>,
    route: Option<&str>,
    shard: Option<&str>,
    client: Option<&ClientCertificate>,
    facts: Option<&RequestFacts>,
    trace: Option<Trace>,
) {
    let trace = trace.map(|trace| trace.context.to_raw());

    let id = facts.and_then(|facts| facts.request_id.as_deref());
    let grant = facts.and_then(RequestFacts::grant);
    record.write(&RecordStrings {
        method: head.method_text(),
        target: head.target(),
        host: head.host(),
        user_agent: head.field("user-agent").unwrap_or_default(),
        referer: head.field("referer").unwrap_or_default(),
        route: route.unwrap_or_default().as_bytes(),
        shard: shard.unwrap_or_default().as_bytes(),
        trace: trace.as_ref().map_or(b"", |raw| &raw[..]),
        client_subject: certificate_text(client, CertificateField::Subject),
        client_fingerprint: certificate_text(client, CertificateField::Fingerprint),
        user: grant.map_or(b"", |grant| grant.user.as_bytes()),
        request_id: id.unwrap_or_default(),
        captured: b"",
        rejection: b"",
    });
}

fn certificate_text(client: Option<&ClientCertificate>, field: CertificateField) -> &[u8] {
    client.map_or(b"", |client| client.field(field).as_bytes())
}
