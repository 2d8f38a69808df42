//! A client that makes its QUIC packets by hand, so that they can be wrong. It acknowledges and
//! repeats nothing.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use quinn_proto::VarInt;
use quinn_proto::coding::Codec as _;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::quic::{ClientConnection, KeyChange, Keys, Space, Version};
use weir_base::datagram::DatagramPath;
use weir_fixtures::certificates::rustls;

use crate::tests::secure::SITE;
use crate::tests::udp::{self, UdpPeer};
use crate::tests::world::World;

pub(super) const INITIAL: usize = 0;
pub(super) const HANDSHAKE: usize = 1;
pub(super) const SHORT: usize = 2;

/// The id of every client.
const OWN_ID: [u8; 8] = *b"a client";

/// Transport parameters: our id, and room for the control stream of the server.
pub(super) const PARAMETERS: &[u8] = b"\x0f\x08a client\x09\x01\x03\x04\x01\x3f\x07\x01\x3f";

pub(super) struct RawClient {
    tls: Option<ClientConnection>,
    /// The keys of each kind of packet, and the bytes of TLS that are still to be sent in it.
    keys: [Option<Keys>; 3],
    pub(super) flights: [Vec<u8>; 3],
    /// Number of bytes of TLS that were received in each kind.
    offsets: [u64; 3],
    server_id: Vec<u8>,
    /// The token of a Retry.
    pub(super) token: Vec<u8>,
    number: u32,
    outbox: VecDeque<Vec<u8>>,
    /// The code with which the server has closed the connection.
    pub(super) closing_code: Option<u64>,
}

pub(super) fn varint(value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    VarInt::from_u64(value).unwrap().encode(&mut bytes);
    bytes
}

pub(super) fn crypto_frame(bytes: &[u8]) -> Vec<u8> {
    [&[6, 0], &varint(bytes.len() as u64)[..], bytes].concat()
}

fn take_varint(bytes: &mut &[u8]) -> u64 {
    VarInt::decode(bytes).unwrap().into()
}

/// Takes bytes that follow their length.
fn take_counted<'b>(bytes: &mut &'b [u8]) -> &'b [u8] {
    let length = take_varint(bytes) as usize;
    bytes.split_off(..length).unwrap()
}

impl RawClient {
    /// Creates a client without TLS; each seed stands for another connection.
    pub(super) fn new(seed: u64) -> RawClient {
        let mut client = RawClient {
            tls: None,
            keys: [None, None, None],
            flights: Default::default(),
            offsets: [0; 3],
            server_id: Vec::new(),
            token: Vec::new(),
            number: 0,
            outbox: VecDeque::new(),
            closing_code: None,
        };
        client.address_to(&[&seed.to_be_bytes()[..], b"long id"].concat());
        client
    }

    /// Begins TLS; its first message is then among the flights.
    pub(super) fn begin(&mut self, parameters: &[u8], protocol: &[u8]) {
        let mut config = SITE.1.0.clone();
        config.alpn_protocols = vec![protocol.to_vec()];
        let name = "a.test".try_into().unwrap();
        let tls = ClientConnection::new(Arc::new(config), Version::V1, name, parameters.to_vec());
        self.tls = Some(tls.unwrap());
        self.write_tls();
    }

    pub(super) fn can_send(&self, kind: usize) -> bool {
        self.keys[kind].is_some()
    }

    pub(super) fn send_hello(&mut self) {
        self.begin(PARAMETERS, b"h3");
        self.send_flight(INITIAL);
    }

    pub(super) fn send_flight(&mut self, kind: usize) {
        let flight = std::mem::take(&mut self.flights[kind]);
        self.send(kind, 0, &crypto_frame(&flight));
    }

    /// Sends a packet with these frames, and these `reserved` bits in its first byte.
    pub(super) fn send(&mut self, kind: usize, reserved: u8, frames: &[u8]) {
        let mut payload = frames.to_vec();
        if kind == INITIAL {
            payload.resize(payload.len().max(1170), 0);
        }
        let mut header = vec![[0xc3, 0xe3, 0x43][kind] | reserved];
        if kind == SHORT {
            header.extend(&self.server_id);
        } else {
            header.extend([0, 0, 0, 1, self.server_id.len() as u8]);
            header.extend([&self.server_id[..], &[8], &OWN_ID].concat());
            if kind == INITIAL {
                header.extend([&varint(self.token.len() as u64)[..], &self.token].concat());
            }
            header.extend(varint(payload.len() as u64 + 4 + 16));
        }
        self.number += 1;
        header.extend(self.number.to_be_bytes());
        let keys = &self.keys[kind].as_ref().expect("keys").local;
        let tag = keys
            .packet
            .encrypt_in_place(self.number.into(), &header, &mut payload);
        payload.extend(tag.unwrap().as_ref());
        let (first, rest) = header.split_first_mut().unwrap();
        let number = rest.last_chunk_mut::<4>().unwrap();
        keys.header
            .encrypt_in_place(&payload[..16], first, number)
            .unwrap();
        self.outbox.push_back([header, payload].concat());
    }

