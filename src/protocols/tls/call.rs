//! Values that one call into rustls shares with the callbacks that it makes.
//!
//! rustls passes no argument of ours to its clock, its key log or a key exchange group, so these
//! values are thread-local. A worker interleaves the handshakes of many clients, so none may
//! outlive its call: [`at`] is the only function that creates them, and it removes them again.

use std::cell::Cell;
use std::time::Duration;

use rustls::KeyLog;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use crate::record_layer::TrafficSecret;

const CLIENT_SECRET: &str = "CLIENT_TRAFFIC_SECRET_0";
const SERVER_SECRET: &str = "SERVER_TRAFFIC_SECRET_0";

thread_local! {
    static SECRETS: Cell<LoggedSecrets> = const {
        Cell::new(LoggedSecrets { client: None, server: None })
    };
    static CALL: Cell<Option<CallValues>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct CallValues {
    now: Duration,
    prefers_p384: bool,
    has_secrets: bool,
}

#[derive(Default)]
struct LoggedSecrets {
    client: Option<TrafficSecret>,
    server: Option<TrafficSecret>,
}

/// Ends a call when it is dropped, also after a panic, which a QUIC endpoint survives.
struct CallGuard;

impl Drop for CallGuard {
    fn drop(&mut self) {
        if CALL.take().is_some_and(|call| call.has_secrets) {
            SECRETS.take();
        }
    }
}

/// Makes a call into rustls. `now` is the time since 1970.
pub(crate) fn at<T>(now: Duration, call: impl FnOnce() -> T) -> T {
    let _guard = CallGuard;
    CALL.set(Some(CallValues {
        now,
        prefers_p384: false,
        has_secrets: false,
    }));
    call()
}

/// Returns the time of the call in progress, or zero if there is none.
pub(crate) fn now() -> Duration {
    CALL.get().map_or(Duration::ZERO, |call| call.now)
}

/// Records whether the client prefers P-384, which rustls shows only while it looks for a
/// certificate.
pub(crate) fn set_prefers_p384(prefers_p384: bool) {
    CALL.set(CALL.get().map(|call| CallValues {
        prefers_p384,
        ..call
    }));
}

/// Reports whether the client whose ClientHello is being processed prefers P-384.
pub(crate) fn prefers_p384() -> bool {
    CALL.get().is_some_and(|call| call.prefers_p384)
}

/// Takes the first traffic secrets of the client and the server, if this call has derived them.
pub(crate) fn take_secrets() -> Option<(TrafficSecret, TrafficSecret)> {
    if !CALL.get()?.has_secrets {
        return None;
    }
    let secrets = SECRETS.take();
    secrets.client.zip(secrets.server)
}

/// Keeps the traffic secrets of TLS 1.3 for [`take_secrets`], until the call ends.
#[derive(Debug)]
pub(crate) struct CallSecrets;

impl KeyLog for CallSecrets {
    fn will_log(&self, label: &str) -> bool {
        CALL.get().is_some() && matches!(label, CLIENT_SECRET | SERVER_SECRET)
    }

    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        // rustls does not ask before it logs the secret of TLS 1.2.
        if !self.will_log(label) {
            return;
        }
        CALL.set(CALL.get().map(|call| CallValues {
            has_secrets: true,
            ..call
        }));
        let mut secrets = SECRETS.take();
        match label {
            CLIENT_SECRET => secrets.client = Some(TrafficSecret::new(secret)),
            _ => secrets.server = Some(TrafficSecret::new(secret)),
        }
        SECRETS.set(secrets);
    }
}

/// The clock of rustls. Outside a call it has no time, so that nothing can be verified.
#[derive(Debug)]
pub(crate) struct CallTime;

impl TimeProvider for CallTime {
    fn current_time(&self) -> Option<UnixTime> {
        CALL.get().map(|call| UnixTime::since_unix_epoch(call.now))
    }
}
