//! Fuzz entry points: they accept any bytes, and panic if an invariant is violated.
//!
//! Bytes that were not encrypted with a valid key change nothing. Content from a sender that has
//! the key is accepted or rejected, and the node keeps its invariants and bounds either way.

use std::time::Duration;

use weir_fixtures::fuzz::fuzz;

use super::crypto::DecryptedDatagram;
use super::{ClusterKeys, DatagramRejection, Membership, NodeIdentity, NodeSettings};

/// Processes the bytes as a datagram, and again as the decrypted content of one.
fn fuzz_datagram(bytes: &[u8]) {
    let me = NodeIdentity {
        name: "me".into(),
        generation: 1,
        address: ([127, 0, 0, 1], 1).into(),
    };
    let setting = NodeSettings {
        me,
        keys: ClusterKeys::parse(&"00".repeat(32), "weir").expect("a key"),
        nonce: [0; 16],
        seed: [7; 32],
    };
    let mut circle = Membership::new(setting, Duration::ZERO);
    let rejected = circle.handle(bytes, Duration::ZERO);
    assert_eq!(rejected, Err(DatagramRejection::Foreign));
    for (now, generation) in [
        (0, None),
        (0, Some(1)),
        (1, None),
        (5, Some(1)),
        (3600, Some(9)),
    ] {
        let now = Duration::from_secs(now);
        let plain = bytes.to_vec();
        let opened = DecryptedDatagram { generation, plain };
        let taken = circle.handle_opened(&opened, now);
        let again = circle.handle_opened(&opened, now);
        if taken == Err(DatagramRejection::Malformed) && again == Ok(()) {
            panic!("malformed content was accepted the second time: {bytes:?}");
        }
        circle.handle_deadline(now);
        circle.check();
        let sent = std::iter::from_fn(|| circle.poll_output()).count();
        assert!(sent < 64, "{sent} datagrams in response to one");
    }
}

#[test]
fn fuzz_target_gossip() {
    fuzz("gossip", fuzz_datagram);
}
