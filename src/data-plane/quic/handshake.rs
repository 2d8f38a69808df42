//! The TLS handshake of a QUIC connection, between quinn-proto and rustls.
//!
//! quinn-proto has such an adapter, but it needs the TLS settings before the client has named its
//! site, and shows neither the cipher suite nor why a handshake has failed.

use std::any::Any;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use quinn_proto::crypto::rustls::QuicServerConfig;
use quinn_proto::crypto::{
    self, ExportKeyingMaterialError, HeaderKey, KeyPair, Keys, PacketKey, ServerConfig as _,
    UnsupportedVersion,
};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ConnectionId, Side, TimeSource, TransportError, TransportErrorCode};
use rustls::AlertDescription;
use rustls::quic::{KeyChange, Secrets, Space};
use weir_balance::route::handshake::SiteHandshake;
use weir_balance::route::sni::{ClientHello, HELLO_BYTES_MAX, read_client_hello};
use weir_balance::table::Listener;
use weir_tls::{HANDSHAKE_BYTES_MAX, QuicSession, TlsError};

const UNREADABLE: &str = "the first message of the client is invalid or longer than 16 KiB";
const NO_PARAMETERS: &str = "the client has sent no transport parameters for QUIC version 1";
const PASSED_THROUGH: &str = "the TLS of this site is passed through, which needs TCP";

/// The type of the extension with the transport parameters (RFC 9001 section 8.2).
const TRANSPORT_PARAMETERS: [u8; 2] = [0, 0x39];

/// Provides what QUIC derives from constants: the keys of the first packets, and the tag of a
/// Retry. It never begins a handshake.
static CONSTANT_KEYS: LazyLock<QuicServerConfig> = LazyLock::new(|| {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(rustls::server::ResolvesServerCertUsingSni::new()));
    config.try_into().expect("the provider has AES-128-GCM")
});

/// The state that an endpoint shares with its handshakes. Only one thread uses it; the lock is
/// there because quinn-proto requires `Sync`.
pub(crate) struct SharedHandshakeState(Mutex<HandshakeState>);

pub(crate) struct HandshakeState {
    pub(crate) listener: Arc<Listener>,
    /// The time since 1970.
    pub(crate) unix_time: Duration,
    /// Why the last handshake has failed, and the name that its client asked for.
    pub(crate) failure: Option<(&'static str, Box<str>)>,
}

impl SharedHandshakeState {
    pub(crate) fn new(listener: Arc<Listener>) -> SharedHandshakeState {
        LazyLock::force(&CONSTANT_KEYS);
        SharedHandshakeState(Mutex::new(HandshakeState {
            listener,
            unix_time: Duration::ZERO,
            failure: None,
        }))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, HandshakeState> {
        self.0.lock()
    }

    /// Records why a handshake fails, and returns the error for its client.
    fn fail(&self, alert: AlertDescription, reason: &'static str, name: &str) -> TransportError {
        self.state().failure = Some((reason, name.into()));
        TransportError {
            code: TransportErrorCode::crypto(alert.into()),
            frame: None,
            reason: String::new(),
        }
    }
}

/// The clock for the tokens of Retry packets.
impl TimeSource for SharedHandshakeState {
    fn now(&self) -> SystemTime {
        UNIX_EPOCH + self.state().unix_time
    }
}

impl crypto::ServerConfig for SharedHandshakeState {
    fn initial_keys(&self, version: u32, id: &ConnectionId) -> Result<Keys, UnsupportedVersion> {
        CONSTANT_KEYS.initial_keys(version, id)
    }

    fn retry_tag(&self, version: u32, id: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        CONSTANT_KEYS.retry_tag(version, id, packet)
    }

    fn start_session(
        self: Arc<Self>,
        _version: u32,
        parameters: &TransportParameters,
    ) -> Box<dyn crypto::Session> {
        let mut encoded = Vec::new();
        parameters.write(&mut encoded);
        Box::new(QuicHandshake {
            shared: self,
            parameters: encoded,
            hello: Vec::new(),
            received: 0,
            tls: None,
            secrets: None,
        })
    }
}

struct QuicHandshake {
    shared: Arc<SharedHandshakeState>,
    /// Our transport parameters, until TLS begins.
    parameters: Vec<u8>,
    /// The first message of the client, until it is complete.
    hello: Vec<u8>,
    /// Number of bytes of all its messages.
    received: usize,
    tls: Option<QuicSession>,
    /// The source of the keys after the next key update.
    secrets: Option<Secrets>,
}

impl QuicHandshake {
    /// Begins TLS with the settings for the name in a complete first message.
    fn begin(&mut self, hello: &[u8]) -> Result<(), TransportError> {
        let listener = Arc::clone(&self.shared.state().listener);
        let reject = |reason, name: Option<&str>| {
            let alert = AlertDescription::HandshakeFailure;
            self.shared.fail(alert, reason, name.unwrap_or_default())
        };
        // rustls would also accept the extension of QUIC's drafts in its place.
        if has_extension(hello, TRANSPORT_PARAMETERS) == Some(false) {
            return Err(self
                .shared
                .fail(AlertDescription::MissingExtension, NO_PARAMETERS, ""));
        }
        let [high, low] = (hello.len() as u16).to_be_bytes();
        let name = match read_client_hello(&[&[22, 3, 1, high, low], hello].concat()) {
            ClientHello::Found(name) => Some(name),
            ClientHello::Absent => None,
            // If TLS accepted the message, its client would evade the settings of the site.
            ClientHello::NeedMore | ClientHello::NotTls => {
                let alert = AlertDescription::DecodeError;
                return Err(self.shared.fail(alert, UNREADABLE, ""));
            }
        };
        let name = name.as_deref();
        let site_tls = match listener.handshake_for(name) {
            SiteHandshake::Passthrough => None,
            handshake => listener.handshake_tls(handshake),
        };
        let settings = site_tls.ok_or_else(|| reject(PASSED_THROUGH, name))?;
        let tls = settings.accept_quic(name, std::mem::take(&mut self.parameters));
        self.tls = Some(tls.map_err(|error| reject(error.client_problem(), name))?);
        Ok(())
    }

