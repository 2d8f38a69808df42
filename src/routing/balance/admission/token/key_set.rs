//! The keys of an issuer (RFC 7517).
//!
//! The key decides the algorithm, and a token only selects among the keys of the set. Its `jku`,
//! `jwk` and `x5u` are never read.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::Algorithm::{
    self, ES256, ES384, EdDSA, HS256, HS384, HS512, PS256, PS384, PS512, RS256, RS384, RS512,
};
use jsonwebtoken::{DecodingKey, crypto};
use serde_json::Value;

use super::{TokenError, TokenParts};
use crate::admission::authentication::digest_id;

/// Maximum number of keys that are tried for a token without a `kid`.
const TRIED_KEYS_MAX: usize = 4;

/// The shortest secret and modulus that RFC 7518 permits.
const SECRET_BYTES_MIN: usize = 32;
const MODULUS_BYTES_MIN: usize = 256;

/// The usable keys of a JSON Web Key Set.
#[derive(Default)]
pub struct KeySet {
    keys: Vec<VerificationKey>,
    /// The JSON that they were read from.
    text: String,
    id: u64,
}

struct VerificationKey {
    id: Option<String>,
    algorithms: Vec<Algorithm>,
    key: DecodingKey,
    is_secret: bool,
}

impl KeySet {
    /// Reads a set, and skips the keys that cannot verify signatures. Returns `None` if the string
    /// is not a set.
    #[must_use]
    pub fn parse(text: &str) -> Option<KeySet> {
        let set: Value = serde_json::from_str(text).ok()?;
        let keys = set["keys"].as_array()?.iter();
        Some(KeySet {
            keys: keys.filter_map(VerificationKey::parse).collect(),
            text: text.to_owned(),
            id: digest_id(text),
        })
    }

    /// Reads a set that an issuer has published. Anyone could sign with a secret in it, so those
    /// are skipped. Returns `None` if the string is not a set.
    #[must_use]
    pub fn parse_published(text: &str) -> Option<KeySet> {
        let mut set = KeySet::parse(text)?;
        set.keys.retain(|key| !key.is_secret);
        Some(set)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn verify(&self, token: &TokenParts<'_>) -> Result<(), TokenError> {
        let name = token.header["alg"].as_str().unwrap_or_default();
        let algorithm: Algorithm = name.parse().map_err(|_| TokenError::Algorithm)?;
        if self.is_empty() {
            return Err(TokenError::NoKeys);
        }
        let id = token.header["kid"].as_str();
        let is_named = |key: &VerificationKey| id.is_some() && key.id.as_deref() == id;
        let mut error = if self.keys.iter().any(is_named) {
            TokenError::Algorithm
        } else {
            TokenError::UnknownKey
        };
        let candidates = self
            .keys
            .iter()
            .filter(|key| id.is_none() || key.id.is_none() || is_named(key))
            .filter(|key| key.algorithms.contains(&algorithm));
        for key in candidates.take(TRIED_KEYS_MAX) {
            let signed = token.signed.as_bytes();
            if crypto::verify(token.signature, signed, &key.key, algorithm).unwrap_or(false) {
                return Ok(());
            }
            if is_named(key) {
                error = TokenError::Signature;
            }
        }
        Err(error)
    }
}

impl VerificationKey {
    fn parse(jwk: &Value) -> Option<VerificationKey> {
        let operations = jwk["key_ops"].as_array();
        if jwk.get("use").is_some_and(|usage| usage != "sig")
            || operations.is_some_and(|all| all.iter().all(|operation| operation != "verify"))
        {
            return None;
        }
        // Some issuers pad these values, or begin a number with a zero.
        let text = |name: &str| Some(jwk[name].as_str()?.trim_end_matches('='));
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?).ok();
        let point = || DecodingKey::from_ec_components(text("x")?, text("y")?).ok();
        let (key, mut algorithms) = match (text("kty")?, text("crv")) {
            ("RSA", _) => {
                let modulus = bytes("n").filter(|modulus| modulus.len() >= MODULUS_BYTES_MIN)?;
                let digits = modulus.strip_prefix(&[0]).unwrap_or(&modulus);
                let key = DecodingKey::from_rsa_raw_components(digits, &bytes("e")?);
                (key, vec![RS256, RS384, RS512, PS256, PS384, PS512])
            }
            ("EC", Some("P-256")) => (point()?, vec![ES256]),
            ("EC", Some("P-384")) => (point()?, vec![ES384]),
            ("OKP", Some("Ed25519")) => (
                DecodingKey::from_ed_components(text("x")?).ok()?,
                vec![EdDSA],
            ),
            ("oct", _) => {
                let secret = bytes("k").filter(|secret| secret.len() >= SECRET_BYTES_MIN)?;
                (DecodingKey::from_secret(&secret), vec![HS256, HS384, HS512])
            }
            _ => return None,
        };
        if let Some(name) = text("alg") {
            let only: Algorithm = name.parse().ok()?;
            algorithms.retain(|algorithm| *algorithm == only);
        }
        (!algorithms.is_empty()).then(|| VerificationKey {
            id: jwk["kid"].as_str().map(str::to_owned),
            algorithms,
            key,
            is_secret: jwk["kty"] == "oct",
        })
    }
}
