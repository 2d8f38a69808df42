//! Signatures of heartbeats: HMAC-SHA256 with a key for each backend.
//!
//! A node is configured with one secret. The key of a backend is the HMAC of `GROUP/ID` with that
//! secret, so no backend can sign for another, and no keys are stored. Keys and signatures are
//! hexadecimal text, as `openssl dgst -sha256 -hmac` prints them, so that a shell script can send
//! heartbeats.

use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;
use weir_base::hex::digit;

/// The secret that the keys of all backends are derived from.
#[derive(Clone)]
pub struct HeartbeatSecret(Arc<str>);

impl HeartbeatSecret {
    #[must_use]
    pub fn new(text: Arc<str>) -> HeartbeatSecret {
        HeartbeatSecret(text)
    }

    /// Returns the key with which a backend signs its heartbeats. `backend` is `GROUP/ID`.
    #[must_use]
    pub fn backend_key(&self, backend: &str) -> String {
        sign(&self.0, backend.as_bytes())
    }

    /// True if the backend has signed these bytes.
    #[must_use]
    pub fn has_signed(&self, backend: &str, bytes: &[u8], signature: &str) -> bool {
        let wanted = sign(&self.backend_key(backend), bytes);
        let shown = signature.to_ascii_lowercase();
        wanted.as_bytes().ct_eq(shown.as_bytes()).into()
    }
}

/// Returns the HMAC of some bytes, in hexadecimal.
fn sign(key: &str, bytes: &[u8]) -> String {
    let mut mac =
        Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC takes keys of any length");
    mac.update(bytes);
    let code = mac.finalize().into_bytes();
    code.iter()
        .flat_map(|byte| [byte >> 4, byte & 0xf])
        .map(|value| char::from(digit(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares with the output of
    /// `printf %s app/b3 | openssl dgst -sha256 -hmac 0123456789abcdef -r`,
    /// and then of `printf %s '{"a":1}' | openssl dgst -sha256 -hmac "$KEY" -r`.
    #[test]
    fn keys_and_signatures_are_those_of_openssl() {
        let secret = HeartbeatSecret::new("0123456789abcdef".into());
        let key = "a17231d5cf914a2b99dd496557a3ffb733b005d7f8afe9e3386536ace89e7e6e";
        assert_eq!(secret.backend_key("app/b3"), key);
        let signature = "742888931543d8f759829f885a45c644a1a356c4c01808589e155459cba04fa2";
        assert!(secret.has_signed("app/b3", b"{\"a\":1}", signature));
        assert!(secret.has_signed("app/b3", b"{\"a\":1}", &signature.to_uppercase()));
        for (backend, bytes, signature) in [
            ("app/b4", "{\"a\":1}", signature),
            ("app/b3", "{\"a\":2}", signature),
            ("app/b3", "{\"a\":1}", &signature[1..]),
            ("app/b3", "{\"a\":1}", ""),
        ] {
            assert!(!secret.has_signed(backend, bytes.as_bytes(), signature));
        }
    }
}