    fn process(&mut self, bytes: &[u8]) -> Result<(), TransportError> {
        let Some(tls) = &mut self.tls else {
            return Ok(());
        };
        // quinn-proto passes on new bytes only from the packets that are due in each phase.
        let space = match &self.secrets {
            None => Space::Initial,
            Some(_) if tls.is_handshaking() => Space::Handshake,
            Some(_) => Space::ApplicationData,
        };
        let now = self.shared.state().unix_time;
        tls.receive(bytes, space, now).map_err(|error| {
            let name = tls.handshake().server_name().unwrap_or_default();
            self.shared.fail(tls.alert(), error.client_problem(), name)
        })
    }
}

impl crypto::Session for QuicHandshake {
    fn initial_keys(&self, id: &ConnectionId, _side: Side) -> Keys {
        let keys = CONSTANT_KEYS.initial_keys(1, id);
        keys.expect("version 1 is supported")
    }

    /// Returns a [`ClientHandshake`](weir_tls::ClientHandshake).
    fn handshake_data(&self) -> Option<Box<dyn Any>> {
        Some(Box::new(self.tls.as_ref()?.handshake().clone()))
    }

    fn peer_identity(&self) -> Option<Box<dyn Any>> {
        None
    }

    fn early_crypto(&self) -> Option<(Box<dyn HeaderKey>, Box<dyn PacketKey>)> {
        None
    }

    fn early_data_accepted(&self) -> Option<bool> {
        None
    }

    fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.is_handshaking())
    }

    fn read_handshake(&mut self, bytes: &[u8]) -> Result<bool, TransportError> {
        self.received += bytes.len();
        let is_hello_too_long = self.tls.is_none() && self.received > HELLO_BYTES_MAX;
        if is_hello_too_long || self.received > HANDSHAKE_BYTES_MAX {
            let reason = TlsError::HandshakeTooLong.client_problem();
            return Err(self.shared.fail(AlertDescription::DecodeError, reason, ""));
        }
        if self.tls.is_some() {
            return self.process(bytes).map(|()| false);
        }
        self.hello.extend_from_slice(bytes);
        let [_, a, b, c, body @ ..] = &self.hello[..] else {
            return Ok(false);
        };
        if body.len() < u32::from_be_bytes([0, *a, *b, *c]) as usize {
            return Ok(false);
        }
        let hello = std::mem::take(&mut self.hello);
        self.begin(&hello)?;
        self.process(&hello).map(|()| true)
    }

    fn transport_parameters(&self) -> Result<Option<TransportParameters>, TransportError> {
        let tls = self.tls.as_ref();
        let Some(mut encoded) = tls.and_then(|tls| tls.transport_parameters()) else {
            return Ok(None);
        };
        Ok(Some(TransportParameters::read(Side::Server, &mut encoded)?))
    }

    fn write_handshake(&mut self, out: &mut Vec<u8>) -> Option<Keys> {
        let rustls::quic::Keys { local, remote } = match self.tls.as_mut()?.send(out)? {
            KeyChange::Handshake { keys } => keys,
            KeyChange::OneRtt { keys, next } => {
                self.secrets = Some(next);
                keys
            }
        };
        Some(Keys {
            header: KeyPair {
                local: Box::new(local.header),
                remote: Box::new(remote.header),
            },
            packet: packet_keys(local.packet, remote.packet),
        })
    }

    fn next_1rtt_keys(&mut self) -> Option<KeyPair<Box<dyn PacketKey>>> {
        let next = self.secrets.as_mut()?.next_packet_keys();
        Some(packet_keys(next.local, next.remote))
    }

    fn is_valid_retry(&self, _id: &ConnectionId, _header: &[u8], _payload: &[u8]) -> bool {
        false
    }

    fn export_keying_material(
        &self,
        _output: &mut [u8],
        _label: &[u8],
        _context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        Err(ExportKeyingMaterialError)
    }
}

/// Returns whether a ClientHello has an extension of this type; `None` if it is invalid.
fn has_extension(hello: &[u8], wanted: [u8; 2]) -> Option<bool> {
    // The header of the message, the version and the random number have fixed lengths.
    let rest = &mut hello.get(4 + 2 + 32..)?;
    // Skips the session id, the cipher suites and the compression methods.
    for length_bytes in [1, 2, 1] {
        take_vector(rest, length_bytes)?;
    }
    let mut extensions = take_vector(rest, 2)?;
    while let Some(kind) = extensions.split_off(..2) {
        if kind == wanted {
            return Some(true);
        }
        take_vector(&mut extensions, 2)?;
    }
    Some(false)
}

/// Takes bytes that follow their length.
fn take_vector<'b>(bytes: &mut &'b [u8], length_bytes: usize) -> Option<&'b [u8]> {
    let length = bytes.split_off(..length_bytes)?.iter();
    bytes.split_off(..length.fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

fn packet_keys(
    local: Box<dyn rustls::quic::PacketKey>,
    remote: Box<dyn rustls::quic::PacketKey>,
) -> KeyPair<Box<dyn PacketKey>> {
    KeyPair {
        local: Box::new(local),
        remote: Box::new(remote),
    }
}
