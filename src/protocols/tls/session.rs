//! One TLS connection: the handshake, then records in both directions.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, CommonState, InvalidMessage,
    PeerIncompatible, ProtocolVersion, ServerConfig,
};

use crate::acme::CHALLENGE_PROTOCOL;
use crate::call;
use crate::client_handshake::ClientHandshake;
use crate::record_layer::{HEADER_BYTES, RecordLayer, SessionState, TrafficSecret};

/// Maximum number of bytes that the other end may send in a handshake. A chain of client
/// certificates has a few thousand.
pub const HANDSHAKE_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of plain bytes in a record.
pub(crate) const FRAGMENT_BYTES_MAX: usize = 16_384;

/// Maximum number of bytes that encrypting one record writes: the content, its header, type and
/// tag, and a key update that may precede it.
pub const RECORD_BYTES_MAX: usize = FRAGMENT_BYTES_MAX + 256;

/// Maximum number of records without plain bytes after which a session keeps its first secrets.
/// Each may be a key update, which [`Session::detach`] has to repeat.
const OTHER_RECORDS_MAX: usize = 1024;

/// Takes the results of a session.
pub trait Output {
    /// Takes bytes that the other end has sent.
    fn plain(&mut self, bytes: &[u8]);

    /// Takes bytes to send to the other end. `write` writes them into a buffer of at least
    /// `room` bytes, and returns their number.
    fn records(&mut self, room: usize, write: &mut dyn FnMut(&mut [u8]) -> usize);
}

/// The reason why a connection cannot continue.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum TlsError {
    /// The other end has violated the protocol, or supports no version or algorithm that we
    /// support.
    #[error("{0}")]
    Protocol(rustls::Error),
    /// The other end sent more than [`HANDSHAKE_BYTES_MAX`] bytes in its handshake.
    #[error("handshake longer than {HANDSHAKE_BYTES_MAX} bytes")]
    HandshakeTooLong,
    /// The keys must not encrypt any more records.
    #[error("too many records for one key")]
    KeysExhausted,
    /// Clients must be authenticated, but the files for that could not be read.
    #[error("ca_file or crl_file of client_auth is missing")]
    NoCaBundle,
}

/// An error on the peer's part that a handshake reveals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerError {
    /// Its certificate has expired or is not valid yet.
    CertificateExpired,
    /// Its certificate is for other names.
    CertificateName,
    /// Its certificate is a CA certificate.
    CaCertificate,
    /// Its certificate is invalid, or of an unknown CA.
    CertificateUntrusted,
    /// Its certificate has version 1.
    CertificateVersion,
    /// It does not speak TLS.
    NotTls,
    /// It supports no version or algorithm that we support.
    NothingInCommon,
}

impl PeerError {
    /// Returns why there is no connection to a backend, and what to do, for the log.
    #[must_use]
    pub fn backend_problem(self) -> &'static str {
        match self {
            PeerError::CertificateExpired => "its TLS certificate has expired, or is not valid yet",
            PeerError::CertificateName => {
                "its TLS certificate is for another name; see tls.server_name of its group"
            }
            PeerError::CaCertificate => {
                "its TLS certificate is a CA certificate; make a self-signed one with \
                 openssl req -x509 -addext basicConstraints=critical,CA:FALSE"
            }
            PeerError::CertificateUntrusted => {
                "its TLS certificate is not trusted; see tls.ca_file of its group"
            }
            PeerError::CertificateVersion => {
                "its TLS certificate has version 1, which cannot be verified; issue one of version \
                 3 with openssl x509 -req -extfile"
            }
            PeerError::NotTls => "it does not speak TLS, which tls of its group requires",
            PeerError::NothingInCommon => {
                "it has no TLS cipher or curve in common with weir, or requires a client \
                 certificate; weir has TLS 1.3, TLS 1.2 with ECDHE and AEAD only, and X25519, \
                 P-256 and P-384"
            }
        }
    }
}

