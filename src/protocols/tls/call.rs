//! Values that one call into rustls shares with the callbacks that it makes.
//!
//! rustls passes no argument of ours to its clock or to a key exchange group, so these values are
//! thread-local. A worker interleaves the handshakes of many clients, so none may outlive its call:
//! [`at`] is the only function that creates them, and it removes them again.

use std::cell::Cell;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

thread_local! {
    static CALL: Cell<Option<CallValues>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct CallValues {
    now: Duration,
    prefers_p384: bool,
}

/// Ends a call when it is dropped, also after a panic, which a QUIC endpoint survives.
struct CallGuard;

impl Drop for CallGuard {
    fn drop(&mut self) {
        CALL.set(None);
    }
}

/// Makes a call into rustls. `now` is the time since 1970.
pub(crate) fn at<T>(now: Duration, call: impl FnOnce() -> T) -> T {
    let _guard = CallGuard;
    CALL.set(Some(CallValues {
        now,
        prefers_p384: false,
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

/// The clock of rustls. Outside a call it has no time, so that nothing can be verified.
#[derive(Debug)]
pub(crate) struct CallTime;

impl TimeProvider for CallTime {
    fn current_time(&self) -> Option<UnixTime> {
        CALL.get().map(|call| UnixTime::since_unix_epoch(call.now))
    }
}
