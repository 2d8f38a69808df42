//! Encryption of datagrams: XChaCha20-Poly1305 with a key that all nodes of a cluster share.
//!
//! The caller passes the nonce: 16 random bytes, drawn once per process, followed by a counter.
//! Nodes that share a key can draw nonces at random because the nonces have 24 bytes. With the 12
//! bytes of plain ChaCha20-Poly1305, the nodes would have to divide the nonces among themselves.
//! The cluster's name is authenticated without being sent, so two clusters with the same key ignore
//! each other.
//!
//! The recipient's name and generation, as the sender knows them, are authenticated as well. So a
//! datagram that is copied to another node does not decrypt there. If it is replayed after the
//! recipient has restarted, it decrypts, but is rejected because it names the old generation. Only
//! a `Hello` is valid for any node.
//!
//! A file may have several keys: the first one encrypts, all of them decrypt. So a key is replaced
//! in three rounds of restarts: add the new key at the end of every file, move it to the beginning,
//! remove the old key.

use chacha20poly1305::aead::{AeadInOut as _, KeyInit as _};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use hmac::{Hmac, Mac as _};
use sha2::Sha256;

use super::wire::put_text;
use super::{DATAGRAM_FORMATS, NAME_BYTES_MAX};

/// Maximum number of keys in one file.
pub const KEYS_MAX: usize = 4;

/// The first bytes of a datagram: `w`, and its format as a digit.
const FORMAT_BYTES: usize = 2;

/// Bytes of the recipient's generation.
const GENERATION_BYTES: usize = 8;

const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// Bytes that encryption adds to a message.
pub(super) const SEAL_BYTES: usize = FORMAT_BYTES + GENERATION_BYTES + NONCE_BYTES + TAG_BYTES;

/// A nonce. No two datagrams have the same one, not even if they are from different nodes.
pub(super) type Nonce = [u8; NONCE_BYTES];

/// The node a datagram is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipient<'a> {
    /// Any node that receives it.
    Any,
    /// The node with this name, in this generation, which is never 0.
    Node(&'a str, u64),
}

/// The decrypted content of a datagram.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DecryptedDatagram {
    /// The generation of this node that the datagram is addressed to; `None` if it is for any node.
    pub(super) generation: Option<u64>,
    pub(super) plain: Vec<u8>,
}

/// The keys of a cluster, and its name.
pub struct ClusterKeys {
    ciphers: Vec<XChaCha20Poly1305>,
    cluster: String,
}

const KEY_FIX: &str = "write 64 hexadecimal digits (`openssl rand -hex 32`)";

/// The reason why a string is not a valid list of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// No line has a key.
    #[error("has no key; {KEY_FIX}")]
    None,
    /// The line with this number, counted from 1, is not a key.
    #[error("line {0} is not a key; {KEY_FIX}")]
    Shape(usize),
    /// There are more than [`KEYS_MAX`] keys.
    #[error("has more than {KEYS_MAX} keys; remove old ones")]
    TooMany,
}

impl std::fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keys({} of {:?})", self.ciphers.len(), self.cluster)
    }
}

impl ClusterKeys {
    /// Parses the keys of the cluster named `cluster`, one per line.
    ///
    /// # Errors
    /// The error says what is wrong with the text, but does not quote it, because keys are secret.
    pub fn parse(text: &str, cluster: &str) -> Result<ClusterKeys, KeyError> {
        let keys = read_keys(text)?.into_iter();
        Ok(ClusterKeys {
            ciphers: keys
                .map(|key| XChaCha20Poly1305::new(&key.into()))
                .collect(),
            cluster: cluster.to_owned(),
        })
    }

    /// Encrypts `plain` into a datagram of this format.
    pub(super) fn seal(
        &self,
        format: u8,
        nonce: &Nonce,
        to: Recipient<'_>,
        mut plain: Vec<u8>,
    ) -> Vec<u8> {
        let (name, generation) = match to {
            Recipient::Any => ("", 0),
            Recipient::Node(name, generation) => (name, generation),
        };
        let context = self.context(name, generation);
        let sealed = self.ciphers.first().and_then(|cipher| {
            let nonce = XNonce::from(*nonce);
            cipher.encrypt_in_place(&nonce, &context, &mut plain).ok()
        });
        sealed.expect("there is a key, and a datagram is shorter than the cipher's limit");
        let start = [b'w', b'0' + format];
        [&start[..], &generation.to_be_bytes(), nonce, &plain].concat()
    }

    /// Decrypts a datagram for the node `me` or for any node, if one of the keys has encrypted it.
    pub(super) fn open(&self, datagram: &[u8], me: &str) -> Option<DecryptedDatagram> {
        let (digit, rest) = datagram.strip_prefix(b"w")?.split_first()?;
        if !DATAGRAM_FORMATS.contains(digit.checked_sub(b'0')?.into()) {
            return None;
        }
        let (generation, rest) = rest.split_first_chunk::<GENERATION_BYTES>()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let generation = u64::from_be_bytes(*generation);
        let context = match generation {
            0 => self.context("", 0),
            _ => self.context(me, generation),
        };
        let nonce = XNonce::from(*nonce);
        let plain = self.ciphers.iter().find_map(|cipher| {
            let mut room = sealed.to_vec();
            let opened = cipher.decrypt_in_place(&nonce, &context, &mut room);
            opened.ok().map(|()| room)
        })?;
        Some(DecryptedDatagram {
            generation: (generation > 0).then_some(generation),
            plain,
        })
    }

