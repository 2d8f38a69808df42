//! Values that calls pass to and from rustls on this thread: the time, and what a client has sent.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static IS_CLIENT_INVALID: Cell<bool> = const { Cell::new(false) };
    static PREFERS_P384: Cell<bool> = const { Cell::new(false) };
    static SERVER_NAME: RefCell<Option<Box<str>>> = const { RefCell::new(None) };
}

/// Sets the time since 1970 for the calls into rustls that follow on this thread.
pub fn set(now: Duration) {
    NOW.set(now);
}

/// Returns the time that was set.
#[must_use]
pub fn now() -> Duration {
    NOW.get()
}

/// Keeps whether the client prefers P-384, which rustls shows only while it looks for a
/// certificate.
pub(crate) fn set_prefers_p384(prefers: bool) {
    PREFERS_P384.set(prefers);
}

/// Whether the client whose ClientHello is being processed prefers P-384.
pub(crate) fn prefers_p384() -> bool {
    PREFERS_P384.get()
}

/// Keeps the server name of a ClientHello, which rustls shows only while it looks for a
/// certificate.
pub(crate) fn set_server_name(name: Option<&str>) {
    SERVER_NAME.with_borrow_mut(|kept| *kept = name.map(Box::from));
}

/// Returns the server name of the ClientHello that was just processed.
pub(crate) fn take_server_name() -> Option<Box<str>> {
    SERVER_NAME.take()
}

/// Keeps that the certificate of a client is invalid, although the client is admitted.
pub(crate) fn set_client_invalid() {
    IS_CLIENT_INVALID.set(true);
}

/// Whether the certificate that was just processed is invalid.
pub(crate) fn take_client_invalid() -> bool {
    IS_CLIENT_INVALID.take()
}

/// The clock of rustls.
#[derive(Debug)]
pub(crate) struct CallTime;

impl TimeProvider for CallTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(now()))
    }
}
