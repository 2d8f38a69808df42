//! Performs one active health check: a connection with an optional dialogue, a login to a database,
//! or a request over HTTP or gRPC whose response is verified.
//!
//! Each check opens its own connection, because accepting a new connection is part of what is
//! tested. A check is bounded by its timeout and by the number of body bytes it reads. If weir
//! sends a PROXY protocol header to a backend, its checks send one too, but without a client's
//! address. Checks on a port of their own send none.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use regex::bytes::{Regex, RegexBuilder};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, rustls};
use weir_balance::table::{BackendTls, Group};
use weir_base::address::Address;
use weir_base::limits::{CHECK_BODY_BYTES_MAX, CHECK_HEAD_BYTES_MAX, REGEX_BYTES_MAX};
use weir_cluster::shared_checks::TIMED_OUT;
use weir_config::{Check, CheckKind, CheckTls, GroupProtocol, ProxyProtocol, StatusRange};
use weir_health::status::{CONNECTION_REFUSED, HealthReason, NO_HTTP1_RESPONSE, NO_HTTP2_RESPONSE};
use weir_host::http_client::{HttpConnection, HttpStream, next_frame};
use weir_http::proxy_protocol::{ProxyVersion, write_proxy_header};
use weir_tls::TlsError;

use crate::health::fetch::open;
use crate::health::{database_checks, grpc_check};

/// The configured health check of a group.
pub(super) struct HealthCheck {
    /// The PROXY protocol header that is sent first on each connection; may be empty.
    proxy_header: Vec<u8>,
    check: Check,
    /// The expression that the body of a response must match.
    regex: Option<Regex>,
    protocol: GroupProtocol,
    /// The steps of the dialogue: the text to send, and the expression that the response must
    /// match.
    dialogue: Vec<(String, Option<Regex>)>,
    /// Whether checks use TLS. `None` means only on the port that gets the traffic.
    uses_tls: Option<bool>,
    /// TLS settings by backend address, if there are any.
    tls: BTreeMap<Address, Box<BackendTls>>,
}

impl HealthCheck {
    pub(super) fn new(group: &Group) -> HealthCheck {
        let check = &group.config.check;
        let version = if check.port.is_none() {
            group.config.proxy_protocol
        } else {
            None
        };
        let proxy_header = version.map(|version| match version {
            ProxyProtocol::V1 => write_proxy_header(ProxyVersion::V1, None),
            ProxyProtocol::V2 => write_proxy_header(ProxyVersion::V2, None),
        });
        let dialogue = check.dialogue.iter().map(|step| {
            let secret = step.secret.as_ref().map(|secret| &*secret.0);
            let sent = [step.send.as_deref(), secret].map(Option::unwrap_or_default);
            (sent.concat(), step.expect.as_deref().and_then(compile))
        });
        let with_tls = group.backends.iter().filter_map(|backend| {
            let tls = backend.check_tls.as_ref().or(backend.tls.as_ref())?;
            Some((backend.address.clone(), tls.clone()))
        });
        HealthCheck {
            proxy_header: proxy_header.unwrap_or_default(),
            check: check.clone(),
            regex: check.body.as_deref().and_then(compile),
            protocol: group.config.protocol,
            dialogue: dialogue.collect(),
            uses_tls: match &check.tls {
                Some(tls) => Some(*tls != CheckTls::Off),
                None => group.config.checks_lack_name().then_some(false),
            },
            tls: with_tls.collect(),
        }
    }

