//! The beginning of a handshake over TCP. The name in the ClientHello decides how the connection
//! goes on: with the settings of the listener or of a site, or relayed undecrypted.
//!
//! rustls gets no byte until weir has read the hello itself. It accepts more than weir does, such
//! as an alert before the hello, and a client could use that to evade the settings of its site.

use weir_balance::route::handshake::SiteHandshake;
use weir_balance::route::sni::{ClientHello, read_client_hello};
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::Relays;
use crate::context::WorkerContext;
use crate::transport::Role;
use crate::transport::tls::{TlsProgress, TlsSocket};
use crate::upstreams::placement::PinnedTable;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 22;

const NOT_TLS: &str = "the client does not speak TLS";
const UNREADABLE: &str = "the first message of the client is invalid or longer than 16 KiB";
const TLS_REMOVED: &str = "the listener no longer has TLS";

/// Continues a handshake with the bytes that wait. It begins when the first message is complete.
pub(crate) fn continue_handshake<D: Driver>(
    cx: &mut WorkerContext<D>,
    relays: &mut Relays,
    key: Key,
) -> TlsProgress {
    let Some(bytes) = cx.conns.tls_socket(key).and_then(TlsSocket::first_bytes) else {
        return cx.conns.continue_handshake(key);
    };
    let name = match read_client_hello(bytes) {
        ClientHello::Found(name) => Some(name),
        ClientHello::Absent => None,
        ClientHello::NeedMore => {
            cx.conns.await_hello(key);
            return TlsProgress::default();
        }
        ClientHello::NotTls => {
            let is_handshake = bytes.first() == Some(&HANDSHAKE);
            let reason = if is_handshake { UNREADABLE } else { NOT_TLS };
            return cx.conns.expect_tls(key).reject_hello(reason);
        }
    };
    let name = name.as_deref();
    let slot = find_listener(cx, relays, key);
    let table = slot.and_then(|slot| cx.listeners.table(slot).map(PinnedTable::clone));
    let Some((table, listener)) = table
        .as_ref()
        .and_then(|table| Some((table, table.listener(slot?)?)))
    else {
        return cx.conns.expect_tls(key).reject_hello(TLS_REMOVED);
    };
    let handshake = listener.handshake_for(name);
    if handshake == SiteHandshake::Passthrough {
        relays.pass_through(cx, table, listener, key);
        return TlsProgress::default();
    }
    let Some(settings) = listener.handshake_tls(handshake) else {
        return cx.conns.expect_tls(key).reject_hello(TLS_REMOVED);
    };
    cx.conns.expect_tls(key).begin_session(settings, name);
    cx.conns.continue_handshake(key)
}

fn find_listener<D: Driver>(
    cx: &WorkerContext<D>,
    relays: &Relays,
    key: Key,
) -> Option<ListenerSlot> {
    match cx.conns.role(key)? {
        Role::Client(client) => Some(client.listener),
        Role::Relay(side) => Some(relays.find(side.relay)?.listener),
        _ => None,
    }
}
