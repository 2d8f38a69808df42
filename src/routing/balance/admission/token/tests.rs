//! Which tokens are accepted, how long they are cached, and when keys are fetched.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::json;
use weir_config::Authentication;
use weir_fixtures::fuzz::fuzz;
use weir_fixtures::tokens::{ISSUER, TokenKey};

use super::*;
use crate::admission::authentication::Credentials;

const SECOND: u64 = 1_000_000;
const NOW: u64 = 1000 * SECOND;
const KEY: TokenKey = TokenKey(1);

#[test]
fn tokens_of_another_library_are_verified() {
    let text = include_str!("pyjwt.json");
    let verifier = verifier(&format!("keys = '''{text}'''"), &Issuers::default());
    let vectors: Value = serde_json::from_str(text).unwrap();
    let forged = KEY.token(json!({}));
    for token in members(&vectors["tokens"]).iter().filter_map(Value::as_str) {
        assert_eq!(error(&verifier, token), None, "{token}");
        let mut parts: Vec<_> = token.split('.').collect();
        parts[1] = forged.split('.').nth(1).unwrap();
        assert_eq!(
            error(&verifier, &parts.join(".")),
            Some(TokenError::Signature)
        );
        assert!((0..token.len()).all(|end| error(&verifier, &token[..end]).is_some()));
    }
    let only_secret = json!({"keys": [vectors["keys"][5]]}).to_string();
    assert!(!KeySet::parse(&only_secret).unwrap().is_empty());
    assert!(KeySet::parse_published(&only_secret).unwrap().is_empty());
}

#[test]
fn token_chooses_neither_its_algorithm_nor_its_key() {
    let verifier = fetched("");
    let own: Value = serde_json::from_str(&TokenKey(2).key_set()).unwrap();
    for (key, header, expected) in [
        (1, json!({"kid": null}), None),
        (1, json!({"alg": "none"}), Some(TokenError::Algorithm)),
        (1, json!({"alg": "HS256"}), Some(TokenError::Algorithm)),
        (1, json!({"crit": ["b64"]}), Some(TokenError::Malformed)),
        (2, json!({"kid": "1"}), Some(TokenError::Signature)),
        (
            2,
            json!({"jwk": own["keys"][0]}),
            Some(TokenError::UnknownKey),
        ),
    ] {
        let token = TokenKey(key).token_with(header.clone(), json!({}));
        assert_eq!(error(&verifier, &token), expected, "{header}");
    }
}

