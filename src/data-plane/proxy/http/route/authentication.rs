//! Authentication in a worker: keeps a request waiting until there is a result, and writes the
//! request to the service of `forward_auth`.
//!
//! While a request waits, its head stays in the buffer of its client, and nothing more is read from
//! that client. Once there is a result, the head is parsed and routed again. The result counts only
//! if the route still has the authentication that was asked.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use weir_balance::admission::access::Denial;
use weir_balance::admission::authentication::{
    AuthGrant, AuthResult, AuthRules, Credentials, PasswordAttempt, PasswordCache, PasswordId,
    with_headers,
};
use weir_balance::admission::identity::is_credential;
use weir_balance::route::decision::Passage;
use weir_balance::route::shard::key::RequestView as _;
use weir_balance::route::site::RoutePosition;
use weir_balance::rules::head::HeadText;
use weir_balance::rules::{RuleError, Variables, is_same};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_config::{AuthProtocol, Authentication, ForwardAuth};
use weir_http::{self as http, Forwarding, RequestEdits};
use weir_link::authentication::{AuthQuestion, AuthReplies, Authenticator, Evidence};
use weir_runtime::driver::Driver;
use weir_telemetry::access_log::line_buffer::IP_BYTES_MAX;

use super::RouteRejection;
use super::incoming_request::{HeadView, IncomingRequest};
use crate::context::WorkerContext;
use crate::exchange::{AUTHENTICATION_WAIT, Exchange};
use crate::http::request::address_text;
use crate::transport::{Connections, Role, Roles};

/// The pending questions of a worker, and the passwords that it has found to be correct.
pub(crate) struct Authentications {
    service: Arc<dyn Authenticator>,
    replies: AuthReplies,
    /// The number of questions without a result.
    pending: u32,
    last_number: u64,
    passwords: PasswordCache,
}

/// The authentication of a request that has not begun.
pub(crate) struct PendingAuthentication {
    /// The rules that were asked.
    rules: Arc<AuthRules>,
    number: u64,
    /// The entry to cache if the password is correct.
    password: Option<(Arc<AuthRules>, PasswordId)>,
    /// `None` while the request waits.
    result: Option<AuthResult>,
    /// Whether its route has `ignore_client_abort`.
    outlives_client: bool,
    /// Whether the rate limits that follow the login have counted the request.
    is_counted: bool,
}

impl Authentications {
    pub(crate) fn new(service: Arc<dyn Authenticator>, waker: Waker, seed: u64) -> Self {
        Authentications {
            service,
            replies: AuthReplies::new(waker),
            pending: 0,
            last_number: 0,
            passwords: PasswordCache::new(seed),
        }
    }

    /// Whether requests wait for results.
    #[inline]
    pub(crate) fn is_waiting(&self) -> bool {
        self.pending > 0
    }

    /// Whether there are results.
    #[inline]
    pub(crate) fn has_results(&self) -> bool {
        self.pending > 0 && !self.replies.is_empty()
    }

    /// Stores the next result with the client that waits for it, and returns that client.
    pub(crate) fn next_completed<D: Driver>(&mut self, conns: &mut Connections<D>) -> Option<Key> {
        loop {
            let ((key, number), result) = self.replies.pop()?;
            self.pending = self.pending.saturating_sub(1);
            let now = conns.clock.now.unix_micros();
            if matches!(conns.find_role(key), Some(Role::Client(_)))
                && let Some(client) = conns.client(key)
                && let Some(pending) = &mut client.authentication
                && pending.finish(number, result, &mut self.passwords, now)
            {
                return Some(key);
            }
        }
    }

    /// Asks for a result. Returns `Failed` at once if there are too many questions.
    fn ask(&mut self, rules: &Arc<AuthRules>, key: Key, evidence: Evidence) -> Option<AuthResult> {
        let question = AuthQuestion {
            rules: Arc::clone(rules),
            evidence,
            replies: self.replies.clone(),
            id: (key, self.last_number),
        };
        if self.service.ask(question) {
            self.pending += 1;
            None
        } else {
            Some(AuthResult::Failed)
        }
    }
}

impl PendingAuthentication {
    /// Returns the authentication that the request of an exchange has passed, to route it again.
    pub(super) fn passed_by(exchange: &Exchange) -> Option<Box<PendingAuthentication>> {
        let route = exchange.matched_route()?;
        let grant = exchange.facts()?.grant()?;
        Some(Box::new(PendingAuthentication {
            rules: Arc::clone(route.authentication.as_ref()?),
            number: 0,
            password: None,
            result: Some(AuthResult::Admitted(Arc::clone(grant))),
            outlives_client: route.ignores_client_abort,
            is_counted: true,
        }))
    }

    /// Records that the rate limits that follow the login count the request. Returns false if they
    /// have already done so.
    pub(super) fn count_once(&mut self) -> bool {
        !std::mem::replace(&mut self.is_counted, true)
    }

