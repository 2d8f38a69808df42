//! Floods of the frames with which QUIC manages a connection, from a client that acknowledges
//! nothing.

use super::raw_client::{HANDSHAKE, INITIAL, PARAMETERS, RawClient, SHORT, varint};
use super::*;

const CONNECTION_ID_LIMIT: u64 = 9;
const CRYPTO_BUFFER_EXCEEDED: u64 = 0xd;
const DECODE_ERROR: u64 = 0x100 + 50;

/// The transport parameter with which a client asks for 8 ids.
const EIGHT_IDS: &[u8] = &[0xe, 1, 8];

/// A client whose handshake is complete, with its position in the network.
struct Flooder {
    client: Rc<RefCell<RawClient>>,
    at: usize,
}

impl Flooder {
    fn connect(world: &mut World) -> Flooder {
        let mut client = RawClient::new(world.micros());
        client.begin(&[PARAMETERS, EIGHT_IDS].concat(), b"h3");
        client.send_flight(INITIAL);
        let (client, at) = client.join(world);
        world.run_for(millis(5));
        client.borrow_mut().send_flight(HANDSHAKE);
        udp::run_peer(&mut world.network(), at);
        world.run_for(millis(5));
        assert_eq!(stats(world).connections.read(), 1);
        Flooder { client, at }
    }

    /// Sends one packet, and lets the worker handle it.
    fn send(&self, world: &mut World, frames: &[u8]) {
        self.client.borrow_mut().send(SHORT, 0, frames);
        udp::run_peer(&mut world.network(), self.at);
        world.run_for(millis(1));
    }
}

/// Returns the number of bytes that were sent to a peer.
fn received_by(world: &World, at: usize) -> usize {
    world.network().udp.peers[at].bytes.1
}

fn crypto_frame_at(offset: u64, bytes: &[u8]) -> Vec<u8> {
    let mut frame = [6, offset, bytes.len() as u64].map(varint).concat();
    frame.extend_from_slice(bytes);
    frame
}

/// Returns 55 NEW_CONNECTION_ID frames; with `retires`, each retires all ids before it.
fn new_ids(retires: bool) -> Vec<u8> {
    let mut frames = Vec::new();
    for number in 1..=55_u8 {
        frames.extend([0x18, number, if retires { number } else { 0 }, 8]);
        // The id, and its token for a stateless reset.
        frames.extend([number; 8 + 16]);
    }
    frames
}

#[test]
fn flood_of_path_challenges_gets_few_responses() {
    let mut world = world();
    let flooder = Flooder::connect(&mut world);
    let before = received_by(&world, flooder.at);
    for round in 0..100 {
        let mut challenge = [round; 9];
        challenge[0] = 0x1a;
        flooder.send(&mut world, &challenge.repeat(100));
    }
    // Each response fills a packet, so one for each packet would be 120,000 bytes.
    let received = received_by(&world, flooder.at) - before;
    assert!((1200..30_000).contains(&received), "{received} bytes");
    assert_eq!(stats(&world).connections.read(), 1);
}

#[test]
fn too_many_new_ids_or_crypto_frames_far_ahead_end_the_connection() {
    let mut world = world();
    for (frames, code) in [
        (new_ids(false), CONNECTION_ID_LIMIT),
        (new_ids(true), CONNECTION_ID_LIMIT),
        (crypto_frame_at(16 << 10, b"x"), CRYPTO_BUFFER_EXCEEDED),
    ] {
        let flooder = Flooder::connect(&mut world);
        flooder.send(&mut world, &frames);
        world.run_for(millis(100));
        assert_eq!(flooder.client.borrow().closing_code, Some(code));
    }
    assert_eq!(stats(&world).protocol_errors.read(), 3);
}

#[test]
fn endless_client_hello_is_rejected_after_16_kib() {
    let mut world = world();
    let (client, at) = RawClient::new(1).join(&world);
    // Its first bytes announce a ClientHello of 65,793 bytes.
    for (packets, code) in [(0..16, None), (16..17, Some(DECODE_ERROR))] {
        for packet in packets {
            let frame = crypto_frame_at(1024 * packet, &[1; 1024]);
            client.borrow_mut().send(INITIAL, 0, &frame);
        }
        udp::run_peer(&mut world.network(), at);
        world.run_for(millis(50));
        assert_eq!(client.borrow().closing_code, code);
    }
}

#[test]
fn client_that_retires_ids_without_end_is_closed() {
    let mut world = world();
    let flooder = Flooder::connect(&mut world);
    // It keeps id 0, and retires the seven others without waiting for them to arrive.
    let mut retired = 0;
    while stats(&world).connections.read() == 1 {
        assert!(retired < 1400, "still open");
        let numbers = retired + 1..=retired + 7;
        let frames = numbers.flat_map(|number| [0x19, number].map(varint).concat());
        flooder.send(&mut world, &frames.collect::<Vec<u8>>());
        retired += 7;
    }
    assert!(retired > 1000, "closed after {retired}");
    assert_eq!(stats(&world).exceeded_limits.read(), 1);
}

#[test]
fn short_packets_from_forged_addresses_are_not_amplified() {
    const PING: &[u8] = &[1];
    let mut world = world();
    let flooder = Flooder::connect(&mut world);
    let victims = [1, 2].map(|seed| RawClient::new(seed).join(&world).1);
    for victim in victims.repeat(100) {
        let address = world.network().udp.peers[victim].address;
        world.network().udp.peers[flooder.at].source = address;
        flooder.send(&mut world, PING);
    }
    // A challenge for each change of the address would be 240,000 bytes.
    let received = received_by(&world, victims[0]) + received_by(&world, victims[1]);
    assert!((1200..60_000).contains(&received), "{received} bytes");
}
