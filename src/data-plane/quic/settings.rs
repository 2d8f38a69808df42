//! The settings of quinn-proto. Its defaults are for peers that trust each other, so every limit is
//! set here.

use std::sync::Arc;
use std::time::Duration;

use quinn_proto::crypto::{CryptoError, HmacKey};
use quinn_proto::{
    ConnectionId, ConnectionIdGenerator, EndpointConfig, RandomConnectionIdGenerator,
    TransportConfig, VarInt,
};
use sha2::{Digest as _, Sha256};
use weir_base::connection_id::{ID_BYTES, PortSecret, SocketIdentity};
use weir_config::{Bytes, ListenerConfig};

use crate::congestion::controller_factory;
use crate::send_window::INITIAL_SEND_WINDOW;

/// The three streams that a client needs, and some of reserved kinds, with which clients test that
/// servers ignore them.
const UNIDIRECTIONAL_STREAMS: u32 = 6;

/// Time by which QUIC's own idle timeout exceeds that of the listener, which ends a connection
/// with a GOAWAY. It is also the time after which a client that has vanished is given up at the
/// earliest.
const IDLE_MARGIN: Duration = Duration::from_secs(30);

pub(crate) fn endpoint_config(identity: SocketIdentity) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(ResetKey(identity.secret)));
    config
        .cid_generator(move || Box::new(IdGenerator(identity)))
        .supported_versions(vec![1])
        // The endpoint has its own limit, which permits bursts.
        .min_reset_interval(Duration::ZERO)
        // Firewalls and load balancers in front recognise QUIC by this bit.
        .grease_quic_bit(false);
    config
}

pub(crate) fn transport_config(listener: &ListenerConfig) -> TransportConfig {
    let http3 = listener.http3.unwrap_or_default();
    let idle = listener
        .timeouts
        .idle()
        .duration()
        .saturating_add(IDLE_MARGIN);
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(http3.concurrent_streams_max.into())
        .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS.into())
        .stream_receive_window(window(http3.stream_window))
        .receive_window(window(http3.connection_window))
        .send_window(INITIAL_SEND_WINDOW.into())
        .congestion_controller_factory(controller_factory(http3.congestion_control))
        .max_idle_timeout(idle.try_into().ok())
        .datagram_receive_buffer_size(None)
        .allow_spin(false);
    config
}

fn window(bytes: Bytes) -> VarInt {
    VarInt::from_u64(bytes.0).unwrap_or(VarInt::MAX)
}

/// Makes ids that name a socket.
struct IdGenerator(SocketIdentity);

impl ConnectionIdGenerator for IdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut random = [0; ID_BYTES];
        random.copy_from_slice(&RandomConnectionIdGenerator::new(ID_BYTES).generate_cid());
        ConnectionId::new(&self.0.secret.encode(random, self.0.number))
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Derives the token of a stateless reset from an id, the same in all processes of an address.
struct ResetKey(PortSecret);

impl HmacKey for ResetKey {
    fn sign(&self, id: &[u8], signature: &mut [u8]) {
        // Only half of the digest is ever sent, so a plain digest is enough, instead of an HMAC.
        let digest = Sha256::new()
            .chain_update(self.0.reset_key())
            .chain_update(id);
        signature.copy_from_slice(&digest.finalize());
    }

    fn signature_len(&self) -> usize {
        32
    }

    /// Rejects everything: only clients verify these tokens.
    fn verify(&self, _id: &[u8], _signature: &[u8]) -> Result<(), CryptoError> {
        Err(CryptoError)
    }
}
