#![allow(unsafe_code)]
//! Keeps a statically linked glibc from loading the modules that /etc/nsswitch.conf lists.
//!
//! `getaddrinfo` would load them from the machine, together with the machine's glibc, and crash if
//! that is another version. The sources `files` and `dns` are built in since glibc 2.34.

#[cfg(target_env = "gnu")]
use std::ffi::{c_char, c_int};
use std::sync::Once;

static CONFINED: Once = Once::new();

#[cfg(target_env = "gnu")]
unsafe extern "C" {
    /// Declared in `nss.h`; replaces one line of nsswitch.conf for this process.
    fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
}

/// Makes `getaddrinfo` use only /etc/hosts and DNS. Call it before the first lookup.
pub fn confine() {
    #[cfg(target_env = "gnu")]
    CONFINED.call_once(|| {
        // SAFETY: both arguments are static strings that end with a zero byte, and are only read.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    });
}

/// Reports whether [`confine`] was called.
#[must_use]
pub fn is_confined() -> bool {
    CONFINED.is_completed()
}
