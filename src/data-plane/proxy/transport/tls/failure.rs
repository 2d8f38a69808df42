//! Why TLS has failed.

use rustix::io::Errno;
use weir_base::slab::Key;
use weir_http::proxy_protocol::begins_proxy_header;
use weir_http::{LocalReply, Method, write_local_reply};
use weir_runtime::driver::Driver;
use weir_tls::{PeerMistake, TlsError};

use super::{State, find_tls, is_client_handshaking};
use crate::transport::conn::Transport;
use crate::transport::role::Role;
use crate::transport::send_queue::SendQueue;
use crate::transport::{Connections, UNEXPECTED_PROXY_HEADER};

/// The error numbers that represent TLS errors caused by backends. The kernel returns none of them
/// for sockets.
const ERRORS: [(PeerMistake, Errno); 7] = [
    (PeerMistake::CertificateExpired, Errno::KEYEXPIRED),
    (PeerMistake::CertificateName, Errno::NOKEY),
    (PeerMistake::CertificateOfAuthority, Errno::KEYREVOKED),
    (PeerMistake::CertificateUntrusted, Errno::KEYREJECTED),
    (PeerMistake::CertificateVersion, Errno::NOPKG),
    (PeerMistake::NotTls, Errno::BADMSG),
    (PeerMistake::NothingInCommon, Errno::NOTUNIQ),
];

/// Returns the backend's TLS error that an error number represents.
pub(crate) fn peer_mistake(error: Errno) -> Option<PeerMistake> {
    let found = ERRORS.iter().find(|(_, of)| *of == error);
    found.map(|(mistake, _)| *mistake)
}

pub(super) struct TlsFailure {
    /// Stands for the reason, for connections to backends.
    error: Errno,
    /// The reason in the log, if the other end is a client.
    reason: &'static str,
    /// The name that the client has asked for.
    server_name: Box<str>,
}

impl TlsFailure {
    pub(super) fn new(error: &TlsError, server_name: Option<&str>) -> TlsFailure {
        let mistake = error.peer_mistake();
        let found = ERRORS.iter().find(|(of, _)| Some(*of) == mistake);
        TlsFailure {
            error: found.map_or(Errno::PROTO, |(_, of)| *of),
            reason: error.client_problem(),
            server_name: server_name.unwrap_or_default().into(),
        }
    }
}

/// Finds out more about a failed handshake from `bytes`, which the other end has sent.
#[cold]
pub(super) fn explain_failure<D: Driver>(conns: &mut Connections<D>, key: Key, bytes: &[u8]) {
    let is_http = Method::at_start(bytes) != Method::Other;
    if is_http {
        refuse_plain_http(conns, key);
    }
    let Some(State::Failed(failure)) = find_tls(conns, key).map(|tls| &mut tls.state) else {
        return;
    };
    if is_http {
        failure.reason = "the client sends HTTP without TLS";
    } else if begins_proxy_header(bytes) {
        failure.reason = UNEXPECTED_PROXY_HEADER;
    }
}

/// Replaces the alert for a client that has sent HTTP without TLS by a response in plain text,
/// which is sent when the connection is closed.
#[cold]
fn refuse_plain_http<D: Driver>(conns: &mut Connections<D>, key: Key) {
    const TEXT: &str = "400 The plain HTTP request was sent to HTTPS port\n";
    let reply = LocalReply {
        page: Some(("text/plain", TEXT)),
        close: true,
        ..LocalReply::new(400, "")
    };
    let mut response = Vec::new();
    write_local_reply(&mut response, &reply, &conns.clock.date());
    if let Some(conn) = conns.conns.find_mut(key)
        && let (Transport::Tls(tls), Role::Client(_)) = (&mut conn.transport, &conn.role)
    {
        tls.give_back(conns.driver.buffers());
        tls.out = SendQueue::copy_from(&response, conns.driver.buffers());
    }
}

/// Ends the handshake of a client for this reason. Returns false if none is in progress, also if
/// the client has sent nothing.
pub(crate) fn end_handshake<D>(conns: &mut Connections<D>, key: Key, reason: &'static str) -> bool {
    if !is_client_handshaking(conns, key) {
        return false;
    }
    let Some(tls) = find_tls(conns, key) else {
        return false;
    };
    let is_begun = match &tls.state {
        State::New => !tls.waiting.is_empty(),
        State::Open(_) => true,
        State::Failed(_) => return false,
    };
    tls.state = State::Failed(TlsFailure {
        error: Errno::PROTO,
        reason,
        server_name: tls.server_name().unwrap_or_default().into(),
    });
    is_begun
}

/// Returns why the handshake of a client has failed, and the name that it has asked for.
pub(crate) fn failed_handshake<D>(conns: &Connections<D>, key: Key) -> (&'static str, Box<str>) {
    let failure = find_failure(conns, key);
    failure.map_or_else(Default::default, |failure| {
        (failure.reason, failure.server_name.clone())
    })
}

/// Returns the error that stands for the reason why TLS has failed.
#[cold]
pub(crate) fn failure_errno<D>(conns: &Connections<D>, key: Key) -> Errno {
    find_failure(conns, key).map_or(Errno::PROTO, |failure| failure.error)
}

fn find_failure<D>(conns: &Connections<D>, key: Key) -> Option<&TlsFailure> {
    match &conns.conns.find(key)?.transport {
        Transport::Tls(tls) => match &tls.state {
            State::Failed(failure) => Some(failure),
            State::New | State::Open(_) => None,
        },
        _ => None,
    }
}