    /// Checks the backend at `address`, whose port may differ from that of `backend`. Returns the
    /// duration of the check, or the reason why it failed.
    pub(super) async fn perform(
        &self,
        backend: &Address,
        address: &Address,
        within: Duration,
    ) -> Result<Duration, HealthReason> {
        let began = Instant::now();
        // As in HAProxy, checks on a port of their own do not use TLS.
        let uses_tls = self.uses_tls.unwrap_or(backend == address);
        let tls = if uses_tls {
            self.tls.get(backend)
        } else {
            None
        };
        let protocol = if self.check.kind == CheckKind::Grpc {
            GroupProtocol::Http2
        } else if backend == address {
            self.protocol
        } else {
            GroupProtocol::Http1
        };
        let asked = self.ask(address, protocol, tls.map(|tls| &**tls));
        match timeout(within, asked).await {
            Ok(Ok(())) => Ok(began.elapsed()),
            Ok(Err(reason)) => Err(reason),
            Err(_) => Err(TIMED_OUT.into()),
        }
    }

    async fn ask(
        &self,
        address: &Address,
        protocol: GroupProtocol,
        tls: Option<&BackendTls>,
    ) -> Result<(), HealthReason> {
        let mut stream = open(address).await.map_err(not_connected)?;
        let sent = stream.write_all(&self.proxy_header).await;
        sent.map_err(|_| "connection closed")?;
        let Some(tls) = tls else {
            return self.talk(stream, protocol, "http", address).await;
        };
        let connector = TlsConnector::from(tls.client.config_with_system_time());
        let stream = connector
            .connect(tls.name.clone(), stream)
            .await
            .map_err(|error| not_secured(&error))?;
        self.talk(stream, protocol, "https", address).await
    }

    /// Sends the request, if there is one, and verifies the response.
    async fn talk(
        &self,
        stream: impl HttpStream,
        protocol: GroupProtocol,
        scheme: &str,
        address: &Address,
    ) -> Result<(), HealthReason> {
        let check = &self.check;
        let host = match &check.host {
            Some(host) => host.to_string(),
            None => address.host(),
        };
        let user = check.user.as_deref();
        let request = match check.kind {
            CheckKind::Auto | CheckKind::None | CheckKind::Tcp => {
                return converse(stream, &self.dialogue).await;
            }
            CheckKind::Mysql => return database_checks::mysql(stream, user).await,
            CheckKind::Postgresql => return database_checks::postgresql(stream, user).await,
            CheckKind::Http => request(check, protocol, scheme, &host),
            CheckKind::Grpc => {
                let service = check.service.as_deref().unwrap_or_default();
                grpc_check::request(service, scheme, &host)
            }
        };
        let request = request.map_err(|_| "cannot build the request")?;
        let exchanged = exchange(stream, protocol, request).await;
        let (response, _connection) = exchanged.map_err(|_| match protocol {
            GroupProtocol::Http1 => NO_HTTP1_RESPONSE,
            GroupProtocol::Http2 => NO_HTTP2_RESPONSE,
        })?;
        if check.kind == CheckKind::Grpc {
            return grpc_check::verify(response).await;
        }
        let status = response.status();
        if !is_expected(status, &check.expect) {
            let hint = match (status.as_u16(), &check.host) {
                // Django, for example, serves only hosts that it knows.
                (400 | 404 | 421, None) => {
                    format!("; the check sends Host {host}, which check.host replaces")
                }
                _ => String::new(),
            };
            return Err(format!("status {}{hint}", status.as_u16()).into());
        }
        match &self.regex {
            Some(regex) => look_for(regex, response.into_body()).await,
            None => Ok(()),
        }
    }
}

/// Maximum number of reads in a step of a dialogue. After each read, everything read so far is
/// searched.
const READS_MAX: usize = 1000;

/// Performs the steps of a dialogue in turn.
async fn converse(
    mut stream: impl HttpStream,
    dialogue: &[(String, Option<Regex>)],
) -> Result<(), HealthReason> {
    const CLOSED: HealthReason = HealthReason::Borrowed("connection closed");
    let mut seen = Vec::with_capacity(4096);
    for (number, (send, expect)) in (1..).zip(dialogue) {
        if !send.is_empty() {
            seen.clear();
            let sent = stream.write_all(send.as_bytes()).await;
            sent.map_err(|_| CLOSED)?;
        }
        let mut reads = 0;
        while let Some(expect) = expect
            && !expect.is_match(&seen)
        {
            reads += 1;
            if seen.len() >= CHECK_BODY_BYTES_MAX || reads > READS_MAX {
                return Err(format!("step {number} of the dialogue does not match").into());
            }
            if stream.read_buf(&mut seen).await.map_err(|_| CLOSED)? == 0 {
                return Err(format!("connection closed in step {number} of the dialogue").into());
            }
        }
    }
    Ok(())
}

