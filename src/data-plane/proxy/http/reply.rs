//! weir's own responses: to requests that have failed, and those that the configuration gives.

use std::borrow::Cow;

use weir_balance::backends::availability::Return;
use weir_balance::backends::retry_after::retry_after;
use weir_balance::route::shard::key::RequestView;
use weir_balance::route::shard::{Reject, ShardRule};
use weir_balance::rules::{RuleError, Variables, cors, page};
use weir_balance::table::{Listener, RouteAction, Table};
use weir_base::fault::Fault;
use weir_config::Template;
use weir_http::h2::head_end;
use weir_http::proxy_protocol::begins_proxy_header;
use weir_http::{self as http, LocalReply, Method, Rejection, RejectionReason};
use weir_runtime::driver::Driver;
use weir_telemetry::access_log::Readers;
use weir_telemetry::overload::Shed;

use super::client::{HTTP2_START, is_last_request};
use super::dispatch::end_attempts;
use super::grpc;
use super::response::head::DecisionHeaders;
use super::route::incoming_request::{HeadView, IncomingRequest};
use super::route::{RouteDecision, RouteRejection};
use super::rules::{edit_response, resolve_request_id, with_variables};
use super::step::Step;
use crate::context::WorkerContext;
use crate::exchange::flow::Progress;
use crate::exchange::{BodyFilter, ClientBytes, Exchange, RejectionCause};
use crate::transport::UNEXPECTED_PROXY_HEADER;
use crate::upstreams::placement::PinnedTable;

/// A response of weir's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The reason given in its body.
    pub(crate) detail: Cow<'static, str>,
    pub(crate) fault: Fault,
    pub(crate) rejection: Option<RejectionCause>,
    /// Seconds for `Retry-After`; `None` for the usual value.
    pub(crate) retry_after: Option<u32>,
    /// True if the connection ends with it.
    pub(crate) close: bool,
}

impl From<Rejection> for Reply {
    fn from(rejection: Rejection) -> Reply {
        Reply {
            status: rejection.status,
            detail: rejection.reason.name().into(),
            fault: Fault::ClientBadRequest,
            rejection: Some(RejectionCause::Request(rejection.reason)),
            retry_after: None,
            close: true,
        }
    }
}

impl From<Fault> for Reply {
    fn from(fault: Fault) -> Reply {
        Reply {
            status: fault.status(),
            detail: fault.name().into(),
            fault,
            rejection: None,
            retry_after: None,
            close: matches!(fault, Fault::ClientTimeout | Fault::ClientBadRequest),
        }
    }
}

impl Reply {
    const fn bad_request(reason: &'static str) -> Reply {
        Reply {
            status: 400,
            detail: Cow::Borrowed(reason),
            fault: Fault::ClientBadRequest,
            rejection: Some(RejectionCause::Other(reason)),
            retry_after: None,
            close: false,
        }
    }

    /// Returns the response to a request whose head was rejected.
    #[cold]
    pub(super) fn to_unreadable(rejection: Rejection, head: &[u8]) -> Reply {
        let unexpected = if begins_proxy_header(head) {
            UNEXPECTED_PROXY_HEADER
        } else if head.starts_with(HTTP2_START) {
            "the client speaks HTTP/2: set http2 = {}"
        } else {
            return Reply::from(rejection);
        };
        Reply {
            detail: unexpected.into(),
            rejection: Some(RejectionCause::Other(unexpected)),
            ..Reply::from(rejection)
        }
    }

    /// Returns the response to a request that goes to no group.
    #[cold]
    pub(super) fn to_unrouted(decision: RouteDecision, table: &Table) -> Reply {
        match decision {
            RouteDecision::Rejected(RouteRejection::Shed) => Reply {
                close: true,
                ..Reply::from(Fault::Overload)
            },
            RouteDecision::Rejected(RouteRejection::Broken(rejection)) => Reply::from(rejection),
            RouteDecision::Ambiguous => AMBIGUOUS_PATH,
            RouteDecision::Misspelled => MISSPELLED,
            RouteDecision::Misdirected => MISDIRECTED,
            RouteDecision::Rejected(RouteRejection::Denied(denial)) => Reply {
                retry_after: denial.retry_after(),
                ..Reply::from(denial.fault())
            },
            RouteDecision::Rejected(
                RouteRejection::Unauthenticated(fault) | RouteRejection::Unread(fault),
            ) => Reply::from(fault),
            RouteDecision::BadKey(shard, reject) => {
                Reply::to_rejected_key(table.shard(shard), reject)
            }
            RouteDecision::Group(_) | RouteDecision::Local | RouteDecision::NoRoute => {
                Reply::from(Fault::NoRoute)
            }
        }
    }