    /// Returns the longest time that the request may wait; `None` if it has a result.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.result.is_none().then_some(AUTHENTICATION_WAIT)
    }

    /// Reports whether the request goes on if its client has left meanwhile.
    pub(crate) fn outlives_client(&self) -> bool {
        self.outlives_client
    }

    /// Reports whether the request may not pass, and gets the response of the authentication.
    pub(crate) fn is_rejected(&self) -> bool {
        matches!(self.result, Some(AuthResult::Rejected(_)))
    }

    /// Rejects the request, because it has waited too long.
    pub(crate) fn give_up(&mut self) {
        self.result.get_or_insert(AuthResult::Failed);
    }

    /// Stores the result of question `number`; returns false if the request does not wait for it.
    fn finish(
        &mut self,
        number: u64,
        result: AuthResult,
        passwords: &mut PasswordCache,
        now_micros: u64,
    ) -> bool {
        if self.number != number || self.result.is_some() {
            return false;
        }
        if let (AuthResult::Admitted(_), Some((rules, id))) = (&result, self.password.take()) {
            passwords.insert(&rules, id, now_micros);
        }
        self.result = Some(result);
        true
    }

    /// Returns the result, if it is that of these rules.
    pub(crate) fn into_result_for(self, rules: &AuthRules) -> Option<AuthResult> {
        let result = self.result?;
        (self.rules.method == rules.method).then_some(result)
    }

    fn passage(&self) -> Passage<RouteRejection> {
        match &self.result {
            None => Passage::Waits,
            Some(AuthResult::Admitted(_)) => Passage::Passes,
            Some(AuthResult::Rejected(_)) => rejected(Fault::Unauthorized),
            Some(AuthResult::Denied(denial)) => Passage::Rejected(RouteRejection::Denied(*denial)),
            Some(AuthResult::Failed) => rejected(Fault::AuthUnavailable),
        }
    }
}

fn rejected(fault: Fault) -> Passage<RouteRejection> {
    Passage::Rejected(RouteRejection::Unauthenticated(fault))
}

/// Checks whether a request may pass the authentication of its route. The first call for a request
/// asks for the result; the next call, after the result has arrived, returns it.
#[cold]
pub(crate) fn check<D: Driver>(
    cx: &mut WorkerContext<D>,
    authentications: &mut Authentications,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
) -> Passage<RouteRejection> {
    let rules = route.and_then(|at| request.listener.route(at).authentication.as_ref());
    let Some(client) = cx.conns.client(request.client) else {
        return rejected(Fault::AuthUnavailable);
    };
    client
        .authentication
        .take_if(|begun| rules.is_none_or(|rules| rules.method != begun.rules.method));
    let Some(rules) = rules else {
        return Passage::Passes;
    };
    if let Some(begun) = &client.authentication {
        return begun.passage();
    }
    let is_counted = client.exchange.is_some();
    authentications.last_number += 1;
    let mut password = None;
    let result = match &rules.method {
        Authentication::Basic(_) => {
            check_password(cx, authentications, request, rules, &mut password)
        }
        Authentication::Forward(forward) => match write_question(cx, request, forward) {
            Ok(question) => authentications.ask(rules, request.client, Evidence::Request(question)),
            Err(RuleError) => Some(AuthResult::Failed),
        },
    };
    let authentication = PendingAuthentication {
        rules: Arc::clone(rules),
        number: authentications.last_number,
        password,
        result,
        is_counted,
        outlives_client: route.is_some_and(|at| request.listener.route(at).ignores_client_abort),
    };
    let passage = authentication.passage();
    if let Some(client) = cx.conns.client(request.client) {
        client.authentication = Some(Box::new(authentication));
    }
    passage
}

/// Returns the result of the login of this route, if the request has passed it.
#[inline(always)]
pub(crate) fn grant<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
) -> Option<Arc<AuthGrant>> {
    if !unlikely(request.listener.has_access_rules) {
        return None;
    }
    let rules = request.listener.route(route?).authentication.as_ref()?;
    let pending = cx.conns.client(request.client)?.authentication.as_ref()?;
    match &pending.result {
        Some(AuthResult::Admitted(grant)) if pending.rules.method == rules.method => {
            Some(Arc::clone(grant))
        }
        _ => None,
    }
}