impl TlsError {
    /// Returns the peer's error, if that is the cause.
    #[must_use]
    pub fn peer_error(&self) -> Option<PeerError> {
        let TlsError::Protocol(error) = self else {
            return None;
        };
        Some(match error {
            rustls::Error::InvalidCertificate(error) => match error {
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. } => PeerError::CertificateExpired,
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => PeerError::CertificateName,
                // rustls has no names of its own for these.
                CertificateError::Other(other) => match &*other.to_string() {
                    "CaUsedAsEndEntity" => PeerError::CaCertificate,
                    "UnsupportedCertVersion" => PeerError::CertificateVersion,
                    _ => PeerError::CertificateUntrusted,
                },
                _ => PeerError::CertificateUntrusted,
            },
            rustls::Error::InvalidMessage(_) => PeerError::NotTls,
            rustls::Error::PeerIncompatible(_)
            | rustls::Error::AlertReceived(
                AlertDescription::HandshakeFailure
                | AlertDescription::InsufficientSecurity
                | AlertDescription::ProtocolVersion,
            ) => PeerError::NothingInCommon,
            _ => return None,
        })
    }

    /// Returns why a client has no connection, for the log.
    #[must_use]
    pub fn client_problem(&self) -> &'static str {
        let error = match self {
            TlsError::Protocol(rustls::Error::InvalidMessage(
                InvalidMessage::InvalidServerName,
            )) => {
                return "the server name is not a valid host name";
            }
            TlsError::Protocol(error) => error,
            TlsError::HandshakeTooLong => return "the handshake of the client is too long",
            TlsError::KeysExhausted => return "too many records for one key",
            TlsError::NoCaBundle => return "ca_file or crl_file of client_auth is missing",
        };
        match self.peer_error() {
            Some(PeerError::CertificateExpired) => {
                "the certificate of the client has expired, or is not valid yet"
            }
            Some(
                PeerError::CertificateName
                | PeerError::CaCertificate
                | PeerError::CertificateUntrusted,
            ) => "the certificate of the client is not trusted, or revoked",
            Some(PeerError::CertificateVersion) => {
                "the certificate of the client has version 1, which cannot be verified"
            }
            Some(PeerError::NotTls) => "the client does not speak TLS",
            Some(PeerError::NothingInCommon) | None => describe_error(error),
        }
    }
}

fn describe_error(error: &rustls::Error) -> &'static str {
    match error {
        rustls::Error::AlertReceived(
            AlertDescription::BadCertificate
            | AlertDescription::CertificateExpired
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            // The signature of the certificate is wrong.
            | AlertDescription::DecryptError
            | AlertDescription::UnknownCA
            | AlertDescription::UnsupportedCertificate,
        ) => "the client does not accept the certificate",
        rustls::Error::AlertReceived(_) => "the client has ended the handshake with an alert",
        rustls::Error::NoApplicationProtocol => "no common protocol (ALPN)",
        rustls::Error::NoCertificatesPresented => "the client has no certificate",
        // A client with TLS 1.1 lacks the extension for signature algorithms.
        rustls::Error::PeerIncompatible(
            PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled,
        ) => "no common version of TLS",
        rustls::Error::PeerIncompatible(_) => "no common cipher suite or algorithm",
        // The only error of this kind that a client can cause.
        rustls::Error::General(_) => "there is no certificate for the name",
        _ => "the client violates the protocol",
    }
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> TlsError {
        TlsError::Protocol(error)
    }
}

/// A TLS connection without its socket.
pub struct Session {
    side: Side,
    /// An incomplete record, or an incomplete message of the handshake.
    partial: Vec<u8>,
    /// Bytes received in the handshake.
    received: usize,
    established: bool,
    closed: bool,
    /// `None` on a connection to a backend.
    handshake: Option<ClientHandshake>,
    secrets: Option<Box<FirstSecrets>>,
}

/// The traffic secrets of a handshake. Updating the keys that rustls gives out needs them.
struct FirstSecrets {
    client: TrafficSecret,
    server: TrafficSecret,
    /// The number of records without plain bytes that were received since.
    other_records: usize,
}

enum Side {
    /// The session has left rustls, to go to another process.
    Detached(Box<RecordLayer>),
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// The state of a session after a step, which shows what it needs to continue.
enum Step {
    /// It can continue immediately.
    Again,
    /// The same, after the plain bytes of one record.
    Plain,
    /// It needs more bytes.
    Wait,
    Established,
    Closed,
}

impl Session {
    pub(crate) fn server(
        config: Arc<ServerConfig>,
        handshake: ClientHandshake,
    ) -> Result<Session, TlsError> {
        let connection = UnbufferedServerConnection::new(config)?;
        Ok(Session::new(Side::Server(connection), Some(handshake)))
    }

    pub(crate) fn client(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        now: Duration,
    ) -> Result<Session, TlsError> {
        let connection = call::at(now, || UnbufferedClientConnection::new(config, name))?;
        Ok(Session::new(Side::Client(connection), None))
    }

    fn new(side: Side, handshake: Option<ClientHandshake>) -> Session {
        Session {
            side,
            partial: Vec::new(),
            received: 0,
            established: false,
            closed: false,
            handshake,
            secrets: None,
        }
    }