    fn to_rejected_key(rule: &ShardRule, reject: Reject) -> Reply {
        let (status, fault, reason) = match reject {
            Reject::Compressed => {
                let reason = "the key is in a compressed body";
                (415, Fault::ClientBadRequest, reason)
            }
            Reject::Malformed => (400, Fault::ClientBadRequest, "the key is malformed"),
            Reject::Missing => (400, Fault::ClientBadRequest, "the key is missing"),
            Reject::Oversized if rule.source.reads_body() => {
                let reason = "the key is too long or too far into the body";
                (413, Fault::ClientBadRequest, reason)
            }
            Reject::Oversized => (400, Fault::ClientBadRequest, "the key is too long"),
            Reject::Unplaced => (404, Fault::NoRoute, "the key belongs to no group"),
        };
        Reply {
            status,
            detail: format!("shard rule {}: {reason}", rule.name).into(),
            fault,
            rejection: Some(RejectionCause::Other(reason)),
            retry_after: None,
            close: false,
        }
    }
}

/// The response to a request whose declared body is longer than its listener permits.
pub(super) const TOO_LARGE: Reply = Reply {
    status: 413,
    detail: Cow::Borrowed("request body too large"),
    fault: Fault::ClientBadRequest,
    rejection: Some(RejectionCause::Request(RejectionReason::BodyTooLarge)),
    retry_after: None,
    close: true,
};

/// The response to a request that cannot be redirected, because it has no host (HTTP/1.0) or no
/// path (`OPTIONS *`).
pub(super) const NO_URL: Reply = Reply::bad_request("no host or path to redirect to");

/// The response to a request for a site whose TLS settings have not accepted the client: the
/// handshake named another site, or the settings have changed since. Browsers then send it over
/// another connection (RFC 9110 section 15.5.20).
const MISDIRECTED: Reply = Reply {
    status: 421,
    detail: Cow::Borrowed("this site needs a TLS connection of its own"),
    fault: Fault::ClientBadRequest,
    rejection: None,
    retry_after: None,
    close: false,
};

/// The response to a request that no backend has got, after its listener or its site has left.
pub(super) const NO_LONGER_SERVED: Reply = Reply {
    status: 503,
    detail: Cow::Borrowed("this site is no longer served here"),
    fault: Fault::NoRoute,
    rejection: None,
    retry_after: None,
    close: true,
};

/// The response to a request whose path a backend may read differently.
const AMBIGUOUS_PATH: Reply = Reply::bad_request(
    "the path has a '..' segment, a backslash, or two leading slashes, or is too long to rewrite",
);

/// The response to a request whose method or header a backend may read differently.
const MISSPELLED: Reply =
    Reply::bad_request("the method is not in upper case, or the key of a rate limit is ambiguous");

/// The response to a request whose head the rules cannot change as they are configured.
pub(super) const REQUEST_RULE_FAILED: Reply =
    Reply::bad_request("a header is too long or invalid for a rule of this site");

const RESPONSE_RULE_FAILED: &str = "a rule cannot be applied to the response";

/// Queues a response of weir's own, or closes the client's connection if a response has already
/// begun, so that the client cannot take it for complete.
#[cold]
pub(super) fn respond<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    mut reply: Reply,
) -> Step {
    if reply.fault == Fault::NoBackend
        && let Some(group) = exchange.placement().group()
        && group.backends().is_empty()
    {
        reply.status = group.config().empty_status.unwrap_or(reply.status);
    }
    if let Some(cause) = reply.rejection {
        exchange.set_rejection(cause);
    }
    if !exchange.is_awaiting() || exchange.is_detached() {
        if grpc::end_call(cx, exchange, reply.fault) {
            return Step::Continue(Progress::Response);
        }
        return Step::Abort(reply.fault);
    }
    end_attempts(cx, exchange, reply.fault);
    let client = exchange.client();
    let now = cx.conns.clock.now;
    exchange.replied(reply.status, now.micros);
    exchange.set_fault(reply.fault);
    if reply.close || is_last_request(cx, client) {
        exchange.end_keep_alive();
    }
    // Jitter for `Retry-After`. The client's index makes it differ between clients that are served
    // in the same iteration, for which `now` is the same.
    let chance = (now.micros ^ u64::from(client.index())).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let date = cx.conns.clock.date();
    let written = write_reply(exchange, &reply, now.unix_micros(), chance, &date);
    let response = written.unwrap_or_else(|RuleError| replace_failed_response(cx, exchange));
    send_reply(cx, exchange, &response)
}

