//! `[tls]`: the settings that all listeners with TLS share.

use std::path::PathBuf;

use crate::reader::macros::section;

section! {
    /// Settings that all listeners with TLS share.
    pub struct TlsConfig {
        /// Directory with further certificates: every NAME.pem, with its private key in NAME.key or
        /// in the same file, and every NAME.crt that has a NAME.key. Files that are added, changed
        /// or removed take effect at once. A valid [[certificate]] takes precedence over them.
        certificate_directory: Option<PathBuf>, like "/etc/weir/certs";
    }
}