/// Returns the result for a name and a password, if it is known; otherwise asks for it.
fn check_password<D: Driver>(
    cx: &mut WorkerContext<D>,
    authentications: &mut Authentications,
    request: &IncomingRequest<'_, '_, '_>,
    rules: &Arc<AuthRules>,
    password: &mut Option<(Arc<AuthRules>, PasswordId)>,
) -> Option<AuthResult> {
    let mut values = request.head.fields_named("authorization");
    let credentials = match (values.next(), values.next()) {
        (Some(value), None) => Credentials::parse(value),
        _ => None,
    };
    let Some(credentials) = credentials else {
        return Some(rules.ask_for_password());
    };
    let Some(client) = HeadView::new(request, &cx.conns).client() else {
        // The connection has already ended.
        return Some(AuthResult::Denied(Denial::Address));
    };
    let attempt = PasswordAttempt {
        credentials,
        client,
        unix_micros: cx.conns.clock.now.unix_micros(),
    };
    let passwords = &mut authentications.passwords;
    if let Some(result) = passwords.decide(rules, &attempt) {
        return Some(result);
    }
    *password = Some((Arc::clone(rules), passwords.id_at_address(rules, &attempt)));
    authentications.ask(rules, request.client, Evidence::Password(attempt))
}

/// Fields that are not sent to the service that decides: they frame the request, make the response
/// conditional or compressed, or could contradict the fields that weir adds. Some services prefer
/// the `X-Original-*` fields, which nginx sets, to weir's.
const LEFT_OUT: [&str; 23] = [
    "accept-encoding",
    "connection",
    "content-length",
    "expect",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "max-forwards",
    "range",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "x-forwarded-host",
    "x-forwarded-method",
    "x-forwarded-uri",
    "x-original-host",
    "x-original-method",
    "x-original-uri",
    "x-original-url",
    "x-rewrite-url",
];

/// Reports whether the service may see the client's header of this name.
fn is_visible_to_service(request: &IncomingRequest<'_, '_, '_>, name: &str) -> bool {
    is_credential(name) || !request.filter().hides(name)
}

/// Reports whether the service gets this line of a head that weir has written.
fn is_for_service(request: &IncomingRequest<'_, '_, '_>, line: &[u8]) -> bool {
    let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
    let is_own = matches!(name, b"X-Forwarded-For" | b"X-Forwarded-Proto");
    is_own
        || !LEFT_OUT.iter().any(|known| is_same(name, known.as_bytes()))
            && str::from_utf8(name).is_ok_and(|name| is_visible_to_service(request, name))
}

/// Returns the request that asks the service of `forward_auth` whether `request` may pass.
fn write_question<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    forward: &ForwardAuth,
) -> Result<Vec<u8>, RuleError> {
    let IncomingRequest {
        source,
        listener,
        head,
        ..
    } = *request;
    let client = source
        .client
        .or_else(|| cx.conns.remember_address(request.client));
    let has_proxies = !listener.trusted_proxies.is_empty();
    let mut text = [0; IP_BYTES_MAX];
    let edits = RequestEdits {
        host: "",
        forwarding: Forwarding::XForwarded,
        // The service gets only the address that weir has found, without what the client itself
        // wrote in `X-Forwarded-For`.
        trust_forwarded: false,
        client_header: has_proxies.then_some(&listener.config.client_address_header),
        client: address_text(client, &mut text),
        named_client: "",
        proto: source.scheme(head),
        client_certificate: None,
        via: None,
        request_id: None,
        trace: None,
    };
    let mut canonical = Vec::with_capacity(head.head_len());
    http::write_request(&mut canonical, head, &edits);
    let mut lines = canonical.split_inclusive(|byte| *byte == b'\n');
    let start = lines.next().unwrap_or_default();
    let target = start.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    let url = &forward.url;
    let mut question = match forward.protocol {
        AuthProtocol::AuthRequest => {
            format!("GET {} HTTP/1.1\r\nHost: {}\r\n", url.path, url.authority).into_bytes()
        }
        AuthProtocol::ExtAuthz => [
            head.method_text(),
            b" ",
            url.path.trim_end_matches('/').as_bytes(),
            target,
            b" HTTP/1.1\r\nHost: ",
            head.authority(),
            b"\r\nContent-Length: 0\r\n",
        ]
        .concat(),
    };
    for (name, value) in [
        ("X-Forwarded-Method", head.method_text()),
        ("X-Forwarded-Host", head.authority()),
        ("X-Forwarded-Uri", target),
    ] {
        question.extend_from_slice(name.as_bytes());
        question.extend_from_slice(b": ");
        question.extend_from_slice(value);
        question.extend_from_slice(b"\r\n");
    }
    for line in lines.filter(|line| is_for_service(request, line)) {
        question.extend_from_slice(line);
    }
    if forward.send_header.is_empty() {
        return Ok(question);
    }
    let view = HeadView::new(request, &cx.conns);
    let copy = request.head_with(head.fields_where(|name| is_visible_to_service(request, name)));
    let variables = Variables {
        client,
        certificate: view.client_certificate(),
        scheme: source.scheme(head),
        host: head.host(),
        public_port: listener.config.public_port_for(&listener.address),
        request: HeadText(&copy),
        ..Variables::default()
    };
    with_headers(&question, &forward.send_header, &variables)
}
