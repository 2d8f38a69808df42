//! Why TLS has failed.

use rustix::io::Errno;
use weir_tls::{PeerError, TlsError};

/// The error numbers that represent TLS errors caused by backends. The kernel returns none of them
/// for sockets.
const ERRORS: [(PeerError, Errno); 7] = [
    (PeerError::CertificateExpired, Errno::KEYEXPIRED),
    (PeerError::CertificateName, Errno::NOKEY),
    (PeerError::CaCertificate, Errno::KEYREVOKED),
    (PeerError::CertificateUntrusted, Errno::KEYREJECTED),
    (PeerError::CertificateVersion, Errno::NOPKG),
    (PeerError::NotTls, Errno::BADMSG),
    (PeerError::NothingInCommon, Errno::NOTUNIQ),
];

/// Returns the backend's TLS error that an error number represents.
pub(crate) fn peer_error(error: Errno) -> Option<PeerError> {
    let found = ERRORS.iter().find(|(_, of)| *of == error);
    found.map(|(problem, _)| *problem)
}

pub(crate) struct TlsFailure {
    error: Errno,
    reason: &'static str,
    server_name: Box<str>,
}

impl TlsFailure {
    pub(super) fn new(error: &TlsError, server_name: Option<&str>) -> TlsFailure {
        let problem = error.peer_error();
        let found = ERRORS.iter().find(|(of, _)| Some(*of) == problem);
        TlsFailure {
            error: found.map_or(Errno::PROTO, |(_, of)| *of),
            reason: error.client_problem(),
            server_name: server_name.unwrap_or_default().into(),
        }
    }

    /// Creates the failure of a client's handshake that weir itself has ended.
    pub(super) fn with_reason(reason: &'static str, server_name: Option<&str>) -> TlsFailure {
        TlsFailure {
            error: Errno::PROTO,
            reason,
            server_name: server_name.unwrap_or_default().into(),
        }
    }

    /// Returns the error that stands for the reason, for a connection to a backend.
    pub(crate) fn errno(&self) -> Errno {
        self.error
    }

    /// Returns the reason for the log, if the other end is a client.
    pub(crate) fn reason(&self) -> &'static str {
        self.reason
    }

    /// Returns the name that the client has asked for.
    pub(crate) fn server_name(&self) -> &str {
        &self.server_name
    }
}
