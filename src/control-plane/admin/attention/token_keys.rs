//! Issuers of tokens whose keys cannot be fetched.

use weir_state::{AttentionKind, Severity, TokenKeys};

use super::AttentionList;

pub(super) fn find(list: &mut AttentionList, issuers: &[TokenKeys]) {
    for keys in issuers {
        let Some(failure) = &keys.failure else {
            continue;
        };
        let (severity, effect) = if keys.count == 0 {
            (
                Severity::Critical,
                "requests with a token get 503".to_owned(),
            )
        } else {
            let minutes = keys.age_seconds / 60;
            let effect = format!("those from {minutes} min ago stay valid, even if withdrawn");
            (Severity::Warning, effect)
        };
        let text = format!(
            "jwt: cannot fetch keys from {}: {failure}; {effect}",
            keys.url
        );
        list.add(severity, AttentionKind::TokenKeys, text)
            .rank(keys.age_seconds);
    }
}