    /// Continues a session of another process, which must not use it any more if this one sends.
    /// `handshake` is `None` if the other end is a backend. Returns `None` if the state is invalid.
    #[must_use]
    pub fn resume(state: &SessionState<'_>, handshake: Option<ClientHandshake>) -> Option<Session> {
        let layer = RecordLayer::from_state(state, handshake.is_none())?;
        (count_records(state.partial) == 0).then(|| Session {
            partial: state.partial.to_vec(),
            established: true,
            ..Session::new(Side::Detached(Box::new(layer)), handshake)
        })
    }

    /// Whether it uses TLS 1.3.
    #[must_use]
    pub fn is_tls13(&self) -> bool {
        let connection = self.side.connection();
        connection.is_none_or(|state| state.protocol_version() == Some(ProtocolVersion::TLSv1_3))
    }

    /// Whether it has the secrets that [`Session::detach`] needs.
    #[must_use]
    pub fn has_secrets(&self) -> bool {
        self.secrets.is_some() || matches!(self.side, Side::Detached(_))
    }

    /// Leaves rustls for good, so that the session has a [`state`](Session::state). Nothing happens
    /// within a handshake message. The records in `output` belong before that state.
    pub fn detach(&mut self, output: &mut impl Output) {
        // rustls keeps complete records only for the sake of an incomplete message.
        if self.secrets.is_some()
            && self.established
            && !self.closed
            && count_records(&self.partial) == 0
            && self.send_key_update(output).is_ok()
        {
            self.take_keys();
        }
    }

    /// Has rustls write its reply to a key update, which it holds back until the next record and
    /// would drop with its keys. An attempt to encrypt into no room makes it do so.
    fn send_key_update(&mut self, output: &mut impl Output) -> Result<usize, TlsError> {
        let _ = self.seal(Some(&[0]), &mut []);
        let mut partial = std::mem::take(&mut self.partial);
        let result = self.process(&mut partial, output);
        self.partial = partial;
        result
    }

    /// Replaces rustls by the record layer. If rustls does not give out its keys, that cannot be
    /// used, and the connection fails.
    fn take_keys(&mut self) -> Option<()> {
        let suite = self
            .side
            .connection()?
            .negotiated_cipher_suite()?
            .suite()
            .into();
        let FirstSecrets { client, server, .. } = *self.secrets.take()?;
        let layer = match self.side {
            Side::Client(_) => RecordLayer::new(suite, client, server, true)?,
            _ => RecordLayer::new(suite, server, client, false)?,
        };
        let extracted = match std::mem::replace(&mut self.side, Side::Detached(Box::new(layer))) {
            Side::Client(connection) => connection.dangerous_into_kernel_connection().ok()?.0,
            Side::Server(connection) => connection.dangerous_into_kernel_connection().ok()?.0,
            Side::Detached(_) => return None,
        };
        match &mut self.side {
            Side::Detached(layer) => layer.continue_after(&extracted),
            Side::Client(_) | Side::Server(_) => None,
        }
    }

    /// Returns what another process needs to [`resume`](Session::resume) it; `None` unless it is
    /// detached and between two messages.
    #[must_use]
    pub fn state(&self) -> Option<SessionState<'_>> {
        match &self.side {
            Side::Detached(layer) => layer.state(&self.partial),
            Side::Client(_) | Side::Server(_) => None,
        }
    }

