//! A whole worker that gets any datagrams, and any frames in packets that it can decrypt.
//!
//! The steps of an input are separated by 0x1e, and the first byte of each says what is sent. The
//! worker must not panic, and must not amplify what comes from an address that is not proved.

use std::collections::VecDeque;
use std::sync::LazyLock;

use weir_config::Config;
use weir_fixtures::fuzz::fuzz;

use super::raw_client::{HANDSHAKE, INITIAL, PARAMETERS, RawClient, SHORT, crypto_frame};
use super::*;

const STEPS_MAX: usize = 16;
const DATAGRAM_BYTES: usize = 1200;

static CONFIG: LazyLock<Config> = LazyLock::new(|| load(&site(1, HTTP3, "")));

/// Sends datagrams as they are, and reads none.
#[derive(Default)]
struct Stranger(VecDeque<Vec<u8>>);

impl UdpPeer for Stranger {
    fn receive(&mut self, _now: Instant, _path: DatagramPath, _bytes: &[u8]) {}

    fn transmit(&mut self, _now: Instant) -> Option<(Vec<u8>, u8)> {
        Some((self.0.pop_front()?, 0))
    }

    fn timeout(&mut self) -> Option<Instant> {
        None
    }
}

#[test]
fn fuzz_target_quic() {
    fuzz("quic", run);
}

fn run(input: &[u8]) {
    let mut world = World::new(1, Rule::FAIR);
    world.backend(1, |_, _| vec![reply("ok")]);
    world.publish(&CONFIG);
    world.run_for(millis(1));
    let stranger = Rc::new(RefCell::new(Stranger::default()));
    let stranger_at = udp::join(&mut world.network(), stranger.clone());
    let (client, client_at) = RawClient::new(1).join(&world);
    let mut has_begun = false;
    let mut is_proved = false;
    for step in input.split(|byte| *byte == 0x1e).take(STEPS_MAX) {
        let Some((kind, rest)) = step.split_first() else {
            continue;
        };
        let bytes = &rest[..rest.len().min(DATAGRAM_BYTES)];
        let mut sender = client.borrow_mut();
        match kind {
            b'd' => stranger.borrow_mut().0.push_back(bytes.to_vec()),
            b'D' => {
                let mut padded = bytes.to_vec();
                padded.resize(DATAGRAM_BYTES, 0);
                stranger.borrow_mut().0.push_back(padded);
            }
            b'i' => sender.send(INITIAL, 0, bytes),
            b'c' => sender.send(INITIAL, 0, &crypto_frame(bytes)),
            // A real ClientHello, with further transport parameters.
            b't' if !has_begun => {
                has_begun = true;
                sender.begin(&[PARAMETERS, bytes].concat(), b"h3");
                sender.send_flight(INITIAL);
            }
            // The real end of the handshake, or other frames in its place.
            b'h' if sender.can_send(HANDSHAKE) => {
                is_proved = true;
                if bytes.is_empty() {
                    sender.send_flight(HANDSHAKE);
                } else {
                    sender.send(HANDSHAKE, 0, bytes);
                }
            }
            b's' if sender.can_send(SHORT) => sender.send(SHORT, 0, bytes),
            _ => {}
        }
        drop(sender);
        udp::run_peer(&mut world.network(), stranger_at);
        udp::run_peer(&mut world.network(), client_at);
        world.run_for(millis(if *kind == b'w' { 1000 } else { 5 }));
    }
    // Long enough for the worker to repeat its part of a handshake twice.
    world.run_for(millis(3500));
    // The worker survives a panic in QUIC, and only counts it.
    assert_eq!(stats(&world).panics.read(), 0);
    let (sent, received) = world.network().udp.peers[stranger_at].bytes;
    assert!(received <= 3 * sent, "{received} for {sent}");
    // quinn-proto fills a datagram as long as one byte of the allowance is left.
    let (sent, received) = world.network().udp.peers[client_at].bytes;
    assert!(
        is_proved || received < 3 * sent + DATAGRAM_BYTES,
        "{received} for {sent}"
    );
}
