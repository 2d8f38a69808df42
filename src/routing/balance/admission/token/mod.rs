//! JSON web tokens (RFC 7519): which ones admit a request, and the headers that their claims set.
//!
//! The library `jsonwebtoken` verifies signatures. Claims are checked here, because the library
//! reads the system's clock. They are checked first, so that a token which has expired or is meant
//! for another service neither costs a verification nor causes a fetch of keys.

mod cache;
mod issuers;
mod key_set;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;
use weir_config::{HeaderLine, JwtAuth};

pub use self::cache::TokenCache;
pub use self::issuers::{IssuerKeys, Issuers, KeyLocation};
pub use self::key_set::KeySet;
use super::authentication::{AuthGrant, AuthRejection, AuthResult, digest_id};
use crate::rules::{FieldChanges, RequestChanges};

/// Maximum length of a token. It bounds the work for a forged one.
const TOKEN_BYTES_MAX: usize = 32 * 1024;

/// The number of seconds by which the issuer's clock may be ahead, for `nbf`.
const CLOCK_SKEW_SECONDS: f64 = 60.0;

/// Decides about the tokens of one `jwt` section.
pub struct TokenVerifier {
    config: JwtAuth,
    keys: Arc<IssuerKeys>,
    /// A digest of the section without its keys.
    id: u64,
}

/// The result for a valid token.
pub struct VerifiedToken {
    grant: Arc<AuthGrant>,
    expires_micros: u64,
    /// The ids of the section and of the keys that have accepted it.
    accepted_by: [u64; 2],
}

/// The reason why a request has no valid token. It contains nothing of the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the request has no bearer token")]
    Missing,
    #[error("the token is malformed")]
    Malformed,
    #[error("the token has another issuer (iss)")]
    Issuer,
    #[error("the token is for another audience (aud)")]
    Audience,
    #[error("the token has no expiry time (exp)")]
    NoExpiry,
    #[error("the token has expired (exp)")]
    Expired,
    #[error("the token is not valid yet (nbf)")]
    Premature,
    #[error("the token has an algorithm that its key does not permit (alg)")]
    Algorithm,
    #[error("the token is signed by an unknown key (kid)")]
    UnknownKey,
    #[error("the token has a wrong signature")]
    Signature,
    #[error("the claim {0} cannot be sent in a header")]
    UnusableClaim(Arc<str>),
    #[error("the claim {0} does not have the required value")]
    Insufficient(String),
    #[error("there are no usable keys of the issuer")]
    NoKeys,
}

/// Returns the token in the `Authorization` headers of a request.
///
/// # Errors
/// If there is none, or a second header that a backend might read instead.
pub fn bearer_token<'h>(
    mut values: impl Iterator<Item = &'h [u8]>,
) -> Result<&'h [u8], TokenError> {
    let value = values.next().unwrap_or_default();
    if values.next().is_some() {
        return Err(TokenError::Malformed);
    }
    match value.split_at_checked(7) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(b"bearer ") => Ok(token.trim_ascii()),
        _ => Err(TokenError::Missing),
    }
}

impl TokenVerifier {
    #[must_use]
    pub fn new(config: &JwtAuth, issuers: &Issuers) -> TokenVerifier {
        TokenVerifier {
            config: config.clone(),
            keys: issuers.keys_for(config),
            id: digest_id(&format!("{config:?}")),
        }
    }

    #[must_use]
    pub fn keys(&self) -> &Arc<IssuerKeys> {
        &self.keys
    }

    /// Verifies a token with the current keys.
    ///
    /// # Errors
    /// If it does not admit a request at this time.
    pub fn verify(&self, token: &[u8], unix_micros: u64) -> Result<VerifiedToken, TokenError> {
        let parts = TokenParts::parse(token).ok_or(TokenError::Malformed)?;
        let expires_micros = self.check_registered_claims(&parts.claims, unix_micros)?;
        let keys = self.keys.current();
        keys.verify(&parts)?;
        let mut required = self.config.require.iter().flat_map(|required| &required.0);
        if let Some((name, _)) =
            required.find(|(name, value)| !has_claim(&parts.claims, name, value))
        {
            return Err(TokenError::Insufficient(name.clone()));
        }
        Ok(VerifiedToken {
            grant: Arc::new(self.grant(&parts.claims)?),
            expires_micros,
            accepted_by: [self.id, keys.id()],
        })
    }