    /// Whether the handshake is complete, so that plain bytes can be sent.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.established
    }

    /// Whether the other end has said that it sends nothing more.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether the handshake is complete and no record has been received only in part.
    #[must_use]
    pub fn is_between_records(&self) -> bool {
        self.established && self.partial.is_empty()
    }

    /// Returns the record of the handshake, if the other end is a client.
    #[inline]
    #[must_use]
    pub fn handshake(&self) -> Option<&ClientHandshake> {
        self.handshake.as_ref()
    }

    #[inline]
    pub fn handshake_mut(&mut self) -> Option<&mut ClientHandshake> {
        self.handshake.as_mut()
    }

    /// Whether both ends have agreed on HTTP/2 (ALPN).
    #[must_use]
    pub fn is_http2(&self) -> bool {
        self.side.connection().and_then(CommonState::alpn_protocol) == Some(b"h2")
    }

    /// Processes received bytes, which are overwritten. The first call for a connection to a
    /// backend has no bytes. `now` is the time since 1970.
    ///
    /// # Errors
    /// If the connection cannot continue. `output` may then have an alert to send.
    pub fn receive(
        &mut self,
        bytes: &mut [u8],
        now: Duration,
        output: &mut impl Output,
    ) -> Result<(), TlsError> {
        call::at(now, || {
            self.receive_records(bytes, output)?;
            if let Some((client, server)) = call::take_secrets() {
                self.secrets = Some(Box::new(FirstSecrets {
                    client,
                    server,
                    other_records: 0,
                }));
            }
            Ok(())
        })
    }

    fn receive_records(
        &mut self,
        mut bytes: &mut [u8],
        output: &mut impl Output,
    ) -> Result<(), TlsError> {
        if !self.established {
            self.received = self.received.saturating_add(bytes.len());
        }
        // Completes the header of an incomplete record, then the record itself, so that the bytes
        // after it are processed without a copy. A message that spans several records needs all
        // bytes in one place.
        for is_last in [false, false, true] {
            if self.partial.is_empty() || bytes.is_empty() {
                break;
            }
            let missing = if is_last {
                bytes.len()
            } else {
                missing(&self.partial).min(bytes.len())
            };
            let (first, rest) = bytes.split_at_mut(missing);
            bytes = rest;
            let mut partial = std::mem::take(&mut self.partial);
            partial.extend_from_slice(first);
            let used = self.process(&mut partial, output)?;
            partial.drain(..used);
            if !partial.is_empty() {
                self.partial = partial;
            }
        }
        if self.partial.is_empty() {
            let used = self.process(bytes, output)?;
            self.partial.extend_from_slice(&bytes[used..]);
        }
        // After the handshake, only an incomplete record or protocol message is kept.
        let held = if self.established {
            self.partial.len()
        } else {
            self.received
        };
        if held > HANDSHAKE_BYTES_MAX {
            Err(TlsError::HandshakeTooLong)
        } else {
            Ok(())
        }
    }

    /// Encrypts `plain` into records.
    ///
    /// # Errors
    /// If the connection cannot continue.
    pub fn send(&mut self, plain: &[u8], output: &mut impl Output) -> Result<(), TlsError> {
        debug_assert!(self.established, "the handshake is not complete");
        for fragment in plain.chunks(FRAGMENT_BYTES_MAX) {
            let mut result = Err(TlsError::KeysExhausted);
            output.records(
                fragment.len() + RECORD_BYTES_MAX - FRAGMENT_BYTES_MAX,
                &mut |room| {
                    result = self.seal(Some(fragment), room);
                    result.clone().unwrap_or(0)
                },
            );
            result?;
        }
        Ok(())
    }

    /// Tells the other end that nothing more will be sent (RFC 8446 section 6.1).
    pub fn close(&mut self, output: &mut impl Output) {
        if self.established {
            output.records(RECORD_BYTES_MAX - FRAGMENT_BYTES_MAX, &mut |room| {
                self.seal(None, room).unwrap_or(0)
            });
        }
    }

    /// Encrypts a fragment, or a close_notify, into `room`; returns the number of bytes.
    fn seal(&mut self, fragment: Option<&[u8]>, room: &mut [u8]) -> Result<usize, TlsError> {
        // rustls remembers positions in these bytes, and panics if they are missing.
        let partial = &mut self.partial[..];
        let (discard, sealed) = match &mut self.side {
            Side::Detached(layer) => (0, layer.seal(fragment, room).ok_or(TlsError::KeysExhausted)),
            Side::Client(connection) => {
                seal(connection.process_tls_records(partial), fragment, room)
            }
            Side::Server(connection) => {
                seal(connection.process_tls_records(partial), fragment, room)
            }
        };
        self.partial.drain(..discard);
        sealed
    }

    /// Processes the complete records in `bytes`; returns the number of bytes used.
    fn process(&mut self, bytes: &mut [u8], output: &mut impl Output) -> Result<usize, TlsError> {
        let mut used = 0;
        if let Some(secrets) = &mut self.secrets {
            secrets.other_records += count_records(bytes);
        }
        loop {
            let (discard, step) = self.side.step(&mut bytes[used..], output);
            used += discard;
            match step {
                Ok(Step::Again) => {}
                Ok(Step::Plain) => {
                    if let Some(secrets) = &mut self.secrets {
                        secrets.other_records = secrets.other_records.saturating_sub(1);
                    }
                }
                Ok(Step::Closed) => self.closed = true,
                Ok(Step::Wait | Step::Established) => {
                    if matches!(step, Ok(Step::Established)) && !self.established {
                        self.establish();
                    }
                    self.secrets
                        .take_if(|secrets| secrets.other_records > OTHER_RECORDS_MAX);
                    // Bytes after a close_notify are ignored.
                    return Ok(if self.closed { bytes.len() } else { used });
                }
                Err(error) => {
                    // rustls writes the alert for this error behind what it still had to write. A
                    // further step would process the same bytes again.
                    let rest = &mut bytes[used..];
                    while self.side.has_output() && self.side.step(rest, output).1.is_ok() {}
                    return Err(error.into());
                }
            }
        }
    }

    fn establish(&mut self) {
        if let (Side::Server(connection), Some(handshake)) = (&self.side, &mut self.handshake) {
            handshake.complete(connection);
            // An ACME CA wants nothing but the certificate.
            self.closed |= connection.alpn_protocol() == Some(CHALLENGE_PROTOCOL);
        }
        self.established = true;
    }

    /// Returns an estimate of the memory for an unfinished handshake or record, in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        /// The state of rustls during a handshake, without the messages.
        const HANDSHAKE_BYTES: usize = 8 * 1024;
        if self.established {
            self.partial.capacity()
        } else {
            HANDSHAKE_BYTES + self.received.max(self.partial.capacity())
        }
    }
}

