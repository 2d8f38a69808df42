//! The first message of a TLS client, which is read before the handshake begins because the name in
//! it decides how the connection goes on.

use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_tls::ServerTls;

use super::failure::{TlsFailure, end_handshake, explain_failure};
use super::{State, find_tls};
use crate::transport::Connections;
use crate::transport::conn::{Conn, Transport};

/// Returns what a client has sent; `None` if its handshake has begun.
pub(crate) fn first_bytes<D>(conns: &Connections<D>, key: Key) -> Option<&[u8]> {
    match &conns.conns.find(key)?.transport {
        Transport::Tls(tls) if matches!(tls.state, State::New) => Some(&tls.waiting),
        _ => None,
    }
}

/// Waits for more of the first message.
pub(crate) fn await_hello<D: Driver>(conns: &mut Connections<D>, key: Key) {
    if let Some(tls) = find_tls(conns, key) {
        tls.awaits_hello = true;
        conns.resume_reading(key);
    }
}

/// Begins the handshake of a client that has asked for `name`.
pub(crate) fn begin_session<D>(
    conns: &mut Connections<D>,
    key: Key,
    settings: &ServerTls,
    name: Option<&str>,
) {
    if let Some(tls) = find_tls(conns, key) {
        tls.state = match settings.accept(name) {
            Ok(session) => State::Open(Box::new(session)),
            Err(error) => State::Failed(TlsFailure::new(&error, name)),
        };
    }
}

/// Ends the handshake of a client whose first bytes TLS must not get.
pub(crate) fn refuse_hello<D: Driver>(conns: &mut Connections<D>, key: Key, reason: &'static str) {
    end_handshake(conns, key, reason);
    if let Some(tls) = find_tls(conns, key) {
        let bytes = std::mem::take(&mut tls.waiting);
        explain_failure(conns, key, &bytes);
    }
}

/// Replaces TLS by the plain socket on a connection whose handshake has not begun. Returns what the
/// client has sent.
pub(crate) fn remove_tls<D: Driver>(conns: &mut Connections<D>, key: Key) -> Vec<u8> {
    let Some(tls) = find_tls(conns, key) else {
        return Vec::new();
    };
    let bytes = std::mem::take(&mut tls.waiting);
    let mut is_counted = std::mem::take(&mut tls.is_counted);
    conns.tls.handshakes.end(&mut is_counted);
    conns.conns.replace_with(key, |conn| match conn.transport {
        Transport::Tls(tls) => Conn {
            ended: tls.end.is_some(),
            established: true,
            transport: Transport::Socket(tls.socket),
            ..conn
        },
        _ => conn,
    });
    conns.resume_reading(key);
    bytes
}