#[test]
fn claims_must_be_valid() {
    let verifier = fetched("set_header = 'X-User: /sub'");
    let unusable = Some(TokenError::UnusableClaim("/sub".into()));
    for (claims, expected) in [
        (json!({"aud": ["a", "shop"], "nbf": 1060}), None),
        (json!({"aud": "shops"}), Some(TokenError::Audience)),
        (json!({"aud": null}), Some(TokenError::Audience)),
        (json!({"iss": [ISSUER]}), Some(TokenError::Issuer)),
        (json!({"exp": null}), Some(TokenError::NoExpiry)),
        (json!({"exp": "2000"}), Some(TokenError::NoExpiry)),
        (json!({"exp": 1000}), Some(TokenError::Expired)),
        (json!({"nbf": 1061}), Some(TokenError::Premature)),
        (json!({"nbf": "2000"}), Some(TokenError::Malformed)),
        (json!({"sub": "a\r\nb: c"}), unusable.clone()),
        (json!({"sub": "root "}), unusable.clone()),
        (json!({"sub": 1e30}), unusable),
    ] {
        assert_eq!(
            error(&verifier, &KEY.token(claims.clone())),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn required_value_is_equal_or_a_member() {
    for (required, claims, passes) in [
        ("scope = 'b'", json!({"scope": "a b"}), true),
        ("scope = 'b'", json!({"scope": "ab"}), false),
        ("scope = 'b'", json!({}), false),
        ("role = 'b'", json!({"role": "a b"}), false),
        (
            "'/a/roles' = 'b'",
            json!({"a": {"roles": ["a", "b"]}}),
            true,
        ),
        ("verified = true", json!({"verified": "true"}), false),
    ] {
        let verifier = fetched(&format!("require.{required}"));
        let status = error(&verifier, &KEY.token(claims)).map(|error| error.status());
        assert_eq!(status, (!passes).then_some(403), "{required}");
    }
}

#[test]
fn cached_token_ends_with_its_expiry_its_section_and_its_key() {
    let verifier = fetched("");
    let token = KEY.token(json!({"exp": 1001})).into_bytes();
    let mut cache = TokenCache::new(1);
    cache.insert(&token, verifier.verify(&token, NOW).ok().unwrap());
    assert!(cache.get(&fetched(""), &token, NOW).is_some());
    assert!(cache.get(&verifier, &token, NOW + SECOND).is_none());
    assert!(cache.get(&fetched("require.a = 1"), &token, NOW).is_none());
    publish(&verifier.issuers[0].keys, TokenKey(2), NOW);
    assert!(cache.get(&verifier, &token, NOW).is_none());
}

#[test]
fn each_issuer_has_its_own_keys_audience_and_claims() {
    let verifier = load(
        "jwt = [\n\
         { issuer = 'https://a', audience = 'shop' },\n\
         { issuer = 'https://b', audience = [], require.client_id = 'web' },\n\
         { issuer = 'https://b', audience = [], require.client_id = 'app' }]",
        &Issuers::new(BTreeMap::new(), || ()),
    );
    publish(&verifier.issuers[0].keys, TokenKey(1), NOW);
    publish(&verifier.issuers[1].keys, TokenKey(2), NOW);
    let foreign = Some(TokenError::Insufficient("client_id".to_owned()));
    for (key, issuer, audience, client, expected) in [
        (1, "https://a", Some("shop"), "x", None),
        (2, "https://b", None, "web", None),
        (2, "https://b", None, "app", None),
        (2, "https://b", None, "x", foreign),
        (
            2,
            "https://b",
            Some("shop"),
            "web",
            Some(TokenError::Audience),
        ),
        (1, "https://a", None, "web", Some(TokenError::Audience)),
        (1, "https://b", None, "web", Some(TokenError::UnknownKey)),
        (
            2,
            "https://a",
            Some("shop"),
            "x",
            Some(TokenError::UnknownKey),
        ),
        (1, "https://c", Some("shop"), "x", Some(TokenError::Issuer)),
    ] {
        let claims = json!({"iss": issuer, "aud": audience, "client_id": client});
        let token = TokenKey(key).token(claims.clone());
        assert_eq!(error(&verifier, &token), expected, "{key} {claims}");
    }

    let token = TokenKey(2).token(json!({"iss": "https://b", "aud": null, "client_id": "app"}));
    let token = token.as_bytes();
    let mut cache = TokenCache::new(1);
    cache.insert(token, verifier.verify(token, NOW).ok().unwrap());
    publish(&verifier.issuers[0].keys, TokenKey(3), NOW);
    assert!(cache.get(&verifier, token, NOW).is_some());
    publish(&verifier.issuers[1].keys, TokenKey(3), NOW);
    assert!(cache.get(&verifier, token, NOW).is_none());
}

#[test]
fn invented_keys_cause_one_fetch_in_two_seconds() {
    let verifier = fetched("");
    let keys = &verifier.issuers[0].keys;
    let mut fetches = Vec::new();
    for millis in 0..7000 {
        let now = NOW + 1000 * millis;
        let awaited = keys.demand_fetch().unwrap();
        assert!(awaited.is_fresh);
        if keys.begin_fetch(now) {
            assert!(!keys.demand_fetch().unwrap().is_fresh);
            assert!(!keys.has_ended(awaited));
            publish(keys, KEY, now);
            assert!(keys.has_ended(awaited));
            fetches.push(millis);
        }
    }
    assert_eq!(fetches, [2000, 4000, 6000]);
}

#[test]
fn failed_fetch_keeps_the_last_keys_and_without_any_is_repeated_soon() {
    let issuers = Issuers::new(BTreeMap::new(), || ());
    let verifier = verifier("", &issuers);
    let keys = &verifier.issuers[0].keys;
    let token = KEY.token(json!({}));
    assert!(keys.demand_fetch().is_some());
    keys.end_fetch(Err("down".to_owned()), NOW);
    assert_eq!(error(&verifier, &token), Some(TokenError::NoKeys));
    assert!(keys.begin_fetch(NOW + 2 * SECOND));
    publish(keys, KEY, NOW);
    assert!(!keys.begin_fetch(NOW + 299 * SECOND));
    assert!(keys.begin_fetch(NOW + 300 * SECOND));
    keys.end_fetch(Err("down".to_owned()), NOW + 301 * SECOND);
    assert_eq!(error(&verifier, &token), None);

    // Tokens do not wait for an issuer that fails, but they still cause a fetch.
    assert!(!keys.begin_fetch(NOW + 303 * SECOND));
    assert!(keys.demand_fetch().is_none());
    assert!(keys.begin_fetch(NOW + 303 * SECOND));

    let upgraded = Issuers::new(issuers.fetched_sets(), || ());
    let _verifier = self::verifier("", &upgraded);
    for issuers in [issuers, upgraded] {
        let report = issuers.reports(NOW + 400 * SECOND).remove(0);
        assert_eq!((report.count, report.age.as_secs()), (1, 400));
    }
}

/// The input is read as credentials, as the keys of an issuer, and as the claims of a signed token.
#[test]
fn fuzz_target_token() {
    static VERIFIER: LazyLock<TokenVerifier> =
        LazyLock::new(|| fetched("set_header = ['X-User: /sub', 'X-Org: /org/id']"));
    fuzz("token", |bytes| {
        assert!(VERIFIER.verify(bytes, NOW).is_err());
        let _ = Credentials::parse(bytes);
        let Ok(json @ Value::Object(_)) = serde_json::from_slice(bytes) else {
            return;
        };
        let keys = KeySet::parse_published(&json.to_string());
        let token = KEY.token(json);
        if let (Some(keys), Some(parts)) = (keys, TokenParts::parse(token.as_bytes())) {
            let _ = keys.verify(&parts);
        }
        if let Ok(verified) = VERIFIER.verify(token.as_bytes(), NOW) {
            for (_, value) in verified.headers() {
                assert!(!value.iter().any(|byte| b"\0\r\n".contains(byte)));
            }
        }
    });
}

fn verifier(keys: &str, issuers: &Issuers) -> TokenVerifier {
    let jwt = format!("[site.jwt]\nissuer = '{ISSUER}'\naudience = 'shop'\n{keys}");
    load(&jwt, issuers)
}

fn load(jwt: &str, issuers: &Issuers) -> TokenVerifier {
    let text = format!("[[site]]\nbackends = '10.0.0.1:80'\n{jwt}");
    let config = weir_config::load(&text, "weir.toml").unwrap();
    let Some(Authentication::Jwt(jwt)) = &config.sites[0].authentication else {
        panic!("no jwt");
    };
    TokenVerifier::new(jwt, issuers)
}

/// Returns a verifier for which [`KEY`] has been fetched.
fn fetched(keys: &str) -> TokenVerifier {
    let verifier = verifier(keys, &Issuers::new(BTreeMap::new(), || ()));
    publish(&verifier.issuers[0].keys, KEY, NOW);
    verifier
}

fn publish(keys: &IssuerKeys, key: TokenKey, now: u64) {
    keys.end_fetch(Ok(KeySet::parse(&key.key_set()).unwrap()), now);
}

fn error(verifier: &TokenVerifier, token: &str) -> Option<TokenError> {
    let rejection = verifier.verify(token.as_bytes(), NOW).err()?;
    Some(rejection.error)
}
