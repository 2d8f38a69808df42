//! Fuzz entry points: they accept any bytes, and panic if an invariant is violated.
//!
//! Bytes that were not encrypted with a valid key change nothing. Content from a sender that has
//! the key is accepted or rejected, and the node keeps its invariants and bounds either way.

use std::time::Duration;

use super::crypto::DecryptedDatagram;
use super::{ClusterKeys, DatagramRejection, Membership, NodeIdentity, NodeSettings};

/// Processes the bytes as a datagram, and again as the decrypted content of one.
pub fn fuzz_datagram(bytes: &[u8]) {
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

#[cfg(test)]
mod tests {
    use super::super::wire::put_member;
    use super::*;

    /// Runs the fuzz target's initial corpus, with every truncation and every change of one byte.
    #[test]
    fn initial_corpus_breaks_no_invariant() {
        let member = |name: &str| NodeIdentity {
            name: name.into(),
            generation: 3,
            address: ([127, 0, 0, 1], 2).into(),
        };
        let mut swim = Vec::new();
        put_member(&member("you"), &mut swim);
        swim.extend_from_slice(&[0, 1]);
        put_member(&member("me"), &mut swim);
        swim.extend_from_slice(&[6, 0]);
        let mut state = vec![2];
        state.extend_from_slice(&[0; 40]);
        state.extend_from_slice(&[1, 0, 2, 0, 0, 0, 0, 0, 0, 0, 9]);
        let pull = [0; 9];
        let mut page = vec![1];
        page.extend_from_slice(&[0; 15]);
        page.push(1);
        page.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 7, 3, 2, b'n', b'o']);
        let mut agents = page.clone();
        agents.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 8, 4]);
        for text in [&b"drain"[..], b"down#disk", b"75%", b""] {
            agents.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 3, text.len() as u8]);
            agents.extend_from_slice(text);
        }
        let mut traffic = vec![0; 12];
        traffic.extend_from_slice(&[2, 5, 1, 200, 1, 3, 0, 0]);
        for (kind, body) in [
            (0, &[][..]),
            (1, &[0; 25]),
            (2, &state),
            (3, &[0; 8]),
            (4, &swim),
            (5, &[]),
            (6, &pull),
            (6, &page),
            (6, &agents),
            (8, &[0; 25]),
            (8, &[1; 33]),
            (9, &traffic),
            (10, &[1; 20]),
            (11, b"\x01g\x01b\0\0\0\0\0\0\0\x07\x01"),
        ] {
            let mut bytes = Vec::new();
            put_member(&member("you"), &mut bytes);
            bytes.extend_from_slice(&9_u64.to_be_bytes());
            bytes.push(kind);
            bytes.extend_from_slice(body);
            fuzz_datagram(&bytes);
            for at in 0..bytes.len() {
                fuzz_datagram(&bytes[..at]);
                let mut changed = bytes.clone();
                changed[at] = changed[at].wrapping_add(1);
                fuzz_datagram(&changed);
            }
        }
    }
}