    pub(super) fn join(self, world: &World) -> (Rc<RefCell<RawClient>>, usize) {
        let client = Rc::new(RefCell::new(self));
        let at = udp::join(&mut world.network(), client.clone());
        (client, at)
    }

    /// Uses the id from which the keys of the first packets are derived.
    fn address_to(&mut self, id: &[u8]) {
        let suite = TLS13_AES_128_GCM_SHA256.tls13().unwrap().quic_suite();
        self.keys[INITIAL] = Some(suite.unwrap().keys(id, rustls::Side::Client, Version::V1));
        self.server_id = id.to_vec();
    }

    fn write_tls(&mut self) {
        let Some(tls) = &mut self.tls else { return };
        loop {
            let kind = self.keys.iter().flatten().count() - 1;
            match tls.write_hs(&mut self.flights[kind]) {
                Some(KeyChange::Handshake { keys } | KeyChange::OneRtt { keys, .. }) => {
                    self.keys[kind + 1] = Some(keys);
                }
                None => return,
            }
        }
    }

    /// Returns the frames of a packet whose number begins at `at`.
    fn decrypt(&self, kind: usize, packet: &[u8], at: usize) -> Option<Vec<u8>> {
        let (keys, mut bytes) = (&self.keys[kind].as_ref()?.remote, packet.to_vec());
        let (first, rest) = bytes.split_first_mut()?;
        let sample = packet.get(at + 4..at + 20)?;
        keys.header
            .decrypt_in_place(sample, first, &mut rest[at - 1..at + 3])
            .ok()?;
        let length = usize::from(bytes[0] & 3) + 1;
        let (header, payload) = bytes.split_at_mut(at + length);
        let number = header[at..]
            .iter()
            .fold(0, |sum, it| sum << 8 | u64::from(*it));
        Some(
            keys.packet
                .decrypt_in_place(number, header, payload)
                .ok()?
                .to_vec(),
        )
    }

    /// Reads frames up to the first one that is of no interest.
    fn read_frames(&mut self, kind: usize, mut frames: &[u8]) {
        let frames = &mut frames;
        while let Some(frame) = frames.split_off_first() {
            match frame {
                0 | 1 => {}
                2 => {
                    let _largest = take_varint(frames);
                    let _delay = take_varint(frames);
                    let ranges = take_varint(frames);
                    let _first_range = take_varint(frames);
                    (0..2 * ranges).for_each(|_| _ = take_varint(frames));
                }
                6 if kind != SHORT => {
                    let (offset, bytes) = (take_varint(frames), take_counted(frames));
                    if offset == self.offsets[kind]
                        && let Some(tls) = &mut self.tls
                    {
                        self.offsets[kind] += bytes.len() as u64;
                        let space = [Space::Initial, Space::Handshake][kind];
                        // A test may use a certificate that this client does not trust.
                        let _ = tls.read_hs_in_space(bytes, space);
                        self.write_tls();
                    }
                }
                0x1c | 0x1d => return self.closing_code = Some(take_varint(frames)),
                _ => return,
            }
        }
    }
}

impl UdpPeer for RawClient {
    fn receive(&mut self, _now: Instant, _path: DatagramPath, mut datagram: &[u8]) {
        while let Some(first) = datagram.first() {
            let (mut kind, mut at, mut length) = (SHORT, 1 + OWN_ID.len(), datagram.len());
            if first & 0x80 != 0 {
                let rest = &mut &datagram[6 + OWN_ID.len()..];
                let server_id = take_counted(rest);
                kind = match first >> 4 & 3 {
                    0 => INITIAL,
                    2 => HANDSHAKE,
                    _ => {
                        self.token = rest[..rest.len() - 16].to_vec();
                        return self.address_to(server_id);
                    }
                };
                if kind == INITIAL {
                    take_counted(rest);
                }
                self.server_id = server_id.to_vec();
                let payload = take_varint(rest) as usize;
                at = datagram.len() - rest.len();
                length = at + payload;
            }
            let packet = datagram.split_off(..length).unwrap();
            if let Some(frames) = self.decrypt(kind, packet, at) {
                self.read_frames(kind, &frames);
            }
        }
    }

    fn transmit(&mut self, _now: Instant) -> Option<(Vec<u8>, u8)> {
        Some((self.outbox.pop_front()?, 0))
    }

    fn timeout(&mut self) -> Option<Instant> {
        None
    }
}
