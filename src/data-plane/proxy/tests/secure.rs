//! TLS on the peer's end of a simulated connection: clients send and see plain bytes.

use std::sync::{Arc, LazyLock};

use weir_fixtures::certificates::{Ca, TlsClient, client, rustls};
use weir_tls::{
    Certificate, CertificateOrigin, CertificateSet, CertificateSource, SharedTls, TlsFiles,
};

use crate::tests::network::Notice;

/// The certificate of all simulated listeners, and clients that trust it.
pub(super) static SITE: LazyLock<(SharedTls, SecureClients)> = LazyLock::new(|| {
    let ca = Ca::new();
    let issued = ca.issue_ed25519(&["a.test"]);
    let read = Certificate::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes());
    let certificates = CertificateSet::new(vec![CertificateSource {
        place: "a.pem".into(),
        name: None,
        certificate: Some(Arc::new(read.expect("a certificate"))),
        error: None,
        origin: CertificateOrigin::Configured,
        hosts: Arc::default(),
    }]);
    let files = TlsFiles {
        certificates,
        ..TlsFiles::default()
    };
    let shared = SharedTls {
        files: Arc::new(files),
        ..SharedTls::default()
    };
    (shared, SecureClients(ca.clients()))
});

/// The settings of clients that speak TLS.
#[derive(Clone)]
pub(super) struct SecureClients(pub(super) rustls::ClientConfig);

/// The peer's end of a connection with TLS.
pub(super) struct SecureEnd {
    peer: TlsClient,
    /// True if the peer sends nothing more. Its close_notify is sent after the handshake.
    pub(super) finishes: bool,
    has_finished: bool,
}

impl SecureClients {
    /// Returns the first message of a handshake for this name.
    pub(super) fn hello(&self, name: &str) -> Vec<u8> {
        client(self.0.clone(), name).output()
    }

    pub(super) fn connect(&self) -> SecureEnd {
        SecureEnd {
            peer: client(self.0.clone(), "a.test"),
            finishes: false,
            has_finished: false,
        }
    }
}

impl SecureEnd {
    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.peer.write(bytes);
    }

    /// Returns the records to send, and whether they are the last.
    pub(super) fn output(&mut self) -> (Vec<u8>, bool) {
        let connection = &mut self.peer.connection;
        if self.finishes && !self.has_finished && !connection.is_handshaking() {
            self.has_finished = true;
            connection.send_close_notify();
        }
        (self.peer.output(), self.has_finished)
    }

    /// Takes records, and the end of the stream. Returns what the peer notices.
    pub(super) fn input(&mut self, records: &[u8], ends: bool) -> Vec<Notice> {
        let mut notices = Vec::new();
        match self.peer.input(records) {
            Ok(plain) if plain.is_empty() => {}
            Ok(plain) => notices.push(Notice::Bytes(plain)),
            Err(_) => return vec![Notice::Reset],
        }
        if ends {
            // An end without close_notify is an abort.
            notices.push(if self.peer.is_closed {
                Notice::Ended
            } else {
                Notice::Reset
            });
        }
        notices
    }
}
