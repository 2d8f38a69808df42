//! The TLS of one QUIC connection from a client (RFC 9001 section 4). QUIC itself encrypts the
//! packets, so there are no records, only the messages of the handshake and the keys that they
//! yield.

use std::time::Duration;

use rustls::AlertDescription;
use rustls::quic::{KeyChange, ServerConnection, Space};

use crate::call;
use crate::client_handshake::ClientHandshake;
use crate::session::TlsError;

/// The counterpart of a [`Session`](crate::Session) for QUIC.
pub struct QuicSession {
    connection: ServerConnection,
    handshake: ClientHandshake,
}

impl QuicSession {
    pub(crate) fn new(connection: ServerConnection, handshake: ClientHandshake) -> QuicSession {
        QuicSession {
            connection,
            handshake,
        }
    }

    /// Processes handshake messages from the packets of this space. `now` is the time since 1970.
    ///
    /// # Errors
    /// If the handshake cannot continue. [`QuicSession::alert`] then has the code for the client.
    pub fn receive(&mut self, bytes: &[u8], space: Space, now: Duration) -> Result<(), TlsError> {
        call::at(now, || self.connection.read_hs_in_space(bytes, space))?;
        self.handshake.complete(&self.connection);
        Ok(())
    }

    /// Appends the messages for the client to `out`. Returns the keys for what follows them, if
    /// these change.
    pub fn send(&mut self, out: &mut Vec<u8>) -> Option<KeyChange> {
        self.connection.write_hs(out)
    }

    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    #[must_use]
    pub fn handshake(&self) -> &ClientHandshake {
        &self.handshake
    }

    /// Returns the encoded transport parameters of the client, once they have arrived.
    #[must_use]
    pub fn transport_parameters(&self) -> Option<&[u8]> {
        self.connection.quic_transport_parameters()
    }

    /// Returns the alert that explains why the handshake has failed.
    #[must_use]
    pub fn alert(&self) -> AlertDescription {
        let alert = self.connection.alert();
        alert.unwrap_or(AlertDescription::DecodeError)
    }
}