/// Queues the response that the configuration gives to a request.
#[cold]
pub(super) fn respond_locally<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
) -> Step {
    let view = HeadView::new(request, &cx.conns);
    let mut reply = match ConfiguredReply::for_request(request.listener, exchange, &view) {
        Ok(reply) => reply,
        Err(rejection) => return Step::respond(rejection),
    };
    let client = exchange.client();
    let has_route = exchange.info().route.is_some();
    if !has_route {
        exchange.log_mut().readers = Readers::NONE;
    }
    let is_monitor = !has_route && reply.page.is_none();
    let is_ready = !cx.listeners.ends_after_request(exchange.info().listener)
        && cx.conns.stats.not_ready.read() == 0;
    if is_monitor && !is_ready {
        reply.status = 503;
    }
    exchange.replied(reply.status, cx.conns.clock.now.micros);
    if is_last_request(cx, client) {
        exchange.end_keep_alive();
    }
    let written = reply.write(exchange, &cx.conns.clock.date());
    let response = written.unwrap_or_else(|RuleError| replace_failed_response(cx, exchange));
    send_reply(cx, exchange, &response)
}

/// Returns the response that replaces one to which a rule cannot be applied. No rule applies to it.
#[cold]
pub(super) fn replace_failed_response<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
) -> Vec<u8> {
    exchange.replace_status(500);
    exchange.set_rejection(RejectionCause::Other(RESPONSE_RULE_FAILED));
    let reply = LocalReply::new(500, RESPONSE_RULE_FAILED);
    let response = write_without_rules(exchange, reply, &cx.conns.clock.date());
    replace_body(exchange, &response);
    response
}

/// Makes the body of a response of weir's own replace that of the backend.
fn replace_body(exchange: &mut Exchange, response: &[u8]) {
    let length = head_end(response).map_or(0, |head| response.len() - head);
    exchange
        .response_mut()
        .set_filter(BodyFilter::Replace { length });
}

/// Queues a complete response of weir's own.
fn send_reply<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    response: &[u8],
) -> Step {
    replace_body(exchange, response);
    exchange.send_to_client(&mut cx.conns, cx.worker, ClientBytes::Bytes(response));
    Step::Continue(Progress::Response)
}

/// The response that the configuration gives to a request.
pub(crate) struct ConfiguredReply<'l> {
    pub(crate) status: u16,
    /// Media type and text of its body.
    pub(crate) page: Option<(&'l str, Cow<'l, str>)>,
    location: Option<Vec<u8>>,
}

impl ConfiguredReply<'_> {
    /// Returns the response to the request of `exchange`. Without a route, the request is from a
    /// monitor or an ACME CA.
    ///
    /// # Errors
    /// If the request has no URL that could be redirected.
    #[cold]
    pub(crate) fn for_request<'l>(
        listener: &'l Listener,
        exchange: &Exchange,
        request: &impl RequestView,
    ) -> Result<ConfiguredReply<'l>, Reply> {
        let route = exchange.info().route.map(|at| listener.route(at));
        if route.is_some_and(|route| route.handles_preflight(request)) {
            return Ok(ConfiguredReply {
                status: cors::PREFLIGHT_STATUS,
                page: None,
                location: None,
            });
        }
        let (status, page) = match route.and_then(|route| route.action.as_ref()) {
            Some(RouteAction::Redirect(redirect)) => (redirect.status, None),
            Some(RouteAction::Return(fixed)) => {
                let page = fixed
                    .page()
                    .map(|(kind, text)| (kind, render(exchange, fixed.status, kind, text)));
                (fixed.status, page)
            }
            _ => {
                let own = listener.own_paths.as_ref();
                let response = own.and_then(|own| own.response(request.path()));
                (200, response.map(|text| ("text/plain", text.into())))
            }
        };
        let redirect = route.and_then(|route| route.redirect.as_deref());
        let location = redirect.map(|redirect| redirect.location(request).ok_or(NO_URL));
        Ok(ConfiguredReply {
            status,
            page,
            location: location.transpose()?,
        })
    }

    /// Returns the response as it is sent.
    #[cold]
    pub(crate) fn write(&self, exchange: &Exchange, date: &[u8; 29]) -> Result<Vec<u8>, RuleError> {
        let reply = LocalReply {
            page: self.page.as_ref().map(|(kind, text)| (*kind, &**text)),
            location: self.location.as_deref(),
            ..LocalReply::new(self.status, "")
        };
        write_local(exchange, reply, date)
    }
}