/// Sends a request. The connection is returned too, because it must outlive the response's body.
async fn exchange(
    stream: impl HttpStream,
    protocol: GroupProtocol,
    request: Request<Body>,
) -> hyper::Result<(Response<Incoming>, HttpConnection)> {
    let mut connection = match protocol {
        GroupProtocol::Http1 => {
            HttpConnection::http1_with_head_limit(stream, CHECK_HEAD_BYTES_MAX).await?
        }
        GroupProtocol::Http2 => HttpConnection::http2(stream, CHECK_BODY_BYTES_MAX as u32).await?,
    };
    Ok((connection.send(request).await?, connection))
}

fn request(
    check: &Check,
    protocol: GroupProtocol,
    scheme: &str,
    host: &str,
) -> Result<Request<Body>, axum::http::Error> {
    let builder = Request::builder().method(&*check.method);
    let mut request = match protocol {
        GroupProtocol::Http1 => builder
            .uri(&*check.path)
            .header(header::HOST, host)
            .header(header::CONNECTION, "close"),
        GroupProtocol::Http2 => builder.uri(format!("{scheme}://{host}{}", check.path)),
    };
    if !check
        .headers
        .iter()
        .any(|line| line.name.eq_ignore_ascii_case("user-agent"))
    {
        request = request.header(header::USER_AGENT, "weir");
    }
    for line in &check.headers {
        request = request.header(&*line.name, line.fixed_value());
    }
    request.body(Body::empty())
}

/// Compiles an expression. That cannot fail: the configuration has accepted it for bytes, which is
/// used if it is invalid or too large with Unicode.
fn compile(pattern: &str) -> Option<Regex> {
    RegexBuilder::new(pattern)
        .size_limit(REGEX_BYTES_MAX)
        .build()
        .or_else(|_| weir_config::compile_regex(pattern))
        .ok()
}

fn is_expected(status: StatusCode, expect: &[StatusRange]) -> bool {
    let status = status.as_u16();
    expect
        .iter()
        .any(|StatusRange(first, last)| (*first..=*last).contains(&status))
}

/// Searches the first bytes of the body for the expression.
async fn look_for(regex: &Regex, mut body: Incoming) -> Result<(), HealthReason> {
    let mut seen = Vec::new();
    while seen.len() < CHECK_BODY_BYTES_MAX {
        match next_frame(&mut body).await {
            None => break,
            Some(Err(_)) => return Err("the body is incomplete".into()),
            Some(Ok(frame)) => {
                let data = frame.into_data().unwrap_or_default();
                let room = CHECK_BODY_BYTES_MAX - seen.len();
                seen.extend_from_slice(&data[..data.len().min(room)]);
            }
        }
    }
    if regex.is_match(&seen) {
        Ok(())
    } else {
        Err("the body does not match".into())
    }
}

fn not_secured(error: &std::io::Error) -> HealthReason {
    let inner = error.get_ref().and_then(|cause| cause.downcast_ref());
    let cause = inner.map(|cause: &rustls::Error| TlsError::from(cause.clone()));
    match cause.and_then(|cause| cause.peer_error()) {
        Some(problem) => problem.backend_problem().into(),
        None => format!("TLS: {error}").into(),
    }
}

pub(super) fn not_connected(error: std::io::Error) -> HealthReason {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => CONNECTION_REFUSED.into(),
        // Only a unix socket can be missing.
        std::io::ErrorKind::NotFound => "connect failed: no such file".into(),
        kind => format!("connect failed: {kind}").into(),
    }
}