/// Returns the number of bytes that complete the record at the start of `partial`, or its header.
fn missing(partial: &[u8]) -> usize {
    record_length(partial).saturating_sub(partial.len()).max(1)
}

/// Returns the length of the record at the start of `bytes`, as far as these show it.
fn record_length(bytes: &[u8]) -> usize {
    match bytes {
        [_, _, _, high, low, ..] => HEADER_BYTES + usize::from(u16::from_be_bytes([*high, *low])),
        _ => HEADER_BYTES,
    }
}

/// Returns the number of complete records in `bytes`.
fn count_records(bytes: &[u8]) -> usize {
    std::iter::successors(Some(bytes), |rest| rest.get(record_length(rest)..)).count() - 1
}

impl Side {
    fn connection(&self) -> Option<&CommonState> {
        match self {
            Side::Client(connection) => Some(connection),
            Side::Server(connection) => Some(connection),
            Side::Detached(_) => None,
        }
    }

    /// Whether the next step writes something.
    fn has_output(&self) -> bool {
        match self {
            Side::Client(connection) => connection.wants_write(),
            Side::Server(connection) => connection.wants_write(),
            Side::Detached(_) => false,
        }
    }

    fn step(
        &mut self,
        bytes: &mut [u8],
        output: &mut impl Output,
    ) -> (usize, Result<Step, rustls::Error>) {
        match self {
            Side::Client(connection) => step(connection.process_tls_records(bytes), output),
            Side::Server(connection) => step(connection.process_tls_records(bytes), output),
            Side::Detached(layer) => match layer.receive(bytes, output) {
                Ok(used @ 1..) if layer.is_closed() => (used, Ok(Step::Closed)),
                Ok(used) => (used, Ok(Step::Wait)),
                Err(error) => (0, Err(error)),
            },
        }
    }
}

/// Encrypts a fragment, or a close_notify, into `room`.
fn seal<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    fragment: Option<&[u8]>,
    room: &mut [u8],
) -> (usize, Result<usize, TlsError>) {
    let sealed = match (status.state, fragment) {
        (Ok(ConnectionState::WriteTraffic(mut traffic)), Some(fragment)) => {
            traffic.encrypt(fragment, room).ok()
        }
        (Ok(ConnectionState::WriteTraffic(mut traffic)), None) => {
            traffic.queue_close_notify(room).ok()
        }
        _ => None,
    };
    (status.discard, sealed.ok_or(TlsError::KeysExhausted))
}

fn step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    output: &mut impl Output,
) -> (usize, Result<Step, rustls::Error>) {
    let mut discard = status.discard;
    let state = match status.state {
        Ok(state) => state,
        Err(error) => return (discard, Err(error)),
    };
    let step = match state {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record() {
                match record {
                    Ok(record) => {
                        output.plain(record.payload);
                        discard += record.discard;
                    }
                    Err(error) => return (discard, Err(error)),
                }
            }
            Step::Plain
        }
        ConnectionState::EncodeTlsData(mut data) => {
            let room = match data.encode(&mut []) {
                Err(EncodeError::InsufficientSize(size)) => size.required_size,
                _ => 0,
            };
            output.records(room, &mut |room| data.encode(room).unwrap_or(0));
            Step::Again
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Step::Again
        }
        ConnectionState::BlockedHandshake => Step::Wait,
        ConnectionState::WriteTraffic(_) => Step::Established,
        ConnectionState::PeerClosed => Step::Closed,
        ConnectionState::Closed => Step::Wait,
        // The other states need early data, which no listener accepts.
        _ => {
            return (
                discard,
                Err(rustls::Error::General("unexpected state".into())),
            );
        }
    };
    (discard, Ok(step))
}