/// Returns the response to a request that failed, which ends `exchange`.
#[cold]
pub(super) fn write_reply(
    exchange: &Exchange,
    reply: &Reply,
    unix_micros: u64,
    chance: u64,
    date: &[u8; 29],
) -> Result<Vec<u8>, RuleError> {
    let page = exchange.listener().and_then(|listener| {
        let mut pages = listener.error_pages(exchange.info().route).iter();
        pages.find(|page| page.status.contains(&reply.status))
    });
    let page = page.map(|page| {
        let (kind, text) = page.page();
        (kind, render(exchange, reply.status, kind, text))
    });
    let rejection = exchange.facts().and_then(|facts| facts.rejection());
    let rejection_page = rejection.and_then(|rejection| rejection.page.as_ref());
    let login = rejection.and_then(|rejection| rejection.login.as_ref());
    let login = login.map(|url| with_variables(exchange, |values| page::login_url(url, values)));
    let reply = LocalReply {
        location: login.as_deref(),
        page: rejection_page
            .map(|(kind, text)| (&**kind, &**text))
            .or(page.as_ref().map(|(kind, text)| (*kind, &**text))),
        grpc_status: exchange.info().grpc.map(|_| grpc::reply_status(reply)),
        is_about_proxy: matches!(reply.rejection, Some(RejectionCause::Request(_))),
        retry_after: reply.retry_after.or_else(|| {
            (reply.status == 503)
                .then(|| retry_after_seconds(exchange, reply.fault, unix_micros / 1000, chance))
        }),
        ..LocalReply::new(reply.status, &reply.detail)
    };
    write_local(exchange, reply, date)
}

/// Returns the text of a page of this media type, with the values of its variables.
fn render<'p>(exchange: &Exchange, status: u16, kind: &str, text: &'p Template) -> Cow<'p, str> {
    with_variables(exchange, |variables| {
        page::render(
            kind,
            text,
            &Variables {
                status,
                ..*variables
            },
        )
    })
}

/// Returns a local response after the rules of its exchange.
fn write_local(
    exchange: &Exchange,
    reply: LocalReply<'_>,
    date: &[u8; 29],
) -> Result<Vec<u8>, RuleError> {
    let written = write_without_rules(exchange, reply, date);
    match exchange.facts() {
        Some(facts) => edit_response(exchange, facts, written),
        None => Ok(written),
    }
}

/// Returns a local response with the fields that all responses of its exchange have.
fn write_without_rules(exchange: &Exchange, reply: LocalReply<'_>, date: &[u8; 29]) -> Vec<u8> {
    let wants_id = exchange.listener().is_some_and(|l| l.config.request_id);
    let mut digits = [0; 16];
    let id =
        (wants_id && exchange.log().number != 0).then(|| resolve_request_id(exchange, &mut digits));
    let mut marks = DecisionHeaders::for_response(exchange, false);
    let mut room = None;
    let response = LocalReply {
        close: exchange.persistence().is_over(),
        head_only: exchange.info().method == Method::Head,
        request_id: id,
        own: marks.as_mut().map_or(&[], |marks| marks.fields(&mut room)),
        version: exchange.info().version,
        ..reply
    };
    let mut written = Vec::new();
    http::write_local_reply(&mut written, &response, date);
    written
}

/// Returns the value of `Retry-After` in seconds. It is 1 if a retry may succeed at any moment, as
/// with a full group.
fn retry_after_seconds(exchange: &Exchange, fault: Fault, unix_millis: u64, chance: u64) -> u32 {
    let awaited = match fault {
        Fault::BreakerOpen => Some(Return::Breaker),
        Fault::NoBackend => Some(Return::Backend),
        _ => None,
    };
    let (Some(awaited), Some(group)) = (awaited, exchange.placement().group()) else {
        return 1;
    };
    retry_after(group.standing().returns(awaited), unix_millis, chance >> 32)
}

/// Returns the response to a request that is not sent to a backend because of this decision, or
/// because its body is too long.
#[cold]
pub(super) fn early_rejection<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &Exchange,
    table: &PinnedTable,
    decision: RouteDecision,
) -> Reply {
    let reply = Reply::to_unrouted(decision, table);
    match decision {
        RouteDecision::Rejected(RouteRejection::Shed) => cx.pressure.count_shed(Shed::Responded),
        RouteDecision::Rejected(RouteRejection::Denied(_)) => {}
        RouteDecision::Rejected(RouteRejection::Unauthenticated(_)) => {
            let rejection = exchange.facts().and_then(|facts| facts.rejection());
            return Reply {
                status: rejection.map_or(reply.status, |rejection| rejection.status),
                ..reply
            };
        }
        _ if exchange.request().body().is_oversized() => return TOO_LARGE,
        _ => {}
    }
    reply
}