    /// Returns when the token expires, in microseconds since 1970.
    fn check_registered_claims(&self, claims: &Value, unix_micros: u64) -> Result<u64, TokenError> {
        if claims["iss"] != *self.config.issuer {
            return Err(TokenError::Issuer);
        }
        let mut audiences = members(&claims["aud"]).iter();
        if !audiences.any(|audience| self.config.audience.iter().any(|own| *audience == **own)) {
            return Err(TokenError::Audience);
        }
        let expires = claims["exp"].as_f64().ok_or(TokenError::NoExpiry)?;
        let begins = claims.get("nbf").map_or(Some(0.0), Value::as_f64);
        let now = unix_micros as f64 / 1e6;
        if expires <= now {
            Err(TokenError::Expired)
        } else if begins.ok_or(TokenError::Malformed)? > now + CLOCK_SKEW_SECONDS {
            Err(TokenError::Premature)
        } else {
            Ok((expires * 1e6) as u64)
        }
    }

    /// The grant removes no headers, because the site removes the client's copies on every route.
    fn grant(&self, claims: &Value) -> Result<AuthGrant, TokenError> {
        let mut lines = Vec::new();
        for header in &self.config.set_header {
            let value = header_value(claims.pointer(&header.pointer).unwrap_or(&Value::Null))
                .ok_or_else(|| TokenError::UnusableClaim(Arc::clone(&header.pointer)))?;
            if !value.is_empty() {
                lines.push(HeaderLine::new(&header.name, &value));
            }
        }
        Ok(AuthGrant {
            request: RequestChanges::from_fields(FieldChanges::new(&[], lines)),
            response: None,
            user: header_value(&claims["sub"]).unwrap_or_default().into(),
        })
    }
}

impl VerifiedToken {
    /// Returns the headers that its claims set.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.grant.request.fixed_fields()
    }
}

impl TokenError {
    /// Returns the status of the response to the request.
    #[must_use]
    pub fn status(&self) -> u16 {
        match self {
            TokenError::NoKeys => 503,
            TokenError::Insufficient(_) => 403,
            _ => 401,
        }
    }
}

/// The challenges are those of RFC 6750 section 3.
impl From<TokenError> for AuthResult {
    fn from(error: TokenError) -> AuthResult {
        let challenge = match error {
            TokenError::NoKeys => return AuthResult::Failed,
            TokenError::Missing => "Bearer",
            TokenError::Insufficient(_) => "Bearer error=\"insufficient_scope\"",
            _ => "Bearer error=\"invalid_token\"",
        };
        AuthResult::Rejected(Box::new(AuthRejection {
            status: error.status(),
            page: None,
            fields: FieldChanges::new(&[], vec![HeaderLine::new("WWW-Authenticate", challenge)]),
            login: None,
        }))
    }
}

/// A token that has not been verified.
struct TokenParts<'t> {
    header: Value,
    claims: Value,
    signed: &'t str,
    signature: &'t str,
}

impl TokenParts<'_> {
    fn parse(token: &[u8]) -> Option<TokenParts<'_>> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (signed, signature) = str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let parts = TokenParts {
            header: decode_json(header)?,
            claims: decode_json(claims)?,
            signed,
            signature,
        };
        // weir knows no extension that could be critical (RFC 7515 section 4.1.11).
        parts.header.get("crit").is_none().then_some(parts)
    }
}

fn decode_json(part: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// Returns the elements of a list, or any other value alone.
fn members(claim: &Value) -> &[Value] {
    claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice)
}

fn has_claim(claims: &Value, name: &str, wanted: &Value) -> bool {
    let claim = if name.starts_with('/') {
        claims.pointer(name)
    } else {
        claims.get(name)
    };
    match (name, claim, wanted) {
        // Scopes are separated by spaces (RFC 8693 section 4.2).
        ("scope" | "scp", Some(Value::String(granted)), Value::String(wanted)) => wanted
            .split(' ')
            .all(|scope| granted.split(' ').any(|word| word == scope)),
        _ => claim.is_some_and(|claim| members(claim).contains(wanted)),
    }
}

/// Returns a claim as the value of a header, or `None` if a backend could take it for another
/// value: it would trim spaces, and a very large number has been rounded.
fn header_value(claim: &Value) -> Option<String> {
    let text = match claim {
        Value::Null => String::new(),
        Value::Number(number) if number.is_f64() => return None,
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    (text.trim() == text && !text.contains(char::is_control)).then_some(text)
}