    /// Returns the data that is authenticated but not sent. The recipient's name is preceded by its
    /// length, so that it is clear where it ends and the cluster's name begins.
    fn context(&self, recipient: &str, generation: u64) -> Vec<u8> {
        let mut context = Vec::with_capacity(2 * NAME_BYTES_MAX + 1 + GENERATION_BYTES);
        put_text(recipient, &mut context);
        context.extend_from_slice(&generation.to_be_bytes());
        context.extend_from_slice(self.cluster.as_bytes());
        context
    }
}

/// Derives keys for a purpose other than datagrams from the keys in `text`.
///
/// # Errors
/// Returns what is wrong with the text.
pub fn derived_keys(text: &str, purpose: &str) -> Result<Vec<[u8; 32]>, KeyError> {
    let derived = read_keys(text)?.into_iter().map(|key| {
        <Hmac<Sha256> as hmac::KeyInit>::new_from_slice(&key)
            .expect("HMAC takes keys of any length")
            .chain_update(purpose)
            .finalize()
            .into_bytes()
            .into()
    });
    Ok(derived.collect())
}

fn read_keys(text: &str) -> Result<Vec<[u8; 32]>, KeyError> {
    let mut keys = Vec::new();
    for (line, text) in (1..).zip(text.lines()) {
        let text = text.trim();
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        keys.push(parse_hex_key(text).ok_or(KeyError::Shape(line))?);
    }
    match keys.len() {
        0 => Err(KeyError::None),
        1..=KEYS_MAX => Ok(keys),
        _ => Err(KeyError::TooMany),
    }
}

fn parse_hex_key(text: &str) -> Option<[u8; 32]> {
    let digits = text.as_bytes();
    if digits.len() != 64 {
        return None;
    }
    let mut key = [0; 32];
    for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
        let high = char::from(pair[0]).to_digit(16);
        let low = char::from(pair[1]).to_digit(16);
        *byte = u8::try_from(high? << 4 | low?).ok()?;
    }
    Some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: u8 = DATAGRAM_FORMATS.newest;
    const TO: Recipient<'_> = Recipient::Node("n1", 7);

    fn keys(text: &str) -> ClusterKeys {
        ClusterKeys::parse(text, "weir").unwrap()
    }

    fn open(keys: &ClusterKeys, datagram: &[u8]) -> Option<Vec<u8>> {
        keys.open(datagram, "n1").map(|opened| opened.plain)
    }

    #[test]
    fn only_unchanged_datagrams_of_the_same_cluster_decrypt() {
        let (one, two) = ("11".repeat(32), "2f".repeat(32));
        let plain = b"who is there".to_vec();
        let sealed = keys(&one).seal(FORMAT, &[7; NONCE_BYTES], TO, plain.clone());
        assert_eq!(sealed.len(), plain.len() + SEAL_BYTES);
        assert_eq!(open(&keys(&one), &sealed), Some(plain.clone()));
        assert_eq!(open(&keys(&two), &sealed), None);
        assert_eq!(
            open(&ClusterKeys::parse(&one, "other").unwrap(), &sealed),
            None
        );
        for bit in 0..sealed.len() * 8 {
            let mut changed = sealed.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open(&keys(&one), &changed), None, "bit {bit}");
        }
        for length in 0..sealed.len() {
            assert_eq!(open(&keys(&one), &sealed[..length]), None);
        }
    }

    #[test]
    fn datagram_decrypts_only_for_its_recipient() {
        let keys = keys(&"11".repeat(32));
        let nonce = [7; NONCE_BYTES];
        let sealed = keys.seal(FORMAT, &nonce, TO, vec![1]);
        let opened = keys.open(&sealed, "n1").unwrap();
        assert_eq!(opened.generation, Some(7));
        for other in ["n2", "n", "n11", ""] {
            assert_eq!(keys.open(&sealed, other), None, "{other:?}");
        }
        let greeting = keys.seal(FORMAT, &nonce, Recipient::Any, vec![1]);
        for node in ["n1", "n2"] {
            assert_eq!(keys.open(&greeting, node).unwrap().generation, None);
        }
    }

    #[test]
    fn nodes_understand_each_other_during_a_key_rotation() {
        let (old, new) = ("11".repeat(32), "2f".repeat(32));
        let (before, during) = (keys(&old), keys(&format!("# was\n{old}\n\n{new}\n")));
        let (then, after) = (keys(&format!("{new}\n{old}")), keys(&new));
        let nonce = [1; NONCE_BYTES];
        for (sender, hearer) in [
            (&before, &during),
            (&during, &before),
            (&during, &then),
            (&then, &during),
            (&then, &after),
            (&after, &then),
        ] {
            assert!(open(hearer, &sender.seal(FORMAT, &nonce, TO, vec![1])).is_some());
        }
        assert!(open(&after, &before.seal(FORMAT, &nonce, TO, vec![1])).is_none());
    }

    #[test]
    fn invalid_key_is_reported_by_its_line_number() {
        let key = "ab".repeat(32);
        let cases = [
            ("", KeyError::None),
            ("# nothing\n\n", KeyError::None),
            (&format!("{key}\nabc"), KeyError::Shape(2)),
            (&key[..63], KeyError::Shape(1)),
            (&key.replacen('a', "g", 1), KeyError::Shape(1)),
            (&format!("{key}\n").repeat(KEYS_MAX + 1), KeyError::TooMany),
        ];
        for (text, error) in cases {
            assert_eq!(ClusterKeys::parse(text, "weir").err(), Some(error));
        }
    }
}
