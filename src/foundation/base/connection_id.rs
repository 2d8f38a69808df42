//! The ids of QUIC connections. Each id names the socket of its connection, so that the kernel can
//! lead a packet to the right worker and process, whatever address it comes from.
//!
//! An id has 5 random bytes, and then the number of the socket in 3 bytes, masked with a keyed hash
//! of the first 4. So the ids of one client look unrelated, and hardly any other bytes decode to
//! the number of a socket. The hash is no cryptography: it has only what classic BPF can compute
//! (`runtime::reuseport`), and a forged id merely chooses a socket.

use std::fmt;

use crate::limits::WORKERS_MAX;

pub const ID_BYTES: usize = 8;

/// The bits in the second half of an id that hold the number of the socket.
pub const NUMBER_MASK: u32 = 0x00ff_ffff;

/// Number of sets of sockets for an address, and so of processes that can have connections on it at
/// the same time. A further one takes the sockets of the oldest.
pub const SETS: u32 = 4;

/// Maximum number of sockets that any process can have for an address.
pub const SOCKETS_MAX: u32 = SETS * WORKERS_MAX as u32;

/// The secret that all workers and processes of one address share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PortSecret(pub [u8; 32]);

/// The data that a worker needs to generate and recognise the ids of one socket.
#[derive(Clone, Copy, Debug)]
pub struct SocketIdentity {
    pub secret: PortSecret,
    /// The position of the socket among those of its address.
    pub number: u32,
}

impl fmt::Debug for PortSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PortSecret").finish_non_exhaustive()
    }
}

impl PortSecret {
    /// Returns the keys of the hash: one for an exclusive or, and two odd factors.
    #[must_use]
    pub fn hash_keys(&self) -> [u32; 3] {
        [
            word(&self.0[0..]),
            word(&self.0[4..]) | 1,
            word(&self.0[8..]) | 1,
        ]
    }

    /// Returns the key for stateless resets, which has nothing in common with those of the hash.
    #[must_use]
    pub fn reset_key(&self) -> &[u8] {
        &self.0[12..]
    }

    /// Turns random bytes into an id of this socket.
    #[must_use]
    pub fn encode(&self, mut id: [u8; ID_BYTES], number: u32) -> [u8; ID_BYTES] {
        let masked = number ^ self.mask(&id);
        id[5..].copy_from_slice(&masked.to_be_bytes()[1..]);
        id
    }

    /// Returns the number of the socket that an id names.
    #[must_use]
    pub fn decode(&self, id: &[u8; ID_BYTES]) -> u32 {
        (word(&id[4..]) & NUMBER_MASK) ^ self.mask(id)
    }

    fn mask(&self, id: &[u8; ID_BYTES]) -> u32 {
        let [xor, first, second] = self.hash_keys();
        let product = (word(id) ^ xor).wrapping_mul(first);
        (product ^ (product >> 15)).wrapping_mul(second) >> 8
    }
}

/// Returns the id to which a packet is addressed, if it has the length of ours.
#[must_use]
pub fn destination_id(packet: &[u8]) -> Option<&[u8; ID_BYTES]> {
    match packet {
        [0..0x80, rest @ ..] | [_, _, _, _, _, 8, rest @ ..] => rest.first_chunk(),
        _ => None,
    }
}

fn word(bytes: &[u8]) -> u32 {
    u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ids_of_one_socket_decode_to_it_and_look_unrelated() {
        let secret = PortSecret(std::array::from_fn(|at| (at * 37 + 11) as u8));
        let random = (0..1000_u64).map(|it| it.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        let ids: Vec<_> = random.clone().map(|it| secret.encode(it, 7)).collect();
        assert!(ids.iter().all(|id| secret.decode(id) == 7));
        let endings: BTreeSet<_> = ids.iter().map(|id| &id[5..]).collect();
        assert!(endings.len() > 990);
        assert!(random.filter(|id| secret.decode(id) < 4096).count() < 5);
    }
}
