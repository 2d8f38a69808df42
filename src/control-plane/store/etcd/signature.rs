//! Signatures of values in etcd, with a key that the nodes of a cluster derive from their key file.
//!
//! The head contains the identity of the store, the revision and the hash of the whole content. So
//! its signature covers all configuration that a node accepts from etcd. Changes are signed as
//! well, because only then does a node know how much it has to read before it can compare the hash.
//! Anyone who can write to etcd but lacks the key can remove revisions and replay old ones, but
//! cannot forge any.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The keys that sign values and verify them. Without keys, values are neither signed nor verified.
#[derive(Clone, Default)]
pub struct SigningKeys {
    /// The first one signs, all of them verify.
    macs: Vec<Hmac<Sha256>>,
}

impl SigningKeys {
    #[must_use]
    pub fn new(keys: &[[u8; 32]]) -> SigningKeys {
        SigningKeys {
            macs: keys
                .iter()
                .map(|key| {
                    Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length")
                })
                .collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.macs.is_empty()
    }

    /// Returns a value for etcd: `text`, which has no line breaks, and in a second line its
    /// signature if there are keys. `kind` is signed too, so that no value is accepted in place of
    /// another kind.
    pub(super) fn seal(&self, kind: &str, text: Vec<u8>) -> Vec<u8> {
        let Some(mac) = self.macs.first() else {
            return text;
        };
        let signature = signing(mac, kind, &text).finalize().into_bytes();
        [&text, &b"\n"[..], STANDARD.encode(signature).as_bytes()].concat()
    }

    /// Returns the text of a value that one of the keys has signed as this kind; without keys, that
    /// of any value.
    pub(super) fn open<'v>(&self, kind: &str, value: &'v [u8]) -> Option<&'v [u8]> {
        let (text, signature) = split(value);
        let signature = signature.and_then(|signature| STANDARD.decode(signature).ok());
        (self.macs.is_empty()
            || self.macs.iter().any(|mac| {
                let mac = signing(mac, kind, text);
                signature
                    .as_ref()
                    .is_some_and(|signature| mac.verify_slice(signature).is_ok())
            }))
        .then_some(text)
    }
}

/// Returns the text of a value and its signature, without verifying it.
pub(super) fn split(value: &[u8]) -> (&[u8], Option<&[u8]>) {
    let mut lines = value.splitn(2, |byte| *byte == b'\n');
    (lines.next().unwrap_or_default(), lines.next())
}

fn signing(mac: &Hmac<Sha256>, kind: &str, text: &[u8]) -> Hmac<Sha256> {
    mac.clone()
        .chain_update(kind)
        .chain_update(b"\n")
        .chain_update(text)
}
